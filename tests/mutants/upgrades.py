"""Deliberate bugs that make replicas with different releases or flags apply a log entry differently.

Each `Edit(function, old, new)` patches source text. The named test must then fail.

`CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS` is the cluster version from which a log entry may carry the --max-txn-ops
limit, the leases of a batch of puts, or an alarm for member 0, which means no member in particular.
"""

from typing import Final

from kvstore.api.base import Service
from kvstore.api.batch import BatchService
from kvstore.state.alarms import Alarms
from kvstore.state.apply import Executor
from tests.mutants.mutant import Edit, Mutant

_SCENARIO: Final = "tests/sim/test_scenarios.py::test_entry_carries_the_rules_under_which_every_replica_applies_it"

MUTANTS: Final = (
    Mutant(
        "ignores the transaction limit in a log entry",
        Edit(Executor._execute, "entry.txn_operations_max", "0"),
        test=_SCENARIO,
    ),
    Mutant(
        "accepts an alarm for member 0 that an earlier release rejected",
        Edit(Alarms.apply, "allows_member_zero and ", ""),
        test=_SCENARIO,
    ),
    Mutant(
        "logs a transaction limit that some members cannot read",
        Edit(Service.txn_operations_max_for_log_entry, "CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS", "0"),
        test="tests/api/test_kv.py::test_raised_transaction_limit_waits_for_all_members_to_be_upgraded",
    ),
    Mutant(
        "batches leased puts although some members would ignore the leases",
        Edit(BatchService._put_entries, "CLUSTER_VERSION_WITH_OPTIONAL_ENTRY_FIELDS", "0"),
        test="tests/frontend/test_batching.py::test_leased_puts_share_an_entry_once_all_members_are_upgraded",
    ),
    Mutant(
        "ignores the leases of a put batch",
        Edit(Executor._apply_put_batch, "puts.leases[:] or ", ""),
        test="tests/sim/test_scenarios.py::test_batched_puts_expire_with_their_lease_after_a_failover",
    ),
)
