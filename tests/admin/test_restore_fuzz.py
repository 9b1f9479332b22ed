"""A damaged backup is refused with a message, or restores the same keys and users. It never crashes the command."""

import hashlib
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.admin.errors import AdminError, UnusableBackup
from kvstore.admin.restore import restore, verify_backup, write_backup
from kvstore.peers.snapshot.stream import FrameDecoder, FrameKind, open_frame
from kvstore.recovery.integrity import mark_clean_shutdown
from kvstore.state.database import schema
from kvstore.state.database.connection import open_state
from kvstore.state.database.tables import META
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from tests.fuzzing import mutate
from tests.seeds import seeds
from tests.state.accounts import enable_auth
from tests.state.helpers import get, grant, put

LEASE_ID = 7


def create_database(path: Path) -> bytes:
    puts = [Entry(put=put(b"key%d" % (i % 20), b"value%d" % i, lease=LEASE_ID if i % 2 else 0)) for i in range(40)]
    with closing(open_state(path)) as connection:
        store = Store(connection)
        store.apply(0, CommandBatch(entries=[Entry(lease_grant=grant(LEASE_ID)), *puts, *enable_auth()]))
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    return path.read_bytes()


def contents(path: Path) -> tuple:
    with closing(open_state(path)) as connection:
        store = Store(connection)
        return (
            store.range(get(b"\0", b"\0")),
            store.leases.all(),
            store.auth.is_enabled,
            store.auth.users,
            store.auth.roles,
        )


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds([150], "bit-flips"))
def test_damaged_backup(tmp_path, seed):
    (tmp_path / "node").mkdir()
    rng, backup, target = Random(seed), tmp_path / "node/state.db", tmp_path / "restored"
    database = create_database(tmp_path / "state.db")
    expected = contents(tmp_path / "state.db")
    write_backup(tmp_path / "state.db", backup)
    mark_clean_shutdown(backup)  # so that a database in its place is read too
    intact = backup.read_bytes()
    frames = list(FrameDecoder().feed(intact))

    def damage(data: bytes) -> bytes:
        damaged = bytearray(data)
        damaged[rng.choice([offset for offset, byte in enumerate(data) if byte])] ^= 1 << rng.randrange(8)
        return bytes(rng.choice([damaged] * 9 + [mutate(data, rng)]))

    def damage_frame() -> bytes:
        """Compute all checksums after the damage, so that the other checks have to find it."""
        victim = rng.choice(frames[:-1])
        changed = [frame._replace(payload=damage(frame.payload)) if frame is victim else frame for frame in frames]
        stream = b"".join(frame.header() + frame.payload for frame in changed)
        return stream + hashlib.sha256(stream).digest()

    edge_cases = [b"", b"x", database[:512], database, intact[:20], intact[:-1], intact[:-600], intact]
    for attempt in range(150):
        data = edge_cases.pop() if edge_cases else damage(database) if attempt % 2 else damage_frame()
        backup.write_bytes(data)
        try:
            restore(backup, target, bump_revision=0)
        except AdminError:
            assert data not in (database, intact)
            assert not (target / "state.db").exists()
        else:
            assert contents(target / "state.db") == expected, attempt
        shutil.rmtree(target, ignore_errors=True)  # a failed restore leaves none


ROWS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000)"  # an attacker would set no limit
PROGRAMS = {
    "view": f"DROP TABLE {{table}}; CREATE VIEW {{table}} AS {ROWS} SELECT i, zeroblob(1000) FROM n",
    "view in capitals": f"DROP TABLE {{table}}; CREATE VIEW ALARMS AS {ROWS} SELECT i, zeroblob(1000) FROM n",
    "trigger": "CREATE TRIGGER t AFTER INSERT ON {table} BEGIN SELECT zeroblob(1000); END",
    "generated column": "ALTER TABLE {table} ADD COLUMN c AS (zeroblob(1000))",
    "index": "CREATE INDEX i ON {table} (zeroblob(1000))",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
@pytest.mark.parametrize("place", [None, FrameKind.TABLES, FrameKind.HISTORY])
def test_backup_whose_schema_computes_is_refused(tmp_path, program, place):
    def alter(database: sqlite3.Connection) -> bytes:
        with closing(database):
            database.executescript(
                PROGRAMS[program].format(table="revisions" if place is FrameKind.HISTORY else "alarms")
            )
            if place is not FrameKind.HISTORY:
                META.write(database, [("schema", schema._fingerprint(database))])
            return database.serialize()

    create_database(backup := tmp_path / "state.db")
    if place is None:
        alter(sqlite3.connect(backup, isolation_level=None))
        mark_clean_shutdown(backup)
    else:
        write_backup(backup, backup := tmp_path / "backup")
        frames = FrameDecoder().feed(backup.read_bytes())
        changed = [f._replace(payload=alter(open_frame(f.payload))) if f.kind is place else f for f in frames]
        stream = b"".join(frame.header() + frame.payload for frame in changed)
        backup.write_bytes(stream + hashlib.sha256(stream).digest())
        with pytest.raises(UnusableBackup, match="the definition of"):
            verify_backup(backup)
    with pytest.raises(UnusableBackup, match=r"the definition of|added to the schema"):
        restore(backup, tmp_path / "restored")
