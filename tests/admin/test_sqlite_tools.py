"""What SQLite tools add to a node's databases harms nothing, or the error names it and the way back."""

import re
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from sqlite_utils.cli import cli as sqlite_utils

import kvstore
from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.errors import StorageError
from kvstore.admin.check import check_backup
from kvstore.recovery.databases import open_log, open_store
from kvstore.state.database.connection import open_state
from kvstore.state.errors import StateUnusable
from kvstore.state.store import Store
from tests.cli.test_admin import admin
from tests.e2e.clusters import SHORT_LOG_RETENTION, connect, run_cluster
from tests.state.helpers import put, run
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEYS = 120
DATABASES = {"state.db": "revisions", "acceptor.db": "records"}  # with the largest table of each
HARMLESS = [
    ("analyze",),
    ("create-view", "all_rows", "SELECT * FROM {table}"),
    ("create-view", "a 'broken' view", "SELECT * FROM nowhere"),
    ("vacuum",),
    ("optimize",),
    ("index-foreign-keys",),
]
# Each command, and a name that it adds.
ADDITIONS = {
    ("create-index", "meta", "value", "--name", 'an "odd" name'): "odd",
    ("create-index", "meta", "name", "--unique"): "idx_meta_name",
    ("create-table", "added", "id", "text", "--pk", "id"): "added",
    ("query", "CREATE TRIGGER meta AFTER INSERT ON meta BEGIN SELECT 1; END"): "TRIGGER",
    ("add-column", "{table}", "added", "text"): "added",
    ("add-column", "meta", "added", "text"): "added",
    ("enable-fts", "meta", "value", "--create-triggers"): "meta_fts",
    ("enable-counts",): "_counts",
    ("duplicate", "meta", "added"): "added",
    ("analyze-tables", "meta", "--save"): "_analyze_tables_",
    ("query", "CREATE TABLE added (id INTEGER PRIMARY KEY AUTOINCREMENT)"): "added",
}
DAMAGE = [
    ("drop-view", "history"),
    ("create-view", "history", "SELECT 1", "--replace"),
    ("query", "DROP INDEX leases_by_expiry"),
    ("query", "ALTER TABLE alarms RENAME TO added"),
    ("query", "ALTER TABLE alarms RENAME COLUMN alarm TO added"),
]


def run_tool(database: Path, command: tuple[str, ...]) -> None:
    name, *arguments = (word.format(table=DATABASES[database.name]) for word in command)
    result = CliRunner().invoke(sqlite_utils, [name, str(database), *arguments])
    assert result.exit_code == 0, result


def follow_advice(database: Path, error: str) -> None:
    advice = re.search(rf"`sqlite3 {database.name}`: (.*\";)", error)
    assert advice, error
    with closing(sqlite3.connect(database)) as connection:
        connection.executescript(advice[1])


def try_start(directory: Path) -> str | None:
    """Open the files as a node does. Return the error, or None if all keys are there."""
    try:
        with closing(open_log(directory, node_id=1, has_peers=False)) as log, closing(open_store(log)[1]) as store:
            assert store.key_index.key_count == KEYS
    except (StorageError, StateUnusable) as error:
        return str(error)
    return None


def assert_usable(directory: Path) -> None:
    assert admin("check", directory).exit_code == 0
    assert admin("restore", directory / "state.db", "--data-dir", directory.with_name("restored")).exit_code == 0
    assert try_start(directory) is None
    assert admin("force-new-cluster", directory, "--accept-data-loss").exit_code == 0
    assert try_start(directory) is None


def fill(cluster) -> None:
    with connect(cluster, 1) as client:
        for number in range(KEYS):
            client.put(f"key/{number}", "value")


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with run_cluster(tmp_path_factory.mktemp("template"), nodes=1, flags=SHORT_LOG_RETENTION) as cluster:
        for _ in range(2):
            fill(cluster)
            cluster.terminate(1)
            cluster.restart(1)
        fill(cluster)
        cluster.terminate(1)
    assert "slots from 0" not in admin("check", cluster.node_dir(1), "-o", "plain").output
    return cluster.node_dir(1)


@pytest.fixture
def node(template: Path, tmp_path: Path) -> Path:
    """The directory of a stopped sole node, whose log cannot rebuild its state."""
    return shutil.copytree(template, tmp_path / "node")


@pytest.mark.parametrize("command", HARMLESS, ids=" ".join)
def test_statistics_and_views_do_not_harm_a_stopped_node(node: Path, command: tuple[str, ...]) -> None:
    for name in DATABASES:
        run_tool(node / name, command)
    assert_usable(node)


def test_statistics_of_a_small_table_do_not_make_lookups_scan_it(tmp_path: Path) -> None:
    with kvstore.open(tmp_path, timeout=WAIT_S) as client:
        client.put("key", "value")
    with closing(open_state(tmp_path / "state.db")) as connection:
        store = Store(connection)
        run_tool(tmp_path / "state.db", ("analyze",))
        store.apply(store.applied_end, None)
        plan = connection.execute("EXPLAIN QUERY PLAN SELECT * FROM revisions WHERE id >= 1 AND id < 2 ORDER BY id")
        assert "SEARCH" in str(plan.fetchall())


@pytest.mark.parametrize("command", ADDITIONS, ids=" ".join)
@pytest.mark.parametrize("name", DATABASES)
def test_error_names_an_addition_and_the_way_back(node: Path, name: str, command: tuple[str, ...]) -> None:
    run_tool(node / name, command)
    run_tool(node / name, ("vacuum",))  # changes the order of the definitions
    error = try_start(node)
    if name == "state.db":
        assert error is not None
        assert error in admin("force-new-cluster", node, "--accept-data-loss").output
        assert error in admin("restore", node / name, "--data-dir", node.with_name("restored")).output
    if error is not None:
        assert ADDITIONS[command] in error
        checked = admin("check", node, "-o", "plain").output
        assert (error in checked, "backup" in checked) == (True, False)
        follow_advice(node / name, error)
    assert_usable(node)


def test_failed_write_to_the_log_names_the_addition(node: Path) -> None:
    trigger = "CREATE TRIGGER added BEFORE INSERT ON meta BEGIN SELECT RAISE(FAIL, 'no'); END"
    run_tool(node / "acceptor.db", ("query", trigger))
    with pytest.raises(StorageError, match="added") as raised:
        SqliteAcceptorLog.open(node, node_id=1)
    follow_advice(node / "acceptor.db", str(raised.value))
    assert_usable(node)


@pytest.mark.parametrize("command", [("enable-counts",), ("add-column", "{table}", "added", "text")], ids=" ".join)
def test_failed_write_to_the_state_names_the_addition(node: Path, command: tuple[str, ...]) -> None:
    with closing(open_state(node / "state.db")) as connection:
        store = Store(connection)
        run_tool(node / "state.db", command)
        with pytest.raises(StateUnusable, match=ADDITIONS[command]) as raised:  # noqa: PT012  either may fail
            run(store, put(b"key/0", b"other"))
            store.checkpoint()
    follow_advice(node / "state.db", str(raised.value))
    assert_usable(node)


@pytest.mark.parametrize("command", DAMAGE, ids=" ".join)
def test_damage_to_the_schema_is_found_beside_additions(node: Path, command: tuple[str, ...]) -> None:
    for step in (("analyze",), ("create-view", "foreign", "SELECT 1"), command):
        run_tool(node / "state.db", step)
    for message in (try_start(node) or "", admin("check", node, "-o", "plain").output):
        assert ("corrupt" in message, "DROP" in message) == (True, False)


def test_running_node_makes_only_usable_backups(tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    with run_cluster(tmp_path / "cluster", nodes=1, flags=SHORT_LOG_RETENTION) as cluster:
        state = cluster.node_dir(1) / "state.db"
        fill(cluster)
        for command in HARMLESS:
            for name in DATABASES:
                run_tool(state.with_name(name), command)
            assert admin("backup", cluster.endpoint(1), backup).exit_code == 0, command
            assert check_backup(backup).keys == KEYS
        fill(cluster)
        assert admin("archive", cluster.endpoint(1), tmp_path / "archive", "--once").exit_code == 0
        assert admin("spans", tmp_path / "archive", "--verify").exit_code == 0

        for command in ADDITIONS:
            run_tool(state, command)
            saved = admin("backup", cluster.endpoint(1), backup)
            if command[0] == "add-column":
                assert (saved.exit_code, "DROP COLUMN" in saved.output) == (3, True), saved.output
            else:
                assert saved.exit_code == 0, command
                assert check_backup(backup).keys == KEYS
            follow_advice(state, admin("check", state.parent, "-o", "plain").output)
        fill(cluster)

        run_tool(state, DAMAGE[0])
        assert admin("backup", cluster.endpoint(1), backup).exit_code == 3


def test_peer_gets_a_snapshot_from_nodes_with_additions(tmp_path: Path) -> None:
    with run_cluster(tmp_path, flags=SHORT_LOG_RETENTION) as cluster:
        cluster.terminate(3)
        for node_id in (1, 2):
            fill(cluster)
            cluster.terminate(node_id)
            cluster.restart(node_id)
        fill(cluster)
        for node_id in (1, 2):
            for command in (*HARMLESS[:2], ("create-index", "meta", "value")):
                run_tool(cluster.node_dir(node_id) / "state.db", command)
        cluster.restart(3)
        query = "SELECT count(*) FROM meta WHERE name = 'installed_snapshot_end'"
        block_until(lambda: admin("sql", cluster.node_dir(3), query, "-o", "plain").output == "1\n")
        with connect(cluster, 3) as client:
            assert client.get("key/", prefix=True, count_only=True).count == KEYS
