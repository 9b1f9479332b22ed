"""Mutants of the detection of acceptor log corruption."""

from typing import Final

from kvstore.storage.records import initial_anchor, verify_checksum, verify_row
from kvstore.storage.recovery import _advance_counter, verify_files_present, verify_log
from kvstore.transport.handshake import verify_handshake
from tests.mutants.mutant import Edit, Mutant

_NO_CHAIN: Final = Edit(verify_row, "if computed != row.chain:", "if False:")

MUTANTS: Final = (
    Mutant(
        "skips record checksums",
        Edit(verify_checksum, "if computed != row.checksum:", "if False:"),
        test="tests/storage/test_damage.py::test_a_flipped_bit_in_a_value_is_found_at_open",
    ),
    Mutant(
        "skips the hash chain",
        _NO_CHAIN,
        test="tests/storage/test_damage.py::test_a_changed_chain_hash_is_found",
    ),
    Mutant(
        "ignores a gap in the record sequence",
        Edit(verify_row, "if row.sequence != sequence + 1:", "if False:"),
        _NO_CHAIN,
        test="tests/storage/test_damage.py::test_a_record_missing_in_the_middle_is_found",
    ),
    Mutant(
        "ignores the high-water mark",
        Edit(verify_log, "if contents.sequence < mark.sequence:", "if False:"),
        Edit(verify_log, "if chain_at_mark is None:", "if False:"),
        Edit(verify_log, "if chain_at_mark != mark.chain:", "if False:"),
        Edit(verify_log, "contents.promised < mark.promised or highest < mark.highest_accepted", "False"),
        test="tests/storage/test_damage.py::test_a_lost_tail_is_found",
    ),
    Mutant(
        "tolerates a missing high-water mark file",
        Edit(verify_files_present, "if mark is None and", "if False and"),
        test="tests/storage/test_damage.py::test_a_deleted_high_water_file_is_amnesia",
    ),
    Mutant(
        "treats records beyond the high-water mark as corruption",
        Edit(verify_log, "if contents.sequence < mark.sequence:", "if contents.sequence != mark.sequence:"),
        test="tests/storage/test_damage.py::test_a_database_ahead_of_the_file_is_normal",
    ),
    Mutant(
        "skips acceptor recovery after a log reset",
        Edit(initial_anchor, "is_amnesiac=amnesiac_from is not None", "is_amnesiac=False"),
    ),
    Mutant("reuses sequence numbers after a log reset", Edit(_advance_counter, "now if now > number else", "")),
    Mutant(
        "accepts a peer whose log was rolled back",
        Edit(verify_handshake, "if handshake.incarnation < expected.incarnation_seen:", "if False:"),
        Edit(verify_handshake, "if handshake.log_sequence < expected.log_sequence_seen:", "if False:"),
    ),
)
