"""Process management in `LocalCluster`, tested with a fake kv-server."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import psutil
import pytest

from kvstore.net.ports import free_base_port, is_free
from kvstore.system.processes import Process, find_process, is_alive, reap, send_signal, spawn, wait_until
from kvstore.testing.devcluster.base import ClusterError
from kvstore.testing.devcluster.cluster import Health, LocalCluster, ProcessState
from tests.waiting import WAIT_S, block_until

# The fake server logs its `KV_FAKE` environment variable. `-SE` makes Python skip `site` and ignore `PYTHON*`
# variables.
FAKE_SERVER = (sys.executable, "-SE", str(Path(__file__).with_name("fake_node.py")))


def make_cluster(data_dir: Path, *flags: str, nodes: int = 3) -> LocalCluster:
    return LocalCluster(
        data_dir,
        nodes=nodes,
        base_port=free_base_port(nodes=nodes),
        server_flags=flags,
        environment={"KV_FAKE": "default"},
        server_command=FAKE_SERVER,
    )


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    cluster = make_cluster(tmp_path / "data")
    cluster.start()
    try:
        cluster.wait_started()
        yield cluster
    finally:
        cluster.stop()


def process_states(cluster: LocalCluster) -> list[ProcessState]:
    return [cluster.process_state(node_id) for node_id in cluster.node_ids]


def test_port_layout(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, nodes=3, base_port=2379)

    assert cluster.endpoints == ["127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399"]
    assert cluster.node_ids == (1, 2, 3)


@pytest.mark.parametrize(("nodes", "base_port"), [(0, 2379), (10, 2379), (3, 0), (3, 65530)])
def test_invalid_size_or_port_is_rejected(tmp_path: Path, nodes: int, base_port: int) -> None:
    with pytest.raises(ClusterError):
        LocalCluster(tmp_path, nodes=nodes, base_port=base_port)


def test_start_and_stop(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "data")

    cluster.start()
    cluster.wait_started()
    processes = [cluster.process(i) for i in cluster.node_ids]
    assert process_states(cluster) == [ProcessState.RUNNING] * 3
    assert (tmp_path / "data").stat().st_mode & 0o777 == 0o700

    assert cluster.stop() == (), "these nodes needed SIGKILL"
    assert not any(is_alive(process) for process in processes if process)
    with pytest.raises(ClusterError, match="no cluster is running"):
        LocalCluster.attach(tmp_path / "data")
    assert "accepting client" in cluster.log_path(1).read_text()


def test_kill_and_restart(cluster: LocalCluster) -> None:
    before = cluster.process(2)

    cluster.kill(2)
    assert process_states(cluster) == [ProcessState.RUNNING, ProcessState.DEAD, ProcessState.RUNNING]
    assert cluster.exit_code(2) == -signal.SIGKILL

    cluster.restart(2)
    cluster.wait_started(2)
    assert process_states(cluster) == [ProcessState.RUNNING] * 3
    assert cluster.process(2) != before
    assert cluster.log_path(2).read_text().count("accepting client") == 2, "one log per node, not per process"


@pytest.mark.slow
def test_readiness_ignores_earlier_log_lines(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "data", nodes=1)
    cluster.start()
    cluster.wait_started()
    cluster.stop()
    silent = make_cluster(tmp_path / "data", "--never-ready", nodes=1)

    silent.start()
    try:
        with pytest.raises(ClusterError, match=r"node 1 has not started after 0\.5 s"):
            silent.wait_started(timeout_s=0.5)
    finally:
        silent.stop()


def test_restart_stops_running_node(cluster: LocalCluster) -> None:
    before = cluster.process(1)
    assert before is not None

    cluster.restart(1)

    assert not is_alive(before)
    assert cluster.is_alive(1)


def test_restart_environment_applies_once(cluster: LocalCluster) -> None:
    cluster.restart(1, environment={"KV_FAKE": "override"})
    block_until(lambda: "KV_FAKE is override" in cluster.log_tail(1))
    cluster.restart(1)
    block_until(lambda: "KV_FAKE is default" in cluster.log_tail(1))


def test_kv_variables_are_not_inherited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KV_FAKE", "from outside")
    cluster = LocalCluster(tmp_path / "data", nodes=1, base_port=free_base_port(nodes=1), server_command=FAKE_SERVER)
    cluster.start()
    try:
        block_until(lambda: "KV_FAKE is None" in cluster.log_tail(1))
    finally:
        cluster.stop()


def test_pause_and_resume(cluster: LocalCluster) -> None:
    cluster.pause(3)
    assert process_states(cluster) == [ProcessState.RUNNING, ProcessState.RUNNING, ProcessState.PAUSED]

    cluster.resume(3)
    assert process_states(cluster) == [ProcessState.RUNNING] * 3


def test_paused_node_can_be_killed_or_stopped(cluster: LocalCluster) -> None:
    cluster.pause(1)
    cluster.kill(1)
    assert not cluster.is_alive(1)

    cluster.pause(2)
    assert cluster.stop() == (), "the paused node needed SIGKILL"


def test_stop_kills_node_that_ignores_sigterm(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "data", "--ignore-sigterm", nodes=1)
    cluster.start()
    cluster.wait_started()

    killed_node_ids = cluster.stop(timeout_s=0.2)
    assert killed_node_ids == (1,)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["kill", "pause", "resume", "terminate"])
def test_signalling_dead_node_fails(cluster: LocalCluster, method: str) -> None:
    cluster.kill(2)

    with pytest.raises(ClusterError, match="node 2 is already dead"):
        getattr(cluster, method)(2)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["kill", "restart", "pause", "resume", "terminate"])
def test_unknown_node_is_rejected(cluster: LocalCluster, method: str) -> None:
    with pytest.raises(ClusterError, match="there is no node 4: this cluster has nodes 1, 2, 3"):
        getattr(cluster, method)(4)


def test_resume_requires_paused_node(cluster: LocalCluster) -> None:
    with pytest.raises(ClusterError, match="node 1 is not paused"):
        cluster.resume(1)


def test_startup_failure_includes_log_tail(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path / "data", "--fail")

    cluster.start()
    with pytest.raises(ClusterError, match=r"node 1 exited with code 2; its log ends:\ninjected failure"):
        cluster.wait_started()
    cluster.stop()


def test_port_conflict_starts_nothing(cluster: LocalCluster, tmp_path: Path) -> None:
    port = int(cluster.endpoint(1).rpartition(":")[2])
    second = LocalCluster(tmp_path / "second", nodes=1, base_port=port, server_command=FAKE_SERVER)

    with pytest.raises(ClusterError, match=f"node 1 cannot use 127.0.0.1:{port}"):
        second.start()

    assert not (tmp_path / "second" / "cluster.json").exists()


def test_directory_in_use_is_rejected(cluster: LocalCluster) -> None:
    second = make_cluster(cluster.data_dir)

    with pytest.raises(ClusterError, match="already running"):
        second.start()


def test_attach_controls_same_nodes(cluster: LocalCluster) -> None:
    other = LocalCluster.attach(cluster.data_dir)
    assert other.endpoints == cluster.endpoints

    other.kill(1)
    assert not cluster.is_alive(1)

    other.restart(1)
    assert cluster.is_alive(1)
    cluster.wait_started(1)


def test_attach_requires_running_cluster(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="no cluster is running in"):
        LocalCluster.attach(tmp_path)
    with pytest.raises(ClusterError, match="no cluster is running in"):
        LocalCluster.attach(tmp_path / "absent")


def test_invalid_state_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{")

    with pytest.raises(ClusterError, match=r"cluster\.json is not a state file"):
        LocalCluster.attach(tmp_path)


def test_stale_state_file_does_not_block_start(cluster: LocalCluster) -> None:
    state = cluster.data_dir / "cluster.json"
    for node_id in cluster.node_ids:
        cluster.kill(node_id)
    data = json.loads(state.read_text())
    # Pretend that the process that started the cluster has exited, and that its pid was reused.
    data["supervisor"] = asdict(Process(os.getpid(), "an earlier start time"))
    state.write_text(json.dumps(data))

    new_cluster = make_cluster(cluster.data_dir)
    new_cluster.start()

    new_cluster.wait_started()
    assert process_states(new_cluster) == [ProcessState.RUNNING] * 3
    new_cluster.stop()


def test_dead_node_is_unreachable(cluster: LocalCluster) -> None:
    cluster.kill(1)

    assert cluster.health(1, timeout_s=0.2) is Health.UNREACHABLE


def test_reused_pid_is_not_signalled() -> None:
    current = find_process(os.getpid())
    assert current is not None
    earlier = Process(current.pid, "an earlier start time")

    assert is_alive(current)
    assert not is_alive(earlier)
    assert send_signal(earlier, signal.SIGKILL) is False


def test_free_base_port_covers_all_nodes() -> None:
    base = free_base_port(nodes=5)

    # Client ports are 10 apart, and each peer port is one above its client port.
    assert all(is_free(f"127.0.0.1:{base + 10 * i + offset}") for i in range(5) for offset in (0, 1))


# Runs `kv-cluster`, and sends it SIGINT just as its `up` command is about to start the nodes.
INTERRUPTED_UP_PROGRAM = """
import os, signal
from kvstore.cli.cluster import LocalCluster, main
start = LocalCluster.start
LocalCluster.start = lambda cluster: (os.kill(os.getpid(), signal.SIGINT), start(cluster))
main()
"""


@pytest.mark.slow
def test_ctrl_c_while_up_starts_nodes_leaves_none_running(tmp_path: Path) -> None:
    port = free_base_port(nodes=1)
    arguments = ("up", "--nodes=1", f"--base-port={port}", f"--data-dir={tmp_path}")
    try:
        subprocess.run([sys.executable, "-c", INTERRUPTED_UP_PROGRAM, *arguments], timeout=WAIT_S, check=False)
        assert (tmp_path / "1.log").exists(), "no node was started"
        with pytest.raises(ClusterError, match="no cluster is running"):
            LocalCluster.attach(tmp_path)
    finally:
        LocalCluster(tmp_path).stop()


EXIT_MAIN_THREAD_PROGRAM = """
import ctypes, socket, sys, threading, time
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
threading.Thread(target=time.sleep, args=(3600,)).start()
ctypes.CDLL(None).pthread_exit(None)
"""


@pytest.mark.skipif(not psutil.LINUX, reason="only Linux shows such a process as a zombie")
def test_zombie_with_threads_counts_as_alive(tmp_path: Path) -> None:
    """Every multi-threaded process passes through this state briefly when it is killed."""
    port = free_base_port(nodes=1)
    process = spawn(
        [sys.executable, "-c", EXIT_MAIN_THREAD_PROGRAM, str(port)], log=tmp_path / "log", environment=os.environ
    )
    status = psutil.Process(process.pid).status
    try:
        assert wait_until(lambda: status() == psutil.STATUS_ZOMBIE, timeout_s=30), (tmp_path / "log").read_text()
        assert is_alive(process)
        assert not is_free(f"127.0.0.1:{port}")
    finally:
        assert send_signal(process, signal.SIGKILL)

    assert wait_until(lambda: not is_alive(process), timeout_s=30)
    assert is_free(f"127.0.0.1:{port}")
    assert reap(process) == -signal.SIGKILL
