"""The layer directly above an accepted socket, which hands its input on only when it is the caller's turn."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from kvstore.callers import Account

logger = logging.getLogger(__name__)

_ANONYMOUS_PIECE_BYTES: Final = 16 << 10  # TLS does not look at the clock, and tiny records are slow to decrypt
_UPLOAD_PRESSURE_MAX: Final = 1 / 8  # half of the memory; every connection gets one more read before it is stopped


class ScheduledTransport(asyncio.Transport, asyncio.Protocol):
    """The protocol of a socket, and the transport of TLS or of the application.

    While input waits for its turn, the socket is not read, so TCP slows the sender down. The layers above find this
    object with `scheduled_transport`.
    """

    _socket: asyncio.Transport

    def __init__(self, account: Account, protocol: asyncio.Protocol) -> None:
        self.account = account
        self._protocol = protocol
        self._steps: deque[tuple[Callable[[], object], int]] = deque()  # with the bytes that each holds
        self._is_waiting = False  # for `_steps` to be run, and meanwhile not reading
        self._is_paused = False  # by the layer above
        self._memory_wait: asyncio.Task[None] | None = None

    def defer(self, step: Callable[[], object]) -> None:
        """Call `step` in a later slice, before any further input. A parser uses this when its slice is over."""
        if not self.is_closing():
            self._steps.appendleft((step, 0))
            if not self._is_waiting:
                self._stop_reading()
                asyncio.get_running_loop().call_soon(self.account.run, self._run_step)

    def admit_upload(self) -> None:
        """Stop reading until there is memory for the rest of a large request. Each request waits at most once."""

        async def wait() -> None:
            await self.account.wait_for_memory(_UPLOAD_PRESSURE_MAX)
            self.account.is_upload_admitted, self._memory_wait = True, None
            if not self._is_paused:
                self.resume_reading()

        if self.account.pressure > _UPLOAD_PRESSURE_MAX and not (
            self.account.is_upload_admitted or self._memory_wait or self.is_closing()
        ):
            self._socket.pause_reading()
            self._memory_wait = self.account.spawn(wait())

    @property
    def is_waiting_for_memory(self) -> bool:
        """Whether `admit_upload` has stopped the reading."""
        return self._memory_wait is not None

    def _stop_reading(self) -> None:
        self._is_waiting = True
        self._socket.pause_reading()

    def _run_step(self) -> None:
        try:
            if self._steps and not self.is_closing():
                step, size = self._steps.popleft()
                self.account.hold(-size)
                step()
        except Exception:
            logger.exception("cannot process a connection's input", extra={"remote": self.account.host})
            self.abort()
        if self.is_closing():
            return
        if self._steps:
            asyncio.get_running_loop().call_soon(self.account.run, self._run_step)
            return
        self._is_waiting = False
        if not self._is_paused and self._memory_wait is None:
            self._socket.resume_reading()

    # The socket's protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connect the layer above."""
        self._socket = cast("asyncio.Transport", transport)  # uvloop's transports do not subclass asyncio's
        # These are called for every response, and need nothing from this layer.
        self.write, self.is_closing = self._socket.write, self._socket.is_closing  # type: ignore[method-assign]
        self._protocol.connection_made(self)

    def data_received(self, data: bytes) -> None:
        """Hand `data` on now if it is the caller's turn, and otherwise later."""
        account, size = self.account, len(data)
        piece_bytes = _ANONYMOUS_PIECE_BYTES if size > _ANONYMOUS_PIECE_BYTES and account.is_anonymous else size
        if not self._is_waiting and piece_bytes == size and account.try_run(self._protocol.data_received, data):
            return
        for start in range(0, size, piece_bytes):
            piece = data[start : start + piece_bytes]
            self._steps.append((partial(self._deliver, piece), len(piece)))
        was_waiting = self._is_waiting
        self._stop_reading()
        account.hold(size)
        if not was_waiting:
            account.run(self._run_step)

    def _deliver(self, data: bytes) -> None:
        self._protocol.data_received(data)  # the protocol may have been replaced since `data` arrived

    def eof_received(self) -> bool | None:
        """Pass the end of the input on. The socket is not read while steps are waiting, so it follows them."""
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

    # The transport of the layer above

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
        return self if name == "scheduled_transport" else self._socket.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the layer above."""
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the layer above."""
        self._protocol = cast("asyncio.Protocol", protocol)


def scheduled_transport(transport: asyncio.BaseTransport) -> ScheduledTransport:
    """Return the lowest layer of a connection that a `Listener` accepted."""
    return cast("ScheduledTransport", transport.get_extra_info("scheduled_transport"))
