"""The account through which a connection runs its work and declares its memory, and the `Scheduler` that opens it.

A node has one `Scheduler`, and each connection has one `Account`. `kvstore.callers` explains slices, turns and pauses.
"""

import asyncio
import math
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

from kvstore.callers.memory import ProcessMemory
from kvstore.callers.memory_limit import MEMORY_BYTES_MAX, MemoryLimit, Wait
from kvstore.callers.tasks import SlicedCoroutine
from kvstore.callers.thresholds import (
    FULL,
    INPUT,
    PARSING,
    PRESSURE,
    RESERVE,
    RESPONSES,
    UNREAD_RESPONSES,
    WINDOW_UPDATES,
)
from kvstore.callers.tree import RECENT_S, SLICE_S, TURN_S, Kind, Leaf, ParentAccount, Slice, TreeNode
from kvstore.callers.turns import Turns
from kvstore.callers.write_window import WriteWindow

TASK_BYTES: Final = 6 << 10
"""The approximate memory of a task that serves one call, including its stack frames, futures and context."""

_IDLE_CALLERS_MAX: Final = 256  # how many callers without a connection keep their usage totals

T = TypeVar("T")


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


class Account(Leaf):
    """The time and memory of one connection. `Scheduler.open` creates it.

    Attributes:
        pool: The anonymous pool in which the connection started, and to which `log_out` returns it.
        is_anonymous: Whether the connection is in an anonymous pool.
        unsent_bytes: The part of `held_bytes` that consists of responses that the client has yet to read.
        reserved_bytes: The part of `held_bytes` that is reserved for uploads. When a large request has partly arrived,
            memory is reserved for its remaining bytes.
        may_move_until: The event loop time until which a stopping node may ask this client to move to another node. If
            the client moved any later, the lease that it last renewed might expire during the move.
    """

    def __init__(self, scheduler: "Scheduler", host: str, on_cut_off: Callable[[str], None]) -> None:
        super().__init__(scheduler.root)
        self.scheduler = scheduler
        self._memory = scheduler.memory
        self.host = host
        self.pool: ParentAccount | None = None
        self.is_anonymous = False
        self.unsent_bytes = 0
        self.reserved_bytes = 0
        self.on_cut_off = on_cut_off
        self.may_move_until = math.inf
        self._loop: asyncio.AbstractEventLoop | None = None

    def log_in(self, user: str) -> None:
        """Charge `user` from now on. If `user` is empty because authentication is off, charge the host."""
        kind: Kind = "user" if user else "host"
        name = user or self.host
        is_logged_in = self.caller.kind == kind and self.caller.name == name
        if not self.is_exempt and not is_logged_in:
            self.move_to(self.scheduler.parent_account(self.scheduler.root, kind, name))

    def log_out(self) -> None:
        """Return to the anonymous pool."""
        if self.pool is not None:
            self.move_to(self.scheduler.parent_account(self.pool, "host", self.host))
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
            self._memory.forget_transfers(self)
            self.is_closed = True
            self.held_bytes = 0
            # Drop the callback. It refers to the connection, which refers to this account, and that reference cycle
            # would keep the connection alive.
            self.on_cut_off = lambda _reason: None

    def cut_off(self, reason: str) -> None:
        """Close the account and its connection to free memory. `reason` is the error message for the client."""
        on_cut_off = self.on_cut_off
        self.close()
        on_cut_off(reason)

    def move_to(self, parent: ParentAccount) -> None:
        """Make the account a child of `parent`, together with its memory and its waiting slices."""
        if self.is_closed:
            return
        self._leave()
        self._attach(parent)
        self.is_anonymous = self.caller.kind == "anonymous"
        if self.waiting:
            self.enqueue(self.scheduler.clock)

    def _leave(self) -> None:
        if self.parent is not None:
            self._detach(self.parent)
            self.scheduler.retire_if_idle(self.parent)

    # Time

    def must_wait(self) -> bool:
        """Return whether this account's next slice has to queue. Call this only while `Scheduler.is_contended`.

        While the turn or pause has time left, an account that has used less than its fair share need not queue.
        """
        if self.scheduler.left_s > 0 and not self.waiting:
            child: TreeNode = self
            for parent in self._path:
                if child.tag < parent.clock:
                    return False
                child = parent
        return not self.is_exempt

    def spawn(self, work: Coroutine[Any, Any, T], *, held_bytes: int = 0) -> "asyncio.Task[T]":
        """Start a task, each step of which is a slice.

        Until the task ends, the account holds `held_bytes`, plus `TASK_BYTES` for the task itself.
        """
        if self.is_exempt:
            return asyncio.create_task(work)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()  # cached, because the lookup is a system call before Python 3.12
        task = self._loop.create_task(SlicedCoroutine(self, work, TASK_BYTES + held_bytes))
        self.hold(TASK_BYTES + held_bytes)
        return task

    def adopt(self, task: "asyncio.Task[Any]") -> bool:
        """Charge this account, from now on, for a task that another account has started.

        Return False, and change nothing, if the task is already waiting for a turn in the other account.
        """
        work = task.get_coro()
        if not isinstance(work, SlicedCoroutine):
            return True
        return work.move_to(self)

    def run(self, work: Callable[[], object]) -> None:
        """Call `work` as a slice, now or in a later turn. Do not call this within a slice."""
        if self.is_exempt:
            work()
        elif self.scheduler.is_contended and self.must_wait():
            self.queue_slice(partial(self.scheduler.run_slice, self, work))
        else:
            self.scheduler.run_slice(self, work)

    def queue_slice(self, work: Slice) -> None:
        """Have `work` called when it is this account's turn. `work` must call `Scheduler.run_slice`."""
        self.waiting.append(work)
        self.enqueue(self.scheduler.clock)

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

    # Memory

    def hold(self, size: int) -> None:
        """Add `size` bytes to the memory that the account holds. A negative `size` releases memory.

        If this takes the account's anonymous pool over its limit, connections of the pool are closed, possibly
        including this connection.
        """
        if self.is_closed:
            return
        self.held_bytes += size
        for parent in self._path:
            parent.held_bytes += size
        if size > 0 and self.is_anonymous:
            self._memory.trim_pool(self.caller)
        if self.scheduler.root.held_bytes > self._memory.measure_above_bytes:
            self._memory.measure()

    def note_transfers(self, *, unsent_bytes: int, reserved_bytes: int) -> None:
        """Record the connection's unfinished responses and uploads, and reserve memory for the uploads.

        `unsent_bytes` is how much the client has yet to read, and `reserved_bytes` is how much the client has yet to
        send. A decrease in either number counts as progress of the client.
        """
        has_progressed = unsent_bytes < self.unsent_bytes or reserved_bytes < self.reserved_bytes
        is_awaited = bool(unsent_bytes or reserved_bytes) and not self.is_closed
        if has_progressed or is_awaited:
            self._memory.note_transfers(self, has_progressed=has_progressed, is_awaited=is_awaited)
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
        parent = self.caller if self.is_anonymous else self.scheduler.root
        if parent.held_bytes <= parent.memory_max * PRESSURE:
            return True
        return self.unsent_bytes <= (parent.memory_max - parent.held_bytes) * UNREAD_RESPONSES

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
            await self._memory.wait(Wait(self, condition, blocks_input))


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


class Scheduler(Turns):
    """Keeps the tree of one node's accounts, and opens an account for each connection.

    Args:
        memory_max: Limit in bytes on the memory that the node holds for all callers together.
        process: Measures the memory of the process. Pass None if that is impossible, or if the process runs anything
            besides this node. With None, only the memory that the accounts declare is counted.
        clock: See `Turns`.
        is_applying: See `Turns`.

    Attributes:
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
        self.memory_max = memory_max
        self.writes = WriteWindow(clock, latency_s=TURN_S)
        root = ParentAccount(None, "node", "")
        super().__init__(root, MemoryLimit(root, memory_max, process, self.writes, clock), clock, is_applying)
        # An ordered set of the parent accounts without connections, oldest first.
        self._idle: dict[ParentAccount, None] = {}

    @property
    def held_bytes(self) -> int:
        """The memory that all callers together hold."""
        return self.root.held_bytes

    def callers(self) -> list[CallerUsage]:
        """List the callers that have a connection, and also the callers that have most recently disconnected."""
        now = self.clock()
        return [
            CallerUsage(
                caller.name,
                caller.kind,
                caller.connections,
                caller.used_s,
                caller.waited_s,
                caller.held_bytes,
                caller.cut_offs,
                is_slowed=caller.slowed_at > now - RECENT_S,
            )
            for caller in self.root.children.values()
            if isinstance(caller, ParentAccount) and caller.kind != "node"
        ]

    def pool(self, port: str, wanted_bytes: int = 0) -> ParentAccount:
        """Return a port's anonymous pool, and set the pool's memory limit.

        The limit is `wanted_bytes`, but at least 1/8 and at most 1/2 of the node's limit.
        """
        pool = self.parent_account(self.root, "anonymous", port)
        pool.memory_max = min(max(wanted_bytes, self.memory_max // 8), self.memory_max // 2)
        return pool

    def open(self, pool: ParentAccount, host: str, on_cut_off: Callable[[str], None] = lambda _reason: None) -> Account:
        """Open an account for a new connection, in an anonymous pool.

        `on_cut_off` is called, with an error message, if the connection has to be closed to free memory. It must close
        the connection.
        """
        account = Account(self, host, on_cut_off)
        account.pool = pool
        account.move_to(self.parent_account(pool, "host", host))
        return account

    def shared_account(self, parent: ParentAccount) -> Account:
        """Return the account below `parent` for work that serves several connections at once.

        The account's slices wait for their turns, just as a connection's slices do. But no memory is counted against
        the account.
        """
        if parent.shared is None:
            parent.shared = shared = Account(self, "", lambda _reason: None)
            shared.move_to(parent)
            shared.close()
        return cast("Account", parent.shared)

    def parent_account(self, parent: ParentAccount, kind: Kind, name: str) -> ParentAccount:
        """Return the child of `parent` with this kind and name, creating it if necessary."""
        child = parent.children.get((kind, name))
        if not isinstance(child, ParentAccount):
            child = ParentAccount(parent, kind, name)
            parent.children[kind, name] = child
        self._idle.pop(child, None)
        return child

    def retire_if_idle(self, parent: ParentAccount) -> None:
        """Mark a parent account as idle if it has no connections.

        An idle parent is not deleted at once. If it were, a caller could erase the record of its used time (its tag) by
        reconnecting. The `_IDLE_CALLERS_MAX` most recent idle parents are kept.
        """
        if not parent.connections:
            self._idle[parent] = None
            if len(self._idle) > _IDLE_CALLERS_MAX:
                oldest = next(iter(self._idle))
                del self._idle[oldest]
                assert oldest.parent is not None
                del oldest.parent.children[oldest.kind, oldest.name]


UNMETERED: Final = Account(Scheduler(), "", lambda _reason: None)
"""The account of the node's own calls."""
UNMETERED.exempt()
