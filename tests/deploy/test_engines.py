"""Runs the built image: the Compose file under Podman, and the chart under a kubelet with containerd."""

import re
import resource
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from benchmarks.kubernetes.control_plane import TIMEOUT_S, ControlPlane, control_plane
from tests.deploy.engines import NEEDS_ENGINES, Machine, build_image, private_machine
from tests.deploy.hosts import ROOT
from tests.e2e.clusters import script_path
from tests.e2e.nodes import unstarted_nodes
from tests.waiting import WAIT_S, block_until

pytestmark = NEEDS_ENGINES

NODE_ADDRESS = "10.0.0.1"  # the bridge of `private_network`
# The kubelet would set these for the whole host, so it is shown files that already have its values.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_image(tmp_path_factory.mktemp("image"))


@pytest.fixture
def machine(image: Path) -> Iterator[Machine]:
    """Asks for `image` so that it is built first, while PyPI can still be reached."""
    with private_machine() as machine:
        yield machine


@pytest.mark.needs("buildah", "podman", "crun", "docker-compose")
def test_compose_cluster_survives_a_lost_volume(machine: Machine, image: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Podman's default limits are higher than this process may be allowed to set.
    files, processes = (resource.getrlimit(limit)[1] for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC))
    settings = f"""
        [containers]
        cgroups = "disabled"
        default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
        [engine]
        runtime = "crun"
        cgroup_manager = "cgroupfs"
        events_logger = "file"
        [network]
        network_backend = "netavark"
        network_config_dir = "/run/networks"
    """
    monkeypatch.setenv("CONTAINERS_CONF", str(machine.write("containers.conf", settings)))
    monkeypatch.setenv("DOCKER_HOST", "unix:///run/podman.sock")
    compose = partial(machine.run, "docker-compose", f"--file={ROOT}/deploy/compose.yaml")
    machine.run("podman", "load", "--input", image)
    machine.start("podman", "system", "service", "--time=0", "unix:///run/podman.sock")
    block_until(lambda: machine.succeeds("podman", "--url=unix:///run/podman.sock", "version"))

    def up() -> None:
        compose("up", "--detach", "--no-build")
        for name in ("kv1", "kv2", "kv3"):  # without systemd, Podman runs health checks only on request
            block_until(partial(machine.succeeds, "podman", "healthcheck", "run", f"kvstore-{name}-1"))

    # Exit status 2 is a usage error: by default, the image refuses to serve without TLS.
    assert re.search(r"(?s)without TLS.*\n2\n$", machine.run("sh", "-c", "podman run --rm kvstore 2>&1; echo $?"))
    up()
    assert compose("exec", "-T", "kv1", "kv-client", "put", "greeting", "hello") == "OK\n"

    compose("stop", "kv1")
    assert machine.run("podman", "inspect", "--format={{.State.ExitCode}}", "kvstore-kv1-1") == "0\n"
    compose("rm", "--force", "kv1")
    machine.run("podman", "volume", "rm", "kvstore_data1")
    up()
    compose("stop", "kv2")  # the quorum now needs the node that lost its volume

    certs = machine.directory / "certs"
    compose("cp", "kv1:/certs", machine.directory)
    tls = (f"--cacert={certs}/ca.crt", f"--cert={certs}/client.root.crt", f"--key={certs}/client.root.key")
    get = (script_path("kv-client"), "--endpoints=127.0.0.1:2379", f"--timeout={WAIT_S}", *tls, "get", "greeting")
    assert machine.run(*get) == "hello\n"


def start_node(machine: Machine, plane: ControlPlane, image: Path) -> None:
    """Start containerd, a kubelet, and a DNS server for the names in `machine.directory / "dns"`."""
    bridge = {"type": "bridge", "isGateway": True, "ipam": {"type": "host-local", "subnet": "10.1.0.0/24"}}
    bridge["ipam"]["routes"] = [{"dst": "0.0.0.0/0"}]
    cni = machine.write("cni/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    settings = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "docker.io/library/pause:latest"
        restrict_oom_score_adj = true # lowering the score needs CAP_SYS_RESOURCE
        disable_apparmor = true
        cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{cni.parent}" }}
    """
    machine.start("containerd", "--config", machine.write("containerd.toml", settings))
    block_until(lambda: machine.succeeds("ctr", "version"))
    for archive in (image, image.with_name("pause.tar")):
        machine.run("ctr", "--namespace=k8s.io", "images", "import", archive)

    for name, value in KUBELET_SYSCTLS.items():
        machine.run("mount", "--bind", machine.write(Path(name).name, f"{value}\n"), f"/proc/sys/{name}")
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [NODE_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
        "evictionHard": {"nodefs.available": "0%", "imagefs.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "volumePluginDir": "/run/volume-plugins",
    }
    flags = (f"--kubeconfig={plane.kubeconfig}", "--hostname-override=node", f"--node-ip={NODE_ADDRESS}")
    machine.start("kubelet", "--config", machine.write("kubelet.json", kubelet), *flags)
    machine.start("kube-scheduler", f"--kubeconfig={plane.kubeconfig}", "--leader-elect=false", "--secure-port=0")
    names = machine.write("dns/pods", "").parent
    flags = ("--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/")
    machine.start("dnsmasq", *flags, f"--hostsdir={names}")


def add_volume(machine: Machine, plane: ControlPlane, name: str) -> None:
    (path := machine.directory / name).mkdir()
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node"]}]}
    spec = {
        "capacity": {"storage": "1Ti"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    }
    plane.request("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})


@pytest.fixture
def plane(machine: Machine, image: Path, tmp_path: Path) -> Iterator[ControlPlane]:
    with unstarted_nodes(tmp_path, count=1) as nodes:
        store = nodes[1].start("--id=1", f"--peers=1={nodes[1].peer_address}").wait_voting()
        by_address = "--kubelet-preferred-address-types=InternalIP"
        with control_plane(tmp_path / "plane", [f"http://{store.client_address}"], by_address) as plane:
            plane.start_controllers()
            plane.run("kubectl", "label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
            start_node(machine, plane, image)
            yield plane


@pytest.mark.needs("buildah", "containerd", "dnsmasq", "kubelet", "kube-apiserver", "helm")
def test_chart_survives_a_rolling_restart_and_a_lost_volume(machine: Machine, plane: ControlPlane) -> None:
    kubectl = partial(plane.run, "kubectl")

    def items(path: str) -> list[dict]:
        group, _, kind = path.rpartition("/")
        return plane.request("GET", f"{group}/namespaces/default/{kind}")["items"]

    def publish_names() -> None:
        """Do the work of cluster DNS. Without kube-proxy, the Service's name resolves to the ready pods."""
        lines = []
        for each in items("/apis/discovery.k8s.io/v1/endpointslices"):
            service = each["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in each["endpoints"] or ():
                name = ".".join(filter(None, [endpoint.get("hostname"), service, "default.svc.cluster.local"]))
                if endpoint["conditions"]["ready"]:
                    lines.append(f"{endpoint['addresses'][0]} {name}\n")
        if (machine.directory / "dns/pods").read_text() != "".join(lines):
            machine.write("names", "".join(lines)).rename(machine.directory / "dns/pods")

    def wait_for(condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, kubectl("describe", "pods")
            assert all(daemon.poll() is None for daemon in machine.daemons.values()), "a daemon has exited"
            publish_names()
            time.sleep(0.2)

    def ready_pods() -> set[str]:
        """Return the UIDs of the nodes' pods that are ready and not being deleted."""
        pods = [pod for pod in items("/api/v1/pods") if "hostname" in pod["spec"]]
        containers = [(pod["metadata"], each) for pod in pods for each in pod["status"].get("containerStatuses", ())]
        assert not any(container["restartCount"] for _, container in containers), kubectl("describe", "pods")
        return {pod["uid"] for pod, container in containers if container["ready"] and "deletionTimestamp" not in pod}

    def kv_client(pod: str, *arguments: str) -> str:
        return kubectl("exec", pod, "--", "kv-client", f"--timeout={WAIT_S}", *arguments)

    for number in range(4):  # three nodes and the backups
        add_volume(machine, plane, f"volume{number}")
    values = "image.repository=kvstore,image.tag=latest,image.pullPolicy=Never,antiAffinity.required=false"
    plane.run("helm", "install", "kv", ROOT / "deploy/helm/kvstore", f"--set={values},resources.requests.cpu=100m")
    wait_for(lambda: len(ready_pods()) == 3)
    kv_client("kv-1", "put", "greeting", "hello")

    old = ready_pods()
    kubectl("rollout", "restart", "statefulset/kv")

    def has_restarted() -> bool:
        ready = ready_pods()
        assert len(ready) >= 2
        return len(ready - old) == 3

    wait_for(has_restarted)

    old = ready_pods()
    add_volume(machine, plane, "replacement")
    kubectl("delete", "pvc/data-kv-2", "pod/kv-2", "--wait=false")
    wait_for(lambda: len(ready := ready_pods()) == 3 and ready != old)
    assert any((machine.directory / "replacement").iterdir())
    for pod in ("kv-1", "kv-2", "kv-3"):
        assert kv_client(pod, "get", "greeting") == "hello\n"

    kubectl("create", "job", "now", "--from=cronjob/kv-backup")
    wait_for(lambda: kubectl("get", "job/now", "--output=jsonpath={.status.succeeded}"))
    assert any(machine.directory.glob("volume*/kvstore-*.db"))
