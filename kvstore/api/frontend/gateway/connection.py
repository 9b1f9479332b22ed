"""The server side of an HTTP/1.1 connection: reads requests, passes them to the `Gateway` and writes the responses.

The listener creates an `HttpConnection` for each client that does not speak HTTP/2.

Requests are handled one at a time, each after the previous response has drained from the write buffer. After an invalid
request, the connection is closed, to prevent request smuggling.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final, cast

from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.frontend.admission import identify_caller
from kvstore.api.frontend.gateway.handlers import Gateway, JsonCall
from kvstore.api.frontend.gateway.http1 import HEAD_BYTES_MAX, Head, InvalidRequest, RequestReader, encode_head
from kvstore.api.frontend.gateway.json_codec import encode_stream_error
from kvstore.api.frontend.gateway.messages import JSON, Headers, HttpResponse, error_response, take_parts
from kvstore.api.frontend.unary import Call, CallBatch, cancel_handler
from kvstore.callers import Reservation
from kvstore.net import scheduled_transport
from kvstore.net.http2 import RequestHeaders
from kvstore.net.http2.connection import UPLOAD_PROGRESS_BYTES

# How long a client may take to send a request. A large upload gets more time while it makes progress.
REQUEST_TIMEOUT_S: Final = 30.0
ANONYMOUS_TIMEOUT_S: Final = 10.0
"""The timeout for a caller who has not logged in. It applies separately to sending a request and reading a response."""
IDLE_TIMEOUT_S: Final = 300.0  # how long a connection may be idle between two requests

# Every connection is charged a fixed amount of memory, which covers a call up to this size.
_UNCOUNTED_CALL_BYTES: Final = 4 << 10

_CLOSE: Final = (("Connection", "close"),)
_CHUNKED: Final = (("Transfer-Encoding", "chunked"),)


class HttpConnection(asyncio.Protocol):
    """Serves one HTTP/1.1 connection, and calls `on_closed` when the connection ends.

    The connection is also the `Responder` of its current request.

    Attributes:
        caller: The client's address and certificate.
        handlers: The task or batch of the current request, under the number of that request.
        call_bytes: The memory of the current request, while it is in a batch.
    """

    _transport: asyncio.Transport  # the listener calls `connection_made` right after the constructor

    def __init__(self, gateway: Gateway, on_closed: Callable[[], None]) -> None:
        self._gateway = gateway
        self._dispatcher = gateway.dispatcher
        self._on_closed = on_closed
        self._loop = asyncio.get_running_loop()

        self._reader = RequestReader(body_bytes_max=gateway.body_bytes_max)
        self._request_count = 0
        self._has_input_ended = False
        self._upload_steps = 0  # how many times `UPLOAD_PROGRESS_BYTES` of the incomplete request have arrived
        self._owes_continue = False  # whether the client waits for "100 Continue" before it sends the body

        # The request that is being served, until its response has drained from the write buffer.
        self._serving: Head | None = None
        self._has_sent_head = False
        self._is_streaming = False  # whether the response is a stream that has started and not ended
        self.handlers: dict[int, asyncio.Task[None] | CallBatch] = {}
        self.call_bytes = 0
        self._cancelled: asyncio.Task[None] | None = None

        # Setting a timer for each request would be slow. So the timer may fire before the deadline, and is then reset.
        self._deadline = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._set_timeout(min(REQUEST_TIMEOUT_S, ANONYMOUS_TIMEOUT_S))
        self._is_between_requests = False
        self._last_request_at = 0.0
        self._can_write = asyncio.Event()
        self._can_write.set()
        self._closed: asyncio.Future[None] = self._loop.create_future()

    def drain(self) -> None:
        """Do nothing.

        At shutdown, `drain` tells a connection to accept no more requests on its streams. A JSON stream has already
        received all its requests, in the body of its POST.
        """

    def close(self) -> None:
        """Close the connection for shutdown if it is idle. A busy connection closes itself after its response."""
        if self._serving is None:
            self._transport.close()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait until the connection and its handler have ended, aborting them after `timeout_s`."""
        await asyncio.wait((self._closed,), timeout=timeout_s)
        self._transport.abort()
        await asyncio.wait((self._closed,))
        if self._cancelled is not None:
            await asyncio.wait((self._cancelled,))

    def abort(self) -> None:
        """Close the connection and discard its buffers."""
        self._transport.abort()

    def evict(self, reason: str) -> None:
        """Close the connection. A request that has no response yet gets an error with the text `reason`."""
        if self._serving is not None or self._reader.head is not None:
            self._send_error(ApiError(Code.UNAVAILABLE, reason))
        self._cancel_handler()
        self.abort()

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a request or its response is in progress."""
        is_busy = self._serving is not None or self._transport.get_write_buffer_size() > 0
        return None if is_busy else self._last_request_at

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport and identify the client."""
        # The cast is needed because uvloop's transports do not subclass `asyncio.Transport`.
        self._transport = cast("asyncio.Transport", transport)
        self.caller = identify_caller(transport, admits_anyone=self._dispatcher.admits_anyone)
        self._scheduled = scheduled_transport(transport)
        self.account = self._scheduled.account
        self._buffers = Reservation(self.account)
        if self._gateway.serves_api:
            self._dispatcher.identify(Context(caller=self.caller, account=self.account))

    def data_received(self, data: bytes) -> None:
        """Parse received bytes. Stop reading if too many bytes pile up while an earlier request is being served."""
        self._reader.buffer += data
        if self._serving is None:
            self._read_request()
            return
        self.count_buffers()
        if len(self._reader.buffer) > HEAD_BYTES_MAX:
            self._transport.pause_reading()

    def eof_received(self) -> bool:
        """Return whether to stay open now that the client has closed its sending side.

        The connection stays open to send a unary response. It closes if it serves a stream, which might never end.
        """
        self._has_input_ended = True
        if self._serving is None:
            self._read_request()
        return self._serving is not None and not self._gateway.is_stream(self._serving.request)

    def pause_writing(self) -> None:
        """Hold back responses while the socket's write buffer is full."""
        self._can_write.clear()
        self.count_buffers()

    def resume_writing(self) -> None:
        """Continue sending responses."""
        self._can_write.set()
        self.count_buffers()
        if self._serving is not None and not self.handlers:
            self.release()

    def connection_lost(self, _error: Exception | None) -> None:
        """Release the buffers and cancel the running handler."""
        if self._timer is not None:
            self._timer.cancel()
        self._cancel_handler()
        self._closed.set_result(None)
        on_closed = self._on_closed
        # Drop the callback, because a reference cycle through it would keep the buffers alive.
        self._on_closed = lambda: None
        on_closed()

    def _cancel_handler(self) -> None:
        if self.handlers:
            _, handler = self.handlers.popitem()
            self._cancelled = cancel_handler(handler)

    # Timeouts

    @property
    def _request_timeout_s(self) -> float:
        return min(REQUEST_TIMEOUT_S, ANONYMOUS_TIMEOUT_S) if self.account.is_anonymous else REQUEST_TIMEOUT_S

    def _set_timeout(self, seconds: float) -> None:
        self._deadline = self._loop.time() + seconds
        if self._deadline < self._timer_at:
            self._start_timer()

    def _start_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = self._deadline
        self._timer = self._loop.call_at(self._deadline, self._on_timer)

    def _on_timer(self) -> None:
        is_due = self._deadline <= self._timer_at
        self._timer_at = math.inf
        if not is_due:
            if self._deadline < math.inf:
                self._start_timer()
        elif self._scheduled.is_waiting_for_memory:  # the node has stopped reading, so the client is not to blame
            self._set_timeout(self._request_timeout_s)
        else:
            self.abort()

    # Requests

    def _read_request(self) -> None:
        """Start serving the next request if it is complete, and otherwise wait for the rest of it."""
        if self._transport.is_closing():
            return
        reader = self._reader
        try:
            head = reader.head or self._read_head()
            body = None if head is None else reader.read_body()
            while body is None and reader.has_unread_chunks and not self.account.is_slice_over():
                body = reader.read_body()
        except InvalidRequest as error:
            self.respond(error.response)
            self._transport.close()
            return
        if head is None or body is None:
            self._await_input()
            return

        if self.account.reserved_bytes:
            self._scheduled.expect(0)
        self._deadline = math.inf
        self._is_between_requests = False
        self._serving = head
        self._request_count += 1
        self._dispatcher.bytes_received += len(body)
        self.count_buffers()  # the gateway charges for the request from now on
        if not self._transport.is_closing():
            self._gateway.serve(self, self._request_count, head.request, body, self)
        if self.call_bytes > _UNCOUNTED_CALL_BYTES:
            self.count_buffers()

    def _read_head(self) -> Head | None:
        head = self._reader.read_head()
        if head is not None:
            request = head.request
            self._upload_steps = 0
            self._owes_continue = not head.is_http10 and request.headers.get("expect", "").lower() == "100-continue"
            if self.account.is_anonymous and self._gateway.serves_api and request.method == "POST":
                # Log in before the body arrives. The body may be large, and anonymous connections have a lower memory
                # limit.
                self._dispatcher.identify(self.context(request.call_headers))
        return head

    def _await_input(self) -> None:
        """Charge for an incomplete request, reserve memory for its rest, and limit the time that the rest may take."""
        reader = self._reader
        self.count_buffers()
        if self._has_input_ended and not reader.has_unread_chunks:
            self._transport.close()
            return

        # One deadline covers the head and the body, from the first byte. If the caller has logged in, it starts again
        # after every `UPLOAD_PROGRESS_BYTES`.
        steps = reader.received_bytes // UPLOAD_PROGRESS_BYTES
        has_progressed = steps > self._upload_steps and not self.account.is_anonymous
        self._upload_steps = max(steps, self._upload_steps)
        if self._is_between_requests:
            self._last_request_at = self._loop.time()
        if self._is_between_requests or has_progressed:
            self._is_between_requests = False
            self._set_timeout(self._request_timeout_s)

        self._scheduled.expect(reader.missing_bytes)
        if reader.has_unread_chunks:
            self._scheduled.defer(self._read_request)
        elif self._owes_continue and reader.head is not None:
            self._owes_continue = False
            self._send(b"HTTP/1.1 100 Continue\r\n\r\n")

    # The methods that a batch of calls uses

    def context(self, headers: RequestHeaders) -> Context:
        """Return the context for a call."""
        stopping = self._dispatcher.stopping
        caller = self.caller.behind_proxy() if headers.is_forwarded else self.caller
        return Context(headers.timeout_s, headers.metadata, stopping, caller=caller, account=self.account)

    def finish(self, call: Call, response: bytes | list[bytes] | ApiError | None) -> bool:
        """Release a call and send its response, which is None if it was cancelled. Return whether it was awaited."""
        self.call_bytes -= call.held_bytes
        if self.handlers.pop(call.stream_id, None) is None:
            return False
        if response is None:  # the batch's task was cancelled, so no response will come
            self.abort()
            return False
        assert isinstance(call, JsonCall)
        call.respond(response)
        return True

    def count_buffers(self) -> None:
        """Charge the account for the buffered requests, and for the unsent responses if the socket is full."""
        account = self.account
        unsent_bytes = 0 if self._can_write.is_set() else self._transport.get_write_buffer_size()
        if unsent_bytes != account.unsent_bytes and not account.is_closed:
            account.note_transfers(unsent_bytes=unsent_bytes, reserved_bytes=account.reserved_bytes)
        reader = self._reader
        size = reader.received_bytes + unsent_bytes
        if reader.head is not None:
            size += reader.head.request.size
        if self.call_bytes > _UNCOUNTED_CALL_BYTES:
            size += self.call_bytes
        self._buffers.set(size)

    def flush(self) -> None:
        """Do nothing, because each response is written at once."""

    # The methods of `Responder`

    def respond(self, response: HttpResponse) -> None:
        """Send a whole response."""
        status, content_type, body, headers = response
        head = self._encode_head(status, content_type, len(body), headers)
        method = "" if self._serving is None else self._serving.request.method
        if method == "POST":
            self._dispatcher.bytes_sent += len(body)
        self._send(head if method == "HEAD" else head + body)

    async def respond_in_pieces(self, pieces: list[bytes], reservation: Reservation) -> None:
        """Send a large JSON body as fast as the socket takes it."""
        size = sum(map(len, pieces))
        self._dispatcher.bytes_sent += size
        self._send(self._encode_head(200, JSON, size, ()))
        for part in take_parts(pieces, reservation):
            self._send(part)
            await self._can_write.wait()
            if self.account.is_slice_over():
                await asyncio.sleep(0)

    def start(self, status: int, headers: Headers = ()) -> None:
        """Send the head of a stream of JSON lines."""
        self._is_streaming = True
        self._send(self._encode_head(status, JSON, None, headers))

    def write(self, line: bytes) -> None:
        """Send one line of the stream."""
        self._dispatcher.bytes_sent += len(line)
        self._send(b"%x\r\n%b\r\n" % (len(line), line) if self._can_send_chunks else line)

    async def wait_writable(self) -> None:
        """Wait while the socket's write buffer is full."""
        await self._can_write.wait()

    def end(self) -> None:
        """End the stream. In HTTP/1.0, closing the connection does that."""
        self._is_streaming = False
        if self._can_send_chunks:
            self._send(b"0\r\n\r\n")

    def fail(self, error: ApiError) -> None:
        """Send `error` if the response can still carry it, and close the connection."""
        self._send_error(error)
        self._transport.close()

    def release(self) -> None:
        """Go on to the next request, once the response has drained from the write buffer."""
        assert self._serving is not None
        if self._transport.is_closing():
            return
        if not self._can_write.is_set():  # `resume_writing` calls this method again
            if self.account.is_anonymous:
                self._set_timeout(self._request_timeout_s)
            return
        if not self._serving.keeps_alive or self._dispatcher.stopping.done():
            self._deadline = math.inf
            self._transport.close()
            return

        self._serving = None
        self._has_sent_head = False
        self.count_buffers()
        self._last_request_at = self._loop.time()
        self._is_between_requests = not self._reader.buffer
        self._set_timeout(IDLE_TIMEOUT_S if self._is_between_requests else self._request_timeout_s)
        if self._reader.buffer or self._has_input_ended:
            self._scheduled.defer(self._read_pipelined_request)

    def _read_pipelined_request(self) -> None:
        if self._serving is None:
            self._read_request()
        if self._serving is None or len(self._reader.buffer) <= HEAD_BYTES_MAX:
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    @property
    def _can_send_chunks(self) -> bool:
        return self._serving is not None and not self._serving.is_http10

    def _encode_head(self, status: int, content_type: str, length: int | None, headers: Headers) -> bytes:
        self._has_sent_head = True
        last: Headers = () if self._serving is not None and self._serving.keeps_alive else _CLOSE
        if length is None and self._can_send_chunks:
            last = _CHUNKED + last
        return encode_head(status, content_type, length, headers, last)

    def _send_error(self, error: ApiError) -> None:
        if not self._has_sent_head:
            self.respond(error_response(error))
        elif self._is_streaming:
            self.write(encode_stream_error(error) + b"\n")
            self.end()

    def _send(self, data: bytes) -> None:
        # Skip a closing transport: uvloop would raise an error, and `evict` may already have ended the response.
        if not self._transport.is_closing():
            self._transport.write(data)
            if not self._can_write.is_set():
                self.count_buffers()
