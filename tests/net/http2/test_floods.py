"""Frames that cost a client nothing run out of patience; those that belong to real work never do."""

import pytest

from kvstore.net.http2 import BufferQuota, Cancelled, Connection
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
from kvstore.net.http2.limits import TOKENS_MAX
from tests.net.http2.peer import HEADERS as HEADER_FIELDS
from tests.net.http2.peer import Peer, block, greeted, message
from tests.net.http2.test_mistakes import last_frame

OPEN = frame(HEADERS, END_HEADERS, 1, block())
PRIORITY = 2


def calm(output: bytes) -> bool:
    kind, _, payload = last_frame(output)
    return kind == GOAWAY and payload[4:8] == ErrorCode.ENHANCE_YOUR_CALM.to_bytes(4, "big")


@pytest.mark.parametrize(
    ("first", "again"),
    [
        pytest.param(b"", frame(PING, 0, 0, bytes(8)), id="pings"),
        pytest.param(b"", frame(SETTINGS, 0, 0), id="settings"),
        pytest.param(b"", frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1"), id="window updates"),
        pytest.param(b"", frame(PRIORITY, 0, 1, bytes(5)), id="priorities"),
        pytest.param(b"", frame(99, 0, 0), id="frames of no known kind"),
        pytest.param(OPEN, frame(DATA, 0, 1), id="empty data"),
        pytest.param(OPEN, frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\1"), id="window updates of a call"),
        pytest.param(OPEN + frame(RST_STREAM, 0, 1, bytes(4)), frame(DATA, 0, 1), id="data of a call that is over"),
        pytest.param(frame(HEADERS, 0, 1, block()), frame(CONTINUATION, 0, 1), id="empty continuations"),
    ],
)
def test_a_flood_ends_the_connection(first, again):
    connection = greeted()
    connection.receive(first, 0.0)
    connection.take_output()
    for _ in range(TOKENS_MAX // 1000 + 1):
        if not connection.closed:
            assert connection.receive(again * 1000, 0.0) in ([], [Cancelled(1)])
            output = connection.take_output()
    assert calm(output)


def test_who_is_trusted_may_say_little_for_ever():
    """A node sends another one a small message in each round, and is never answered."""
    connection = greeted()
    connection.disable_flood_limit()
    connection.receive(OPEN, 0.0)
    for _ in range(2 * TOKENS_MAX // 1000):
        assert len(connection.receive(frame(DATA, 0, 1, message(b"a")) * 1000, 0.0)) >= 1000
        connection.calls.consume(1, 1000)
    assert not connection.closed


def test_calls_that_are_reset_at_once_end_the_connection_soon():
    """Each costs a server a handler and its client nothing: the budget is a tenth of that for pings."""
    connection = greeted()
    for number in range(TOKENS_MAX // 10 + 1):
        call = 2 * number + 1
        whole = frame(HEADERS, END_HEADERS, call, block()) + frame(DATA, END_STREAM, call, message(b"a"))
        events = connection.receive(whole + frame(RST_STREAM, 0, call, bytes(4)), 0.0)
        assert connection.closed or events[-1] == Cancelled(call)
    assert calm(connection.take_output())


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(lambda call: frame(WINDOW_UPDATE, 0, call, bytes(4)), id="a window update of nothing"),
        pytest.param(lambda call: frame(PRIORITY, 0, call, b"a"), id="a cut priority"),
        pytest.param(lambda call: frame(DATA, 0, call, b"\0\xff\xff\xff\xff"), id="a vast message"),
    ],
)
def test_calls_that_the_server_has_to_reset_are_no_cheaper(mistake):
    connection = greeted()
    for number in range(TOKENS_MAX // 10 + 1):
        call = 2 * number + 1
        begun = frame(HEADERS, END_HEADERS, call, block()) + frame(DATA, 0, call, message(b"a"))
        events = connection.receive(begun + mistake(call), 0.0)
        assert connection.closed or events[-1] == Cancelled(call)
    assert connection.closed


def test_hundreds_of_headers_cost_more_than_a_few():
    """They take milliseconds to read, and a few hundred bytes to send."""
    connection = greeted()
    connection.receive(frame(PING, 0, 0, bytes(8)) * (TOKENS_MAX - 100), 0.0)
    for call in range(1, 100, 2):
        connection.receive(frame(HEADERS, END_HEADERS, call, block()), 0.0)
    assert not connection.closed
    for call in (101, 103):
        connection.receive(frame(HEADERS, END_HEADERS, call, block() + b"\x90" * (900 + call)), 0.0)
    assert calm(connection.take_output())


def test_headers_in_endless_pieces_are_not_collected():
    connection = greeted()
    connection.receive(frame(HEADERS, 0, 1, block()), 0.0)
    for _ in range(HEADER_LIST_BYTES_MAX // 16_000 + 1):
        connection.receive(frame(CONTINUATION, 0, 1, bytes(16_000)), 0.0)
    assert calm(connection.take_output())


def test_a_small_block_that_unpacks_to_a_large_one_is_not_unpacked():
    """One entry of the table, named again and again."""
    connection = greeted()
    bomb = b"\x40\x01a\x7f\xa1\x1e" + b"x" * 4000 + b"\xbe" * 12_000
    connection.receive(frame(HEADERS, END_HEADERS, 1, bomb), 0.0)
    assert calm(connection.take_output())


def test_calls_whose_headers_take_too_much_room_are_refused_and_their_room_comes_back(monkeypatch):
    """They wait for a message that never comes."""
    monkeypatch.setattr("kvstore.net.http2.limits.CONNECTION_BUFFERED_BYTES_MAX", 100_000)
    connection = greeted()
    connection.receive(b"".join(frame(HEADERS, END_HEADERS, call, large_block(call)) for call in range(1, 41, 2)), 0.0)
    assert connection.calls.unstarted() == [*range(1, 16, 2)]
    assert b"too much" in connection.take_output()
    connection.receive(frame(RST_STREAM, 0, 1, bytes(4)) + frame(HEADERS, END_HEADERS, 41, large_block(41)), 0.0)
    assert connection.calls.unstarted() == [*range(3, 16, 2), 41]


def test_headers_without_an_end_take_room_too(monkeypatch):
    """Each connection may have little of it, but there are many."""
    monkeypatch.setattr("kvstore.net.http2.limits.BUFFERED_BYTES_MAX", 100_000)
    held = BufferQuota()
    connections = [Connection(message_bytes_max=1000, quota=held) for _ in range(10)]
    for connection in connections:
        connection.receive(PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, 0, 1, large_block(1)), 0.0)
    assert [connection.closed for connection in connections] == [False] * 9 + [True]
    assert calm(connections[-1].take_output())
    connections[0].receive(frame(CONTINUATION, END_HEADERS, 1), 0.0)
    assert connections[0].calls.unstarted() == [1]
    for connection in connections:
        connection.close()
    assert held.bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 3000, 11_000])
def test_little_is_remembered_of_headers_that_always_differ(size):
    connection = greeted()
    for call in range(1, 4001, 2):
        whole = frame(HEADERS, END_HEADERS, call, large_block(call, size)) + frame(
            DATA, END_STREAM, call, message(b"a")
        )
        assert len(connection.receive(whole, 0.0)) == 1
        connection.calls.respond(call, b"A")
        assert sum(map(len, connection._headers.cache)) < 64 << 10


def large_block(number: int, size: int = 11_000) -> bytes:
    return block(*HEADER_FIELDS, ("number", f"{number:0{size}}"))


def test_a_client_that_pings_now_and_then_may_do_so_for_ever():
    connection = greeted()
    ping = frame(PING, 0, 0, bytes(8))
    for second in range(TOKENS_MAX + 1000):
        connection.receive(ping, second / 2)
        assert len(connection.take_output()) == len(ping)


def test_a_client_that_pings_with_every_answer_may_do_so_too():
    """So do those that measure their bandwidth."""
    peer = Peer()
    for _ in range(200):
        call = peer.call(b"a")
        for _ in range(5):
            peer.client.ping(bytes(8))
        peer.exchange()
        peer.server.calls.respond(call, b"A")
        peer.exchange()
    assert not peer.server.closed
