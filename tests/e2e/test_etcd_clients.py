"""etcdctl, python-etcd3, etcd's Go client and etcd launch scripts work unchanged; the clients survive a failover."""

import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from kvstore.net.ports import HOST, free_base_port
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import peers_of
from tests.e2e.etcdctl import Etcdctl
from tests.e2e.nodes import ETCD_COMPATIBLE_COMMAND, Node
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

GO_CLIENT = Path("/usr/share/gocode/src/go.etcd.io/etcd/clientv3")


def revision_of(fields: str) -> str:
    match = re.search(r'"Revision" : (\d+)', fields)
    assert match is not None, fields
    return match[1]


def check_keys(etcdctl: Etcdctl) -> None:
    revision = revision_of(etcdctl("put", "a1", "1", "-w", "fields"))
    assert etcdctl("put", "a2", "2") == "OK\n"
    assert etcdctl("get", "a", "--prefix") == "a1\n1\na2\n2\n"
    assert etcdctl("txn", stdin='value("a1") = "1"\n\nput a1 3\n\n\n') == "SUCCESS\n\nOK\n"
    with etcdctl.stream("watch", "a", "--prefix", f"--rev={revision}") as read_line:
        assert [read_line() for _ in range(3)] == ["PUT\n", "a1\n", "1\n"]
    assert etcdctl("del", "a", "--prefix") == "2\n"


def check_leases(etcdctl: Etcdctl) -> None:
    output = etcdctl("lease", "grant", "600")
    assert output.endswith(" granted with TTL(600s)\n")
    lease = output.split()[1]
    etcdctl("put", "leased", "1", f"--lease={lease}")
    assert re.search(r"remaining\(\d+s\), attached keys\(\[leased\]\)", etcdctl("lease", "timetolive", lease, "--keys"))
    assert etcdctl("lease", "keep-alive", "--once", lease) == f"lease {lease} keepalived with TTL(600)\n"
    with etcdctl.stream("lease", "keep-alive", lease) as read_line:
        assert read_line() == f"lease {lease} keepalived with TTL(600)\n"
    assert lease in etcdctl("lease", "list").splitlines()
    assert etcdctl("lease", "revoke", lease) == f"lease {lease} revoked\n"
    assert etcdctl("get", "leased") == ""
    assert etcdctl("lease", "revoke", lease, fails=True).endswith("(etcdserver: requested lease not found)")


def check_locks_and_elections(etcdctl: Etcdctl) -> None:
    with etcdctl.stream("lock", "l") as read_line:
        owner_key = read_line()
        assert owner_key.startswith("l/")
        assert etcdctl("get", "l/", "--prefix", "--keys-only").split() == [owner_key.strip()]
    assert etcdctl("lock", "l", "echo", "mine") == "mine\n"
    with etcdctl.stream("elect", "e", "me") as read_line:
        assert read_line().startswith("e/")
        assert read_line() == "me\n"
        with etcdctl.stream("elect", "--listen", "e") as read_observed:
            assert read_observed().startswith("e/")
            assert read_observed() == "me\n"


def check_maintenance(etcdctl: Etcdctl) -> None:
    revision = revision_of(etcdctl("put", "k", "v", "-w", "fields"))
    assert etcdctl("compaction", revision, "--physical") == f"compacted revision {revision}\n"
    assert etcdctl("compaction", revision, fails=True).endswith("required revision has been compacted")
    assert etcdctl("defrag").startswith("Finished defragmenting")
    assert etcdctl("endpoint", "health", "-w", "json").startswith("[")
    assert "3.6.0" in etcdctl("endpoint", "status")  # the etcd version that kvstore reports
    assert etcdctl("endpoint", "hashkv").startswith("127.0.0.1:")
    assert etcdctl("alarm", "list") == etcdctl("alarm", "disarm") == ""
    assert etcdctl("member", "list").count("started") == 3


@pytest.mark.smoke("etcdctl")
@pytest.mark.needs("etcdctl")
def test_etcdctl(shared_cluster: LocalCluster, tmp_path: Path) -> None:
    etcdctl = Etcdctl(*shared_cluster.endpoints)
    for check in (check_keys, check_leases, check_locks_and_elections, check_maintenance):
        check(etcdctl)

    snapshot = tmp_path / "snapshot.db"
    assert Etcdctl(shared_cluster.endpoint(1))("snapshot", "save", str(snapshot)) == f"Snapshot saved at {snapshot}\n"
    with etcdctl.stream("make-mirror", "--prefix=k", "--dest-prefix=mirrored/", shared_cluster.endpoint(2)):
        block_until(lambda: etcdctl("get", "mirrored/") == "mirrored/\nv\n")
    successor = shared_cluster.wait_settled() % 3 + 1
    assert etcdctl("move-leader", str(successor)).endswith(f"to {successor}\n")
    assert shared_cluster.wait_settled() == successor


@contextmanager
def run_rounds(*program: str, **environment: str) -> Iterator[Callable[[], None]]:
    """Start a program that repeats a round of API calls, and yield a function that waits for one round to end."""
    with subprocess.Popen(
        program,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
    ) as process:

        def wait_for_round() -> None:
            # The program prints a number after each round.
            assert process.stdout.readline().strip().isdigit(), process.communicate()[1]

        yield wait_for_round
        _, stderr = process.communicate()
        assert process.returncode == 0, stderr


@pytest.mark.needs("etcdctl")
def test_etcd3_and_etcdctl_survive_leader_kill(cluster: LocalCluster) -> None:
    """An election and a lock that etcdctl holds before the failover are still held after it."""
    leader = cluster.wait_settled()
    others = [cluster.endpoint(i) for i in peers_of(cluster, leader)]
    etcd3 = Path(__file__).with_name("exercise_etcd3.py")
    with run_rounds(
        sys.executable, str(etcd3), others[0], PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION="python"
    ) as wait_for_round:
        wait_for_round()
        etcdctl = Etcdctl(*others)
        with etcdctl.stream("elect", "door", "me") as read_election, etcdctl.stream("lock", "tool") as read_lock:
            owner_keys = {read_election().strip(), read_lock().strip()}
            cluster.kill(leader)
            for check in (check_keys, check_leases, check_locks_and_elections):
                check(etcdctl)
            assert owner_keys <= set(etcdctl("get", "", "--prefix", "--keys-only").split())
        wait_for_round()
        wait_for_round()


@pytest.mark.release("parity")
@pytest.mark.skipif(
    not (shutil.which("go") and GO_CLIENT.exists()),
    reason="etcd's Go client is not installed: apt-get install golang-go golang-etcd-server-dev",
)
def test_go_client_survives_leader_kill(cluster: LocalCluster, tmp_path: Path) -> None:
    """The client uses only followers, because a write in flight to the killed node would have an unknown outcome."""
    leader = cluster.wait_settled()
    others = [cluster.endpoint(i) for i in peers_of(cluster, leader)]
    source, program = Path(__file__).with_name("exercise_clientv3.go"), str(tmp_path / "client")
    go_environment = {"GO111MODULE": "off", "GOPATH": str(GO_CLIENT.parents[3])}
    subprocess.run(["go", "build", "-o", program, str(source)], env={**os.environ, **go_environment}, check=True)
    with run_rounds(program, ",".join(others)) as wait_for_round:
        wait_for_round()
        cluster.kill(leader)
        wait_for_round()
        wait_for_round()


@pytest.mark.needs("etcdctl")
def test_cluster_starts_from_etcd_command_line(nodes: dict[int, Node]) -> None:
    members = {"a": nodes[1], "b": nodes[2], "c": nodes[3]}
    peers = ",".join(f"{name}=http://{node.peer_address}" for name, node in members.items())
    cluster_flags = ("--initial-cluster", peers, "--initial-cluster-token", "t", "--initial-cluster-state", "new")
    for name, node in members.items():
        own_flags = ("--name", name, "--initial-advertise-peer-urls", f"http://{node.peer_address}")
        node.start_with_etcd_flags((*ETCD_COMPATIBLE_COMMAND, *own_flags, *cluster_flags))
    etcdctl = Etcdctl(*(node.wait_voting().client_address for node in members.values()))
    etcdctl("put", "key", "value")
    assert etcdctl("get", "key", "--print-value-only") == "value\n"
    # A node logs this once it has published its name, which `/readyz` does not wait for.
    block_until(lambda: all("ready to serve client requests" in node.output for node in members.values()))
    listed = json.loads(etcdctl("member", "list", "-w", "json"))["members"]
    assert [member["name"] for member in listed] == ["a", "b", "c"]
    etcdctl("endpoint", "health")


def test_etcd_service_notifies_systemd_and_honours_host_whitelist(tmp_path: Path) -> None:
    port = free_base_port()
    environment = os.environ | {
        "NOTIFY_SOCKET": str(tmp_path / "notify"),
        "ETCD_DATA_DIR": str(tmp_path / "data"),
        "ETCD_LISTEN_CLIENT_URLS": f"http://{HOST}:{port}",
        "ETCD_LISTEN_PEER_URLS": f"http://{HOST}:{port + 1}",
        "ETCD_ADVERTISE_CLIENT_URLS": f"http://advertised:{port}",
        "ETCD_HOST_WHITELIST": "first, Second",
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, ExitStack() as stack:
        systemd.bind(environment["NOTIFY_SOCKET"])
        systemd.settimeout(WAIT_S)
        process = stack.enter_context(subprocess.Popen(ETCD_COMPATIBLE_COMMAND, env=environment))
        stack.callback(process.terminate)
        assert systemd.recv(100) == b"READY=1"
        for host, status in (("advertised", 200), ("second", 200), ("evil", 403)):
            with closing(http.client.HTTPConnection(f"{HOST}:{port}", timeout=WAIT_S)) as browser:
                browser.request("POST", "/v3/kv/put", '{"key": "YQ=="}', {"Host": host, "Origin": f"http://{host}"})
                assert browser.getresponse().status == status
