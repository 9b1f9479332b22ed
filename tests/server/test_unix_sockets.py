"""Serving clients on Unix sockets."""

import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from kvclient import Client, KvError

from kvstore.server.config.server_config import Address, ConfigError, ServerConfig
from kvstore.system.processes import http_get
from kvstore.testing.cluster import NodeFailed
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.fixture
def path() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory:  # `tmp_path` can be too long for a socket
        yield Path(directory, "kv.sock")


def cluster_on(path: Path, **options) -> InProcessCluster:
    return InProcessCluster(nodes=1, embedded_socket=f"unix://{path}", **options)


def test_single_node_on_sockets_opens_no_peer_port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the repository may hold the user's own kv-data
    config = ServerConfig.build(listen_client="unix:///a,unix://b")
    assert (list(map(str, config.client_listeners)), config.peer_listeners) == (["unix:///a", "unix://b"], ())
    assert config.advertise_client == "unix:///a"
    assert not config.exposed_plaintext_addresses()

    config = ServerConfig.build(listen_client="unix:///a,127.0.0.1:5")
    assert (config.advertise_client, config.listen_peer) == ("http://127.0.0.1:5", Address("127.0.0.1", 2380))


@pytest.mark.parametrize("settings", [{"listen_peer": "unix:///a"}, {"listen_client": "unix://"}])
def test_invalid_socket_is_refused(settings):
    with pytest.raises(ConfigError, match="unix://"):
        ServerConfig.build(**settings)


@pytest.mark.slow
def test_socket_replaces_a_stale_file_and_is_removed(path, monkeypatch):
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    monkeypatch.chdir(path.parent)
    with cluster_on(path):
        with Client("unix://kv.sock", timeout=WAIT_S) as client, client.watch("key") as watch:
            client.put("key", "value")
            assert next(watch).value == b"value"
        with Client.from_url(f"unix://{path}?exactly_once=false", timeout=WAIT_S) as client:
            assert client.get("key").value == b"value"
        assert http_get(f"unix://{path}", "/livez", timeout_s=WAIT_S) == "ok\n"
    assert not path.exists()


@pytest.mark.slow
def test_file_or_live_socket_is_not_replaced(path):
    with socket.create_server(str(path), family=socket.AF_UNIX), pytest.raises(NodeFailed, match="in use"):
        cluster_on(path).start()
    path.unlink()
    path.write_text("mine")
    with pytest.raises(NodeFailed, match="in use"):
        cluster_on(path).start()
    assert path.read_text() == "mine"


@pytest.mark.slow
def test_socket_of_a_secured_node_needs_a_login(path):
    with (
        cluster_on(path, secure=True) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S, **cluster.client_options) as root,
    ):
        with Client(f"unix://{path}", timeout=WAIT_S) as anonymous, pytest.raises(KvError, match="user name is empty"):
            anonymous.get("key")
        root.auth.add_user("app", password="secret", timeout=WAIT_S)
        root.auth.grant_role("app", "root", timeout=WAIT_S)
        with Client(f"unix://{path}", user="app", password="secret", timeout=WAIT_S) as app:
            assert app.get("key") is None


@pytest.mark.needs("etcdctl")
def test_etcdctl_connects(path):
    with cluster_on(path):
        command = ["etcdctl", f"--endpoints=unix://{path}", f"--command-timeout={WAIT_S}s", "put", "key", "value"]
        assert subprocess.check_output(command, text=True) == "OK\n"
