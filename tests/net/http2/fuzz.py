"""The fuzz target: for any input, the connection raises nothing, leaks no buffers and emits well-formed frames."""

from kvproto.status import Code

from kvstore.net.http2 import CallStarted, MessageReceived, ServerConnection, UnaryCallReceived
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
    frame,
)
from tests.net.http2.helpers import MESSAGE_BYTES_MAX, grpc_message, header_block

# Valid inputs for the fuzzer to mutate. The arguments of `frame` are type, flags, stream id and payload.
SEED_INPUTS = (
    frame(HEADERS, END_HEADERS, 1, header_block()) + frame(DATA, END_STREAM, 1, grpc_message(b"a")),
    frame(HEADERS, 0, 1, header_block()[:9])
    + frame(CONTINUATION, END_HEADERS, 1, header_block()[9:])
    + frame(DATA, 0, 1, b"\0\0"),
    frame(HEADERS, END_HEADERS, 1, header_block())
    + frame(DATA, 0, 1, grpc_message(b"a") * 2)
    + frame(RST_STREAM, 0, 1, bytes(4)),
    # Sets INITIAL_WINDOW_SIZE to 1.
    frame(SETTINGS, 0, 0, b"\0\4\0\0\0\1") + frame(HEADERS, END_HEADERS | END_STREAM, 1, header_block()),
    frame(WINDOW_UPDATE, 0, 0, b"\0\0\1\0") + frame(PING, 0, 0, bytes(8)) + frame(GOAWAY, 0, 0, bytes(8)),
)
# libFuzzer lengthens its inputs only slowly beyond the longest seed. This one has many streams, and a long message.
LARGE_SEED_INPUT = b"".join(
    frame(HEADERS, END_HEADERS, stream_id, header_block())
    + frame(DATA, END_STREAM, stream_id, grpc_message(bytes(2500 if stream_id == 1 else 10)))
    for stream_id in range(1, 20, 2)
)


def fuzz_connection(data: bytes) -> None:
    """Feed `data` to a connection. Its first byte selects the chunk size and how calls are responded to."""
    connection = ServerConnection(message_bytes_max=MESSAGE_BYTES_MAX)
    chunk_size = (data[0] if data else 0) + 1
    sent = PREFACE + frame(SETTINGS, 0, 0) + data[1:]
    output = b""
    started: set[int] = set()
    for start in range(0, len(sent), chunk_size):
        for event in connection.receive(sent[start : start + chunk_size]):
            match event:  # the arbitrary moduli vary the response sizes and whether a call fails
                case UnaryCallReceived(stream_id, _, body):
                    connection.calls.respond(stream_id, body * (chunk_size % 5))
                case CallStarted(stream_id):
                    assert stream_id not in started
                    started.add(stream_id)
                case MessageReceived(stream_id, body):
                    connection.calls.consume(stream_id, len(body))  # flow control: lets the client send more
                    connection.calls.send(stream_id, body * (chunk_size % 7))
                    if chunk_size % 3 == 0:
                        connection.calls.end(stream_id, Code.INTERNAL, "enough")
        output += connection.take_output()
    connection.close()
    output += connection.take_output()
    assert connection.calls.buffered_bytes == 0
    assert connection.unsent_response_bytes == 0
    _check_frames(output)


def _check_frames(output: bytes) -> None:
    """Check that the output consists of complete frames and ends with GOAWAY."""
    kind = None
    while output:
        assert kind != GOAWAY, "frame after GOAWAY"
        # The 9-byte frame header starts with the payload length (3 bytes) and the frame type.
        kind, end = output[3], 9 + int.from_bytes(output[:3], "big")
        assert len(output) >= end, "truncated frame"
        output = output[end:]
    assert kind == GOAWAY
