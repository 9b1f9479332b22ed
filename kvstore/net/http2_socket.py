"""Connects the server side of an HTTP/2 connection to an asyncio socket, for the client port and the peer port.

`flush_soon` combines the output of an event loop iteration into a single write. Large responses are written in pieces,
as fast as the socket accepts them, so that on a slow link a small response never waits behind much data.

While a large response waits for the socket, further requests are still read and small responses are still written. If
the client does not take those either, the write buffer keeps growing, and the node stops reading requests.
"""

import asyncio
import contextlib
import secrets
import sys
from collections.abc import Callable
from typing import Final, Generic, TypeVar, cast

from kvproto.peer_port import PROCESS_TOKEN_SETTING
from kvproto.status import Code

from kvstore.callers import UNMETERED
from kvstore.net.http2 import Calls, Event, ServerConnection
from kvstore.net.http2.stream import ResponseData
from kvstore.net.scheduled import scheduled_transport
from kvstore.system.platform import limit_unsent_bytes

_PROCESS_TOKEN: Final = secrets.randbits(32)  # see `kvproto.peer_port`
# The maximum number of events that are parsed in one slice for a caller that has not logged in. Each event may start a
# task, and such callers are allowed little memory.
_ANONYMOUS_EVENTS_MAX: Final = 32
# If a connection's buffers total at most this size, which is enough for one small call, its account is not charged for
# them. Every connection is already charged a fixed amount of memory, which covers such small buffers.
_UNCOUNTED_BYTES: Final = 4 << 10
# Large responses are written in pieces of this size. Roughly one piece at a time waits in the socket's write buffer,
# and one more in the kernel.
_PIECE_BYTES: Final = 128 << 10
_PIECES_PER_FLUSH: Final = 8
_LINGER_S: Final = 1.0
"""Time that the client gets to read the remaining output and disconnect, after GOAWAY."""


class StreamWriter:
    """Sends the messages of one response stream, with backpressure."""

    def __init__(self, stream_id: int, calls: Calls, flush_soon: Callable[[], None]) -> None:
        self._stream_id = stream_id
        self._calls = calls
        self._flush_soon = flush_soon
        self._writable = True
        self._drain_waiter: asyncio.Future[None] | None = None

    def resume(self) -> None:
        """Unblock `send`, because the stream's queued data has been sent."""
        self._writable = True
        if self._drain_waiter is not None and not self._drain_waiter.done():
            self._drain_waiter.set_result(None)

    async def send(self, message: ResponseData) -> None:
        """Queue `message`, then wait until the stream is writable."""
        is_sent = self._calls.send(self._stream_id, message)
        if not is_sent:  # flow control blocks the stream
            self._writable = False
        self._flush_soon()
        if not self._writable:
            await self.wait_writable()

    async def wait_writable(self) -> None:
        """Wait until the stream's queued data has been sent."""
        if not self._writable:
            self._drain_waiter = asyncio.get_running_loop().create_future()
            await self._drain_waiter


StreamT = TypeVar("StreamT", bound=StreamWriter)


class Http2Socket(asyncio.Protocol, Generic[StreamT]):
    """Base class of accepted HTTP/2 connections.

    A subclass implements `data_received` with the help of `_receive`, registers response streams in `_streams`, and
    calls `flush_soon` after producing output.
    """

    _transport: asyncio.Transport  # set by `connection_made`, which precedes every other call

    def __init__(self, connection: ServerConnection, on_closed: Callable[[], None]) -> None:
        connection.add_initial_setting(PROCESS_TOKEN_SETTING, _PROCESS_TOKEN)
        self._connection = connection
        self._calls = connection.calls
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()
        self.account = UNMETERED  # until `connection_made`
        self._streams: dict[int, StreamT] = {}
        self._is_write_buffer_full = False
        self._flush_scheduled = False
        self._holds_output = False  # while a subclass sets this, nothing is written
        self._lingering = False  # the last output is written, and the client has `_LINGER_S` to disconnect
        self.call_bytes = 0  # the memory of the calls that a subclass is serving
        self._close_waiter: asyncio.Future[None] = self._loop.create_future()

    def close(self) -> None:
        """Send GOAWAY and cancel the open calls. Output that is already written is still delivered."""
        self._connection.set_room(sys.maxsize)
        self._connection.close()
        self.flush()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait for the socket to close, and abort the connection after `timeout_s`."""
        await asyncio.wait((self._close_waiter,), timeout=timeout_s)
        self._transport.abort()
        await asyncio.wait((self._close_waiter,))

    def abort(self) -> None:
        """Close immediately, discarding buffered output."""
        self._connection.close()
        self._transport.abort()

    def evict(self, reason: str) -> None:
        """End the calls with `reason`, and send a GOAWAY that tells the other side which calls are safe to retry."""
        if not self._connection.closed:
            self._calls.end_all(Code.UNAVAILABLE, reason)
            self._connection.close(text=reason)
        self.flush()
        # If output is left in the write buffer, the client is not reading. Abort the connection, because waiting for
        # the client to read and disconnect would keep that buffer in memory.
        if self._transport.get_write_buffer_size():
            self.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the server's initial SETTINGS."""
        self._transport = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass asyncio's
        self._scheduled = scheduled_transport(transport)
        self.account = self._scheduled.account
        # The memory that `count_buffers` has charged to the account.
        self._counted_bytes = 0
        sock = transport.get_extra_info("socket")
        if sock is not None:
            limit_unsent_bytes(sock, _PIECE_BYTES)
        self.flush()

    def _receive(self, data: bytes) -> list[Event]:
        """Parse `data` until the connection's time slice is over, and return the events.

        If input is left over, `data_received` is called again in a later slice.
        """
        events = self._connection.receive(data, self._should_stop)
        if self._connection.has_unread_frames:
            self._scheduled.defer(lambda: self.data_received(b""))
        return events

    def _should_stop(self) -> bool:
        """Return whether parsing must pause, and continue in a later slice."""
        if self.account.is_slice_over():
            return True
        return self.account.is_anonymous and len(self._calls.events) >= _ANONYMOUS_EVENTS_MAX

    def count_buffers(self) -> None:
        """Charge the account for the connection's buffers. The socket's write buffer counts only while it is full."""
        account = self.account
        if account.is_closed:
            return
        unsent_bytes = self._transport.get_write_buffer_size() if self._is_write_buffer_full else 0
        size = self._connection.held_bytes + self.call_bytes + unsent_bytes
        if size <= _UNCOUNTED_BYTES:
            size = 0

        if size or account.unsent_bytes:
            unsent_bytes += self._connection.unsent_response_bytes
            if unsent_bytes != account.unsent_bytes:
                account.note_transfers(unsent_bytes=unsent_bytes, reserved_bytes=account.reserved_bytes)

        change = size - self._counted_bytes
        if change:
            self._counted_bytes = size
            account.hold(change)

    def pause_writing(self) -> None:
        """Hold back responses, because the write buffer is full."""
        self._is_write_buffer_full = True
        self._connection.set_room(0)
        self.count_buffers()

    def resume_writing(self) -> None:
        """Continue with responses and with reading."""
        if not self._transport.is_closing():
            self._transport.resume_reading()
        self._is_write_buffer_full = False
        self.count_buffers()  # this also records that the client has made progress
        self._make_room()
        self.flush_soon()

    def _make_room(self) -> None:
        """Allow the next `_PIECE_BYTES` of the queued responses into the output."""
        for stream_id in self._connection.set_room(_PIECE_BYTES):
            self._resume_stream(stream_id)

    def _resume_stream(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.resume()

    def connection_lost(self, _error: Exception | None) -> None:
        """Cancel the open calls and report that the socket is closed."""
        self._connection.close()
        self._close_waiter.set_result(None)
        on_closed = self._on_closed
        self._on_closed = lambda: None  # Break the reference cycle, which would keep the buffers in memory.
        on_closed()

    def flush_soon(self) -> None:
        """Write the output in the next event loop pass."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_in_turn)

    def _flush_in_turn(self) -> None:
        """Flush once it is this connection's turn. If there is nothing to write, only update the memory charge."""
        if self._connection.has_output or self._connection.closed:
            self.account.run(self.flush)
        else:
            self._flush_scheduled = False
            self.count_buffers()

    def _on_sent(self, size: int) -> None:
        """Do nothing. A subclass overrides this method to count the bytes that are written."""

    def flush(self) -> None:
        """Write the output to the socket now."""
        self._flush_scheduled = False
        if self._holds_output and not self._connection.closed:
            return
        for _ in range(_PIECES_PER_FLUSH):
            output = self._connection.take_output()
            if self._transport.is_closing():  # uvloop raises on writes to a closed transport
                break
            if output:
                self._on_sent(len(output))
                self._transport.write(output)
            if self._is_write_buffer_full:
                # While the write buffer is full, large responses are held back, but small responses and control frames
                # are still written to it. If the buffer keeps growing, stop reading the client's requests, which cause
                # that output.
                if self._transport.get_write_buffer_size() > 2 * _PIECE_BYTES:
                    self._transport.pause_reading()
                break
            self._make_room()
            if not self._connection.has_output:
                break
        else:
            self.flush_soon()

        if self._connection.closed and not self._lingering and not self._transport.is_closing():
            self._linger()
        self.count_buffers()

    def _linger(self) -> None:
        """Half-close the socket, and abort the connection after `_LINGER_S`.

        Closing a socket with unread input would send a TCP reset, which can discard output in flight.
        """
        self._lingering = True
        if self._transport.can_write_eof():
            with contextlib.suppress(OSError):  # the client may have disconnected
                self._transport.write_eof()
        else:
            self._transport.close()
        self._loop.call_later(_LINGER_S, self._transport.abort)
