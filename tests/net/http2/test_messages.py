"""Messages and frames know nothing of each other: however the bytes are cut, the same messages come out."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.net.http2 import stream as messages_module
from kvstore.net.http2.stream import PREFIX_BYTES, MessageReader
from tests.net.http2.peer import message


@given(st.lists(st.binary(max_size=40), max_size=6), st.lists(st.integers(1, 60), min_size=1), st.data())
def test_messages_come_whole_from_any_pieces(sent: list[bytes], sizes: list[int], data: st.DataObject) -> None:
    """And at any moment the reader says how much of an unfinished one it holds."""
    raw = b"".join(map(message, sent))
    raw = raw[: data.draw(st.integers(0, len(raw)))]
    reader = MessageReader("identity", bytes_max=100)
    got: list[bytes] = []
    at = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(messages_module, "_PIECES_MAX", 3)
        while at < len(raw):
            size = sizes[at % len(sizes)]
            got += reader.feed(raw[at : at + size])
            at = min(len(raw), at + size)
            assert reader.incomplete_bytes == at - sum(PREFIX_BYTES + len(each) for each in got)
            assert len(reader._pieces) <= 3
    ends = itertools.accumulate(PREFIX_BYTES + len(each) for each in sent)
    assert got == [each for each, end in zip(sent, ends, strict=True) if end <= len(raw)]
