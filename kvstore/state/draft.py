"""The writes that a transaction's extensions have planned; see `kvstore.state.operations`."""

from dataclasses import dataclass, field

from kvstore.state.cost_budget import CostBudget
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable


@dataclass(slots=True)
class Draft:
    """A view of the key space that collects writes. Each access is charged, and may raise `LimitExceeded`.

    Attributes:
        now_ms: The time of the batch on the steady clock.
        resumed_ms: When the latest outage that its leader knows of ended, or 0.
        is_overdrawn: Whether the store is at twice a quota, or nearly out of disk space.
        writes: The final value and lease of each written key, or None if it is deleted.
        keys: Those keys, in the order of their first write.
        leases: The TTL of each lease to grant, by its id.
    """

    keyspace: Keyspace
    budget: CostBudget
    now_ms: int = 0
    resumed_ms: int = 0
    is_overdrawn: bool = False
    writes: dict[bytes, tuple[bytes, int] | None] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)
    leases: dict[int, int] = field(default_factory=dict)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it is absent."""
        if key in self.writes:
            written = self.writes[key]
            value = written[0] if written else None
        elif header := self.keyspace.live_header(key):
            value = self.keyspace.value(header) if header.value_length else b""
        else:
            return None
        self.budget.charge_access(len(value or b""))
        return value

    def value_length(self, key: bytes) -> int:
        """Return the length of a key's value, or 0 if it is absent. This reads no value, and is free."""
        if key in self.writes:
            written = self.writes[key]
            return len(written[0]) if written else 0
        return self.keyspace.index.value_length(key)

    def lease(self, key: bytes) -> int:
        """Return the id of a key's lease, or 0 if it has none or is absent. This is free too."""
        if key in self.writes:
            written = self.writes[key]
            return written[1] if written else 0
        header = self.keyspace.live_header(key)
        return header.lease if header else 0

    def has(self, key: bytes) -> bool:
        """Return whether a key exists."""
        self.budget.charge_access(0)
        return (self.writes[key] if key in self.writes else self.keyspace.live_header(key)) is not None

    def set(self, key: bytes, value: bytes | None, lease: int = 0) -> None:
        """Plan a put or, with None, a delete. As in a put, the key loses its lease unless that is passed."""
        self.budget.charge_access(len(key))
        if key not in self.writes:
            self.keys.append(key)
        self.writes[key] = None if value is None else (value, lease)

    def execute(self, keys: list[bytes]) -> Resumable[None]:
        """Grant the planned leases, and make the writes to `keys` part of the write transaction in progress."""
        keyspace, deleted, size_bytes = self.keyspace, [], 0
        while self.leases:
            keyspace.leases.grant(*self.leases.popitem())
            yield 1
        for key in keys:
            if written := self.writes[key]:
                keyspace.put(key, *written)
                size_bytes += len(key) + len(written[0])
            elif keyspace.live_header(key):
                deleted.append(key)
        if deleted:
            yield from keyspace.delete(deleted)
        yield len(keys) - len(deleted) + size_bytes // BYTES_PER_WORK_UNIT
