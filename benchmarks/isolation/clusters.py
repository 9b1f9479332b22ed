"""Clusters with TLS, passwords and a plaintext metrics port. Clients need no certificate."""

import json
import ssl
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, Final

from kvclient import Put

from benchmarks import Json
from benchmarks.clusters import BaselineCluster, Cluster, EtcdCluster, KvStoreCluster
from benchmarks.isolation import floods
from kvstore.net.ports import HOST
from kvstore.net.tls.authority import ensure_certificates

_PASSWORD: Final = "password of the benchmark"
_METRICS_PORT_OFFSET: Final = 3  # from a node's client port


class PasswordCluster(Cluster):
    """A cluster with the users `root`, `bystander` and `flood`, and the data that the floods read.

    List it before the class of a store, whose settings it extends.
    """

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._certs = ensure_certificates(directory / "certs", nodes=self.node_ids, users=())
        self._credentials: Json = {"ca_cert": self._certs.ca.cert}

    @property
    def client_options(self) -> Json:
        """The keyword arguments with which a `Client` connects, as root once access control is enabled."""
        return self._credentials

    def start(self) -> None:
        """Start all nodes, wait for them, write the data and enable access control."""
        super().start()
        self.wait_serving()
        with self._connect(self.node_ids, 60) as client:
            for start in range(0, floods.DATA_KEYS, 100):
                keys = (floods.DATA_PREFIX + b"%d" % n for n in range(start, start + 100))
                client.txn().then(*(Put(key, bytes(floods.DATA_VALUE_BYTES)) for key in keys)).commit()
            for name in ("root", "bystander", "flood"):
                client.auth.add_user(name, password=_PASSWORD)
                client.auth.add_role(name)
                client.auth.grant_role(name, name)
                client.auth.grant_permission(name, "readwrite", f"{name}/", prefix=True)
            client.auth.enable()
        self._credentials = self.login_options("root")

    def login_options(self, user: str) -> Json:
        """Return the arguments with which a kvclient logs in as `user`."""
        return {"ca_cert": self._certs.ca.cert, "user": user, "password": _PASSWORD}

    def highest_term(self) -> int:
        """Return the highest ballot round (in etcd, the term) of any node. Every election raises it."""
        with self._connect(self.node_ids, 30) as client:
            return max(status.ballot_round for status in client.status())

    def target(self, node_id: int) -> floods.Target:
        """Log in as the flooding user, and return what a flood needs to reach a node."""
        port, ca_cert = self._port(node_id), str(self._certs.ca.cert)
        connection = HTTPSConnection(HOST, port, timeout=30, context=ssl.create_default_context(cafile=ca_cert))
        with closing(connection):
            connection.request("POST", "/v3/auth/authenticate", json.dumps({"name": "flood", "password": _PASSWORD}))
            token = json.load(connection.getresponse())["token"]
        return floods.Target(port, port + 1, port + _METRICS_PORT_OFFSET, ca_cert, token)

    def _settings(self, node_id: int) -> Json:
        metrics_url = f"http://{self._address(node_id, offset=_METRICS_PORT_OFFSET)}"
        return super()._settings(node_id) | {"listen_metrics_urls": metrics_url} | self._tls_settings(node_id)

    def _tls_settings(self, node_id: int) -> Json:
        cert, key = self._certs.node(node_id)
        return {"cert_file": cert, "key_file": key}


class PasswordKvStoreCluster(PasswordCluster, KvStoreCluster):
    """kvstore, with mutual TLS between the nodes."""

    def __init__(self, directory: Path, *, flags: tuple[str, ...] = (), **options: Any) -> None:
        super().__init__(directory, flags=("--client-cert-auth=false", *flags), **options)

    def _tls_settings(self, _node_id: int) -> Json:
        return {"certs_dir": self._certs.path}


class PasswordBaselineCluster(PasswordKvStoreCluster, BaselineCluster):
    """Another build of kvstore, set up in the same way."""


class PasswordEtcdCluster(PasswordCluster, EtcdCluster):
    """etcd, with plaintext between the nodes."""
