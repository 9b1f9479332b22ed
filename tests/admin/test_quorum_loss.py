"""`kv-admin force-new-cluster` on the survivor of a real cluster.

A client with `exactly_once=False` uses etcd's unary RPCs instead of kvstore's stream of batched calls.
"""

import itertools
import re
import shutil
import sqlite3
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kvclient import Client, ClusterChanged

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.acceptor_log.errors import DirectoryUnusable, UnrecoverableLog
from kvstore.acceptor_log.meta import read_meta, write_identity
from kvstore.acceptor_log.opening import reset_log
from kvstore.cli.admin import cli
from kvstore.recovery.databases import open_log, open_store
from kvstore.recovery.markers import mark_diverged
from kvstore.system.sqlite import vacuum_into
from tests.waiting import WAIT_S, block_until


def force_new_cluster(directory: Path, answer: str = "y") -> Result:
    return CliRunner().invoke(cli, ["force-new-cluster", str(directory)], input=answer)


@pytest.fixture
def survivor(kv_cluster) -> Path:
    """Crash all nodes just after node 1 has applied a write, and return that node's directory."""
    with Client(kv_cluster.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
        client.put("key", "value")
    for node_id in kv_cluster.node_ids:
        kv_cluster.kill(node_id)
    return kv_cluster.data_dir / "1"


@pytest.mark.slow
def test_survivor_becomes_a_cluster_that_others_join(kv_cluster, caplog):
    directory = kv_cluster.data_dir / "2"
    with Client(kv_cluster.endpoint(2), timeout=WAIT_S, exactly_once=False) as client:
        revision = client.put("key", "value").revision
        assert force_new_cluster(directory).exit_code == 3  # the node is running
        for node_id in kv_cluster.node_ids:
            kv_cluster.kill(node_id)
        log = (directory / "acceptor.db").read_bytes()
        declined = force_new_cluster(directory, "n")
        assert (declined.exit_code, (directory / "acceptor.db").read_bytes()) == (1, log)
        assert f"1 keys at revision {revision}" in declined.output

        assert force_new_cluster(directory).exit_code == 0
        assert (directory / "old-cluster-1" / "acceptor.db").read_bytes() == log
        kv_cluster.restart(2)
        kv_cluster.add()  # node 4 joins
        with pytest.raises(ClusterChanged):
            client.put("key", "stale")
        assert client.get("key").value == b"value"
        assert client.put("key", "new").revision > revision + 1_000_000  # the revision was bumped
        caplog.clear()
        kv_cluster.restart(1)  # an old member neither disturbs the new cluster nor gets into it
        block_until(lambda: "rejected peer handshake" in caplog.text)
        assert [member.member_id for member in client.members()] == [2, 4]


@pytest.mark.long
def test_interrupted_recovery_is_finished_by_another_run(kv_cluster, survivor, tmp_path, monkeypatch):
    """Fail the first file rename, then the second, and so on, until a run has none left to fail."""
    original, rename = shutil.copytree(survivor, tmp_path / "original"), Path.rename

    def failing_rename(source: Path, target: Path) -> Path:
        if next(renames) == index_to_fail:
            raise OSError("injected failure")
        return rename(source, target)

    for index_to_fail in itertools.count():  # noqa: B007  used by `failing_rename`
        renames = itertools.count()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "rename", failing_rename)
            if force_new_cluster(survivor).exit_code == 0:
                break
        if (survivor / "new-cluster").exists():  # exists while the command swaps the files
            with pytest.raises(DirectoryUnusable, match="run it again"):
                open_log(survivor, node_id=1, has_peers=True)
        assert force_new_cluster(survivor).exit_code == 0
        kv_cluster.restart(1)
        with Client(kv_cluster.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
            assert client.get("key").value == b"value"
        kv_cluster.kill(1)
        shutil.rmtree(survivor)
        shutil.copytree(original, survivor)
    assert index_to_fail > 5, "too few renames were intercepted"


@pytest.mark.slow
def test_corrupt_log_is_a_warning_and_corrupt_state_an_error(kv_cluster):
    with Client(kv_cluster.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
        client.put("key", "value")
    kv_cluster.restart(1)  # a graceful stop commits the state, which would be refused if it were empty
    kv_cluster.kill(1)
    survivor = kv_cluster.data_dir / "1"
    (survivor / "acceptor.db-wal").unlink(missing_ok=True)
    (survivor / "acceptor.db").write_bytes(b"garbage" * 1000)
    result = force_new_cluster(survivor)
    assert (result.exit_code, "unapplied writes are lost" in result.output) == (0, True), result.output
    (survivor / "state.db").write_bytes(b"garbage" * 1000)
    for directory in (survivor, survivor / "missing"):
        result = force_new_cluster(directory)
        assert (result.exit_code, "Error: " in result.output) == (3, True)


@pytest.mark.long
@pytest.mark.parametrize("log_fate", ["whole", "truncated", "reset", "corrupt"])
def test_deleted_state_is_refused_unless_the_log_replaces_it(survivor, tmp_path, log_fate):
    backup = tmp_path / "backup.db"
    to_backup = ["force-new-cluster", str(survivor), "--to-backup", str(backup)]
    flags = ["--log"] if log_fate == "reset" else []
    assert CliRunner().invoke(cli, ["rebuild", str(survivor), *flags]).exit_code == 0
    assert CliRunner().invoke(cli, to_backup).exit_code == 3

    # The next start creates an empty state, which stays empty while no peer is up.
    with closing(open_log(survivor, node_id=1, has_peers=True)) as log:
        _, store = open_store(log)
        store.close()
        if log_fate == "truncated":
            log.truncate(first_slot=1)
    if log_fate == "corrupt":
        (survivor / "acceptor.db").write_bytes(b"garbage" * 1000)

    has_every_slot = log_fate in ("whole", "reset")  # a reset keeps the old log beside the new log
    for result in (CliRunner().invoke(cli, to_backup), force_new_cluster(survivor)):
        assert result.exit_code == (0 if has_every_slot else 3), result.output
    assert backup.exists() == has_every_slot


@pytest.fixture
def behind_its_log(kv_cluster, tmp_path) -> Path:
    """Return the directory of a crashed node whose state lacks 50 puts that its log has."""
    directory = kv_cluster.data_dir / "1"
    with Client(kv_cluster.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
        client.put("key", "value")
        kv_cluster.restart(1)  # a graceful stop commits the state
        with closing(open_state_read_only(directory / "state.db")) as connection:
            vacuum_into(connection, tmp_path / "old-state.db")
        for number in range(50):
            client.put(f"key/{number}", f"value of {number}.")
    kv_cluster.restart(1)
    for node_id in kv_cluster.node_ids:
        kv_cluster.kill(node_id)
    for file in directory.glob("state.db*"):
        file.unlink()
    (tmp_path / "old-state.db").rename(directory / "state.db")
    return directory


@pytest.mark.slow
@pytest.mark.parametrize("resets", [0, 1, 2])
@pytest.mark.parametrize("damage", ["high-water", "metadata", "record"])
def test_valid_records_of_a_damaged_log_are_kept(behind_its_log, damage, resets):
    directory = behind_its_log
    with closing(sqlite3.connect(directory / "acceptor.db", isolation_level=None)) as log:
        if damage == "high-water":
            (directory / "high-water").unlink()
        elif damage == "metadata":
            log.execute("UPDATE meta SET checksum = 0")
        else:
            log.execute("UPDATE records SET checksum = 0 WHERE instr(value, CAST('value of 40.' AS BLOB))")
    for _ in range(resets):
        assert reset_log(directory)
        open_log(directory, node_id=1, has_peers=True).close()
    result = force_new_cluster(directory)
    assert f" {41 if damage == 'record' else 51} keys at revision" in result.output
    assert (result.exit_code, "unapplied writes are lost" in result.output) == (0, damage == "record"), result.output


@pytest.mark.slow
@pytest.mark.parametrize("name", ["acceptor.db", "acceptor.db.damaged"])
def test_log_of_another_cluster_is_not_replayed(behind_its_log, name):
    directory = behind_its_log
    with closing(sqlite3.connect(directory / "acceptor.db", isolation_level=None)) as log:
        meta = read_meta(log)
        write_identity(log, replace(meta.identity, storage_id=bytes(len(meta.identity.storage_id))))
        log.execute("DELETE FROM meta WHERE name = 'cluster_info'")
    (directory / "acceptor.db").rename(directory / name)
    assert " 1 keys at revision" in force_new_cluster(directory).output


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_suggested_commands_survive_a_shell(survivor, tmp_path):
    directory = shutil.copytree(survivor, tmp_path / "it's $(touch x) a; dir")
    (directory / "high-water").unlink()
    with pytest.raises(UnrecoverableLog) as refusal:
        open_log(directory, node_id=1, has_peers=False)
    messages = f"{refusal.value} {mark_diverged(directory, 'diverged')}"
    commands = re.findall("`(kv-admin .*?)`", messages)
    assert len(commands) == 3
    for command in commands:
        script = command.replace("kv-admin", "printf '%s\\n'", 1)
        shell = subprocess.run(["sh", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True)
        assert str(directory) in shell.stdout.splitlines()
