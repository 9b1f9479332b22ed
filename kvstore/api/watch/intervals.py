"""An interval tree, with which the watch hub finds the watched key ranges that contain a changed key.

Single keys are kept in a dictionary. Ranges are kept in a *treap*: a binary search tree, here ordered by (start, end),
that stays balanced because it is also a heap of random priorities. Each node stores the largest end in its subtree. For
example, a lookup of the key "m" skips a subtree whose largest end is "k", because no range there reaches "m".

Insertion and removal take O(log n) expected time, and a lookup takes O(log n) per result.
"""

from collections.abc import Iterator
from typing import Generic, TypeVar

from kvstore.state.transactions.intervals import Interval

T = TypeVar("T")

_End = tuple[bool, bytes]
"""The sort key of an interval's exclusive end: (whether the interval is unbounded, the end key).

To compare a key with an end, write the key as `(False, key)`.
"""


class IntervalTree(Generic[T]):
    """Maps key intervals to items."""

    def __init__(self) -> None:
        self._items: dict[Interval, T] = {}  # all intervals
        self._keys: dict[bytes, T] = {}  # the intervals that contain a single key
        self._root: _Node[T] | None = None  # the treap of all other intervals

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items.values())

    def get(self, interval: Interval) -> T | None:
        """Return the item of exactly this interval, if any."""
        return self._items.get(interval)

    def add(self, interval: Interval, item: T) -> None:
        """Add an interval that is not in the tree yet."""
        assert interval not in self._items, f"duplicate interval {interval}"
        self._items[interval] = item
        if is_one_key(interval):
            self._keys[interval.start] = item
        else:
            self._root = _insert(self._root, _Node(interval, item))

    def remove(self, interval: Interval) -> None:
        """Remove an interval that is in the tree."""
        del self._items[interval]
        if is_one_key(interval):
            del self._keys[interval.start]
        else:
            self._root = _remove(self._root, _order(interval))

    def containing(self, key: bytes) -> list[T]:
        """Return the items of all intervals that contain `key`."""
        item = self._keys.get(key)
        items = [] if item is None else [item]
        if self._root is None:
            return items
        # Put the key into the form of an `_End`, so that it can be compared with the ends of intervals.
        point: _End = (False, key)
        stack: list[_Node[T] | None] = [self._root]
        while stack:
            node = stack.pop()
            if node is None or node.max_end <= point:
                continue
            stack.append(node.left)
            start, end = node.order
            if start <= key:
                stack.append(node.right)
                if end > point:
                    items.append(node.item)
        return items

    def overlaps_at_least(self, interval: Interval, count: int) -> bool:
        """Return whether `interval` overlaps at least `count` ranges in the tree. Single keys do not count."""
        start, end = _order(interval)
        stack = [self._root]
        while stack and count > 0:
            node = stack.pop()
            if node is None or node.max_end <= (False, start):
                continue
            stack.append(node.left)
            node_start, node_end = node.order
            if (False, node_start) < end:
                stack.append(node.right)
                if node_end > (False, start):
                    count -= 1
        return count <= 0


def is_one_key(interval: Interval) -> bool:
    """Return whether the interval contains exactly one key."""
    return interval.end == interval.start + b"\0"


def _order(interval: Interval) -> tuple[bytes, _End]:
    """Return the key by which the treap sorts an interval."""
    return interval.start, (interval.end is None, interval.end or b"")


class _Node(Generic[T]):
    """A range in the treap. `max_end` is the largest end among this node and its descendants."""

    __slots__ = ("item", "left", "max_end", "order", "priority", "right")

    def __init__(self, interval: Interval, item: T) -> None:
        self.order = _order(interval)
        self.item = item
        # Python salts the hashes of bytes, so clients cannot choose ranges whose priorities unbalance the tree.
        self.priority = hash(interval)
        _, self.max_end = self.order
        self.left: _Node[T] | None = None
        self.right: _Node[T] | None = None

    def update_max_end(self) -> "_Node[T]":
        """Recompute `max_end` after a child has changed, and return this node."""
        _, max_end = self.order
        for child in (self.left, self.right):
            if child is not None and child.max_end > max_end:
                max_end = child.max_end
        self.max_end = max_end
        return self


def _insert(tree: "_Node[T] | None", node: "_Node[T]") -> "_Node[T]":
    """Insert `node` into a tree, and return the new root."""
    if tree is None:
        return node
    if node.priority > tree.priority:
        node.left, node.right = _split(tree, node.order)
        return node.update_max_end()
    if node.order < tree.order:
        tree.left = _insert(tree.left, node)
    else:
        tree.right = _insert(tree.right, node)
    return tree.update_max_end()


def _remove(tree: "_Node[T] | None", order: tuple[bytes, _End]) -> "_Node[T] | None":
    """Remove the node whose sort key is `order`, and return the new root."""
    assert tree is not None, f"interval {order} is not in the tree"
    if tree.order == order:
        return _merge(tree.left, tree.right)
    if order < tree.order:
        tree.left = _remove(tree.left, order)
    else:
        tree.right = _remove(tree.right, order)
    return tree.update_max_end()


def _split(tree: "_Node[T] | None", order: tuple[bytes, _End]) -> "tuple[_Node[T] | None, _Node[T] | None]":
    """Split a tree into the nodes before `order` and the rest."""
    if tree is None:
        return None, None
    if tree.order < order:
        tree.right, after = _split(tree.right, order)
        return tree.update_max_end(), after
    before, tree.left = _split(tree.left, order)
    return before, tree.update_max_end()


def _merge(before: "_Node[T] | None", after: "_Node[T] | None") -> "_Node[T] | None":
    """Join two trees, and return the new root. Every node of `before` must sort before every node of `after`."""
    if before is None or after is None:
        return before or after
    if before.priority > after.priority:
        before.right = _merge(before.right, after)
        return before.update_max_end()
    after.left = _merge(before, after.left)
    return after.update_max_end()
