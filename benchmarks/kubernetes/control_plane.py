"""A real kube-apiserver and kube-controller-manager on loopback. `make tools` installs them."""

import http.client
import json
import os
import secrets
import ssl
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from kvstore.net.ports import HOST, free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.system.processes import wait_until

TIMEOUT_S = 300.0


class KubernetesError(Exception):
    """The apiserver has rejected a request, or kubectl or helm has failed."""


class ControlPlane:
    """The processes of a control plane, and an administrator's access to it. Their logs are in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_base_port(nodes=1)
        self.kubeconfig = directory / "kubeconfig"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._certs = ensure_certificates(directory / "certs", nodes=[1], users=[])
        self._tls = ssl.create_default_context(cafile=self._certs.ca.cert)
        self._token = secrets.token_hex()
        (directory / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{HOST}:{self.port}", "certificate-authority": str(self._certs.ca.cert)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))

    def start_apiserver(self, etcd_urls: Iterable[str], *flags: str) -> None:
        """Start kube-apiserver and wait until it is ready. For TLS, pass `--etcd-cafile` and so on in `flags`."""
        cert, key = self._certs.node(1)
        self._start(
            "kube-apiserver",
            f"--etcd-servers={','.join(etcd_urls)}",
            f"--bind-address={HOST}",
            f"--secure-port={self.port}",
            "--advertise-address=192.0.2.1",  # nothing connects to it, but the flag rejects a loopback address
            f"--tls-cert-file={cert}",
            f"--tls-private-key-file={key}",
            f"--token-auth-file={self.directory / 'tokens.csv'}",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={cert}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.96.0.0/16",
            *flags,
        )
        assert wait_until(self._is_ready, timeout_s=TIMEOUT_S), "kube-apiserver did not become ready"

    def start_controllers(self, *names: str) -> None:
        """Start kube-controller-manager with the named controllers, or with all."""
        flags = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
        self._start("kube-controller-manager", *flags, f"--controllers={','.join(names) or '*'}")

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Call the API and return its JSON or text, or raise `KubernetesError`. PATCH takes a JSON merge patch."""
        with closing(self.connect()) as connection:
            response = self.send(connection, method, path, body)
            text = response.read().decode()
        return json.loads(text) if response.getheader("Content-Type") == "application/json" else text

    def connect(self) -> http.client.HTTPSConnection:
        """Return a connection for `send`."""
        return http.client.HTTPSConnection(HOST, int(self.port), timeout=TIMEOUT_S, context=self._tls)

    def send(
        self, connection: http.client.HTTPSConnection, method: str, path: str, body: object = None
    ) -> http.client.HTTPResponse:
        """Call the API like `request`, but leave it to the caller to read the response."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise KubernetesError(f"{method} {path}: {response.status} {response.read().decode()}")
        return response

    def run(self, *command: object, stdin: str = "") -> str:
        """Run kubectl or helm and return its output, or raise `KubernetesError`."""
        env = {"PATH": os.environ["PATH"], "HOME": str(self.directory), "KUBECONFIG": str(self.kubeconfig)}
        result = subprocess.run(
            [*map(str, command)], input=stdin, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        if result.returncode:
            raise KubernetesError(result.stderr + result.stdout)
        return result.stdout

    def stop(self) -> None:
        """Kill the processes. They can be started again."""
        while self.processes:
            _, process = self.processes.popitem()
            process.kill()
            process.wait()

    def _start(self, program: str, *flags: str) -> None:
        with (self.directory / f"{program}.log").open("ab") as log:
            self.processes[program] = subprocess.Popen([program, *flags], stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        assert self.processes["kube-apiserver"].poll() is None, "kube-apiserver has exited"
        with suppress(OSError, KubernetesError):
            return bool(self.request("GET", "/api/v1/namespaces/default") and self.request("GET", "/readyz"))
        return False


@contextmanager
def control_plane(directory: Path, etcd_urls: Iterable[str], *apiserver_flags: str) -> Iterator[ControlPlane]:
    """Yield a control plane whose apiserver is ready and stores its objects at `etcd_urls`."""
    plane = ControlPlane(directory)
    try:
        plane.start_apiserver(etcd_urls, *apiserver_flags)
        yield plane
    finally:
        plane.stop()
        for log in directory.glob("kube-*.log"):  # for pytest's failure report
            print(f"--- {log.stem}", *log.read_text().splitlines()[-10:], sep="\n")
