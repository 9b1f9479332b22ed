"""The server side of a gRPC connection: turns events from `kvstore.net.http2` into handler calls.

A unary call that arrives complete takes a fast path. Such calls from one socket read share a task if their headers are
equal and the method's `BatchHandler` accepts them. So do small calls that arrive alone, on different connections of one
caller. A call that shares a task is executed even if it is cancelled.

All other calls are handled as streams, with backpressure in both directions: unconsumed requests keep the client's
flow-control window closed, and unread responses block the handler.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterator
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, assert_never

from google.protobuf.message import DecodeError, Message
from kvproto.session_pb2 import ClientBatch
from kvproto.status import Code

from kvstore.api import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, ApiError, Context, Method, StreamHandler, TooManyRequests
from kvstore.callers import TASK_BYTES, Account, Holding
from kvstore.frontend.admission import (
    ANONYMOUS_MESSAGE_BYTES_MAX,
    REQUEST_COPIES,
    Dispatcher,
    identify_caller,
    is_flat,
    malformed,
    must_wait_to_parse,
)
from kvstore.frontend.batches import FLUSH_THRESHOLD_BYTES, SharedBatch, serve_batch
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
from kvstore.net.http2.calls import LEADER_STREAM_PATHS
from kvstore.state.errors import StateCorrupt

STALL_CHECK_S: Final = 30.0
"""A preface, frame, header block or message that is incomplete at two checks in a row ends its connection."""
ANONYMOUS_CHECK_S: Final = 10.0
"""The same for a connection that has not logged in, where any open call but a public stream counts as incomplete."""
_MESSAGE_OVERHEAD_BYTES: Final = 64  # of a queued message
_CALL_BYTES: Final = 512  # of a call that shares a task
_SILENT_STREAM_START_S: Final = 1.0  # long enough for a first message that is on its way; see `_start_stream`
_STREAM_BYTES: Final = 6 << 10  # of the generators and buffers of a stream


class _CallTasks:
    """The handler tasks of one connection, keyed by stream id or batch. Each task calls `remove` when it ends."""

    def __init__(self) -> None:
        self._running: dict[object, asyncio.Task[None] | SharedBatch] = {}
        self._cancelled: set[asyncio.Task[None]] = set()

    def __contains__(self, key: object) -> bool:
        return key in self._running

    def __len__(self) -> int:
        return len(self._running)

    def add(self, key: object, task: "asyncio.Task[None] | SharedBatch") -> None:
        self._running[key] = task

    def remove(self, key: object) -> None:
        self._running.pop(key, None)

    def cancel(self, key: object) -> None:
        task = self._running.pop(key, None)
        if isinstance(task, SharedBatch):
            task = task.cancel_one()
        elif task is not None:
            task.cancel()
        if task is not None:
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
        self._requests = Holding(account)  # what the connection does not count: objects, and the parsed request
        self.parsed_bytes = 0
        self._half_closed = self._is_closed = False
        self._waiter: asyncio.Future[None] | None = None

    def add_message(self, message: bytes) -> None:
        if not self._half_closed:
            self._messages.append(message)
            self._count_requests()
            self._wake()

    def half_close(self) -> None:
        self._half_closed = True
        self._wake()

    def close(self) -> None:
        self._half_closed = self._is_closed = True
        self._requests.set(0)

    def _count_requests(self) -> None:
        if not self._is_closed:
            self._requests.set(self.parsed_bytes + _MESSAGE_OVERHEAD_BYTES * len(self._messages))

    def _release_request(self) -> None:
        if self.method is not None and self.method.request_class is ClientBatch:
            self.parsed_bytes = 0  # unlike other handlers, that of a session drops a request before it waits
            self._count_requests()

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        while not self._messages:
            if self._half_closed:
                raise StopAsyncIteration
            if self.parsed_bytes > FLUSH_THRESHOLD_BYTES:
                self._release_request()
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        if self._account.is_slice_over():
            await asyncio.sleep(0)
        assert self.method is not None, f"{self.headers.path} has no handler"
        account, encoding = self._account, self.headers.encoding
        if account.scheduler.is_short and must_wait_to_parse(self.method, self._messages[0], encoding, account):
            self._release_request()
            await account.wait_until(account.can_parse, blocks_input=True)
        message = self._messages.popleft()
        self._calls.consume(self._stream_id, len(message))
        self._flush_soon()  # the client may be waiting for a window update
        request, size, object_bytes = self._dispatcher.parse(self.method, message, encoding, account)
        self.parsed_bytes = REQUEST_COPIES * size + object_bytes
        self._count_requests()
        return request

    async def run(self, handle: StreamHandler, context: Context) -> None:
        """Run the handler and send its responses. Raise TimeoutError at the client's deadline."""
        timeout_s = self.headers.timeout_s
        responses = handle(self, context)
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s), aclosing(responses):  # type: ignore[type-var] # handlers are generators
            async for response in responses:
                if isinstance(response, Message):
                    encoded = response.SerializeToString()
                    with self._account.holding(2 * len(encoded)):  # the connection counts only its own copy
                        await self.send(encoded)
                    del encoded
                else:
                    await self.send(response)
                del response  # or an idle stream would keep its last response, uncounted
                if self._account.is_slice_over():
                    await asyncio.sleep(0)

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class _CallGroup(NamedTuple):
    """Unary calls from one socket read that have equal headers, as (stream id, encoded request)."""

    method: Method
    headers: RequestHeaders
    calls: list[tuple[int, bytes]]


@dataclass(slots=True, eq=False)
class _Batch:
    """Parsed calls that go to a batch handler together, or one call for the ordinary handler."""

    stream_ids: list[int]
    requests: list[Message]
    size: int
    object_bytes: int
    is_single: bool = False

    @property
    def held_bytes(self) -> int:
        return REQUEST_COPIES * self.size + self.object_bytes + _CALL_BYTES * len(self.requests)


class GrpcConnection(Http2Socket[_StreamCall]):
    """Serves one gRPC connection, and calls `on_closed` when it ends.

    `dispatcher` holds the methods and metrics that all connections share.

    Attributes:
        caller: The client's address and certificate.
        respond: Queues the encoded response to a unary call, for the next `flush`.
    """

    def __init__(self, dispatcher: Dispatcher, on_closed: Callable[[], None]) -> None:
        super().__init__(ServerConnection(message_bytes_max=dispatcher.message_bytes_max), on_closed)
        self.respond: Callable[[int, bytes], None] = self._calls.respond
        self._dispatcher = dispatcher
        self._tasks = _CallTasks()
        self._groups: dict[int, _CallGroup] = {}  # by id(headers): equal headers are parsed to the same object
        self._last_request_at = 0.0
        self._identified_stream_id = 0
        self._admitted_metadata: object = None  # of the latest unary call that was admitted, until any call fails

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a call is running or a response is unsent."""
        assert self._transport is not None
        is_busy = self._tasks or self._connection.unsent_response_bytes or self._transport.get_write_buffer_size()
        return None if is_busy else self._last_request_at

    def evict(self, reason: str) -> None:
        """End all calls with `reason` and close the connection."""
        super().evict(reason)
        self._tasks.cancel_all()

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
        self.caller = identify_caller(transport)
        super().connection_made(transport)
        self._dispatcher.identify(self._context(RequestHeaders("")))
        self._schedule_stall_check(self._connection.partly_received())

    def data_received(self, data: bytes) -> None:
        """Parse received bytes and start the handlers of new calls."""
        self._dispatcher.bytes_received += len(data)
        if events := self._receive(data):
            self._last_request_at = self._loop.time()
        if self.account.is_anonymous:
            self._identify_by_newest_call()
        group = None
        for event in events:
            if group is not None and type(event) is UnaryCallReceived and event.headers is group.headers:
                group.calls.append((event.stream_id, event.message))  # the usual event
                continue
            match event:
                case UnaryCallReceived():
                    group = self._on_complete_call(event.stream_id, event.headers, event.message)
                case CallStarted(stream_id, headers):
                    self._on_call_started(stream_id, headers)
                case MessageReceived(stream_id, message):
                    self._on_message(stream_id, message)
                case HalfClosed(stream_id):
                    self._on_half_close(stream_id)
                case Cancelled(stream_id):
                    self._close_stream(stream_id)
                    self._tasks.cancel(stream_id)
                case Drained(stream_id):  # the call's send queue is empty, so its handler may send again
                    if (stream := self._streams.get(stream_id)) is not None:
                        stream.resume()
                case _:
                    assert_never(event)
        if self._groups:
            groups, self._groups = self._groups, {}
            for group in groups.values():
                if len(groups) > 1 or len(group.calls) > 1 or not self._try_to_share(group):
                    self._start_group(group)
        if self._connection.has_output:
            self._flush_soon()
        self._count_buffers()
        if self._calls.missing_bytes or self.account.reserved_bytes:
            self._expect_uploads()

    def _expect_uploads(self) -> None:
        """Reserve the rest of the incomplete requests. Refuse the newest if they are too many to ever arrive together.

        Waiting cannot help then: the client interleaves them, so that the rest of one is behind parts of the others.
        """
        uploads = self._calls.missing_bytes
        size = sum(uploads.values())
        for stream_id in list(uploads)[:0:-1]:
            if self.account.is_anonymous or self._scheduled.can_expect(size):
                break
            if self._calls.streams[stream_id].awaits_first_message:
                size -= uploads[stream_id]
                self.send_error(stream_id, TooManyRequests())
        self._scheduled.expect(size)

    def _identify_by_newest_call(self) -> None:
        """Log in as soon as a call's headers allow it: its first message may be large, or may come much later."""
        stream_id = self._calls.last_stream_id
        if stream_id != self._identified_stream_id and (stream := self._calls.streams.get(stream_id)) is not None:
            self._identified_stream_id = stream_id
            self._dispatcher.identify(self._context(stream.headers))

    def connection_lost(self, error: Exception | None) -> None:
        """Release the buffers and cancel all handlers."""
        self._stall_timer.cancel()
        self._connection.close()
        self._streams.clear()
        self._tasks.cancel_all()
        super().connection_lost(error)

    def _schedule_stall_check(self, incomplete: set[Hashable]) -> None:
        delay_s = min(STALL_CHECK_S, ANONYMOUS_CHECK_S) if self.account.is_anonymous else STALL_CHECK_S
        self._stall_timer = self._loop.call_later(delay_s, self._check_stalled, incomplete)

    def _check_stalled(self, incomplete_at_last_check: set[Hashable]) -> None:
        if self.account.is_anonymous:  # the node may have been starting, or have had to catch up with the token
            self._identified_stream_id = 0
            self._identify_by_newest_call()
        is_reading = not (self._is_write_buffer_full or self._scheduled.is_waiting_for_memory)
        incomplete = self._connection.partly_received() if is_reading else set()
        if self.account.is_anonymous:
            public = {key for key, call in self._streams.items() if call.method and call.method.stream_handler}
            incomplete |= self._calls.streams.keys() - public
            if self._is_write_buffer_full:
                incomplete.add("unread responses")
        if incomplete & incomplete_at_last_check:
            self.evict("kvstore: connection closed because a request stayed incomplete for too long")
        else:
            self._schedule_stall_check(incomplete)

    def _flush(self) -> None:
        super()._flush()
        self._dispatcher.bytes_sent += self._bytes_sent
        self._bytes_sent = 0

    def _context(self, headers: RequestHeaders) -> Context:
        account, stopping = self.account, self._dispatcher.stopping
        return Context(headers.timeout_s, headers.metadata, stopping, account.can_buffer_response, self.caller, account)

    # Unary calls

    def _on_complete_call(self, stream_id: int, headers: RequestHeaders, message: bytes) -> _CallGroup | None:
        method = self._dispatcher.methods.get(headers.path)
        if method is not None and method.handler is not None:  # only unary methods have a `handler`
            if (group := self._groups.get(id(headers))) is None:
                group = self._groups[id(headers)] = _CallGroup(method, headers, [])
            group.calls.append((stream_id, message))
            return group
        self._on_call_started(stream_id, headers)
        self._on_message(stream_id, message)
        self._on_half_close(stream_id)
        return None

    def _try_to_share(self, group: _CallGroup) -> bool:
        """Add a lone call to its caller's next batch, if it is small and has the login of an earlier call."""
        method, headers, ((stream_id, message),) = group
        dispatcher, account, size = self._dispatcher, self.account, len(message)
        if (
            method.batch_handler is None
            or headers.metadata != self._admitted_metadata
            or type(message) is not bytes
            or size > min(ANONYMOUS_MESSAGE_BYTES_MAX, dispatcher.request_bytes_max)
            or stream_id not in self._calls.streams
            or account.is_anonymous
            or (account.scheduler.is_short and not account.has_room())
        ):
            return False
        try:
            request, _, object_bytes = dispatcher.parse(method, message, headers.encoding, account)
            if not method.batch_handler.accepts(request):
                return False
        except (ApiError, StateCorrupt):
            return False  # the call's own task meets the error again
        key = (account.caller, headers, self.caller.common_name, self.caller.has_server_certificate)
        batch: SharedBatch | None = dispatcher.open_batches.get(key)
        if batch is None or not batch.has_room_for(size):
            dispatcher.identify(context := self._context(headers))  # authentication may have been enabled since
            batch = SharedBatch(dispatcher, key, method, context)
        self._tasks.add(stream_id, batch)
        batch.add(self, stream_id, request, size=size, held_bytes=TASK_BYTES + REQUEST_COPIES * size + object_bytes)
        return True

    def _start_group(self, group: _CallGroup) -> None:
        first_id = group.calls[0][0]
        if len(group.calls) == 1 and first_id not in self._calls.streams:
            return  # cancelled in the same socket read, before there was a task to cancel
        key = first_id if len(group.calls) == 1 else object()  # cancellation finds a lone call by its stream id
        size = sum([len(message) for _, message in group.calls])
        self._tasks.add(key, self.account.spawn(self._run_group(key, group), held_bytes=size))

    async def _run_group(self, key: object, group: _CallGroup) -> None:
        """Admit and parse the calls. Run them in this task if they form one batch, and otherwise start more tasks."""
        method, headers, calls = group
        context, held_bytes = self._context(headers), 0
        try:
            try:
                await self._dispatcher.admit(method, context)
            except Exception as error:
                self._reject([stream_id for stream_id, _ in calls], error, method, context)
                return
            self._admitted_metadata = headers.metadata
            last_id, is_first = calls[-1][0], True
            for batch in self._parse(group, context):
                if not isinstance(batch, _Batch):
                    await asyncio.sleep(0)
                    await self.account.wait_until(batch, blocks_input=batch == self.account.can_parse)
                    continue
                if is_first and batch.stream_ids[-1] == last_id and (len(calls) == 1 or len(batch.requests) > 1):
                    if batch.size > _CALL_BYTES or len(calls) > 1:  # the charge for a task covers one small call
                        self.account.hold(held_bytes := batch.held_bytes - batch.size)
                    await self._run_calls(key, method, batch, context)
                    return
                is_first = False
                batch_key = batch.stream_ids[0] if len(batch.requests) == 1 else batch
                work = self._run_calls(batch_key, method, batch, replace(context))
                self._tasks.add(batch_key, self.account.spawn(work, held_bytes=batch.held_bytes))
        finally:
            if held_bytes:
                self.account.hold(-held_bytes)
            self._tasks.remove(key)

    def _parse(self, group: _CallGroup, context: Context) -> Iterator[_Batch | Callable[[], bool]]:
        """Yield the calls in batches, and a condition to wait for where the slice is over or the node is full."""
        method, headers, calls = group
        dispatcher, request_bytes_max = self._dispatcher, self._dispatcher.request_bytes_max
        accepts = method.batch_handler.accepts if method.batch_handler else None
        stream_ids: list[int] = []
        requests: list[Message] = []
        batch_bytes = batch_object_bytes = 0
        open_calls, request_class = self._calls.streams, method.request_class
        # Small requests with only scalars are the usual ones. They are parsed here, without a look at the clock.
        cheap_bytes = ANONYMOUS_MESSAGE_BYTES_MAX if is_flat(request_class.DESCRIPTOR) else -1
        account, may_be_over = self.account, False
        for stream_id, message in calls:
            is_full = account.scheduler.is_short and must_wait_to_parse(method, message, headers.encoding, account)
            if is_full or (may_be_over and account.is_slice_over()):
                if requests:
                    yield _Batch(stream_ids, requests, batch_bytes, batch_object_bytes)
                    stream_ids, requests, batch_bytes, batch_object_bytes = [], [], 0, 0
                if not is_full:
                    yield account.can_buffer_response
                if must_wait_to_parse(method, message, headers.encoding, account):
                    yield account.can_parse
            if stream_id not in open_calls:
                continue  # cancelled before there was a task to cancel
            size, object_bytes = len(message), 0
            may_be_over = size > cheap_bytes or type(message) is not bytes
            try:
                if may_be_over:
                    request, size, object_bytes = dispatcher.parse(method, message, headers.encoding, self.account)
                else:
                    request = request_class.FromString(message)
            except (ApiError, DecodeError) as error:
                self._reject([stream_id], error, method, context)
                may_be_over = True
                continue
            if accepts is None or size > request_bytes_max or not accepts(request):
                yield _Batch([stream_id], [request], size, object_bytes, is_single=True)
                may_be_over = True
                continue
            if len(requests) == BATCH_REQUESTS_MAX or (batch_bytes + size > BATCH_BYTES_MAX and requests):
                yield _Batch(stream_ids, requests, batch_bytes, batch_object_bytes)
                stream_ids, requests, batch_bytes, batch_object_bytes = [], [], 0, 0
                may_be_over = True
            stream_ids.append(stream_id)
            requests.append(request)
            batch_bytes += size
            batch_object_bytes += object_bytes
        if requests:
            yield _Batch(stream_ids, requests, batch_bytes, batch_object_bytes)

    def _reject(self, stream_ids: list[int], error: Exception, method: Method, context: Context) -> None:
        measurement = self._dispatcher.metrics.measure(method.path, context, len(stream_ids))
        api_error = self._dispatcher.record_failure(
            malformed(error) if isinstance(error, DecodeError) else error, method, measurement
        )
        for stream_id in stream_ids:
            self.send_error(stream_id, api_error)

    def _run_calls(self, key: object, method: Method, batch: _Batch, context: Context) -> Coroutine[Any, Any, None]:
        context.request_bytes = batch.size
        return (self._run_single if batch.is_single else self._run_batch)(key, method, batch, context)

    async def _run_single(self, key: object, method: Method, batch: _Batch, context: Context) -> None:
        (stream_id,), (request,) = batch.stream_ids, batch.requests
        with self._dispatcher.metrics.measure(method.path, context) as measurement:
            try:
                response = await self._dispatcher.call_unary(method, request, context)
                self._send_response(stream_id, response if isinstance(response, list) else response.SerializeToString())
            except Exception as error:
                self.send_error(stream_id, self._dispatcher.record_failure(error, method, measurement))
            finally:
                self._tasks.remove(key)

    async def _run_batch(self, key: object, method: Method, batch: _Batch, context: Context) -> None:
        try:
            await serve_batch(
                self._dispatcher,
                method,
                context,
                connections=[self] * len(batch.requests),
                stream_ids=batch.stream_ids,
                requests=batch.requests,
            )
        finally:
            self._tasks.remove(key)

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
        if headers.path in LEADER_STREAM_PATHS and self._context(headers).requires_leader:
            asyncio.get_running_loop().call_later(_SILENT_STREAM_START_S, self._start_silent_stream, stream_id)

    def _start_silent_stream(self, stream_id: int) -> None:
        """Start the handler although no message has arrived, so that it can end the stream if the leader is lost."""
        if (stream := self._streams.get(stream_id)) is not None and stream.method is not None:
            self._start_stream(stream_id, stream)

    def _close_stream(self, stream_id: int) -> None:
        if (stream := self._streams.pop(stream_id, None)) is not None:
            stream.close()

    def _flush_streams(self) -> None:
        """Flush the first output of an event loop iteration at once, and any later output in one deferred flush."""
        if not self._flush_scheduled and self._connection.has_output:
            self._flush()  # do not defer this: a disk write may be about to block the event loop
            self._flush_soon()
        else:
            self._count_buffers()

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
            self._close_stream(stream_id)
            self._calls.end(stream_id, Code.UNIMPLEMENTED, f"unknown method {stream.headers.path}")
        elif stream_id not in self._tasks:
            work = self._run_stream(stream_id, stream.method, stream)
            self._tasks.add(stream_id, self.account.spawn(work, held_bytes=_STREAM_BYTES))

    async def _run_stream(self, stream_id: int, method: Method, stream: _StreamCall) -> None:
        context = self._context(stream.headers)
        if method.stream_handler is not None:  # otherwise it is a unary call that arrived in pieces
            context.can_buffer_response = lambda: True  # unread responses block a stream's handler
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
                self.send_error(stream_id, self._dispatcher.record_failure(error, method, measurement))
            finally:
                self._dispatcher.streams -= 1
                self._tasks.remove(stream_id)
                self._close_stream(stream_id)
                self._flush_soon()

    # Responses

    def _send_response(self, stream_id: int, data: bytes | list[bytes]) -> None:
        """Send an encoded response. A large one may be given as a list of its parts."""
        self._calls.respond(stream_id, data)
        if isinstance(data, list) or len(data) > FLUSH_THRESHOLD_BYTES:
            self._flush()  # so that the account is up to date for the next response
        else:
            self._flush_soon()

    def flush(self) -> None:
        """Write the responses to the socket now."""
        self._flush()

    def forget_task(self, stream_id: int) -> None:
        """Note that the shared batch of a call has ended."""
        self._tasks.remove(stream_id)

    def send_error(self, stream_id: int, api_error: ApiError) -> None:
        """End a call with an error."""
        self._admitted_metadata = None
        self._calls.end(stream_id, api_error.code, api_error.message)
        self._flush_soon()
