"""The tasks of one connection: found by what they answer, and gone only once they have ended.

One streaming call between its client and its handler: messages wait here until either side takes them.

What a handler has not taken keeps the client's window closed, what a client has not taken keeps the handler waiting: so
neither can fill the memory.

Unary calls that came in one piece: most of what clients send, and the shortest way to an answer.

Those that came together, with equal heads, and that their method takes into a ``Bunch`` share one task and all that
stands behind it. Any other has a task of its own. To its client it makes no difference, but that a call which is
cancelled among others is still worked on until they are done.

One client that speaks gRPC: its connection on a socket, and whatever answers its calls.

What it leaves unread is counted, and what is large waits until it has room.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable
from contextlib import aclosing
from typing import Any, Final, NamedTuple, assert_never

from google.protobuf.message import Message
from kvproto.status import Code

from kvstore.api import TOGETHER_BYTES_MAX, TOGETHER_MAX, ApiError, Context, Method, StreamHandler
from kvstore.frontend.admission import MESSAGE_BYTES_MAX, Admission, Dispatcher, parsed
from kvstore.net import Http2Socket, StreamWriter
from kvstore.net.http2 import (
    CallReceived,
    Calls,
    CallStarted,
    Cancelled,
    Connection,
    Drained,
    HalfClosed,
    MessageReceived,
    RequestHead,
)

__all__ = ["UNREAD_BYTES_MAX", "GrpcClient", "StreamCall", "Tasks", "UnaryCalls"]


class Tasks:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._running: dict[object, asyncio.Task[None]] = {}
        self._cancelled: set[asyncio.Task[None]] = set()

    def __contains__(self, what: object) -> bool:
        return what in self._running

    def __len__(self) -> int:
        return len(self._running)

    def start(self, what: object, answering: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """``what`` it answers: a call's stream id, or a bunch. ``answering`` calls ``remove`` last."""
        task = self._running[what] = self._loop.create_task(answering)
        return task

    def remove(self, what: object) -> None:
        """It is answered."""
        self._running.pop(what, None)

    def cancel(self, what: object) -> None:
        """Whether it runs or not."""
        if (task := self._running.pop(what, None)) is not None:
            task.cancel()
            self._cancelled.add(task)
            task.add_done_callback(self._cancelled.discard)

    def cancel_all(self) -> None:
        for what in list(self._running):
            self.cancel(what)

    async def ended(self) -> None:
        """Returns when nothing is left of those that were cancelled."""
        if self._cancelled:
            await asyncio.wait(self._cancelled)


class StreamCall(StreamWriter):
    """An iterator of the requests that come in; ``answer`` sends what the handler gives for them."""

    def __init__(
        self, stream_id: int, method: Method | None, head: RequestHead, calls: Calls, flush_soon: Callable[[], None]
    ) -> None:
        super().__init__(stream_id, calls, flush_soon)
        self.method = method
        """None: nobody answers it."""
        self.head = head
        self._messages: deque[bytes] = deque()
        self._half_closed = False
        self._news: asyncio.Future[None] | None = None

    # From the client

    def take(self, message: bytes) -> None:
        if not self._half_closed:
            self._messages.append(message)
            self._tell()

    def half_close(self) -> None:
        """No more messages come; those that are here are still handled."""
        self._half_closed = True
        self._tell()

    # For the handler

    def __aiter__(self) -> AsyncIterator[Message]:
        return self

    async def __anext__(self) -> Message:
        while not self._messages:
            if self._half_closed:
                raise StopAsyncIteration
            self._news = asyncio.get_running_loop().create_future()
            await self._news
        message = self._messages.popleft()
        self._calls.consume(self._stream_id, len(message))
        assert self.method is not None, f"{self.head.path} has a handler"
        return parsed(self.method, message)

    async def answer(self, handle: StreamHandler, stopping: "asyncio.Future[None]") -> None:
        """As the client has room. Raises what the handler raises, and TimeoutError when the client's time is up."""
        timeout_s = self.head.timeout_s
        responses = handle(self, Context(timeout_s, self.head.metadata, stopping))
        async with asyncio.timeout(None if timeout_s == math.inf else timeout_s), aclosing(responses):  # type: ignore[type-var] # generators all
            async for response in responses:
                await self.send(response if isinstance(response, bytes) else response.SerializeToString())

    def _tell(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)


class _Gathered(NamedTuple):
    """Calls that came together with this head: the stream id and the message of each."""

    method: Method
    head: RequestHead
    calls: list[tuple[int, bytes]]


class _Bunched:
    """Those of them that are answered together; ``size``: the bytes in which their requests came."""

    __slots__ = ("head", "method", "requests", "size", "stream_ids")

    def __init__(self, method: Method, head: RequestHead) -> None:
        self.method = method
        self.head = head
        self.stream_ids: list[int] = []
        self.requests: list[Message] = []
        self.size = 0


class UnaryCalls:
    """Of one connection. ``answer`` and ``refuse`` reach its client, ``has_room`` tells whether that reads."""

    def __init__(
        self,
        dispatcher: Dispatcher,
        admission: Admission,
        tasks: Tasks,
        *,
        answer: Callable[[int, bytes], None],
        refuse: Callable[[int, ApiError], None],
        has_room: Callable[[], bool],
    ) -> None:
        self._dispatcher = dispatcher
        self._admission = admission
        self._tasks = tasks
        self._answer = answer
        self._refuse = refuse
        self._has_room = has_room
        self._gathered: dict[int, _Gathered] = {}
        """By the identity of the head: calls with equal headers share it."""

    def take(self, stream_id: int, method: Method, head: RequestHead, message: bytes) -> None:
        """It is answered after ``start``."""
        gathered = self._gathered.get(id(head))
        if gathered is None:
            gathered = self._gathered[id(head)] = _Gathered(method, head, [])
        gathered.calls.append((stream_id, message))

    def start(self) -> None:
        """No more have come."""
        if self._gathered:
            gathered, self._gathered = self._gathered, {}
            for method, head, calls in gathered.values():
                self._start(method, head, calls)

    def _start(self, method: Method, head: RequestHead, calls: list[tuple[int, bytes]]) -> None:
        bunch = method.bunch if len(calls) > 1 else None
        bunched = _Bunched(method, head)
        for stream_id, message in calls:
            try:
                request = parsed(method, message)
            except ApiError as error:
                self._refuse(stream_id, self._dispatcher.refusal_of(error, method))
                continue
            size = len(message)
            if bunch is None or not bunch.takes(request):
                self._start_alone(stream_id, method, head, request, size)
                continue
            if len(bunched.requests) == TOGETHER_MAX or bunched.size + size > TOGETHER_BYTES_MAX:
                self._start_together(bunched)
                bunched = _Bunched(method, head)
            bunched.stream_ids.append(stream_id)
            bunched.requests.append(request)
            bunched.size += size
        if bunched.requests:
            self._start_together(bunched)

    def _start_together(self, bunched: _Bunched) -> None:
        """Each alone where there are no others, or not enough room for all."""
        count, size = len(bunched.requests), bunched.size
        if count > 1 and self._admission.enter(count, size):
            task = self._tasks.start(bunched, self._answer_together(bunched))
            task.add_done_callback(lambda _: self._admission.leave(count, size))
            return
        for stream_id, request in zip(bunched.stream_ids, bunched.requests, strict=True):
            self._start_alone(stream_id, bunched.method, bunched.head, request, request.ByteSize())

    def _start_alone(self, stream_id: int, method: Method, head: RequestHead, request: Message, size: int) -> None:
        self._tasks.start(stream_id, self._answer_alone(stream_id, method, head, request, size))

    def _context(self, head: RequestHead) -> Context:
        return Context(head.timeout_s, head.metadata, self._dispatcher.stopping, self._has_room)

    async def _answer_alone(
        self, stream_id: int, method: Method, head: RequestHead, request: Message, size: int
    ) -> None:
        try:
            response = await self._admission.answer(method, request, size, self._context(head))
            self._answer(stream_id, response.SerializeToString())
        except Exception as error:
            self._refuse(stream_id, self._dispatcher.refusal_of(error, method))
        finally:
            self._tasks.remove(stream_id)

    async def _answer_together(self, bunched: _Bunched) -> None:
        method, stream_ids = bunched.method, bunched.stream_ids
        assert method.bunch is not None, f"{method.path} answers each call alone"
        ended = refused = 0
        try:
            answers = await method.bunch.answer(bunched.requests, self._context(bunched.head))
            for stream_id, answer in zip(stream_ids, answers, strict=True):
                if isinstance(answer, ApiError):
                    refused += 1
                    self._refuse(stream_id, self._dispatcher.refusal_of(answer, method))
                else:
                    self._answer(stream_id, answer)
                ended += 1
        except Exception as error:
            refusal = self._dispatcher.refusal_of(error, method, calls=len(stream_ids) - ended)
            for stream_id in stream_ids[ended:]:
                self._refuse(stream_id, refusal)
        finally:
            self._dispatcher.ended[method.path, "OK"] += ended - refused
            self._tasks.remove(bunched)


UNREAD_BYTES_MAX: Final = 64 << 20
STALL_CHECK_S: Final = 30.0
"""A preface, frame, header block or message that is incomplete at two checks in a row ends its connection."""
_LARGE_BYTES: Final = 64 << 10


class GrpcClient(Http2Socket[StreamCall]):
    """``gone`` is called when the connection has ended."""

    def __init__(self, dispatcher: Dispatcher, gone: Callable[[], None]) -> None:
        super().__init__(Connection(message_bytes_max=MESSAGE_BYTES_MAX, quota=dispatcher.held), gone)
        self._dispatcher = dispatcher
        self._unread_bytes = 0
        self._tasks = Tasks()
        self._admission = Admission(dispatcher)
        self._unary = UnaryCalls(
            dispatcher, self._admission, self._tasks, answer=self._answer, refuse=self._refuse, has_room=self._has_room
        )
        self._last_request_at = 0.0
        self._stall_timer = self._loop.call_later(STALL_CHECK_S, self._check_stalled, self._connection.incomplete())

    def idle_since(self) -> float | None:
        """Return the loop time of the last request, or None while a call is running or a response is unsent."""
        assert self._transport is not None
        is_busy = self._tasks or self._connection.queued_bytes or self._transport.get_write_buffer_size()
        return None if is_busy else self._last_request_at

    def end_streams(self) -> None:
        """As if the client had ended its side of each."""
        for stream in list(self._streams.values()):
            stream.half_close()

    async def wait_closed(self, *, timeout_s: float) -> None:
        await super().wait_closed(timeout_s=timeout_s)
        await self._tasks.ended()

    # The socket

    def data_received(self, data: bytes) -> None:
        now = self._loop.time()
        if events := self._connection.receive(data, now):
            self._last_request_at = now
        for event in events:
            match event:
                case CallReceived(stream_id, head, message):
                    self._answer_whole(stream_id, head, message)
                case CallStarted(stream_id, head):
                    self._begin(stream_id, head)
                case MessageReceived(stream_id, message):
                    self._take(stream_id, message)
                case HalfClosed(stream_id):
                    self._half_close(stream_id)
                case Cancelled(stream_id):
                    self._cancel(stream_id)
                case Drained(stream_id):
                    self._streams[stream_id].resume()
                case _:
                    assert_never(event)
        self._unary.start()
        self._flush_soon()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._count_unread()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._count_unread()

    def connection_lost(self, error: Exception | None) -> None:
        self._stall_timer.cancel()
        self._connection.close()
        self._count_unread()
        self._streams.clear()
        self._tasks.cancel_all()
        super().connection_lost(error)

    def _check_stalled(self, before: set[Hashable]) -> None:
        incomplete = set() if self._paused else self._connection.incomplete()  # while paused, we do not read
        if incomplete & before:
            self.close()
        else:
            self._stall_timer = self._loop.call_later(STALL_CHECK_S, self._check_stalled, incomplete)

    def _flush(self) -> None:
        super()._flush()
        self._count_unread()

    def _count_unread(self) -> None:
        """With what waits for its other half. What a socket takes without delay does not count."""
        assert self._transport is not None
        unread_bytes = self._connection.queued_bytes + self._connection.buffered_bytes
        if self._paused and not self._transport.is_closing():
            unread_bytes += self._transport.get_write_buffer_size()
        if unread_bytes != self._unread_bytes:
            self._unread_bytes = unread_bytes
            self._dispatcher.unread.count(self, unread_bytes)

    # Calls

    def _answer_whole(self, stream_id: int, head: RequestHead, message: bytes) -> None:
        """A call that came in one piece."""
        method = self._dispatcher.methods.get(head.path)
        if method is not None and method.handler is not None:
            self._unary.take(stream_id, method, head, message)
        else:
            self._begin(stream_id, head)
            self._take(stream_id, message)
            self._half_close(stream_id)

    def _begin(self, stream_id: int, head: RequestHead) -> None:
        method = self._dispatcher.methods.get(head.path)
        self._streams[stream_id] = StreamCall(stream_id, method, head, self._calls, self._flush_soon)

    def _take(self, stream_id: int, message: bytes) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.take(message)
            self._start(stream_id, stream)

    def _half_close(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            stream.half_close()
            self._start(stream_id, stream)

    def _start(self, stream_id: int, stream: StreamCall) -> None:
        """Handlers begin with a first message: grpcio loses the status of a call that ends before it has sent any."""
        if stream.method is None:
            del self._streams[stream_id]
            self._calls.end(stream_id, Code.UNIMPLEMENTED, f"unknown method {stream.head.path}")
        elif stream_id not in self._tasks:
            self._tasks.start(stream_id, self._converse(stream_id, stream.method, stream))

    def _cancel(self, stream_id: int) -> None:
        self._streams.pop(stream_id, None)
        self._tasks.cancel(stream_id)

    def _answer(self, stream_id: int, data: bytes) -> None:
        """With the only message."""
        self._calls.respond(stream_id, data)
        if len(data) > _LARGE_BYTES:
            self._flush()  # so that it counts as unread
        else:
            self._flush_soon()

    async def _converse(self, stream_id: int, method: Method, stream: StreamCall) -> None:
        try:
            with self._admission.stream(method):
                await stream.answer(self._admission.stream_handler(method), self._dispatcher.stopping)
            self._calls.end(stream_id)
        except TimeoutError:
            self._calls.end(stream_id, Code.DEADLINE_EXCEEDED, "the client's time is up")
        except Exception as error:
            self._refuse(stream_id, self._dispatcher.refusal_of(error, method))
        finally:
            self._tasks.remove(stream_id)
            self._streams.pop(stream_id, None)
            self._flush_soon()

    def _has_room(self) -> bool:
        assert self._transport is not None
        return self._connection.queued_bytes + self._transport.get_write_buffer_size() <= UNREAD_BYTES_MAX

    def _refuse(self, stream_id: int, refusal: ApiError) -> None:
        self._calls.end(stream_id, refusal.code, refusal.text)
        self._flush_soon()
