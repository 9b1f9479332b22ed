"""A TCP proxy for peer ports that can fail or slow down individual connections."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from math import inf

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

_HTTP2_PREFACE_BYTES = 24
_FRAME_HEADER_BYTES = 9  # a 3-byte payload length, then the type, flags and stream id
_GRPC_HEADER_BYTES = 5
_READ_BYTES = 4096


class ProxiedConnection:
    """One connection. Data flows upstream (away from the dialer) and downstream while the respective event is set."""

    def __init__(self, dialer: asyncio.StreamWriter, listener: asyncio.StreamWriter) -> None:
        self.dialer, self.listener = dialer, listener
        self.upstream, self.downstream = asyncio.Event(), asyncio.Event()
        self.first_bytes = b""
        self.resume()

    @property
    def handshake(self) -> pb.Handshake:
        """The peer protocol's handshake in the first HTTP/2 DATA frame; empty if there is none."""
        data = self.first_bytes[_HTTP2_PREFACE_BYTES:]
        while len(data) >= _FRAME_HEADER_BYTES:
            end = _FRAME_HEADER_BYTES + int.from_bytes(data[:3])
            if data[3] == 0:  # the frame type DATA
                with contextlib.suppress(DecodeError):
                    return pb.Frame.FromString(data[_FRAME_HEADER_BYTES + _GRPC_HEADER_BYTES : end]).handshake
            data = data[end:]
        return pb.Handshake()

    def reset(self) -> None:
        for writer in (self.dialer, self.listener):
            if not writer.is_closing():
                linger = struct.pack("ii", 1, 0)  # lingering for 0 seconds makes the close send RST
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            writer.transport.abort()

    def black_hole(self) -> None:
        """Pass on nothing, not even a close, until `resume`."""
        self.upstream.clear()
        self.downstream.clear()

    def resume(self) -> None:
        self.upstream.set()
        self.downstream.set()

    def stall_upstream(self) -> None:
        self.upstream.clear()

    def stall_downstream(self) -> None:
        self.downstream.clear()

    def half_close(self) -> None:
        """Send FIN to the listener, unnoticed by the dialer."""
        self.black_hole()
        self.listener.write_eof()


class TcpProxy:
    """Forwards new connections to `target`. The next `new_connections_to_black_hole` of them pass no data at all."""

    def __init__(self, target: str, *, bytes_per_s: float = inf, delay_s: float = 0.0) -> None:
        self.connections: list[ProxiedConnection] = []
        self.new_connections_to_black_hole = 0
        self.read_bytes = _READ_BYTES  # larger reads are cheaper, and make the flow less even
        self.forwarded_bytes = 0  # in both directions
        self.target = target
        self._bytes_per_s = bytes_per_s
        self._delay_s = delay_s  # each way
        self._tasks: list[asyncio.Task[None]] = []

    @contextlib.asynccontextmanager
    async def listening(self, port: int = 0) -> AsyncIterator[str]:
        """Run the proxy, and yield its address."""
        server = await asyncio.start_server(
            lambda *stream: self._tasks.append(asyncio.create_task(self._serve(*stream))), "127.0.0.1", port
        )
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            asyncio.get_running_loop().remove_reader(server.sockets[0].fileno())
            for _ in range(5):  # let connections that were just accepted reach `_serve`, which closes them
                await asyncio.sleep(0)
            server.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, from_dialer: asyncio.StreamReader, dialer: asyncio.StreamWriter) -> None:
        with contextlib.closing(dialer), contextlib.suppress(OSError):
            from_listener, listener = await asyncio.open_connection(*self.target.split(":"))
            connection = ProxiedConnection(dialer, listener)
            self.connections.append(connection)
            if self.new_connections_to_black_hole:
                self.new_connections_to_black_hole -= 1
                connection.black_hole()
            try:
                await asyncio.gather(
                    self._copy(connection, from_dialer, listener, connection.upstream),
                    self._copy(connection, from_listener, dialer, connection.downstream),
                )
            finally:
                connection.reset()

    async def _copy(
        self,
        connection: ProxiedConnection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        flowing: asyncio.Event,
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(self.read_bytes):
                await flowing.wait()
                self.forwarded_bytes += len(data)
                if writer is connection.listener and len(connection.first_bytes) < _READ_BYTES:
                    connection.first_bytes += data
                if self._delay_s:
                    asyncio.get_running_loop().call_later(self._delay_s, _write_if_open, writer, data)
                else:
                    writer.write(data)
                await writer.drain()
                await asyncio.sleep(len(data) / self._bytes_per_s)
        await flowing.wait()
        if self._delay_s:
            await asyncio.sleep(self._delay_s)
        writer.close()


def _write_if_open(writer: asyncio.StreamWriter, data: bytes) -> None:
    if not writer.is_closing():
        writer.write(data)
