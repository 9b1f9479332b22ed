"""kv-admin on real clusters: a new one from a backup, and a node that gets its state from the others."""

import subprocess
from pathlib import Path

import pytest
from kvclient import Client

from tests.e2e.clusters import WAIT_S, followers_of, installed, run_cluster
from tests.e2e.test_snapshots import SHORT_LOG, check_converged, drop_queued_messages, write

pytestmark = pytest.mark.e2e


def admin(*arguments: object) -> str:
    done = subprocess.run(
        [installed("kv-admin"), *map(str, arguments)], capture_output=True, text=True, timeout=WAIT_S, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_new_cluster_goes_on_from_a_backup(tmp_path: Path) -> None:
    """With the revisions of the old one, which the new one is not."""
    backup = tmp_path / "backup.db"
    with run_cluster(tmp_path / "old") as cluster, Client(",".join(cluster.endpoints), timeout=WAIT_S) as client:
        client.put("key", "first")
        revision = client.put("key", "second").revision
        admin("backup", cluster.endpoint(1), backup)
        client.put("key", "too late")
    for node_id in (1, 2, 3):
        admin("restore", backup, "--bump-revision", 0, "--data-dir", tmp_path / "new" / str(node_id))
    with run_cluster(tmp_path / "new") as cluster, Client(",".join(cluster.endpoints), timeout=WAIT_S) as client:
        found = client.get("key")
        assert found is not None
        assert (found.value, found.mod_revision) == (b"second", revision)
        before = client.get("key", revision=revision - 1)
        assert before is not None
        assert before.value == b"first"
        assert client.put("key", "third").revision == revision + 1


@pytest.mark.slow
def test_a_node_without_a_state_gets_that_of_another(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        for round_ in range(6):
            write(cluster, keys=50, round_=round_)
        victim = followers_of(cluster)[0]
        cluster.kill(victim)
        admin("rebuild", cluster.node_dir(victim))
        drop_queued_messages(cluster, but=[victim])
        write(cluster, keys=50, round_=6)
        cluster.restart(victim)
        check_converged(cluster, keys=50, round_=6)
