"""Past changes, the differences between two states, and the plans that make such differences."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, Generic, TypeVar

from kvclient.model.results import Event, KeyValue, V
from kvclient.model.values import Codec, decode_entry

T = TypeVar("T")

# The size limits of one step, which is one of the transactions into which a plan is split with `atomic=False`.
_STEP_KEYS: Final = 4096
_STEP_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Difference(Generic[V]):
    """A key that has different values in two states. `old` or `new` is None where the key does not exist."""

    key: bytes
    old: KeyValue[V] | None
    new: KeyValue[V] | None


@dataclass(frozen=True, slots=True)
class Plan(Generic[V]):
    """The changes that `rollback`, `put_many`, `copy` or `move` made, or would make in a dry run.

    Attributes:
        base_revision: The revision before the writes.
        differences: The writes, in key order: `old` is replaced by `new`.
        leased_keys: Keys that differ from the wanted state but are not written. A rollback skips a key that has a lease
            now, or had a lease in the state that is being restored. `put_many` does not prune a key that has a lease.
        revisions: The revision of each transaction that was written. `rollback(changes=revisions)` undoes them.
        to: For a rollback, the revision whose values are restored. None if the rollback was called with `changes`.
    """

    base_revision: int
    differences: tuple[Difference[V], ...]
    leased_keys: tuple[bytes, ...]
    revisions: tuple[int, ...] = ()
    to: int | None = None

    @property
    def revision(self) -> int | None:
        """The revision of the last transaction that was written, or None if nothing was written."""
        return max(self.revisions, default=None)


def decode_difference(codec: Codec[V], item: Difference[bytes]) -> Difference[V]:
    """Decode the old and the new value of a key."""
    old = None if item.old is None else decode_entry(codec, item.old)
    new = None if item.new is None else decode_entry(codec, item.new)
    return Difference(item.key, old, new)


def decode_plan(codec: Codec[V], plan: Plan[Any]) -> Plan[V]:
    """Decode the values in `plan`."""
    return replace(plan, differences=tuple(decode_difference(codec, item) for item in plan.differences))


def differs(item: Difference[bytes]) -> bool:
    """Return whether the key exists in only one of the two states, or has a different value in each."""
    old_value = item.old.value if item.old else None
    new_value = item.new.value if item.new else None
    return old_value != new_value


def is_leased(item: Difference[bytes]) -> bool:
    """Return whether the key has a lease in either state."""
    return any(kv and kv.lease for kv in (item.old, item.new))


def split_into_steps(items: Iterable[T], key_and_value: Callable[[T], tuple[bytes, bytes]]) -> Iterator[list[T]]:
    """Group writes so that each group fits in one transaction on a server with the default limits."""
    step: list[T] = []
    step_bytes = 0
    for item in items:
        key, value = key_and_value(item)
        item_bytes = 2 * len(key) + len(value)  # the key is sent twice: in the write and in its guard
        is_full = len(step) == _STEP_KEYS or step_bytes + item_bytes > _STEP_BYTES
        if step and is_full:
            yield step
            step = []
            step_bytes = 0
        step.append(item)
        step_bytes += item_bytes
    if step:
        yield step


@dataclass(frozen=True, slots=True)
class Change(Event[V]):
    """An event from a key's history.

    Attributes:
        time: When the leader proposed the change, in UTC. None if the time is unknown, which it always is on etcd.
        author: The user who made the change (empty without authentication), or a cause such as `(lease expiry)`.
    """

    time: datetime | None = None
    author: str = ""


@dataclass(frozen=True, slots=True)
class Diff(Generic[V]):
    """The `differences`, in key order, between the revisions `since` and `until`. Iterating yields the differences."""

    since: int
    until: int
    differences: tuple[Difference[V], ...]

    def __iter__(self) -> Iterator[Difference[V]]:
        return iter(self.differences)

    def __len__(self) -> int:
        return len(self.differences)
