"""Connection management, shared by `Client` and `AsyncClient`.

Each client has one `ConnectionManager`, which chooses how a call is sent. The *session stream* is kvstore's RPC for
batched, exactly-once calls. A `SessionDriver` sends calls on that stream and receives their responses.

Key-value calls, locks and lease grants normally use the session stream. `can_use_stream` has the exceptions, such as a
request that is too large for a batch. If the server does not support the stream, the client permanently falls back to
etcd's standard unary RPCs. All other calls always use the standard RPCs.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol, TypeVar, cast

from kvproto.etcd.rpc_pb2 import TxnRequest, TxnResponse

from kvclient._connection import calls
from kvclient._connection.calls import Call
from kvclient._connection.contention import Contention
from kvclient._connection.context import ClientContext
from kvclient._connection.pool import ConnectionPool
from kvclient._connection.retry import Failure, to_error
from kvclient._connection.session.driver import SessionDriver, StreamUnsupported
from kvclient._connection.session.pending import OVERHEAD_BYTES, STREAM_REQUEST_BYTES_MAX, PendingCall
from kvclient._connection.unary import UnaryCall
from kvclient.errors import ClientClosed, Code, FailedPrecondition, KvError, RequestRejected
from kvclient.model.arguments import Duration
from kvclient.model.results import EndpointStatus
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
)
from kvclient.shared.clock import monotonic, remaining_s
from kvclient.shared.process import objects_to_reset_after_fork, start_task, unpatched_by_gevent

T = TypeVar("T")

INTERRUPTED_WAIT_S = 1.0  # how long to wait for a lease to be revoked after Ctrl-C, a cancellation or `close`

_new_lock = unpatched_by_gevent("_thread", "allocate_lock")


class Dispatcher(Protocol):
    """Runs a client's calls on its event loop.

    `AsyncClient` uses its `ConnectionManager` as the dispatcher. `Client` uses a `BlockingDispatcher`.
    """

    async def run_prepared(self, call: PendingCall, timeout_s: Duration | None) -> Any:
        """Execute a key-value call, on the session stream if possible."""

    async def run_on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Execute a coroutine that uses the connections."""

    def current_caller(self) -> object:
        """Identify the task or thread that is making a call."""


class ConnectionManager:
    """Owns a client's connections, session driver and background tasks.

    The first call *binds* the client to the running event loop. While that loop is open, a call from any other loop is
    refused before it has any effect. After the loop has closed, and in a forked child, the next call binds the client
    again, with new connections.
    """

    def __init__(self, context: ClientContext, *, exactly_once: bool) -> None:
        self.context = context
        self._exactly_once = exactly_once
        self._driver: SessionDriver | None = None
        self._pool: ConnectionPool | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        # One entry for each running `interrupted_by_close` block. The key is a future that completes when the block
        # exits, and the value is a function that interrupts the block.
        self._waits: dict[asyncio.Future[None], Callable[[], None]] = {}
        self._cleanups: dict[asyncio.Task[None], float] = {}  # the tasks that `close` waits for, and until when
        self._is_closing = False  # `close` has begun, but interrupted blocks may still make calls to clean up
        self._closed = False  # no more calls are accepted
        self._binding = _new_lock()  # a lock, because loops in several threads may try to bind the client at once
        self.contended_keys: dict[bytes, Contention] = {}
        self.queue_caches: dict[bytes, Any] = {}  # a `QueueCache` for each lock that the client holds or waits for
        self.shared_lease_requests: Any = None  # a `SharedRequests` while the client renews any lease
        objects_to_reset_after_fork.add(self)

    def reset_after_fork(self) -> object:
        """Forget the connections, the session driver and the tasks, without closing them or doing any other I/O.

        Returns:
            The forgotten objects. A forked child keeps a reference to them, so that their finalizers do not run.
        """
        self._binding = _new_lock()
        return self._unbind()

    def _unbind(self) -> object:
        """Forget everything that belongs to the current event loop, and return the forgotten objects."""
        inherited = (self._pool, self._driver, self._tasks, self._waits, self._cleanups)
        if self._pool is not None:
            self._pool.is_closed = True
        self._pool = None
        self._driver = None
        self._tasks = set()
        self._waits = {}
        self._cleanups = {}
        self.contended_keys = {}
        self.queue_caches = {}
        self.shared_lease_requests = None
        self.context.cluster.id_change_listeners.clear()
        self.context.reseed()
        return inherited

    def pool(self) -> ConnectionPool:
        """Return the connection pool for the running event loop. Raises `ClientClosed` after `close`."""
        if self._closed:
            raise ClientClosed
        pool = self._pool
        if pool is None or pool.loop is not asyncio.get_running_loop():
            self.context.check_process()
            with self._binding:
                self._leave_closed_loop()
                pool = ConnectionPool(self.context)
                self._pool = pool
            if self.context.refresh_interval_s is not None:
                self.spawn(self._refresh_endpoints(self.context.refresh_interval_s))
        return pool

    def check_loop(self) -> None:
        """Raise RuntimeError if the client is bound to another event loop that is still open."""
        pool = self._pool
        if pool is None or pool.loop is asyncio.get_running_loop():
            return
        if not pool.loop.is_closed():
            raise RuntimeError(
                "this AsyncClient is in use on another event loop, so nothing was sent; create an AsyncClient for each "
                "loop, or share a blocking Client between threads"
            )

    def _leave_closed_loop(self) -> None:
        """Unbind the client if its loop has closed. Raise RuntimeError if it is bound to another open loop."""
        self.check_loop()
        if self._pool is not None and self._pool.loop.is_closed():
            self._unbind()  # a closed loop's connections are unusable, like the connections inherited in a fork

    def session_driver(self) -> SessionDriver | None:
        """Return the session driver, or None if calls must be unary. Raises `ClientClosed` after `close`."""
        driver = self._driver
        if driver is None or driver.loop is not asyncio.get_running_loop():
            if self._closed:
                raise ClientClosed
            if not self._exactly_once:
                return None
            driver = SessionDriver(self.context, self.pool())
            self._driver = driver
        return driver if driver.is_supported else None

    def can_use_stream(self, call: PendingCall) -> bool:
        """Return whether `call` should try the session stream. Thread-safe."""
        driver = self._driver
        if not self._exactly_once:
            return False
        if driver is not None and not driver.is_supported:
            return False
        if call.size_bytes > STREAM_REQUEST_BYTES_MAX + OVERHEAD_BYTES:
            return False
        if call.is_read and self.context.is_transient:
            return False
        if call.unary_call is None or call.unary_call.needs_leader:
            return True
        # This call, such as a serializable read, must work without a leader. Opening a session stream needs a leader,
        # so the call uses the stream only if the stream is already open.
        return driver is not None and driver.is_open

    async def run(self, call: Call[T], timeout_s: Duration | None, *, is_idempotent: bool = False) -> T:
        """Execute a key-value call on the session stream if possible, and otherwise with `run_unary`."""
        result: T = await self.run_prepared(PendingCall.from_call(call), timeout_s, is_idempotent=is_idempotent)
        return result

    async def run_prepared(self, call: PendingCall, timeout_s: Duration | None, *, is_idempotent: bool = False) -> Any:
        """Do the same as `run` for a call that is already prepared for the stream."""
        timeout_s = self.context.timeout_or_default(timeout_s)
        driver = self.session_driver()
        if driver is not None and self.can_use_stream(call):
            loop = driver.loop
            call.deadline = loop.time() + timeout_s
            call.future = loop.create_future()
            driver.submit(call)
            try:
                return await call.future
            except asyncio.CancelledError:
                driver.abandon(call)
                raise
            except StreamUnsupported:
                timeout_s = remaining_s(call.deadline, loop.time())
        return await self.run_unary(call.to_unary(), timeout_s, is_idempotent=is_idempotent)

    async def run_on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await `coroutine` directly, because the caller is already on the client's loop."""
        return await coroutine

    def current_caller(self) -> object:
        """Return the current task, and bind the client to that task's event loop.

        `Client.update` calls this before it uses the asyncio locks in `contended_keys`. If those locks were created on
        an earlier event loop, binding the client discards them.
        """
        self.pool()
        return asyncio.current_task()

    async def run_unary(
        self,
        call: Call[T],
        timeout_s: Duration | None,
        *,
        cluster_id: int = 0,
        is_idempotent: bool = False,
        patience_s: float | None = None,
    ) -> T:
        """Execute a call as a unary RPC, with retries where they are safe.

        Args:
            timeout_s: Time for all attempts; None for the client's default.
            cluster_id: The only cluster that may execute the call. With 0, a write is restricted to the cluster that
                the client saw last and a read is unrestricted.
            is_idempotent: For writes only. Retry even after an attempt that may have been applied. Pass True only if it
                is harmless for the earlier attempt to arrive late, even after the client's later calls.
            patience_s: For a call in the background, the longest pause between attempts.

        Raises:
            KvError: If the call fails; `ClusterChanged` if it reaches another cluster.
            StreamUnsupported: If the call has no unary RPC.
        """
        if not call.method:
            raise StreamUnsupported(code=Code.UNIMPLEMENTED, message="", endpoint="")
        if call.grants_leases:
            return await self._run_with_separate_grants(call, timeout_s, is_idempotent=is_idempotent)

        if not cluster_id and not call.is_read:
            cluster_id = self.context.cluster.id
        timeout_s = self.context.timeout_or_default(timeout_s)
        unary = UnaryCall(
            self.pool(), call, timeout_s, cluster_id=cluster_id, is_idempotent=is_idempotent, patience_s=patience_s
        )
        answer = await unary.run()
        return answer.result

    async def grant_lease_once(self, lease_id: int, ttl_s: int, timeout_s: Duration | None) -> int:
        """Do the same as `grant_lease`, but on the session stream if possible.

        Without a session, a copy of the request that arrives after the lease was revoked creates the lease again.
        """

        def parse(response: TxnResponse) -> int:
            (result,) = response.responses
            return result.response_lease_grant.TTL

        timeout_s = self.context.timeout_or_default(timeout_s)
        deadline = monotonic() + timeout_s
        request = TxnRequest(success=[calls.grant_operation(ttl_s, lease_id)])
        try:
            return await self.run(Call("", request, TxnResponse, parse, is_read=False), timeout_s)
        except FailedPrecondition:  # the caller has sent this grant before
            return ttl_s
        except StreamUnsupported:
            return await self.grant_lease(lease_id, ttl_s, remaining_s(deadline, monotonic()))

    async def grant_lease(
        self, lease_id: int, ttl_s: int, timeout_s: Duration | None, *, ends_with_keys: bool = False
    ) -> int:
        """Grant a lease with a fresh client-chosen id and return its TTL in seconds."""
        call = calls.grant_call(ttl_s, lease_id=lease_id, ends_with_keys=ends_with_keys)
        try:
            lease = await self.run_unary(call, timeout_s, is_idempotent=True)
        except FailedPrecondition:  # an earlier attempt created the lease, but its response was lost
            return ttl_s
        return lease.granted_ttl_s

    async def _run_with_separate_grants(self, call: Call[T], timeout_s: Duration | None, *, is_idempotent: bool) -> T:
        """Run a transaction that grants leases, using separate LeaseGrant calls.

        etcd cannot grant a lease inside a transaction. So grant the leases first, then run the transaction, and then
        revoke the leases that are known to be unused.
        """
        deadline = monotonic() + self.context.timeout_or_default(timeout_s)
        request = cast("TxnRequest", call.request)
        success_leases = calls.grants(request.success)
        failure_leases = calls.grants(request.failure)
        leases = success_leases | failure_leases

        def parse(response: TxnResponse) -> tuple[bool, T]:
            return response.succeeded, call.parse(response)

        txn = calls.without_grants_and_counts(request)
        etcd_call = Call(call.method, txn, TxnResponse, parse, is_read=False)

        unused_lease_ids: set[int] = set()
        try:
            for grant in leases.values():
                left_s = remaining_s(deadline, monotonic())
                await self.grant_lease(grant.ID, grant.TTL, left_s, ends_with_keys=grant.ends_with_keys)
            left_s = remaining_s(deadline, monotonic())
            succeeded, result = await self.run_unary(etcd_call, left_s, is_idempotent=is_idempotent)
            used_leases = success_leases if succeeded else failure_leases
            unused_lease_ids = leases.keys() - used_leases.keys()
        except RequestRejected:
            unused_lease_ids = set(leases)
            raise
        finally:
            # Do not revoke the leases of an idempotent call, which may have been sent more than once. Even if the last
            # attempt left a lease unused, an earlier attempt may have attached keys to it.
            if not is_idempotent:
                for lease_id in unused_lease_ids:
                    with suppress(KvError):
                        await self.run_unary(calls.revoke_call(lease_id), remaining_s(deadline, monotonic()))
        return result

    async def fetch_statuses(self, timeout_s: float) -> tuple[EndpointStatus, ...]:
        """Ask every endpoint for its status. A failure becomes the `error` of that endpoint's entry."""

        async def fetch_status(endpoint: str) -> EndpointStatus:
            response = await self.call_endpoint(calls.status(endpoint), endpoint, timeout_s)
            return EndpointStatus(endpoint, to_error(response)) if isinstance(response, Failure) else response

        return tuple(await asyncio.gather(*map(fetch_status, self.context.endpoints)))

    async def call_endpoint(self, call: Call[T], endpoint: str, timeout_s: float) -> T | Failure:
        """Send `call` to one specific endpoint. If the auth token is stale, log in again and retry once."""
        return await UnaryCall(self.pool(), call, timeout_s).run_on(endpoint)

    async def _refresh_endpoints(self, interval_s: float) -> None:
        """Refresh the endpoints until `close`. The read is linearizable, so it never returns a stale member list."""
        # Swallow the cancellation. Otherwise the task would store its traceback, which would keep the connections from
        # being garbage-collected.
        with suppress(asyncio.CancelledError):
            while not self._closed:
                with suppress(KvError):
                    call = calls.members(with_details=False)
                    members = await self.run_unary(call, None, patience_s=BACKGROUND_PATIENCE_S)
                    self.context.update_endpoints(members)
                await asyncio.sleep(interval_s)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that `close` will cancel. Raises `ClientClosed` after `close`."""
        try:
            self.pool()  # binds the client to this loop
        except (ClientClosed, RuntimeError):
            coroutine.close()
            raise
        task = start_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    @property
    def has_background_tasks(self) -> bool:
        """Whether a task from `spawn`, such as a watch or the renewal of a lease, is running and not cancelled."""
        return any(not (task.done() or task.cancelling()) for task in self._tasks)

    def finish_before_close(self, task: "asyncio.Task[None]", within_s: float) -> None:
        """Make `close` wait for `task` to finish. `close` stops waiting `within_s` seconds after this call."""
        self._cleanups[task] = monotonic() + within_s
        task.add_done_callback(self._cleanups.pop)

    def is_running(self, task: "asyncio.Task[None] | None") -> bool:
        """Return whether a task started by `spawn` is still running. Thread-safe.

        A task that was inherited in a fork, or whose loop has closed, does not count as running.
        """
        return task in self._tasks and not task.get_loop().is_closed()

    @asynccontextmanager
    async def interrupted_by_close(self) -> AsyncIterator[None]:
        """Let `close` interrupt the `async with` block, which then raises `ClientClosed`.

        `close` keeps the connections open for up to `INTERRUPTED_WAIT_S` longer, so that the block can clean up.
        """
        if self._is_closing:
            raise ClientClosed
        task = asyncio.current_task()
        ended = self.pool().loop.create_future()

        def interrupt() -> None:
            # If the task is already being cancelled, leave it alone. A second cancellation would interrupt its cleanup.
            if task is not None and not task.cancelling():
                scope.reschedule(0)  # expire the timeout below now, which cancels the block

        try:
            async with asyncio.timeout(None) as scope:
                self._waits[ended] = interrupt
                yield
        except TimeoutError:
            if scope.expired():
                raise ClientClosed from None
            raise
        finally:
            self._waits.pop(ended, None)
            ended.set_result(None)

    async def close(self) -> None:
        """Cancel waits and background tasks, fail pending calls and close all connections."""
        with self._binding:
            self._leave_closed_loop()

        self._is_closing = True
        for interrupt in self._waits.values():
            interrupt()
        try:
            if self._waits:
                await asyncio.wait(self._waits, timeout=INTERRUPTED_WAIT_S)
            for task, deadline in list(self._cleanups.items()):
                await asyncio.wait([task], timeout=deadline - monotonic())
        finally:
            await self._disconnect()

    async def _disconnect(self) -> None:
        self._closed = True
        for task in self._tasks:
            task.cancel()
        while self._tasks:
            await asyncio.wait(self._tasks)

        driver = self._driver
        self._driver = None
        if driver is not None:
            await driver.close()
        if self._pool is not None:
            await self._pool.close()
