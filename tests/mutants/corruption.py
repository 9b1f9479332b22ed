"""Deliberate bugs in the detection of acceptor log corruption.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

Each log record has a sequence number. The *high-water mark* is a separate file that stores the latest sequence number,
so that records missing from the end of the log are noticed. A node's *incarnation* counts how often it opened its log.
A handshake carries the sender's incarnation and latest sequence number, and the receiver compares them with the highest
that it has seen from that peer.
"""

from typing import Final

from kvstore.storage.records import verify_checksum, verify_row
from kvstore.storage.recovery import verify_files_present, verify_log
from kvstore.transport.handshake import verify_handshake
from tests.mutants.mutant import Edit, Mutant

_SKIP_HASH_CHAIN: Final = Edit(verify_row, "if computed != row.chain_hash:", "if False:")

MUTANTS: Final = (
    Mutant(
        "skips record checksums",
        Edit(verify_checksum, "if computed != row.checksum:", "if False:"),
        test="tests/storage/test_sqlite_log.py::test_flipped_bit_in_value_is_detected",
    ),
    Mutant(
        "skips the hash chain",
        _SKIP_HASH_CHAIN,
        test="tests/storage/test_sqlite_log.py::test_changed_chain_hash_is_detected",
    ),
    Mutant(
        "ignores a gap in the record sequence",
        Edit(verify_row, "if row.sequence != sequence + 1:", "if False:"),
        _SKIP_HASH_CHAIN,
        test="tests/storage/test_sqlite_log.py::test_missing_record_is_detected",
    ),
    Mutant(
        "ignores the high-water mark",
        Edit(verify_log, "if index.sequence < mark.sequence:", "if False:"),
        Edit(verify_log, "if hash_at_mark is None:", "if False:"),
        Edit(verify_log, "if hash_at_mark != mark.chain_hash:", "if False:"),
        Edit(verify_log, "index.promised < mark.promised or highest < mark.highest_slot", "False"),
        test="tests/storage/test_sqlite_log.py::test_lost_tail_is_detected",
    ),
    Mutant(
        "tolerates a missing high-water mark file",
        Edit(verify_files_present, "if mark is None and", "if False and"),
        test="tests/storage/test_sqlite_log.py::test_deleted_high_water_file_is_detected",
    ),
    Mutant(
        "treats records beyond the high-water mark as corruption",
        Edit(verify_log, "if index.sequence < mark.sequence:", "if index.sequence != mark.sequence:"),
        test="tests/storage/test_sqlite_log.py::test_records_beyond_mark_are_kept",
    ),
    Mutant(
        "accepts a peer whose log was rolled back",
        Edit(verify_handshake, "if handshake.incarnation < context.incarnation_seen:", "if False:"),
        Edit(verify_handshake, "if handshake.log_sequence < context.log_sequence_seen:", "if False:"),
    ),
)
