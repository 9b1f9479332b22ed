"""Protocol violations cause the stream or connection error that RFC 9113 prescribes, and never an exception.

Frames are written as `frame(type, flags, stream id, payload)`. Without arguments, `header_block` encodes
`REQUEST_HEADERS`, the headers of a valid gRPC call.
"""

import pytest

from kvstore.net.http2 import Cancelled, UnaryCallReceived
from kvstore.net.http2.frames import frame
from tests.net.http2.helpers import (
    OPEN_STREAM_1,
    REQUEST_HEADERS,
    established_connection,
    grpc_message,
    header_block,
    last_frame,
    new_connection,
)

DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, END_HEADERS, PADDED, HAS_PRIORITY, ACK = 1, 4, 8, 0x20, 1
PROTOCOL_ERROR, FLOW_CONTROL_ERROR, STREAM_CLOSED, FRAME_SIZE_ERROR, COMPRESSION_ERROR = 1, 3, 5, 6, 9
UNARY_CALL = OPEN_STREAM_1 + frame(DATA, END_STREAM, 1, grpc_message(b"a"))


def headers(*changed: tuple[str, str], without: str = "") -> bytes:
    """Encode `REQUEST_HEADERS` with the `changed` fields added or replaced, and the one named `without` left out."""
    fields = [field for field in REQUEST_HEADERS if field[0] != without and field[0] not in dict(changed)]
    pseudo = [field for field in (*fields, *changed) if field[0].startswith(":")]
    return header_block(*pseudo, *(field for field in (*fields, *changed) if not field[0].startswith(":")))


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(frame(DATA, 0, 0, b"a"), PROTOCOL_ERROR, id="data on stream 0"),
        pytest.param(frame(DATA, 0, 1, b"a"), PROTOCOL_ERROR, id="data on idle stream"),
        pytest.param(OPEN_STREAM_1 + frame(DATA, PADDED, 1, b"\x01"), PROTOCOL_ERROR, id="more padding than data"),
        pytest.param(OPEN_STREAM_1 + frame(DATA, PADDED, 1), PROTOCOL_ERROR, id="missing pad length"),
        pytest.param(frame(HEADERS, END_HEADERS, 0, header_block()), PROTOCOL_ERROR, id="headers on stream 0"),
        pytest.param(frame(HEADERS, END_HEADERS, 2, header_block()), PROTOCOL_ERROR, id="even stream id"),
        pytest.param(frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, b"abc"), FRAME_SIZE_ERROR, id="truncated priority"),
        pytest.param(frame(HEADERS, END_HEADERS, 1, b"\xff"), COMPRESSION_ERROR, id="truncated block"),
        pytest.param(frame(HEADERS, END_HEADERS, 1, b"\xbe"), COMPRESSION_ERROR, id="bad table index"),
        pytest.param(frame(HEADERS, END_HEADERS, 1, b"\x3f\xe1\xff\x03"), COMPRESSION_ERROR, id="oversized table"),
        pytest.param(frame(HEADERS, END_HEADERS, 1, b"\x20\x3f\0\x20"), COMPRESSION_ERROR, id="three table resizes"),
        pytest.param(frame(PRIORITY, 0, 0, bytes(5)), PROTOCOL_ERROR, id="priority on stream 0"),
        pytest.param(frame(RST_STREAM, 0, 2, bytes(4)), PROTOCOL_ERROR, id="reset of even stream"),
        pytest.param(frame(RST_STREAM, 0, 0, bytes(4)), PROTOCOL_ERROR, id="reset of stream 0"),
        pytest.param(OPEN_STREAM_1 + frame(RST_STREAM, 0, 1, bytes(3)), FRAME_SIZE_ERROR, id="a short reset"),
        pytest.param(frame(SETTINGS, 0, 1), PROTOCOL_ERROR, id="settings on a stream"),
        pytest.param(frame(SETTINGS, 0, 0, bytes(5)), FRAME_SIZE_ERROR, id="truncated settings"),
        pytest.param(frame(SETTINGS, ACK, 0, bytes(6)), FRAME_SIZE_ERROR, id="settings ack with payload"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\2\0\0\0\2"), PROTOCOL_ERROR, id="invalid ENABLE_PUSH"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\4\x80\0\0\0"), FLOW_CONTROL_ERROR, id="oversized window"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\5\0\0\0\0"), PROTOCOL_ERROR, id="zero MAX_FRAME_SIZE"),
        pytest.param(frame(PUSH, END_HEADERS, 1, bytes(8)), PROTOCOL_ERROR, id="push"),
        pytest.param(frame(PING, 0, 0, bytes(7)), FRAME_SIZE_ERROR, id="a short ping"),
        pytest.param(frame(PING, 0, 1, bytes(8)), PROTOCOL_ERROR, id="ping on a stream"),
        pytest.param(frame(GOAWAY, 0, 1, bytes(8)), PROTOCOL_ERROR, id="goaway on a stream"),
        pytest.param(frame(WINDOW_UPDATE, 0, 0, bytes(4)), PROTOCOL_ERROR, id="zero window update"),
        pytest.param(frame(WINDOW_UPDATE, 0, 0, bytes(3)), FRAME_SIZE_ERROR, id="a short window update"),
        pytest.param(frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\1"), PROTOCOL_ERROR, id="window of idle stream"),
        pytest.param(frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"), FLOW_CONTROL_ERROR, id="window overflow"),
        pytest.param(frame(CONTINUATION, END_HEADERS, 1), PROTOCOL_ERROR, id="stray continuation"),
        pytest.param(frame(HEADERS, 0, 1) + frame(PING, 0, 0, bytes(8)), PROTOCOL_ERROR, id="ping inside headers"),
        pytest.param(frame(HEADERS, 0, 1) + frame(99, 0, 1), PROTOCOL_ERROR, id="unknown frame inside headers"),
        pytest.param(
            frame(HEADERS, 0, 1) + frame(CONTINUATION, END_HEADERS, 3),
            PROTOCOL_ERROR,
            id="continuation on wrong stream",
        ),
        pytest.param(b"\0\x40\1" + bytes(6), FRAME_SIZE_ERROR, id="a frame too large"),
        pytest.param(b"\xff" * 9, FRAME_SIZE_ERROR, id="garbage"),
    ],
)
def test_connection_error_sends_goaway(sent, code):
    connection = established_connection()
    connection.receive(sent)
    kind, _, payload = last_frame(connection.take_output())
    assert (kind, payload[4:8]) == (GOAWAY, code.to_bytes(4, "big"))
    assert connection.closed
    assert connection.receive(UNARY_CALL) == []
    assert connection.take_output() == b""


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(UNARY_CALL + frame(DATA, 0, 1, b"a"), STREAM_CLOSED, id="data after the end"),
        pytest.param(
            UNARY_CALL + frame(HEADERS, END_HEADERS | END_STREAM, 1, header_block()),
            STREAM_CLOSED,
            id="headers after the end",
        ),
        pytest.param(
            OPEN_STREAM_1 + frame(HEADERS, END_HEADERS, 1, header_block()),
            PROTOCOL_ERROR,
            id="trailers without END_STREAM",
        ),
        pytest.param(OPEN_STREAM_1 + frame(WINDOW_UPDATE, 0, 1, bytes(4)), PROTOCOL_ERROR, id="zero window update"),
        pytest.param(
            OPEN_STREAM_1 + frame(WINDOW_UPDATE, 0, 1, b"\x7f\xff\xff\xff"), FLOW_CONTROL_ERROR, id="overflow"
        ),
        pytest.param(OPEN_STREAM_1 + frame(PRIORITY, 0, 1, bytes(4)), FRAME_SIZE_ERROR, id="a short priority"),
        *(
            pytest.param(frame(HEADERS, END_HEADERS, 1, fields), PROTOCOL_ERROR, id=name)
            for name, fields in (
                ("no path", headers(without=":path")),
                ("no method", headers(without=":method")),
                ("an empty path", headers((":path", ""))),
                ("a path twice", header_block((":path", "/a"), *REQUEST_HEADERS)),
                ("an unknown pseudo-header", headers((":status", "200"))),
                ("a pseudo-header after regular ones", header_block(*REQUEST_HEADERS, (":authority", "b"))),
                ("an upper-case name", headers(("Name", "a"))),
                ("a space in a name", headers(("na me", "a"))),
                ("a line break in a value", headers(("name", "a\r\nb"))),
                ("a header of HTTP/1.1", headers(("connection", "close"))),
                ("a te header other than trailers", headers(("te", "gzip"))),
                ("a timeout of nine digits", headers(("grpc-timeout", "123456789S"))),
                ("a timeout without a unit", headers(("grpc-timeout", "12"))),
            )
        ),
    ],
)
def test_stream_error_resets_only_that_stream(sent, code):
    connection = established_connection()
    events = connection.receive(sent)
    assert last_frame(connection.take_output()) == (RST_STREAM, 1, code.to_bytes(4, "big"))
    assert not events or events[-1] == Cancelled(1)
    next_call = frame(HEADERS, END_HEADERS, 3, header_block()) + frame(DATA, END_STREAM, 3, grpc_message(b"b"))
    (event,) = connection.receive(next_call)
    assert isinstance(event, UnaryCallReceived)


def test_reset_of_idle_stream_is_tolerated():
    """grpcio sends this for a call that is cancelled immediately."""
    connection = established_connection()
    assert connection.receive(frame(RST_STREAM, 0, 1, bytes(4))) == []
    next_call = frame(HEADERS, END_HEADERS, 3, header_block()) + frame(DATA, END_STREAM, 3, grpc_message(b"b"))
    (event,) = connection.receive(next_call)
    assert isinstance(event, UnaryCallReceived)
    assert not connection.closed


@pytest.mark.parametrize(
    ("fields", "status"),
    [(headers((":method", "GET")), b"405"), (headers(("content-type", "application/json")), b"415")],
)
def test_non_grpc_request_gets_http_error(fields, status):
    connection = established_connection()
    assert connection.receive(frame(HEADERS, END_HEADERS | END_STREAM, 1, fields)) == []
    kind, stream_id, payload = last_frame(connection.take_output())
    assert (kind, stream_id) == (HEADERS, 1)
    assert payload.endswith(status)


@pytest.mark.parametrize("sent", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01", b"PRI * HTTP/2.0\r\n\r\nXX", b"\0"])
def test_invalid_preface_sends_goaway(sent):
    connection = new_connection()
    assert connection.receive(sent) == []
    assert last_frame(connection.take_output())[0] == GOAWAY
    assert connection.closed


def test_the_first_frame_must_be_settings():
    connection = new_connection()
    connection.receive(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(PING, 0, 0, bytes(8)))
    assert last_frame(connection.take_output())[0] == GOAWAY


def test_unknown_frame_type_is_ignored():
    connection = established_connection()
    assert connection.receive(frame(0x42, 0xFF, 0, b"?")) == []
    assert connection.take_output() == b""
