"""TLS clusters of real processes: etcd clients, failover, CA rotation, handshake floods and kubeadm's certificates."""

import contextlib
import re
import shutil
import socket
import ssl
import subprocess
import sys

import pytest
from kvclient import Client

from kvstore.net.ports import free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import environment_without_kv_settings, script_path
from tests.e2e.kv_cluster_command import cluster_up
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KUBEADM_CONFIG = """apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration:
  name: db
localAPIEndpoint:
  advertiseAddress: 192.0.2.1
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {version}
certificatesDir: {directory}
"""
ETCD3_PUT = "import etcd3, sys; etcd3.client('127.0.0.1', *sys.argv[1:]).put('etcd3', 'ok')"


@pytest.fixture(scope="module")
def secure_cluster(tmp_path_factory):
    flags = ("--secure", "--", "--election-timeout-ms=5000")  # no spurious elections on a busy machine
    with cluster_up(tmp_path_factory.mktemp("secure"), free_base_port(nodes=4), *flags) as secure_cluster:
        yield secure_cluster


def run_with_exports(secure_cluster, *command: str, **variables: str) -> str:
    """Run a command with the variables that `kv-cluster up` has printed."""
    exports = dict(re.findall(r"export (\w+)=(.*)", secure_cluster.output.read_text()))
    return subprocess.check_output(
        command, env=environment_without_kv_settings() | exports | variables, text=True, timeout=WAIT_S
    )


def test_handshake_flood_causes_no_election_and_spares_connected_clients(secure_cluster):
    cluster, hello = LocalCluster.attach(secure_cluster.data_dir), ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), hello, server_hostname="a").do_handshake()
    client_hello = hello.read()
    with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as client, contextlib.ExitStack() as stack:
        client.put("flood", "start")
        leader = next(member.member_id for member in client.members() if member.role == "leader")
        addresses, log = (cluster.endpoint(leader), cluster.peer_address(leader)), cluster.log_path(leader)
        log_offset = len(log.read_text())
        for number in range(800):
            sock = stack.enter_context(socket.create_connection(addresses[number % 2].split(":")))
            with contextlib.suppress(ConnectionError):
                sock.sendall(client_hello)
            if number % 20 == 0:
                client.put("flood", str(number))
        block_until(lambda: "connection limit reached" in log.read_text())  # of the peer port
        assert [member.member_id for member in client.members() if member.role == "leader"] == [leader]
        assert "no leader" not in log.read_text()[log_offset:]


@pytest.mark.needs("etcdctl", "curl")
def test_clients_work_through_ca_rotation_and_leader_kill(secure_cluster, tmp_path):
    cluster = LocalCluster.attach(secure_cluster.data_dir)
    certs, new = cluster.certs, ensure_certificates(tmp_path, nodes=[1, 2, 3])
    ca, cert, key = cluster.client_options.values()
    curl = ("curl", "-fsS", "--cacert", ca, "--cert", cert, "--key", key)

    def use_clients(endpoint: str) -> None:
        assert run_with_exports(secure_cluster, "etcdctl", "--command-timeout=30s", "put", "a", "b") == "OK\n"
        # "YQ==" and "Yg==" are "a" and "b" in base64.
        assert '"Yg=="' in run_with_exports(
            secure_cluster, *curl, f"https://{endpoint}/v3/kv/range", "-d", '{"key": "YQ=="}'
        )
        etcd3 = (sys.executable, "-c", ETCD3_PUT, endpoint.partition(":")[2], ca, key, cert)
        run_with_exports(secure_cluster, *etcd3, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION="python")

    def wait_for_reloads(count: int) -> None:
        """Wait until every node has reloaded the TLS files of its client port and its peer port `count` times."""
        logs = [cluster.log_path(node_id) for node_id in cluster.node_ids]
        block_until(lambda: all(log.read_text().count("reloaded TLS") >= 2 * count for log in logs))

    use_clients(cluster.endpoint(1))
    # Rotate in three steps: trust both CAs, switch to the new certificates, stop trusting the old CA.
    certs.ca.cert.write_bytes(certs.ca.cert.read_bytes() + new.ca.cert.read_bytes())
    wait_for_reloads(1)
    shutil.copytree(new.path, certs.path, ignore=shutil.ignore_patterns("ca.crt"), dirs_exist_ok=True)
    wait_for_reloads(2)
    shutil.copy(new.ca.cert, certs.ca.cert)
    wait_for_reloads(3)

    with Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as client:
        leader = next(member.member_id for member in client.members() if member.role == "leader")
        cluster.kill(leader)
        client.put("after", "failover")
    use_clients(cluster.endpoint(leader % 3 + 1))  # a surviving node
    # `kv-cluster replace` brings the killed node back with an empty data directory.
    secure_cluster.run("replace", str(leader))
    assert "failover" in run_with_exports(secure_cluster, script_path("kv-client"), "get", "after")
    metrics = run_with_exports(secure_cluster, *curl, f"https://{cluster.endpoint(leader)}/metrics")
    # The client port and the peer port each report their certificate and their CA.
    assert metrics.count("kvstore_tls_certificate_expiry_timestamp_seconds{") == 4


@pytest.mark.needs("kubeadm")
def test_member_joins_with_kubeadm_certificates(tmp_path):
    version = subprocess.check_output(["kubeadm", "version", "-o", "short"], text=True).strip()
    (tmp_path / "kubeadm.yaml").write_text(KUBEADM_CONFIG.format(version=version, directory=tmp_path))
    for phase in ("etcd-ca", "etcd-server", "etcd-peer", "etcd-healthcheck-client"):
        subprocess.run(["kubeadm", "init", "phase", "certs", phase, "--config=kubeadm.yaml"], cwd=tmp_path, check=True)
    pki, port = tmp_path / "etcd", free_base_port()
    a, a_peer, b, b_peer = (f"https://127.0.0.1:{port + offset}" for offset in (0, 1, 10, 11))
    files = {"ca_cert": pki / "ca.crt", "cert": pki / "healthcheck-client.crt", "key": pki / "healthcheck-client.key"}

    def start(name: str, url: str, peer_url: str, members: str, state: str) -> None:
        flags = f"""--name={name} --listen-client-urls={url} --advertise-client-urls={url} --listen-peer-urls={peer_url}
            --initial-advertise-peer-urls={peer_url} --initial-cluster={members} --initial-cluster-state={state}
            --cert-file=server.crt --key-file=server.key --trusted-ca-file=ca.crt --client-cert-auth=true
            --peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=ca.crt
            --peer-client-cert-auth=true --peer-cert-allowed-cn=db"""
        process = stack.enter_context(subprocess.Popen([script_path("kvstore-etcd"), *flags.split()], cwd=pki))
        stack.callback(process.kill)

    with contextlib.ExitStack() as stack:
        start("a", a, a_peer, f"a={a_peer}", "new")
        with Client(a, timeout=WAIT_S, **files) as client:
            client.put("key", "value")
            client.cluster.add_member(b_peer)
        start("b", b, b_peer, f"a={a_peer},b={b_peer}", "existing")
        with Client(b, timeout=WAIT_S, **files) as client:
            assert client.get("key").value == b"value"
