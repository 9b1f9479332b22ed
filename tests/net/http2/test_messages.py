import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.net.http2 import stream
from kvstore.net.http2.stream import PREFIX_BYTES, MessageReader
from tests.net.http2.peer import message


@given(st.lists(st.binary(max_size=40), max_size=6), st.lists(st.integers(1, 60), min_size=1), st.data())
def test_messages_are_reassembled_from_any_chunks(sent: list[bytes], sizes: list[int], data: st.DataObject) -> None:
    raw = b"".join(map(message, sent))
    raw = raw[: data.draw(st.integers(0, len(raw)))]
    reader = MessageReader("identity", bytes_max=100)
    received: list[bytes] = []
    offset = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "_PIECES_MAX", 3)
        while offset < len(raw):
            size = sizes[offset % len(sizes)]
            received += reader.feed(raw[offset : offset + size])
            offset = min(len(raw), offset + size)
            assert reader.incomplete_bytes == offset - sum(PREFIX_BYTES + len(body) for body in received)
            assert len(reader._pieces) <= 3
    ends = itertools.accumulate(PREFIX_BYTES + len(body) for body in sent)
    assert received == [body for body, end in zip(sent, ends, strict=True) if end <= len(raw)]
