"""gRPC calls, flow control and message framing, mostly tested against the independent `h2` client.

A `ClientServerPair` connects that client to our server. Its `events` are those that the server emitted, and its
`headers`, `data`, `trailers` and `ended` record what the client received.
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
    CallStarted,
    Cancelled,
    Drained,
    HalfClosed,
    MessageReceived,
    RequestHeaders,
    UnaryCallReceived,
    stream,
)
from kvstore.net.http2.frames import WINDOW_DEFAULT
from kvstore.net.http2.stream import MESSAGE_PREFIX_BYTES, MessageReader
from tests.net.http2.helpers import (
    MESSAGE_BYTES_MAX,
    REQUEST_HEADERS,
    ClientServerPair,
    expand_unary_calls,
    grpc_message,
)

PUT_HEADERS = RequestHeaders("/etcdserverpb.KV/Put")


def test_unary_round_trip():
    pair = ClientServerPair()
    first, second = pair.call(b"a"), pair.call(b"b")
    pair.exchange()
    assert pair.events == [UnaryCallReceived(first, PUT_HEADERS, b"a"), UnaryCallReceived(second, PUT_HEADERS, b"b")]

    pair.server.calls.respond(second, b"B")
    pair.server.calls.respond(first, b"A")
    pair.exchange()

    assert (pair.messages(first), pair.messages(second)) == ([b"A"], [b"B"])
    assert pair.headers[first] == {":status": "200", "content-type": "application/grpc"}
    assert pair.trailers == {first: {"grpc-status": "0"}, second: {"grpc-status": "0"}}
    assert pair.ended == [second, first]
    assert pair.server.calls.streams == {}


def test_header_cache_follows_dynamic_table_changes():
    pair = ClientServerPair()
    path = (":path", "/etcdserverpb.KV/Range")
    other = (*REQUEST_HEADERS[:2], path, *REQUEST_HEADERS[3:])
    for headers in (
        REQUEST_HEADERS,
        REQUEST_HEADERS,
        other,
        REQUEST_HEADERS,
        other,
        (*REQUEST_HEADERS, ("new", "entry")),
        REQUEST_HEADERS,
        other,
        other,
    ):
        pair.call(b"", headers=headers)
        pair.exchange()
    paths = [event.headers.path.rpartition("/")[2] for event in pair.events]
    assert paths == ["Put", "Put", "Range", "Put", "Range", "Put", "Put", "Range", "Range"]


def test_timeout_and_metadata_are_parsed():
    pair = ClientServerPair()
    more = (("grpc-timeout", "259m"), ("hasleader", "true"), ("some-bin", "AAH/"), ("some-bin", "AA,Ag"), ("x", "y"))
    pair.call(b"", headers=(*REQUEST_HEADERS, *more))
    pair.call(b"")
    pair.exchange()
    parsed = [event.headers for event in pair.events]
    assert parsed[0].timeout_s == 0.26  # 259 ms, rounded up to two significant digits
    assert parsed[0].metadata == (
        ("hasleader", "true"),
        ("some-bin", "AAH/"),
        ("some-bin", "AA,Ag"),
        ("x", "y"),
    )
    assert parsed[1].timeout_s == math.inf


def test_similar_timeouts_share_one_headers_object():
    pair = ClientServerPair()
    for timeout_us in (4_999_923, 4_999_871, 4_100_000):
        pair.call(b"", headers=(*REQUEST_HEADERS, ("grpc-timeout", f"{timeout_us}u")))
    pair.exchange()
    first, second, later = (event.headers for event in pair.events)
    assert first is second
    assert first.timeout_s == pytest.approx(5)
    assert later.timeout_s == pytest.approx(4.1)


def test_bidirectional_streaming():
    pair = ClientServerPair()
    call = pair.call(b"1", b"2", end=False)
    pair.exchange()
    assert pair.events == [CallStarted(call, PUT_HEADERS), MessageReceived(call, b"1"), MessageReceived(call, b"2")]

    pair.events.clear()
    assert pair.server.calls.send(call, b"one")
    pair.exchange()
    pair.client.send_data(call, grpc_message(b"3"), end_stream=True)
    pair.exchange()
    assert pair.events == [MessageReceived(call, b"3"), HalfClosed(call)]

    assert pair.server.calls.send(call, b"two")
    pair.server.calls.end(call)
    pair.exchange()
    assert pair.messages(call) == [b"one", b"two"]
    assert pair.trailers[call] == {"grpc-status": "0"}


def test_error_status_with_and_without_messages():
    pair = ClientServerPair()
    immediate, later = pair.call(b"a"), pair.call(b"b")
    pair.exchange()
    pair.server.calls.end(immediate, Code.NOT_FOUND, "50 % of ü")
    pair.server.calls.send(later, b"something")
    pair.server.calls.end(later, Code.UNAVAILABLE, "gone")
    pair.exchange()
    status = {"grpc-status": "5", "grpc-message": "50 %25 of %C3%BC"}
    assert pair.headers[immediate] == {":status": "200", "content-type": "application/grpc", **status}
    assert pair.trailers == {later: {"grpc-status": "14", "grpc-message": "gone"}}


def test_long_status_text_fits_one_frame():
    pair = ClientServerPair()
    call = pair.call(b"a")
    pair.exchange()
    pair.server.calls.end(call, Code.UNIMPLEMENTED, "\N{GRINNING FACE}" * 20_000)  # 12 bytes each, once encoded
    pair.exchange()  # h2 raises on an oversized frame
    assert pair.headers[call]["grpc-status"] == str(Code.UNIMPLEMENTED.value)


def test_data_in_flight_after_early_end_is_ignored():
    pair = ClientServerPair()
    call = pair.call(b"a", end=False)
    pair.exchange()
    pair.server.calls.end(call, Code.OK)
    response = pair.server.take_output()
    pair.client.send_data(call, grpc_message(b"b"), end_stream=True)
    assert pair.server.receive(pair.client.data_to_send()) == []
    pair.client.receive_data(response)
    again = pair.call(b"c")
    pair.exchange()
    assert pair.events[-1] == UnaryCallReceived(again, PUT_HEADERS, b"c")


def test_response_to_cancelled_call_is_discarded():
    pair = ClientServerPair()
    call = pair.call(b"a")
    pair.exchange()
    pair.client.reset_stream(call)
    pair.exchange()
    assert pair.events[-1] == Cancelled(call)
    pair.server.calls.respond(call, b"late")
    assert pair.server.take_output() == b""


@pytest.mark.parametrize("encoding", ["gzip", "identity"])
def test_large_message_spans_frames(encoding):
    pair = ClientServerPair()
    data = bytes(range(256)) * (MESSAGE_BYTES_MAX // 256)
    wire = grpc_message(data)
    if encoding == "gzip":
        packed = gzip.compress(data)
        # The first byte marks the message as compressed.
        wire = b"\1" + len(packed).to_bytes(4, "big") + packed
    call = pair.call(headers=(*REQUEST_HEADERS, ("grpc-encoding", encoding)), end=False)
    while wire:
        pair.exchange()
        window = min(pair.client.local_flow_control_window(call), pair.client.max_outbound_frame_size)
        pair.client.send_data(call, wire[:window], end_stream=len(wire) <= window)
        wire = wire[window:]
    pair.exchange()
    # A `UnaryCallReceived` stands for the three events `CallStarted`, `MessageReceived` and `HalfClosed`.
    assert expand_unary_calls(pair.events)[1:] == [
        MessageReceived(call, packed if encoding == "gzip" else data),
        HalfClosed(call),
    ]
    if encoding == "gzip":  # the connection leaves inflating to the application
        assert expand_unary_calls(pair.events)[1].message.inflate("gzip", bytes_max=MESSAGE_BYTES_MAX) == data


@pytest.mark.parametrize(
    ("encoding", "data", "status"),
    [
        ("gzip", gzip.compress(bytes(50 * MESSAGE_BYTES_MAX)), Code.RESOURCE_EXHAUSTED),
        ("gzip", b"no gzip", Code.INTERNAL),
        ("gzip", gzip.compress(b"cut off")[:-9], Code.INTERNAL),
        ("brotli", b"", Code.UNIMPLEMENTED),
    ],
    ids=["compression bomb", "not gzip", "truncated gzip", "unknown encoding"],
)
def test_invalid_compressed_message_is_rejected(encoding, data, status):
    with pytest.raises(stream.CallRejected) as raised:
        stream.Compressed(data).inflate(encoding, bytes_max=MESSAGE_BYTES_MAX)
    assert raised.value.status is status


def test_oversized_message_fails_only_its_call():
    pair = ClientServerPair()
    bad = pair.call(end=False)
    pair.client.send_data(bad, grpc_message(bytes(MESSAGE_BYTES_MAX + 1))[:10_000], end_stream=False)
    good = pair.call(b"good")
    pair.exchange()
    assert pair.headers[bad]["grpc-status"] == str(Code.RESOURCE_EXHAUSTED.value)
    assert pair.events == [UnaryCallReceived(good, PUT_HEADERS, b"good")]


def test_small_response_overtakes_blocked_large_one():
    pair = ClientServerPair()
    long, short = pair.call(b"long"), pair.call(b"short")
    pair.exchange()
    response = bytes(range(250)) * 1000
    pair.server.calls.respond(long, response)
    pair.exchange(acknowledge_data=False)
    assert len(pair.data[long]) == WINDOW_DEFAULT
    assert pair.server.unsent_response_bytes == len(response) + MESSAGE_PREFIX_BYTES  # the sent part is not freed yet

    pair.server.calls.respond(short, b"waits for the connection's window")
    pair.client.acknowledge_received_data(WINDOW_DEFAULT, long)
    pair.exchange()
    assert pair.ended == [short, long], "streams are served round-robin"
    assert pair.messages(long) == [response]
    assert pair.server.unsent_response_bytes == 0
    assert pair.server.calls.streams == {}


def test_drained_is_emitted_after_window_update():
    pair = ClientServerPair()
    call = pair.call(b"watch", end=False)
    pair.exchange()
    # The message exceeds the client's window, so `send` returns False: the caller should wait for `Drained`.
    assert not pair.server.calls.send(call, bytes(70_000))
    pair.exchange()
    assert pair.events[-1] == Drained(call)
    assert pair.server.calls.send(call, b"more")


def test_zero_initial_window():
    pair = ClientServerPair()
    pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
    call = pair.call(b"a")
    pair.exchange()
    pair.server.calls.respond(call, b"A")
    pair.exchange()
    assert call not in pair.data
    pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 3})
    pair.exchange()
    assert pair.ended == [call]
    assert pair.messages(call) == [b"A"]


def test_receive_window_is_replenished_only_by_consume():
    pair = ClientServerPair()
    call = pair.call(end=False)
    pair.exchange()
    consumed = sent = 0
    for _ in range(100):
        pair.client.send_data(call, grpc_message(bytes(10_000)))
        sent += 1
        pair.exchange()
        for event in pair.events[1 + consumed :]:
            consumed += 1
            pair.server.calls.consume(call, len(event.message))
    assert consumed == sent == 100

    # Without `consume`, the window runs out within 20 more messages.
    while pair.client.local_flow_control_window(call) > MESSAGE_PREFIX_BYTES + 10_000:
        pair.client.send_data(call, grpc_message(bytes(10_000)))
        pair.exchange()
    assert len(pair.events) < 120


@pytest.mark.slow
@given(st.lists(st.binary(max_size=40), max_size=6), st.lists(st.integers(1, 60), min_size=1), st.data())
def test_messages_are_reassembled_from_any_chunks(sent: list[bytes], sizes: list[int], data: st.DataObject) -> None:
    raw = b"".join(map(grpc_message, sent))
    raw = raw[: data.draw(st.integers(0, len(raw)))]
    reader = MessageReader(bytes_max=100)
    received: list[bytes] = []
    offset = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "_PIECES_MAX", 3)  # the reader joins the pieces of a message once it has this many
        while offset < len(raw):
            size = sizes[offset % len(sizes)]
            received += reader.feed(raw[offset : offset + size])
            offset = min(len(raw), offset + size)
            assert reader.incomplete_bytes == offset - sum(MESSAGE_PREFIX_BYTES + len(body) for body in received)
            assert len(reader._pieces) <= 3
    ends = itertools.accumulate(MESSAGE_PREFIX_BYTES + len(body) for body in sent)
    assert received == [body for body, end in zip(sent, ends, strict=True) if end <= len(raw)]


def test_message_tail_that_looks_like_a_message():
    pair = ClientServerPair()
    call, body = pair.call(end=False), b"lead" + grpc_message(b"tail")
    tail_start = MESSAGE_PREFIX_BYTES + len(b"lead")
    pair.client.send_data(call, grpc_message(body)[:tail_start])
    pair.client.send_data(call, grpc_message(body)[tail_start:], end_stream=True)
    pair.exchange()
    assert pair.events == [UnaryCallReceived(call, PUT_HEADERS, body)]


def test_stream_window_goes_negative_while_connection_is_blocked():
    pair = ClientServerPair()
    pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 100_000})
    call = pair.call(b"a")
    pair.exchange()
    pair.server.calls.respond(call, bytes(90_000))
    pair.exchange(acknowledge_data=False)
    for window in (0, 100_000):
        pair.client.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
        pair.client.increment_flow_control_window(50_000)
        pair.exchange(acknowledge_data=False)
    assert pair.messages(call) == [bytes(90_000)]


@pytest.mark.slow
def test_empty_messages_use_up_the_receive_window():
    pair = ClientServerPair()
    call = pair.call(end=False)
    pair.exchange()
    window, messages = pair.client.local_flow_control_window(call), grpc_message(b"") * 2000
    for _ in range(window // len(messages)):
        pair.client.send_data(call, messages)
        pair.exchange()
    assert pair.client.local_flow_control_window(call) < len(messages)

    for _ in pair.events[1:]:
        pair.server.calls.consume(call, 0)
    pair.exchange()
    assert pair.client.local_flow_control_window(call) > window // 2
