"""Runs a single-node etcd for compatibility tests. Mark them with `needs("etcd")`."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.clusters import EtcdCluster

_SHORT_INTERVALS = (
    "--heartbeat-interval=10",
    "--election-timeout=100",
    "--experimental-watch-progress-notify-interval=100ms",
)


@contextmanager
def etcd(*flags: str, **client_tls_options: Path) -> Iterator[EtcdCluster]:
    """Run etcd with extra flags. If they turn TLS on, `client_tls_options` are the arguments that a `Client` needs."""

    class Etcd(EtcdCluster):
        client_options = client_tls_options

    with tempfile.TemporaryDirectory(prefix="etcd-") as directory:
        cluster = Etcd(Path(directory), nodes=1, command=["etcd"], flags=(*_SHORT_INTERVALS, *flags))
        try:
            cluster.start()
            cluster.wait_serving()
            yield cluster
        finally:
            cluster.stop()
