"""One client that speaks gRPC: its connection on a socket, and whatever answers its calls.

What it leaves unread is counted, and what is large waits until it has room.
"""

from collections.abc import Callable, Hashable
from typing import Final, assert_never

from kvproto.status import Code

from kvstore.api import ApiError, Method
from kvstore.front.admission import Admission
from kvstore.front.dispatcher import MESSAGE_BYTES_MAX, Dispatcher
from kvstore.front.stream_call import StreamCall
from kvstore.front.tasks import Tasks
from kvstore.front.unary_calls import UnaryCalls
from kvstore.http2 import (
    CallReceived,
    CallStarted,
    Cancelled,
    Connection,
    Drained,
    HalfClosed,
    MessageReceived,
    RequestHead,
)
from kvstore.sockets import Http2Socket

__all__ = ["UNREAD_BYTES_MAX", "GrpcClient"]

UNREAD_BYTES_MAX: Final = 64 << 20
STALL_CHECK_S: Final = 30.0
"""A preface, frame, header block or message that is incomplete at two checks in a row ends its connection."""
_LARGE_BYTES: Final = 64 << 10


class GrpcClient(Http2Socket[StreamCall]):
    """``gone`` is called when the connection has ended."""

    def __init__(self, dispatcher: Dispatcher, gone: Callable[[], None]) -> None:
        super().__init__(Connection(message_bytes_max=MESSAGE_BYTES_MAX, held=dispatcher.held), gone)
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

    async def closed(self, *, timeout_s: float) -> None:
        await super().closed(timeout_s=timeout_s)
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
                    self._streams[stream_id].go_on()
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
        unread_bytes = self._connection.queued_bytes + self._connection.held_bytes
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
        self._calls.answer(stream_id, data)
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
