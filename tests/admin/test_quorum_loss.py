"""`kv-admin force-new-cluster` on the survivor of a real cluster.

A client with `exactly_once=False` uses etcd's unary RPCs instead of kvstore's stream of batched calls.
"""

import itertools
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kvclient import Client, ClusterChanged

from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.cli.admin import cli
from kvstore.recovery.replica import open_log, open_store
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

    for result in (CliRunner().invoke(cli, to_backup), force_new_cluster(survivor)):
        assert result.exit_code == (0 if log_fate == "whole" else 3), result.output
    assert backup.exists() == (log_fate == "whole")
