"""What lets another process read a key's newest row straight from the database, as an embedded store does."""

import sqlite3

import pytest
from kvproto.command_pb2 import PutBatch

from kvstore.state.mvcc.history_table import try_read_row
from kvstore.state.store import Store
from tests.state.helpers import delete, put, run


def test_observer_and_index_name_the_newest_row_of_each_key():
    connection, observed = sqlite3.connect(":memory:"), {}
    store = Store(connection)
    store.observe_rows(observed.__setitem__)
    values = {b"%d" % number: b"value %d" % number for number in range(100)}
    run(store, PutBatch(keys=values.keys(), values=values.values()))
    run(store, put(b"1", b"newer"))
    run(store, delete(b"2"))

    assert dict(store.key_index.newest_rows()) == observed
    pairs = [try_read_row(connection, row) for row in observed.values()]
    del values[b"2"]
    assert {pair.key: pair.value for pair in pairs if pair.version} == values | {b"1": b"newer"}


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM revisions",
        "UPDATE revisions SET key = x'00'",
        "UPDATE revisions SET record = x'00'",
        "UPDATE revisions SET record = CAST(key AS TEXT)",
    ],
)
def test_damaged_row_is_not_returned(damage):
    connection = sqlite3.connect(":memory:")
    run(store := Store(connection), put(b"key", b"value"))
    ((_, row),) = store.key_index.newest_rows()
    connection.execute(damage)
    assert try_read_row(connection, row) is None
