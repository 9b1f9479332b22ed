"""The invariant *Last copy*: no sequence of repairs destroys a key, and the guide's recipes get the keys back."""

import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from kvclient import Client

import kvstore
from kvstore.acceptor_log.directory import _OWN_PREFIXES, RESTORE_MARKER
from kvstore.acceptor_log.errors import StorageError
from kvstore.admin.check import check_backup
from kvstore.recovery.databases import open_log, open_store
from kvstore.recovery.markers import mark_state_corrupt
from kvstore.state.errors import StateUnusable
from tests.acceptor_log.helpers import flip_bit
from tests.cli.test_admin import admin
from tests.docs.pages import ROOT, Page
from tests.e2e.clusters import SHORT_LOG_RETENTION, connect, mounted_tmpfs, run_cluster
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
    assert "#last-copy" not in admin("check", young_store, "-o", "plain").output.partition("earlier data")[0]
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
    assert ("#last-copy" in advice, "kv-admin rebuild" in advice) == (True, False)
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
    (sole_node / "state-clean-shutdown").touch()  # as if the directory had been copied over an earlier copy
    assert is_refused(state)
    assert os.listdir(tmp_path / "new") == [RESTORE_MARKER]


@pytest.mark.parametrize("name", ["state.db", "monday.db"])
def test_state_that_was_copied_alone_is_refused_with_advice_that_works(sole_node: Path, tmp_path: Path, name) -> None:
    (alone := tmp_path / "alone").mkdir()
    copy = shutil.copy(sole_node / "state.db", alone / name)
    for command in (("restore", copy, "--data-dir", tmp_path / "new"), ("export", copy, "key"), ("check", copy)):
        result = admin(*command)
        assert (result.exit_code != 0, "--to-backup" in result.output) == (True, True)

    copy.rename(alone / "state.db")
    for directory in (alone, sole_node):
        assert admin("force-new-cluster", directory, "--to-backup", directory / "saved.db").exit_code == 0
    assert admin("check", alone / "saved.db").exit_code == 0
    assert admin("restore", sole_node / "saved.db", "--data-dir", tmp_path / "new").exit_code == 0
    assert has_all_keys(tmp_path / "new")


def read_files(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.iterdir()}


def test_no_command_writes_a_file_of_a_node(sole_node: Path, young_store: Path, tmp_path: Path, kv_cluster) -> None:
    endpoint = kv_cluster.endpoint(1)
    before = read_files(sole_node)
    (tmp_path / "link").symlink_to(sole_node)
    with Client(endpoint, timeout=WAIT_S) as client:
        client.put("key/0", "value")
        endings = {"node.": "sock", "state-": "corrupt", "old-cluster": "-1"}
        names = {prefix + endings.get(prefix, "") for prefix in _OWN_PREFIXES}
        for number, name in enumerate({*before, *names, *os.listdir(young_store), RESTORE_MARKER, "audit.log.1"}):
            file = sole_node / name
            (link := tmp_path / f"link-{number}").symlink_to(file)
            urls = (file.as_uri(), f"local://{file}", f"simplecache::file://{file}", f"dir::file://{file}")
            for target in (file, link, tmp_path / "link" / name, sole_node / "../1" / name, *urls):
                assert admin("backup", endpoint, target).exit_code == 3, target
            assert admin("force-new-cluster", young_store, "--to-backup", file).exit_code == 3
            assert "reserved" in admin("import-etcd", endpoint, file).output
            assert admin("doctor", endpoint, "--bundle", link).exit_code == 3
            with pytest.raises(PermissionError):
                client.maintenance.snapshot(file)
    export = [sys.executable, "-m", "kvcli", "--endpoints", endpoint, "export", "--format", "jsonl", "key"]
    assert (
        "reserved"
        in subprocess.run([*export, sole_node / "high-water"], capture_output=True, text=True, check=False).stderr
    )
    assert read_files(sole_node) == before


def test_backup_replaces_a_backup_but_no_database(sole_node: Path, tmp_path: Path, kv_cluster) -> None:
    for file in (sole_node / "backup.db", sole_node / "state-monday.db", sole_node / "locks.db", tmp_path / "state.db"):
        for target in (file, file, file.as_uri()):
            assert admin("backup", kv_cluster.endpoint(1), target).exit_code == 0
    admin("restore", tmp_path / "state.db", "--data-dir", tmp_path / "restored")
    copy = shutil.copyfile(sole_node / "state.db", tmp_path / "copy")
    for target in (copy, copy.as_uri(), tmp_path / "restored/high-water"):
        assert admin("backup", kv_cluster.endpoint(1), target).exit_code == 3


def test_state_of_another_program_reserves_no_names(tmp_path: Path, kv_cluster) -> None:
    with closing(sqlite3.connect(tmp_path / "state.db")) as connection:
        connection.execute("CREATE TABLE notes (text)")
    with Client(kv_cluster.endpoint(1), timeout=WAIT_S) as client:
        client.put("app/color", "blue")
    export = [sys.executable, "-m", "kvcli", "--endpoints", kv_cluster.endpoint(1), "export", "--format=jsonl"]
    subprocess.run([*export, "app/", tmp_path / "settings.toml"], check=True)
    assert "color" in (tmp_path / "settings.toml").read_text()


@pytest.mark.parametrize("name", ["restored/state.db", "young/state.db", "young/acceptor.db"])
def test_every_command_reports_a_high_bit_in_the_schema(young_store: Path, tmp_path: Path, name: str) -> None:
    admin("restore", young_store / "state.db", "--data-dir", tmp_path / "restored")
    original, copy = tmp_path / name, tmp_path / "copy"
    commands = [
        ("check", copy),
        ("sql", copy, "SELECT * FROM history"),
        ("dump-log", copy),
        ("restore", copy / original.name, "--data-dir", copy / "new"),
        ("force-new-cluster", copy, "--to-backup", copy / "backup.db"),
        ("force-new-cluster", copy, "--accept-data-loss"),
        ("rebuild", copy, "--log"),
        ("rebuild", copy),
    ]
    content = original.read_bytes()
    definition = content.index(b'CREATE TABLE "meta"')
    # These are in the type, the name, the table's name, a keyword, the name within the SQL, and a column.
    for offset in (-12, -7, -3, 2, 15, content.index(b"checksum", definition) - definition):
        for command in (*commands, None):
            shutil.copytree(original.parent, copy)
            damaged = bytearray(content)
            damaged[definition + offset] ^= 0x80
            (copy / original.name).write_bytes(damaged)
            if command is None:
                start(copy)
            else:
                result = admin(*command)
                assert isinstance(result.exception, SystemExit | None), (offset, command)
                assert "codec" not in result.output
                assert result.exit_code == 1 or command[0] != "check"
            shutil.rmtree(copy)


def test_full_temporary_directory_is_named(young_store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log_bytes = sum((young_store / name).stat().st_size for name in ("acceptor.db", "high-water"))
    with mounted_tmpfs(tmp_path / "disk", size_mib=4) as disk:
        monkeypatch.setattr(tempfile, "tempdir", str(disk))
        for free_bytes in (0, log_bytes // 2, log_bytes + 8192):  # the last leaves no room for SQLite's own files
            (disk / "filler").write_bytes(bytes((4 << 20) - free_bytes))
            for command in (["rebuild"], ["check"], ["dump-log"], ["force-new-cluster", "--accept-data-loss"]):
                result = admin(*command, young_store)
                assert (result.exit_code, f"{disk}: " in result.output, "TMPDIR" in result.output) == (3, True, True)


def find_recipe(text: str) -> str:
    """Return the guide's shell block that contains `text`."""
    blocks = [code for _, code in Page(ROOT / "docs/operate/recover.md").blocks]
    (recipe,) = (code for code in blocks if text in code)
    return recipe


def run_recipe(recipe: str, directory: Path, **variables: str) -> None:
    environment = os.environ | variables | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    subprocess.run(["bash", "-c", recipe], cwd=directory, env=environment, check=True, timeout=2 * WAIT_S)


@pytest.mark.parametrize("flags", [[], ["--log"]])
def test_guide_recovers_from_a_rebuild_of_all_nodes(survivor: Path, tmp_path: Path, flags: list[str]) -> None:
    admin("rebuild", survivor, *flags)
    start(survivor)
    run_recipe(find_recipe("put_back"), tmp_path)
    (backup,) = tmp_path.glob("rescue*.db")
    assert check_backup(backup).keys == len(KEYS)
    assert admin("check", backup.with_suffix("")).exit_code == 0


def test_guide_saves_each_node_in_turn(survivor: Path, young_store: Path, tmp_path: Path) -> None:
    with kvstore.open(young_store, timeout=WAIT_S) as client:
        client.put("only on the second node", "")
    for node in (survivor, young_store.rename(survivor.with_name("2"))):
        admin("rebuild", node)
        run_recipe(find_recipe("put_back").replace("kv-data/1", f"kv-data/{node.name}"), tmp_path)
    assert {check_backup(backup).keys for backup in tmp_path.glob("rescue*.db")} == {len(KEYS), len(KEYS) + 1}


def test_guide_gets_the_keys_out_of_a_damaged_file(survivor: Path, tmp_path: Path) -> None:
    damage_old_value(survivor)
    repair(survivor)
    with InProcessCluster(nodes=1) as cluster, Client(cluster.endpoints, timeout=WAIT_S) as client:
        run_recipe(find_recipe("kv-client import"), tmp_path, KV_ENDPOINTS=cluster.endpoint(1), KV_TIMEOUT=str(WAIT_S))
        assert {key: client.get(key).value for key in KEYS} == KEYS


def test_salvage_gets_what_is_readable_whichever_page_is_zeroed(tmp_path: Path) -> None:
    keys = {b"key/%d" % number: b"%d" % number * 20 for number in range(500)} | {b"large": b"x" * 40_000}
    with kvstore.open(tmp_path / "store", timeout=WAIT_S) as client:
        client.put_many(keys)
    content = (tmp_path / "store/state.db").read_bytes()
    with closing(sqlite3.connect(tmp_path / "store/state.db")) as connection:
        (root,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = 'revisions'").fetchone()
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()

    for offset in range(0, len(content), 4096):
        (tmp_path / "damaged").write_bytes(content[:offset] + bytes(4096) + content[offset + 4096 :])
        result = admin("salvage-keys", tmp_path / "damaged")
        report = result.stderr
        found = {line["key"].encode(): line["value"].encode() for line in map(json.loads, result.stdout.splitlines())}
        assert found.items() <= keys.items(), offset
        lost = len(keys) - len(found)
        assert result.exit_code == (1 if lost or "unknown" in report else 0), offset
        if "unknown" in report:  # the counters were hit
            assert lost == 0 or offset < page_bytes
        else:
            assert report.split()[-1] == str(lost), offset
        if offset // page_bytes + 1 not in (1, root):
            assert lost <= page_bytes // 150, offset  # no row is smaller
