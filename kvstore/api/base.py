"""The base class of the API services, with their deadlines and their detection of a missing leader.

The *election grace period* is how long a node without a leader assumes that an ordinary election is under way.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import Final, Protocol, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import ResponseHeader, TxnRequest

from kvstore.api.backend import Backend, Listeners
from kvstore.api.errors import (
    ApiError,
    CannotApply,
    ClusterIdMismatch,
    NoLeader,
    NotProposed,
    TimedOut,
    write_rejection_to_error,
)
from kvstore.api.method import Context, Policy
from kvstore.api.pacing import ReadPacer, run_in_slices
from kvstore.callers import Account, Ticket, write_units
from kvstore.state.auth import INTERNAL_CREDENTIAL, AccessDenied
from kvstore.state.limits import RESPONSE_BYTES_MAX, SMALL_COMMAND_BYTES
from kvstore.state.results import Rejection, Result
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable
from kvstore.state.store import Phase

REQUEST_TIMEOUT_S: Final = 7.0  # etcd's default: five seconds plus two election timeouts
DEADLINE_CHECK_S: Final = 0.02
NO_LEADER_DELAY_S: Final = 0.5  # how long `NoLeaderMonitor` tolerates having no leader, by default

_CLIENT_TIMEOUT_FRACTION: Final = 0.95  # leaves time for the error to reach the client
_BUSY_GRACE_S: Final = 2.0  # how long timeouts stay extended after a slow write, so that waiting calls can finish
_GC_STEP_ROWS: Final = 1000
_GC_RETRY_S: Final = 0.02

T = TypeVar("T")


class Deadlines:
    """Timeouts for many concurrent calls, served by one periodic timer.

    One `asyncio.timeout` per call would cost more than everything else that the API does for a put. In exchange, a
    call may time out up to `DEADLINE_CHECK_S` late.

    `timeout_s` is the server's own limit. It does not apply while `is_busy`, nor for `_BUSY_GRACE_S` afterwards.
    `is_busy` returns whether the node is in the middle of applying a slow write, which delays other calls.
    """

    def __init__(self, timeout_s: float, is_busy: Callable[[], bool] = lambda: False) -> None:
        self._timeout_s = timeout_s
        self._is_busy = is_busy
        self._busy_until = 0.0
        self._deadlines: dict[asyncio.Task[object], tuple[float, float]] = {}  # (usual deadline, deadline while busy)
        self._is_scheduled = False

    async def wait(self, awaitable: Awaitable[T], context: Context) -> T:
        """Await `awaitable` until the server's timeout, or until just before the client's.

        Raises:
            TimedOut: If the deadline passes, unless `awaitable` converts its cancellation to another error.
        """
        loop = asyncio.get_running_loop()
        task = asyncio.current_task(loop)
        assert task is not None, "must be called from a task"
        assert task not in self._deadlines, "deadlines cannot be nested"
        cancelling = task.cancelling()
        now, started_at = loop.time(), time.perf_counter()
        client_deadline = now + context.timeout_s * _CLIENT_TIMEOUT_FRACTION
        self._deadlines[task] = min(now + self._timeout_s, client_deadline), client_deadline
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_later(DEADLINE_CHECK_S, self._cancel_expired, loop)
        try:
            return await awaitable
        except BaseException as error:
            # As in asyncio.timeout, a simultaneous cancellation from outside takes precedence.
            timed_out = task not in self._deadlines and task.uncancel() <= cancelling
            if timed_out and isinstance(error, asyncio.CancelledError):
                raise TimedOut from None
            raise
        finally:
            self._deadlines.pop(task, None)
            context.consensus_s += time.perf_counter() - started_at

    def _cancel_expired(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel expired tasks. `wait` recognizes a timeout by the task's absence from `_deadlines`."""
        now = loop.time()
        if self._is_busy():
            self._busy_until = now + _BUSY_GRACE_S
        is_extended = now < self._busy_until
        expired = [
            task
            for task, (usual, while_busy) in self._deadlines.items()
            if usual <= now and (not is_extended or while_busy <= now)
        ]
        for task in expired:
            del self._deadlines[task]
            task.cancel()
        if self._deadlines:
            loop.call_later(DEADLINE_CHECK_S, self._cancel_expired, loop)
        else:
            self._is_scheduled = False


class NoLeaderMonitor:
    """Detects that the node has had no leader for so long that it is probably partitioned or has lost its quorum.

    Args:
        waits_for_election: Wait for the node's election grace period instead of `NO_LEADER_DELAY_S`.
    """

    def __init__(self, backend: Backend, *, waits_for_election: bool = False) -> None:
        self.is_leaderless = False
        self._waits_for_election = waits_for_election
        self._backend = backend
        self._timer: asyncio.TimerHandle | None = None
        self.listeners = Listeners()  # notified each time `is_leaderless` becomes True
        backend.add_leader_listener(self._on_leadership_change)
        self._on_leadership_change()

    @contextmanager
    def fail_if_leaderless(self) -> Iterator[None]:
        """Interrupt the enclosed wait with `NoLeader` if the node is or becomes leaderless."""
        if self.is_leaderless and self._backend.status().leader is None:
            raise NoLeader
        task = asyncio.current_task()
        assert task is not None, "must be called from a task"
        is_interrupted = False

        def interrupt() -> None:
            nonlocal is_interrupted
            is_interrupted = task.cancel()

        unsubscribe = self.listeners.add(interrupt)
        try:
            yield
        except asyncio.CancelledError:
            if is_interrupted and not task.uncancel():  # a simultaneous cancellation from outside takes precedence
                raise NoLeader from None
            raise
        finally:
            unsubscribe()

    def _on_leadership_change(self) -> None:
        status = self._backend.status()
        if status.leader is not None:
            self.is_leaderless = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
        elif self._timer is None and not self.is_leaderless:
            delay_s = status.election_grace_s if self._waits_for_election else NO_LEADER_DELAY_S
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timeout)

    def _on_timeout(self) -> None:
        self._timer = None
        self.is_leaderless = True
        self.listeners.notify()


class _Response(Protocol):
    @property
    def header(self) -> ResponseHeader: ...

    def ByteSize(self) -> int: ...  # noqa: N802 - protobuf's name


ResponseT = TypeVar("ResponseT", bound=_Response)


class Service:
    """Base class of the API services.

    Args:
        request_timeout_s: The server-side timeout. It is extended while the node applies a slow write.
    """

    def __init__(self, backend: Backend, *, request_timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self._backend = backend
        self._with_deadline = Deadlines(request_timeout_s, lambda: backend.store_maintainer.phase is Phase.IN_SLOT).wait
        self.pacer = ReadPacer()
        self._abandoned: set[asyncio.Task[None]] = set()  # see `leave_window_when_applied`

    @cached_property
    def _no_leader_monitor(self) -> NoLeaderMonitor:
        """The monitor that ends the streams that were opened with etcd's require-leader option."""
        return NoLeaderMonitor(self._backend, waits_for_election=True)

    async def _check_leader_and_cluster_id(self, context: Context) -> None:
        """Check that there is a leader and that the cluster id matches, if the call's gRPC metadata asks for that."""
        if context.requires_leader and self._backend.status().leader is None:
            await self._wait_for_election(context)
        if expected := context.cluster_id:
            self._check_cluster_id(expected)

    def _check_cluster_id(self, expected: int) -> None:
        actual = self._backend.header_fields().cluster_id
        if expected != actual:
            raise ClusterIdMismatch(expected=expected, actual=actual)

    async def _wait_for_election(self, context: Context) -> None:
        """Wait for a leader during the election grace period, leaving the client half its time to try another node.

        Raises:
            NoLeader: If there is still none.
        """
        wait_s = min(self._backend.status().election_grace_s, context.timeout_s / 2)
        if context.fails_fast or wait_s <= 0:  # a client can ask not to wait, with "kvstore-fail-fast" metadata
            raise NoLeader
        started_at = time.perf_counter()
        changed = asyncio.Event()
        stop_watching = self._backend.add_leader_listener(changed.set)
        try:
            async with asyncio.timeout(wait_s):
                while self._backend.status().leader is None:
                    changed.clear()
                    await changed.wait()
        except TimeoutError:
            raise NoLeader from None
        finally:
            # The slow-request log reports this time as spent waiting for consensus.
            context.consensus_s += time.perf_counter() - started_at
            stop_watching()

    async def _write(
        self, entry: Entry, response_class: type[ResponseT], context: Context, *, read_units: int = 0
    ) -> ResponseT:
        (response,) = await self._with_deadline(self._write_all([entry], 1, context, read_units), context)
        if isinstance(response, Rejection):
            raise write_rejection_to_error(response)
        assert isinstance(response, response_class), f"expected {response_class}, got {type(response)}"
        return self._fill_header(response)

    async def _write_all(
        self, entries: Sequence[Entry], requests: int, context: Context, read_units: int = 0
    ) -> Sequence[Result]:
        """Pass the validated entries of `requests` unary calls through the write window, and replicate them."""
        if context.credential:
            for entry in entries:
                entry.credential = context.credential
        account = context.account
        try:
            ticket = await self.enter_window(entries, account, write_units(requests, context.request_bytes), read_units)
        except asyncio.CancelledError:
            raise (NoLeader if self._backend.status().leader is None else NotProposed) from None
        try:
            results = await self._backend.write_all(entries)
        except asyncio.CancelledError:  # the backend raises another error if the write is certain not to be proposed
            self.leave_window_when_applied([ticket], context)
            raise
        except BaseException:
            account.scheduler.writes.leave(ticket, is_applied=False)
            raise
        account.scheduler.writes.leave(ticket, is_applied=True)
        return results

    async def enter_window(
        self, entries: Sequence[Entry], account: Account, request_units: int, read_units: int
    ) -> Ticket:
        """Wait for a place in the write window and for the memory of the responses, and reserve both.

        Once a write is in the log, its response will be built whether or not there is room for it.

        Args:
            request_units: What the requests count towards the window.
            read_units: What their scans and reads count, if that was measured and is not little.

        Raises:
            CannotApply: If this node could not answer the writes.
        """
        if self._backend.cannot_apply:
            raise CannotApply(self._backend.cannot_apply)
        window, units = account.scheduler.writes, request_units + read_units
        ticket = window.try_enter(account, units)
        if ticket is not None and not read_units and not account.scheduler.is_under_pressure:
            return ticket
        while True:
            ticket = ticket or window.try_enter(account, units) or await window.wait(account, units)
            # The values may have grown while the writes were waiting.
            response_bytes = max(read_units * BYTES_PER_WORK_UNIT, self._cheap_read_bytes(entries))
            if response_bytes <= request_units * BYTES_PER_WORK_UNIT:  # serving them frees as much as it takes
                return ticket
            can_respond = (
                account.can_build_large_response if response_bytes > SMALL_COMMAND_BYTES else account.can_build_response
            )
            if can_respond():
                ticket.reserve(min(response_bytes, RESPONSE_BYTES_MAX))
                return ticket
            window.leave(ticket, is_applied=False)  # or the caller's other connections would wait too
            ticket = None
            await account.wait_until(can_respond)

    def _cheap_read_bytes(self, entries: Sequence[Entry]) -> int:
        """Return the size of the values that `entries` read, as far as that is known without a dry run."""
        commands = [getattr(entry, entry.WhichOneof("command") or "") for entry in entries]
        return sum(filter(None, map(self._backend.store.cheap_read_bytes, commands)))

    def leave_window_when_applied(self, tickets: list[Ticket], context: Context) -> None:
        """Keep counting writes that nobody waits for, or cancelling them would let a caller fill the log.

        Their results are not reported any more, so an empty transaction follows them. A node's writes enter the log in
        order, and abandoned ones are not resent: once it is applied here, each has been applied or never will be.
        """

        async def wait() -> None:
            with suppress(ApiError):
                await self._backend.write_all([Entry(txn=TxnRequest(), credential=INTERNAL_CREDENTIAL)])

        def cancel(_stopping: object) -> None:
            task.cancel()

        def leave(_task: object) -> None:
            self._abandoned.remove(task)
            if context.stopping is not None:
                context.stopping.remove_done_callback(cancel)
            for ticket in tickets:
                context.account.scheduler.writes.leave(ticket, is_applied=False)

        if tickets and not context.account.is_exempt:
            self._abandoned.add(task := asyncio.create_task(wait()))
            task.add_done_callback(leave)
            if context.stopping is not None:
                context.stopping.add_done_callback(cancel)

    async def authorize(self, request: Message, context: Context) -> None:
        """Check the caller's permissions for the keys and leases of a request (Permission first).

        Call this before anything that depends on stored data or that others could notice. Only validation, which looks
        at nothing but the request, may come earlier.

        Raises:
            ApiError: If access is denied, or this node cannot catch up to make sure of that.
        """
        auth = self._backend.store.auth
        if auth.is_enabled and not auth.permits(context.credential, request):
            await self._authorize_or_catch_up_and_retry(
                lambda: self._backend.store.authorize_in_steps(context.credential, request), context
            )

    async def _authorize_or_catch_up_and_retry(
        self, check: Callable[[], Resumable[None] | None], context: Context
    ) -> None:
        """Run an authorization check. If it fails, catch up with the leader and retry, as the permission may be new.

        Raises:
            ApiError: If access is denied, or catching up fails.
        """
        for is_last_attempt in (False, True):
            try:
                if (steps := check()) is not None:
                    await run_in_slices(steps, context.account)
                return
            except AccessDenied as error:
                if is_last_attempt:
                    raise
                denial = error.message
            try:
                await self._catch_up(context)
            except BaseException:
                context.audit_denial(denial)  # or a client could avoid the record by hanging up
                raise

    async def _catch_up(self, context: Context) -> None:
        """Wait for a read index on behalf of a request that has had no effect so far, as the errors tell its client."""
        await self._check_leader_and_cluster_id(context)
        try:
            await self._with_deadline(self._backend.wait_for_read_index(), context)
        except TimedOut:
            raise (NoLeader if self._backend.status().leader is None else NotProposed) from None

    def may_read_stale(self, context: Context) -> bool:
        """Return whether a serializable read may skip `wait_for_read_index`.

        A crash can leave the state older than one that this node has served, so after each start, reads wait until
        it has caught up once, as in etcd. The node's own probes need not, since they return no data.
        """
        return self._backend.has_caught_up or context.credential == INTERNAL_CREDENTIAL

    async def wait_for_read_index(self, context: Context) -> None:
        """Wait until a local read is linearizable, and authorize the call against that state (Default deny).

        The check at the call's arrival is not enough: it saw a state that may lack an acknowledged revocation.

        Raises:
            ApiError: At the call's deadline, or if the caller no longer satisfies the method's policy.
        """
        await self._with_deadline(self._backend.wait_for_read_index(), context)
        self._check_policy(context)

    def _check_policy(self, context: Context) -> None:
        """Raise `ApiError` unless the local state still lets the caller use the method."""
        if context.policy is Policy.ROOT:
            self._backend.store.auth.check_root(context.credential)
        elif context.policy is not Policy.PUBLIC:
            self._backend.store.auth.permissions(context.credential)  # raises without a valid login

    async def _delete_compacted_rows(self, context: Context, *, and_vacuum: bool = False) -> None:
        """Delete all compacted rows, yielding to other requests and waiting for the reads that need those rows."""
        store = self._backend.store_maintainer

        def try_to_delete_all() -> Resumable[bool]:
            while store.collect_garbage(rows_max=_GC_STEP_ROWS) or (and_vacuum and store.vacuum()):
                if store.is_garbage_collection_blocked:
                    return False
                yield _GC_STEP_ROWS
            return True

        while not await run_in_slices(try_to_delete_all(), context.account):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(_GC_RETRY_S)

    async def _build_response(self, build: Callable[[], ResponseT], context: Context) -> ResponseT:
        """Return the result of `build` with a header. If it is large and there is no room, wait and build it again."""

        def steps() -> Resumable[ResponseT]:
            self._check_policy(context)
            response = build()
            response.header.CopyFrom(self._header())
            yield response.ByteSize() // BYTES_PER_WORK_UNIT
            return response

        return await self.pacer.run(steps, context.account)

    def _header(self) -> ResponseHeader:
        return ResponseHeader(revision=self._backend.store.revision, **self._backend.header_fields()._asdict())

    def _fill_header(self, response: ResponseT) -> ResponseT:
        """Add the node's fields to the top-level header. As in etcd, nested headers carry only a revision."""
        header = response.header
        header.cluster_id, header.member_id, header.raft_term = self._backend.header_fields()
        return response
