"""`kvstore-etcd` takes the place of etcd in a control plane whose manifests and certificates come from kubeadm."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from tests.e2e.clusters import installed, kv_admin
from tests.e2e.nodes import machines
from tests.waiting import WAIT_S, until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@contextmanager
def network_namespace(*addresses: str) -> Iterator[tuple[str, ...]]:
    """Yield a prefix that runs a command in a private network, where etcd's fixed ports are free."""
    setup = "".join(f"ip address add {address} dev lo; " for address in addresses)
    command = ["unshare", "--net", "sh", "-ec", f"ip link set lo up; {setup}echo ready; cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"ready\n"
        yield "nsenter", f"--net=/proc/{holder.pid}/ns/net"


def kubeadm_container(directory: Path, name: str, address: str, **extra_args: str) -> dict:
    """Let kubeadm generate a host's etcd certificates and static pod, and return the pod's container.

    All hosts under one `directory` share a CA.
    """
    host, version = directory / name, "kubeadm.k8s.io/v1beta4"
    pki = host / "pki/etcd"
    pki.mkdir(parents=True)
    for file in list(directory.glob("*/pki/etcd/ca.*")):
        (pki / file.name).write_bytes(file.read_bytes())
    arguments = [{"name": flag.replace("_", "-"), "value": value} for flag, value in extra_args.items()]
    documents = [
        {
            "apiVersion": version,
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": address},
            "nodeRegistration": {"name": name, "criSocket": "unix:///none"},
        },
        {
            "apiVersion": version,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": "v1.34.0",
            "certificatesDir": str(pki.parent),
            "etcd": {"local": {"dataDir": str(host / "data"), "extraArgs": arguments}},
        },
    ]
    (host / "kubeadm.yaml").write_text(yaml.safe_dump_all(documents))
    for certificate in ("etcd-ca", "etcd-server", "etcd-peer", "apiserver-etcd-client"):
        subprocess.run(
            ["kubeadm", "init", "phase", "certs", certificate, "--config", host / "kubeadm.yaml"], check=True
        )
    subprocess.run(
        ["kubeadm", "--rootfs", host, "init", "phase", "etcd", "local", "--config=/kubeadm.yaml"], check=True
    )
    return yaml.safe_load((host / "etc/kubernetes/manifests/etcd.yaml").read_text())["spec"]["containers"][0]


@pytest.mark.needs("kubeadm", "etcdctl", "curl", "ip", "unshare", "nsenter")
def test_kubeadm_init_then_join_as_a_learner(tmp_path: Path) -> None:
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

    with network_namespace("192.0.2.1", "192.0.2.2") as inside, machines(tmp_path, 2) as nodes:

        def run(*command: object) -> str:
            """Return the command's output, or an empty string if it fails."""
            assert all(node.process is None or node.process.poll() is None for node in nodes.values())
            result = subprocess.run([*inside, *command], stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False)
            return "" if result.returncode else result.stdout

        def curl(*arguments: object) -> str:
            return run("curl", "--silent", "--fail", "--noproxy", "*", *ca, *arguments)

        def etcdctl(host: str, *arguments: str) -> str:
            return run(
                "env",
                "NO_PROXY=*",
                "etcdctl",
                f"--endpoints=https://{host}:2379",
                "--dial-timeout=30s",
                "--command-timeout=30s",
                *ca,
                *identity,
                *arguments,
            )

        nodes[1].run((*inside, installed("kvstore-etcd"), *first["command"][1:]))
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            url = "http://{host}:{containerPort}{path}".format(**first[probe]["httpGet"], **first["ports"][0])
            until_blocking(lambda url=url: curl(url) == "ok\n")
        assert etcdctl("127.0.0.1", "put", "key", "value") == "OK\n"
        read = ("--data", '{"key": "a2V5"}')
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
        nodes[2].run((*inside, installed("kvstore-etcd"), *second["command"][1:]))
        until_blocking(
            lambda: f"started, cp1, {url}, https://192.0.2.2:2379, true" in etcdctl("192.0.2.1", "member", "list")
        )
        until_blocking(lambda: etcdctl("192.0.2.1", "member", "promote", f"{added['member']['ID']:x}"))
        until_blocking(lambda: curl(*identity, "https://192.0.2.2:2381/readyz") == "ok\n")
        assert etcdctl("192.0.2.2", "get", "key") == "key\nvalue\n"


@pytest.mark.long
@pytest.mark.needs("kubeadm", "kube-apiserver", "kubectl", "etcd", "ip", "unshare", "nsenter")
def test_control_plane_moves_from_etcd(tmp_path: Path) -> None:
    """Follows the guide "Migrate from etcd"."""
    flags = kubeadm_container(tmp_path, "cp", "192.0.2.1")["command"][1:]
    host, pki, backup = tmp_path / "cp", tmp_path / "cp/pki", tmp_path / "etcd.db"
    for phase in (("certs", "all"), ("kubeconfig", "super-admin", "--kubeconfig-dir", host)):
        subprocess.run(["kubeadm", "init", "phase", *phase, "--config", host / "kubeadm.yaml"], check=True)
    subprocess.run(
        ["kubeadm", "--rootfs", host, "init", "phase", "control-plane", "apiserver", "--config=/kubeadm.yaml"],
        check=True,
    )
    pod = yaml.safe_load((host / "etc/kubernetes/manifests/kube-apiserver.yaml").read_text())
    objects = ({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"c{n}"}} for n in range(300))
    (host / "objects.yaml").write_text(yaml.safe_dump_all(objects))

    with network_namespace("192.0.2.1") as inside, machines(tmp_path, 2) as nodes:
        store, apiserver = nodes.values()
        apiserver.command = (*inside, *pod["spec"]["containers"][0]["command"])
        prefix = (
            *inside,
            "env",
            "NO_PROXY=*",
            "kubectl",
            f"--kubeconfig={host}/super-admin.conf",
            f"--cache-dir={host}/cache",
        )

        def kubectl(*arguments: object) -> str:
            return subprocess.check_output([*prefix, *arguments], text=True, timeout=5 * WAIT_S)

        def start_apiserver() -> None:
            apiserver.restart()
            until_blocking(
                lambda: subprocess.run([*prefix, "get", "service", "kubernetes"], check=False).returncode == 0
            )

        def list_objects() -> list[dict]:
            return json.loads(kubectl("get", "configmaps,services", "--chunk-size=100", "-ojson"))["items"]

        # etcd 3.5 lacks two of the flags.
        store.run((*inside, "etcd", *(f for f in flags if not f.startswith(("--feature-gates", "--watch-progress")))))
        start_apiserver()
        kubectl("create", "--validate=false", "-f", host / "objects.yaml")
        before = list_objects()
        apiserver.kill()

        tls = (
            "--cacert",
            pki / "etcd/ca.crt",
            "--cert",
            pki / "apiserver-etcd-client.crt",
            "--key",
            pki / "apiserver-etcd-client.key",
        )
        subprocess.run(
            [*inside, installed("kv-admin"), "import-etcd", "https://127.0.0.1:2379", backup, *tls], check=True
        )
        store.kill()
        (host / "data").rename(host / "data.old")
        kv_admin("restore", backup, "--data-dir", host / "data", "--bump-revision", 0)
        store.run((*inside, installed("kvstore-etcd"), *flags))
        start_apiserver()

        assert list_objects() == before
        kubectl("label", "configmap", "c0", "moved=yes", "--resource-version", before[0]["metadata"]["resourceVersion"])
        query = "watch=1&sendInitialEvents=true&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan"
        streaming_list = kubectl("get", "--raw", f"/api/v1/namespaces/default/configmaps?{query}&timeoutSeconds=10")
        assert streaming_list.count('"type":"ADDED"') == 300
        assert "k8s.io/initial-events-end" in streaming_list
