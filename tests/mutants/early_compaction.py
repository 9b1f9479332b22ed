"""Deliberate bugs in how history gives way to the quotas."""

from typing import Final

from kvstore.replica.early_compaction import EarlyCompactor
from kvstore.replica.writes import Proposals
from tests.mutants.mutant import Edit, Mutant

_SIM: Final = "tests/sim/test_early_compaction.py"
_REPLICA: Final = "tests/replica/test_early_compaction.py"

MUTANTS: Final = (
    Mutant(
        "compacts early only once a write does not fit",
        Edit(EarlyCompactor.poll, "any(map(_is_due, shares, self._lowest_shares))", "False"),
        test=f"{_SIM}::test_steady_writes_stay_well_below_the_quota_and_a_watcher_misses_nothing",
    ),
    Mutant(
        "rejects a write for which history could make room",
        Edit(Proposals._make_room, "and not compactor.is_waiting", ""),
        test=f"{_SIM}::test_bursts_are_not_rejected_while_leaders_crash",
    ),
    Mutant(
        "compacts again and again while live data is near the quota",
        Edit(EarlyCompactor.poll, "self._lowest_shares = shares", "pass"),
        test=f"{_REPLICA}::test_nearly_full_store_that_hardly_grows_keeps_its_history",
    ),
    Mutant(
        "compacts early against the operator's retention",
        Edit(Proposals.propose_queued, "self._config.history.yields_to_quota and", ""),
        test=f"{_REPLICA}::test_retention_that_the_operator_set_is_kept",
    ),
)
