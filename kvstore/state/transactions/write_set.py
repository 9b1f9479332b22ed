"""The pending writes of a transaction's extensions (see `kvstore.state.operations`).

Extensions add their writes to a `WriteSet` while `kvstore.state.transactions.txn` plans the transaction, which may
still be rejected. The writes reach the key space only when the transaction is executed.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from kvstore.state import work_units
from kvstore.state.errors import DuplicateKey
from kvstore.state.limits.cost_budget import CostBudget
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.resumable import Resumable


@dataclass(slots=True)
class WriteSet:
    """Collects writes until the whole transaction is known to succeed.

    Attributes:
        keyspace: The state before the transaction.
        budget: The command's budget, which is charged for each put.
        puts: The planned puts. Each key maps to (value, lease id).
        keys: The keys of `puts`, in the order of the operations.
        leases: The planned lease grants. Each lease id maps to (TTL in seconds, `ends_with_keys`).
    """

    keyspace: Keyspace
    budget: CostBudget
    puts: dict[bytes, tuple[bytes, int]] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)
    leases: dict[int, tuple[int, bool]] = field(default_factory=dict)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Plan a put.

        Raises:
            DuplicateKey: If a put of this key is already planned. etcd also rejects two puts of one key.
            LimitExceeded: If the command's budget is spent.
        """
        if key in self.puts:
            raise DuplicateKey
        self.budget.charge_access(len(key))
        self.puts[key] = (value, lease)
        self.keys.append(key)

    def execute(self, keys: Iterable[bytes]) -> Resumable[None]:
        """Grant the planned leases, and execute the planned puts of `keys` in the write transaction in progress."""
        while self.leases:
            lease_id, terms = self.leases.popitem()
            self.keyspace.leases.add(lease_id, *terms)
            yield work_units.LEASE_WRITE
        for key in keys:
            value, lease = self.puts[key]
            self.keyspace.put(key, value, lease)
            yield work_units.for_rows(1, len(key) + len(value))
