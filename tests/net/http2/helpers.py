"""An in-memory client based on the `h2` library, and helpers for tests that send raw frames."""

from collections.abc import Iterable

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, ResponseReceived, StreamEnded, StreamReset, TrailersReceived
from hpack import Encoder

from kvstore.net.http2 import CallStarted, HalfClosed, MessageReceived, ServerConnection, UnaryCallReceived
from kvstore.net.http2.frames import END_HEADERS, HEADERS, PREFACE, SETTINGS, frame

MESSAGE_BYTES_MAX = 100_000

REQUEST_HEADERS = (
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/etcdserverpb.KV/Put"),
    (":authority", "localhost"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
)


def new_connection() -> ServerConnection:
    return ServerConnection(message_bytes_max=MESSAGE_BYTES_MAX)


def established_connection() -> ServerConnection:
    """Return a connection that has completed the preface and SETTINGS exchange."""
    connection = new_connection()
    assert connection.receive(PREFACE + frame(SETTINGS, 0, 0)) == []
    connection.take_output()
    return connection


def header_block(*fields: tuple[str, str]) -> bytes:
    """Encode a header block without the dynamic table. The default is a valid Put request."""
    never_indexed = True
    return Encoder().encode([(name, value, never_indexed) for name, value in fields or REQUEST_HEADERS], huffman=False)


def grpc_message(data: bytes) -> bytes:
    """Prefix `data` with gRPC's compression flag and length."""
    return b"\0" + len(data).to_bytes(4, "big") + data


OPEN_STREAM_1 = frame(HEADERS, END_HEADERS, 1, header_block())


def last_frame(output: bytes) -> tuple[int, int, bytes]:
    """Return the type, stream id and payload of the last frame."""
    offset = 0
    while True:
        # A frame header has 9 bytes: payload length (3), type (1), flags (1) and stream id (4).
        end = offset + 9 + int.from_bytes(output[offset : offset + 3], "big")
        if end == len(output):
            return output[offset + 3], int.from_bytes(output[offset + 5 : offset + 9], "big"), output[offset + 9 : end]
        offset = end


def expand_unary_calls(events: Iterable[object]) -> list[object]:
    """Replace each `UnaryCallReceived` with the three events that it stands for."""
    pieces: list[object] = []
    for event in events:
        if isinstance(event, UnaryCallReceived):
            stream_id, headers, data = event
            pieces += [CallStarted(stream_id, headers), MessageReceived(stream_id, data), HalfClosed(stream_id)]
        else:
            pieces.append(event)
    return pieces


class ClientServerPair:
    """A connected client and server. `events` are the server's; the dicts hold what the client received, by stream."""

    def __init__(self) -> None:
        self.server = new_connection()
        self.client = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.client.initiate_connection()
        self.events: list[object] = []
        self.headers: dict[int, dict[str, str]] = {}
        self.data: dict[int, bytearray] = {}
        self.trailers: dict[int, dict[str, str]] = {}
        self.ended: list[int] = []
        self.reset: dict[int, int] = {}

    def call(self, *messages: bytes, headers: Iterable[tuple[str, str]] = REQUEST_HEADERS, end: bool = True) -> int:
        stream_id = self.client.get_next_available_stream_id()
        self.client.send_headers(stream_id, list(headers), end_stream=end and not messages)
        for number, data in enumerate(messages, 1):
            self.client.send_data(stream_id, grpc_message(data), end_stream=end and number == len(messages))
        return stream_id

    def exchange(self, *, acknowledge_data: bool = True, chunk_size: int = 1 << 20) -> None:
        """Transfer bytes both ways until neither side has output.

        Args:
            acknowledge_data: Whether the client acknowledges data, which replenishes the server's send windows.
            chunk_size: Maximum number of bytes per call of the server's `receive`.
        """
        while True:
            to_server = self.client.data_to_send()
            for start in range(0, len(to_server), chunk_size):
                self.events += self.server.receive(to_server[start : start + chunk_size])
            to_client = self.server.take_output()
            for event in self.client.receive_data(to_client) if to_client else []:
                self.record_client_event(event, acknowledge_data=acknowledge_data)
            if not to_server and not to_client:
                return

    def messages(self, stream_id: int) -> list[bytes]:
        data, found = bytes(self.data.get(stream_id, b"")), []
        while data:
            # Each message starts with a compression flag (1 byte) and its length (4 bytes).
            assert data[0] == 0
            size = int.from_bytes(data[1:5], "big")
            assert len(data) >= 5 + size
            found.append(data[5 : 5 + size])
            data = data[5 + size :]
        return found

    def record_client_event(self, event: Event, *, acknowledge_data: bool) -> None:
        match event:
            case ResponseReceived():
                self.headers[event.stream_id] = dict(event.headers)
            case TrailersReceived():
                self.trailers[event.stream_id] = dict(event.headers)
            case DataReceived():
                self.data.setdefault(event.stream_id, bytearray()).extend(event.data)
                if acknowledge_data:
                    self.client.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            case StreamEnded():
                self.ended.append(event.stream_id)
            case StreamReset():
                self.reset[event.stream_id] = event.error_code
