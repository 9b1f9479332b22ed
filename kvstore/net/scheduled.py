"""Delivers an accepted socket's input only when the caller has its turn and the node has memory for it.

`Listener` puts a `ScheduledTransport` directly above each socket:

    socket <-> ScheduledTransport <-> TLS, if any <-> the application's protocol

Work that has to wait is queued as *steps*. A step is a function that delivers input, or resumes a parser that has
paused. An *upload* is a request of which only a part has arrived. `kvstore.callers` decides whose turn it is, and
whether memory is short.
"""

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from kvstore.callers import Account

logger = logging.getLogger(__name__)

_READ_BYTES_MAX: Final = 256 << 10
_READ_BYTES_MIN: Final = 16 << 10
# Memory is reserved for an upload only if more than this many bytes of it have yet to arrive.
_LARGE_UPLOAD_BYTES: Final = 64 << 10
_UPLOAD_COPIES: Final = 2  # an upload reserves twice its size, because parsing it needs memory too


class _ReadBuffer(threading.local):
    """One buffer for all sockets of an event loop. Each socket's input is copied out before the next socket is read."""

    def __init__(self) -> None:
        self.view = memoryview(bytearray(_READ_BYTES_MAX))


_read_buffer: Final = _ReadBuffer()


class ScheduledTransport(asyncio.Transport, asyncio.BufferedProtocol):
    """Acts as the asyncio protocol of a socket, and as the transport of the layer above (TLS or the application).

    While input waits for its turn or for memory, the socket is not read, so TCP slows the sender down. The layers above
    find this object with `scheduled_transport`.

    Args:
        peername: The address that `accept` returned. It is passed in because a socket that has been reset no longer
            knows the address, even though the socket's input can still be read.
    """

    _socket: asyncio.Transport

    def __init__(self, account: Account, protocol: asyncio.Protocol, peername: object) -> None:
        self.account = account
        self._peername = peername
        self._protocol = protocol
        # The queued work, such as delivering input. Each item is a function and the size of the input that it holds.
        self._steps: deque[tuple[Callable[[], object], int]] = deque()
        self._is_waiting = False  # whether `_steps` wait for their turn; the socket is not read meanwhile
        self._is_paused = False  # whether the layer above has called `pause_reading`
        self._memory_wait: asyncio.Task[None] | None = None
        # A partly received request waits for at most this much free memory, even if it needs more. A larger amount
        # might never be free all at once.
        self._awaitable_bytes = account.scheduler.memory.gauge.usable_bytes // 2

    def defer(self, step: Callable[[], object]) -> None:
        """Call `step` in a later slice, before any further input. A parser uses this when its slice is over."""
        if not self.is_closing():
            self._steps.appendleft((step, 0))
            if not self._is_waiting:
                self._stop_reading()
                asyncio.get_running_loop().call_soon(self.account.run, self._run_step)

    def expect(self, missing_bytes: int) -> None:
        """Reserve memory for the `missing_bytes` that partly received requests still lack.

        If there is not enough memory, stop reading until there is. Without the reservation, the node's memory could
        fill up with incomplete requests, none of which could ever be completed.
        """
        account = self.account
        size = _UPLOAD_COPIES * missing_bytes
        if size <= account.reserved_bytes:
            self._reserve(size)
            return
        if missing_bytes <= _LARGE_UPLOAD_BYTES or account.is_anonymous or account.is_closed:
            return

        if account.can_reserve_upload(size - account.reserved_bytes):
            self._reserve(size)
        else:
            # Release the current reservation before waiting. Otherwise connections could deadlock, each waiting for
            # memory that another has reserved.
            self._reserve(0)
            awaited_bytes = min(size, self._awaitable_bytes)
            self._wait_for_memory(lambda: account.can_reserve_upload(awaited_bytes), reserve_bytes=size)

    def can_expect(self, missing_bytes: int) -> bool:
        """Return whether `expect(missing_bytes)` could reserve the memory that it needs, either now or after a wait.

        Waiting is an option only for a reservation of up to half of the node's usable memory. For a larger reservation,
        the result is True only if the memory is already reserved or can be reserved right now.
        """
        size = _UPLOAD_COPIES * missing_bytes
        reserved_bytes = self.account.reserved_bytes
        if size <= max(reserved_bytes, self._awaitable_bytes):
            return True
        return self.account.can_reserve_upload(size - reserved_bytes)

    @property
    def is_waiting_for_memory(self) -> bool:
        """Whether reading is paused because the node is short of memory."""
        return self._memory_wait is not None

    def _reserve(self, size: int) -> None:
        """Set the account's reservation for uploads to `size` bytes."""
        self.account.note_transfers(unsent_bytes=self.account.unsent_bytes, reserved_bytes=size)

    def _wait_for_memory(self, condition: Callable[[], bool], *, reserve_bytes: int) -> None:
        """Pause reading until `condition` holds, then reserve `reserve_bytes` and continue. This does not block."""

        async def wait() -> None:
            await self.account.wait_until(condition, blocks_input=True)
            self._memory_wait = None
            self._reserve(reserve_bytes)
            self._continue()

        if self._memory_wait is None and not self.is_closing():
            self._socket.pause_reading()
            self._memory_wait = asyncio.create_task(wait())

    def _stop_reading(self) -> None:
        self._is_waiting = True
        self._socket.pause_reading()

    def _run_step(self) -> None:
        """Run the next queued step. If the step raises, abort the connection."""
        try:
            if self._steps and self._memory_wait is None and not self.is_closing():
                step, size = self._steps.popleft()
                self.account.hold(-size)
                self._take_input(step)
        except Exception:
            logger.exception("cannot process a connection's input", extra={"remote": self.account.host})
            self.abort()
        self._continue()

    def _take_input(self, step: Callable[[], object]) -> None:
        """Call `step`, which processes input, and pause reading afterwards if necessary.

        Reading is paused if `step` has increased the connection's memory use while the node is short of memory. Reading
        resumes when the node has enough memory again, or when the additional memory has been freed.
        """
        account = self.account
        held_bytes_before = account.held_bytes - account.unsent_bytes

        def may_continue() -> bool:
            is_freed = account.held_bytes - account.unsent_bytes <= held_bytes_before
            return is_freed or account.can_read_input()

        step()
        if not account.is_closed and not may_continue():
            self._wait_for_memory(may_continue, reserve_bytes=account.reserved_bytes)

    def _continue(self) -> None:
        """Schedule the next queued step, or resume reading if there is none. Do nothing while waiting for memory."""
        if self._memory_wait is not None or self.is_closing():
            return
        self._is_waiting = bool(self._steps)
        if self._steps:
            asyncio.get_running_loop().call_soon(self.account.run, self._run_step)
        elif not self._is_paused:
            self._socket.resume_reading()

    # The asyncio protocol methods, which the socket's transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connect the layer above."""
        self._socket = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass asyncio's
        # Bind these methods directly to the socket's methods, to save a call. They are used for every response, and
        # need nothing from this layer.
        self.write = self._socket.write  # type: ignore[method-assign]
        self.is_closing = self._socket.is_closing  # type: ignore[method-assign]
        self._protocol.connection_made(self)

    def get_buffer(self, _size_hint: int) -> memoryview:
        """Return the buffer for one read. It is smaller if the caller has not logged in, or if memory is short."""
        account = self.account
        # Keep the reads small if the caller has not logged in. TLS decrypts all data of one read without pausing, and
        # that takes long if the data consists of many tiny TLS records.
        if account.is_anonymous:
            return _read_buffer.view[:_READ_BYTES_MIN]
        if account.scheduler.memory.is_under_pressure and not account.is_exempt:
            root = account.scheduler.root
            free_bytes = int(root.memory_max - root.held_bytes) // (root.connections + 1)
            expected_bytes = account.reserved_bytes // _UPLOAD_COPIES
            size = max(_READ_BYTES_MIN, free_bytes, expected_bytes)
            return _read_buffer.view[:size]
        return _read_buffer.view

    def buffer_updated(self, size: int) -> None:
        """Pass the received bytes to the protocol above, now if it is the caller's turn, and otherwise later."""
        account = self.account
        scheduler = account.scheduler
        data = bytes(_read_buffer.view[:size])
        if self._is_waiting or (scheduler.is_contended and account.must_wait()):
            self._steps.append((partial(self._deliver, data), size))
            was_waiting = self._is_waiting
            self._stop_reading()
            account.hold(size)
            if not was_waiting:
                account.run(self._run_step)
        elif account.is_exempt:
            self._protocol.data_received(data)
        elif scheduler.memory.is_under_pressure:
            scheduler.run_slice(account, self._take_input, partial(self._deliver, data))
        else:
            scheduler.run_slice(account, self._protocol.data_received, data)

    def _deliver(self, data: bytes) -> None:
        # Look up the protocol only now, because it may have been replaced since `data` arrived.
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        """Tell the layer above that the input has ended.

        No earlier input can still be queued, because the socket is not read while any input is waiting.
        """
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """Pass backpressure on."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Report that the socket's buffer has drained."""
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        """Drop the waiting input and tell the layer above."""
        self._steps.clear()
        if self._memory_wait is not None:
            self._memory_wait.cancel()
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # break the reference cycle
        protocol.connection_lost(error)

    # The asyncio transport methods, which the layer above calls

    def pause_reading(self) -> None:
        """Stop reading from the socket. Input that is already waiting is still handed on."""
        self._is_paused = True
        if not self.is_closing():
            self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again, once no input is waiting."""
        self._is_paused = False
        if not self._is_waiting and self._memory_wait is None and not self.is_closing():
            self._socket.resume_reading()

    def can_write_eof(self) -> bool:
        """Return True: `write_eof` is supported."""
        return True

    def write_eof(self) -> None:
        """Half-close the socket."""
        self._socket.write_eof()

    def close(self) -> None:
        """Close the socket once its buffer is written."""
        self._socket.close()

    def abort(self) -> None:
        """Close the socket at once."""
        self._socket.abort()

    def get_write_buffer_size(self) -> int:
        """Return the number of bytes that wait for the socket."""
        return self._socket.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return information about the socket."""
        if name == "peername":
            return self._peername
        if name == "scheduled_transport":
            return self
        return self._socket.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the layer above."""
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the layer above."""
        self._protocol = cast("asyncio.Protocol", protocol)


def scheduled_transport(transport: asyncio.BaseTransport) -> ScheduledTransport:
    """Return the lowest layer of a connection that a `Listener` accepted."""
    return cast("ScheduledTransport", transport.get_extra_info("scheduled_transport"))
