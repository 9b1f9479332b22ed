"""A node warns if anyone on the network can read and change its data."""

import asyncio
from pathlib import Path

import pytest

from kvstore.cli.tls_flags import TlsFlags
from kvstore.net.ports import free_base_port
from kvstore.net.tls.authority import ensure_certificates
from kvstore.server.background.advertise import warn_of_open_ports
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
