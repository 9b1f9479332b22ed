"""A minimal HTTP/2 server that receives a whole request and then injects a fault that a gRPC server cannot produce.

The arguments of `frame` are the frame type, the flags, the stream id and the payload.
"""

import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from h2.errors import ErrorCodes

from kvstore.net.http2.frames import (
    ACK,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER_BYTES,
    GOAWAY,
    HEADERS,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    frame,
)
from tests.net.http2.helpers import header_block

STREAM_ID_MAX = 2**31 - 1

Fault = Callable[[socket.socket, int], None]


# Faults


def reset(connection: socket.socket, stream: int) -> None:
    """TCP RST."""
    # With a linger time of zero, closing the socket sends RST instead of FIN.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    raise EOFError  # makes the server close the socket


def close(connection: socket.socket, stream: int) -> None:
    """TCP FIN."""
    connection.shutdown(socket.SHUT_RDWR)


def garbage(connection: socket.socket, stream: int) -> None:
    connection.sendall(b"\xde\xad\xbe\xef" * 64)


def reset_stream(error: int) -> Fault:
    """Send RST_STREAM with the given HTTP/2 error code."""

    def fault(connection: socket.socket, stream: int) -> None:
        connection.sendall(frame(RST_STREAM, 0, stream, struct.pack(">I", error)))

    return fault


def go_away(last_stream: int) -> Fault:
    """Send a graceful GOAWAY, which declares streams above `last_stream` unprocessed, and close."""

    def fault(connection: socket.socket, stream: int) -> None:
        connection.sendall(frame(GOAWAY, 0, 0, struct.pack(">II", last_stream, ErrorCodes.NO_ERROR)))
        close(connection, stream)

    return fault


def go_away_with_error(connection: socket.socket, stream: int) -> None:
    connection.sendall(
        frame(GOAWAY, 0, 0, struct.pack(">II", STREAM_ID_MAX, ErrorCodes.INTERNAL_ERROR) + b"debug text")
    )
    close(connection, stream)


def http_status(status: int) -> Fault:
    """Respond like a proxy that does not support gRPC."""

    def fault(connection: socket.socket, stream: int) -> None:
        block = header_block((":status", str(status)), ("content-type", "text/html"))
        connection.sendall(frame(HEADERS, END_HEADERS | END_STREAM, stream, block))

    return fault


def trailers(*headers: tuple[str, str], body: bytes = b"") -> Fault:
    """Send a gRPC response with the given trailers and body."""

    def fault(connection: socket.socket, stream: int) -> None:
        head = header_block((":status", "200"), ("content-type", "application/grpc"))
        connection.sendall(
            frame(HEADERS, END_HEADERS, stream, head)
            + frame(DATA, 0, stream, body)
            + frame(HEADERS, END_HEADERS | END_STREAM, stream, header_block(*headers))
        )

    return fault


class RawServer:
    """Applies `fault` to each complete request and counts them in `requests`."""

    def __init__(self, fault: Fault) -> None:
        self._fault = fault
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.requests = 0
        self._lock = threading.Lock()
        self._connections: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def stop(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._threads[0].join()
        for connection in self._connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        for thread in self._threads[1:]:
            thread.join()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._connections.append(connection)
            self._threads.append(threading.Thread(target=self._serve, args=(connection,)))
            self._threads[-1].start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError, EOFError):
            reader = connection.makefile("rb")
            with reader:
                assert _read_exactly(reader, len(PREFACE)) == PREFACE
                connection.sendall(frame(SETTINGS, 0, 0))
                while True:
                    head = _read_exactly(reader, FRAME_HEADER_BYTES)
                    _read_exactly(reader, int.from_bytes(head[:3], "big"))  # skip the payload
                    kind, flags, stream = head[3], head[4], int.from_bytes(head[5:], "big")
                    if kind == SETTINGS and not flags & ACK:
                        connection.sendall(frame(SETTINGS, ACK, 0))
                    elif kind in (DATA, HEADERS) and flags & END_STREAM:
                        with self._lock:
                            self.requests += 1
                        self._fault(connection, stream)


def _read_exactly(reader, size: int) -> bytes:
    data = reader.read(size)
    if len(data) < size:
        raise EOFError
    return data


@contextmanager
def raw_server(fault: Fault) -> Iterator[RawServer]:
    server = RawServer(fault)
    try:
        yield server
    finally:
        server.stop()
