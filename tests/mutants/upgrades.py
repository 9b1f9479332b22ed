"""Deliberate bugs that make replicas with different flags apply a log entry differently.

Each `Edit(function, old, new)` patches source text. The named test must then fail.
"""

from typing import Final

from kvstore.state.apply import Executor
from tests.mutants.mutant import Edit, Mutant

_SCENARIO: Final = "tests/sim/test_scenarios.py::test_entry_carries_the_rules_under_which_every_replica_applies_it"

MUTANTS: Final = (
    Mutant(
        "ignores the transaction limit in a log entry",
        Edit(Executor._dispatch, "entry.txn_operations_max", "0"),
        test=_SCENARIO,
    ),
    Mutant(
        "ignores the leases of a put batch",
        Edit(Executor._apply_put_batch, "puts.leases[:] or ", ""),
        test="tests/sim/test_scenarios.py::test_batched_puts_expire_with_their_lease_after_a_failover",
    ),
)
