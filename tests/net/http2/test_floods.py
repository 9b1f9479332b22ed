"""Floods are parsed in slices, and whatever they make a connection hold is counted.

The arguments of `frame` are type, flags, stream id and payload.
"""

import pytest
from hpack import Encoder, NeverIndexedHeaderTuple

from kvstore.net.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
    frame,
)
from kvstore.net.http2.headers import HEADER_LIST_BYTES_MAX
from tests.net.http2.helpers import (
    OPEN_STREAM_1,
    REQUEST_HEADERS,
    established_connection,
    grpc_message,
    header_block,
    last_frame,
)

PRIORITY = 2  # the frame type


def ends_with_enhance_your_calm(output: bytes) -> bool:
    kind, _, payload = last_frame(output)
    return kind == GOAWAY and payload[4:8] == ErrorCode.ENHANCE_YOUR_CALM.to_bytes(4, "big")


def large_header_block(number: int, size: int = 11_000) -> bytes:
    """Return request headers with an extra value of `size` bytes, which differs for each `number`."""
    return header_block(*REQUEST_HEADERS, ("number", f"{number:0{size}}"))


@pytest.mark.parametrize(
    ("setup", "repeated"),
    [
        pytest.param(b"", frame(PING, 0, 0, bytes(8)), id="pings"),
        pytest.param(b"", frame(SETTINGS, 0, 0), id="settings"),
        pytest.param(b"", frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1"), id="window updates"),
        pytest.param(b"", frame(PRIORITY, 0, 1, bytes(5)), id="priorities"),
        pytest.param(b"", frame(99, 0, 0), id="unknown frame type"),
        pytest.param(OPEN_STREAM_1, frame(DATA, 0, 1), id="empty data"),
        pytest.param(OPEN_STREAM_1, frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\1"), id="stream window updates"),
        pytest.param(OPEN_STREAM_1 + frame(RST_STREAM, 0, 1, bytes(4)), frame(DATA, 0, 1), id="data on closed stream"),
        pytest.param(frame(HEADERS, 0, 1, header_block()), frame(CONTINUATION, 0, 1), id="empty continuations"),
    ],
)
def test_flood_is_parsed_only_until_the_slice_is_over(setup, repeated):
    connection = established_connection()
    connection.receive(setup)
    connection.receive(repeated * 100, should_stop=lambda: True)
    slices = 1
    while connection.has_unread_frames:
        assert connection.held_bytes >= len(repeated) * (100 - slices)
        connection.receive(b"", should_stop=lambda: True)
        slices += 1
    assert slices == 100
    assert not connection.closed


def test_commas_in_a_binary_header_do_not_multiply_its_metadata():
    block = header_block(*REQUEST_HEADERS, ("a-bin", "," * 4000))
    started, _ = established_connection().receive(frame(HEADERS, END_HEADERS | END_STREAM, 1, block))
    assert len(started.headers.metadata) == 1


def test_continuation_size_is_limited():
    connection = established_connection()
    connection.receive(frame(HEADERS, 0, 1, b"\0\1a\x7f\xff\xff\xff\x7f"))  # begins a value of 256 MiB
    for _ in range(1100):
        connection.receive(frame(CONTINUATION, 0, 1, bytes(16_000)))
        assert connection.held_bytes <= HEADER_LIST_BYTES_MAX
    assert ends_with_enhance_your_calm(connection.take_output())


def test_hpack_bomb_is_rejected():
    """The block refers to one large table entry 12,000 times."""
    connection = established_connection()
    # Add the field "a" with a 4,000-byte value to HPACK's dynamic table. Each byte 0xbe refers to that entry.
    bomb = b"\x40\x01a\x7f\xa1\x1e" + b"x" * 4000 + b"\xbe" * 12_000
    assert connection.receive(frame(HEADERS, END_HEADERS, 1, bomb)) == []
    assert b"431" in connection.take_output()
    assert connection.held_bytes < 1000


@pytest.mark.parametrize("huffman", [False, True])
@pytest.mark.parametrize("frame_bytes", [1001, 16_384])
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param([("large", "a" * 17_000)], id="value"),
        pytest.param([("large", "a" * 40_000), ("after", "b")], id="larger value"),
        pytest.param([("a" * 40_000, "b" * 20_000), ("after", "b")], id="name"),
        pytest.param([NeverIndexedHeaderTuple("user-agent", "a" * 40_000)], id="not indexed"),
        pytest.param([(f"name{number}", "a" * 100) for number in range(300)], id="many fields"),
        pytest.param([("same", "a" * 1000)] * 20 + [("after", "b")], id="references"),
    ],
)
def test_oversized_headers_end_only_their_own_call(fields, frame_bytes, huffman):
    connection = established_connection()
    encoder = Encoder()

    def call(stream_id: int, *extra: tuple[str, str]) -> list:
        block = encoder.encode([*REQUEST_HEADERS, *extra], huffman=huffman)
        starts = range(0, len(block), frame_bytes)
        events = []
        for start in starts:
            flags = END_HEADERS if start == starts[-1] else 0
            part = block[start : start + frame_bytes]
            events += connection.receive(frame(CONTINUATION if start else HEADERS, flags, stream_id, part))
        return events + connection.receive(frame(DATA, END_STREAM, stream_id, grpc_message(b"a")))

    assert len(call(1, ("before", "a"))) == 1
    encoder.header_table_size = 4000
    assert call(3, *fields) == []
    assert b"431" in connection.take_output()
    metadata = (("after", "b"), ("name299", "a" * 100), ("before", "a"))
    for stream_id in (5, 7):
        (received,) = call(stream_id, *metadata)
        assert received.headers.metadata == metadata
    assert list(connection.calls.streams) == [1, 5, 7]


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(frame(HEADERS, END_HEADERS, 1, large_header_block(1)), id="headers"),
        pytest.param(frame(HEADERS, 0, 1, large_header_block(1)), id="incomplete headers"),
        pytest.param(frame(HEADERS, 0, 1, bytes(16_000))[:12_000], id="incomplete frame"),
        pytest.param(OPEN_STREAM_1 + frame(DATA, 0, 1, grpc_message(bytes(11_000))), id="unconsumed message"),
        pytest.param(OPEN_STREAM_1 + frame(DATA, 0, 1, grpc_message(bytes(99_000))[:11_000]), id="incomplete message"),
        pytest.param(OPEN_STREAM_1 + frame(DATA, 0, 1, b"\0\0\1\0\0") + frame(DATA, 0, 1) * 500, id="empty pieces"),
        pytest.param(b"".join(frame(HEADERS, END_HEADERS, n, header_block()) for n in range(1, 41, 2)), id="calls"),
    ],
)
def test_buffered_input_is_counted(sent):
    connection = established_connection()
    assert connection.held_bytes == 0
    connection.receive(sent)
    assert connection.held_bytes > 11_000
    connection.close()
    assert connection.calls.buffered_bytes == len(connection.calls.streams) == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 3000, 11_000])
def test_header_cache_is_bounded(size):
    connection = established_connection()
    for stream_id in range(1, 4001, 2):
        headers = frame(HEADERS, END_HEADERS, stream_id, large_header_block(stream_id, size))
        assert len(connection.receive(headers + frame(DATA, END_STREAM, stream_id, grpc_message(b"a")))) == 1
        connection.calls.respond(stream_id, b"A")
        assert sum(map(len, connection._header_reader.cache)) < 64 << 10
