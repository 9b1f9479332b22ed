"""The file operations of a node that receives a snapshot.

`install.SnapshotFetcher` downloads the snapshot to `state.db.incoming`, next to the state database. Renaming that file
to `state.db` installs the snapshot.
"""

import sqlite3
from collections.abc import Callable
from pathlib import Path

from kvstore.acceptor_log.directory import block_new_state_readers, replace_database, translate_os_errors
from kvstore.state.database.connection import create_scratch_state, open_state
from kvstore.state.errors import translate_error
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.store import Store
from kvstore.system.failpoints import failpoint


class DiskSnapshotFiles:
    """Implements `install.SnapshotFiles` for the database `state_db`."""

    def __init__(self, state_db: Path, available_bytes: Callable[[], int]) -> None:
        self._state_db = state_db
        self._available_bytes = available_bytes
        self._incoming = state_db.with_name(f"{state_db.name}.incoming")
        self._connection: sqlite3.Connection | None = None
        # An earlier process may have left a partial download.
        self.discard()

    def available_bytes(self) -> int:
        """Return the free disk space."""
        return self._available_bytes()

    def create(self) -> sqlite3.Connection:
        """Create an empty database to download into."""
        self._connection = create_scratch_state(self._incoming)
        return self._connection

    def discard(self) -> None:
        """Delete the download, if there is one."""
        self._close()
        self._incoming.unlink(missing_ok=True)

    def install(self, store: Store, index: KeyIndex) -> None:
        """Make the download the database of `store`. `index` is the key index of the download."""
        self._close()
        failpoint("install.before")
        replace_state(store, index, new=self._incoming, state_db=self._state_db)
        failpoint("install.after")

    def _close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def replace_state(store: Store, index: KeyIndex, *, new: Path, state_db: Path) -> None:
    """Rename the database `new` to `state_db`, and switch `store` to it.

    `new` must be closed, and `index` must be its key index. Readers that are already open keep reading the old file.

    Raises:
        StorageError: On an I/O error. The next start finds either the old database or the new one.
        StateUnusable: If SQLite cannot open the new one.
    """
    with block_new_state_readers(), translate_os_errors(new):
        try:
            connection = replace_database(new, state_db, reopen=lambda: open_state(state_db))
        except sqlite3.Error as error:
            raise translate_error(error) from error
        finally:
            store.close()
        store.load_database(connection, index)
