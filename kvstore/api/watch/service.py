"""How long watches rest between two steps, so that the event loop has time for everybody else. No clock.

They rest for as long as a step kept the processor busy, and so take half of the loop's time at most. That is too much
for writers when one event wakes thousands of watches: so while somebody writes, a step that could not hand out all that
was due is followed by a pause. The last of ten thousand watches hears of it two seconds later, and the writers do not
notice. Where fewer watch than a step can serve, or nobody writes, nothing comes later than it must.

The Watch service: streams of requests and responses around the hub.

After each step of the hub the loop does its other work for as long as ``pace`` says. What happens meanwhile goes into
the same responses.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final

from kvproto.etcd.rpc_pb2 import WatchRequest

from kvstore.api.backend import ReplicaPort
from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError, NoLeader
from kvstore.api.watch.hub import Hub
from kvstore.state.errors import Code

__all__ = ["PAUSE_S", "PROGRESS_INTERVAL_S", "Watches", "rest_s"]

PAUSE_S: Final = 0.0125
_REST_MIN_S: Final = 0.0005  # the loop's timers are no finer than a millisecond


def rest_s(*, worked_s: float, was_full: bool, was_written: bool) -> float:
    """After a step. ``was_full``: it handed out as much as a step may; ``was_written``: since the step before it."""
    if was_full and was_written:
        return max(worked_s, PAUSE_S)
    return worked_s if worked_s >= _REST_MIN_S else 0.0


PROGRESS_INTERVAL_S: Final = 600.0
_HEARD_AT_ONCE: Final = 4


class Stopped(ApiError):
    """This node stops. The watch can go on at another one, after the last revision that the client has received."""

    def __init__(self) -> None:
        super().__init__(Code.UNAVAILABLE, "etcdserver: server stopped")


class Watches(Service):
    """``etcdserverpb.Watch``. All streams belong to one event loop."""

    def __init__(
        self,
        port: ReplicaPort,
        *,
        progress_interval_s: float = PROGRESS_INTERVAL_S,
        worked_s: Callable[[], float] = time.thread_time,
    ) -> None:
        """``worked_s``: for how long the loop's thread has kept the processor busy so far."""
        super().__init__(port)
        self._hub = Hub(port)
        self._conversations: dict[_Conversation, None] = {}
        self._progress_interval_s = progress_interval_s
        self._progress: asyncio.TimerHandle | None = None
        self._step_handle: asyncio.Handle | None = None
        self._was_written = False  # since the last step
        self._worked_s = worked_s
        port.watch_applied(self._applied)

    async def watch(self, requests: AsyncIterator[WatchRequest], context: Context) -> AsyncGenerator[bytes]:
        """Encoded ``WatchResponse``s. Goes on after the client has closed its side, while it has watches.

        Raises ApiError.
        """
        await self._admit(context)
        if self._progress is None:
            self._progress = asyncio.get_running_loop().call_later(self._progress_interval_s, self._notify_progress)
        conversation = _Conversation(self, self._hub)
        self._conversations[conversation] = None
        reading = asyncio.ensure_future(conversation.read(requests, context.stopping))
        reading.add_done_callback(conversation.reading_ended)
        stop_telling = self._when_leaderless(lambda: conversation.fail(NoLeader())) if context.requires_leader else None
        try:
            while (responses := await conversation.next()) is not None:
                for response in responses:
                    yield response
        finally:
            del self._conversations[conversation]
            conversation.stream.close()
            if stop_telling is not None:
                stop_telling()
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    def wake(self) -> None:
        """The hub may have something to do."""
        if self._step_handle is None and self._hub.has_work:
            self._step_handle = asyncio.get_running_loop().call_soon(self._step)

    # Parts

    def _applied(self) -> None:
        self._was_written = True
        self._hub.take_in()
        self.wake()

    def _step(self) -> None:
        begun = self._worked_s()
        try:
            self._hub.step()
        except Exception as error:  # a damaged state, or a fault: whoever watches goes on elsewhere
            self._hub = Hub(self._port)
            for conversation in list(self._conversations):
                conversation.fail(error)
        # By the time that this is called, what the step handed out is on its way.
        self._step_handle = asyncio.get_running_loop().call_soon(self._rest, begun)

    def _rest(self, begun: float) -> None:
        rest = rest_s(worked_s=self._worked_s() - begun, was_full=not self._hub.has_time, was_written=self._was_written)
        self._was_written = False
        if rest:
            self._step_handle = asyncio.get_running_loop().call_later(rest, self._rested)
        else:
            self._rested()

    def _rested(self) -> None:
        self._step_handle = None
        self.wake()

    def _notify_progress(self) -> None:
        self._progress = None
        if self._conversations:
            self._progress = asyncio.get_running_loop().call_later(self._progress_interval_s, self._notify_progress)
            self._hub.notify_progress()
            self.wake()


class _Conversation:
    """A stream of the hub, between a client's requests and the responses that it is ready to take."""

    def __init__(self, service: Watches, hub: Hub) -> None:
        self._service = service
        self.stream = hub.open(self._deliver)
        self._taking: asyncio.Future[list[bytes] | None] | None = None
        self._error: BaseException | None = None
        self._is_half_closed = False
        self._room = asyncio.Event()

    async def read(self, requests: AsyncIterator[WatchRequest], stopping: "asyncio.Future[None] | None") -> None:
        """What the client wants, until it closes its side or this node stops."""
        stream, heard = self.stream, 0
        async for request in requests:
            match request.WhichOneof("request_union"):
                case "create_request":
                    stream.create(request.create_request)
                case "cancel_request":
                    stream.cancel(request.cancel_request.watch_id)
                case "progress_request":
                    stream.ask_progress()
                case _:
                    pass  # a kind that a newer client knows: as in etcd, the stream goes on
            self._service.wake()
            heard += 1
            if not heard % _HEARD_AT_ONCE:
                await asyncio.sleep(0)  # a client may send thousands at once
            while stream.is_full:
                self._room.clear()
                await self._room.wait()
        if stopping is not None and (stream.watches or stopping.done()):
            await asyncio.wait((stopping,))
            raise Stopped

    def reading_ended(self, reading: "asyncio.Future[None]") -> None:
        if reading.cancelled():
            return
        if (error := reading.exception()) is not None:
            self.fail(error)
            return
        self._is_half_closed = True
        if self._is_over and self._taking is not None and not self._taking.done():
            self._taking.set_result(None)

    async def next(self) -> list[bytes] | None:
        """The next responses; None once there will be none. Raises what ended the conversation."""
        if self._error is not None:
            raise self._error
        if self._is_over:
            return None
        self._taking = asyncio.get_running_loop().create_future()
        self.stream.ask()
        self._service.wake()
        return await self._taking

    def fail(self, error: BaseException) -> None:
        self._error = error
        if self._taking is not None and not self._taking.done():
            self._taking.set_exception(error)

    @property
    def _is_over(self) -> bool:
        return self._is_half_closed and not self.stream.watches and not self.stream.has_unread

    def _deliver(self, responses: list[bytes]) -> None:
        self._room.set()
        if self._taking is not None and not self._taking.done():
            self._taking.set_result(responses)
