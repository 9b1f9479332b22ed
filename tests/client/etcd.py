"""Runs a single-node etcd, if one is installed, for compatibility tests."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvclient import Client, KvError, RequestRejected

from kvstore.net.ports import free_base_port
from tests.waiting import block_until

ETCD = shutil.which("etcd")


class EtcdProcess:
    """An etcd process with its own ports and data directory. `kill` followed by `start` simulates a crash."""

    def __init__(self, directory: Path, *flags: str, **client_tls_options: Path) -> None:
        self._client_tls_options = client_tls_options
        # This is the first of several consecutive ports, which stay reserved as long as the value is referenced.
        self._port = port = free_base_port(nodes=1)
        peer = f"http://127.0.0.1:{port + 1}"
        self.endpoint = f"127.0.0.1:{port}"
        url = f"{'https' if client_tls_options else 'http'}://{self.endpoint}"
        self._log = directory / "log"
        self._command = [
            *(str(ETCD), "--name", "one", "--data-dir", str(directory / "data")),
            *("--listen-client-urls", url, "--advertise-client-urls", url),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", f"one={peer}"),
            *("--heartbeat-interval", "10", "--election-timeout", "100"),
            *("--experimental-watch-progress-notify-interval", "100ms"),
            *flags,
        ]
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)
        # `exactly_once=False` sends plain unary RPCs, because etcd lacks kvstore's RPC for batching calls on a stream.
        with Client(self.endpoint, timeout=0.5, exactly_once=False, **self._client_tls_options) as client:
            block_until(lambda: _is_serving(client))

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


def _is_serving(client: Client) -> bool:
    try:
        client.get("a")
    except KvError as error:
        return isinstance(error, RequestRejected)  # a serving etcd rejects the read if authentication is on
    return True


@contextmanager
def etcd(*flags: str, **client_tls_options: Path) -> Iterator[EtcdProcess]:
    """Run etcd with extra flags. If they turn TLS on, `client_tls_options` are the arguments that a `Client` needs."""
    with tempfile.TemporaryDirectory(prefix="etcd-") as directory:
        process = EtcdProcess(Path(directory), *flags, **client_tls_options)
        try:
            yield process
        finally:
            process.kill()
