"""Flood protection and buffer quotas stop abusive clients and leave normal ones alone.

Each connection has a bucket of `FLOOD_TOKENS_MAX` tokens. Most control frames cost one, and a stream reset costs ten.
The server closes a connection that runs out of tokens. The arguments of `frame` are type, flags, stream id and payload.
"""

import pytest

from kvstore.net.http2 import BufferQuota, Cancelled, ServerConnection
from kvstore.net.http2.frames import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PING,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
    frame,
)
from kvstore.net.http2.headers import HEADER_LIST_BYTES_MAX
from kvstore.net.http2.limits import FLOOD_TOKENS_MAX
from tests.net.http2.helpers import (
    OPEN_STREAM_1,
    REQUEST_HEADERS,
    ClientServerPair,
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
def test_flood_closes_connection(setup, repeated):
    connection = established_connection()
    connection.receive(setup, now=0.0)
    connection.take_output()
    for _ in range(FLOOD_TOKENS_MAX // 1000 + 1):
        if not connection.closed:
            assert connection.receive(repeated * 1000, now=0.0) in ([], [Cancelled(1)])
            output = connection.take_output()
    assert ends_with_enhance_your_calm(output)


def test_flood_limit_can_be_disabled():
    """Streams between cluster members carry many small messages and no responses."""
    connection = established_connection()
    connection.disable_flood_limit()
    connection.receive(OPEN_STREAM_1, now=0.0)
    for _ in range(2 * FLOOD_TOKENS_MAX // 1000):
        assert len(connection.receive(frame(DATA, 0, 1, grpc_message(b"a")) * 1000, now=0.0)) >= 1000
        connection.calls.consume(stream_id=1, size=1000)  # replenishes the flow-control window
    assert not connection.closed


def test_rapid_reset_closes_connection():
    """CVE-2023-44487."""
    connection = established_connection()
    for number in range(FLOOD_TOKENS_MAX // 10 + 1):
        stream_id = 2 * number + 1
        request = frame(HEADERS, END_HEADERS, stream_id, header_block()) + frame(
            DATA, END_STREAM, stream_id, grpc_message(b"a")
        )
        events = connection.receive(request + frame(RST_STREAM, 0, stream_id, bytes(4)), now=0.0)
        assert connection.closed or events[-1] == Cancelled(stream_id)
    assert ends_with_enhance_your_calm(connection.take_output())


@pytest.mark.parametrize(
    "bad_frame",
    [
        pytest.param(lambda stream_id: frame(WINDOW_UPDATE, 0, stream_id, bytes(4)), id="zero window update"),
        pytest.param(lambda stream_id: frame(PRIORITY, 0, stream_id, b"a"), id="truncated priority"),
        pytest.param(lambda stream_id: frame(DATA, 0, stream_id, b"\0\xff\xff\xff\xff"), id="oversized message"),
    ],
)
def test_provoked_resets_count_toward_flood_limit(bad_frame):
    connection = established_connection()
    for number in range(FLOOD_TOKENS_MAX // 10 + 1):
        stream_id = 2 * number + 1
        request = frame(HEADERS, END_HEADERS, stream_id, header_block()) + frame(DATA, 0, stream_id, grpc_message(b"a"))
        events = connection.receive(request + bad_frame(stream_id), now=0.0)
        assert connection.closed or events[-1] == Cancelled(stream_id)
    assert connection.closed


def test_many_header_fields_count_toward_flood_limit():
    """Many fields are cheap to send but slow to decode. Each byte 0x90 is one field of HPACK's static table."""
    connection = established_connection()
    connection.receive(frame(PING, 0, 0, bytes(8)) * (FLOOD_TOKENS_MAX - 100), now=0.0)
    for stream_id in range(1, 100, 2):
        connection.receive(frame(HEADERS, END_HEADERS, stream_id, header_block()), now=0.0)
    assert not connection.closed
    # Each block has about 1,000 fields, and 16 fields cost one token. The blocks differ so that neither is cached.
    for stream_id in (101, 103):
        connection.receive(
            frame(HEADERS, END_HEADERS, stream_id, header_block() + b"\x90" * (900 + stream_id)), now=0.0
        )
    assert ends_with_enhance_your_calm(connection.take_output())


def test_continuation_size_is_limited():
    connection = established_connection()
    connection.receive(frame(HEADERS, 0, 1, header_block()), now=0.0)
    for _ in range(HEADER_LIST_BYTES_MAX // 16_000 + 1):
        connection.receive(frame(CONTINUATION, 0, 1, bytes(16_000)), now=0.0)
    assert ends_with_enhance_your_calm(connection.take_output())


def test_hpack_bomb_is_rejected():
    """The block refers to one large table entry 12,000 times."""
    connection = established_connection()
    # Add the field "a" with a 4,000-byte value to HPACK's dynamic table. Each byte 0xbe refers to that entry.
    bomb = b"\x40\x01a\x7f\xa1\x1e" + b"x" * 4000 + b"\xbe" * 12_000
    connection.receive(frame(HEADERS, END_HEADERS, 1, bomb), now=0.0)
    assert ends_with_enhance_your_calm(connection.take_output())


def test_headers_of_open_calls_count_toward_quota(monkeypatch):
    monkeypatch.setattr("kvstore.net.http2.limits.CONNECTION_BUFFERED_BYTES_MAX", 100_000)
    connection = established_connection()
    connection.receive(
        b"".join(
            frame(HEADERS, END_HEADERS, stream_id, large_header_block(stream_id)) for stream_id in range(1, 41, 2)
        ),
        now=0.0,
    )
    assert connection.calls.awaiting_first_message() == [*range(1, 16, 2)]  # only the first eight calls fit
    assert b"buffers are full" in connection.take_output()
    connection.receive(
        frame(RST_STREAM, 0, 1, bytes(4)) + frame(HEADERS, END_HEADERS, 41, large_header_block(41)), now=0.0
    )
    assert connection.calls.awaiting_first_message() == [*range(3, 16, 2), 41]


def test_incomplete_headers_count_toward_shared_quota(monkeypatch):
    monkeypatch.setattr("kvstore.net.http2.limits.BUFFERED_BYTES_MAX", 100_000)
    quota = BufferQuota()
    connections = [ServerConnection(message_bytes_max=1000, quota=quota) for _ in range(10)]
    for connection in connections:
        connection.receive(PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, 0, 1, large_header_block(1)), now=0.0)
    assert [connection.closed for connection in connections] == [False] * 9 + [True]
    assert ends_with_enhance_your_calm(connections[-1].take_output())
    connections[0].receive(frame(CONTINUATION, END_HEADERS, 1), now=0.0)
    assert connections[0].calls.awaiting_first_message() == [1]
    for connection in connections:
        connection.close()
    assert quota.bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 3000, 11_000])
def test_header_cache_is_bounded(size):
    connection = established_connection()
    for stream_id in range(1, 4001, 2):
        headers = frame(HEADERS, END_HEADERS, stream_id, large_header_block(stream_id, size))
        assert len(connection.receive(headers + frame(DATA, END_STREAM, stream_id, grpc_message(b"a")), now=0.0)) == 1
        connection.calls.respond(stream_id, b"A")
        assert sum(map(len, connection._header_reader.cache)) < 64 << 10


def test_periodic_pings_are_allowed():
    connection = established_connection()
    ping = frame(PING, 0, 0, bytes(8))
    for number in range(FLOOD_TOKENS_MAX + 1000):
        connection.receive(ping, now=number / 2)
        assert len(connection.take_output()) == len(ping)


def test_pings_with_every_response_are_allowed(monkeypatch):
    """gRPC clients do this to estimate bandwidth."""
    monkeypatch.setattr("kvstore.net.http2.limits.FLOOD_TOKENS_MAX", 100)  # far fewer than the pings below
    pair = ClientServerPair()
    for _ in range(200):
        stream_id = pair.call(b"a")
        for _ in range(5):
            pair.client.ping(bytes(8))
        pair.exchange()
        pair.server.calls.respond(stream_id, b"A")
        pair.exchange()
    assert not pair.server.closed
