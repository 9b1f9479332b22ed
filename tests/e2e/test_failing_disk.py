"""A disk that fails ends the node at once, which then has promised nothing that is not there, and loses nothing."""

import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest
from kvclient import Client, KvError

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, is_responding, retry, followers_of, leader_of, compile_library, run_cluster
from tests.e2e.test_snapshots import SHORT_LOG, check_converged, make_follower_lag, count_installed_snapshots, write
from tests.waiting import until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]


class FailingDisk:
    """That of all processes which are started with its ``environment``. The failures are those of ``library``'s C."""

    def __init__(self, library: Path, control: Path) -> None:
        self._control = control
        self.environment: Mapping[str, str] = {"LD_PRELOAD": str(library), "FAILING_DISK": str(control)}

    def fail(self, operation: str) -> None:
        temporary = self._control.with_suffix(".new")
        temporary.write_text(operation)
        temporary.replace(self._control)  # a running node must never see an empty control file

    def repair(self) -> None:
        self._control.unlink()


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_library(Path(__file__).with_name("failing_disk.c"), tmp_path_factory.mktemp("failing") / "disk.so")


@pytest.fixture
def disk(library: Path, tmp_path: Path) -> FailingDisk:
    return FailingDisk(library, tmp_path / "control")


def wait_for_exit(cluster: LocalCluster, node_id: int) -> str:
    """Of a node that ends: its last line."""
    until_blocking(lambda: not cluster.is_alive(node_id))
    return cluster.log_path(node_id).read_text().splitlines()[-1]


@pytest.mark.parametrize(
    ("failure", "message"),
    [
        ("sync acceptor.db-wal", "cannot write"),
        ("truncate acceptor.db", "cannot write"),
        *(
            pytest.param(*one, marks=pytest.mark.long)
            for one in (
                ("write acceptor.db-wal", "cannot write"),
                ("sync high-water", "cannot write"),
                ("write high-water", "cannot write"),
                ("shorten high-water", "cannot write"),
                *((f"{operation} state.db", "cannot use the state") for operation in ("write", "sync", "truncate")),
            )
        ),
    ],
)
def test_a_node_whose_disk_fails_ends_and_the_others_go_on(
    tmp_path: Path, disk: FailingDisk, failure: str, message: str
) -> None:
    """It is the leader, so its own acceptance was counted on. Started again, it has all that was acknowledged."""
    with (
        run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster,
        Client(",".join(cluster.endpoints), timeout=WAIT_S) as client,
    ):
        victim = leader_of(cluster)
        cluster.restart(victim, environment=disk.environment)
        cluster.wait_serving(timeout_s=WAIT_S)
        acknowledged = 0
        disk.fail(failure)
        while cluster.is_alive(victim):
            try:
                client.put(f"key/{acknowledged:06}", "value")
            except KvError:
                continue  # it may have been done: then it is written again under the same key
            acknowledged += 1
        assert message in wait_for_exit(cluster, victim)
        assert cluster.exit_code(victim) == 1
        disk.repair()
        cluster.restart(victim)
        until_blocking(lambda: applied_by(cluster.endpoint(victim)) >= acknowledged)


def test_on_a_disk_that_fails_a_node_does_not_start(tmp_path: Path, disk: FailingDisk) -> None:
    """Nor is it born there. Each time one line names the file, and it starts as if nothing had been."""
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.kill(1)
        shutil.rmtree(cluster.node_dir(1))
        for number, (failure, file) in enumerate(
            (
                ("rename high-water", "high-water.new"),
                ("truncate lock", "lock"),
                ("truncate acceptor.db", "acceptor.db"),
                ("truncate state.db", "state.db"),
            )
        ):
            disk.fail(failure)
            cluster.restart(1, environment=disk.environment)
            message = wait_for_exit(cluster, 1)
            assert message.startswith("kv-server: cannot use ")
            assert f"{cluster.node_dir(1) / file}: " in message
            assert cluster.exit_code(1) == 2
            disk.repair()
            cluster.restart(1)
            with Client(cluster.endpoint(1), timeout=WAIT_S) as client:
                assert client.get_prefix("key/", count_only=True).count == number
                client.put(f"key/{number}", "value")


def test_what_is_made_anew_on_a_disk_that_fails_is_made_anew_again(tmp_path: Path, disk: FailingDisk) -> None:
    """First the log, then the state. A start that breaks off anywhere costs the node neither its name nor its data."""
    with run_cluster(tmp_path / "cluster") as cluster:
        write(cluster, keys=50, round_=0)
        victim = followers_of(cluster)[0]
        cluster.kill(victim)
        (cluster.node_dir(victim) / "high-water").unlink()
        # Until its first checkpoint the WAL holds every page, and SQLite would never read the overwritten file.
        (cluster.node_dir(victim) / "state.db-wal").unlink()
        (cluster.node_dir(victim) / "state.db").write_bytes(b"this is no database" * 1000)
        for failure in ("high-water", "acceptor.db-wal", "acceptor.db.new", "state.db"):
            disk.fail(f"rename {failure}")
            cluster.restart(victim, environment=disk.environment)
            assert wait_for_exit(cluster, victim).startswith("kv-server: cannot use ")
            assert cluster.exit_code(victim) == 2
            disk.repair()
        cluster.restart(victim)
        until_blocking(lambda: "votes again: " in cluster.log_path(victim).read_text())
        check_converged(cluster, keys=50, round_=0)


@pytest.mark.long
@pytest.mark.parametrize("failure", ["truncate state.db-wal", "rename state.db"])
def test_a_disk_that_fails_while_a_snapshot_takes_effect_leaves_a_whole_state(
    tmp_path: Path, disk: FailingDisk, failure: str
) -> None:
    """While the snapshot is only on its way, the node goes on without."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        lagging = make_follower_lag(cluster)
        disk.fail("truncate state.db.incoming")
        cluster.restart(lagging, environment=disk.environment)
        until_blocking(lambda: "state.db.incoming: disk I/O error" in cluster.log_path(lagging).read_text())
        assert count_installed_snapshots(cluster, lagging) == 0
        disk.fail(failure)
        retry(lambda: write(cluster, keys=50, round_=7))
        assert "cannot use " in wait_for_exit(cluster, lagging)
        assert cluster.exit_code(lagging) == 1
        disk.repair()
        cluster.restart(lagging)
        check_converged(cluster, keys=50, round_=7)
        assert count_installed_snapshots(cluster, lagging) == 1


def test_a_write_that_the_disk_shortens_is_ended(tmp_path: Path, disk: FailingDisk) -> None:
    """A signal or a quota may do that. The rest follows, and nothing is lost."""
    disk.fail("shorten .db")
    with run_cluster(tmp_path / "cluster", environment=disk.environment) as cluster:
        with Client(",".join(cluster.endpoints), timeout=WAIT_S) as client:
            for number in range(100):
                client.put(f"key/{number:06}", "value")
        for node_id in cluster.node_ids:
            cluster.kill(node_id)
        for node_id in cluster.node_ids:
            cluster.restart(node_id)
        until_blocking(lambda: all(applied_by(endpoint) == 100 for endpoint in cluster.endpoints))


def applied_by(endpoint: str) -> int:
    if not is_responding(endpoint):
        return 0
    try:
        with Client(endpoint, timeout=WAIT_S) as client:
            return client.get_prefix("key/", count_only=True, serializable=True).count
    except KvError:
        return 0
