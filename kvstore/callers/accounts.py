"""The tree of accounts, and the scheduler that serves it.

The order of turns is start-time fair queueing (Goyal, Vin and Cheng, 1996), which needs no estimate of a slice's
length: a branch's *tag* grows by the time that its slices took, and the branch with the lowest tag goes next. A group's
*clock* is the tag that it served last. A branch that was idle resumes from the clock, so idling earns no credit.
"""

import asyncio
import heapq
import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from kvstore.callers.memory import MemoryGauge, ProcessMemory
from kvstore.callers.write_window import WriteWindow

logger = logging.getLogger(__name__)

MEMORY_BYTES_MAX: Final = 512 << 20
"""The default of `--max-client-memory-bytes`."""
SHORT_ROUND_S: Final = 0.002
"""Time for the slices of one round, and the length at which a slice should end, while a light caller is competing."""
LONG_ROUND_S: Final = 0.016
"""The same while all active callers are about equally heavy. Longer rounds make larger batches."""
TASK_BYTES: Final = 6 << 10
"""Approximate memory of a task with the frames, futures and context of a call."""

_PAUSE_PASSES: Final = 8  # event loop passes between rounds; an iteration of the node loop takes several
_REVIEW_S: Final = 0.05  # how often a busy scheduler chooses the length of its rounds
_LIGHT_FOR_S: Final = 1.0  # how long rounds stay short after a light caller was active
_LIGHT_CALLER_DIVISOR: Final = 1.5  # a caller is light if another uses this many times as much
_LIGHT_SHARED_DIVISOR: Final = 4  # or if the work that callers share does, which may well be its own watches
_LIGHT_ACCOUNT_DIVISOR: Final = 16  # and likewise a connection, which matters where one host runs several programs
_OVERLONG_S: Final = 0.01  # after a longer slice, the heaviest caller rests while a light one is active
_REST_MAX_S: Final = 0.1
_DEBT_MAX_S: Final = 1.0  # how far a tag may run ahead of its group's clock
_DEPARTURE_S: Final = 0.0005  # advances the clock, or a stream of new connections would starve the older ones
_MEASURE_BYTES: Final = 1 << 20  # the process is measured after each round, and when the accounts have grown by this
_ANONYMOUS_DIVISOR: Final = 8  # each anonymous pool may hold this fraction of the node's limit
_SMALL_HOLDING_BYTES: Final = 256 << 10  # a connection that holds less is never refused a call
_HELD_PER_FREE_MAX: Final = 3  # a caller is refused calls once it holds this many times the memory that is free
_IDLE_CALLERS_MAX: Final = 256  # callers without a connection whose totals are kept
_SLOWED_S: Final = 0.02  # a caller counts as slowed for `_SLOWED_FOR_S` after it has waited this long without a break
_SLOWED_FOR_S: Final = 5.0
_SLOWED_LOAD_DIVISOR: Final = 4  # a caller that uses this many times less than another is not held back, only unlucky

T = TypeVar("T")
Kind: TypeAlias = Literal["user", "host", "anonymous", "node"]
_Turn: TypeAlias = "asyncio.Future[None]"


class CallerUsage(NamedTuple):
    """What one caller has cost this node. The kind `anonymous` stands for all who have not logged in on one port."""

    name: str
    kind: Kind
    connections: int
    used_s: float
    waited_s: float  # time during which it had a slice or a write waiting for its turn
    held_bytes: int
    cut_offs: int
    is_slowed: bool


class _Branch:
    """An account or a group of them."""

    def __init__(self, parent: "Group | None") -> None:
        self.parent = parent
        self.used_s = 0.0
        self.held_bytes = 0
        self.tag = 0.0
        self.light_at = -math.inf
        self.queued_in: Group | None = None

    def next_turn(self, now: float) -> "_Turn | None":
        """Remove and return the waiting slice that is next in this branch."""
        raise NotImplementedError

    def heaviest(self) -> "Account":
        """Return the connection that this branch should lose first."""
        raise NotImplementedError


class Group(_Branch):
    """The whole node, a caller, an anonymous pool, or a host within such a pool."""

    def __init__(self, parent: "Group | None", kind: Kind, name: str, *, memory_max: float = math.inf) -> None:
        super().__init__(parent)
        self.kind = kind
        self.name = name
        self.memory_max = memory_max
        self.children: dict[object, _Branch] = {}  # oldest first
        self.connections = self.cut_offs = 0
        self.clock = self.waited_s = self.waiting_since = self.waited_until = 0.0
        self.slowed_at = -math.inf
        self.load_s = 0.0  # its recent time, which decays over `_SLOWED_FOR_S`
        self.load_at = -math.inf
        self.is_resting = False
        self.queue: list[tuple[float, int, _Branch]] = []  # a heap of the children that may have a slice waiting

    def next_turn(self, now: float) -> "_Turn | None":
        """Take a slice from the child with the lowest tag."""
        queue = self.queue
        while queue and not self.is_resting:
            tag, order, child = queue[0]
            if child.queued_in is not self:  # it has moved to another caller
                heapq.heappop(queue)
            elif tag < child.tag:  # it was charged after it was queued
                heapq.heapreplace(queue, (child.tag, order, child))
            elif (turn := child.next_turn(now)) is None:
                heapq.heappop(queue)
                child.queued_in = None
            else:
                self.clock = max(self.clock, tag)
                self.note_wait(self.waiting_since, now)
                return turn
        return None

    def note_wait(self, since: float, now: float) -> None:
        """Record that a slice or a write has been waiting. Waits that overlap count once."""
        self.waited_s += now - max(since, self.waited_until)
        self.waited_until = now
        if now - since > _SLOWED_S:
            self.slowed_at = now

    def load(self, now: float) -> float:
        """Return the seconds that this caller has used recently."""
        return self.load_s * math.exp((self.load_at - now) / _SLOWED_FOR_S)

    def heaviest(self) -> "Account":
        """Choose the heaviest caller or host and, of its connections that hold a similar amount, the oldest.

        Otherwise a flood of idle connections would displace every login, which holds slightly more than they do.
        """
        heaviest = max(self.children.values(), key=lambda child: child.held_bytes)
        if isinstance(heaviest, Group):
            return heaviest.heaviest()
        return next(child for child in self.children.values() if 2 * child.held_bytes >= heaviest.held_bytes).heaviest()


class Account(_Branch):
    """The time and memory of one connection. `Scheduler.open` creates it.

    Attributes:
        caller: The user, host or anonymous pool that is charged.
        is_exempt: Whether the connection is neither charged nor made to wait, as that of a peer is not.
    """

    def __init__(self, scheduler: "Scheduler", host: str, on_cut_off: Callable[[str], None]) -> None:
        super().__init__(None)
        self.scheduler = scheduler
        self.host = host
        self.caller = scheduler.root
        self.pool: Group | None = None
        self.is_exempt = self.is_closed = False
        self.on_cut_off = on_cut_off
        self.turns: deque[_Turn] = deque()
        self.write_units = 0  # in the write window, or waiting for it
        self._loop: asyncio.AbstractEventLoop | None = None
        self._path: tuple[Group, ...] = ()  # from the parent to the root

    @property
    def is_anonymous(self) -> bool:
        """Whether the connection is in an anonymous pool."""
        return self.caller.kind == "anonymous" and not self.is_exempt

    def log_in(self, user: str) -> None:
        """Charge `user` from now on or, with the empty name of a cluster without authentication, the host."""
        kind: Kind = "user" if user else "host"
        if not self.is_exempt and (self.caller.kind != kind or self.caller.name != (user or self.host)):
            self.move_to(self.scheduler.group(self.scheduler.root, kind, user or self.host))

    def log_out(self) -> None:
        """Return to the anonymous pool."""
        if self.pool is not None:
            self.move_to(self.scheduler.group(self.pool, "host", self.host))
            self.scheduler.cut_off_until_within_limit(self.pool)

    def exempt(self) -> None:
        """Stop charging and delaying this connection."""
        self.close()
        self.is_exempt = True
        self.scheduler.release_turns(self)

    def close(self) -> None:
        """Release all memory. Tasks that are still running keep taking turns."""
        if not self.is_closed:
            self._leave()
            self.is_closed, self.held_bytes = True, 0
            self.on_cut_off = lambda _reason: None  # a reference cycle would keep the connection alive

    def move_to(self, group: Group) -> None:
        """Make the account a child of `group`, together with its memory and its waiting slices."""
        if self.is_closed:
            return
        self._leave()
        self.parent, self.tag = group, 0.0
        group.children[self] = self
        path = [group]
        while path[-1].parent is not None:
            path.append(path[-1].parent)
        self._path, self.caller = tuple(path), path[-2]
        for ancestor in path:
            ancestor.connections += 1
            ancestor.held_bytes += self.held_bytes
        if self.turns:
            self.scheduler.enqueue(self)
            self.scheduler.start_calling()  # its former caller may have been resting

    def _leave(self) -> None:
        if self.parent is not None:
            del self.parent.children[self]
            for group in self._path:
                group.connections -= 1
                group.held_bytes -= self.held_bytes
            self.parent.clock += _DEPARTURE_S
            if not self.parent.connections and self.parent.parent is not None:
                self.parent.parent.clock += _DEPARTURE_S
            self.scheduler.retire_if_idle(self.parent)

    # Time

    def spawn(self, work: Coroutine[Any, Any, T], *, held_bytes: int = 0) -> "asyncio.Task[T]":
        """Start a task, each step of which is a slice. The task holds `held_bytes` and its own memory until it ends."""
        if self.is_exempt:
            return asyncio.create_task(work)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()  # which costs a system call before Python 3.12
        task = self._loop.create_task(_Sliced(self, work, TASK_BYTES + held_bytes))
        self.hold(TASK_BYTES + held_bytes)
        return task

    def try_run(self, work: Callable[..., object], *arguments: object) -> bool:
        """Call `work` as a slice, or return False if it would have to wait. Do not call this within a slice."""
        if self.is_exempt:
            work(*arguments)
            return True
        scheduler = self.scheduler
        if scheduler.is_contended or self.caller.is_resting:
            return False
        scheduler.slice_started_at = scheduler.clock()
        try:
            work(*arguments)
        finally:
            scheduler.end_slice(self)
        return True

    def run(self, work: Callable[[], object]) -> None:
        """Call `work` as a slice, now or when it is this account's turn. Do not call this within a slice."""
        if not self.try_run(work):
            self.spawn(_call(work))  # its turn keeps the task alive

    def is_slice_over(self) -> bool:
        """Return whether the running slice should end. A task ends it with `await asyncio.sleep(0)`."""
        scheduler = self.scheduler
        return not self.is_exempt and scheduler.clock() - scheduler.slice_started_at >= scheduler.round_s

    def run_charged(self, work: Callable[[], object]) -> None:
        """Call `work` within the slice of a shared account, and charge its time to this one as well."""
        started_at = self.scheduler.clock()
        work()
        self.charge(self.scheduler.clock() - started_at)

    def charge(self, seconds: float) -> None:
        """Charge time that was spent for this connection outside its slices."""
        branch: _Branch = self
        for group in self._path:
            branch.used_s += seconds
            start = max(group.clock, branch.tag)
            if not group.queue:  # nobody is waiting, so this time is not at anybody's expense
                group.clock = start
            branch.tag = start + seconds if start < group.clock + _DEBT_MAX_S else start
            branch = group
        if self.is_closed:
            self.tag = 0.0  # its tasks go first, because they free memory that is no longer counted

    def next_turn(self, _now: float) -> "_Turn | None":
        """Take the slice that has waited longest."""
        while self.turns:
            if not (turn := self.turns.popleft()).done():  # its task may have been cancelled
                return turn
        return None

    # Memory

    def hold(self, size: int) -> None:
        """Count `size` more bytes, or fewer if it is negative. This may cut off any connection, this one included."""
        if self.is_closed:
            return
        self.held_bytes += size
        for group in self._path:
            group.held_bytes += size
        if size > 0:
            if self.caller.held_bytes > self.caller.memory_max:
                self.scheduler.cut_off_until_within_limit(self.caller)
            if (scheduler := self.scheduler).root.held_bytes > scheduler.measure_above_bytes:
                scheduler.measure_memory()
                scheduler.cut_off_until_within_limit(scheduler.root)

    @contextmanager
    def holding(self, size: int) -> Iterator[None]:
        """Hold `size` bytes until the context exits."""
        self.hold(size)
        try:
            yield
        finally:
            self.hold(-size)

    def has_room(self) -> bool:
        """Return whether to start another call or build another response.

        One caller may fill three quarters of the limit and two may fill three sevenths each, which leaves room for a
        newcomer without reserving any (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
        """
        if self.held_bytes < _SMALL_HOLDING_BYTES:
            return True
        if self.is_anonymous:
            return False
        root = self.scheduler.root
        return self.caller.held_bytes <= _HELD_PER_FREE_MAX * (root.memory_max - root.held_bytes)

    def heaviest(self) -> "Account":
        """Return this account."""
        return self


async def _call(work: Callable[[], object]) -> None:
    work()


class Holding:
    """A buffer's share of an account's memory."""

    __slots__ = ("_account", "_size")

    def __init__(self, account: Account) -> None:
        self._account = account
        self._size = 0

    def set(self, size: int) -> None:
        """Report the buffer's current size in bytes."""
        if size != self._size:
            change, self._size = size - self._size, size
            self._account.hold(change)

    def add(self, size: int) -> None:
        """Report that the buffer has grown by `size` bytes."""
        self.set(self._size + size)

    def close(self) -> None:
        """Report that the buffer is gone."""
        self.set(0)


class _Sliced(Coroutine[Any, Any, T], Generic[T]):
    """Stands between a task and its coroutine, to delay each step until its turn and to time it.

    An exception for the coroutine, such as its cancellation, also waits: closing a connection can end thousands.
    """

    __slots__ = ("_account", "_error", "_held_bytes", "_is_called", "_work")

    def __init__(self, account: Account, work: Coroutine[Any, Any, T], held_bytes: int) -> None:
        self._account = account
        self._work = work
        self._held_bytes = held_bytes
        self._error: BaseException | None = None
        self._is_called = False  # the task is resuming because the scheduler has called it

    def send(self, _value: None) -> Any:
        account = self._account
        scheduler = account.scheduler
        must_wait = scheduler.round_left_s <= 0 if self._is_called else scheduler.is_contended
        if (must_wait or account.caller.is_resting) and not account.is_exempt:
            turn = scheduler.wait_for_turn(account, is_first=self._is_called)
            self._is_called = True
            return next(turn.__await__())
        self._is_called = False
        scheduler.slice_started_at = scheduler.clock()
        try:
            if self._error is None:
                return self._work.send(None)
            return self._work.throw(self._take_error())
        except BaseException:  # the coroutine has returned or raised
            account.hold(-self._held_bytes)
            raise
        finally:
            scheduler.end_slice(account)

    def _take_error(self) -> BaseException:
        error, self._error = self._error, None
        assert error is not None
        return error

    def throw(self, error: Any, *_: Any) -> Any:  # a task passes only the exception
        self._error, self._is_called = error, False
        del error  # its traceback will include this frame, and the cycle would keep the task's buffers alive
        return self.send(None)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        raise NotImplementedError("only a task drives this")


class Scheduler:
    """Shares one node's event loop and memory between its callers.

    Args:
        memory_max: Limit in bytes on what all callers together make the node hold.
        process: None if the process cannot be measured or is shared. The limit then rests on the accounts alone.
        is_applying: Returns whether the node is in the middle of a slow write, for which all later writes wait.
        clock: Returns seconds. It is not a CPU clock, because a slice that waits for the disk also blocks the loop.

    Attributes:
        is_contended: Whether a slice must queue, because the round is over or other slices are waiting.
    """

    def __init__(
        self,
        *,
        memory_max: int = MEMORY_BYTES_MAX,
        process: ProcessMemory | None = None,
        is_applying: Callable[[], bool] = lambda: False,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self._is_applying = is_applying
        self.memory_max = memory_max
        self.clock = clock
        self.writes = WriteWindow(clock)
        self.gauge = MemoryGauge(memory_max, process, clock)
        self.root = Group(None, "node", "")
        self.measure_memory()
        self.is_contended = False
        self.round_s = self.round_left_s = SHORT_ROUND_S
        self._uncharged_s: dict[Account, float] = {}
        self._recent_s: dict[Account, float] = {}  # the time of each account's slices since `_reviewed_at`
        self._reviewed_at = self._short_until = clock()
        self._heaviest: Group | None = None  # the heaviest user or host, while a light one is active
        self.slice_started_at = 0.0
        self._order = itertools.count()
        self._idle: dict[Group, None] = {}  # oldest first

    @property
    def held_bytes(self) -> int:
        """The memory that all callers together hold."""
        return self.root.held_bytes

    def callers(self) -> list[CallerUsage]:
        """List the callers that have a connection, and the latest that had one."""
        self._charge_slices()
        now = self.clock()
        groups = [group for group in self.root.children.values() if isinstance(group, Group) and group.kind != "node"]
        heavy_s = max((group.load(now) for group in groups), default=0.0) / _SLOWED_LOAD_DIVISOR
        return [
            CallerUsage(
                group.name,
                group.kind,
                group.connections,
                group.used_s,
                group.waited_s,
                group.held_bytes,
                group.cut_offs,
                is_slowed=group.slowed_at > now - _SLOWED_FOR_S and group.load(now) >= heavy_s,
            )
            for group in groups
        ]

    def most_connected(self) -> Group:
        """Return the caller that has the most connections."""
        return max(
            (child for child in self.root.children.values() if isinstance(child, Group)),
            key=lambda group: group.connections,
        )

    def pool(self, port: str) -> Group:
        """Return the anonymous pool of the port with this name."""
        pool = self.group(self.root, "anonymous", port)
        pool.memory_max = self.memory_max // _ANONYMOUS_DIVISOR
        return pool

    def open(self, pool: Group, host: str, on_cut_off: Callable[[str], None] = lambda _reason: None) -> Account:
        """Open an account in an anonymous pool. `on_cut_off` gets the reason, and must close the connection."""
        account = Account(self, host, on_cut_off)
        account.pool = pool
        account.move_to(self.group(pool, "host", host))
        return account

    def open_shared(self, name: str, pool: Group | None = None) -> Account:
        """Open an account for work that serves many callers. It takes turns like one more, and holds no memory."""
        account = Account(self, "", lambda _reason: None)
        account.move_to(self.group(pool or self.root, "node", name))
        account.close()
        return account

    def group(self, parent: Group, kind: Kind, name: str) -> Group:
        """Return the child of `parent` with this kind and name, creating it if necessary."""
        group = parent.children.get((kind, name))
        if not isinstance(group, Group):
            group = parent.children[kind, name] = Group(parent, kind, name)
        self._idle.pop(group, None)
        return group

    def retire_if_idle(self, group: Group) -> None:
        """Remember a group that has lost its last connection for a while, so that reconnecting clears no debt."""
        if not group.connections:
            self._idle[group] = None
            if len(self._idle) > _IDLE_CALLERS_MAX:
                del self._idle[oldest := next(iter(self._idle))]
                assert oldest.parent is not None
                del oldest.parent.children[oldest.kind, oldest.name]

    # Time

    def end_slice(self, account: Account) -> None:
        """Charge the slice that began at `slice_started_at`, and end the round if its time is used up."""
        if account.is_exempt:
            return
        seconds = self.clock() - self.slice_started_at
        self._uncharged_s[account] = self._uncharged_s.get(account, 0.0) + seconds
        self.round_left_s -= seconds
        if self.is_contended or self.round_left_s <= 0:  # until then, no order of turns depends on the charges
            self._charge_slices()
        if self.round_left_s <= 0:
            self.start_calling()
            caller = account.caller
            if caller is self._heaviest and not caller.is_resting and (seconds > _OVERLONG_S or self._is_applying()):
                # A request takes several turns, and so does a slow write that it is waiting behind. Without a rest, it
                # would wait for the heaviest caller before each of them.
                caller.is_resting = True
                rest_s = min(max(seconds, _OVERLONG_S), _REST_MAX_S)
                asyncio.get_running_loop().call_later(rest_s, self._end_rest, caller)

    def _charge_slices(self) -> None:
        for account, seconds in self._uncharged_s.items():
            account.charge(seconds)
            self._recent_s[account] = self._recent_s.get(account, 0.0) + seconds
        self._uncharged_s.clear()

    def _end_rest(self, caller: Group) -> None:
        caller.is_resting = False
        self.enqueue(caller)
        self.start_calling()

    def start_calling(self) -> None:
        """Make slices queue, and call them in turn until none is left."""
        if not self.is_contended:
            self.is_contended = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self._call_turns, loop, _PAUSE_PASSES, 1)

    def wait_for_turn(self, account: Account, *, is_first: bool) -> _Turn:
        """Queue a slice, last in its account or, with `is_first`, first. The future completes when it is called."""
        turn = asyncio.get_running_loop().create_future()
        if is_first:
            account.turns.appendleft(turn)
        else:
            account.turns.append(turn)
        self.enqueue(account)
        return turn

    def enqueue(self, branch: _Branch) -> None:
        """Enter `branch` and its ancestors in their parents' queues."""
        while (group := branch.parent) is not None and branch.queued_in is not group:
            if not group.queue:
                group.waiting_since = self.clock()
            branch.tag, branch.queued_in = max(branch.tag, group.clock), group
            heapq.heappush(group.queue, (branch.tag, next(self._order), branch))
            branch = group

    def release_turns(self, account: Account) -> None:
        """Call all waiting slices of an account that has become exempt."""
        while (turn := account.next_turn(0.0)) is not None:
            turn.set_result(None)

    def _call_turns(self, loop: asyncio.AbstractEventLoop, pause_passes: int, count: int) -> None:
        """Call up to `count` waiting slices. This runs once in every event loop pass while the loop is contended.

        The slices run in the next pass, so their length is not known yet. The count therefore starts at one in each
        round and doubles, and a slice that finds the round over goes back to the head of its account's queue.
        """
        if self.round_left_s <= 0:
            if pause_passes:
                loop.call_soon(self._call_turns, loop, pause_passes - 1, 1)
                return
            self._review_round_length()
            self.measure_memory()
            self.round_left_s = self.round_s
        now, called = self.clock(), 0
        while called < count and (turn := self.root.next_turn(now)) is not None:
            turn.set_result(None)
            called += 1
        if called:
            loop.call_soon(self._call_turns, loop, _PAUSE_PASSES, 2 * count)
        else:
            self.is_contended = False

    def _review_round_length(self) -> None:
        """Make rounds long only if no caller that keeps sending the occasional request would wait for them."""
        now = self.clock()
        if now < self._reviewed_at + _REVIEW_S:
            return
        by_account = {account: used_s for account, used_s in self._recent_s.items() if account.caller.kind != "node"}
        by_caller: dict[Group, float] = {}
        for account, used_s in by_account.items():
            by_caller[account.caller] = by_caller.get(account.caller, 0.0) + used_s
        for caller, used_s in by_caller.items():
            caller.load_s, caller.load_at = caller.load(now) + used_s, now
        shared_s = sum(self._recent_s.values()) - sum(by_account.values())
        self._recent_s, self._reviewed_at = {}, now
        heaviest_s = max([shared_s, *by_caller.values()])
        heavy_s = max([shared_s / _LIGHT_SHARED_DIVISOR, *(s / _LIGHT_CALLER_DIVISOR for s in by_caller.values())])
        light: list[_Branch] = [c for c, used_s in by_caller.items() if c.kind != "anonymous" and used_s < heavy_s]
        if light:
            self._heaviest = next((c for c, s in by_caller.items() if s == heaviest_s and c.kind != "anonymous"), None)
        light_s = max(by_account.values(), default=0.0) / _LIGHT_ACCOUNT_DIVISOR
        light += [account for account, used_s in by_account.items() if used_s < light_s and not account.is_anonymous]
        is_anonymous_flood = any(c.kind == "anonymous" and used_s == heaviest_s for c, used_s in by_caller.items())
        if is_anonymous_flood or any(now < branch.light_at + _LIGHT_FOR_S for branch in light):
            self._short_until = now + _LIGHT_FOR_S
        for branch in light:
            branch.light_at = now
        is_short = now < self._short_until
        self.round_s = SHORT_ROUND_S if is_short else LONG_ROUND_S
        self.writes.has_light_caller = is_short and not is_anonymous_flood
        if not is_short and not light:
            self._heaviest = None

    # Memory

    def measure_memory(self) -> None:
        """Update what the accounts may hold. The next `Account.hold` enforces it."""
        root = self.root
        root.memory_max = self.gauge.measure(root.held_bytes)
        self.measure_above_bytes = min(root.held_bytes + _MEASURE_BYTES, root.memory_max)

    def cut_off_until_within_limit(self, group: Group) -> None:
        """Close the heaviest connections of the node, or of an anonymous pool."""
        while group.held_bytes > group.memory_max:
            account = group.heaviest()
            caller = account.caller
            who = "anonymous callers hold" if account.is_anonymous else f"{caller.kind} {caller.name} holds"
            reason = (
                f"kvstore: connection closed to free memory: {who} {caller.held_bytes} bytes, {account.held_bytes} of "
                f"them on this connection, and the limit of {group.memory_max} is reached; log in, read responses "
                "sooner, keep fewer calls open, or raise --max-client-memory-bytes"
            )
            fields = {"caller": caller.name, "remote": account.host, "held_bytes": account.held_bytes}
            logger.warning("memory limit for clients reached, closing the heaviest connection", extra=fields)
            caller.cut_offs += 1
            on_cut_off = account.on_cut_off
            account.close()
            on_cut_off(reason)


UNMETERED: Final = Account(Scheduler(), "", lambda _reason: None)
"""The account of the node's own calls."""
UNMETERED.exempt()
