"""Deliberate bugs in which history is kept, and in how it is deleted."""

from typing import Final

from kvstore.replica.storage.maintainer import Maintainer
from kvstore.replica.storage.maintenance import GarbageCollectionScheduler
from kvstore.replica.storage.quota import Quota
from kvstore.state.mvcc.garbage_collection import GarbageCollector
from kvstore.state.mvcc.key_index import KeyIndexLoader
from kvstore.state.reader import StoreReader
from tests.mutants.mutant import Edit, Mutant

_SIM: Final = "tests/sim/test_compaction.py"
_REPLICA: Final = "tests/replica/storage/test_compaction.py"

MUTANTS: Final = (
    Mutant(
        "lets history take all the room",
        Edit(Quota.history_budgets, "history.kept_bytes(compacted)) / 2", "history.kept_bytes(compacted))"),
        test=f"{_SIM}::test_steady_writes_stay_well_below_the_quota_and_a_watcher_misses_nothing",
    ),
    Mutant(
        "forgets the size of the history at a restart",
        Edit(KeyIndexLoader.add, "ROW_OVERHEAD_BYTES + 2 * len(key) + from_bytes(old[_LENGTH])", "0"),
        test=f"{_SIM}::test_new_leaders_know_the_size_of_the_history",
    ),
    Mutant(
        "raises the alarm for a burst that compaction makes up for",
        Edit(Quota.limit, "(can_yield or store.has_garbage)", "store.has_garbage"),
        test=f"{_SIM}::test_burst_is_refused_only_until_it_is_compacted",
    ),
    Mutant(
        "checks the history's budget only on a timer",
        Edit(Maintainer.on_applied, "self._scheduler.has_history_grown", "False"),
        test=f"{_REPLICA}::test_rewriting_ten_quotas_keeps_half_of_the_room_as_history",
    ),
    Mutant(
        "discards history that frees next to nothing",
        Edit(Quota._smallest_budgets, "self._history_share_min", "1e-9"),
        test=f"{_REPLICA}::test_small_history_survives_new_keys_up_to_the_quota",
    ),
    Mutant(
        "compacts early against the operator's retention",
        Edit(Quota.__init__, "if config.history.yields_to_quota else inf", ""),
        test=f"{_REPLICA}::test_retention_that_the_operator_set_is_kept",
    ),
    Mutant(
        "counts compacted rows against the quota",
        Edit(Quota.room, "min(garbage_bytes, quota_bytes)", "0"),
        test=f"{_REPLICA}::test_compaction_makes_room_before_its_rows_are_deleted",
    ),
    Mutant(
        "refuses writes for the sake of a snapshot",
        Edit(GarbageCollectionScheduler.run_due, "is_urgent and is_leader", "False"),
        test=f"{_REPLICA}::test_snapshot_holds_back_garbage_only_while_the_leader_can_afford_it",
    ),
    Mutant(
        "charges the records that wait for a stalled log to the quota",
        Edit(StoreReader.size_in_use_bytes, " - unlogged_bytes(self._connection)", ""),
        test="tests/server/test_history.py::test_records_that_wait_for_a_stalled_log_take_nothing_of_the_quota[True]",
    ),
    Mutant(
        "deletes scattered rows as fast as adjacent ones",
        Edit(GarbageCollector._collect, "0, 0, self._writes", "0, 0, type(self._writes)()"),
        test="tests/server/test_history.py::test_garbage_collection_yields_to_writes_on_slow_volumes",
    ),
)
