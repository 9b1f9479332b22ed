"""gRPC calls, flow control and message framing, mostly tested against the independent `h2` client.

A `Peer` connects that client to our server in memory, and `exchange` moves the pending bytes both ways. Its `events`
are the server's; its `headers`, `data`, `trailers` and `ended` record what the client received.
"""

import gzip
import itertools
import math

import pytest
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st
from kvproto.status import Code

from kvstore.net.http2 import (
    CallReceived,
    CallStarted,
    Cancelled,
    Drained,
    HalfClosed,
    MessageReceived,
    RequestHeaders,
    stream,
)
from kvstore.net.http2.frames import WINDOW_DEFAULT
from kvstore.net.http2.stream import PREFIX_BYTES, MessageReader
from tests.net.http2.peer import HEADERS, MESSAGE_BYTES_MAX, Peer, expand_events, message

PUT_HEADERS = RequestHeaders("/etcdserverpb.KV/Put")


def test_unary_round_trip():
    peer = Peer()
    first, second = peer.call(b"a"), peer.call(b"b")
    peer.exchange()
    assert peer.events == [CallReceived(first, PUT_HEADERS, b"a"), CallReceived(second, PUT_HEADERS, b"b")]

    peer.server.calls.respond(second, b"B")
    peer.server.calls.respond(first, b"A")
    peer.exchange()

    assert (peer.messages(first), peer.messages(second)) == ([b"A"], [b"B"])
    assert peer.headers[first] == {":status": "200", "content-type": "application/grpc"}
    assert peer.trailers == {first: {"grpc-status": "0"}, second: {"grpc-status": "0"}}
    assert peer.ended == [second, first]
    assert peer.server.calls.open == {}


def test_header_cache_follows_dynamic_table_changes():
    peer = Peer()
    path = (":path", "/etcdserverpb.KV/Range")
    other = (*HEADERS[:2], path, *HEADERS[3:])
    for headers in (HEADERS, HEADERS, other, HEADERS, other, (*HEADERS, ("new", "entry")), HEADERS, other, other):
        peer.call(b"", headers=headers)
        peer.exchange()
    paths = [event.headers.path.rpartition("/")[2] for event in peer.events]
    assert paths == ["Put", "Put", "Range", "Put", "Range", "Put", "Put", "Range", "Range"]


def test_timeout_and_metadata_are_parsed():
    peer = Peer()
    more = (("grpc-timeout", "259m"), ("hasleader", "true"), ("some-bin", "AAH/"), ("some-bin", "AA,Ag"), ("x", "y"))
    peer.call(b"", headers=(*HEADERS, *more))
    peer.call(b"")
    peer.exchange()
    parsed = [event.headers for event in peer.events]
    assert parsed[0].timeout_s == 0.25  # 259 ms, rounded down to two significant digits
    assert parsed[0].metadata == (
        ("hasleader", "true"),
        ("some-bin", b"\x00\x01\xff"),
        ("some-bin", b"\x00"),
        ("some-bin", b"\x02"),
        ("x", "y"),
    )
    assert parsed[1].timeout_s == math.inf


def test_similar_timeouts_share_one_headers_object():
    peer = Peer()
    for timeout_us in (4_999_923, 4_999_871, 4_100_000):
        peer.call(b"", headers=(*HEADERS, ("grpc-timeout", f"{timeout_us}u")))
    peer.exchange()
    first, second, later = (event.headers for event in peer.events)
    assert first is second
    assert first.timeout_s == pytest.approx(4.9)
    assert later.timeout_s == pytest.approx(4.1)


def test_bidirectional_streaming():
    peer = Peer()
    call = peer.call(b"1", b"2", end=False)
    peer.exchange()
    assert peer.events == [CallStarted(call, PUT_HEADERS), MessageReceived(call, b"1"), MessageReceived(call, b"2")]

    peer.events.clear()
    assert peer.server.calls.send(call, b"one")
    peer.exchange()
    peer.client.send_data(call, message(b"3"), end_stream=True)
    peer.exchange()
    assert peer.events == [MessageReceived(call, b"3"), HalfClosed(call)]

    assert peer.server.calls.send(call, b"two")
    peer.server.calls.end(call)
    peer.exchange()
    assert peer.messages(call) == [b"one", b"two"]
    assert peer.trailers[call] == {"grpc-status": "0"}


def test_error_status_with_and_without_messages():
    peer = Peer()
    immediate, later = peer.call(b"a"), peer.call(b"b")
    peer.exchange()
    peer.server.calls.end(immediate, Code.NOT_FOUND, "50 % of ü")
    peer.server.calls.send(later, b"something")
    peer.server.calls.end(later, Code.UNAVAILABLE, "gone")
    peer.exchange()
    status = {"grpc-status": "5", "grpc-message": "50 %25 of %C3%BC"}
    assert peer.headers[immediate] == {":status": "200", "content-type": "application/grpc", **status}
    assert peer.trailers == {later: {"grpc-status": "14", "grpc-message": "gone"}}


def test_data_in_flight_after_early_end_is_ignored():
    peer = Peer()
    call = peer.call(b"a", end=False)
    peer.exchange()
    peer.server.calls.end(call, Code.OK)
    response = peer.server.take_output()
    peer.client.send_data(call, message(b"b"), end_stream=True)
    assert peer.server.receive(peer.client.data_to_send(), 0.0) == []
    peer.client.receive_data(response)
    again = peer.call(b"c")
    peer.exchange()
    assert peer.events[-1] == CallReceived(again, PUT_HEADERS, b"c")


def test_response_to_cancelled_call_is_discarded():
    peer = Peer()
    call = peer.call(b"a")
    peer.exchange()
    peer.client.reset_stream(call)
    peer.exchange()
    assert peer.events[-1] == Cancelled(call)
    peer.server.calls.respond(call, b"late")
    assert peer.server.take_output() == b""


@pytest.mark.parametrize("encoding", ["gzip", "identity"])
def test_large_message_spans_frames(encoding):
    peer = Peer()
    data = bytes(range(256)) * (MESSAGE_BYTES_MAX // 256)
    wire = message(data)
    if encoding == "gzip":
        packed = gzip.compress(data)
        wire = b"\1" + len(packed).to_bytes(4, "big") + packed
    call = peer.call(headers=(*HEADERS, ("grpc-encoding", encoding)), end=False)
    while wire:
        peer.exchange()
        window = min(peer.client.local_flow_control_window(call), peer.client.max_outbound_frame_size)
        peer.client.send_data(call, wire[:window], end_stream=len(wire) <= window)
        wire = wire[window:]
    peer.exchange()
    assert expand_events(peer.events)[1:] == [MessageReceived(call, data), HalfClosed(call)]


@pytest.mark.parametrize(
    ("compressed_flag", "data", "status"),
    [
        (0, b"x" * (MESSAGE_BYTES_MAX + 1), Code.RESOURCE_EXHAUSTED),
        (1, gzip.compress(bytes(50 * MESSAGE_BYTES_MAX)), Code.RESOURCE_EXHAUSTED),
        (1, b"no gzip", Code.INTERNAL),
        (1, gzip.compress(b"cut off")[:-9], Code.INTERNAL),
    ],
    ids=["too large", "compression bomb", "not gzip", "truncated gzip"],
)
def test_invalid_message_fails_only_its_call(compressed_flag, data, status):
    peer = Peer()
    bad = peer.call(headers=(*HEADERS, ("grpc-encoding", "gzip")), end=False)
    peer.client.send_data(
        bad, (bytes([compressed_flag]) + len(data).to_bytes(4, "big") + data)[:10_000], end_stream=False
    )
    good = peer.call(b"good")
    peer.exchange()
    assert peer.headers[bad]["grpc-status"] == str(status.value)
    assert peer.events == [CallReceived(good, PUT_HEADERS, b"good")]


def test_small_response_overtakes_blocked_large_one():
    peer = Peer()
    long, short = peer.call(b"long"), peer.call(b"short")
    peer.exchange()
    response = bytes(range(250)) * 1000
    peer.server.calls.respond(long, response)
    peer.exchange(acknowledge_data=False)
    assert len(peer.data[long]) == WINDOW_DEFAULT
    assert peer.server.queued_bytes == len(response) + PREFIX_BYTES - WINDOW_DEFAULT

    peer.server.calls.respond(short, b"waits for the connection's window")
    peer.client.acknowledge_received_data(WINDOW_DEFAULT, long)
    peer.exchange()
    assert peer.ended == [short, long], "streams are served round-robin"
    assert peer.messages(long) == [response]
    assert peer.server.queued_bytes == 0
    assert peer.server.calls.open == {}


def test_drained_is_emitted_after_window_update():
    peer = Peer()
    call = peer.call(b"watch", end=False)
    peer.exchange()
    assert not peer.server.calls.send(call, bytes(70_000))
    peer.exchange()
    assert peer.events[-1] == Drained(call)
    assert peer.server.calls.send(call, b"more")


def test_zero_initial_window():
    peer = Peer()
    peer.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    call = peer.call(b"a")
    peer.exchange()
    peer.server.calls.respond(call, b"A")
    peer.exchange()
    assert call not in peer.data
    peer.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 3})
    peer.exchange()
    assert peer.ended == [call]
    assert peer.messages(call) == [b"A"]


def test_receive_window_is_replenished_only_by_consume():
    peer = Peer()
    call = peer.call(end=False)
    peer.exchange()
    consumed = sent = 0
    for _ in range(100):
        peer.client.send_data(call, message(bytes(10_000)))
        sent += 1
        peer.exchange()
        for event in peer.events[1 + consumed :]:
            consumed += 1
            peer.server.calls.consume(call, len(event.message))
    assert consumed == sent == 100

    # Without `consume`, the window runs out within 20 more messages.
    while peer.client.local_flow_control_window(call) > PREFIX_BYTES + 10_000:
        peer.client.send_data(call, message(bytes(10_000)))
        peer.exchange()
    assert len(peer.events) < 120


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


def test_message_tail_that_looks_like_a_message():
    peer = Peer()
    call, body = peer.call(end=False), b"lead" + message(b"tail")
    tail_start = PREFIX_BYTES + len(b"lead")
    peer.client.send_data(call, message(body)[:tail_start])
    peer.client.send_data(call, message(body)[tail_start:], end_stream=True)
    peer.exchange()
    assert peer.events == [CallReceived(call, PUT_HEADERS, body)]


def test_stream_window_goes_negative_while_connection_is_blocked():
    peer = Peer()
    peer.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100_000})
    call = peer.call(b"a")
    peer.exchange()
    peer.server.calls.respond(call, bytes(90_000))
    peer.exchange(acknowledge_data=False)
    for window in (0, 100_000):
        peer.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
        peer.client.increment_flow_control_window(50_000)
        peer.exchange(acknowledge_data=False)
    assert peer.messages(call) == [bytes(90_000)]
