"""The records of applied slots that this node's acceptor log does not have on disk yet (Whole log).

A node applies what its peers have decided without waiting for its own log. If the state then reached the disk alone, a
crash would leave slots that the node calls decided and cannot pass on, and its peers would need a snapshot. So each
commit of the state carries such records, and recovery appends them to the log. With a healthy disk there are few or
none. They belong to this node: they are not hashed, no quota counts them, and no snapshot or restore keeps them.

They are copies of what `LogQueue` holds: the records that are being synced, and those that wait for the next sync. The
node takes in no further slots once the latter reach `backlog_bytes_max`, so there is about twice that much at most.
"""

import sqlite3
from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.state.database.tables import META

_PREFIX: Final = "unlogged/"
UNLOGGED_ROWS_GLOB: Final = f"{_PREFIX}*"
"""Matches the names of the `meta` rows, one per slot."""


class Unlogged(NamedTuple):
    """What a commit needs to know of the log.

    Attributes:
        logged_end: The log has the applied slots below this one on disk.
        records: The slot and the encoded record of each newly committed slot that the log lacks.
    """

    logged_end: int
    records: Iterable[tuple[int, bytes]]


NOTHING_UNLOGGED: Final = Unlogged(logged_end=0, records=())
"""For a commit while no replica runs. It adds no record and drops none."""


def save_unlogged(connection: sqlite3.Connection, unlogged: Unlogged) -> None:
    """Add the records to the open transaction, and drop those that the log has synced since they were added."""
    connection.execute("DELETE FROM meta WHERE name >= ? AND name < ?", (_PREFIX, _name(unlogged.logged_end)))
    META.write(connection, [(_name(slot), record) for slot, record in unlogged.records])


def load_unlogged(connection: sqlite3.Connection) -> list[tuple[int, bytes]]:
    """Return the saved (slot, record) pairs in order. The log may have some of them by now."""
    rows = META.read(connection, "WHERE name GLOB ? ORDER BY name", UNLOGGED_ROWS_GLOB)
    return [(int(name.removeprefix(_PREFIX)), record) for name, record in rows]


def _name(slot: int) -> str:
    return f"{_PREFIX}{slot:020d}"
