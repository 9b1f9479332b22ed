"""`kvstore-etcd` takes the place of etcd in a control plane whose manifests and certificates come from kubeadm."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.clusters import script_path
from tests.e2e.nodes import unstarted_nodes
from tests.kubernetes.members import kubeadm_container
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@contextmanager
def network_namespace(*addresses: str) -> Iterator[tuple[str, ...]]:
    """Yield a prefix that runs a command in a private network, where etcd's fixed ports are free."""
    setup = "".join(f"ip address add {address} dev lo; " for address in addresses)
    command = ["unshare", "--net", "sh", "-ec", f"ip link set lo up; {setup}echo ready; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        yield "nsenter", f"--net=/proc/{holder.pid}/ns/net"


@pytest.mark.needs("kubeadm", "etcdctl", "curl", "ip", "unshare", "nsenter")
@pytest.mark.release("kubernetes")
def test_kubeadm_init_then_join_as_a_learner(tmp_path: Path) -> None:
    # The second member's name sorts first, which must not change the first member's id.
    first = kubeadm_container(tmp_path, "cp2", "192.0.2.1")
    second = kubeadm_container(
        tmp_path,
        "cp1",
        "192.0.2.2",
        initial_cluster="cp2=https://192.0.2.1:2380,cp1=https://192.0.2.2:2380",  # `kubeadm join` sets these two
        initial_cluster_state="existing",
        listen_client_urls="https://192.0.2.2:2379",  # the first host has taken the ports on 127.0.0.1
        listen_peer_urls="https://127.0.0.2:2380,https://192.0.2.2:2380",  # peers dial only the second
        listen_metrics_urls="https://192.0.2.2:2381",
    )
    pki = tmp_path / "cp2/pki"
    ca = ("--cacert", pki / "etcd/ca.crt")
    identity = ("--cert", pki / "apiserver-etcd-client.crt", "--key", pki / "apiserver-etcd-client.key")

    with network_namespace("192.0.2.1", "192.0.2.2") as inside, unstarted_nodes(tmp_path, count=2) as nodes:

        def run(*command: object) -> str:
            """Return the command's output, or an empty string if it fails."""
            assert all(node.exit_status is None for node in nodes.values())
            result = subprocess.run([*inside, *command], stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False)
            return "" if result.returncode else result.stdout

        def curl(*arguments: object) -> str:
            return run("curl", "--silent", "--fail", "--noproxy", "*", *ca, *arguments)

        def etcdctl(host: str, *arguments: str) -> str:
            flags = (f"--endpoints=https://{host}:2379", "--dial-timeout=30s", "--command-timeout=30s", *ca, *identity)
            return run("env", "NO_PROXY=*", "etcdctl", *flags, *arguments)

        nodes[1].run((*inside, script_path("kvstore-etcd"), *first["command"][1:]))
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            url = "http://{host}:{containerPort}{path}".format(**first[probe]["httpGet"], **first["ports"][0])
            block_until(lambda url=url: curl(url) == "ok\n")
        assert etcdctl("127.0.0.1", "put", "key", "value") == "OK\n"
        read = ("--data", '{"key": "a2V5"}')  # "key" in base64
        assert curl(*read, *identity, "https://127.0.0.1:2379/v3/kv/range")
        assert not curl(*read, "https://127.0.0.1:2379/v3/kv/range")
        assert not curl(*read, "http://127.0.0.1:2381/v3/kv/range")

        # The calls of `kubeadm join`, which finds members by their peer URLs.
        url = "https://192.0.2.2:2380"
        added = json.loads(etcdctl("192.0.2.1", "member", "add", "cp1", "--learner", f"--peer-urls={url}", "-wjson"))
        assert [(m.get("name"), m["peerURLs"]) for m in added["members"]] == [
            ("cp2", ["https://192.0.2.1:2380"]),
            (None, [url]),
        ]
        nodes[2].run((*inside, script_path("kvstore-etcd"), *second["command"][1:]))
        # The last column of the member list is IS LEARNER.
        block_until(
            lambda: f"started, cp1, {url}, https://192.0.2.2:2379, true" in etcdctl("192.0.2.1", "member", "list")
        )
        block_until(lambda: etcdctl("192.0.2.1", "member", "promote", f"{added['member']['ID']:x}"))
        block_until(lambda: curl(*identity, "https://192.0.2.2:2381/readyz") == "ok\n")
        assert etcdctl("192.0.2.2", "get", "key") == "key\nvalue\n"
