"""The accounts that record each connection's time and memory, and the two classes that share those fairly.

A node has one `Scheduler`, which shares the time, and one `MemoryLimit`, which shares the memory. Each connection opens
an `Account`, through which it runs its work and declares its memory. `kvstore.callers` explains slices, turns and
pauses.

Accounts are the leaves of a tree. The inner nodes of the tree are `Group`s, such as all the connections of one user. A
*branch* is either an account or a group. Until a connection logs in, it belongs to its port's *anonymous pool*, a group
with a memory limit of its own.

**Time.** Waiting slices are ordered by start-time fair queueing (Goyal, Vin and Cheng, 1996), which needs no estimate
of a slice's length. Each branch has a *tag*, a number that grows by the time that the branch's slices took. The branch
with the lowest tag goes next. For example, if Alice's slices take 4 ms and Bob's take 1 ms, Bob runs four slices for
each of Alice's.

A group's *clock* is the tag that a child of the group would have if it had used exactly its fair share. If a child uses
less, its tag falls behind the clock, and the difference is the child's *credit*. However long a child has been idle, it
is given at most `SLICE_S` of credit.

**Memory.** Work that needs memory waits until a predicate such as `Account.can_read_input` is true.
`kvstore.callers.thresholds` lists the predicates and their thresholds.
"""

import asyncio
import heapq
import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context
from functools import partial
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from kvstore.callers.memory import MemoryGauge, ProcessMemory
from kvstore.callers.thresholds import (
    CLOSE_AT_ONCE,
    FAIR_SHARES,
    FLOOR,
    FULL,
    IN_TRANSIT,
    INPUT,
    OVERCOMMIT,
    PARSING,
    PRESSURE,
    RESERVE,
    RESPONSES,
    UNREAD_RESPONSES,
    WINDOW_UPDATES,
)
from kvstore.callers.write_window import WriteWindow

logger = logging.getLogger(__name__)

MEMORY_BYTES_MAX: Final = 512 << 20
"""The default of `--max-client-memory-bytes`."""
TURN_S: Final = 0.025
"""The length of a turn: how long the slices of all callers together may occupy the event loop before a pause.

If the slices have not run for a while, because the node was idle or waited for the disk, a turn can last twice as long.
"""
SLICE_S: Final = 0.005
"""How long a slice may run before it should yield to the event loop."""
TASK_BYTES: Final = 6 << 10
"""The approximate memory of a task that serves one call, including its stack frames, futures and context."""

# After each turn, the callers' work pauses so that consensus can run. This is the normal length of that pause, in
# passes of the asyncio event loop. One iteration of the node loop takes several passes.
_PAUSE_PASSES: Final = 8
_IDLE_CALLERS_MAX: Final = 256  # how many callers without a connection keep their usage totals
# This period has two uses. A caller that was delayed is reported as slowed for this long (`CallerUsage.is_slowed`). And
# when memory is short, a connection that has made no progress for this long can be closed. (The time allowed to the
# connection shrinks if the shortage is severe.)
_RECENT_S: Final = 5.0

T = TypeVar("T")
Kind: TypeAlias = Literal["user", "host", "anonymous", "node"]
_Slice: TypeAlias = Callable[[], object]


class CallerUsage(NamedTuple):
    """The time and memory that one caller has used.

    The connections of a port that have not logged in count together as one caller, of the kind `anonymous`.
    """

    name: str
    kind: Kind
    connections: int
    used_s: float
    waited_s: float  # time during which the caller had a slice or a write waiting
    held_bytes: int
    cut_offs: int  # how many of its connections were closed to free memory
    # Whether the caller was recently delayed. Any wait for memory counts. A wait for a turn or for the write window
    # counts only if it lasted longer than `TURN_S`, and the caller had already used up its share of time.
    is_slowed: bool


class _Branch:
    """A node of the tree: an account, or a group of accounts."""

    def __init__(self, parent: "Group | None") -> None:
        self.parent = parent
        self.used_s = 0.0
        self.held_bytes = 0
        self.tag = 0.0 if parent is None else parent.clock
        self.queued_in: Group | None = None  # the group in whose queue this branch waits, if any


class Group(_Branch):
    """The whole node, a caller, an anonymous pool, or a host within such a pool."""

    def __init__(self, parent: "Group | None", kind: Kind, name: str) -> None:
        super().__init__(parent)
        self.kind = kind
        self.name = name
        self.memory_max = math.inf  # in bytes; only the root and the anonymous pools have a limit
        # The children, oldest first. The dict key of an account is the account itself, and the dict key of a group is
        # (kind, name).
        self.children: dict[object, Account | Group] = {}
        self.connections = 0
        self.cut_offs = 0  # connections that were closed to free memory
        self.clock = 0.0

        self.waited_s = 0.0
        self.waiting_since = 0.0  # when `queue` last went from empty to not empty
        self.waited_until = 0.0  # the end of the last wait that `waited_s` includes
        self.slowed_at = -math.inf  # when this caller was last delayed, for `CallerUsage.is_slowed`

        # The account for work that serves several connections at once; see `Scheduler.shared_account`.
        self.shared: Account | None = None
        # A heap of (tag, arrival number, child) for the children that may have a slice waiting.
        self.queue: list[tuple[float, int, Account | Group]] = []

    def next_slice(self, now: float) -> _Slice | None:
        """Take the next slice of the waiting child with the lowest tag, or return None if no slice is waiting."""
        queue = self.queue
        while queue:
            tag, order, child = queue[0]
            if child.queued_in is not self:  # the child has moved to another caller
                heapq.heappop(queue)
                continue
            if tag < child.tag:  # the child was charged after it was queued
                heapq.heapreplace(queue, (child.tag, order, child))
                continue

            work = child.next_slice(now)
            if work is not None:
                self.clock = max(self.clock, tag)
                self.note_wait(self.waiting_since, now)
                return work
            heapq.heappop(queue)
            child.queued_in = None
        return None

    def note_wait(self, since: float, now: float) -> None:
        """Record that a slice or a write waited from `since` until `now`. Waits that overlap count once."""
        self.waited_s += now - max(since, self.waited_until)
        self.waited_until = now
        has_used_its_share = self.parent is not None and self.tag >= self.parent.clock
        if has_used_its_share and now - since > TURN_S:
            self.slowed_at = now

    def pick_victim(self) -> "Account":
        """Choose a connection to close, from the caller or host that holds the most memory.

        Among the connections of that caller or host, consider those that hold at least half as much memory as the
        largest one, and choose the oldest.

        Always choosing the largest connection would be unfair to new clients. A connection that is logging in holds
        slightly more memory than an idle one, so a flood of idle connections would get every login closed.
        """
        largest = max(self.children.values(), key=lambda child: child.held_bytes)
        if isinstance(largest, Account):
            largest = next(child for child in self.children.values() if 2 * child.held_bytes >= largest.held_bytes)
        return largest.pick_victim() if isinstance(largest, Group) else largest


class Account(_Branch):
    """The time and memory of one connection. `Scheduler.open` creates it.

    Attributes:
        caller: The user, host or anonymous pool that is charged.
        pool: The anonymous pool in which the connection started, and to which `log_out` returns it.
        is_anonymous: Whether the connection is in an anonymous pool.
        is_exempt: Whether the connection is neither charged nor made to wait. A peer's connection is exempt.
        unsent_bytes: The part of `held_bytes` that consists of responses that the client has yet to read.
        reserved_bytes: The part of `held_bytes` that is reserved for uploads. When a large request has partly arrived,
            memory is reserved for its remaining bytes.
        waiting: The slices that wait for a turn, oldest first.
        may_move_until: The event loop time until which a stopping node may ask this client to move to another node. If
            the client moved any later, the lease that it last renewed might expire during the move.
    """

    def __init__(self, scheduler: "Scheduler", host: str, on_cut_off: Callable[[str], None]) -> None:
        super().__init__(None)
        self.scheduler = scheduler
        self._memory = scheduler.memory
        self.host = host
        self.caller = scheduler.root
        self.pool: Group | None = None
        self.is_anonymous = False
        self.is_exempt = False
        self.is_closed = False
        self.unsent_bytes = 0
        self.reserved_bytes = 0
        self.on_cut_off = on_cut_off
        self.waiting: deque[_Slice] = deque()
        self.may_move_until = math.inf
        self._loop: asyncio.AbstractEventLoop | None = None
        self._path: tuple[Group, ...] = ()  # from the parent to the root

    def log_in(self, user: str) -> None:
        """Charge `user` from now on. If `user` is empty because authentication is off, charge the host."""
        kind: Kind = "user" if user else "host"
        name = user or self.host
        is_logged_in = self.caller.kind == kind and self.caller.name == name
        if not self.is_exempt and not is_logged_in:
            self.move_to(self.scheduler.group(self.scheduler.root, kind, name))

    def log_out(self) -> None:
        """Return to the anonymous pool."""
        if self.pool is not None:
            self.move_to(self.scheduler.group(self.pool, "host", self.host))
            self._memory.trim_pool(self.pool)

    def exempt(self) -> None:
        """Stop charging and delaying this connection."""
        self.close()
        self.is_exempt = True
        self.is_anonymous = False
        while self.waiting:
            asyncio.get_running_loop().call_soon(self.waiting.popleft())

    def close(self) -> None:
        """Stop counting the account's memory.

        The account's unfinished tasks are not cancelled, and their slices are still scheduled in turns.
        """
        if not self.is_closed:
            self._leave()
            self._memory.awaited_since.pop(self, None)
            self.is_closed = True
            self.held_bytes = 0
            # Drop the callback. It refers to the connection, which refers to this account, and that reference cycle
            # would keep the connection alive.
            self.on_cut_off = lambda _reason: None

    def move_to(self, group: Group) -> None:
        """Make the account a child of `group`, together with its memory and its waiting slices."""
        if self.is_closed:
            return
        self._leave()
        self.parent = group
        self.tag = group.clock  # start without credit, so that reconnecting gains nothing
        group.children[self] = self

        path = [group]
        while path[-1].parent is not None:
            path.append(path[-1].parent)
        self._path = tuple(path)
        self.caller = path[-2]  # the group directly below the root
        self.is_anonymous = self.caller.kind == "anonymous"

        for ancestor in path:
            ancestor.connections += 1
            ancestor.held_bytes += self.held_bytes
        if self.waiting:
            self.scheduler.enqueue(self)

    def _leave(self) -> None:
        """Remove the account and its memory from its groups.

        `parent` stays set, so that the account's remaining tasks can still queue for a turn.
        """
        if self.parent is not None:
            del self.parent.children[self]
            for group in self._path:
                group.connections -= 1
                group.held_bytes -= self.held_bytes
            self.scheduler.retire_if_idle(self.parent)

    # Time

    def must_wait(self) -> bool:
        """Return whether this account's next slice has to queue. Call this only while `Scheduler.is_contended`.

        While the turn or pause has time left, an account that has used less than its fair share need not queue.
        """
        if self.scheduler.left_s > 0 and not self.waiting:
            branch: _Branch = self
            for group in self._path:
                if branch.tag < group.clock:
                    return False
                branch = group
        return not self.is_exempt

    def spawn(self, work: Coroutine[Any, Any, T], *, held_bytes: int = 0) -> "asyncio.Task[T]":
        """Start a task, each step of which is a slice.

        Until the task ends, the account holds `held_bytes`, plus `TASK_BYTES` for the task itself.
        """
        if self.is_exempt:
            return asyncio.create_task(work)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()  # cached, because the lookup is a system call before Python 3.12
        task = self._loop.create_task(_Sliced(self, work, TASK_BYTES + held_bytes))
        self.hold(TASK_BYTES + held_bytes)
        return task

    def adopt(self, task: "asyncio.Task[Any]") -> bool:
        """Charge this account, from now on, for a task that another account has started.

        Return False, and change nothing, if the task is already waiting for a turn in the other account.
        """
        work = task.get_coro()
        if not isinstance(work, _Sliced):
            return True
        return work.move_to(self)

    def run(self, work: Callable[[], object]) -> None:
        """Call `work` as a slice, now or in a later turn. Do not call this within a slice."""
        if self.is_exempt:
            work()
        elif self.scheduler.is_contended and self.must_wait():
            self.waiting.append(partial(self.scheduler.run_slice, self, work))
            self.scheduler.enqueue(self)
        else:
            self.scheduler.run_slice(self, work)

    def move_to_back(self) -> None:
        """Put this account's next slice behind those of the other waiting accounts in its group."""
        parent = self._path[0]
        waiting_tags = [tag for tag, _, _ in parent.queue]
        self.tag = max([self.tag, *waiting_tags])

    def is_slice_over(self) -> bool:
        """Return whether the running slice should end. A task ends it with `await asyncio.sleep(0)`."""
        scheduler = self.scheduler
        return not self.is_exempt and scheduler.clock() - scheduler.slice_started_at >= SLICE_S

    def run_charged(self, work: Callable[[], object]) -> None:
        """Call `work`, and charge its time to this account.

        This is for work on one connection's behalf that runs within a slice of a shared account (see
        `Scheduler.shared_account`). The shared account is charged for the whole slice as well.
        """
        started_at = self.scheduler.clock()
        work()
        self.charge(self.scheduler.clock() - started_at)

    def charge(self, seconds: float) -> None:
        """Charge time that was spent for this connection."""
        branch: _Branch = self
        for group in self._path:
            branch.used_s += seconds
            start = max(branch.tag, group.clock - SLICE_S)
            branch.tag = start + seconds
            # While children are waiting, the clock advances by one child's fair share: `seconds` divided by the number
            # of competing children. The clock must advance because a new connection takes the clock as its tag. If the
            # clock stood still, one new connection after another could go ahead of the older connections, and starve
            # them.
            if group.queue:
                group.clock += seconds / (len(group.queue) + 1)
            elif start > group.clock:  # nobody is waiting, so this time was not at anybody's expense
                group.clock = start
            branch = group
        if self.is_closed and self.parent is not None:
            # Let the tasks of a closed account go first. There are two kinds of closed account. The account of a closed
            # connection should go first because its tasks hold memory that is no longer counted. A shared account
            # (`Scheduler.shared_account`) is closed from the start, and should go first because its tasks serve many
            # calls.
            #
            # The account with the lowest tag goes next, so put the tag as far behind the clock as is allowed. A higher
            # tag would not do: the tag of a nearly idle connection is almost that low, so that connection would go
            # first whenever it had work.
            self.tag = self.parent.clock - SLICE_S

    def next_slice(self, _now: float) -> _Slice | None:
        """Take the slice that has waited longest."""
        return self.waiting.popleft() if self.waiting else None

    # Memory

    def hold(self, size: int) -> None:
        """Add `size` bytes to the memory that the account holds. A negative `size` releases memory.

        If this takes the account's anonymous pool over its limit, connections of the pool are closed, possibly
        including this connection.
        """
        if self.is_closed:
            return
        self.held_bytes += size
        for group in self._path:
            group.held_bytes += size
        if size > 0 and self.is_anonymous:
            self._memory.trim_pool(self.caller)
        if self.scheduler.root.held_bytes > self._memory.measure_above_bytes:
            self._memory.measure()

    def note_transfers(self, *, unsent_bytes: int, reserved_bytes: int) -> None:
        """Record the connection's unfinished responses and uploads, and reserve memory for the uploads.

        `unsent_bytes` is how much the client has yet to read, and `reserved_bytes` is how much the client has yet to
        send. A decrease in either number counts as progress of the client.
        """
        if unsent_bytes < self.unsent_bytes or reserved_bytes < self.reserved_bytes:
            self._memory.awaited_since.pop(self, None)
        if (unsent_bytes or reserved_bytes) and not self.is_closed:
            self._memory.awaited_since.setdefault(self, time.monotonic())
        self.hold(reserved_bytes - self.reserved_bytes)
        self.unsent_bytes = unsent_bytes
        self.reserved_bytes = reserved_bytes

    def can_build_response(self) -> bool:
        """Return whether to build another response, rather than wait until the client has read earlier responses.

        Once more than half of the memory is in use (`PRESSURE`), a connection must wait if its unread responses exceed
        1/64 of the free memory (`UNREAD_RESPONSES`). Each connection thus leaves most of the free memory to the others.
        So some memory stays free for new connections, although none is reserved for them (Choudhury and Hahne, "Dynamic
        queue length thresholds", 1998).
        """
        if not self.unsent_bytes:
            return True
        group = self.caller if self.is_anonymous else self.scheduler.root
        if group.held_bytes <= group.memory_max * PRESSURE:
            return True
        return self.unsent_bytes <= (group.memory_max - group.held_bytes) * UNREAD_RESPONSES

    def can_build_large_response(self) -> bool:
        """Return whether to build a response or an event of more than 64 KiB."""
        if self._memory.responses_may_exceed_limit:
            has_memory = self._is_below(RESPONSES)
        else:
            has_memory = self._is_below(FULL, self._memory.overcommit_bytes)
        return has_memory and self.can_build_response()

    def can_create_watch(self) -> bool:
        """Return whether there is memory to create a watch.

        A watch holds its memory indefinitely, so it may not use the temporary increase of the limit that
        `MemoryLimit.overcommit_bytes` grants.
        """
        return self._is_below(FULL, self._memory.overcommit_bytes) or self.is_within_share()

    def can_reserve_upload(self, size: int) -> bool:
        """Return whether to reserve `size` more bytes for the rest of a large request."""
        return self._is_below(self._for_requests(FULL), size)

    def can_read_input(self) -> bool:
        """Return whether the node may read more input from the connection, beyond the bytes that are reserved."""
        return self._is_below(self._for_requests(INPUT)) or self.is_within_share()

    def can_parse_large_request(self) -> bool:
        """Return whether there is memory to parse a large request.

        Parsing has a higher threshold than reading input, so it continues after reading has stopped. The reason is that
        an unparsed request already holds memory, and only parsing and serving the request can free that memory.
        """
        return self._is_below(self._for_requests(PARSING))

    def is_within_share(self, size: int = 0) -> bool:
        """Return whether the connection would be within its share of memory if it held `size` more bytes.

        A caller's share is divided equally between its connections.
        """
        return (self.held_bytes + size) * self.caller.connections <= self._memory.share_bytes

    def _is_below(self, threshold: float, size: int = 0) -> bool:
        """Return whether the node, with `size` more bytes, would hold at most `threshold` times its memory limit.

        The threshold may be raised for a caller that is within its share.
        """
        root = self.scheduler.root
        is_caller_within_share = self.caller.held_bytes + size <= self._memory.share_bytes
        # A caller within its share gets a higher threshold, so that another caller's flood does not block it.
        if is_caller_within_share:
            threshold = max(threshold, FULL + RESERVE / self._memory.caller_count)
        return root.held_bytes + size <= root.memory_max * threshold

    def _for_requests(self, threshold: float) -> float:
        """Return the threshold for taking in requests, which is higher while the connection has unsent responses.

        HTTP/2 flow control may be holding those responses back until the client's next window update. That update
        arrives on the same connection as the requests, and may be queued behind some of them. The node must read those
        requests first, or it never gets to the update.
        """
        return threshold + WINDOW_UPDATES if self.unsent_bytes else threshold

    async def wait_until(self, condition: Callable[[], bool], *, blocks_input: bool = False) -> None:
        """Wait until `condition`, a predicate on memory such as `can_read_input`, is true.

        Afterwards, call `hold` before the next `await`. Otherwise another connection may take the memory first.

        Args:
            blocks_input: Whether the node reads nothing from the connection during this wait.
        """
        while not condition():
            await self._memory.wait(_Wait(self, condition, blocks_input))


class _Wait(NamedTuple):
    """A task's wait for memory, in `Account.wait_until`."""

    account: Account
    is_over: Callable[[], bool]
    # Whether the node reads nothing from the connection during this wait. If so, the wait does not count as a stall of
    # the client.
    blocks_input: bool


class Reservation:
    """Counts the memory of one buffer against an account, as the buffer grows and shrinks."""

    __slots__ = ("_account", "_size")

    def __init__(self, account: Account, size: int = 0) -> None:
        self._account = account
        self._size = size
        account.hold(size)

    def set(self, size: int) -> None:
        """Report the buffer's current size in bytes."""
        if size != self._size:
            change = size - self._size
            self._size = size
            self._account.hold(change)

    def add(self, size: int) -> None:
        """Report that the buffer has grown by `size` bytes."""
        self.set(self._size + size)

    def close(self) -> None:
        """Report that the buffer is gone."""
        self.set(0)


def drop_tracebacks(error: BaseException) -> None:
    """Free the stack frames of an expected exception, and of the exceptions that it was raised from.

    The frames' local variables hold memory for which the failed call is no longer charged. Often a frame also refers to
    the exception, for example through the task that raised it. That reference cycle would keep the memory allocated
    until the next garbage collection.
    """
    link: BaseException | None = error
    while link is not None:
        link.__traceback__ = None
        link = link.__context__


class _Gate(asyncio.Future[None]):
    """The future that a task awaits while its next step is queued. `open` runs that step immediately.

    An ordinary future would wake the task only in the next event loop pass, which is too late for two reasons. First,
    the scheduler has to see how long one step takes before it starts another. Second, the next pass may also contain a
    slow disk write, which would delay the step.
    """

    def add_done_callback(self, wake: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        assert context is not None, "only a task awaits this"
        self._wake = wake
        self._context = context

    def cancel(self, msg: object = None) -> bool:  # noqa: ARG002
        """Refuse to be cancelled, so that the task keeps waiting for its turn.

        The task's cancellation is not lost: asyncio raises `CancelledError` in the coroutine when the queued step runs.
        """
        return False

    def open(self) -> None:
        self.set_result(None)
        try:
            self._context.run(self._wake, self)
        finally:
            # Avoid a reference cycle: `_wake` refers to the task, and if the task fails, its exception refers to this
            # frame.
            del self._wake


class _Sliced(Coroutine[Any, Any, T], Generic[T]):
    """Wraps the coroutine of a task, to time each step and to queue the steps that must wait.

    A step that delivers a cancellation or another exception also waits for its turn, because closing a connection can
    cancel thousands of tasks at once.
    """

    __slots__ = ("_account", "_error", "_held_bytes", "_is_queued", "_work")

    def __init__(self, account: Account, work: Coroutine[Any, Any, T], held_bytes: int) -> None:
        self._account = account
        self._work = work
        self._held_bytes = held_bytes
        self._error: BaseException | None = None  # to be thrown into the coroutine at its next step
        self._is_queued = False

    def move_to(self, account: Account) -> bool:
        """Charge `account` from now on. Return False, and change nothing, if a step is already queued."""
        if self._is_queued:
            return False
        self._account.hold(-self._held_bytes)
        account.hold(self._held_bytes)
        self._account = account
        return True

    def send(self, _value: None) -> Any:
        """Run the coroutine's next step as a slice. If the account must wait, suspend the task on a `_Gate` instead."""
        account = self._account
        scheduler = account.scheduler
        if scheduler.is_contended and not self._is_queued and account.must_wait():
            self._is_queued = True
            gate = _Gate()
            account.waiting.append(gate.open)
            scheduler.enqueue(account)
            return next(gate.__await__())

        self._is_queued = False
        try:
            if self._error is None:
                return scheduler.run_slice(account, self._work.send, None)
            return scheduler.run_slice(account, self._deliver_error)
        except BaseException as end:  # the coroutine has returned or raised
            account.hold(-self._held_bytes)
            if type(end) is asyncio.CancelledError:
                drop_tracebacks(end)
            raise

    def _deliver_error(self) -> Any:
        assert self._error is not None
        try:
            return self._work.throw(self._error)
        finally:
            self._error = None

    # asyncio's `Task` passes only the exception, so further arguments are ignored.
    def throw(self, error: Any, *_: Any) -> Any:
        self._error = error
        # The error's traceback will include this frame. If the frame also referred to the error, that reference cycle
        # would keep the task's buffers alive.
        del error
        return self.send(None)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        raise NotImplementedError("only a task drives this")


class Scheduler:
    """Keeps the tree of one node's accounts, and shares the event loop between them.

    Callers run their slices in *turns*. A turn that is used up is followed by a *pause*, in which the node does
    consensus work.

    Args:
        memory_max: Limit in bytes on the memory that the node holds for all callers together.
        process: Measures the memory of the process. Pass None if that is impossible, or if the process runs anything
            besides this node. With None, only the memory that the accounts declare is counted.
        clock: Returns the time in seconds, for timing the node's own work. It must measure elapsed time and not CPU
            time, because a slice that waits for the disk also blocks the event loop. Stalled connections are always
            timed with `time.monotonic` instead.
        is_applying: Returns whether the node is in the middle of applying a long command. All later writes wait for
            that command, so the scheduler then extends the pause, up to `TURN_S`.

    Attributes:
        is_contended: Whether slices may have to queue. It is set when callers use up a turn, and cleared when a later
            turn ends with no slice waiting.
        left_s: The time that is left for slices in the current turn. During a pause, it is what remains of the
            `SLICE_S` that is allowed to connections that have used less than their share.
        memory: Shares the memory between the callers.
        writes: Limits the writes that each caller has in flight.
    """

    def __init__(
        self,
        *,
        memory_max: int = MEMORY_BYTES_MAX,
        process: ProcessMemory | None = None,
        clock: Callable[[], float] = time.perf_counter,
        is_applying: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_applying = is_applying
        self.memory_max = memory_max
        self.clock = clock
        self.writes = WriteWindow(clock, latency_s=TURN_S)
        self.root = Group(None, "node", "")
        self.is_contended = False
        self.left_s = TURN_S
        self.slice_started_at = self._slice_ended_at = clock()
        self._order = itertools.count()  # arrival numbers, which break ties between equal tags
        self._idle: dict[Group, None] = {}  # an ordered set of the groups without connections, oldest first
        self.memory = MemoryLimit(self.root, memory_max, process, self.writes, clock)

    @property
    def held_bytes(self) -> int:
        """The memory that all callers together hold."""
        return self.root.held_bytes

    def callers(self) -> list[CallerUsage]:
        """List the callers that have a connection, and also the callers that have most recently disconnected."""
        now = self.clock()
        return [
            CallerUsage(
                group.name,
                group.kind,
                group.connections,
                group.used_s,
                group.waited_s,
                group.held_bytes,
                group.cut_offs,
                is_slowed=group.slowed_at > now - _RECENT_S,
            )
            for group in self.root.children.values()
            if isinstance(group, Group) and group.kind != "node"
        ]

    def pool(self, port: str, wanted_bytes: int = 0) -> Group:
        """Return a port's anonymous pool, and set the pool's memory limit.

        The limit is `wanted_bytes`, but at least 1/8 and at most 1/2 of the node's limit.
        """
        pool = self.group(self.root, "anonymous", port)
        pool.memory_max = min(max(wanted_bytes, self.memory_max // 8), self.memory_max // 2)
        return pool

    def open(self, pool: Group, host: str, on_cut_off: Callable[[str], None] = lambda _reason: None) -> Account:
        """Open an account for a new connection, in an anonymous pool.

        `on_cut_off` is called, with an error message, if the connection has to be closed to free memory. It must close
        the connection.
        """
        account = Account(self, host, on_cut_off)
        account.pool = pool
        account.move_to(self.group(pool, "host", host))
        return account

    def shared_account(self, group: Group) -> Account:
        """Return the group's account for work that serves several connections at once.

        The account's slices wait for their turns, just as a connection's slices do. But no memory is counted against
        the account.
        """
        if group.shared is None:
            group.shared = Account(self, "", lambda _reason: None)
            group.shared.move_to(group)
            group.shared.close()
        return group.shared

    def group(self, parent: Group, kind: Kind, name: str) -> Group:
        """Return the child of `parent` with this kind and name, creating it if necessary."""
        group = parent.children.get((kind, name))
        if not isinstance(group, Group):
            group = Group(parent, kind, name)
            parent.children[kind, name] = group
        self._idle.pop(group, None)
        return group

    def retire_if_idle(self, group: Group) -> None:
        """Mark a group as idle if it has no connections.

        An idle group is not deleted at once. If it were, a caller could erase the record of its used time (its tag) by
        reconnecting. The `_IDLE_CALLERS_MAX` most recent idle groups are kept.
        """
        if not group.connections:
            self._idle[group] = None
            if len(self._idle) > _IDLE_CALLERS_MAX:
                oldest = next(iter(self._idle))
                del self._idle[oldest]
                assert oldest.parent is not None
                del oldest.parent.children[oldest.kind, oldest.name]

    def run_slice(self, account: Account, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` now, charge `account` for it, and start a pause if the turn is used up."""
        self.slice_started_at = started_at = self.clock()
        try:
            return work(*arguments)
        finally:
            if not account.is_exempt:
                now = self.clock()
                seconds = now - started_at
                account.charge(seconds)
                # No slice ran between the end of the last slice and the start of this one, so the event loop was free
                # for other work. Add that gap to the time that is left in the turn.
                if not self.is_contended:
                    self.left_s = min(self.left_s + started_at - self._slice_ended_at, 2 * TURN_S)
                self.left_s -= seconds
                self._slice_ended_at = now
                if self.left_s <= 0 and not self.is_contended:
                    self._start_pause()
                if now > self.memory.measured_at + SLICE_S:
                    self.memory.measure()

    def enqueue(self, branch: Account | Group) -> None:
        """Enter `branch` and its ancestors in their parents' queues."""
        group = branch.parent
        while group is not None and branch.queued_in is not group:
            if not group.queue:
                group.waiting_since = self.clock()
            branch.tag = max(branch.tag, group.clock - SLICE_S)
            branch.queued_in = group
            heapq.heappush(group.queue, (branch.tag, next(self._order), branch))
            branch = group
            group = branch.parent

    def _start_pause(self) -> None:
        """Start a pause, which leaves the event loop free for consensus and peers.

        During the pause, the connections that have used less than their share may together run for `SLICE_S`.
        """
        self.is_contended = True
        self.left_s = SLICE_S
        asyncio.get_running_loop().call_soon(self._continue_pause, self.clock(), _PAUSE_PASSES)

    def _continue_pause(self, since: float, passes: int) -> None:
        """Extend the pause by one event loop pass, or end it and run the next turn.

        A pause is not extended beyond `TURN_S`, so that callers get their share of time even while the disk is slow or
        a long command is being applied.
        """
        slices_s = SLICE_S - self.left_s  # the time of the slices that ran in the pause
        paused_s = self.clock() - since - slices_s
        node_needs_time = passes > 0 or self._is_applying()
        if node_needs_time and paused_s < TURN_S:
            asyncio.get_running_loop().call_soon(self._continue_pause, since, passes - 1)
            return

        self.left_s = min(max(paused_s, TURN_S), 2 * TURN_S)
        try:
            while self.left_s > 0:
                work = self.root.next_slice(self.clock())
                if work is None:
                    break
                work()
        finally:
            if self.root.queue:
                self._start_pause()
            else:
                self.is_contended = False
                self._slice_ended_at = self.clock()


class MemoryLimit:
    """Shares the memory between callers, and wakes the tasks that wait for memory.

    This class computes the memory limit and each caller's share. The predicates of `Account`, such as `can_read_input`,
    compare the memory in use with those values.

    The limit in force is `root.memory_max`. It is `configured_bytes` with three adjustments. Headroom for the
    allocations between two measurements is subtracted (see `MemoryGauge.usable_bytes`). Memory that the process uses
    but no account has declared is subtracted too. Finally, `overcommit_bytes` is added.

    Attributes:
        is_under_pressure: Whether callers held more than half of the limit at the last measurement. Work normally waits
            for memory only while this is true.
        caller_count: The number of callers that hold memory, or 1 if the node is not under pressure.
        share_bytes: Each caller's fair share of the memory.
        responses_may_exceed_limit: Whether large responses may be built although callers hold more than the limit. This
            is allowed while the connections with unread responses hold less than the fraction `IN_TRANSIT` of the
            limit. Waiting for clients to read their responses would then free little memory.
        overcommit_bytes: The amount by which the limit is temporarily raised to break a deadlock, in which tasks wait
            for memory and no work in progress would free any.
        awaited_since: For each connection whose client has something to read or to send, the time of the client's last
            progress.
    """

    def __init__(
        self,
        root: Group,
        configured_bytes: int,
        process: ProcessMemory | None,
        writes: WriteWindow,
        clock: Callable[[], float],
    ) -> None:
        self._root = root
        self._configured_bytes = configured_bytes
        self._writes = writes
        self._clock = clock
        self.gauge = MemoryGauge(configured_bytes, process, clock)
        self.overcommit_bytes = 0
        self.awaited_since: dict[Account, float] = {}
        self._waits: dict[asyncio.Future[None], _Wait] = {}
        # When memory is short, the node stops reading some connections. This time is used to detect that those
        # connections are stuck. `_note_input_progress` says when it is updated.
        self._input_progress_at = 0.0
        self.measure()

    def measure(self) -> None:
        """Measure the process, and update the memory limit of the accounts and each caller's share."""
        root = self._root
        gauge = self.gauge
        self.measured_at = self._clock()
        # Once callers hold more than this, `Account.hold` calls `measure` again.
        self.measure_above_bytes = root.held_bytes + gauge.precision_bytes
        gauge.measure(root.held_bytes)

        left_bytes = gauge.usable_bytes - gauge.missed_bytes  # memory that no account has declared lowers the limit
        floor_bytes = int(self._configured_bytes * FLOOR)
        limit = max(left_bytes, floor_bytes)
        root.memory_max = limit + self.overcommit_bytes
        if root.held_bytes <= limit:
            self.responses_may_exceed_limit = False

        self.is_under_pressure = root.held_bytes > root.memory_max * PRESSURE
        if self.is_under_pressure:
            self.caller_count = len([caller for caller in root.children.values() if caller.held_bytes])
        else:
            self.caller_count = 1
            if not self._waits:
                self.overcommit_bytes = 0
        self.share_bytes = root.memory_max * FAIR_SHARES / self.caller_count

    def wait(self, wait: _Wait) -> "asyncio.Future[None]":
        """Return a future that completes once `_poll_waits` finds that `wait.is_over`.

        The woken task must check its condition again, because another task may have taken the memory in the meantime.
        """
        loop = asyncio.get_running_loop()
        if not self._waits:
            self._input_progress_at = time.monotonic()
            loop.call_later(SLICE_S, self._poll_waits)
        woken = loop.create_future()
        self._waits[woken] = wait
        return woken

    def _poll_waits(self) -> None:
        """Wake the tasks whose wait is over, and keep the other tasks from waiting forever.

        Polling is necessary because no event reports that the process has shrunk. There are two remedies for a wait
        that does not end: raising the limit, and closing a stalled connection.
        """
        started_at = self._clock()
        self.responses_may_exceed_limit = not self._is_filled_by_responses()
        self.measure()  # this clears `responses_may_exceed_limit` while the node is within its limit
        has_woken = self._end_waits()
        for wait in self._waits.values():
            wait.account.caller.slowed_at = started_at
        blocked = {wait.account for wait in self._waits.values() if wait.blocks_input}
        self._note_input_progress(blocked, has_woken=has_woken)
        # If tasks have just been woken, leave the limit alone. Lowering it could take away the memory that they need.
        if not has_woken:
            self._adjust_overcommit(blocked)
        if self._waits:
            self._schedule_poll(last_poll_s=self._clock() - started_at)
            self._close_stalled(blocked)

    def _schedule_poll(self, *, last_poll_s: float) -> None:
        """Schedule the next poll.

        The longer the last poll took, the longer the delay, so that polling takes at most about `SLICE_S` in every
        `TURN_S`.
        """
        delay_s = max(SLICE_S, last_poll_s * TURN_S / SLICE_S)
        asyncio.get_running_loop().call_later(delay_s, self._poll_waits)

    def _is_filled_by_responses(self) -> bool:
        """Return whether the connections with unread responses hold a significant part of the memory."""
        unread_bytes = sum(account.held_bytes for account in self.awaited_since if account.unsent_bytes)
        return unread_bytes >= self._root.memory_max * IN_TRANSIT

    def _is_full(self) -> bool:
        return self._root.held_bytes > self._root.memory_max

    def _needs_memory(self, blocked: set[Account]) -> bool:
        """Return whether the node is over its limit, or has stopped reading any connection for lack of memory.

        `blocked` holds the accounts of the connections that the node has stopped reading.
        """
        return self._is_full() or bool(blocked)

    def _note_input_progress(self, blocked: set[Account], *, has_woken: bool) -> None:
        """Set `_input_progress_at` to now if no input is blocked, or if blocked input has a chance to continue.

        `blocked` is the set of connections that the node has stopped reading for lack of memory. Blocked input has a
        chance to continue if a waiting task has just been woken (`has_woken`) and the node is within its memory limit.
        """
        has_found_room = has_woken and not self._is_full()
        if not blocked or has_found_room:
            self._input_progress_at = time.monotonic()

    def _end_waits(self) -> bool:
        """Wake the tasks whose wait is over, and return whether there were any.

        Tasks of the callers and connections that hold the least memory are woken first.
        """

        def memory_held(woken: asyncio.Future[None]) -> tuple[int, int]:
            account = self._waits[woken].account
            return account.caller.held_bytes, account.held_bytes

        ready = [woken for woken, wait in self._waits.items() if not woken.done() and wait.is_over()]
        for woken in sorted(ready, key=memory_held):
            woken.set_result(None)
            wait = self._waits[woken]
            if wait.blocks_input and wait.account in self.awaited_since:
                # The node was not reading the connection, so this wait must not count as a stall of the client.
                self.awaited_since[wait.account] = time.monotonic()
        self._waits = {woken: wait for woken, wait in self._waits.items() if not woken.done()}
        return bool(ready)

    def _will_free_memory(self, blocked: set[Account]) -> bool:
        """Return whether work is under way that will free memory without first needing more.

        That is the case if a write waits for the write window. It is also the case if the uploads and responses that
        are being transferred hold more than the fraction `IN_TRANSIT` of the memory limit. Transfers on `blocked`
        connections, which the node has stopped reading, do not count.
        """
        in_transit_bytes = sum(account.held_bytes for account in self.awaited_since.keys() - blocked)
        return in_transit_bytes > self._root.memory_max * IN_TRANSIT or self._writes.has_waiting

    def _adjust_overcommit(self, blocked: set[Account]) -> None:
        """Raise the limit by one step during a deadlock, and otherwise lower it by one step towards its normal value.

        In a deadlock, all memory is held by requests that need more memory before they can be served. This can happen
        because the limit may have been lowered after the requests were admitted. The node does not know how much more
        memory the requests need, so it raises the limit at each poll until a waiting task can continue. The limit stops
        rising at `OVERCOMMIT` times `MemoryGauge.usable_bytes`.
        """
        step_bytes = self.gauge.precision_bytes
        is_deadlocked = self._needs_memory(blocked) and not self._will_free_memory(blocked)
        if not is_deadlocked:
            self.overcommit_bytes = max(0, self.overcommit_bytes - step_bytes)
        elif self._root.memory_max < self.gauge.usable_bytes * OVERCOMMIT:
            self.overcommit_bytes += step_bytes

    def _close_stalled(self, blocked: set[Account]) -> None:
        """If memory is needed, close the largest stalled connection that holds more than its share.

        A connection is stalled if its client has made no progress in reading or sending for a grace period.

        The `blocked` connections are those that the node has stopped reading for lack of memory. Their clients cannot
        make progress, so these connections normally do not count as stalled. They do count if they seem to be waiting
        for each other's memory: together they hold more than half of the limit, and none of them has been able to
        continue for two grace periods.

        The grace period shrinks as the memory in use rises above the limit. So if some work keeps allocating memory
        without checking the limit, the node closes connections sooner and sooner.
        """
        if not self._needs_memory(blocked):
            return
        now = time.monotonic()
        used_fraction = self._root.held_bytes / self._configured_bytes
        grace_s = _RECENT_S * min(1, CLOSE_AT_ONCE - used_fraction)
        stalled = {account for account, since in self.awaited_since.items() if now - since > grace_s} - blocked
        blocked_bytes = sum(account.held_bytes for account in blocked)
        is_input_stuck = now - self._input_progress_at > 2 * grace_s
        if is_input_stuck and blocked_bytes > self._root.memory_max * PRESSURE:
            stalled |= blocked

        victims = [account for account in stalled if not account.is_within_share() and not account.waiting]
        if victims:
            largest = max(victims, key=lambda account: account.held_bytes)
            self._cut_off(largest, self._root)

    def trim_pool(self, pool: Group) -> None:
        """Close connections of an anonymous pool, chosen by `Group.pick_victim`, until the pool is within its limit."""
        while pool.held_bytes > pool.memory_max:
            self._cut_off(pool.pick_victim(), pool)

    def _cut_off(self, account: Account, group: Group) -> None:
        """Close the connection of `account` because `group` is short of memory."""
        caller = account.caller
        who = "anonymous callers hold" if account.is_anonymous else f"{caller.kind} {caller.name} holds"
        reason = (
            f"kvstore: connection closed to free memory: {who} {caller.held_bytes} bytes, {account.held_bytes} of "
            f"them on this connection, and the limit is {group.memory_max}; log in, read responses "
            "sooner, keep fewer calls open, or raise --max-client-memory-bytes"
        )
        fields = {"caller": caller.name, "remote": account.host, "held_bytes": account.held_bytes}
        logger.warning("memory limit for clients reached, closing a connection", extra=fields)
        caller.cut_offs += 1
        on_cut_off = account.on_cut_off
        account.close()
        on_cut_off(reason)


UNMETERED: Final = Account(Scheduler(), "", lambda _reason: None)
"""The account of the node's own calls."""
UNMETERED.exempt()
