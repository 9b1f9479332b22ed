"""A damaged backup is refused with a message, or restores the same keys and users. It never crashes the command."""

import hashlib
import shutil
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.admin.errors import AdminError
from kvstore.admin.restore import restore, write_backup
from kvstore.snapshot.stream import FrameDecoder
from kvstore.state import Store, open_state
from tests.fuzzing import mutate
from tests.state.accounts import enable_auth
from tests.state.helpers import get, grant, put

LEASE_ID = 7


def create_database(path: Path) -> bytes:
    puts = [Entry(put=put(b"key%d" % (i % 20), b"value%d" % i, lease=LEASE_ID if i % 2 else 0)) for i in range(40)]
    with closing(open_state(path)) as connection:
        store = Store(connection)
        store.begin_applying()
        store.apply(0, CommandBatch(entries=[Entry(lease_grant=grant(LEASE_ID)), *puts, *enable_auth()]))
        store.commit_to_sqlite()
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


@pytest.mark.parametrize(
    "count", [pytest.param(150, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.soak)]
)
def test_damaged_backup(tmp_path, count):
    rng, backup, target = Random(count), tmp_path / "backup", tmp_path / "restored"
    database = create_database(tmp_path / "state.db")
    expected = contents(tmp_path / "state.db")
    write_backup(tmp_path / "state.db", backup)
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
    for attempt in range(count):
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
