"""Deliberate bugs in the detection of acceptor log corruption.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A handshake carries the sender's incarnation and latest sequence number, and the receiver compares them with the highest
that it has seen from that peer.
"""

from typing import Final

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.opening import verify_files_present, verify_log
from kvstore.acceptor_log.records import verify_checksum, verify_row
from kvstore.peers.bootstrap.divergence import Divergence
from kvstore.peers.bootstrap.handshaker import LogHandshaker
from kvstore.peers.transport.handshake import verify_handshake
from kvstore.peers.transport.transport import PeerTransport
from kvstore.state.slots.timeline import Timeline
from kvstore.system.read_errors import rule_out_read_errors
from tests.mutants.mutant import Edit, Mutant

_DIVERGENCE: Final = "tests/sim/test_divergence.py"
_SKIP_HASH_CHAIN: Final = Edit(verify_row, "if computed != row.chain_hash:", "if False:")

MUTANTS: Final = (
    Mutant(
        "takes a failed read for corruption",
        Edit(rule_out_read_errors, "check_readable(database)", "pass"),
        test="tests/system/test_read_errors.py::test_unreadable_file_is_not_damaged",
    ),
    Mutant(
        "votes although a file of its log is gone",
        Edit(SqliteAcceptorLog._write_high_water_mark, "self.directory.may_have_changed()", "False"),
        test="tests/acceptor_log/test_lost_files.py::test_append_returns_only_once_a_deleted_file_is_back",
    ),
    Mutant(
        "accepts a peer on another timeline",
        Edit(verify_handshake, "if context.diverged_slot is not None:", "if False:"),
        test=f"{_DIVERGENCE}::test_node_on_the_other_timeline_stops_with_its_state_intact",
    ),
    Mutant(
        "believes a rollback report from another timeline",
        Edit(PeerTransport._handle_rejection, "self._handshaker.find_divergence(rejection.timeline)", "None"),
        test="tests/peers/transport/test_timelines.py::test_late_rejection_from_another_timeline_does_not_reset_the_log",
    ),
    Mutant(
        "compares timelines at different slots",
        Edit(Timeline.find_divergence, "min(self._applied_end", "max(self._applied_end"),
        test="tests/state/test_timeline.py::test_timelines_differ_exactly_if_a_common_slot_does",
    ),
    Mutant(
        "takes a reused ballot for the same leader",
        Edit(Timeline.add_slot, " {origin.start_id}", ""),
        test="tests/state/test_timeline.py::test_timelines_differ_exactly_if_a_common_slot_does",
    ),
    Mutant(
        "stops for any peer on another timeline",
        Edit(Divergence.is_outvoted, "< configuration.quorum_size", "< len(configuration.voters)"),
        test=f"{_DIVERGENCE}::test_node_on_the_other_timeline_stops_with_its_state_intact",
    ),
    Mutant(
        "does not compare timelines again after a new run",
        Edit(PeerTransport.on_applied, "self._handle_divergence(peer, slot)", "pass"),
        test="tests/peers/transport/test_timelines.py::test_node_that_leaves_the_timeline_notices_at_once",
    ),
    Mutant(
        "takes an overtaken handshake for a rollback",
        Edit(PeerTransport._handle_rejection, "<= self._handshaker.reported_sequence(peer)", "<= 0"),
        test="tests/peers/transport/test_timelines.py::test_overtaken_handshake_does_not_reset_the_log",
    ),
    Mutant(
        "accepts a machine that was reverted with its memory",
        Edit(LogHandshaker.verify, "return replace(rejection, is_unconfirmed=True)", "return None"),
        test="tests/sim/engine/test_corruption.py::test_machine_that_is_reverted_with_its_memory_is_rejected[False]",
    ),
    Mutant(
        "skips record checksums",
        Edit(verify_checksum, "if computed != row.checksum:", "if False:"),
        test="tests/acceptor_log/test_sqlite_log.py::test_flipped_bit_in_value_is_detected",
    ),
    Mutant(
        "skips the hash chain",
        _SKIP_HASH_CHAIN,
        test="tests/acceptor_log/test_sqlite_log.py::test_changed_chain_hash_is_detected",
    ),
    Mutant(
        "ignores a gap in the record sequence",
        Edit(verify_row, "if row.sequence != sequence + 1:", "if False:"),
        _SKIP_HASH_CHAIN,
        test="tests/acceptor_log/test_sqlite_log.py::test_missing_record_is_detected",
    ),
    Mutant(
        "ignores the high-water mark",
        Edit(verify_log, "if index.sequence < mark.sequence:", "if False:"),
        Edit(verify_log, "if hash_at_mark is None:", "if False:"),
        Edit(verify_log, "if hash_at_mark != mark.chain_hash:", "if False:"),
        Edit(verify_log, "index.promised < mark.promised or highest < mark.highest_slot", "False"),
        test="tests/acceptor_log/test_sqlite_log.py::test_lost_tail_is_detected",
    ),
    Mutant(
        "tolerates a missing high-water mark file",
        Edit(verify_files_present, "if mark is None and", "if False and"),
        test="tests/acceptor_log/test_sqlite_log.py::test_deleted_high_water_file_is_detected",
    ),
    Mutant(
        "treats records beyond the high-water mark as corruption",
        Edit(verify_log, "if index.sequence < mark.sequence:", "if index.sequence != mark.sequence:"),
        test="tests/acceptor_log/test_sqlite_log.py::test_records_beyond_mark_are_kept",
    ),
    Mutant(
        "accepts a peer whose log was rolled back",
        Edit(verify_handshake, "if handshake.incarnation < context.incarnation_seen:", "if False:"),
        Edit(verify_handshake, "if handshake.log_sequence < context.log_sequence_seen:", "if False:"),
    ),
    Mutant(
        "lets new records hide that its log was rolled back",
        Edit(LogHandshaker.create, "self.reported_sequence(to)", "self._log.sequence"),
        test="tests/sim/engine/test_corruption.py::test_new_records_do_not_hide_a_directory_rollback",
    ),
    Mutant(
        "never tells a peer that its log has grown",
        Edit(PeerTransport._start_link, "self._handshaker.refresh(", "self._handshaker.create("),
        test="tests/peers/transport/test_timelines.py::test_peer_learns_of_new_records_once_it_has_accepted_the_node",
    ),
)
