"""What a client does wrong costs the call or the connection, as RFC 9113 says: never more, and never an exception."""

import pytest

from kvstore.net.http2 import CallReceived, Cancelled
from kvstore.net.http2.frames import GOAWAY, RST_STREAM, ErrorCode, frame
from tests.net.http2.peer import HEADERS, block, greeted, made, message

DATA, HEADERS_KIND, PRIORITY, RESET, SETTINGS, PUSH, PING, GOAWAY_KIND, WINDOW, CONTINUATION = range(10)
END_STREAM, END_HEADERS, PADDED = 1, 4, 8
OPEN = frame(HEADERS_KIND, END_HEADERS, 1, block())
WHOLE = frame(HEADERS_KIND, END_HEADERS, 1, block()) + frame(DATA, END_STREAM, 1, message(b"a"))


def headers(*changed: tuple[str, str], without: str = "") -> bytes:
    fields = [field for field in HEADERS if field[0] != without and field[0] not in dict(changed)]
    pseudo = [field for field in (*fields, *changed) if field[0].startswith(":")]
    return block(*pseudo, *(field for field in (*fields, *changed) if not field[0].startswith(":")))


def last_frame(output: bytes) -> tuple[int, int, bytes]:
    """Kind, stream, payload."""
    at = 0
    while True:
        end = at + 9 + int.from_bytes(output[at : at + 3], "big")
        if end == len(output):
            return output[at + 3], int.from_bytes(output[at + 5 : at + 9], "big"), output[at + 9 : end]
        at = end


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(frame(DATA, 0, 0, b"a"), ErrorCode.PROTOCOL_ERROR, id="data of no call"),
        pytest.param(frame(DATA, 0, 1, b"a"), ErrorCode.PROTOCOL_ERROR, id="data of an idle call"),
        pytest.param(OPEN + frame(DATA, PADDED, 1, b"\x01"), ErrorCode.PROTOCOL_ERROR, id="more padding than data"),
        pytest.param(OPEN + frame(DATA, PADDED, 1), ErrorCode.PROTOCOL_ERROR, id="padding of no length"),
        pytest.param(frame(HEADERS_KIND, END_HEADERS, 0, block()), ErrorCode.PROTOCOL_ERROR, id="headers of no call"),
        pytest.param(frame(HEADERS_KIND, END_HEADERS, 2, block()), ErrorCode.PROTOCOL_ERROR, id="an even call"),
        pytest.param(frame(HEADERS_KIND, 0x24, 1, b"abc"), ErrorCode.FRAME_SIZE_ERROR, id="a cut priority"),
        pytest.param(frame(HEADERS_KIND, END_HEADERS, 1, b"\xff"), ErrorCode.COMPRESSION_ERROR, id="a cut block"),
        pytest.param(frame(HEADERS_KIND, END_HEADERS, 1, b"\xbe"), ErrorCode.COMPRESSION_ERROR, id="no such entry"),
        pytest.param(frame(HEADERS_KIND, END_HEADERS, 1, b"\x3f\xe1\xff\x03"), ErrorCode.COMPRESSION_ERROR, id="table"),
        pytest.param(frame(HEADERS_KIND, 4, 1, b" ?\0 "), ErrorCode.COMPRESSION_ERROR, id="three sizes of the table"),
        pytest.param(frame(PRIORITY, 0, 0, bytes(5)), ErrorCode.PROTOCOL_ERROR, id="priority of no call"),
        pytest.param(frame(RESET, 0, 2, bytes(4)), ErrorCode.PROTOCOL_ERROR, id="reset of an even call"),
        pytest.param(frame(RESET, 0, 0, bytes(4)), ErrorCode.PROTOCOL_ERROR, id="reset of no call"),
        pytest.param(OPEN + frame(RESET, 0, 1, bytes(3)), ErrorCode.FRAME_SIZE_ERROR, id="a short reset"),
        pytest.param(frame(SETTINGS, 0, 1), ErrorCode.PROTOCOL_ERROR, id="settings of a call"),
        pytest.param(frame(SETTINGS, 0, 0, bytes(5)), ErrorCode.FRAME_SIZE_ERROR, id="cut settings"),
        pytest.param(frame(SETTINGS, 1, 0, bytes(6)), ErrorCode.FRAME_SIZE_ERROR, id="settings in an answer to some"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\2\0\0\0\2"), ErrorCode.PROTOCOL_ERROR, id="push enabled twice"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\4\x80\0\0\0"), ErrorCode.FLOW_CONTROL_ERROR, id="a vast window"),
        pytest.param(frame(SETTINGS, 0, 0, b"\0\5\0\0\0\0"), ErrorCode.PROTOCOL_ERROR, id="frames of nothing"),
        pytest.param(frame(PUSH, END_HEADERS, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR, id="push"),
        pytest.param(frame(PING, 0, 0, bytes(7)), ErrorCode.FRAME_SIZE_ERROR, id="a short ping"),
        pytest.param(frame(PING, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR, id="ping of a call"),
        pytest.param(frame(GOAWAY_KIND, 0, 1, bytes(8)), ErrorCode.PROTOCOL_ERROR, id="a call that goes away"),
        pytest.param(frame(WINDOW, 0, 0, bytes(4)), ErrorCode.PROTOCOL_ERROR, id="a window update of nothing"),
        pytest.param(frame(WINDOW, 0, 0, bytes(3)), ErrorCode.FRAME_SIZE_ERROR, id="a short window update"),
        pytest.param(frame(WINDOW, 0, 1, b"\0\0\0\1"), ErrorCode.PROTOCOL_ERROR, id="window of an idle call"),
        pytest.param(frame(WINDOW, 0, 0, b"\x7f\xff\xff\xff"), ErrorCode.FLOW_CONTROL_ERROR, id="window overflow"),
        pytest.param(frame(CONTINUATION, END_HEADERS, 1), ErrorCode.PROTOCOL_ERROR, id="continuation of nothing"),
        pytest.param(frame(HEADERS_KIND, 0, 1) + frame(PING, 0, 0, bytes(8)), ErrorCode.PROTOCOL_ERROR, id="amid"),
        pytest.param(frame(HEADERS_KIND, 0, 1) + frame(99, 0, 1), ErrorCode.PROTOCOL_ERROR, id="unknown amid headers"),
        pytest.param(frame(HEADERS_KIND, 0, 1) + frame(CONTINUATION, 4, 3), ErrorCode.PROTOCOL_ERROR, id="another's"),
        pytest.param(b"\0\x40\1" + bytes(6), ErrorCode.FRAME_SIZE_ERROR, id="a frame too large"),
        pytest.param(b"\xff" * 9, ErrorCode.FRAME_SIZE_ERROR, id="garbage"),
    ],
)
def test_what_breaks_the_connection_ends_it_with_a_reason(sent, code):
    connection = greeted()
    connection.receive(sent, 0.0)
    kind, _, payload = last_frame(connection.take_output())
    assert (kind, payload[4:8]) == (GOAWAY, code.to_bytes(4, "big"))
    assert connection.closed
    assert connection.receive(WHOLE, 0.0) == []
    assert connection.take_output() == b""


@pytest.mark.parametrize(
    ("sent", "code"),
    [
        pytest.param(WHOLE + frame(DATA, 0, 1, b"a"), ErrorCode.STREAM_CLOSED, id="data after the end"),
        pytest.param(WHOLE + frame(HEADERS_KIND, 5, 1, block()), ErrorCode.STREAM_CLOSED, id="headers after the end"),
        pytest.param(OPEN + frame(HEADERS_KIND, 4, 1, block()), ErrorCode.PROTOCOL_ERROR, id="a second head"),
        pytest.param(OPEN + frame(WINDOW, 0, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR, id="a window update of nothing"),
        pytest.param(OPEN + frame(WINDOW, 0, 1, b"\x7f\xff\xff\xff"), ErrorCode.FLOW_CONTROL_ERROR, id="overflow"),
        pytest.param(OPEN + frame(PRIORITY, 0, 1, bytes(4)), ErrorCode.FRAME_SIZE_ERROR, id="a short priority"),
        *(
            pytest.param(frame(HEADERS_KIND, END_HEADERS, 1, fields), ErrorCode.PROTOCOL_ERROR, id=name)
            for name, fields in (
                ("no path", headers(without=":path")),
                ("no method", headers(without=":method")),
                ("an empty path", headers((":path", ""))),
                ("a path twice", block((":path", "/a"), *HEADERS)),
                ("an unknown pseudo-header", headers((":status", "200"))),
                ("a pseudo-header later", block(*HEADERS, (":authority", "b"))),
                ("an upper-case name", headers(("Name", "a"))),
                ("a space in a name", headers(("na me", "a"))),
                ("a line break in a value", headers(("name", "a\r\nb"))),
                ("a header of HTTP/1.1", headers(("connection", "close"))),
                ("te", headers(("te", "gzip"))),
                ("a timeout of nine digits", headers(("grpc-timeout", "123456789S"))),
                ("a timeout without a unit", headers(("grpc-timeout", "12"))),
                ("broken base64", headers(("a-bin", "a"))),
            )
        ),
    ],
)
def test_what_breaks_a_call_resets_it_and_the_others_go_on(sent, code):
    connection = greeted()
    events = connection.receive(sent, 0.0)
    assert last_frame(connection.take_output()) == (RST_STREAM, 1, code.to_bytes(4, "big"))
    assert not events or events[-1] == Cancelled(1)
    next_call = frame(HEADERS_KIND, END_HEADERS, 3, block()) + frame(DATA, END_STREAM, 3, message(b"b"))
    (event,) = connection.receive(next_call, 0.0)
    assert isinstance(event, CallReceived)


def test_a_reset_of_a_call_that_has_not_begun_is_let_pass():
    """grpcio's clients send it for a call that they cancel at once. Their other calls go on."""
    connection = greeted()
    assert connection.receive(frame(RESET, 0, 1, bytes(4)), 0.0) == []
    next_call = frame(HEADERS_KIND, END_HEADERS, 3, block()) + frame(DATA, END_STREAM, 3, message(b"b"))
    (event,) = connection.receive(next_call, 0.0)
    assert isinstance(event, CallReceived)
    assert not connection.closed


@pytest.mark.parametrize(
    ("fields", "status"),
    [(headers((":method", "GET")), b"405"), (headers(("content-type", "application/json")), b"415")],
)
def test_what_is_no_grpc_gets_an_answer_of_http(fields, status):
    connection = greeted()
    assert connection.receive(frame(HEADERS_KIND, END_HEADERS | END_STREAM, 1, fields), 0.0) == []
    kind, stream_id, payload = last_frame(connection.take_output())
    assert (kind, stream_id) == (HEADERS_KIND, 1)
    assert payload.endswith(status)


@pytest.mark.parametrize("sent", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01", b"PRI * HTTP/2.0\r\n\r\nXX", b"\0"])
def test_what_is_no_http_2_is_told_so(sent):
    connection = made()
    assert connection.receive(sent, 0.0) == []
    assert last_frame(connection.take_output())[0] == GOAWAY
    assert connection.closed


def test_the_first_frame_must_be_settings():
    connection = made()
    connection.receive(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(PING, 0, 0, bytes(8)), 0.0)
    assert last_frame(connection.take_output())[0] == GOAWAY


def test_frames_of_kinds_that_nobody_knows_are_ignored():
    connection = greeted()
    assert connection.receive(frame(0x42, 0xFF, 0, b"?"), 0.0) == []
    assert connection.take_output() == b""
