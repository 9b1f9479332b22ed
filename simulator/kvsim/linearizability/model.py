"""Sequential reference model of the key-value store: a dict of entries and a revision counter.

The linearizability checkers compare recorded responses with this model, which shares no code with the store. As in
etcd, a write that changes something increments the revision. Reads, failed comparisons and deletes that match no key
return the current revision.
"""

from bisect import bisect_left, insort
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple, assert_never

Compare = Literal["value", "version", "create_revision", "mod_revision"]


class KeyValue(NamedTuple):
    """A stored entry, with the fields of etcd's `mvccpb.KeyValue`."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Put:
    """A write of one key, attached to `lease` unless that is 0."""

    key: bytes
    value: bytes
    lease: int = 0


@dataclass(frozen=True, slots=True)
class Range:
    """A linearizable read of the latest revision. `range_end` and `limit` follow etcd's `RangeRequest`."""

    key: bytes
    range_end: bytes = b""
    limit: int = 0


@dataclass(frozen=True, slots=True)
class Delete:
    """A delete of one key, or of the interval [key, range_end)."""

    key: bytes
    range_end: bytes = b""


@dataclass(frozen=True, slots=True)
class CompareAndSwap:
    """A transaction that writes `value` to `key` if a field of the key equals `expected`.

    `compare` says which field is compared. If `value` is None, the transaction deletes the key instead of writing it.
    For a missing key, the version and both revisions are 0, and every comparison of the value fails.

    Only the lock service sets `queue`, which is the key prefix of a lock's waiters. The oldest key with that prefix
    holds the lock. If `key` is that oldest key, the transaction fails even if the comparison succeeds.
    """

    key: bytes
    compare: Compare
    expected: bytes | int
    value: bytes | None
    queue: bytes = b""

    def __post_init__(self) -> None:
        if isinstance(self.expected, bytes) != (self.compare == "value"):
            raise ValueError(f"expected={self.expected!r} has the wrong type for compare={self.compare}")


Write = Put | Delete | CompareAndSwap
Action = Write | Range


@dataclass(frozen=True, slots=True)
class EndLease:
    """Expiry or revocation of a lease, which deletes its keys in one revision.

    It is read from the replicated log, and is never one of the recorded client operations.
    """

    lease: int


@dataclass(frozen=True, slots=True)
class Response:
    """A successful response. Fields that the client did not record are None and are not checked.

    Attributes:
        revision: Revision in the response header.
        entries: Entries returned by a range, or the previous entries for a write.
        count: Number of keys in a range regardless of its limit, or number of keys deleted.
        succeeded: Whether the comparison of a compare-and-swap held.
    """

    revision: int
    entries: tuple[KeyValue, ...] | None = None
    count: int | None = None
    succeeded: bool | None = None

    def matches(self, expected: "Response") -> bool:
        """Return whether every field that is not None in this response has the same value in `expected`."""
        return (
            self.revision == expected.revision
            and (self.entries is None or self.entries == expected.entries)
            and (self.count is None or self.count == expected.count)
            and (self.succeeded is None or self.succeeded == expected.succeeded)
        )


class ApplyResult(NamedTuple):
    """A response, plus each changed key with its previous entry (None if the key was created)."""

    response: Response
    changes: tuple[tuple[bytes, KeyValue | None], ...]


class Model:
    """The store's contents at one revision. `apply` executes an action, and `undo` reverts it."""

    def __init__(self, *, revision: int = 1, entries: Iterable[KeyValue] = ()) -> None:
        self.revision = revision
        self._entries = {entry.key: entry for entry in entries}
        self._keys = sorted(self._entries)

    def get(self, key: bytes) -> KeyValue | None:
        """Return the entry for `key`, if it exists."""
        return self._entries.get(key)

    def select(self, key: bytes, range_end: bytes) -> tuple[KeyValue, ...]:
        """Return the entries in an etcd key range, sorted by key."""
        if not range_end:
            entry = self._entries.get(key)
            return () if entry is None else (entry,)
        start = bisect_left(self._keys, key)
        end = len(self._keys) if range_end == b"\0" else bisect_left(self._keys, range_end)
        return tuple(self._entries[key] for key in self._keys[start:end])

    def snapshot(self) -> tuple[KeyValue, ...]:
        """Return all entries, sorted by key."""
        return tuple(self._entries[key] for key in self._keys)

    def apply(self, action: Action | EndLease) -> ApplyResult:
        """Execute `action` and return its response and changes."""
        match action:
            case Put():
                return self._put(action)
            case Range():
                entries = self.select(action.key, action.range_end)
                page = entries[: action.limit] if action.limit > 0 else entries
                return ApplyResult(Response(self.revision, page, len(entries)), ())
            case Delete():
                return self._delete(self.select(action.key, action.range_end))
            case CompareAndSwap():
                return self._compare_and_swap(action)
            case EndLease():
                return self._delete(tuple(entry for entry in self.snapshot() if entry.lease == action.lease))
            case _:
                assert_never(action)

    def undo(self, result: ApplyResult) -> None:
        """Revert the `apply` call that returned `result`. Calls must be undone in reverse order."""
        if result.changes:
            self.revision -= 1
        for key, before in result.changes:
            self._set(key, before)

    def dry_run(self, action: Action) -> Response:
        """Return the response to `action` without changing the state."""
        result = self.apply(action)
        self.undo(result)
        return result.response

    def _compare_and_swap(self, action: CompareAndSwap) -> ApplyResult:
        before = self.select(action.key, b"")
        field_if_absent = None if action.compare == "value" else 0
        actual = getattr(before[0], action.compare) if before else field_if_absent
        queue = self.select(action.queue, prefix_end(action.queue)) if action.queue else ()
        oldest = min(queue, key=lambda entry: entry.create_revision, default=None)
        if actual != action.expected or oldest in before:
            return ApplyResult(Response(self.revision, before, succeeded=False), ())
        result = self._delete(before) if action.value is None else self._put(Put(action.key, action.value))
        return ApplyResult(Response(self.revision, before, succeeded=True), result.changes)

    def _put(self, put: Put) -> ApplyResult:
        self.revision += 1
        before = self._entries.get(put.key)
        create_revision = before.create_revision if before else self.revision
        version = before.version + 1 if before else 1
        self._set(put.key, KeyValue(put.key, put.value, create_revision, self.revision, version, put.lease))
        response = Response(self.revision, (before,) if before else ())
        return ApplyResult(response, changes=((put.key, before),))

    def _delete(self, entries: tuple[KeyValue, ...]) -> ApplyResult:
        for entry in entries:
            self._set(entry.key, None)
        if entries:
            self.revision += 1
        changes = tuple((entry.key, entry) for entry in entries)
        return ApplyResult(Response(self.revision, entries, len(entries)), changes)

    def _set(self, key: bytes, entry: KeyValue | None) -> None:
        """Store `entry` under `key`, or delete the key if `entry` is None. Keep `_keys` sorted."""
        if entry is None:
            if self._entries.pop(key, None) is not None:
                del self._keys[bisect_left(self._keys, key)]
            return
        if key not in self._entries:
            insort(self._keys, key)
        self._entries[key] = entry


def covers(action: Action, key: bytes) -> bool:
    """Return whether `action` reads or writes `key`."""
    range_end = action.range_end if isinstance(action, Range | Delete) else b""
    if not range_end:
        return action.key == key
    return action.key <= key and (range_end == b"\0" or key < range_end)


def prefix_end(prefix: bytes) -> bytes:
    """Return the `range_end` that selects all keys with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
