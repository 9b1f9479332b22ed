"""The invariant *Last copy*: no sequence of repairs destroys a key, and the guide's recipes get the keys back."""

import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from kvclient import Client

import kvstore
from kvstore.acceptor_log.errors import StorageError
from kvstore.admin.check import check_backup
from kvstore.recovery.replica import mark_state_corrupt, open_log, open_store
from kvstore.state.errors import StateUnusable
from tests.acceptor_log.helpers import flip_bit
from tests.cli.test_admin import admin
from tests.docs.pages import ROOT, Page
from tests.e2e.clusters import SHORT_LOG_RETENTION, connect, run_cluster
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEYS = {b"key/%d" % number: b"value %d" % number for number in range(100)}
KEYS |= {b"\xff\0": b"\0\xfe", "clé".encode(): "été".encode(), b"empty": b""}
OLD_VALUE = b"a value that was overwritten"


def read_keys(database: Path) -> dict[bytes, bytes]:
    """Return the keys that SQLite finds in a file and its WAL, without touching either."""
    with TemporaryDirectory() as scratch, suppress(sqlite3.Error):
        for suffix in ("", "-wal"):
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{database}{suffix}", f"{scratch}/copy{suffix}")
        with closing(sqlite3.connect(f"{scratch}/copy")) as connection:
            return dict(connection.execute("SELECT CAST(key AS BLOB), CAST(value AS BLOB) FROM current_keys"))
    return {}


def has_all_keys(directory: Path) -> bool:
    return any(read_keys(file) == KEYS for file in directory.rglob("state.db*"))


@pytest.fixture(scope="module")
def templates(tmp_path_factory: pytest.TempPathFactory) -> dict[int, Path]:
    """The directory of a killed node by the size of its cluster. Its log is truncated, and keys are in its WAL."""
    directories = {}
    for size in (1, 3):
        parent = tmp_path_factory.mktemp("template")
        with (
            run_cluster(parent, nodes=size, flags=SHORT_LOG_RETENTION) as cluster,
            connect(cluster, 1) as client,
        ):
            for _ in range(2):
                for _ in range(120):
                    client.put("key/0", OLD_VALUE)
                cluster.terminate(1)
                cluster.restart(1)
            for key, value in KEYS.items():
                client.put(key, value)
            directories[size] = directory = cluster.node_dir(1)
            block_until(lambda directory=directory: has_all_keys(directory))
            cluster.kill(1)
        assert "slots from 0" not in admin("check", directory, "-o", "plain").output
    return directories


@pytest.fixture
def sole_node(templates: dict[int, Path], tmp_path: Path) -> Path:
    return shutil.copytree(templates[1], tmp_path / "kv-data/1")


@pytest.fixture
def survivor(templates: dict[int, Path], tmp_path: Path) -> Path:
    return shutil.copytree(templates[3], tmp_path / "kv-data/1")


def damage_old_value(directory: Path) -> None:
    state = directory / "state.db"
    with closing(sqlite3.connect(state)) as connection:
        connection.execute("PRAGMA wal_checkpoint")
    for match in re.finditer(OLD_VALUE, state.read_bytes()):
        flip_bit(state, match.start())


def start(directory: Path) -> None:
    """Do to the files what a node does that starts while no peer is up."""
    with suppress(StorageError, StateUnusable), closing(open_log(directory, node_id=1, has_peers=False)) as log:
        _, store = open_store(log)
        store.close()


def repair(directory: Path) -> None:
    mark_state_corrupt(directory)
    start(directory)


STEPS = {
    "start": start,
    "repair": repair,
    "rebuild": lambda directory: admin("rebuild", directory),
    "rebuild --log": lambda directory: admin("rebuild", "--log", directory),
    "force-new-cluster": lambda directory: admin("force-new-cluster", directory, "--accept-data-loss"),
    "restore": lambda directory: admin("restore", directory / "state.db", "--data-dir", directory),
}


@pytest.mark.parametrize("is_damaged", [False, True], ids=["intact", "damaged"])
@pytest.mark.parametrize("size", [1, 3])
def test_no_two_repairs_lose_a_key(templates: dict[int, Path], tmp_path: Path, size: int, is_damaged: bool) -> None:
    losses = []
    for first, second in itertools.product(STEPS, repeat=2):
        directory = shutil.copytree(templates[size], tmp_path / "node")
        if is_damaged:
            damage_old_value(directory)
        for name in (first, "start", second):
            STEPS[name](directory)
        if not has_all_keys(directory):
            losses.append((first, second))
        shutil.rmtree(directory)
    assert not losses


@pytest.mark.parametrize("call", ["link", "rename", "unlink"])
@pytest.mark.parametrize("step", ["repair", "rebuild"])
def test_failure_midway_loses_no_key(survivor: Path, monkeypatch: pytest.MonkeyPatch, step: str, call: str) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError("injected failure")

    with monkeypatch.context() as patch:
        patch.setattr(os, call, fail)
        STEPS[step](survivor)
    start(survivor)
    assert has_all_keys(survivor)


@pytest.mark.parametrize("is_log_readable", [True, False])
def test_rebuild_of_a_sole_node_is_neither_advised_nor_done(sole_node: Path, is_log_readable: bool) -> None:
    damage_old_value(sole_node)
    if not is_log_readable:
        (sole_node / "acceptor.db-wal").unlink()
        (sole_node / "acceptor.db").write_bytes(b"garbage" * 1000)
    checked = admin("check", sole_node, "-o", "plain")
    assert checked.exit_code == 1
    assert "kv-admin rebuild" not in checked.output
    assert admin("rebuild", sole_node).exit_code == admin("rebuild", "--log", sole_node).exit_code == 3
    assert not list(sole_node.glob("*.damaged*"))
    assert read_keys(sole_node / "state.db") == KEYS


@pytest.fixture
def young_store(tmp_path: Path) -> Path:
    """The directory of an embedded store whose log has never been truncated."""
    with kvstore.open(tmp_path / "young", timeout=WAIT_S) as client:
        client.put("key/0", OLD_VALUE)
        client.put_many(KEYS)
    return tmp_path / "young"


def test_sole_node_is_rebuilt_from_a_log_that_has_every_write(young_store: Path) -> None:
    """A start would not notice the damage, and its writes could truncate the log before the scrub does."""
    damage_old_value(young_store)
    assert "kv-admin rebuild" in admin("check", young_store, "-o", "plain").output
    assert admin("rebuild", "--log", young_store).exit_code == 3
    assert admin("rebuild", young_store).exit_code == 0
    assert "last-copy.md" not in admin("check", young_store, "-o", "plain").output.partition("earlier data")[0]
    with kvstore.open(young_store, timeout=WAIT_S) as client:
        assert {key: client.get(key).value for key in KEYS} == KEYS
    assert admin("check", young_store).exit_code == 0


@pytest.mark.parametrize("size_bytes", [0, 1, 2, 100])
def test_rebuild_keeps_the_wal_of_a_truncated_state(young_store: Path, size_bytes: int) -> None:
    os.truncate(young_store / "state.db", size_bytes)
    (young_store / "state.db-wal").write_bytes(b"the last writes")
    assert admin("rebuild", "--log", young_store).exit_code == 3
    assert admin("rebuild", young_store).exit_code == 0
    assert (young_store / "state.db.damaged-wal").read_bytes() == b"the last writes"


@pytest.mark.parametrize("reason", ["damaged log", "older log", "new cluster", "started new cluster"])
def test_sole_node_is_not_rebuilt_from_an_untruncated_log_that_lacks_writes(young_store: Path, reason: str) -> None:
    if reason == "damaged log":
        with closing(sqlite3.connect(young_store / "acceptor.db")) as connection, connection:
            connection.execute("DELETE FROM records WHERE slot = (SELECT max(slot) - 1 FROM records)")
    elif reason == "older log":
        files = {path: path.read_bytes() for path in (young_store / "acceptor.db", young_store / "high-water")}
        with kvstore.open(young_store, timeout=WAIT_S) as client:
            client.put("later", "")
        for path, content in files.items():
            path.write_bytes(content)
    else:
        assert admin("force-new-cluster", young_store, "--accept-data-loss").exit_code == 0
    if reason == "started new cluster":
        with kvstore.open(young_store, timeout=WAIT_S) as client:
            client.put("key/0", OLD_VALUE)
            client.put_many(KEYS)
    damage_old_value(young_store)
    advice = admin("check", young_store, "-o", "plain").output
    assert ("last-copy.md" in advice, "kv-admin rebuild" in advice) == (True, False)
    assert admin("rebuild", young_store).exit_code == 3
    assert not list(young_store.glob("*.damaged*"))


def test_rebuild_is_advised_to_a_node_with_peers(survivor: Path) -> None:
    damage_old_value(survivor)
    assert "kv-admin rebuild" in admin("check", survivor, "-o", "plain").output


@pytest.mark.parametrize("flags", [[], ["--log"]])
def test_every_message_after_a_rebuild_names_the_kept_file(survivor: Path, flags: list[str]) -> None:
    kept = str(survivor / "state.db.damaged")
    assert kept in admin("rebuild", survivor, *flags).output
    for problem in ("missing", "empty"):
        state = json.loads(admin("check", survivor, "-o", "json").output)[-1]
        assert not state["ok"]
        assert problem in state["detail"]
        assert kept in state["detail"]
        assert kept in admin("force-new-cluster", survivor).output
        start(survivor)


def test_state_of_a_killed_node_is_not_taken_for_a_backup(sole_node: Path, tmp_path: Path) -> None:
    def is_refused(source: object) -> bool:
        return "--to-backup" in admin("restore", source, "--data-dir", tmp_path / "new").output

    state = sole_node / "state.db"
    (tmp_path / "link").symlink_to(state)
    for suffix in ("", "-wal"):
        shutil.copy(f"{state}{suffix}", tmp_path / f"copy{suffix}")
    assert all(map(is_refused, (state, state.as_uri(), tmp_path / "link", tmp_path / "copy")))

    with closing(sqlite3.connect(state)) as connection:
        connection.execute("PRAGMA wal_checkpoint")
    assert is_refused(state)  # the last writes may be only in the acceptor log
    assert not (tmp_path / "new").exists()


def test_restore_warns_of_a_state_that_was_copied_alone(sole_node: Path, tmp_path: Path) -> None:
    result = admin("restore", shutil.copy(sole_node / "state.db", tmp_path), "--data-dir", tmp_path / "new")
    assert "--to-backup" in result.output


def test_backup_overwrites_no_database(sole_node: Path, kv_cluster) -> None:
    for name in ("state.db", "acceptor.db"):
        assert admin("backup", kv_cluster.endpoint(1), sole_node / name).exit_code == 3
    assert admin("check", sole_node).exit_code == 0


def run_recipe(text: str, directory: Path, **variables: str) -> None:
    """Run the guide's shell block that contains `text`."""
    blocks = [code for _, code in Page(ROOT / "docs/guides/last-copy.md").blocks]
    (recipe,) = (code for code in blocks if text in code)
    environment = os.environ | variables | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-c", recipe], cwd=directory, env=environment, check=True, timeout=2 * WAIT_S)


@pytest.mark.parametrize("flags", [[], ["--log"]])
def test_guide_recovers_from_a_rebuild_of_all_nodes(survivor: Path, tmp_path: Path, flags: list[str]) -> None:
    admin("rebuild", survivor, *flags)
    start(survivor)
    run_recipe("--to-backup", tmp_path)
    assert check_backup(tmp_path / "rescued.db").keys == len(KEYS)
    assert admin("check", tmp_path / "rescue").exit_code == 0


def test_guide_gets_the_keys_out_of_a_damaged_file(survivor: Path, tmp_path: Path) -> None:
    damage_old_value(survivor)
    repair(survivor)
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        run_recipe("kv-client import", tmp_path, KV_ENDPOINTS=cluster.endpoint(1), KV_TIMEOUT=str(WAIT_S))
        assert {key: client.get(key).value for key in KEYS} == KEYS
