"""Deliberate bugs in the local reads of an embedded store. Their tests pass them on to the node's process."""

from typing import Final

from kvstore.embedded.local_reads import EmbeddedReads, _Rows
from kvstore.server.embedding.row_publisher import RowPublisher
from kvstore.server.embedding.row_table import RowTableReader, RowTableWriter
from kvstore.state.mvcc.history_table import try_read_row
from tests.mutants.mutant import Edit, Mutant

_TESTS: Final = "tests/embedded/test_local_reads.py"
_SINGLE: Final = f"{_TESTS}::test_histories_are_linearizable[disturb_single_store]"

MUTANTS: Final = (
    Mutant(
        "publishes a row after its write is acknowledged",
        Edit(
            RowPublisher._create_table,
            "observe_rows(self._table.add_row)",
            "observe_rows(lambda *row: asyncio.get_running_loop().call_later(0.05, self._table.add_row, *row))",
        ),
        test=_SINGLE,
    ),
    Mutant(
        "withdraws the row table after authentication is acknowledged",
        Edit(RowPublisher._on_applied, "self._withdraw()", "asyncio.get_running_loop().call_later(30, self._withdraw)"),
        test=_SINGLE,
    ),
    Mutant(
        "keeps the row table when a second member is added",
        Edit(RowPublisher.__init__, "node.membership_listeners.add(self._withdraw)", "pass"),
        test=f"{_TESTS}::test_histories_are_linearizable[grow_and_freeze_first_node]",
    ),
    Mutant(
        "keeps a row table that is full",
        Edit(RowTableWriter.add_row, "self.withdraw()", "pass"),
        test=_SINGLE,
    ),
    Mutant(
        "reads through the row table of a dead node",
        Edit(RowTableReader.is_valid, "self.is_published() and ", ""),
        test=f"{_TESTS}::test_write_through_a_successor_is_seen",
    ),
    Mutant(
        "reads rows from a store that has replaced its own",
        Edit(_Rows.read, "not self._node.is_in_place()", "False"),
        test=f"{_TESTS}::test_store_that_takes_over_the_path_is_not_read",
    ),
    Mutant(
        "does not compare the cells of a local read again",
        Edit(EmbeddedReads.read, "table.words[index] == cell for", "True for"),
        test=f"{_TESTS}::test_transaction_in_the_middle_of_a_read_is_seen_whole",
    ),
    Mutant(
        "trusts a value that a local read finds in state.db",
        Edit(try_read_row, " and xxh3_64_digest(record, row) == record_checksum", ""),
        test=f"{_TESTS}::test_damaged_database_sends_reads_to_the_node",
    ),
)
