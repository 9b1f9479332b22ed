"""Does the work of the kubelet, the volume provisioner and cluster DNS for the pods of a real control plane.

Commands, variables, mounts, users and probes all come from the pods' specifications. Every pod gets a new IP address,
and its name resolves only after it has started. A server that exits or fails its liveness probe fails the test.
"""

import base64
import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.kubernetes.control_plane import TIMEOUT_S, ControlPlane, KubernetesError
from tests.deploy.hosts import Host, Network

NAMESPACE_PATH = "/api/v1/namespaces/default"
DOMAIN = "default.svc.cluster.local"
API_HOST = "kubernetes.default.svc"


@dataclass
class Pod:
    metadata: dict
    spec: dict
    host: Host
    has_started: bool = False
    is_ready: bool = False
    has_been_ready: bool = False

    def probe(self, kind: str) -> str:
        """Return the status code and the body of a probe such as `readiness`."""
        (container,) = self.spec["containers"]
        request = container[f"{kind}Probe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        return self.host.http_get(ports[request["port"]], request["path"])


class Kubelet:
    """Runs the pods of the default namespace, but acts only during `run_until`.

    Attributes:
        pods: The pods that were started and not yet deleted, by name.
        unschedulable: Names of pods that are not to start.
        failed: Names of the pods of jobs that have failed, if `allows_failures` is set.
    """

    def __init__(self, plane: ControlPlane, network: Network, directory: Path, api_ca: Path) -> None:
        self.pods: dict[str, Pod] = {}
        self.unschedulable: set[str] = set()
        self.allows_failures = False
        self.failed: set[str] = set()
        self._api_ca = api_ca
        self._plane = plane
        self._network = network
        self._directory = directory

    def run_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        self._sync()
        while not condition():
            assert time.monotonic() < deadline, "timed out waiting for the condition"
            time.sleep(0.4)
            self._sync()

    def volume_claim_directory(self, name: str) -> Path:
        """Return the directory of a PersistentVolumeClaim."""
        return self._directory / self._get(f"persistentvolumeclaims/{name}")["metadata"]["uid"]

    def sync_secret(self, name: str) -> Path:
        """Write a Secret's current contents to the directory that pods mount, and return it."""
        directory = self._directory / f"secret-{name}"
        directory.mkdir(exist_ok=True)
        for key, value in self._get(f"secrets/{name}")["data"].items():
            path, content = directory / key, base64.b64decode(value)
            if not path.exists() or path.read_bytes() != content:  # another pod may be reading it right now
                path.write_bytes(content)
        return directory

    def _get(self, path: str) -> dict:
        return self._plane.request("GET", f"{NAMESPACE_PATH}/{path}")

    def _sync(self) -> None:
        wanted = {pod["metadata"]["uid"]: pod for pod in self._get("pods")["items"]}
        for name, pod in list(self.pods.items()):
            if pod.metadata["uid"] not in wanted:
                if pod.spec["restartPolicy"] == "Never":
                    pod.host.kill()
                else:
                    pod.host.stop()
                pod.host.unplug()
                del self.pods[name]
        for manifest in wanted.values():
            name = manifest["metadata"]["name"]
            if name in self.pods:
                self._report_status(self.pods[name], manifest["status"])
            elif name not in self.unschedulable:
                self.pods[name] = self._start(manifest["metadata"], manifest["spec"])
        self._publish_dns_names()

    def _start(self, metadata: dict, spec: dict) -> Pod:
        user = "{runAsUser}:{runAsGroup}".format(**spec["securityContext"])
        group = spec["securityContext"]["fsGroup"]
        volumes = {
            volume["name"]: self._account_volume(spec["serviceAccountName"])
            if "projected" in volume
            else self._volume(volume, metadata["uid"], group)
            for volume in spec.get("volumes", ())
        }
        host = None
        for container in (*spec.get("initContainers", ()), *spec["containers"]):
            if host is not None:  # an init container
                host.wait_exit(status=0)
            mounts = {mount["mountPath"]: volumes[mount["name"]] for mount in container.get("volumeMounts", ())}
            host = self._network.add_host(user=user, mounts=mounts)
            host.env = self._environment(container, metadata)
            host.start(container["command"] + container.get("args", []))
        return Pod(metadata, spec, host)

    def _account_volume(self, account: str) -> Path:
        """Return a directory with the credentials of a service account."""
        directory = self._directory / f"account-{account}"
        directory.mkdir(exist_ok=True)
        response = self._plane.request("POST", f"{NAMESPACE_PATH}/serviceaccounts/{account}/token", {"spec": {}})
        (directory / "token").write_text(response["status"]["token"])
        (directory / "ca.crt").write_bytes(self._api_ca.read_bytes())
        return directory

    def _volume(self, volume: dict, pod_uid: str, group: int) -> Path:
        if secret := volume.get("secret"):
            directory = self.sync_secret(secret["secretName"])
            modes = dict.fromkeys(directory.iterdir(), secret["defaultMode"])
        else:
            claim = volume.get("persistentVolumeClaim")
            directory = (
                self.volume_claim_directory(claim["claimName"])
                if claim
                else self._directory / f"{pod_uid}-{volume['name']}"
            )
            (directory / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
            modes = {directory: 0o2775}
        for path, mode in modes.items():
            os.chown(path, 0, group)
            path.chmod(mode)
        return directory

    def _environment(self, container: dict, metadata: dict) -> dict[str, str]:
        env = {"KUBERNETES_SERVICE_HOST": API_HOST, "KUBERNETES_SERVICE_PORT": str(int(self._plane.port))}
        for variable in container.get("env", ()):
            match variable.get("valueFrom"):
                case {"fieldRef": {"fieldPath": path}}:
                    value = metadata["labels"][re.fullmatch(r"metadata\.labels\['(.+)'\]", path)[1]]
                case {"configMapKeyRef": {"name": name, "key": key} as reference}:
                    data = self._get(f"configmaps/{name}").get("data", {})
                    if key not in data and reference.get("optional"):
                        continue
                    value = data[key]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = (self.sync_secret(name) / key).read_text()
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda reference: env[reference[1]], variable["value"])
            env[variable["name"]] = value
        return env

    def _report_status(self, pod: Pod, reported: dict) -> None:
        """Probe a pod, and update its status in the apiserver if that differs from `reported`."""
        name, exit_status = pod.metadata["name"], pod.host.exit_status
        if pod.spec["restartPolicy"] == "Never":
            if exit_status:
                assert self.allows_failures, f"{name} has failed"
                self.failed.add(name)
        else:
            assert exit_status is None, f"{name} has exited"
            pod.has_started = pod.has_started or pod.probe("startup").startswith("200")
            pod.is_ready = pod.has_started and pod.probe("readiness").startswith("200")
            pod.has_been_ready |= pod.is_ready
            # An empty result means no answer. That is allowed, because a kvstore server reopens its port when it starts
            # to join its cluster or has been removed from it.
            assert pod.probe("liveness")[:3] in ("200", ""), f"{name} is not live"
        phase, ready = {None: "Running", 0: "Succeeded"}.get(exit_status, "Failed"), str(pod.is_ready)
        if (reported["phase"], [each["status"] for each in reported.get("conditions", ())]) != (phase, [ready]):
            condition = {"type": "Ready", "status": ready, "lastTransitionTime": pod.metadata["creationTimestamp"]}
            patch = {"metadata": {"uid": pod.metadata["uid"]}, "status": {"phase": phase, "conditions": [condition]}}
            with suppress(KubernetesError):  # the pod may just have been deleted
                self._plane.request("PATCH", f"{NAMESPACE_PATH}/pods/{name}/status", patch)

    def _publish_dns_names(self) -> None:
        addresses = {API_HOST: "10.0.0.1"}  # the bridge
        for service in self._get("services?labelSelector=app.kubernetes.io/name")["items"]:
            name, spec = service["metadata"]["name"], service["spec"]
            for pod in self.pods.values():
                is_published = pod.has_started if spec.get("publishNotReadyAddresses") else pod.is_ready
                if is_published and spec["selector"].items() <= pod.metadata["labels"].items():
                    addresses[f"{name}.{DOMAIN}"] = pod.host.address
                    if pod.spec.get("subdomain") == name:
                        addresses[f"{pod.spec['hostname']}.{name}.{DOMAIN}"] = pod.host.address
        self._network.set_host_names(addresses)
