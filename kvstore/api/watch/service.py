"""etcd's Watch service: connects gRPC streams to the `WatchHub`, which matches changes to watches.

The hub works in short steps, and other requests are served between them. If writes arrive while the hub is busy with
earlier ones, the service also pauses after each step for as long as the step used the CPU, so that watches take about
half of the event loop's time at most.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from typing import Final

from kvproto.etcd.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import Service
from kvstore.api.errors import ApiError, NoLeader
from kvstore.api.method import Context
from kvstore.api.watch.hub import WatchHub
from kvstore.state.auth import AccessDenied, PermissionDenied

PROGRESS_INTERVAL_S: Final = 600.0
_CONTENTION_S: Final = 0.1  # after a write finds the hub busy, the service pauses between steps for this period
_PAUSE_MIN_S: Final = 0.0005  # shorter pauses are skipped, because the loop's timers are no finer than a millisecond
_DENIED_REASON: Final = f"rpc error: code = PermissionDenied desc = {PermissionDenied.message}"  # etcd's cancel reason
_REQUESTS_PER_YIELD: Final = 4  # a stream lets other tasks run after this many requests


class WatchService(Service):
    """Handler of `etcdserverpb.Watch`.

    Args:
        backend: The node whose changes are watched.
        progress_interval_s: Interval between progress notifications to idle watches.
        cpu_clock: Returns the CPU seconds used by the event loop's thread.
    """

    def __init__(
        self,
        backend: Backend,
        *,
        progress_interval_s: float = PROGRESS_INTERVAL_S,
        cpu_clock: Callable[[], float] = time.thread_time,
    ) -> None:
        super().__init__(backend)
        self._hub = WatchHub(backend)
        self._calls: dict[_WatchCall, None] = {}
        self._progress_interval_s = progress_interval_s
        self._progress_timer: asyncio.TimerHandle | None = None
        self._step_handle: asyncio.Handle | None = None
        self._contended_until = 0.0
        self._cpu_clock = cpu_clock
        self._auth_version = (False, 0)  # (is enabled, auth revision) when all watches were last checked
        backend.add_apply_listener(self._on_applied)

    async def watch(self, requests: AsyncIterator[WatchRequest], context: Context) -> AsyncGenerator[tuple[bytes, ...]]:
        """Yield tuples of encoded `WatchResponse` messages. A half-closed stream continues while it has watches."""
        await self._check_leader_and_cluster_id(context)
        if self._progress_timer is None:
            self._schedule_progress()
        call = _WatchCall(self, self._hub, context)
        self._calls[call] = None
        reader = asyncio.ensure_future(call.read(requests, context.stopping))
        reader.add_done_callback(call.on_reader_done)
        unsubscribe = None
        if context.requires_leader:
            unsubscribe = self._no_leader_monitor.subscribe(lambda: call.fail(NoLeader()))
        try:
            while (responses := await call.next_responses()) is not None:
                yield tuple(responses)
        finally:
            del self._calls[call]
            call.stream.close()
            if unsubscribe is not None:
                unsubscribe()
            reader.cancel()
            await asyncio.gather(reader, return_exceptions=True)

    def wake(self) -> None:
        """Schedule a step if the hub has work, unless a step or the pause after one is pending."""
        if self._step_handle is None and self._hub.has_work:
            self._step_handle = asyncio.get_running_loop().call_soon(self._step)

    async def may_watch(self, request: WatchCreateRequest, context: Context) -> bool:
        """Return whether the caller may read the watched range. Raise `ApiError` if its login is no longer valid."""
        try:
            # A denied check is repeated once this node has caught up, because the permission may be very recent.
            await self._authorize_or_catch_up_and_retry(
                lambda: self._backend.store.auth.check(context.credential, request), context
            )
        except ApiError as error:
            if error.code is not Code.PERMISSION_DENIED:
                raise
            context.audit_denial(error.message)
            return False
        return True

    def _enforce_revocations(self) -> None:
        """End the watches that are no longer permitted. This must precede every delivery of events."""
        auth = self._backend.store.auth
        if (version := (auth.is_enabled, auth.revision)) == self._auth_version:
            return
        self._auth_version = version
        for call in self._calls:
            try:
                if call.stream.cancel_forbidden(auth.permissions(call.context.credential).readable, _DENIED_REASON):
                    call.context.audit_denial(PermissionDenied.message)
            except AccessDenied as error:
                call.fail(ApiError.from_rejection(error))

    def _on_applied(self) -> None:
        self._enforce_revocations()
        if self._step_handle is not None:
            self._contended_until = asyncio.get_running_loop().time() + _CONTENTION_S
        self._hub.queue_new_changes()
        self.wake()

    def _step(self) -> None:
        cpu_start_s = self._cpu_clock()
        try:
            self._enforce_revocations()  # `_on_applied` may not have run yet, if a log entry is partly applied
            self._hub.step()
        except Exception as error:  # corruption or a bug: end all streams, so that clients resume elsewhere
            self._hub = WatchHub(self._backend)
            for call in list(self._calls):
                call.fail(error)
        # Measure in a later callback, so that the CPU time includes sending the step's responses.
        self._step_handle = asyncio.get_running_loop().call_soon(self._pause, cpu_start_s)

    def _pause(self, cpu_start_s: float) -> None:
        loop, step_cpu_s = asyncio.get_running_loop(), self._cpu_clock() - cpu_start_s
        if step_cpu_s >= _PAUSE_MIN_S and loop.time() < self._contended_until:
            self._step_handle = loop.call_later(step_cpu_s, self._resume)
        else:
            self._resume()

    def _resume(self) -> None:
        self._step_handle = None
        self.wake()

    def _schedule_progress(self) -> None:
        self._progress_timer = asyncio.get_running_loop().call_later(self._progress_interval_s, self._notify_progress)

    def _notify_progress(self) -> None:
        self._progress_timer = None
        if self._calls:
            self._schedule_progress()
            self._hub.notify_progress()
            self.wake()


class _WatchCall:
    """Adapts the callbacks of a `WatchStream` to the async iterators of one Watch RPC."""

    def __init__(self, service: WatchService, hub: WatchHub, context: Context) -> None:
        self.context = context
        self._service = service
        self.stream = hub.open(self._deliver)
        self._waiter: asyncio.Future[list[bytes] | None] | None = None
        self._error: BaseException | None = None
        self._is_half_closed = False
        self._drained = asyncio.Event()

    async def read(self, requests: AsyncIterator[WatchRequest], stopping: "asyncio.Future[None] | None") -> None:
        """Process requests until the client half-closes or the server stops."""
        stream, count = self.stream, 0
        async for request in requests:
            match request.WhichOneof("request_union"):
                case "create_request":
                    if await self._service.may_watch(request.create_request, self.context):
                        stream.create(request.create_request)
                    else:
                        stream.reject_create(_DENIED_REASON)
                case "cancel_request":
                    stream.cancel(request.cancel_request.watch_id)
                case "progress_request":
                    stream.request_progress()
                case _:
                    pass  # like etcd, ignore request types of newer clients
            self._service.wake()
            count += 1
            if not count % _REQUESTS_PER_YIELD:
                await asyncio.sleep(0)  # a client may send thousands at once
            while stream.is_full:  # too many replies to these requests are waiting to be sent
                self._drained.clear()
                await self._drained.wait()
        # `stopping` completes when the server begins to shut down. Watches that outlive a half-close end at shutdown.
        if stopping is not None and (stream.watch_count or stopping.done()):
            await asyncio.wait((stopping,))
            raise ApiError(Code.UNAVAILABLE, "etcdserver: server stopped")

    def on_reader_done(self, reader: "asyncio.Future[None]") -> None:
        if reader.cancelled():
            return
        if (error := reader.exception()) is not None:
            self.fail(error)
            return
        self._is_half_closed = True
        if self._is_finished and self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def next_responses(self) -> list[bytes] | None:
        """Wait for the next responses. Return None at the end of the stream, or raise the error that ended it."""
        if self._error is not None:
            raise self._error
        if self._is_finished:
            return None
        self._waiter = asyncio.get_running_loop().create_future()
        self.stream.allow_next_delivery()
        self._service.wake()
        return await self._waiter

    def fail(self, error: BaseException) -> None:
        self._error = error
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_exception(error)

    @property
    def _is_finished(self) -> bool:
        """Whether the client has half-closed, has no watches, and has been sent the replies to its requests."""
        return self._is_half_closed and not self.stream.watch_count and not self.stream.has_control_responses

    def _deliver(self, responses: list[bytes]) -> None:
        self._drained.set()
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(responses)
