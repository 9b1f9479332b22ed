"""Deliberate bugs in sending, fetching and installing snapshots."""

from typing import Final

from kvstore.peers.bootstrap.join import ClusterContact
from kvstore.peers.snapshot.install import SnapshotFetcher
from kvstore.peers.snapshot.send import SnapshotSender, _Retention
from kvstore.peers.snapshot.stream import SnapshotWriter, _copy_tables
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_SCENARIOS: Final = "tests/sim/test_snapshots.py"

MUTANTS: Final = (
    Mutant(
        "deletes compacted history while it sends a snapshot",
        Edit(_Retention.renew, "self._store.history_version == self._version_at_start", "False"),
        test=f"{_SCENARIOS}::test_compaction_during_a_transfer_does_not_disturb_it",
    ),
    Mutant(
        "continues a snapshot after deleting rows of it",
        Edit(SnapshotSender._check_still_valid, "self._history_version != history_version", "False"),
        test=f"{_SCENARIOS}::test_sender_without_room_deletes_compacted_history_despite_a_transfer",
    ),
    Mutant(
        "lets a slow snapshot receiver fill the sender's disk",
        Edit(Store.is_garbage_collection_paused, "self.used_pages_bytes() <= self._gc.paused_size_bytes_max", "True"),
        test=f"{_SCENARIOS}::test_sender_without_room_deletes_compacted_history_despite_a_transfer",
    ),
    Mutant(
        "keeps the log for a snapshot receiver that is gone",
        Edit(_Retention.renew, "self._log_timeout.restart()", "pass"),
        test=f"{_SCENARIOS}::test_stalled_receiver_stops_holding_the_senders_history_and_log",
    ),
    Mutant(
        "finishes a snapshot that its log no longer continues",
        Edit(SnapshotSender.stream, "self._replica.status().first_slot > end", "False"),
        test=f"{_SCENARIOS}::test_transfer_that_the_log_outruns_continues_with_a_newer_snapshot",
    ),
    Mutant(
        "starts an interrupted snapshot from the beginning",
        Edit(SnapshotSender._read_frames, "request.history_version == version", "False"),
        test=f"{_SCENARIOS}::test_transfer_finishes_on_a_link_that_keeps_breaking",
    ),
    Mutant(
        "reads a resumed snapshot with the statements of the previous frame",
        Edit(
            SnapshotWriter._copy_from,
            """self.connection.execute("ATTACH ':memory:' AS frame")""",
            """self.connection.execute("SELECT 1 FROM pragma_database_list WHERE name = 'frame'").fetchall() or (
        self.connection.execute("ATTACH ':memory:' AS frame"))""",
        ),
        Edit(SnapshotWriter._copy_from, 'self.connection.execute("DETACH frame")', "pass"),
        Edit(SnapshotWriter._finish, "row_id_end = ", 'connection.execute("DETACH frame")\n    row_id_end = '),
        test="tests/state/differential/test_replicas_agree.py::test_replicas_agree",
    ),
    Mutant(
        "installs a snapshot that ends before its log starts",
        Edit(SnapshotFetcher._begin, "summary.applied_end < self._min_applied_end", "False"),
        test=f"{_SCENARIOS}::test_snapshot_that_ends_before_the_log_starts_is_not_installed",
    ),
    Mutant(
        "installs a snapshot after catching up from a log",
        Edit(SnapshotFetcher._has_log_resumed, "self._store.applied_end != self._applied_end", "False"),
        test=f"{_SCENARIOS}::test_follower_that_catches_up_from_a_log_during_a_download_keeps_its_own[0.4]",
    ),
    Mutant(
        "does not mark an installed snapshot",
        Edit(SnapshotFetcher._transfer, "partial(mark_as_installed_snapshot, self._writer.connection)", "int"),
        test=f"{_SCENARIOS}::test_node_that_loses_its_state_gets_a_fresh_snapshot",
    ),
    Mutant(
        "fetches a snapshot that does not fit again and again",
        Edit(SnapshotFetcher._wait_for_room, "self._room_bytes >= needed_bytes", "True"),
        test=f"{_SCENARIOS}::test_node_without_room_says_so_and_waits_for_room[False-True]",
    ),
    Mutant(
        "starts a transfer that garbage leaves no room for",
        Edit(SnapshotSender._wait_until_ready, "self._replica.quota.pressure() < Pressure.SAVE_ROOM", "True"),
        test=f"{_SCENARIOS}::test_snapshot_starts_only_once_garbage_leaves_room_for_the_writes_during_it",
    ),
    Mutant(
        "asks only the members that it knew for its first snapshot",
        Edit(ClusterContact.refresh_membership, "*await self._find_seeds()", ""),
        test=f"{_SCENARIOS}::test_joiner_finishes_after_every_member_that_it_knew_was_replaced[--join]",
    ),
    Mutant(
        "sends its unlogged records in a snapshot",
        Edit(_copy_tables, "NOT GLOB '{UNLOGGED_ROWS_GLOB}'", "NOT GLOB ''"),
        test="tests/peers/snapshot/test_stream.py::test_unlogged_records_stay_with_the_sender",
    ),
    Mutant(
        "begins a snapshot in the middle of a slot",
        Edit(SnapshotSender._wait_until_ready, "store.phase is Phase.IN_SLOT", "False"),
        test="tests/server/node/test_store_phases.py::test_node_survives[in_slot-back_up]",
    ),
)
