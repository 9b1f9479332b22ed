"""Mistakes in how nodes judge what lies on a disk: each defence against damage, left out."""

from typing import Final

from kvstore.storage.records import initial_anchor, verify_checksum, verify_row
from kvstore.storage.recovery import _advance_counter, verify_files_present, verify_log
from kvstore.transport.handshake import verify_handshake
from tests.mutants.mutant import Edit, Mutant

__all__ = ["DAMAGE"]

_NO_CHAIN: Final = Edit(verify_row, "if computed != row.chain:", "if False:")

DAMAGE: Final = (
    Mutant(
        "does not look at a record's checksum",
        Edit(verify_checksum, "if computed != row.checksum:", "if False:"),
        test="tests/storage/test_damage.py::test_a_flipped_bit_in_a_value_is_found_at_open",
    ),
    Mutant(
        "does not follow the chain",
        _NO_CHAIN,
        test="tests/storage/test_damage.py::test_a_changed_chain_hash_is_found",
    ),
    Mutant(
        "keeps the records behind a gap",
        Edit(verify_row, "if row.sequence != sequence + 1:", "if False:"),
        _NO_CHAIN,
        test="tests/storage/test_damage.py::test_a_record_missing_in_the_middle_is_found",
    ),
    Mutant(
        "takes no notice of how far its witness saw the log",
        Edit(verify_log, "if contents.sequence < mark.sequence:", "if False:"),
        Edit(verify_log, "if chain_at_mark is None:", "if False:"),
        Edit(verify_log, "if chain_at_mark != mark.chain:", "if False:"),
        Edit(verify_log, "contents.promised < mark.promised or highest < mark.highest_accepted", "False"),
        test="tests/storage/test_damage.py::test_a_lost_tail_is_found",
    ),
    Mutant(
        "goes on without its witness",
        Edit(verify_files_present, "if mark is None and", "if False and"),
        test="tests/storage/test_damage.py::test_a_deleted_high_water_file_is_amnesia",
    ),
    Mutant(
        "takes a tail that its witness has not heard of for damage",
        Edit(verify_log, "if contents.sequence < mark.sequence:", "if contents.sequence != mark.sequence:"),
        test="tests/storage/test_damage.py::test_a_database_ahead_of_the_file_is_normal",
    ),
    Mutant(
        "begins another log as if it had no past",
        Edit(initial_anchor, "is_amnesiac=amnesiac_from is not None", "is_amnesiac=False"),
    ),
    Mutant(
        "begins another log with numbers that one before it had",
        Edit(_advance_counter, "now if now > number else", ""),
    ),
    Mutant(
        "listens to a node whose log went back",
        Edit(verify_handshake, "if handshake.incarnation < expected.incarnation_seen:", "if False:"),
        Edit(verify_handshake, "if handshake.log_sequence < expected.log_sequence_seen:", "if False:"),
    ),
)
