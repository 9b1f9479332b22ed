"""The server side of a gRPC connection: turns events from `kvstore.net.http2` into handler calls.

The listener creates a `GrpcConnection` for each client that speaks HTTP/2. A proxy may send gRPC and other requests
over one connection. The other requests go to the `Gateway`, as they do over HTTP/1.1.

A unary call whose whole request has arrived joins a batch (`kvstore.api.frontend.unary`). All other calls are handled
as streams, with backpressure in both directions. Requests that the handler has not consumed keep the client's
flow-control window closed. Responses that the client has not read block the handler.

A client *half-closes* a stream to say that it will send no more requests.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import aclosing, closing
from typing import Final, assert_never

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import LeaseKeepAliveRequest, WatchRequest
from kvproto.status import Code

from kvstore.api import ApiError, Context, Method, StreamHandler
from kvstore.api.errors import CannotApply, NotReady, TooManyRequests
from kvstore.api.frontend.admission import (
    REQUEST_COPIES,
    Dispatcher,
    identify_caller,
    must_wait_to_parse,
)
from kvstore.api.frontend.gateway.handlers import Gateway, JsonCall
from kvstore.api.frontend.gateway.http2 import Http2Responder, to_request
from kvstore.api.frontend.gateway.messages import BODY_TOO_LARGE, TEXT, HttpResponse, error_response
from kvstore.api.frontend.unary import CALL_BYTES, Call, CallBatch, cancel_handler, open_batch
from kvstore.callers import TASK_BYTES, Account, Reservation
from kvstore.net import Http2Socket, StreamWriter
from kvstore.net.http2 import (
    Calls,
    CallStarted,
    Cancelled,
    Drained,
    Event,
    HalfClosed,
    HttpRequestReceived,
    MessageReceived,
    RequestHeaders,
    ServerConnection,
    UnaryCallReceived,
)
from kvstore.state.limits.state_limits import SMALL_COMMAND_BYTES

STALL_CHECK_S: Final = 30.0
"""The interval between stall checks.

A connection is closed if two checks in a row find the same incomplete preface, frame, header block or message. A large
message that is still making progress does not count (see `UPLOAD_PROGRESS_BYTES`).
"""
ANONYMOUS_CHECK_S: Final = 10.0
"""The interval between stall checks on a connection that has not logged in.

An extra rule applies to such a connection: it is closed if two checks in a row find the same unary call still open.
"""

_MESSAGE_OVERHEAD_BYTES: Final = 64  # approximate memory of a queued message, without its data
# A stream's handler normally starts when the first message arrives (`_start_stream` explains why). If
# `Dispatcher.starts_early` is true for the stream, the handler starts after this delay even without a message. The
# delay gives a first message that is already on its way time to arrive.
_SILENT_STREAM_START_S: Final = 1.0
_STREAM_BYTES: Final = 6 << 10  # approximate memory of a stream's generators and buffers

# While gRPC is refused, a new connection has this long to send a request that is not gRPC. See `refuse_grpc`.
_FIRST_REQUEST_S: Final = 0.2
_GRPC_REFUSED: Final = "kvstore: this node cannot serve clients now; use another endpoint"
_REQUEST_TIMEOUT: Final = HttpResponse(408, TEXT, b"kvstore: the request stayed incomplete for too long\n")

_GO_RETRYABLE_MESSAGE: Final = "there is no connection available"
"""The exact error text that makes etcd's Go client retry a write on its next endpoint (`isSafeRetryMutableRPC`).

No status code or metadata makes that client retry. The text hides the real reason, so it is sent only to Go clients.
"""


class _StreamCall(StreamWriter):
    """One streaming call. Its handler iterates over this object to receive the requests."""

    def __init__(
        self,
        stream_id: int,
        method: Method | None,
        headers: RequestHeaders,
        calls: Calls,
        flush_soon: Callable[[], None],
        *,
        dispatcher: Dispatcher,
        account: Account,
    ) -> None:
        super().__init__(stream_id, calls, flush_soon)
        self.method = method  # None if the path is unknown
        self.headers = headers
        self._messages: deque[bytes] = deque()
        self._dispatcher = dispatcher
        self._account = account
        # The connection charges the account for the received bytes. This reservation also charges it for the overhead
        # of the queued messages and for the parsed request.
        self._requests = Reservation(account)
        self.parsed_bytes = 0  # the estimated memory of the latest parsed request
        self._half_closed = False
        # Whether this is a watch or keep-alive stream that `drain` has ended while the client could still send
        # requests. Such a stream must end with an error.
        self._is_cut_short = False
        self._is_closed = False
        self._waiter: asyncio.Future[None] | None = None  # the handler waits on this for the next message

    def add_message(self, message: bytes) -> None:
        if not self._half_closed:
            self._messages.append(message)
            self._count_requests()
            self._wake()

    def half_close(self) -> None:
        self._half_closed = True
        self._wake()

    def drain(self) -> None:
        """Accept no more requests, as if the client had half-closed the stream.

        A watch or keep-alive stream will end with an error instead of the status OK. The error is needed to make etcd's
        clients reopen the stream.
        """
        if not self._half_closed and self.method is not None:
            self._is_cut_short = self.method.request_class in (WatchRequest, LeaseKeepAliveRequest)
        self.half_close()

    def close(self) -> None:
        self._half_closed = True
        self._is_closed = True
        self._requests.set(0)

    def _count_requests(self) -> None:
        if not self._is_closed:
            self._requests.set(self.parsed_bytes + _MESSAGE_OVERHEAD_BYTES * len(self._messages))

    def _release_request(self) -> None:
        """Stop charging for the memory of the latest request, if the handler is known to have dropped the request.

        Only the session stream's handler (`Method.is_multiplexed`) is known to drop each request before it asks for the
        next request.
        """
        if self.method is not None and self.method.is_multiplexed:
            self.parsed_bytes = 0
            self._count_requests()

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        while not self._messages:
            if self._half_closed:
                raise StopAsyncIteration
            if self.parsed_bytes > SMALL_COMMAND_BYTES:
                self._release_request()
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

        if self._account.is_slice_over():
            await asyncio.sleep(0)
        assert self.method is not None, f"{self.headers.path} has no handler"
        account = self._account
        encoding = self.headers.encoding
        is_under_pressure = account.scheduler.memory.is_under_pressure
        if is_under_pressure and must_wait_to_parse(self.method, self._messages[0], encoding, account):
            self._release_request()
            await account.wait_until(account.can_parse_large_request, blocks_input=True)

        message = self._messages.popleft()
        self._calls.consume(self._stream_id, len(message))
        self._flush_soon()  # the client may be waiting for a window update
        request, size, object_bytes = self._dispatcher.parse(self.method, message, encoding, account)
        self.parsed_bytes = REQUEST_COPIES * size + object_bytes
        self._count_requests()
        return request

    async def run(self, handle: StreamHandler, context: Context) -> None:
        """Run the handler and send its responses. Raise TimeoutError at the client's deadline."""
        timeout_s = None if self.headers.timeout_s == math.inf else self.headers.timeout_s
        responses = handle(self, context)
        async with asyncio.timeout(timeout_s), aclosing(responses):  # type: ignore[type-var] # handlers are generators
            async for response in responses:
                if isinstance(response, Message):
                    encoded = response.SerializeToString()
                    # Until the send has finished, the message and its encoding both stay in memory, so charge the
                    # account for both. The connection counts only a third copy, which is in its own buffer.
                    with closing(Reservation(self._account, 2 * len(encoded))):
                        await self.send(encoded)
                    del encoded
                else:
                    await self.send(response)
                # The response is no longer charged to the account, so do not keep it in memory while the stream is
                # idle.
                del response
                if self._account.is_slice_over():
                    await asyncio.sleep(0)
        if self._is_cut_short:
            raise ApiError(Code.UNAVAILABLE, "etcdserver: server stopped")

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class GrpcConnection(Http2Socket[_StreamCall]):
    """Serves one HTTP/2 connection, and calls `on_closed` when it ends.

    `gateway` and its dispatcher hold the methods and metrics that all connections share.

    Attributes:
        caller: The client's address and certificate.
        handlers: The task or batch of each call that has neither ended nor been cancelled, by stream id.
    """

    def __init__(self, gateway: Gateway, on_closed: Callable[[], None]) -> None:
        dispatcher = gateway.dispatcher
        http2 = ServerConnection(
            message_bytes_max=dispatcher.message_bytes_max,
            body_bytes_max=gateway.body_bytes_max,
            starts_early=dispatcher.starts_early,
        )
        super().__init__(http2, on_closed)
        self._gateway = gateway
        self._dispatcher = dispatcher
        self._responders: dict[int, Http2Responder] = {}  # of the requests that the gateway is serving
        self._has_served_http = False  # whether the client has sent a request that is not gRPC
        self._incomplete_bodies: set[tuple[int, int]] = set()  # as found by the last stall check
        self.handlers: dict[int, asyncio.Task[None] | CallBatch] = {}
        self._cancelled: set[asyncio.Task[None]] = set()  # cancelled handlers that have not ended yet
        self._last_request_at = 0.0
        # The stream id of the last call with whose headers `_identify_by_newest_call` tried to log in. It is 0 until
        # the first attempt.
        self._identified_stream_id = 0
        self._stall_timer: asyncio.TimerHandle | None = None

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a call is running or a response is unsent."""
        is_busy = self.handlers or self._connection.unsent_response_bytes or self._transport.get_write_buffer_size()
        return None if is_busy else self._last_request_at

    def evict(self, reason: str) -> None:
        """End all calls with `reason` and close the connection."""
        while self._responders:
            _, responder = self._responders.popitem()
            responder.fail(ApiError(Code.UNAVAILABLE, reason))
        for stream_id, _ in self._connection.partly_received_bodies():
            self._refuse(stream_id, error_response(ApiError(Code.UNAVAILABLE, reason)))
        super().evict(reason)
        self._cancel(*self.handlers)

    def refuse_grpc(self) -> None:
        """End the gRPC calls, and close the connection unless it has also carried other requests.

        A gRPC client avoids a node only if it cannot connect, and it counts a connection as established when the
        server's SETTINGS arrive. Other clients send their first request without waiting for the SETTINGS. So while gRPC
        is refused, a new connection gets no output until it has sent a request that is not gRPC.
        """
        if self._has_served_http:
            grpc_ids = [stream_id for stream_id, stream in self._calls.streams.items() if stream.headers.is_grpc]
            self._calls.end_all(Code.UNAVAILABLE, _GRPC_REFUSED)
            for stream_id in grpc_ids:
                self._close_stream(stream_id)
            self._cancel(*grpc_ids)
            self.flush_soon()
        elif self._holds_output:
            self.abort()
        else:
            self.evict(_GRPC_REFUSED)

    def _abort_if_silent(self) -> None:
        if self._holds_output:
            self.abort()

    def _without_grpc(self, events: list[Event]) -> list[Event]:
        """Refuse the gRPC calls that have just arrived, and return the events of the other requests."""
        streams = self._calls.streams.values()
        if any(not stream.headers.is_grpc for stream in streams):
            self._has_served_http = True
            self._holds_output = False
        if any(stream.headers.is_grpc for stream in streams):
            self.refuse_grpc()
        return [event for event in events if isinstance(event, HttpRequestReceived | Cancelled | Drained)]

    def drain(self) -> None:
        """Ask the client to reconnect, and treat every stream as if the client had half-closed it."""
        self._connection.drain()
        if self._connection.has_output:
            self.flush()
        for stream in list(self._streams.values()):
            stream.drain()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait until the connection and its handlers have ended, aborting them after `timeout_s`."""
        await super().wait_closed(timeout_s=timeout_s)
        if self._cancelled:
            await asyncio.wait(self._cancelled)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the client and start HTTP/2."""
        self.caller = identify_caller(transport, admits_anyone=self._dispatcher.admits_anyone)
        if self._dispatcher.refuses_grpc and self._gateway.serves_api:
            self._holds_output = True
            self._loop.call_later(_FIRST_REQUEST_S, self._abort_if_silent)
        super().connection_made(transport)
        if self._gateway.serves_api:
            self._dispatcher.identify(self.context(RequestHeaders("")))
        self._schedule_stall_check(self._connection.partly_received())

    def data_received(self, data: bytes) -> None:
        """Parse received bytes and start the handlers of new calls."""
        dispatcher = self._dispatcher
        dispatcher.bytes_received += len(data)
        events = self._receive(data)
        if self._holds_output or dispatcher.refuses_grpc or not self._gateway.serves_api:
            events = self._without_grpc(events)
        if events:
            self._last_request_at = self._loop.time()
        if self.account.is_anonymous:
            self._identify_by_newest_call()

        self._on_events(events)
        if self._connection.has_output:
            self.flush_soon()
        self.count_buffers()
        if self._calls.missing_bytes or self.account.reserved_bytes:
            self._expect_uploads()

    def _on_events(self, events: list[Event]) -> None:
        dispatcher = self._dispatcher
        batch = None
        for event in events:
            match event:
                case UnaryCallReceived():  # capturing the fields in the pattern is slower
                    stream_id, headers, message = event
                    held_bytes = len(message) + CALL_BYTES
                    # The HTTP/2 parser caches headers, so repeated headers are normally the same object.
                    if batch is None or batch.is_full or batch.headers is not headers:
                        method = dispatcher.methods.get(headers.path)
                        if method is None or method.handler is None:
                            batch = None
                        else:
                            batch = open_batch(dispatcher, self, method, headers, message, is_alone=len(events) == 1)
                        # If this connection already has calls in progress, charge it for the memory of the batch's task
                        # too. That memory might otherwise go uncounted: when calls of other connections join the batch,
                        # the task moves to a shared account, and shared accounts do not track memory.
                        if self.handlers:
                            held_bytes += TASK_BYTES
                    if batch is None:
                        self._on_call_started(stream_id, headers)
                        self._on_message(stream_id, message)
                        self._on_half_close(stream_id)
                    else:
                        self.call_bytes += held_bytes
                        batch.add(Call(self, stream_id, message, held_bytes))
                case CallStarted(stream_id, headers):
                    self._on_call_started(stream_id, headers)
                case MessageReceived(stream_id, message):
                    self._on_message(stream_id, message)
                case HalfClosed(stream_id):
                    self._on_half_close(stream_id)
                case HttpRequestReceived(stream_id, headers, body):
                    self._on_http_request(stream_id, headers, body, is_alone=len(events) == 1)
                case Cancelled(stream_id):
                    self._close_stream(stream_id)
                    self._cancel(stream_id)
                case Drained(stream_id):  # the call's send queue is empty, so its handler may send again
                    self._resume_stream(stream_id)
                case _:
                    assert_never(event)

    def _expect_uploads(self) -> None:
        """Reserve memory for the rest of the incomplete requests.

        If the requests could never all fit into memory together, refuse the newest ones. Receiving them one at a time
        is not possible: the client interleaves their frames, so reading the rest of one request means also reading
        parts of the other requests.
        """
        uploads = self._calls.missing_bytes
        size = sum(uploads.values())
        refusable_ids = list(uploads)[1:]  # the oldest request is never refused
        for stream_id in reversed(refusable_ids):
            if self.account.is_anonymous or self._scheduled.can_expect(size):
                break
            stream = self._calls.streams.get(stream_id)
            if stream is not None and stream.awaits_first_message:
                size -= uploads[stream_id]
                if stream.headers.is_grpc:
                    self._send_error(stream_id, TooManyRequests())
                else:
                    self._refuse(stream_id, error_response(TooManyRequests()))
        self._scheduled.expect(size)

    def _identify_by_newest_call(self) -> None:
        """Try to log the connection in with the headers of its newest call.

        This does not wait for the call's first message, which may be large or may arrive much later.
        """
        stream_id = self._calls.last_stream_id
        if stream_id == self._identified_stream_id:
            return
        stream = self._calls.streams.get(stream_id)
        if stream is None or not self._gateway.serves_api:
            return
        self._identified_stream_id = stream_id
        headers = stream.headers
        if headers.method == "POST":
            self._dispatcher.identify(self.context(headers if headers.is_grpc else to_request(headers).call_headers))

    def connection_lost(self, error: Exception | None) -> None:
        """Release the buffers and cancel all handlers."""
        if self._stall_timer is not None:  # `connection_made` may have failed
            self._stall_timer.cancel()
        self._connection.close()
        self._streams.clear()
        self._responders.clear()
        self._cancel(*self.handlers)
        super().connection_lost(error)

    def _schedule_stall_check(self, incomplete: set[Hashable]) -> None:
        delay_s = min(STALL_CHECK_S, ANONYMOUS_CHECK_S) if self.account.is_anonymous else STALL_CHECK_S
        self._stall_timer = self._loop.call_later(delay_s, self._check_stalled, incomplete)

    def _check_stalled(self, incomplete_at_last_check: set[Hashable]) -> None:
        """Close the connection if the client has stalled. Otherwise schedule the next check.

        The client has stalled if the same message, frame or header block was incomplete at the last check and still is.
        A large message that has made progress since that check does not count (see `UPLOAD_PROGRESS_BYTES`).

        For a client that has not logged in, two more things count as incomplete: unread responses, and any open call
        except a call of a streaming method.

        If the body of a request that is not gRPC has stalled, only that request fails. Behind a proxy, the connection's
        other requests come from other clients.
        """
        # Try again to log the connection in. The previous attempt may have failed only because the node was starting,
        # or did not know the token yet.
        if self.account.is_anonymous:
            self._identified_stream_id = 0
            self._identify_by_newest_call()

        is_reading = not (self._is_write_buffer_full or self._scheduled.is_waiting_for_memory)
        bodies = self._connection.partly_received_bodies() if is_reading else set()
        for stream_id, _ in bodies & self._incomplete_bodies:
            self._refuse(stream_id, _REQUEST_TIMEOUT)
        self._incomplete_bodies = bodies
        if self._connection.closed:  # charging for those responses can close the connection
            return
        if self.account.reserved_bytes:
            self._expect_uploads()

        incomplete = self._connection.partly_received() if is_reading else set()
        if self.account.is_anonymous:
            public_ids = {key for key, call in self._streams.items() if call.method and call.method.stream_handler}
            incomplete |= self._calls.streams.keys() - public_ids
            if self._is_write_buffer_full:
                incomplete.add("unread responses")

        if incomplete & incomplete_at_last_check:
            self.evict("kvstore: connection closed because a request stayed incomplete for too long")
        else:
            self._schedule_stall_check(incomplete)

    def _on_sent(self, size: int) -> None:
        self._dispatcher.bytes_sent += size

    def context(self, headers: RequestHeaders) -> Context:
        """Return the context for a call."""
        account = self.account
        stopping = self._dispatcher.stopping
        caller = self.caller.behind_proxy() if headers.is_forwarded else self.caller
        return Context(headers.timeout_s, headers.metadata, stopping, account.can_build_response, caller, account)

    def _cancel(self, *stream_ids: int) -> None:
        """Cancel the handlers of the calls with these stream ids."""
        for stream_id in stream_ids:
            handler = self.handlers.pop(stream_id, None)
            task = None if handler is None else cancel_handler(handler)
            if task is not None:
                self._cancelled.add(task)
                task.add_done_callback(self._cancelled.discard)

    # Unary calls

    def finish(self, call: Call, response: bytes | list[bytes] | ApiError | None) -> bool:
        """Release a call, and return whether its client was still waiting.

        Args:
            response: The encoded response, a list of its parts, an error, or None if the call was cancelled. A small
                response is not written until the next `flush`.
        """
        self.call_bytes -= call.held_bytes
        handler = self.handlers.pop(call.stream_id, None)
        if handler is None or response is None:
            self.count_buffers()
            return False
        if type(call) is JsonCall:
            call.respond(response)
        elif isinstance(response, ApiError):
            self._send_error(call.stream_id, response)
        else:
            self._calls.respond(call.stream_id, response)
            if type(response) is list or len(response) > SMALL_COMMAND_BYTES:
                self.flush()  # Flushing updates the account's memory before the next response is built.
        return True

    # Requests that are not gRPC

    def _on_http_request(self, stream_id: int, headers: RequestHeaders, body: bytes | None, *, is_alone: bool) -> None:
        self._has_served_http = True
        if stream_id not in self._calls.streams:  # it has been reset; see `_start_stream`
            return
        if body is None:
            self._refuse(stream_id, BODY_TOO_LARGE)
            return
        responder = self._responders[stream_id] = self._responder(stream_id, headers)
        self._gateway.serve(self, stream_id, to_request(headers), body, responder, is_alone=is_alone)

    def _refuse(self, stream_id: int, response: HttpResponse) -> None:
        """Respond to a request that the gateway has not seen."""
        stream = self._calls.streams.get(stream_id)
        if stream is not None:
            self._responder(stream_id, stream.headers).respond(response)

    def _responder(self, stream_id: int, headers: RequestHeaders) -> Http2Responder:
        return Http2Responder(
            stream_id,
            self._calls,
            self._flush_streams,
            method=headers.method,
            account=self.account,
            on_released=self._close_stream,
        )

    def _resume_stream(self, stream_id: int) -> None:
        writer = self._streams.get(stream_id) or self._responders.get(stream_id)
        if writer is not None:
            writer.resume()

    # Streaming calls

    def _on_call_started(self, stream_id: int, headers: RequestHeaders) -> None:
        method = self._dispatcher.find(headers.path)
        self._streams[stream_id] = _StreamCall(
            stream_id,
            method,
            headers,
            self._calls,
            self._flush_streams,
            dispatcher=self._dispatcher,
            account=self.account,
        )
        if self._dispatcher.starts_early(headers):
            asyncio.get_running_loop().call_later(_SILENT_STREAM_START_S, self._start_silent_stream, stream_id)

    def _start_silent_stream(self, stream_id: int) -> None:
        """Start a stream's handler even if the client has sent no message yet.

        The stream must fail if the node loses its leader, and only a running handler can make it fail. See
        `Dispatcher.starts_early`.
        """
        stream = self._streams.get(stream_id)
        if stream is not None and stream.method is not None:
            self._start_stream(stream_id, stream)

    def _close_stream(self, stream_id: int) -> None:
        self._responders.pop(stream_id, None)
        stream = self._streams.pop(stream_id, None)
        if stream is not None:
            stream.close()

    def _flush_streams(self) -> None:
        """Write the streams' output to the socket.

        The first call in an event loop iteration writes immediately, and schedules one more flush. That flush writes
        the output of all later calls together.
        """
        if not self._flush_scheduled and self._connection.has_output:
            self.flush()  # Flush now instead of later, because a database commit may be about to block the event loop.
            self.flush_soon()
        else:
            self.count_buffers()

    def _on_message(self, stream_id: int, message: bytes) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.add_message(message)
            self._start_stream(stream_id, stream)

    def _on_half_close(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.half_close()
            self._start_stream(stream_id, stream)

    def _start_stream(self, stream_id: int, stream: _StreamCall) -> None:
        """Start the handler once a message or half-close arrives.

        Starting the handler as soon as the headers arrive would be too early. The handler might end the call before the
        client has sent its first message, and in that case a grpcio client loses the call's status.

        A call that the client has already reset gets no task. Otherwise a client could create any number of tasks by
        opening and resetting calls, because a reset call no longer counts towards the limit on open streams
        (CVE-2023-44487).
        """
        if stream.method is None:
            self._close_stream(stream_id)
            self._calls.end(stream_id, Code.UNIMPLEMENTED, f"unknown method {stream.headers.path}")
        elif stream_id not in self.handlers and stream_id in self._calls.streams:
            work = self._run_stream(stream_id, stream.method, stream)
            self.handlers[stream_id] = self.account.spawn(work, held_bytes=_STREAM_BYTES)

    async def _run_stream(self, stream_id: int, method: Method, stream: _StreamCall) -> None:
        context = self.context(stream.headers)
        if method.stream_handler is not None:  # otherwise it is a unary call that arrived in pieces
            # A stream's handler is suspended at each `yield` while the client has unread responses. So the handler
            # cannot pile up responses, and need not check the buffers before it builds the next response.
            context.can_build_response = lambda: True
            context.parsed_bytes = lambda: stream.parsed_bytes

        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            self._dispatcher.streams += 1
            try:
                await self._dispatcher.admit(method, context)
                await stream.run(self._dispatcher.stream_handler(method), context)
                self._calls.end(stream_id)
            except TimeoutError:
                measurement.end(count=1, code=Code.DEADLINE_EXCEEDED)
                self._calls.end(stream_id, Code.DEADLINE_EXCEEDED, "deadline exceeded")
            except Exception as error:
                self._send_error(stream_id, self._dispatcher.record_failure(error, method, measurement))
            finally:
                self._dispatcher.streams -= 1
                self.handlers.pop(stream_id, None)
                self._close_stream(stream_id)
                self.flush_soon()

    def _send_error(self, stream_id: int, api_error: ApiError) -> None:
        message = api_error.message
        stream = self._calls.streams.get(stream_id)
        if stream is not None and isinstance(api_error, NotReady):
            cannot_apply = type(api_error) is CannotApply
            if cannot_apply:
                # Ask the client to reconnect, because a load balancer can choose another node only for a new
                # connection.
                self._connection.drain()
            is_go = "grpc-go/" in dict(stream.headers.metadata).get("user-agent", "")
            if is_go and (cannot_apply or (api_error.is_starting and api_error.rpc_can_write)):
                message = _GO_RETRYABLE_MESSAGE
        details = api_error.details.to_trailer(api_error.code, message)
        self._calls.end(stream_id, api_error.code, message, details)
        self.flush_soon()
