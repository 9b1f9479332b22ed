"""`kv-server` exits with status 2 and a one-line error if it cannot start safely, and with status 0 on a signal.

In a data directory, acceptor.db is the Paxos log and high-water is a separate record of where that log ends. Both carry
the node's identity: its id and the directory's random *storage id*. A peer port is the client port plus 1.
"""

import hashlib
import json
import re
import shutil
import signal
import socket
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import grpc
import pytest
from kvproto.etcd.rpc_pb2 import StatusRequest

from kvstore.net.ports import free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e import fork_server
from tests.e2e.clusters import KV_SERVER, connect, run_cluster, set_test_keys_to
from tests.e2e.nodes import ETCD_COMPATIBLE_COMMAND, Node, peer_list
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def startup_error(*arguments: str, command: tuple[str, ...] = KV_SERVER) -> str:
    """Run a server that must fail to start, and return its error message."""
    result = fork_server.run([*command, *arguments])
    assert result.returncode == 2, f"status {result.returncode}:\n{result.stderr}"
    errors = [line for line in result.stderr.splitlines() if line.startswith("kv-server: ")]
    assert len(errors) == 1, result.stderr
    assert result.stderr.splitlines()[-1] == errors[0]
    assert "Traceback" not in result.stderr
    assert result.stdout == ""
    return errors[0].removeprefix("kv-server: ")


def fingerprint(directory: Path) -> dict[str, tuple[int, str]]:
    """Return the mode and digest of every file except the lock file, which each start rewrites."""
    entries = {".": (directory.stat().st_mode, "")}
    for path in sorted(directory.iterdir()):
        if path.name != "lock":
            entries[path.name] = (path.stat().st_mode, hashlib.sha256(path.read_bytes()).hexdigest())
    return entries


def data_dir_error(directory: Path, peers: str, *flags: str) -> str:
    """Return node 1's startup error on `directory`, and check that the attempt left the directory unchanged."""
    before = fingerprint(directory)
    line = startup_error("--id", "1", "--peers", peers, "--data-dir", str(directory), *flags)
    assert fingerprint(directory) == before
    return line


def single_node_flags(base_port: int) -> tuple[str, ...]:
    return ("--id", "1", "--peers", f"1=127.0.0.1:{base_port + 1}")


def peers_flag(cluster: LocalCluster) -> str:
    return ",".join(f"{i}={cluster.peer_address(i)}" for i in cluster.node_ids)


def create_stopped_cluster(directory: Path, *, nodes: int) -> LocalCluster:
    with run_cluster(directory / "cluster", nodes=nodes) as cluster:
        set_test_keys_to(cluster, 0)
    return cluster


@pytest.fixture(scope="module")
def stopped_cluster(tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    return create_stopped_cluster(tmp_path_factory.mktemp("stopped"), nodes=3)


@pytest.fixture
def data_dir(stopped_cluster: LocalCluster, tmp_path: Path) -> Path:
    """A copy of node 1's data directory that the test may modify."""
    return Path(shutil.copytree(stopped_cluster.node_dir(1), tmp_path / "1"))


@pytest.mark.parametrize(("flag", "offset"), [("--listen-client", 0), ("--peers", 1)])
def test_port_in_use(tmp_path: Path, flag: str, offset: int) -> None:
    base = free_base_port(nodes=1)
    with socket.create_server(("127.0.0.1", base + offset)):
        line = startup_error(*single_node_flags(base), "--data-dir", str(tmp_path / "data"))

    assert line.startswith(f"{flag}: cannot listen on 127.0.0.1:{base + offset}")
    assert not (tmp_path / "data").exists()


def test_data_dir_of_another_node(stopped_cluster: LocalCluster) -> None:
    directory = stopped_cluster.node_dir(2)
    assert f"{directory} belongs to node 2, this is node 1" in data_dir_error(directory, peers_flag(stopped_cluster))


@pytest.mark.parametrize(("file", "log_owner"), [("acceptor.db", 2), ("high-water", 1)])
def test_files_of_two_nodes(stopped_cluster: LocalCluster, data_dir: Path, file: str, log_owner: int) -> None:
    shutil.copy(stopped_cluster.node_dir(2) / file, data_dir / file)
    line = data_dir_error(data_dir, peers_flag(stopped_cluster))
    assert f"{data_dir} has files of two nodes: acceptor.db belongs to node {log_owner} " in line


def test_peers_of_another_cluster(cluster: LocalCluster, data_dir: Path) -> None:
    cluster.terminate(1)
    line = startup_error("--id", "1", "--peers", peers_flag(cluster), "--data-dir", str(data_dir))
    assert line.startswith("data directory of another cluster")


@pytest.mark.parametrize("path", ["file", "file/data"])
def test_data_dir_is_not_a_directory(tmp_path: Path, path: str) -> None:
    (tmp_path / "file").write_text("content")
    base = free_base_port(nodes=1)

    assert str(tmp_path / path) in startup_error("--data-dir", str(tmp_path / path), *single_node_flags(base))
    assert (tmp_path / "file").read_text() == "content"


def test_data_dir_locked_by_another_process(tmp_path: Path) -> None:
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        process = cluster.process(1)
        assert process is not None
        cluster.pause(1)  # so that only the second process could change the directory
        base = free_base_port(nodes=1)
        flags = ("--listen-client", f"127.0.0.1:{base}", "--listen-peer", f"127.0.0.1:{base + 1}")

        assert f"is in use by process {process.pid}" in data_dir_error(cluster.node_dir(1), peers_flag(cluster), *flags)
        cluster.resume(1)
        with connect(cluster) as client:
            client.put("key", "value")


def test_corrupt_log_of_single_node(tmp_path: Path) -> None:
    """Only the record checksum reveals the bit flip, and there is no peer to recover from."""
    cluster = create_stopped_cluster(tmp_path, nodes=1)
    with closing(sqlite3.connect(cluster.node_dir(1) / "acceptor.db")) as connection, connection:
        sequence, value = connection.execute(
            "SELECT sequence, value FROM records WHERE value IS NOT NULL ORDER BY sequence LIMIT 1 OFFSET 3"
        ).fetchone()
        corrupt_value = value[:-1] + bytes([value[-1] ^ 1])
        connection.execute("UPDATE records SET value = ? WHERE sequence = ?", (corrupt_value, sequence))

    line = data_dir_error(cluster.node_dir(1), peers_flag(cluster))

    assert f"record {sequence} of the acceptor log is corrupt: stored checksum " in line
    assert "must not vote" in line
    assert "kv-admin restore" in line


def test_lost_node_identity(stopped_cluster: LocalCluster, data_dir: Path) -> None:
    """To rejoin by itself with an empty log, a node needs its identity from at least one of these files."""
    for file in ("acceptor.db", "high-water"):
        (data_dir / file).write_bytes(b"garbage" * 1500)

    line = data_dir_error(data_dir, peers_flag(stopped_cluster))

    assert "must not vote" in line
    assert "identity is lost" in line


def test_assertions_disabled() -> None:
    assert startup_error(command=(sys.executable, "-O", "-m", "kvstore.cli.server")).startswith("python -O ")


def test_wiped_data_dir(cluster: LocalCluster) -> None:
    """A wiped node has lost its promises and must not vote."""
    cluster.terminate(3)
    shutil.rmtree(cluster.node_dir(3))

    line = startup_error("--id", "3", "--peers", peers_flag(cluster), "--data-dir", str(cluster.node_dir(3)))

    assert re.search("wiped or replaced: .* knows node 3 by storage id .* this directory has ", line)
    with connect(cluster, 1) as client:
        client.put("key", "value")


def test_data_dir_of_another_cluster_with_same_peers(cluster: LocalCluster, tmp_path: Path) -> None:
    """The directory passes all local checks; only the peers' cluster id reveals the mistake."""
    cluster.stop()
    for node_id in cluster.node_ids:
        cluster.node_dir(node_id).rename(tmp_path / f"old{node_id}")
    cluster.start()
    cluster.wait_settled()
    cluster.terminate(3)

    line = startup_error("--id", "3", "--peers", peers_flag(cluster), "--data-dir", str(tmp_path / "old3"))

    assert line.startswith("data directory of another cluster: node 3 belongs to cluster ")
    assert re.search(r"cluster [0-9a-f]{16}, node [12] at 127\.0\.0\.1:\d+ to cluster [0-9a-f]{16}", line)
    with connect(cluster, 1) as client:
        client.put("key", "value")  # needs both remaining nodes


def assert_all_listed_once_ready(named: dict[str, Node]) -> None:
    """Check every node's member list, without asking for a linearizable one, as soon as all have logged readiness."""
    block_until(lambda: all("ready to serve client requests" in node.output for node in named.values()))
    expected = {name: [f"http://{node.client_address}"] for name, node in named.items()}
    for node in named.values():
        members = json.loads(node.http("/v3/cluster/member/list", "{}").removeprefix("200 "))["members"]
        assert {member.get("name"): member.get("clientURLs") for member in members} == expected


def test_cluster_forms_once_wrong_peers_are_corrected(nodes: dict[int, Node]) -> None:
    one, two, three, elsewhere, *_ = nodes.values()
    for node_id in (1, 2):
        nodes[node_id].start("--id", node_id, "--peers", peer_list(one, two, three))
    three.start("--id=3", "--peers", peer_list(one, two, elsewhere))  # the others cannot reach it
    for node in (one, two):
        node.wait_health_response(f"has 3={elsewhere.peer_address} where this node has 3={three.peer_address}")
    three.start("--id=2", "--peers", peer_list(one, three, two))  # its directory was created for node 3
    for node in (one, two):
        node.wait_health_response(f"--peers differs: node 2 ({three.peer_address}) has 2={three.peer_address},3=")
    block_until(lambda: "--peers differs" in three.output)
    assert "cluster bootstrapped" not in one.output + two.output + three.output

    three.start("--id=3", "--peers", peer_list(one, two, three))

    assert_all_listed_once_ready({"node1": one, "node2": two, "node3": three})
    elsewhere.join(node_id=4, via=one)
    assert_all_listed_once_ready({"node1": one, "node2": two, "node3": three, "node4": elsewhere})


def test_cluster_forms_once_wrong_initial_cluster_is_corrected(nodes: dict[int, Node]) -> None:
    """Members are numbered by name, so one that omits another also starts with the wrong id."""
    named = dict(zip("abc", nodes.values(), strict=False))

    def start(name: str, members: str) -> None:
        urls = ",".join(f"{member}=http://{named[member].peer_address}" for member in members)
        named[name].start_with_etcd_flags((*ETCD_COMPATIBLE_COMMAND, f"--name={name}", f"--initial-cluster={urls}"))

    start("a", "abc")
    start("b", "abc")
    start("c", "ac")
    for node in named.values():
        node.wait_health_response("--initial-cluster differs")

    start("c", "abc")

    assert_all_listed_once_ready(named)


def test_node_without_quorum_is_not_ready(data_dir: Path, nodes: dict[int, Node]) -> None:
    node = nodes[1]  # its directory is `data_dir`
    node.start("--id=1", "--listen-peer", node.peer_address)

    block_until(lambda: "waiting for a quorum to elect a leader" in node.output)

    assert "ready to serve" not in node.output
    node.wait_health_response("200 ok", path="/livez")
    assert node.call_rpc("Maintenance/Status", StatusRequest()).leader == 0
    with pytest.raises(grpc.RpcError, match="cannot reach these voters: 2, 3"):  # it may have missed `auth enable`
        node.member_rpc("List")


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_serving_node(nodes: dict[int, Node], stop_signal: signal.Signals) -> None:
    node = nodes[1].start("--id=1", "--peers", peer_list(nodes[1]))
    block_until(lambda: f"ready to serve client requests on {node.client_address}" in node.output)
    node.stop(stop_signal)


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGINT])
def test_signal_stops_bootstrapping_node(nodes: dict[int, Node], stop_signal: signal.Signals) -> None:
    node = nodes[1].start("--id=1", "--peers", peer_list(nodes[1], nodes[2]), "--log-level=debug")
    block_until(lambda: re.search(f"peer did not answer.*{nodes[2].peer_address}", node.output))
    node.stop(stop_signal)


def test_open_file_limit_too_low(tmp_path: Path) -> None:
    command = ("sh", "-c", 'ulimit -n 100; exec "$@"', "sh", *KV_SERVER)
    line = startup_error("--data-dir", str(tmp_path / "data"), command=command)
    assert re.search("open file limit is 100.*128.*ulimit -n", line)
    assert not (tmp_path / "data").exists()


def test_require_init_explains_an_empty_or_mistyped_directory(tmp_path: Path) -> None:
    node = Node(tmp_path / "data", free_base_port(nodes=1))
    flags = ("--require-init", "--id=1", f"--peers=1={node.peer_address}")
    init = node.directory / "init"
    assert str(init) in startup_error(f"--data-dir={node.directory}", *flags)
    dry_run = fork_server.run([*KV_SERVER, f"--data-dir={node.directory}", *flags, "--dry-run"])
    assert dry_run.returncode == 0
    assert str(init) in dry_run.stderr
    assert "does not exist" in dry_run.stderr

    node.directory.mkdir()  # this fails if one of the commands above has created the directory
    with closing(node):
        node.start(*flags).wait_health_response(str(init))
        node.wait_for_output(str(init))
        doctor = fork_server.run([sys.executable, "-m", "kvstore.cli.admin", "doctor", node.client_address])
        assert doctor.returncode == 1
        assert str(init) in doctor.stdout
        init.touch()
        node.wait_voting()
