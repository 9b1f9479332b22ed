"""Tells `kvstore-etcd` whether a restored directory comes from a cluster that had only one member.

The flags of an etcd member with data need not list the other members. After a restore, they therefore do not show
whether the node may found a cluster by itself. The backup does show that, but a restore deletes its member list. So the
restore first notes the number of members in `RESTORE_MARKER`.
"""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvstore.acceptor_log.directory import RESTORE_MARKER
from kvstore.state.database.tables import META, read_meta_value
from kvstore.state.store import Store

_ETCD_MEMBERS_ROW: Final = "imported_members"  # a backup that was imported from etcd has no member list


def record_etcd_members(state_db: Path, count: int) -> None:
    """Store the number of etcd's members in the database that an import has built."""
    with closing(sqlite3.connect(state_db)) as connection, connection:
        META.write(connection, [(_ETCD_MEMBERS_ROW, str(count))])


def note_members_of_backup(connection: sqlite3.Connection, store: Store, data_dir: Path) -> None:
    """Write the number of members of the backup in `store` to the directory's `RESTORE_MARKER`, if it has one."""
    count = len(store.members.all()) or read_meta_value(connection, _ETCD_MEMBERS_ROW)
    with suppress(FileNotFoundError), (data_dir / RESTORE_MARKER).open("r+") as marker:
        marker.truncate()
        marker.write(str(count))


def is_backup_of_single_member(data_dir: Path) -> bool:
    """Return whether the backup that was restored into `data_dir` is known to come from a cluster of one member."""
    with suppress(OSError):
        return (data_dir / RESTORE_MARKER).read_bytes() == b"1"
    return False
