"""The tree of a node's accounts, and the fair queueing that orders their waiting slices.

The leaves of the tree are the accounts of connections. Each inner node is a `ParentAccount`, which adds up the accounts
below it, such as all the connections of one user. Until a connection logs in, it belongs to its port's *anonymous
pool*, a parent account with a memory limit of its own.

Waiting slices are ordered by start-time fair queueing (Goyal, Vin and Cheng, 1996), which needs no estimate of a
slice's length. Each node of the tree has a *tag*, a number that grows by the time that its slices took. The child with
the lowest tag goes next. For example, if Alice's slices take 4 ms and Bob's take 1 ms, Bob runs four slices for each of
Alice's.

A parent's *clock* is the tag that a child would have if it had used exactly its fair share. If a child uses less, its
tag falls behind the clock, and the difference is the child's *credit*. However long a child has been idle, it is given
at most `SLICE_S` of credit.
"""

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable
from typing import Final, Literal, TypeAlias, cast

TURN_S: Final = 0.025
"""The length of a turn: how long the slices of all callers together may occupy the event loop before a pause.

If the slices have not run for a while, because the node was idle or waited for the disk, a turn can last twice as long.
"""
SLICE_S: Final = 0.005
"""How long a slice may run before it should yield to the event loop."""
RECENT_S: Final = 5.0
"""A caller that was delayed is reported as slowed for this long (`CallerUsage.is_slowed`)."""

Kind: TypeAlias = Literal["user", "host", "anonymous", "node"]
Slice: TypeAlias = Callable[[], object]


_arrivals: Final = itertools.count()  # arrival numbers, which break ties between equal tags


class TreeNode:
    """A node of the tree: a leaf or a parent account."""

    def __init__(self, parent: "ParentAccount | None") -> None:
        self.parent = parent
        self.used_s = 0.0
        self.held_bytes = 0
        self.tag = 0.0 if parent is None else parent.clock
        self.queued_in: ParentAccount | None = None  # the parent in whose queue this node waits, if any

    def next_slice(self, now: float) -> Slice | None:
        """Take the slice that goes next below this node, or return None if no slice is waiting."""
        raise NotImplementedError


class ParentAccount(TreeNode):
    """The whole node, a caller, an anonymous pool, or a host within such a pool."""

    def __init__(self, parent: "ParentAccount | None", kind: Kind, name: str) -> None:
        super().__init__(parent)
        self.kind = kind
        self.name = name
        self.memory_max = math.inf  # in bytes; only the root and the anonymous pools have a limit
        # The children, oldest first. The dict key of a leaf is the leaf itself, and the dict key of a parent account is
        # (kind, name).
        self.children: dict[object, TreeNode] = {}
        self.connections = 0
        self.cut_offs = 0  # connections that were closed to free memory
        self.clock = 0.0

        self.waited_s = 0.0
        self.waiting_since = 0.0  # when `queue` last went from empty to not empty
        self.waited_until = 0.0  # the end of the last wait that `waited_s` includes
        self.slowed_at = -math.inf  # when this caller was last delayed, for `CallerUsage.is_slowed`

        # The account for work that serves several connections at once; see `Scheduler.shared_account`.
        self.shared: Leaf | None = None
        # A heap of (tag, arrival number, child) for the children that may have a slice waiting.
        self.queue: list[tuple[float, int, TreeNode]] = []

    def next_slice(self, now: float) -> Slice | None:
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

    def note_slowed(self, now: float) -> None:
        """Record that this caller is waiting for memory."""
        self.slowed_at = now

    def note_cut_off(self) -> None:
        """Record that one of this caller's connections is closed to free memory."""
        self.cut_offs += 1

    def pick_victim(self) -> "Leaf":
        """Choose a connection to close, from the caller or host that holds the most memory.

        Among the connections of that caller or host, consider those that hold at least half as much memory as the
        largest one, and choose the oldest.

        Always choosing the largest connection would be unfair to new clients. A connection that is logging in holds
        slightly more memory than an idle one, so a flood of idle connections would get every login closed.
        """
        largest = max(self.children.values(), key=lambda child: child.held_bytes)
        if isinstance(largest, Leaf):
            largest = next(child for child in self.children.values() if 2 * child.held_bytes >= largest.held_bytes)
        return largest.pick_victim() if isinstance(largest, ParentAccount) else cast("Leaf", largest)


class Leaf(TreeNode):
    """An account's place in the tree. `kvstore.callers.accounts.Account` adds the methods that connections use.

    Attributes:
        caller: The user, host or anonymous pool that is charged.
        is_exempt: Whether the connection is neither charged nor made to wait. A peer's connection is exempt.
        waiting: The slices that wait for a turn, oldest first.
    """

    def __init__(self, root: ParentAccount) -> None:
        super().__init__(None)
        self.caller = root
        self.is_exempt = False
        self.is_closed = False
        self.waiting: deque[Slice] = deque()
        self._path: tuple[ParentAccount, ...] = ()  # from the parent to the root

    def _attach(self, parent: ParentAccount) -> None:
        """Become a child of `parent`, and add this account's memory to its ancestors."""
        self.parent = parent
        self.tag = parent.clock  # start without credit, so that reconnecting gains nothing
        parent.children[self] = self

        path = [parent]
        while path[-1].parent is not None:
            path.append(path[-1].parent)
        self._path = tuple(path)
        self.caller = path[-2]  # the parent account directly below the root

        for ancestor in path:
            ancestor.connections += 1
            ancestor.held_bytes += self.held_bytes

    def _detach(self, parent: ParentAccount) -> None:
        """Remove the account and its memory from `parent` and the other ancestors.

        `self.parent` stays set, so that the account's remaining tasks can still queue for a turn.
        """
        del parent.children[self]
        for ancestor in self._path:
            ancestor.connections -= 1
            ancestor.held_bytes -= self.held_bytes

    def enqueue(self, clock: Callable[[], float]) -> None:
        """Enter this account and its ancestors in their parents' queues."""
        child: TreeNode = self
        parent = child.parent
        while parent is not None and child.queued_in is not parent:
            if not parent.queue:
                parent.waiting_since = clock()
            child.tag = max(child.tag, parent.clock - SLICE_S)
            child.queued_in = parent
            heapq.heappush(parent.queue, (child.tag, next(_arrivals), child))
            child = parent
            parent = child.parent

    def move_to_back(self) -> None:
        """Put this account's next slice behind those of the other waiting accounts of its parent."""
        parent = self._path[0]
        waiting_tags = [tag for tag, _, _ in parent.queue]
        self.tag = max([self.tag, *waiting_tags])

    def charge(self, seconds: float) -> None:
        """Charge time that was spent for this connection."""
        child: TreeNode = self
        for parent in self._path:
            child.used_s += seconds
            start = max(child.tag, parent.clock - SLICE_S)
            child.tag = start + seconds
            # While children are waiting, the clock advances by one child's fair share: `seconds` divided by the number
            # of competing children. The clock must advance because a new connection takes the clock as its tag. If the
            # clock stood still, one new connection after another could go ahead of the older connections, and starve
            # them.
            if parent.queue:
                parent.clock += seconds / (len(parent.queue) + 1)
            elif start > parent.clock:  # nobody is waiting, so this time was not at anybody's expense
                parent.clock = start
            child = parent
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

    def next_slice(self, _now: float) -> Slice | None:
        """Take the slice that has waited longest."""
        return self.waiting.popleft() if self.waiting else None
