"""Data directories and backups written by commit 303af9e (state format 8) still open.

Never regenerate `format-8.tar.xz`; add another archive for a new format. It was made with a single node:

1. Put `key` three times, put `deleted`, put `leased` with a lease, compact at 3, delete `deleted` (session 2, sequence
   6). `backup.db` and `node/state.db` were saved here, at revision 7.
2. Restart. Put `tail` and compare-and-swap it, put `tail-leased` with lease 2, put `revoked` with lease 3, revoke
   lease 3, compact at 4, SIGKILL. These commands are only in the acceptor log.

A *session* caches the responses to a client's numbered writes, so that a retried write is applied only once.
"""

import asyncio
import itertools
import tarfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvclient import AsyncClient

from kvstore.cli.admin import cli
from kvstore.net.ports import free_base_port
from kvstore.paxos.types import NodeId
from kvstore.server.config import ServerConfig
from kvstore.server.server import Server
from kvstore.snapshot.create import compute_digest, copy_state
from kvstore.snapshot.install import SnapshotFetcher
from kvstore.state import Store, open_state
from kvstore.state.database.schema import check_format
from kvstore.state.errors import StateCorrupt, StateUnusable
from kvstore.transport.snapshots import SnapshotDestination, SnapshotHeader
from tests.state.helpers import delete, get, run, verify
from tests.waiting import WAIT_S

LEASE = 2**62 + 1  # id of the lease of the key `leased`
IN_BACKUP = {b"key": b"third", b"leased": b"\xff\0"}
LOG_SLOTS, FINAL_REVISION = 22, 12
FINAL_STATE_HASH = "c99c2fbb157bfceacd32f5b9a6b52508f6f7648f6663a8b7cbb2855a0cf7fc41"
"""The hash of all state changes that the old version computed after applying the whole log."""


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """Unpack the archive and return its directory."""
    (tmp_path / "node").mkdir(mode=0o700)
    with tarfile.open(Path(__file__).with_name("format-8.tar.xz")) as archive:
        for member in archive:
            if file := archive.extractfile(member):
                (tmp_path / member.name).write_bytes(file.read())
    return tmp_path


def admin(*arguments: object) -> None:
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output


@asynccontextmanager
async def serving(data_dir: Path) -> AsyncIterator[AsyncClient]:
    port = free_base_port(nodes=1)
    config = ServerConfig.build(
        node_id=1,
        peers="1=127.0.0.1:2380",  # as recorded in the log; never dialed
        listen_client=f"127.0.0.1:{port}",
        listen_peer=f"127.0.0.1:{port + 1}",
        advertise_client=None,
        data_dir=str(data_dir),
        heartbeat_ms=20,
        election_timeout_ms=200,
    )
    server = Server(config)
    try:
        await server.start()
        async with AsyncClient(str(config.listen_client), timeout=WAIT_S) as client:
            yield client
    finally:
        await server.stop()


async def contents(client: AsyncClient) -> dict[bytes, bytes]:
    return {kv.key: kv.value async for kv in client.scan("")}


def test_node_starts_and_applies_the_log_tail(old: Path) -> None:
    async def scenario() -> None:
        async with serving(old / "node") as client:
            assert await contents(client) == IN_BACKUP | {b"tail": b"2", b"tail-leased": b"y"}
            assert await client.leases.all() == (2, LEASE)
            assert (await client.get("deleted", revision=5)).value == b"x"
            assert await client.leases.revoke(LEASE) == FINAL_REVISION + 1
            assert await client.get("leased") is None

    admin("check", old / "node")
    admin("dump-log", old / "node")
    asyncio.run(scenario())
    admin("check", old / "node")
    # A node that finds a database corrupt leaves a file with "damaged" in its name.
    assert not list(old.glob("node/*damaged*")), "the node rebuilt a database instead of opening it"


def test_replaying_the_log_gives_the_same_state_hash(old: Path) -> None:
    admin("recover", old / "node", old / "recovered.db", "--accept-data-loss")
    admin("restore", old / "recovered.db", "--data-dir", old / "new", "--bump-revision", 0)
    with closing(Store(open_state(old / "new" / "state.db"))) as store:
        # `applied_end` is the number of applied slots.
        assert (store.applied_end, store.revision, store.state_hash.hex()) == (
            LOG_SLOTS,
            FINAL_REVISION,
            FINAL_STATE_HASH,
        )


def test_old_session_deduplicates_but_cannot_be_resumed(old: Path) -> None:
    """A client needs a secret token to resume a session on a new connection, and the archived session has none."""
    with closing(Store(open_state(old / "node" / "state.db"))) as store:
        assert run(store, delete(b"deleted"), session=2, sequence=6).deleted == 1
        assert (store.revision, store.session_token_hash(2)) == (7, b"")


def test_backup_restores(old: Path) -> None:
    async def scenario() -> None:
        async with serving(old / "new") as client:
            assert await contents(client) == IN_BACKUP
            assert await client.leases.all() == (LEASE,)
            assert (await client.put("key", "fourth")).revision > 10**9  # a restore bumps the revision

    admin("restore", old / "backup.db", "--data-dir", old / "new")
    asyncio.run(scenario())
    admin("check", old / "new")


def test_migration_interrupted_anywhere_loses_nothing(old: Path) -> None:
    """SQLite aborts the migration after more and more instructions, until one attempt gets through."""
    views = ("SELECT * FROM history", "SELECT * FROM current_keys")
    with closing(open_state(old / "node" / "state.db")) as connection:
        before = [connection.execute(view).fetchall() for view in views]
    for attempt in itertools.count():
        with closing(open_state(old / "node" / "state.db")) as connection:
            assert [connection.execute(view).fetchall() for view in views] == before
            if check_format(connection)["format_version"] != "8":
                verify(Store(connection))  # checks the tables and the key index for corruption
                break
            # The handler lets 100 * attempt instructions run by returning 0, and then aborts by returning 1.
            connection.set_progress_handler(itertools.chain([0] * 100 * attempt, itertools.repeat(1)).__next__, 1)
            with suppress(StateUnusable):
                Store(connection)  # migrates the database
    assert attempt > 10


@pytest.mark.parametrize("damage", ["UPDATE revisions SET value = x'00'", "DELETE FROM revisions WHERE lease != 0"])
def test_corrupt_database_is_not_migrated(old: Path, damage: str) -> None:
    with closing(open_state(old / "node" / "state.db")) as connection:
        connection.execute(damage)
        with pytest.raises(StateCorrupt):
            Store(connection)
        assert check_format(connection)["format_version"] == "8"


def test_snapshot_of_an_old_peer_is_migrated(old: Path) -> None:
    copy_state(old / "node" / "state.db", old / "snapshot")

    async def fetch(_peer: int, destination: SnapshotDestination) -> None:
        content = (old / "snapshot").read_bytes()
        with (old / "snapshot").open("rb") as file:
            destination.begin(SnapshotHeader(b"id", len(content), compute_digest(file)))
        await destination.write(content)

    async def run_now(install: Callable[[], bool]) -> bool:
        """Install at once. A server would first wait until nothing else is using the store."""
        return install()

    with closing(Store(open_state(old / "state.db"))) as store:
        asyncio.run(
            SnapshotFetcher(old / "state.db", store, fetch=fetch, run_exclusive=run_now).fetch_and_install(NodeId(2))
        )
        assert {kv.key: kv.value for kv in store.range(get(b"\0", b"\0")).kvs} == IN_BACKUP
        verify(store)
