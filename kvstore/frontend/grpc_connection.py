"""The server side of a gRPC connection: turns events from `kvstore.net.http2` into handler calls.

A unary call that arrives complete takes a fast path. Such calls from one socket read share a task if their headers are
equal and the method's `BatchHandler` accepts them. A call that shares a task is executed even if it is cancelled.

All other calls are handled as streams, with backpressure in both directions: unconsumed requests keep the client's
flow-control window closed, and unread responses block the handler.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from contextlib import aclosing
from typing import Any, Final, NamedTuple, assert_never

from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, ApiError, Context, Method, StreamHandler
from kvstore.api.errors import TooManyLogins
from kvstore.frontend.admission import ConnectionAdmission, Dispatcher, identify_caller, parse_request
from kvstore.net import Http2Socket, StreamWriter
from kvstore.net.http2 import (
    Calls,
    CallStarted,
    Cancelled,
    Drained,
    HalfClosed,
    MessageReceived,
    RequestHeaders,
    ServerConnection,
    UnaryCallReceived,
)

UNSENT_BYTES_MAX: Final = 64 << 20
"""A connection with more unsent response bytes than this has its key-value reads rejected."""
STALL_CHECK_S: Final = 30.0
"""A preface, frame, header block or message that is incomplete at two checks in a row ends its connection."""
_FLUSH_THRESHOLD_BYTES: Final = 64 << 10  # a larger response is flushed at once


class _CallTasks:
    """The handler tasks of one connection, keyed by stream id or batch. Each task calls `remove` when it ends."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: dict[object, asyncio.Task[None]] = {}
        self._cancelled: set[asyncio.Task[None]] = set()

    def __contains__(self, key: object) -> bool:
        return key in self._running

    def __len__(self) -> int:
        return len(self._running)

    def start(self, key: object, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = self._running[key] = self._loop.create_task(coroutine)
        return task

    def remove(self, key: object) -> None:
        self._running.pop(key, None)

    def cancel(self, key: object) -> None:
        if (task := self._running.pop(key, None)) is not None:
            task.cancel()
            self._cancelled.add(task)
            task.add_done_callback(self._cancelled.discard)

    def cancel_all(self) -> None:
        for key in list(self._running):
            self.cancel(key)

    async def wait_cancelled(self) -> None:
        if self._cancelled:
            await asyncio.wait(self._cancelled)


class _StreamCall(StreamWriter):
    """One streaming call. Its handler iterates over this object to receive the requests."""

    def __init__(
        self,
        stream_id: int,
        method: Method | None,
        headers: RequestHeaders,
        calls: Calls,
        flush_soon: Callable[[], None],
    ) -> None:
        super().__init__(stream_id, calls, flush_soon)
        self.method = method  # None if the path is unknown
        self.headers = headers
        self._messages: deque[bytes] = deque()
        self._half_closed = False
        self._waiter: asyncio.Future[None] | None = None

    def add_message(self, message: bytes) -> None:
        if not self._half_closed:
            self._messages.append(message)
            self._wake()

    def half_close(self) -> None:
        self._half_closed = True
        self._wake()

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        while not self._messages:
            if self._half_closed:
                raise StopAsyncIteration
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        message = self._messages.popleft()
        self._calls.consume(self._stream_id, len(message))
        self._flush_soon()  # the client may be waiting for a window update
        assert self.method is not None, f"{self.headers.path} has no handler"
        return parse_request(self.method, message)

    async def run(self, handle: StreamHandler, context: Context) -> None:
        """Run the handler and send its responses. Raise TimeoutError at the client's deadline."""
        timeout_s = self.headers.timeout_s
        responses = handle(self, context)
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s), aclosing(responses):  # type: ignore[type-var] # handlers are generators
            async for response in responses:
                await self.send(response.SerializeToString() if isinstance(response, Message) else response)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class _CallGroup(NamedTuple):
    """Unary calls from one socket read that have equal headers, as (stream id, encoded request)."""

    method: Method
    headers: RequestHeaders
    calls: list[tuple[int, bytes]]


class _Batch:
    """Calls that go to a batch handler together. `size` is the total of their request bytes."""

    __slots__ = ("headers", "method", "requests", "size", "stream_ids")

    def __init__(self, method: Method, headers: RequestHeaders) -> None:
        self.method = method
        self.headers = headers
        self.stream_ids: list[int] = []
        self.requests: list[Message] = []
        self.size = 0


class GrpcConnection(Http2Socket[_StreamCall]):
    """Serves one gRPC connection, and calls `on_closed` when it ends.

    `dispatcher` holds the methods, quotas and metrics that all connections share.
    """

    def __init__(self, dispatcher: Dispatcher, on_closed: Callable[[], None]) -> None:
        super().__init__(
            ServerConnection(message_bytes_max=dispatcher.message_bytes_max, quota=dispatcher.request_buffer_quota),
            on_closed,
        )
        self._dispatcher = dispatcher
        self._buffered_bytes = 0
        self._is_throttled = False  # reading is paused after too many logins
        self._tasks = _CallTasks()
        self._admission = ConnectionAdmission(dispatcher)  # enforces this connection's share of the server's quotas
        self._groups: dict[int, _CallGroup] = {}  # by id(headers): equal headers are parsed to the same object
        self._last_request_at = 0.0
        self._stall_timer = self._loop.call_later(
            STALL_CHECK_S, self._check_stalled, self._connection.partly_received()
        )

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a call is running or a response is unsent."""
        assert self._transport is not None
        is_busy = self._tasks or self._connection.unsent_response_bytes or self._transport.get_write_buffer_size()
        return None if is_busy else self._last_request_at

    def half_close_streams(self) -> None:
        """End the request side of every stream, as if the client had half-closed it."""
        for stream in list(self._streams.values()):
            stream.half_close()

    async def wait_closed(self, *, timeout_s: float) -> None:
        """Wait until the connection and its handlers have ended, aborting them after `timeout_s`."""
        await super().wait_closed(timeout_s=timeout_s)
        await self._tasks.wait_cancelled()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the client and start HTTP/2."""
        self._caller = identify_caller(transport)
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Parse received bytes and start the handlers of new calls."""
        self._dispatcher.bytes_received += len(data)
        now = self._loop.time()
        if events := self._connection.receive(data, now):
            self._last_request_at = now
        for event in events:
            match event:
                case UnaryCallReceived():  # the usual event; capturing its fields in the pattern is slower
                    self._on_complete_call(event.stream_id, event.headers, event.message)
                case CallStarted(stream_id, headers):
                    self._on_call_started(stream_id, headers)
                case MessageReceived(stream_id, message):
                    self._on_message(stream_id, message)
                case HalfClosed(stream_id):
                    self._on_half_close(stream_id)
                case Cancelled(stream_id):
                    self._streams.pop(stream_id, None)
                    self._tasks.cancel(stream_id)
                case Drained(stream_id):  # the call's send queue is empty, so its handler may send again
                    self._streams[stream_id].resume()
                case _:
                    assert_never(event)
        if self._groups:
            groups, self._groups = self._groups, {}
            for method, headers, calls in groups.values():
                self._start_group(method, headers, calls)
        if self._connection.has_output:
            self._flush_soon()
        else:
            self._report_buffered()

    def pause_writing(self) -> None:
        """Apply backpressure while the socket's write buffer is full."""
        super().pause_writing()
        self._report_buffered()

    def resume_writing(self) -> None:
        """Lift the backpressure."""
        super().resume_writing()
        self._report_buffered()

    def connection_lost(self, error: Exception | None) -> None:
        """Release the buffers and cancel all handlers."""
        self._stall_timer.cancel()
        self._connection.close()
        self._report_buffered()
        self._streams.clear()
        self._tasks.cancel_all()
        super().connection_lost(error)

    def _check_stalled(self, incomplete_at_last_check: set[Hashable]) -> None:
        # The server stops reading while its write buffer is full, so incomplete input is then no sign of a stall.
        incomplete = set() if self._is_write_buffer_full else self._connection.partly_received()
        if incomplete & incomplete_at_last_check:
            self.close()
        else:
            self._stall_timer = self._loop.call_later(STALL_CHECK_S, self._check_stalled, incomplete)

    def _flush(self) -> None:
        super()._flush()
        self._dispatcher.bytes_sent += self._bytes_sent
        self._bytes_sent = 0
        self._report_buffered()

    def _report_buffered(self) -> None:
        """Count this connection's incomplete requests and unsent responses toward the server-wide limit on buffers.

        The socket's write buffer counts only while it is full.
        """
        assert self._transport is not None
        buffered_bytes = self._connection.unsent_response_bytes + self._connection.buffered_request_bytes
        if self._is_write_buffer_full and not self._transport.is_closing():
            buffered_bytes += self._transport.get_write_buffer_size()
        if buffered_bytes != self._buffered_bytes:
            self._buffered_bytes = buffered_bytes
            self._dispatcher.buffers.update(self, buffered_bytes)

    # Unary calls

    def _on_complete_call(self, stream_id: int, headers: RequestHeaders, message: bytes) -> None:
        method = self._dispatcher.methods.get(headers.path)
        if method is not None and method.handler is not None:  # only unary methods have a `handler`
            if (group := self._groups.get(id(headers))) is None:
                group = self._groups[id(headers)] = _CallGroup(method, headers, [])
            group.calls.append((stream_id, message))
        else:
            self._on_call_started(stream_id, headers)
            self._on_message(stream_id, message)
            self._on_half_close(stream_id)

    def _start_group(self, method: Method, headers: RequestHeaders, calls: list[tuple[int, bytes]]) -> None:
        open_calls = self._calls.streams
        batch_handler = method.batch_handler
        batch = _Batch(method, headers)
        for stream_id, message in calls:
            if stream_id not in open_calls:
                continue  # cancelled in the same socket read, before there was a task to cancel
            try:
                request = parse_request(method, message)
            except ApiError as error:
                self._dispatcher.metrics.measure(method.path, self._context(headers)).end(count=1, code=error.code)
                self._send_error(stream_id, error)
                continue
            size = len(message)
            if batch_handler is None or size > self._dispatcher.request_bytes_max or not batch_handler.accepts(request):
                self._start_single(stream_id, method, headers, request, size)
                continue
            if len(batch.requests) == BATCH_REQUESTS_MAX or (batch.requests and batch.size + size > BATCH_BYTES_MAX):
                self._start_batch(batch)
                batch = _Batch(method, headers)
            batch.stream_ids.append(stream_id)
            batch.requests.append(request)
            batch.size += size
        if batch.requests:
            self._start_batch(batch)

    def _start_batch(self, batch: _Batch) -> None:
        """Run the calls as a batch, or individually if together they exceed the quota for requests in progress."""
        count, size = len(batch.requests), batch.size
        if self._admission.try_acquire(count, size):
            key = batch if count > 1 else batch.stream_ids[0]  # cancellation finds a lone call by its stream id
            task = self._tasks.start(key, self._run_batch(key, batch))
            task.add_done_callback(lambda _: self._admission.release(count, size))
            return
        for stream_id, request in zip(batch.stream_ids, batch.requests, strict=True):
            self._start_single(stream_id, batch.method, batch.headers, request, request.ByteSize())

    def _start_single(
        self, stream_id: int, method: Method, headers: RequestHeaders, request: Message, size: int
    ) -> None:
        self._tasks.start(stream_id, self._run_single(stream_id, method, headers, request, size))

    def _context(self, headers: RequestHeaders) -> Context:
        return Context(
            headers.timeout_s, headers.metadata, self._dispatcher.stopping, self._can_buffer_response, self._caller
        )

    async def _run_single(
        self, stream_id: int, method: Method, headers: RequestHeaders, request: Message, size: int
    ) -> None:
        context = self._context(headers)
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            try:
                response = await self._admission.call_unary(method, request, size, context)
                self._send_response(stream_id, response if isinstance(response, list) else response.SerializeToString())
            except Exception as error:
                self._send_error(stream_id, self._dispatcher.record_failure(error, method, measurement))
            finally:
                self._tasks.remove(stream_id)

    async def _run_batch(self, key: object, batch: _Batch) -> None:
        method, stream_ids = batch.method, batch.stream_ids
        assert method.batch_handler is not None, f"{method.path} has no batch handler"
        completed = 0
        context = self._context(batch.headers)
        with self._dispatcher.metrics.measure(method.path, context, len(stream_ids)) as measurement:
            try:
                responses = await method.batch_handler.handle(batch.requests, context)
                for stream_id, response in zip(stream_ids, responses, strict=True):
                    if isinstance(response, ApiError):
                        measurement.end(count=1, code=response.code)
                        self._send_error(stream_id, response)
                    else:
                        self._calls.respond(stream_id, response)
                        if len(response) > _FLUSH_THRESHOLD_BYTES:
                            self._flush()  # so that `_can_buffer_response` is up to date for the next response
                    completed += 1
                self._flush()  # do not defer this: a disk write may be about to block the event loop
            except Exception as error:
                api_error = self._dispatcher.to_api_error(error, method.path)
                measurement.end(len(stream_ids) - completed, api_error.code)
                for stream_id in stream_ids[completed:]:
                    self._send_error(stream_id, api_error)
            finally:
                self._tasks.remove(key)

    # Streaming calls

    def _on_call_started(self, stream_id: int, headers: RequestHeaders) -> None:
        method = self._dispatcher.find(headers.path)
        self._streams[stream_id] = _StreamCall(stream_id, method, headers, self._calls, self._flush_streams)

    def _flush_streams(self) -> None:
        """Flush the first output of an event loop iteration at once, and any later output in one deferred flush."""
        if self._flush_scheduled:
            return
        if self._connection.has_output:
            self._flush()  # do not defer this: a disk write may be about to block the event loop
            self._flush_soon()
        else:
            self._report_buffered()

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

        If the server ended the call before that, a grpcio client would lose the call's status.
        """
        if stream.method is None:
            del self._streams[stream_id]
            self._calls.end(stream_id, Code.UNIMPLEMENTED, f"unknown method {stream.headers.path}")
        elif stream_id not in self._tasks:
            self._tasks.start(stream_id, self._run_stream(stream_id, stream.method, stream))

    async def _run_stream(self, stream_id: int, method: Method, stream: _StreamCall) -> None:
        headers = stream.headers
        if method.stream_handler is None:  # a unary call that arrived in pieces
            context = self._context(headers)
        else:  # a stream needs no `can_buffer_response`, because unread responses block its handler
            context = Context(headers.timeout_s, headers.metadata, self._dispatcher.stopping, caller=self._caller)
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            try:
                with self._admission.hold_stream_quota():
                    await stream.run(self._admission.stream_handler(method), context)
                self._calls.end(stream_id)
            except TimeoutError:
                measurement.end(count=1, code=Code.DEADLINE_EXCEEDED)
                self._calls.end(stream_id, Code.DEADLINE_EXCEEDED, "deadline exceeded")
            except Exception as error:
                self._send_error(stream_id, self._dispatcher.record_failure(error, method, measurement))
            finally:
                self._tasks.remove(stream_id)
                self._streams.pop(stream_id, None)
                self._flush_soon()

    # Responses

    def _send_response(self, stream_id: int, data: bytes | list[bytes]) -> None:
        """Send an encoded response. A large one may be given as a list of its parts."""
        self._calls.respond(stream_id, data)
        if isinstance(data, list) or len(data) > _FLUSH_THRESHOLD_BYTES:
            self._flush()  # so that `_can_buffer_response` is up to date for the next response
        else:
            self._flush_soon()

    def _can_buffer_response(self) -> bool:
        assert self._transport is not None
        return self._connection.unsent_response_bytes + self._transport.get_write_buffer_size() <= UNSENT_BYTES_MAX

    def _send_error(self, stream_id: int, api_error: ApiError) -> None:
        self._calls.end(stream_id, api_error.code, api_error.message)
        self._flush_soon()
        assert self._transport is not None
        if isinstance(api_error, TooManyLogins) and not self._is_throttled and not self._transport.is_closing():
            self._is_throttled = True
            self._transport.pause_reading()
            self._loop.call_later(api_error.THROTTLE_S, self._end_throttling)

    def _end_throttling(self) -> None:
        assert self._transport is not None
        self._is_throttled = False
        if not self._is_write_buffer_full and not self._transport.is_closing():
            self._transport.resume_reading()
