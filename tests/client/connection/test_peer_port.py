"""A client that is given a node's peer address finds the client port on plaintext loopback, or says what is wrong."""

from pathlib import Path

import pytest
from kvclient import AsyncClient, KvError, Unavailable
from kvproto.peer_port import decode_client_port

from benchmarks.tcp_proxy import HOST, TcpProxy
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [True, False])
async def test_every_kind_of_call_works_and_fails_over(virtual_cluster: VirtualCluster, exactly_once: bool) -> None:
    addresses = [virtual_cluster.peer_address(node_id) for node_id in virtual_cluster.node_ids]
    async with AsyncClient(addresses, exactly_once=exactly_once, timeout=WAIT_S) as client:
        assert [status.member_id for status in await client.status()] == [1, 2, 3]
        async with client.watch("key") as events, client.lock("lock"):
            await virtual_cluster.kill(1)
            await client.get("key")
            await client.put("key", "value", ttl=60)
            assert (await anext(events)).value == b"value"


@pytest.mark.kv_cluster(nodes=1)
async def test_login_goes_to_the_client_port(virtual_cluster: VirtualCluster) -> None:
    auth = virtual_cluster.client(1).auth
    await auth.add_user("root", "secret")
    await auth.grant_role("root", "root")
    await auth.enable()
    async with AsyncClient(virtual_cluster.peer_address(1), user="root", password="secret", timeout=WAIT_S) as client:
        await client.put("key", "value")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
async def test_client_port_is_not_followed_through_a_tunnel(virtual_cluster: VirtualCluster) -> None:
    """At the client's end of a tunnel, that port may belong to another cluster."""
    proxy = TcpProxy(virtual_cluster.peer_address(1))
    # An unbound socket can get the same port as the client's own connection, which would hide the tunnel.
    proxy.source = (HOST, 0)
    async with proxy.listening() as tunnel, AsyncClient(tunnel) as client:
        with pytest.raises(Unavailable, match="peer port"):
            await client.put("key", "value")


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
@pytest.mark.parametrize("constant", ["PROCESS_TOKEN_SETTING", "_PROCESS_TOKEN"], ids=["no token", "another token"])
async def test_client_port_of_another_process_is_not_used(virtual_cluster, monkeypatch, constant: str) -> None:
    """If a tunnel's source port happens to equal the client's, the hint leads to a server on the client's machine."""

    def decode_and_change_process(value: int, *, caller_port: int) -> int:
        monkeypatch.setattr("kvclient._connection.peer_hint.decode_client_port", lambda *_, **__: 0)
        monkeypatch.setattr(f"kvstore.net.http2_socket.{constant}", 0xF000)
        hints.append(decode_client_port(value, caller_port=caller_port))
        return hints[0]

    hints: list[int] = []
    monkeypatch.setattr("kvclient._connection.peer_hint.decode_client_port", decode_and_change_process)
    async with AsyncClient(virtual_cluster.peer_address(1)) as client:
        with pytest.raises(Unavailable, match="peer port"):
            await client.put("key", "value")
    assert virtual_cluster.endpoint(1).endswith(f":{hints[0]}")
    assert await virtual_cluster.client().get("key") is None


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("ca_cert",), ("ca_cert", "cert", "key")])
async def test_peer_port_with_tls_stays_closed(tmp_path: Path, options: tuple[str, ...]) -> None:
    async with VirtualCluster(tmp_path, nodes=1, secure=True) as cluster:
        tls = {name: cluster.client_options[name] for name in options}
        async with AsyncClient(cluster.peer_address(1), timeout=1, **tls) as client:
            with pytest.raises(KvError, match="peer port"):
                await client.put("key", "value")
