"""Deliberate bugs in which history is kept, and in how it is deleted."""

from typing import Final

from kvstore.replica.requests.router import Router
from kvstore.replica.storage.disk_scheduler import GarbageCollectionScheduler
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.replica.storage.maintainer import Maintainer
from kvstore.replica.storage.quota import Quota
from kvstore.state.mvcc.garbage_collection import GarbageCollector
from kvstore.state.mvcc.key_index import KeyIndexLoader
from tests.mutants.mutant import Edit, Mutant

_SIM: Final = "tests/sim/test_compaction.py"
_REPLICA: Final = "tests/replica/storage/test_compaction.py"

MUTANTS: Final = (
    Mutant(
        "discards history while there is room for it",
        Edit(Quota.history_budgets, "max(database_bytes,", "max(database_bytes / 2,"),
        test=f"{_SIM}::test_history_of_steady_writes_fills_the_quota_and_a_watcher_misses_nothing",
    ),
    Mutant(
        "refuses writes for the sake of history",
        Edit(Quota.limit, "self.required_bytes()", "store.size_in_use_bytes()"),
        test=f"{_SIM}::test_history_of_steady_writes_fills_the_quota_and_a_watcher_misses_nothing",
    ),
    Mutant(
        "forgets the size of the history at a restart",
        Edit(KeyIndexLoader.add, "ROW_OVERHEAD_BYTES + 2 * len(key) + old_length", "0"),
        test=f"{_SIM}::test_new_leaders_know_the_size_of_the_history",
    ),
    Mutant(
        "raises the alarm for a burst that compaction makes up for",
        Edit(Quota.limit, "(can_yield or store.has_garbage)", "store.has_garbage"),
        test=f"{_SIM}::test_burst_is_refused_only_until_it_is_compacted",
    ),
    Mutant(
        "checks the history's budget only on a timer",
        Edit(Maintainer.on_applied, "self._has_history_grown()", "False"),
        test=f"{_REPLICA}::test_rewriting_ten_quotas_keeps_the_room_as_history",
    ),
    Mutant(
        "discards history that frees next to nothing",
        Edit(Quota.__init__, "_HISTORY_SHARE_MIN", "1e-9"),
        test=f"{_REPLICA}::test_small_history_survives_new_keys_up_to_the_quota",
    ),
    Mutant(
        "compacts early against the operator's retention",
        Edit(Quota.__init__, "if config.history.yields_to_quota else inf", ""),
        test=f"{_REPLICA}::test_retention_that_the_operator_set_is_kept",
    ),
    Mutant(
        "counts compacted rows against the quota",
        Edit(Quota.limit, "2 * self._database_bytes", "self._database_bytes"),
        test=f"{_REPLICA}::test_compaction_makes_room_before_its_rows_are_deleted",
    ),
    Mutant(
        "refuses writes for the sake of a snapshot",
        Edit(GarbageCollectionScheduler.run_due, "is_leader and pressure >= Pressure.ABORT_TRANSFERS", "False"),
        test=f"{_REPLICA}::test_snapshot_holds_back_garbage_only_while_the_leader_can_afford_it",
    ),
    Mutant(
        "lets writes outrun garbage collection",
        Edit(GarbageCollectionScheduler._charge_for_new_rows, "2 * new_bytes", "0"),
        test="tests/server/test_volume_size.py::test_writer_on_a_slow_disk_is_slowed_and_not_refused",
    ),
    Mutant(
        "proposes while garbage collection is owed",
        Edit(Router._is_behind, "self._scheduler.is_collection_owed", "False"),
        test=f"{_REPLICA}::test_nothing_is_proposed_while_garbage_collection_is_owed",
    ),
    Mutant(
        "ignores the garbage in the key index",
        Edit(Quota.pressure, "max(on_database, on_index)", "on_database"),
        test=f"{_REPLICA}::test_garbage_in_the_index_ends_a_transfer_before_writes_are_refused",
    ),
    Mutant(
        "lets writes outrun a backup",
        Edit(Quota.delay_after_s, "self.pressure() < Pressure.SAVE_ROOM", "True"),
        test=f"{_REPLICA}::test_writes_are_slowed_only_once_a_transfer_is_short_of_room",
    ),
    Mutant(
        "copies records for a stalled log without limit",
        Edit(LogQueue.is_full, "self._records_bytes >= self._bytes_max", "False"),
        test="tests/replica/storage/test_room.py::test_copies_for_a_stalled_log_are_bounded_and_take_no_room",
    ),
    Mutant(
        "keeps the copies of records that the log has synced",
        Edit(LogQueue.find_unlogged, "min(latest, default=new_slots.stop)", "0"),
        test="tests/replica/storage/test_room.py::test_copies_for_a_stalled_log_are_bounded_and_take_no_room",
    ),
    Mutant(
        "deletes scattered rows as fast as adjacent ones",
        Edit(GarbageCollector._collect, "writes = self._writes", "writes = type(self._writes)()"),
        test="tests/server/test_history.py::test_garbage_collection_yields_to_writes_on_slow_volumes",
    ),
)
