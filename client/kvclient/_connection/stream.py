"""One RPC on a `grpc.Connection`: its messages, its status, and the flow control of its response."""

import asyncio
import io
import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, Generic, Protocol, Self, TypeAlias, TypeVar
from urllib.parse import unquote

from kvproto.error_details import ErrorDetails

from kvclient._connection.frames import FRAME_BYTES_MAX
from kvclient._connection.retry import Cause, Failure, to_error_code
from kvclient.errors import Code

Metadata: TypeAlias = Sequence[tuple[str, str]]

STREAM_WINDOW_BYTES: Final = 2 << 20  # how far a server can get ahead of a slow reader
_MESSAGE_HEADER_BYTES: Final = 5  # compression flag, length (4 bytes)
# The error code for a response that has an HTTP status but no gRPC status.
_HTTP_STATUSES: Final = {
    b"401": Code.UNAUTHENTICATED,
    b"404": Code.UNIMPLEMENTED,
    b"429": Code.UNAVAILABLE,
    b"502": Code.UNAVAILABLE,
    b"503": Code.UNAVAILABLE,
    b"504": Code.UNAVAILABLE,
}


class _Carrier(Protocol):
    """What a stream needs from its connection."""

    endpoint: str
    loop: asyncio.AbstractEventLoop
    is_draining: bool

    def send(self, stream: "Stream[Any]") -> None: ...
    def send_window_update(self, stream_id: int, size_bytes: int, /) -> None: ...
    def remove(self, stream: "Stream[Any]", *, reset: bool) -> None: ...


C = TypeVar("C", bound=_Carrier)


class Stream(Generic[C]):
    """One RPC, created by `Connection.open`. Leaving the `with` block cancels it.

    Attributes:
        metadata: The request's headers.
        is_safe_to_retry: Whether the caller can safely start the RPC again.
        on_message: If set, this callback receives each message on arrival, and `read` does not return the messages.
        awaits_data: Whether a caller is waiting for data. If so, a silent server is probed after `PROBE_AFTER_S`, even
            if nothing has been sent to it.
        unsent: Request bytes that wait for flow control.
        is_request_complete: Whether the request ends after `unsent`.
        marks_ahead: How many marks the connection had sent when this stream last sent request bytes. A mark is an empty
            SETTINGS frame, whose acknowledgement shows how much of an upload has arrived.
        advanced_at: The event loop's time at which the transfer of a message last made progress, in either direction.
            It is minus infinity after a complete response.
    """

    def __init__(
        self,
        connection: C,
        stream_id: int,
        metadata: Metadata,
        *,
        is_safe_to_retry: bool,
        on_message: Callable[[bytes], None] | None,
    ) -> None:
        self.id = stream_id
        self.metadata = metadata
        self.is_safe_to_retry = is_safe_to_retry
        self.on_message = on_message
        self.awaits_data = on_message is None
        self.unsent: deque[bytes | memoryview] = deque()
        self.is_request_complete = False
        self.marks_ahead = 0
        self.advanced_at = -math.inf
        self.connection = connection

        # The response message that is being received.
        self._message_header = b""
        self._message_body = io.BytesIO()  # unlike a bytearray, it becomes bytes without a copy

        self._messages: deque[bytes] = deque()  # complete messages that `read` has yet to return
        self._window_used_bytes = 0  # bytes received since the stream's last WINDOW_UPDATE
        self._has_ended = False
        self._failure: Failure | None = None
        self._reader: asyncio.Future[None] | None = None  # `read` waits on this for a message or the end of the RPC
        self._silence_timer: asyncio.TimerHandle  # set by `read_or_probe`

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.cancel()

    @property
    def is_reusable(self) -> bool:
        """Whether the RPC is running, has no unread message, and is on a connection that is not draining."""
        return not (self._has_ended or self._messages or self.connection.is_draining)

    def note_progress(self) -> None:
        """Record that the transfer of a message has just made progress."""
        self.advanced_at = self.connection.loop.time()

    def note_sent(self, marks_ahead: int) -> None:
        """Record that request bytes are being sent after the connection's first `marks_ahead` marks."""
        self.marks_ahead = marks_ahead

    def cancel(self) -> None:
        """Cancel the RPC. Do nothing if it has already ended."""
        self.fail(Code.CANCELLED, "the call was cancelled")

    def send(self, message: bytes, *, is_last: bool = False) -> None:
        """Send a message without waiting. If the RPC has ended, `read` tells why."""
        if not self._has_ended:
            header = len(message).to_bytes(_MESSAGE_HEADER_BYTES)  # the first byte, 0, means uncompressed
            if len(message) < FRAME_BYTES_MAX:
                self.unsent.append(header + message)
            else:  # avoid copying a large message
                self.unsent += (header, message)
            self.is_request_complete = is_last
            self.connection.send(self)

    async def read(self) -> bytes | Failure | None:
        """Return the next message, None if the RPC ended with status OK, or the failure."""
        while not self._messages:
            if self._has_ended:
                return self._failure
            self._replenish_window()
            self._reader = self.connection.loop.create_future()
            await self._reader
        return self._messages.popleft()

    async def call(self, request: bytes, timeout_s: float) -> bytes | Failure:
        """Send the only request and return the only response."""
        timer = self._fail_after(timeout_s)
        try:
            with self:
                self.send(request, is_last=True)
                response = await self.read()
                status = await self.read()
        finally:
            timer.cancel()
        if isinstance(status, Failure):
            return status
        if response is None or status is not None:
            return Failure(Code.INTERNAL, "expected exactly one response message", self.connection.endpoint)
        return response

    async def exchange(self, request: bytes, timeout_s: float) -> bytes | Failure:
        """Send a request and return the next response. The RPC stays open for further exchanges."""
        timer = self._fail_after(timeout_s)
        self.awaits_data = True
        try:
            self.send(request)
            response = await self.read()
        finally:
            self.awaits_data = False
            timer.cancel()
        if response is None:
            return Failure(Code.UNAVAILABLE, "the server ended the stream", self.connection.endpoint)
        return response

    async def read_or_probe(self, probe: bytes, silence_s: float) -> bytes | Failure | None:
        """Read the next message as `read` does, and check that the stream is alive while waiting.

        After `silence_s` without data, send the message `probe`, which the server must answer. After another
        `silence_s` without data, fail the RPC.

        The connection's own probes are not enough, because they are HTTP/2 frames. A proxy answers such frames itself,
        even if the node behind it has vanished.
        """
        if self._messages:
            return self._messages.popleft()
        self._silence_timer = self.connection.loop.call_later(silence_s, self._on_silence, probe, silence_s)
        try:
            return await self.read()
        finally:
            self._silence_timer.cancel()

    def _on_silence(self, probe: bytes | None, silence_s: float) -> None:
        """Handle `silence_s` without data by sending `probe`.

        If `probe` is None, the probe has already been sent and has gone unanswered, so fail the RPC.
        """
        if self._messages:  # a message did arrive, but the event loop ran late
            return
        loop = self.connection.loop
        if loop.time() < self.advanced_at + silence_s:  # a large message is arriving
            self._silence_timer = loop.call_at(self.advanced_at + silence_s, self._on_silence, probe, silence_s)
        elif probe is not None:
            self.send(probe)
            self._silence_timer = loop.call_later(silence_s, self._on_silence, None, silence_s)
        else:
            self.fail(Code.UNAVAILABLE, "the server is not responding")

    def _fail_after(self, timeout_s: float) -> asyncio.TimerHandle:
        message = "timed out waiting for a response"
        return self.connection.loop.call_later(timeout_s, self.fail, Code.DEADLINE_EXCEEDED, message)

    def fail(self, code: Code, message: str, *, maybe_processed: bool = True, cause: Cause = Cause.OTHER) -> None:
        """End the RPC with an error. Do nothing if it has already ended."""
        if not self._has_ended:
            self._end(Failure(code, message, self.connection.endpoint, maybe_processed, cause), reset=True)

    def on_data(self, data: memoryview, flow_controlled_bytes: int) -> None:
        """Split response data into messages. The caller may reuse the buffer afterwards."""
        self._window_used_bytes += flow_controlled_bytes
        if self._window_used_bytes > STREAM_WINDOW_BYTES:
            self.fail(Code.INTERNAL, "the server exceeded the flow control window")

        start = 0
        while start < len(data) and not self._has_ended:
            body_start = start + _MESSAGE_HEADER_BYTES - len(self._message_header)
            self._message_header += data[start:body_start]
            if self._message_header[0]:
                self.fail(Code.INTERNAL, "malformed response: not an uncompressed gRPC message")
                return

            missing_bytes = int.from_bytes(self._message_header) - self._message_body.tell()
            end = body_start + missing_bytes
            self._message_body.write(data[body_start:end])
            if end > len(data):  # the header or the body continues in the next frame
                break

            start = end
            message = self._message_body.getvalue()
            self._message_header = b""
            self._message_body = io.BytesIO()
            self.advanced_at = self.connection.loop.time() if end < len(data) else -math.inf
            if self.on_message is not None:
                self.on_message(message)
            else:
                self._messages.append(message)
                self._wake_reader()

        self.advanced_at = self.connection.loop.time() if self._message_header else -math.inf
        # If messages are waiting to be read, do not let the server send more yet. `read` replenishes the flow control
        # window once it has consumed them, so that a slow reader slows the server down.
        if not self._messages:
            self._replenish_window()

    def on_headers(self, headers: dict[bytes, bytes], *, is_last: bool) -> None:
        """End the RPC if the response's headers or trailers contain its status."""
        status = headers.get(b"grpc-status")
        http_status = headers.get(b":status", b"200")
        if status is None:
            if http_status != b"200":
                message = f"HTTP status {http_status.decode(errors='replace')} instead of a gRPC response"
                self.fail(_HTTP_STATUSES.get(http_status, Code.UNKNOWN), message)
        elif status != b"0":
            self._end(_parse_failure(headers, self.connection.endpoint), reset=True)
        elif self._message_header:
            self.fail(Code.INTERNAL, "malformed response: truncated message")
        elif is_last:
            self._end(None, reset=bool(self.unsent) or not self.is_request_complete)

    def _replenish_window(self) -> None:
        """Let the server send more, once it has used a quarter of the stream's flow control window."""
        if self._window_used_bytes >= STREAM_WINDOW_BYTES // 4 and not self._has_ended:
            self.connection.send_window_update(self.id, self._window_used_bytes)
            self._window_used_bytes = 0

    def _end(self, failure: Failure | None, *, reset: bool) -> None:
        self._has_ended = True
        self._failure = failure
        if not self.connection.loop.is_closed():
            self.connection.remove(self, reset=reset)
            self._wake_reader()

    def _wake_reader(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


def _parse_failure(trailers: dict[bytes, bytes], endpoint: str) -> Failure:
    status = trailers[b"grpc-status"]
    # Parse only the first 9 digits of the status, because `int` raises an error for a very long string of digits.
    code = to_error_code(int(status[:9])) if status.isdigit() else Code.UNKNOWN
    message = to_one_line(unquote(trailers.get(b"grpc-message", b"")))
    details = ErrorDetails.from_trailer(trailers.get(b"grpc-status-details-bin", b""))
    return Failure(code, message, endpoint, reason=details.reason, new_cluster_id=details.cluster_id)


def to_one_line(text: str) -> str:
    """Join the lines of a message that a server has sent."""
    return " ".join(text.split())
