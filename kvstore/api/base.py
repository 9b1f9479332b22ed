"""Shared machinery of the API services: call context, deadlines, no-leader detection and pacing of long reads.

`Work` is a pausable generator that yields its cost in units of about one small row write. A slot is a position in the
replicated log.

A *read barrier* waits until the local state has reached the leader's read index. The *election grace period* is how
long a node without a leader assumes that an ordinary election is under way.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import accumulate
from typing import Final, NamedTuple, Protocol, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import RequestOp, ResponseHeader, TxnRequest
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.errors import ApiError, ClusterIdMismatch, NoLeader, TimedOut, write_error
from kvstore.paxos.types import CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS
from kvstore.state.auth import ANONYMOUS
from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.limits import TXN_OPERATIONS_MAX
from kvstore.state.results import Rejection, Result
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, WORK_PER_ITERATION, Work
from kvstore.state.txn import txn_may_be_expensive

REQUEST_TIMEOUT_S: Final = 7.0  # etcd's default: five seconds plus two election timeouts
DEADLINE_CHECK_S: Final = 0.02
NO_LEADER_DELAY_S: Final = 0.5  # how long `NoLeaderMonitor` tolerates having no leader, by default

_CLIENT_TIMEOUT_FRACTION: Final = 0.95  # leaves time for the error to reach the client
_BUSY_GRACE_S: Final = 2.0  # time for the calls that queued behind a long apply to complete after it
_SMALL_READ_UNITS: Final = (64 << 10) // BYTES_PER_WORK_UNIT  # a read up to this size is never restarted
_SHARED_READ_UNITS: Final = (64 << 20) // BYTES_PER_WORK_UNIT  # the memory allowance of all unfinished reads
_UNPACED_UNITS: Final = 64  # a read this cheap, like any ordinary request, does not count towards WORK_PER_ITERATION
_YIELD_PASSES: Final = 16  # a pass is one iteration of the event loop
_YIELD_MAX_S: Final = 0.05
_GC_STEP_ROWS: Final = 1000

T = TypeVar("T")


class Caller(NamedTuple):
    """What a connection tells about its client."""

    address: str = ""  # host:port
    common_name: str = ""  # from a verified client certificate
    is_peer: bool = False  # the certificate is that of a node


@dataclass(slots=True)
class Context:
    """Per-call information that the frontend passes to a handler.

    Attributes:
        timeout_s: The client's timeout.
        metadata: gRPC metadata, with lower-case keys.
        stopping: Completes when the server begins to shut down.
        can_buffer_response: Returns False while too many unsent responses are buffered to build another large one.
        caller: The client's address and certificate.
        credential: The number that stands for the authenticated user (see `kvstore.state.auth`).
        user: That user's name, for the audit log.
        audit_denial: Records a denial that does not end its stream in the audit log. Takes the error message.
        consensus_s: How long the call has waited for replication or for the leader, for the slow-request log.
    """

    timeout_s: float = math.inf
    metadata: Iterable[tuple[str, str | bytes]] = ()
    stopping: "asyncio.Future[None] | None" = None
    can_buffer_response: Callable[[], bool] = lambda: True
    caller: Caller = Caller()  # noqa: RUF009 - immutable
    credential: int = ANONYMOUS
    user: str = ""
    audit_denial: Callable[[str], None] = lambda _message: None
    consensus_s: float = 0.0

    @property
    def cluster_id(self) -> int:
        """The cluster that the client restricts this call to, or 0 for any.

        Raises:
            ApiError: If the metadata value is not hexadecimal.
        """
        for key, value in self.metadata:
            if key == "kvstore-cluster-id":
                try:
                    return int(value, 16)
                except ValueError:
                    text = f"kvstore: metadata {key} must be hexadecimal, got {value[:32]!r}"
                    raise ApiError(Code.INVALID_ARGUMENT, text) from None
        return 0

    @property
    def requires_leader(self) -> bool:
        """Whether the client wants an error if no leader gets elected. As in etcd, the first value counts."""
        for key, value in self.metadata:
            if key == "hasleader":
                return value == "true"
        return False

    @property
    def fails_fast(self) -> bool:
        """Whether a client that requires a leader would rather try another node than wait for an election."""
        return ("kvstore-fail-fast", "true") in self.metadata


class Deadlines:
    """Timeouts for many concurrent calls, served by one periodic timer.

    One `asyncio.timeout` per call would cost more than everything else that the API does for a put. In exchange, a
    call may time out up to `DEADLINE_CHECK_S` late.
    """

    def __init__(self, is_busy: Callable[[], bool] = lambda: False) -> None:
        self._is_busy = is_busy
        self._busy_until = 0.0
        self._deadlines: dict[asyncio.Task[object], tuple[float, float]] = {}
        self._is_scheduled = False

    async def wait(self, awaitable: Awaitable[T], timeout_s: float, *, busy_timeout_s: float = 0.0) -> T:
        """Await `awaitable` for at most `timeout_s`, or `busy_timeout_s` while `is_busy` is or has just been true.

        Returns:
            The result of `awaitable`.

        Raises:
            TimeoutError: If the deadline passes, unless `awaitable` converts its cancellation to another error.
        """
        loop = asyncio.get_running_loop()
        task = asyncio.current_task(loop)
        assert task is not None, "must be called from a task"
        assert task not in self._deadlines, "deadlines cannot be nested"
        cancelling = task.cancelling()
        now = loop.time()
        self._deadlines[task] = now + timeout_s, now + busy_timeout_s
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_later(DEADLINE_CHECK_S, self._cancel_expired, loop)
        try:
            return await awaitable
        except BaseException as error:
            # As in asyncio.timeout, a simultaneous cancellation from outside takes precedence.
            timed_out = task not in self._deadlines and task.uncancel() <= cancelling
            if timed_out and isinstance(error, asyncio.CancelledError):
                raise TimeoutError from None
            raise
        finally:
            self._deadlines.pop(task, None)

    def _cancel_expired(self, loop: asyncio.AbstractEventLoop) -> None:
        """Cancel expired tasks. `wait` recognizes a timeout by the task's absence from `_deadlines`."""
        now = loop.time()
        if self._is_busy():
            self._busy_until = now + _BUSY_GRACE_S
        extended = now < self._busy_until
        for task in [
            task for task, deadlines in self._deadlines.items() if (max(deadlines) if extended else deadlines[0]) <= now
        ]:
            del self._deadlines[task]
            task.cancel()
        if self._deadlines:
            loop.call_later(DEADLINE_CHECK_S, self._cancel_expired, loop)
        else:
            self._is_scheduled = False


class NoLeaderMonitor:
    """Detects that the node has had no leader for so long that it is probably partitioned or has lost its quorum.

    Args:
        backend: The node to monitor.
        waits_for_election: Wait for the node's election grace period instead of `NO_LEADER_DELAY_S`.
    """

    def __init__(self, backend: Backend, *, waits_for_election: bool = False) -> None:
        self.is_leaderless = False
        self._waits_for_election = waits_for_election
        self._backend = backend
        self._timer: asyncio.TimerHandle | None = None
        self._subscribers: dict[object, Callable[[], object]] = {}
        backend.add_leader_listener(self._on_leadership_change)
        self._on_leadership_change()

    def subscribe(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Call `callback` each time `is_leaderless` becomes True. Return a function that unsubscribes."""
        key = object()
        self._subscribers[key] = callback
        return lambda: self._subscribers.pop(key, None)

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
        for callback in list(self._subscribers.values()):
            callback()


class _Response(Protocol):
    @property
    def header(self) -> ResponseHeader: ...


ResponseT = TypeVar("ResponseT", bound=_Response)


class _ReadMemoryFull(Exception):
    """Unfinished reads hold too much memory for this one to continue."""


async def yield_to_requests() -> None:
    """Let the event loop run several passes between two slices of long work.

    A request needs about a dozen passes to get from its socket to its response. With one pass per slice, a lease
    renewal would wait for a dozen slices on every node that it visits.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _YIELD_MAX_S
    for _ in range(_YIELD_PASSES):
        await asyncio.sleep(0)
        if loop.time() >= deadline:
            return


def _is_cheap(dry_run: Work[None]) -> bool:
    """Return whether a dry run ends almost immediately and without exceeding a limit."""
    with closing(dry_run), suppress(RequestRejected):
        try:
            return all(total <= _UNPACED_UNITS for total in accumulate(dry_run))
        except LimitExceeded:
            return False
    return True


class Service:
    """Base class of the API services.

    Args:
        backend: The node that executes requests.
        request_timeout_s: The server-side timeout. It is extended while the node applies a long command.
    """

    def __init__(self, backend: Backend, *, request_timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self._backend = backend
        self._request_timeout_s = request_timeout_s
        self._deadlines = Deadlines(is_busy=lambda: backend.store.is_slot_partly_applied)
        self._work_done = 0
        self._shared_read_units = 0
        self._has_large_read = False
        self._large_read_queue = asyncio.Lock()
        self._work_queue = asyncio.Lock()
        self._no_leader: NoLeaderMonitor | None = None

    async def _enforce_metadata(self, context: Context) -> None:
        """Enforce the require-leader and cluster id metadata. Handlers call this before validating the request."""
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
        if context.fails_fast or wait_s <= 0:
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
            context.consensus_s += time.perf_counter() - started_at
            stop_watching()

    async def _write(self, entry: Entry, response_class: type[ResponseT], context: Context) -> ResponseT:
        (response,) = await self._write_all([entry], context)
        if isinstance(response, Rejection):
            raise write_error(response)
        assert isinstance(response, response_class), f"expected {response_class}, got {type(response)}"
        return self._fill_header(response)

    def replicated_txn_operations_max(self) -> int:
        """Return the value for `Entry.txn_operations_max`: this node's limit, once every member can read that field."""
        limit = self._backend.limits.txn_operations_max
        if (
            limit == TXN_OPERATIONS_MAX
            or self._backend.configuration().version < CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS
        ):
            return 0  # stands for the default limit
        return limit

    async def _write_all(self, entries: Sequence[Entry], context: Context) -> Sequence[Result]:
        """Replicate validated entries under one deadline. Every unary write takes this path."""
        if context.credential:
            for entry in entries:
                entry.credential = context.credential
        return await self._with_deadline(self._backend.write_all(entries), context)

    async def reject_if_too_expensive(self, entry: Entry, context: Context) -> None:
        """Dry-run a validated write before proposing it: finding it too expensive during apply delays later writes.

        The state machine still enforces the limits, and reports every other kind of rejection.

        Raises:
            LimitExceeded: If the write exceeds a limit on up-to-date state.
            ApiError: If the read barrier fails.
        """
        if entry.HasField("txn"):
            request = entry.txn
        elif entry.delete_range.prev_kv:
            request = TxnRequest(success=[RequestOp(request_delete_range=entry.delete_range)])
        else:
            return
        store = self._backend.store

        def dry_run() -> Work[None]:
            # Permissions come first: a dry run evaluates the comparisons, so its duration reveals values.
            return self.authorized_read(request, store.dry_run_txn_in_steps(request), context)

        if not txn_may_be_expensive(request) or _is_cheap(dry_run()):
            return
        await self.wait_for_read_index(context)
        try:
            await self._read(dry_run)
        except LimitExceeded:
            raise
        except RequestRejected:
            pass

    def authorized_read(self, request: Message, read: Work[T], context: Context) -> Work[T]:
        """Run `read` if the state at which it starts permits the caller's `request`, or raise `AccessDenied`."""
        self._backend.store.auth.check(context.credential, request)
        return (yield from read)

    async def _authorize(self, check: Callable[[], Work[None] | None], context: Context) -> None:
        """Run an authorization check, and again after catching up if it fails: this node may have missed a grant.

        Raises:
            ApiError: If access is denied, or catching up fails.
        """  # noqa: DOC501 - ruff takes the factory function for an exception class
        for is_final in (False, True):
            try:
                if (steps := check()) is not None:
                    await self._run(steps)
                return
            except RequestRejected as error:
                if is_final or self._backend.status().leader is None:
                    raise ApiError.from_rejection(error) from None
            await self.wait_for_read_index(context)

    async def wait_for_read_index(self, context: Context) -> None:
        """Wait until a local read is linearizable, or raise `ApiError` at the call's deadline."""
        await self._with_deadline(self._backend.wait_for_read_index(), context)

    async def _with_deadline(self, awaitable: Awaitable[T], context: Context) -> T:
        """Await `awaitable`, raising `TimedOut` at the server's timeout or just before the client's."""
        client_s = context.timeout_s * _CLIENT_TIMEOUT_FRACTION
        started_at = time.perf_counter()
        try:
            return await self._deadlines.wait(
                awaitable, min(client_s, self._request_timeout_s), busy_timeout_s=client_s
            )
        except TimeoutError:
            raise TimedOut from None
        finally:
            context.consensus_s += time.perf_counter() - started_at

    async def _with_leader(self, awaitable: Awaitable[T], context: Context) -> T:
        """Await `awaitable` without a deadline. Raise `NoLeader` if the client requires a leader and it is lost."""
        if not context.requires_leader:
            return await awaitable
        task = asyncio.ensure_future(awaitable)
        has_leader = True

        def cancel() -> None:
            nonlocal has_leader
            has_leader = False
            task.cancel()

        unsubscribe = self._on_no_leader(cancel)
        try:
            return await task
        except asyncio.CancelledError:
            if has_leader:
                raise
            raise NoLeader from None
        finally:
            unsubscribe()

    def _on_no_leader(self, callback: Callable[[], None]) -> Callable[[], object]:
        if self._no_leader is None:
            self._no_leader = NoLeaderMonitor(self._backend, waits_for_election=True)
        return self._no_leader.subscribe(callback)

    async def _read(self, start: Callable[[], Work[T]]) -> T:
        """Run a read whose response may be large, with a bound on the memory of all such reads.

        Unfinished reads share an allowance. The first one to outgrow it carries on. Any other discards its partial
        response and queues to start again, so at most two large responses are being built at a time.

        Returns:
            The result of the attempt that finished.
        """
        with suppress(_ReadMemoryFull):
            return await self._run(self._within_allowance(start()))
        async with self._large_read_queue:
            return await self._run(start())

    def _within_allowance(self, work: Work[T]) -> Work[T]:
        """Pass `work` through. The units that it has spent are an upper bound on the memory that it holds."""
        units = 0
        try:
            while True:
                cost = next(work)
                units += cost
                self._shared_read_units += cost
                if units > _SMALL_READ_UNITS and self._shared_read_units > _SHARED_READ_UNITS:
                    break
                yield cost
        except StopIteration as done:
            result: T = done.value
            return result
        finally:
            self._shared_read_units -= units
        self._work_done += cost
        if self._has_large_read:
            raise _ReadMemoryFull
        self._has_large_read = True
        try:
            return (yield from work)
        finally:
            self._has_large_read = False

    async def _run(self, work: Work[T]) -> T:
        """Run a resumable read to its end.

        All reads of this service share one budget per event loop iteration and queue once it is spent, so the
        length of an iteration does not depend on how many run at once.

        Returns:
            The value that `work` returns.
        """
        total = 0
        with closing(work):
            try:
                while True:
                    if self._work_done >= WORK_PER_ITERATION:
                        async with self._work_queue:
                            if self._work_done >= WORK_PER_ITERATION:
                                await yield_to_requests()
                                self._work_done = 0
                    cost = next(work)
                    total += cost
                    if total > _UNPACED_UNITS:
                        self._work_done += cost
            except StopIteration as done:
                result: T = done.value
                return result

    async def _wait_for_slot_boundary(self) -> None:
        """Wait until no slot is partly applied."""
        while self._backend.store.is_slot_partly_applied:  # noqa: ASYNC110  the next slot may start one event loop pass later
            await asyncio.sleep(0)

    async def _collect_garbage(self) -> None:
        """Delete all compacted rows, yielding to other requests between steps."""

        def steps() -> Work[None]:
            while self._backend.store.collect_garbage(rows_max=_GC_STEP_ROWS):
                yield _GC_STEP_ROWS

        await self._run(steps())

    def _fill_header(self, response: ResponseT) -> ResponseT:
        """Add the node's fields to the top-level header. As in etcd, nested headers carry only a revision."""
        header = response.header
        header.cluster_id, header.member_id, header.raft_term = self._backend.header_fields()
        return response
