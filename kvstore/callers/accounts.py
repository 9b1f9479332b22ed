"""The tree of accounts, and the scheduler that serves it.

The order of waiting slices is start-time fair queueing (Goyal, Vin and Cheng, 1996), which needs no estimate of a
slice's length: a branch's *tag* grows by the time that its slices took, and the branch with the lowest tag goes next.
A group's *clock* is the tag of a child that has used exactly its share. A child that uses less falls behind the clock,
and is *light*. Idling earns it at most one slice of credit.
"""

import asyncio
import heapq
import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import Context
from functools import partial
from typing import Any, Final, Generic, Literal, NamedTuple, TypeAlias, TypeVar

from kvstore.callers.memory import MemoryGauge, ProcessMemory
from kvstore.callers.write_window import WriteWindow

logger = logging.getLogger(__name__)

MEMORY_BYTES_MAX: Final = 512 << 20
"""The default of `--max-client-memory-bytes`."""
TURN_S: Final = 0.025
"""How long callers may keep the loop from everything else. After idle time or a slow disk write, they get up to two."""
SLICE_S: Final = 0.005
"""The length at which a slice should end."""
TASK_BYTES: Final = 6 << 10
"""Approximate memory of a task with the frames, futures and context of a call."""

_PAUSE_PASSES: Final = 8  # event loop passes between turns; an iteration of the node loop takes several
_STARTING_MAX: Final = 16  # connections of one host that compete to begin a handshake; more would only delay each other
_SMALL_BYTES: Final = 1 << 20  # less than this is no reason to hold a connection back, or to measure the process
_IDLE_CALLERS_MAX: Final = 256  # callers without a connection whose totals are kept
_RECENT_S: Final = 5.0  # how long a caller counts as slowed after it was held back, and a client as reading

T = TypeVar("T")
Kind: TypeAlias = Literal["user", "host", "anonymous", "node"]
_Slice: TypeAlias = Callable[[], object]


class CallerUsage(NamedTuple):
    """What one caller has cost this node. The kind `anonymous` stands for all who have not logged in on one port."""

    name: str
    kind: Kind
    connections: int
    used_s: float
    waited_s: float  # time during which it had a slice or a write waiting
    held_bytes: int
    cut_offs: int
    is_slowed: bool


class _Branch:
    """An account or a group of them."""

    def __init__(self, parent: "Group | None") -> None:
        self.parent = parent
        self.used_s = 0.0
        self.held_bytes = 0
        self.tag = 0.0 if parent is None else parent.clock
        self.queued_in: Group | None = None

    def next_slice(self, now: float) -> _Slice | None:
        """Remove and return the waiting slice that is next in this branch."""
        raise NotImplementedError

    def heaviest(self) -> "Account":
        """Return the connection that this branch should lose first."""
        raise NotImplementedError


class Group(_Branch):
    """The whole node, a caller, an anonymous pool, or a host within such a pool."""

    def __init__(self, parent: "Group | None", kind: Kind, name: str) -> None:
        super().__init__(parent)
        self.kind = kind
        self.name = name
        self.memory_max = math.inf
        self.children: dict[object, _Branch] = {}  # oldest first
        self.connections = self.cut_offs = 0
        self.clock = self.waited_s = self.waiting_since = self.waited_until = 0.0
        self.slowed_at = -math.inf
        self.shared: Account | None = None
        self.memory_queue = asyncio.Lock()
        self.start_queue = asyncio.Semaphore(_STARTING_MAX)
        self.queue: list[tuple[float, int, _Branch]] = []  # a heap of the children that may have a slice waiting

    def next_slice(self, now: float) -> _Slice | None:
        """Take a slice from the child with the lowest tag."""
        queue = self.queue
        while queue:
            tag, order, child = queue[0]
            if child.queued_in is not self:  # it has moved to another caller
                heapq.heappop(queue)
            elif tag < child.tag:  # it was charged after it was queued
                heapq.heapreplace(queue, (child.tag, order, child))
            elif (work := child.next_slice(now)) is None:
                heapq.heappop(queue)
                child.queued_in = None
            else:
                self.clock = max(self.clock, tag)
                self.note_wait(self.waiting_since, now)
                return work
        return None

    def note_wait(self, since: float, now: float) -> None:
        """Record that a slice or a write has been waiting. Waits that overlap count once."""
        self.waited_s += now - max(since, self.waited_until)
        self.waited_until = now
        if now - since > TURN_S and self.parent is not None and self.tag >= self.parent.clock:
            self.slowed_at = now  # a light caller is not held back, only unlucky

    def heaviest(self) -> "Account":
        """Choose the heaviest caller or host and, of its connections that hold a similar amount, the oldest.

        Otherwise a flood of idle connections would displace every login, which holds slightly more than they do.
        """
        children = self.children.values()
        heaviest = max(children, key=lambda child: child.held_bytes)
        if isinstance(heaviest, Group):
            return heaviest.heaviest()
        return next(child for child in children if 2 * child.held_bytes >= heaviest.held_bytes).heaviest()


class Account(_Branch):
    """The time and memory of one connection. `Scheduler.open` creates it.

    Attributes:
        caller: The user, host or anonymous pool that is charged.
        is_anonymous: Whether the connection is in an anonymous pool.
        is_exempt: Whether the connection is neither charged nor made to wait, as that of a peer is not.
        is_upload_admitted: Whether a request that is still arriving has already waited for memory.
    """

    def __init__(self, scheduler: "Scheduler", host: str, on_cut_off: Callable[[str], None]) -> None:
        super().__init__(None)
        self.scheduler = scheduler
        self.host = host
        self.caller = scheduler.root
        self.pool: Group | None = None
        self.is_anonymous = self.is_exempt = self.is_closed = self.is_upload_admitted = False
        self.unsent_bytes = 0
        self.on_cut_off = on_cut_off
        self.waiting: deque[_Slice] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._path: tuple[Group, ...] = ()  # from the parent to the root
        self._room_queue = asyncio.Lock()  # so that a connection has one place in its caller's queue
        self._client_has_read: asyncio.Event | None = None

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
        self.is_exempt, self.is_anonymous = True, False
        while self.waiting:
            asyncio.get_running_loop().call_soon(self.waiting.popleft())

    def close(self) -> None:
        """Release all memory. Tasks that are still running keep taking turns."""
        if not self.is_closed:
            self._leave()
            self.scheduler.forget(self)
            self.is_closed, self.held_bytes = True, 0
            self.on_cut_off = lambda _reason: None  # a reference cycle would keep the connection alive

    def move_to(self, group: Group) -> None:
        """Make the account a child of `group`, together with its memory and its waiting slices."""
        if self.is_closed:
            return
        self._leave()
        self.parent, self.tag = group, group.clock  # without credit, or reconnecting would earn some
        group.children[self] = self
        path = [group]
        while path[-1].parent is not None:
            path.append(path[-1].parent)
        self._path, self.caller = tuple(path), path[-2]
        self.is_anonymous = self.caller.kind == "anonymous"
        for ancestor in path:
            ancestor.connections += 1
            ancestor.held_bytes += self.held_bytes
        if self.waiting:
            self.scheduler.enqueue(self)

    def _leave(self) -> None:
        if self.parent is not None:
            del self.parent.children[self]
            for group in self._path:
                group.connections -= 1
                group.held_bytes -= self.held_bytes
            self.scheduler.retire_if_idle(self.parent)

    # Time

    @property
    def is_light(self) -> bool:
        """Whether the connection, or the caller or host that it belongs to, has lately used less than its share."""
        branch: _Branch = self
        for group in self._path:
            if branch.tag < group.clock:
                return True
            branch = group
        return False

    def must_wait(self) -> bool:
        """Return whether a slice has to queue, given that the scheduler `is_contended`."""
        return not self.is_exempt and (self.scheduler.left_s <= 0 or bool(self.waiting) or not self.is_light)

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
        scheduler = self.scheduler
        if self.is_exempt:
            work(*arguments)
        elif scheduler.is_contended and self.must_wait():
            return False
        else:
            scheduler.run_slice(self, work, *arguments)
        return True

    def run(self, work: Callable[[], object]) -> None:
        """Call `work` as a slice, now or in a later turn. Do not call this within a slice."""
        if not self.try_run(work):
            self.waiting.append(partial(self.scheduler.run_slice, self, work))
            self.scheduler.enqueue(self)

    async def wait_to_start(self) -> None:
        """Wait for a slice in which to begin a handshake. In a crowd, the connections that have begun go first.

        By tags alone, thousands would each take their costly first step before any took its second, and then time out.
        """
        group = self._path[0]
        is_crowded = group.start_queue.locked()
        async with group.start_queue:
            if is_crowded:
                self.tag = max([self.tag, *(tag for tag, _, _ in group.queue)])
            await asyncio.sleep(0)

    def is_slice_over(self) -> bool:
        """Return whether the running slice should end. A task ends it with `await asyncio.sleep(0)`."""
        scheduler = self.scheduler
        return not self.is_exempt and scheduler.clock() - scheduler.slice_started_at >= SLICE_S

    def run_charged(self, work: Callable[[], object]) -> None:
        """Call `work` within the slice of a shared account, and charge its time to this one as well."""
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
            if group.queue:  # this also keeps a stream of new connections from starving the older ones
                group.clock += seconds / (len(group.queue) + 1)
            elif start > group.clock:  # nobody is waiting, so this time was not at anybody's expense
                group.clock = start
            branch = group
        if self.is_closed and self.parent is not None:
            self.tag = self.parent.clock  # its tasks go first, because they free memory that is no longer counted

    def next_slice(self, _now: float) -> _Slice | None:
        """Take the slice that has waited longest."""
        return self.waiting.popleft() if self.waiting else None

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
        """Return whether a call may start without `wait_for_room`. What the caller's others hold is no matter.

        One connection may fill half of the limit, two a third each, and so on, which leaves room for a newcomer without
        reserving any (Choudhury and Hahne, "Dynamic queue length thresholds", 1998).
        """
        if self.held_bytes < _SMALL_BYTES:
            return True
        root = self.scheduler.root
        return not self.is_anonymous and self.held_bytes <= root.memory_max - root.held_bytes

    def can_buffer_response(self) -> bool:
        """Return whether to build another response, rather than wait until the client has read earlier ones."""
        return not self.unsent_bytes or self.has_room()

    @property
    def pressure(self) -> float:
        """Above 1, large requests and responses `wait_for_memory`: the caller holds over eight times what is free."""
        root = self.scheduler.root
        return self.caller.held_bytes / (8 * max(1, root.memory_max - root.held_bytes))

    def note_unsent(self, size: int) -> None:
        """Report how many of the held bytes wait for the client to read them."""
        unread_since = self.scheduler.unread_since
        if size < self.unsent_bytes:
            del unread_since[self]
            if self._client_has_read is not None:
                self._client_has_read.set()
        if size:
            unread_since.setdefault(self, time.monotonic())
        self.unsent_bytes = size

    async def wait_for_room(self) -> None:
        """Wait for memory, and then until `can_buffer_response`."""
        async with self._room_queue:
            await self.wait_for_memory()
            while not self.can_buffer_response():
                self._client_has_read = asyncio.Event()
                await self._client_has_read.wait()

    async def wait_for_memory(self, pressure_max: float = 1) -> None:
        """Wait in the caller's queue while its `pressure` is too high, and close stalled connections if that lasts.

        The memory may be held by watches, or by the waiting requests themselves, so that waiting frees none. The head
        of the queue therefore goes on after a delay, which grows with the pressure up to a second.
        """
        # If an upload queued again, the node would fill up with complete requests.
        has_queued, self.is_upload_admitted = self.is_upload_admitted, False
        if self.pressure <= pressure_max:
            return
        async with nullcontext() if has_queued else self.caller.memory_queue:
            started_at = time.monotonic()
            while (pressure := self.pressure) > pressure_max:
                if (left_s := started_at + min(TURN_S * pressure**2, 1) - time.monotonic()) > 0:
                    await asyncio.sleep(min(left_s, SLICE_S))
                elif pressure > 1 and (stalled := self.scheduler.heaviest_stalled()) is not None:
                    self.scheduler.cut_off(stalled, self.scheduler.root)
                else:
                    return

    def heaviest(self) -> "Account":
        """Return this account."""
        return self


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


class _Gate(asyncio.Future[None]):
    """What a task awaits while its next step is queued.

    An ordinary future would wake the task in the next event loop pass. The scheduler has to see how long one step takes
    before it starts another, and a pass may also contain a slow disk write, so this one runs the step at once.
    """

    def add_done_callback(self, wake: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        assert context is not None, "only a task awaits this"
        self._wake, self._context = wake, context

    def cancel(self, msg: object = None) -> bool:  # noqa: ARG002
        """Refuse, which makes the task deliver its cancellation with the queued step."""
        return False

    def open(self) -> None:
        self.set_result(None)
        self._context.run(self._wake, self)


class _Sliced(Coroutine[Any, Any, T], Generic[T]):
    """Stands between a task and its coroutine, to time each step and to queue it if it must wait.

    An exception for the coroutine, such as its cancellation, also waits: closing a connection can end thousands.
    """

    __slots__ = ("_account", "_error", "_held_bytes", "_is_queued", "_work")

    def __init__(self, account: Account, work: Coroutine[Any, Any, T], held_bytes: int) -> None:
        self._account = account
        self._work = work
        self._held_bytes = held_bytes
        self._error: BaseException | None = None
        self._is_queued = False

    def send(self, _value: None) -> Any:
        account = self._account
        scheduler = account.scheduler
        if scheduler.is_contended and not self._is_queued and account.must_wait():
            self._is_queued = True
            account.waiting.append((gate := _Gate()).open)
            scheduler.enqueue(account)
            return next(gate.__await__())
        self._is_queued = False
        return scheduler.run_slice(account, self._step)

    def _step(self) -> Any:
        try:
            if self._error is None:
                return self._work.send(None)
            return self._work.throw(self._take_error())
        except BaseException:  # the coroutine has returned or raised
            self._account.hold(-self._held_bytes)
            raise

    def _take_error(self) -> BaseException:
        error, self._error = self._error, None
        assert error is not None
        return error

    def throw(self, error: Any, *_: Any) -> Any:  # a task passes only the exception
        self._error = error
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
        clock: Returns seconds. It is not a CPU clock, because a slice that waits for the disk also blocks the loop.
        is_applying: Returns whether the node is in the middle of a long command, for which all later writes wait.

    Attributes:
        is_contended: Whether callers have used up a turn, and have had slices waiting ever since.
        left_s: The time that is left for slices in this turn or pause.
        unread_since: For each connection with unsent responses, the time since which it has read none.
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
        self.gauge = MemoryGauge(memory_max, process, clock)
        self.root = Group(None, "node", "")
        self.is_contended = False
        self.left_s = TURN_S
        self.slice_started_at = self._slice_ended_at = self._measured_at = clock()
        self.unread_since: dict[Account, float] = {}
        self._order = itertools.count()
        self._idle: dict[Group, None] = {}  # oldest first
        self._undeclared: dict[Account, int] = {}  # the part of `held_bytes` that `_charge_growth` has added
        self._undeclared_bytes = 0
        self.measure_memory()

    @property
    def held_bytes(self) -> int:
        """The memory that all callers together hold."""
        return self.root.held_bytes

    def callers(self) -> list[CallerUsage]:
        """List the callers that have a connection, and the latest that had one."""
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

    def most_connected(self) -> Group:
        """Return the caller that has the most connections."""
        return max(
            (child for child in self.root.children.values() if isinstance(child, Group)),
            key=lambda group: group.connections,
        )

    def pool(self, port: str, wanted_bytes: int = 0) -> Group:
        """Return the anonymous pool of a port. It may hold `wanted_bytes`, from an eighth to half of the limit."""
        pool = self.group(self.root, "anonymous", port)
        pool.memory_max = min(max(wanted_bytes, self.memory_max // 8), self.memory_max // 2)
        return pool

    def open(self, pool: Group, host: str, on_cut_off: Callable[[str], None] = lambda _reason: None) -> Account:
        """Open an account in an anonymous pool. `on_cut_off` gets the reason, and must close the connection."""
        account = Account(self, host, on_cut_off)
        account.pool = pool
        account.move_to(self.group(pool, "host", host))
        return account

    def open_shared(self, name: str, pool: Group | None = None) -> Account:
        """Open an account for work that serves many callers. It takes turns like one more, and holds no memory."""
        return self.shared_account(self.group(pool or self.root, "node", name))

    def shared_account(self, group: Group) -> Account:
        """Return the account for work that serves several of a group's connections. It holds no memory."""
        if group.shared is None:
            group.shared = Account(self, "", lambda _reason: None)
            group.shared.move_to(group)
            group.shared.close()
        return group.shared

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

    def run_slice(self, account: Account, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` now, charge `account` for it, and start a pause if the turn is used up."""
        if is_measured := self.gauge.is_missing_much:
            self.measure_memory()
            resident_bytes, missed_bytes = self.gauge.resident_bytes, self.gauge.missed_bytes
        self.slice_started_at = started_at = self.clock()
        try:
            return work(*arguments)
        finally:
            if not account.is_exempt:
                now = self.clock()
                seconds = now - started_at
                account.charge(seconds)
                if not self.is_contended:  # whatever else has had the loop since the last slice earns callers as much
                    self.left_s = min(self.left_s + started_at - self._slice_ended_at, 2 * TURN_S)
                self.left_s -= seconds
                self._slice_ended_at = now
                if self.left_s <= 0 and not self.is_contended:
                    self._start_pause()
                if is_measured:
                    self._charge_growth(account, resident_bytes, missed_bytes)
                elif now > self._measured_at + SLICE_S:
                    self.measure_memory()

    def enqueue(self, branch: _Branch) -> None:
        """Enter `branch` and its ancestors in their parents' queues."""
        while (group := branch.parent) is not None and branch.queued_in is not group:
            if not group.queue:
                group.waiting_since = self.clock()
            branch.tag, branch.queued_in = max(branch.tag, group.clock - SLICE_S), group
            heapq.heappush(group.queue, (branch.tag, next(self._order), branch))
            branch = group

    def _start_pause(self) -> None:
        """Leave the loop to consensus and peers. Light connections may use one slice's time of the pause."""
        self.is_contended, self.left_s = True, SLICE_S
        asyncio.get_running_loop().call_soon(self._continue_pause, self.clock(), _PAUSE_PASSES)

    def _continue_pause(self, since: float, passes: int) -> None:
        """Count a pass. A pause lasts at most a turn, so a slow disk or a long command leaves callers their share."""
        paused_s = self.clock() - since - (SLICE_S - self.left_s)  # without the slices of light connections
        if (passes > 0 or self._is_applying()) and paused_s < TURN_S:
            asyncio.get_running_loop().call_soon(self._continue_pause, since, passes - 1)
            return
        self.left_s = min(max(paused_s, TURN_S), 2 * TURN_S)
        try:
            while self.left_s > 0 and (work := self.root.next_slice(self.clock())) is not None:
                work()
        finally:
            if self.root.queue:
                self._start_pause()
            else:
                self.is_contended, self._slice_ended_at = False, self.clock()

    # Memory

    def measure_memory(self) -> None:
        """Update what the accounts may hold. The next `Account.hold` enforces it."""
        root, gauge = self.root, self.gauge
        self._measured_at = self.clock()
        gauge.measure(root.held_bytes - self._undeclared_bytes, root.held_bytes)
        if self._undeclared_bytes > gauge.missed_bytes + _SMALL_BYTES:  # some was freed, and nobody knows whose
            kept = gauge.missed_bytes / self._undeclared_bytes
            for account, size in self._undeclared.items():
                self._undeclared[account] = int(size * kept)
                account.hold(self._undeclared[account] - size)
            self._undeclared_bytes = sum(self._undeclared.values())
        # Callers may always hold a quarter, in case it is the node's own memory that has grown.
        uncharged_bytes = max(0, gauge.missed_bytes - self._undeclared_bytes)
        root.memory_max = max(gauge.usable_bytes - uncharged_bytes, self.memory_max // 4)
        self.measure_above_bytes = min(root.held_bytes + _SMALL_BYTES, root.memory_max)

    def _charge_growth(self, account: Account, resident_bytes: int, missed_bytes: int) -> None:
        """Charge what the process has grown beyond the accounts since it had the given sizes, before a slice."""
        self.measure_memory()
        size = min(self.gauge.resident_bytes - resident_bytes, self.gauge.missed_bytes - missed_bytes)
        if size > 0 and not account.is_closed:
            self._undeclared[account] = self._undeclared.get(account, 0) + size
            self._undeclared_bytes += size
            account.hold(size)

    def forget(self, account: Account) -> None:
        """Drop the undeclared memory and the unsent responses of an account that is closing."""
        self._undeclared_bytes -= self._undeclared.pop(account, 0)
        account.note_unsent(0)

    def heaviest_stalled(self) -> Account | None:
        """Return the heaviest of the connections that hold much and whose clients have stopped reading."""
        before = time.monotonic() - _RECENT_S
        stalled = [one for one, since in self.unread_since.items() if since < before and one.held_bytes >= _SMALL_BYTES]
        return max(stalled, key=lambda account: account.held_bytes, default=None)

    def cut_off_until_within_limit(self, group: Group) -> None:
        """Close connections of the node, the stalled ones first, or the heaviest of an anonymous pool."""
        while group.held_bytes > group.memory_max:
            stalled = self.heaviest_stalled() if group is self.root else None
            self.cut_off(stalled or group.heaviest(), group)

    def cut_off(self, account: Account, group: Group) -> None:
        """Close a connection because `group` is short of memory."""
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
