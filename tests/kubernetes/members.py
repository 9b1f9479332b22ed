"""Members of etcd or `kvstore-etcd` on separate hosts, with the flags and certificates that kubeadm generates.

`kvstore-etcd` is the command that runs this project's server with etcd's flags.
"""

import json
import shutil
import subprocess
from pathlib import Path

import yaml

from tests.deploy.hosts import Network
from tests.waiting import WAIT_S, block_until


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


class KubeadmMembers:
    """Three hosts, keyed by member name. Both ports require client certificates.

    Attributes:
        tls_flags: The flags with which etcdctl and kv-admin connect.
        apiserver_flags: The same for kube-apiserver.
    """

    def __init__(self, directory: Path, network: Network) -> None:
        directory.mkdir()
        self._directory = directory
        self._etcd = Path(shutil.which("etcd")).resolve()
        mounts = {str(path): path for path in (directory, self._etcd.parent)}
        self.hosts = {name: network.add_host(user="0:0", mounts=mounts) for name in ("cp1", "cp2", "cp3")}
        self.urls = {name: f"https://{host.address}:2379" for name, host in self.hosts.items()}
        self._peer_urls = {name: f"https://{host.address}:2380" for name, host in self.hosts.items()}
        initial_cluster = ",".join(map("=".join, self._peer_urls.items()))
        self._flags = {
            name: kubeadm_container(directory, name, host.address, initial_cluster=initial_cluster)["command"][1:]
            for name, host in self.hosts.items()
        }
        pki = directory / "cp1/pki"
        ca, cert, key = pki / "etcd/ca.crt", pki / "apiserver-etcd-client.crt", pki / "apiserver-etcd-client.key"
        self.tls_flags = (f"--cacert={ca}", f"--cert={cert}", f"--key={key}")
        self.apiserver_flags = (f"--etcd-cafile={ca}", f"--etcd-certfile={cert}", f"--etcd-keyfile={key}")

    def data_dir(self, name: str) -> Path:
        return self._directory / name / "data"

    def start_etcd(self) -> None:
        for name, host in self.hosts.items():
            # etcd 3.5 lacks two of the flags.
            flags = (flag for flag in self._flags[name] if not flag.startswith(("--feature-gates", "--watch-progress")))
            host.start([str(self._etcd), *flags])
        self._wait_healthy()

    def start_kvstore(self, *names: str, state: str = "new") -> None:
        """Start the named members, or all, and wait until all are healthy."""
        flags = (f"--initial-cluster-state={state}", "--election-timeout=5000")  # no elections on a busy machine
        for name in names or self.hosts:
            self.hosts[name].start(["kvstore-etcd", *self._flags[name], *flags])
        self._wait_healthy()

    def replace(self, name: str) -> None:
        """Destroy a member and replace it in etcd's way: remove it, add it, and start it without data."""
        self.hosts[name].kill()
        shutil.rmtree(self.data_dir(name))

        def is_removed() -> bool:
            if member_id := self._member_id(name):
                self.etcdctl("member", "remove", f"{member_id:x}")
            return not member_id

        def is_added() -> bool:
            self.etcdctl("member", "add", name, f"--peer-urls={self._peer_urls[name]}")
            return bool(self._member_id(name))

        block_until(is_removed)
        block_until(is_added)
        self.start_kvstore(name, state="existing")
        # The new member is listed as an unstarted voter until it has caught up and votes.
        block_until(lambda: self.etcdctl("member", "list").stdout.count(", started, ") == 3)

    def leader(self) -> str:
        """Wait for a leader and return its name."""

        def leader_urls() -> list[str]:
            rows = json.loads(self.etcdctl("endpoint", "status", "-wjson").stdout)
            return [r["Endpoint"] for r in rows if r["Status"].get("leader") == r["Status"]["header"]["member_id"]]

        urls = block_until(leader_urls)
        return next(name for name, url in self.urls.items() if url in urls)

    def etcdctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run etcdctl against the running members."""
        urls = ",".join(url for name, url in self.urls.items() if self.hosts[name].exit_status is None)
        flags = (f"--endpoints={urls}", "--dial-timeout=20s", "--command-timeout=20s", *self.tls_flags)
        return subprocess.run(
            ["etcdctl", *flags, *arguments], capture_output=True, text=True, timeout=2 * WAIT_S, check=False
        )

    def _member_id(self, name: str) -> int | None:
        members = json.loads(self.etcdctl("member", "list", "-wjson").stdout)["members"]
        return next((member["ID"] for member in members if member["peerURLs"] == [self._peer_urls[name]]), None)

    def _wait_healthy(self) -> None:
        block_until(lambda: self.etcdctl("endpoint", "health").returncode == 0)
        assert all(host.exit_status is None for host in self.hosts.values()), "a member has exited"
