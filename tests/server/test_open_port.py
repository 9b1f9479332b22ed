"""A node says how it treats other hosts that have neither a certificate nor a login, and refuses them by default."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from kvclient import AsyncClient, PermissionDenied

from kvstore.api.frontend import admission
from kvstore.cli.tls_flags import TlsFlags
from kvstore.net.ports import free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.server.background.advertise import warn_of_open_ports
from kvstore.server.server import Server
from tests.server.helpers import node_config, running_server
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


def reported_addresses(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [str(address) for record in caplog.records for address in getattr(record, "listen_client", ())]


@pytest.mark.parametrize(
    ("host", "flags", "is_open"),
    [
        ("127.0.0.1", {}, False),
        ("0.0.0.0", {}, True),
        ("0.0.0.0", {"cert_file": "node1.crt", "key_file": "node1.key"}, True),
        ("0.0.0.0", {"certs_dir": ".", "client_cert_auth": False}, True),
        ("0.0.0.0", {"certs_dir": "."}, False),
    ],
)
async def test_port_without_certificates_or_users(tmp_path: Path, monkeypatch, caplog, *, host, flags, is_open) -> None:
    monkeypatch.chdir(ensure_certificates(tmp_path / "certs", nodes=[1]).path)
    port = free_base_port(nodes=1)
    tls, _ = TlsFlags.pop_from(dict(flags)).for_node(1)
    config = node_config(tmp_path / "data", port, listen_client=f"{host}:{port}", client_tls=tls)
    async with running_server(config) as (server, _), asyncio.timeout(WAIT_S):
        if not is_open:
            await warn_of_open_ports(config, server.running.node)  # the node's own call may not have ended yet
        while is_open and not reported_addresses(caplog):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert reported_addresses(caplog) == [f"{host}:{port}"] * is_open


async def test_users_close_the_port(tmp_path: Path, caplog) -> None:
    port = free_base_port(nodes=1)
    async with running_server(node_config(tmp_path / "data", port)) as (_, client):
        await client.auth.add_user("root", "secret")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()
    config = node_config(tmp_path / "data", port, listen_client=f"0.0.0.0:{port}")
    async with running_server(config) as (server, _):
        await warn_of_open_ports(config, server.running.node)
    assert not reported_addresses(caplog)


@pytest.mark.parametrize(
    ("flags", "changes", "has_certificate", "is_served"),
    [
        ({"cert_file": "node1.crt", "key_file": "node1.key"}, {}, False, False),
        ({"cert_file": "node1.crt", "key_file": "node1.key"}, {}, True, False),  # the port asks for no certificate
        ({"cert_file": "node1.crt", "key_file": "node1.key"}, {"insecure": True}, False, True),
        ({"cert_file": "node1.crt", "key_file": "node1.key"}, {"name": "started by kvstore-etcd"}, False, True),
        ({"certs_dir": ".", "client_cert_auth": False}, {}, False, False),
        ({"certs_dir": ".", "client_cert_auth": False}, {}, True, True),
        ({"certs_dir": "."}, {}, True, True),
    ],
)
async def test_client_on_another_host(
    tmp_path: Path, monkeypatch, *, flags, changes, has_certificate, is_served
) -> None:
    monkeypatch.chdir(ensure_certificates(tmp_path / "certs", nodes=[1]).path)
    monkeypatch.setattr(admission, "is_from_own_host", lambda _transport: False)
    tls, _ = TlsFlags.pop_from(dict(flags)).for_node(1)
    config = replace(node_config(tmp_path / "data", free_base_port(nodes=1), client_tls=tls), **changes)
    identity = {"cert": "client.root.crt", "key": "client.root.key"} if has_certificate else {}
    server = Server(config)
    try:
        await server.start()
        async with AsyncClient(
            f"https://{config.listen_client}", ca_cert="ca.crt", timeout=WAIT_S, **identity
        ) as client:
            if is_served:
                await client.put("key", "value")
            else:
                with pytest.raises(PermissionDenied):
                    await client.put("key", "value")
    finally:
        await server.stop()
