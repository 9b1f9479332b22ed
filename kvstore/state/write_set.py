"""The writes that a transaction's extensions have planned; see `kvstore.state.operations`."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.state.cost_budget import CostBudget
from kvstore.state.errors import DuplicateKey
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable


@dataclass(slots=True)
class WriteSet:
    """Collects writes until the whole transaction is known to succeed.

    Attributes:
        keyspace: The state before the transaction.
        puts: The value and lease of each key to put.
        keys: Those keys, in the order of the operations.
        leases: The TTL of each lease to grant, and whether it ends with its keys, by its id.
    """

    keyspace: Keyspace
    budget: CostBudget
    puts: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)
    leases: dict[int, tuple[int, bool]] = field(default_factory=dict)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Plan a put.

        Raises:
            DuplicateKey: If the key is already planned, as for two of etcd's puts.
            LimitExceeded: If the command's budget is spent.
        """
        if key in self.puts:
            raise DuplicateKey
        self.budget.charge_access(len(key))
        self.puts[key] = (value, lease)
        self.keys.append(key)

    def execute(self, keys: Iterable[bytes]) -> Resumable[None]:
        """Grant the planned leases, and make the puts of `keys` part of the write transaction in progress."""
        while self.leases:
            lease_id, terms = self.leases.popitem()
            self.keyspace.leases.add(lease_id, *terms)
            yield 1
        for key in keys:
            value, lease = self.puts[key]
            self.keyspace.put(key, value, lease)
            yield 1 + (len(key) + len(value)) // BYTES_PER_WORK_UNIT
