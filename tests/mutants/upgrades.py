"""Deliberate bugs that make replicas with different flags or releases apply a log entry differently, or stop.

Each `Edit(function, old, new)` patches source text. The named test must then fail.
"""

from typing import Final

from kvstore.peers.bootstrap.join import Joiner
from kvstore.replica.membership.reconfiguration import Coordinator, _check_health, _check_support
from kvstore.replica.requests.proposals import Proposals
from kvstore.state.apply import Executor
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.mutants.mutant import Edit, Mutant

_SCENARIO: Final = "tests/sim/test_scenarios.py::test_entry_carries_the_rules_under_which_every_replica_applies_it"
_UPGRADES: Final = "tests/replica/membership/test_upgrades.py"
_SLOT_VERSION: Final = "ClusterConfiguration.of(self._paxos.proposal_configuration).version"

MUTANTS: Final = (
    Mutant(
        "raises the cluster version without a request",
        Edit(Coordinator._continue_changes, "all(_state(report)", "any(_state(report)"),
        test=f"{_UPGRADES}::test_version_rises_by_itself_only_if_no_member_holds_it",
    ),
    Mutant(
        "applies the rules of its own release before the cluster version has risen",
        Edit(Proposals.propose, _SLOT_VERSION, "self._config.version"),
        test=f"{_UPGRADES}::test_up_back_and_up_again_under_writes",
    ),
    Mutant(
        "keeps the old rules after the cluster version has risen",
        Edit(Proposals.propose, _SLOT_VERSION, str(LATEST_CLUSTER_VERSION - 1)),
        test=f"{_UPGRADES}::test_up_back_and_up_again_under_writes",
    ),
    Mutant(
        "raises the cluster version above that of a running member",
        Edit(_check_health, "target.version > current.version", "False"),
        test=f"{_UPGRADES}::test_up_back_and_up_again_under_writes",
    ),
    Mutant(
        "trusts the version that a stopped member last reported",
        Edit(_check_support, "if member not in live", "if member not in progress.reports"),
        test=f"{_UPGRADES}::test_member_that_was_stopped_for_a_rollback_keeps_the_version_down",
    ),
    Mutant(
        "joins a cluster whose version is too low",
        Edit(Joiner.on_reply, "configuration.version < FIRST_CLUSTER_VERSION", "False"),
        test=f"{_UPGRADES}::test_no_node_joins_an_outdated_cluster",
    ),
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
