"""Stands in for the grpcio channel of `Connector.channel`, whose threads would make runs slow and irreproducible."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import unquote

import grpc
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes

from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.wire import EOF

_HEADER_BYTES = 5
_WINDOW_BYTES = 1 << 20
_CODES = {code.value[0]: code for code in grpc.StatusCode}


@asynccontextmanager
async def channel(connector: Connector, address: str) -> AsyncIterator["_Channel"]:
    protocol = _Channel(address)
    await connector.connect(address, protocol)
    try:
        yield protocol
    finally:
        protocol.cancel()


class _Connection(H2Connection):
    """Lets the call continue after a GOAWAY that includes its stream, as grpcio does (RFC 9113, section 6.8).

    A stopping server sends such a GOAWAY before its last responses, but h2 rejects every frame that follows a GOAWAY.
    """

    def _receive_goaway_frame(self, frame: Any) -> tuple[list[Any], list[events.Event]]:
        if frame.error_code == ErrorCodes.NO_ERROR and frame.last_stream_id >= 1:
            return [], []
        return super()._receive_goaway_frame(frame)


class _Channel(asyncio.Protocol):
    """A connection for one call, and also that call."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._h2 = _Connection(H2Configuration(header_encoding="utf-8"))
        self._input = bytearray()
        self._unacknowledged_bytes = 0
        self._status: tuple[grpc.StatusCode, str] | None = None
        self._changed = asyncio.Event()

    def unary_unary(self, *arguments: Any, **options: Any) -> Callable[..., Any]:
        return lambda request, metadata=(): self.unary_stream(*arguments, **options)(request, metadata).read()

    def unary_stream(
        self, method: str, request_serializer: Callable, response_deserializer: Callable, **_options: Any
    ) -> Callable[..., Any]:
        return lambda request, metadata=(): self._start(
            method, request_serializer(request), response_deserializer, metadata
        )

    def stream_stream(self, *_arguments: Any, **_options: Any) -> None:
        """The stub asks for `Link` too, which a node never calls through it."""

    def _start(self, method: str, request: bytes, parse: Callable[[bytes], Any], metadata: Any) -> "_Channel":
        self._parse = parse
        headers = {":method": "POST", ":scheme": "http", ":path": method, ":authority": self._address}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        self._h2.send_headers(1, [*headers.items(), *metadata])
        self._h2.send_data(1, len(request).to_bytes(_HEADER_BYTES) + request, end_stream=True)
        for stream_id in (None, 1):
            self._h2.increment_flow_control_window(_WINDOW_BYTES, stream_id)
        self._transport.write(self._h2.data_to_send())
        return self

    async def read(self) -> Any:
        while len(self._input) < (end := _HEADER_BYTES + int.from_bytes(self._input[1:_HEADER_BYTES])):
            if self._status is not None:
                if self._status[0] is grpc.StatusCode.OK:
                    return EOF
                raise grpc.aio.AioRpcError(self._status[0], grpc.aio.Metadata(), grpc.aio.Metadata(), self._status[1])
            self._h2.acknowledge_received_data(self._unacknowledged_bytes, 1)
            self._unacknowledged_bytes = 0
            self._transport.write(self._h2.data_to_send())
            self._changed.clear()
            await self._changed.wait()
        message = bytes(self._input[_HEADER_BYTES:end])
        del self._input[:end]
        return self._parse(message)

    def cancel(self) -> None:
        self._transport.close()

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._h2.initiate_connection()

    def data_received(self, data: bytes) -> None:
        for event in self._h2.receive_data(data) if self._status is None else ():
            match event:
                case events.DataReceived():
                    self._input += event.data
                    self._unacknowledged_bytes += event.flow_controlled_length
                case events.ResponseReceived() | events.TrailersReceived():
                    headers: dict[Any, Any] = dict(event.headers)
                    if "grpc-status" in headers:
                        self._end(_CODES[int(headers["grpc-status"])], unquote(headers.get("grpc-message", "")))
                case events.StreamReset() | events.ConnectionTerminated():
                    self._end(grpc.StatusCode.UNAVAILABLE, "the server ended the call")
        self._changed.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self._end(grpc.StatusCode.UNAVAILABLE, "the connection was closed")

    def _end(self, code: grpc.StatusCode, details: str) -> None:
        self._status = self._status or (code, details)
        self._changed.set()
