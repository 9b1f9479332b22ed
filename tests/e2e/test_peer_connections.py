"""Real nodes behind TCP proxies: every node serves within two seconds of a fault on individual peer connections.

Each node dials each peer twice: a *consensus* connection for votes and heartbeats, and a *bulk* connection for catch-up
data and forwarded writes. A black hole passes no data at all; *upstream* is the direction away from the dialer.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import grpc.aio
import pytest
from kvproto import paxos_pb2 as pb
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.devcluster.cluster import LocalCluster
from kvstore.net.ports import PORTS_PER_NODE, free_base_port
from tests.e2e.clusters import call_rpc, leader_of, script_path
from tests.tcp_proxy import ProxiedConnection, TcpProxy
from tests.waiting import WAIT_S, until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

_RECOVERY_S = 2.0
_TICK_S = 0.005
# Indexes into `links` in `ProxiedCluster.check`.
_ALL = _CONSENSUS_TO_FOLLOWER, _BULK_TO_FOLLOWER, _CONSENSUS_TO_LEADER, _BULK_TO_LEADER = range(4)


class ProxiedCluster:
    def __init__(self, cluster: LocalCluster, proxies: dict[int, TcpProxy]) -> None:
        self._cluster = cluster
        self._proxies = proxies
        self._failed: list[ProxiedConnection] = []

    async def check(self, fault: str, indexes: Sequence[int]) -> None:
        """Break connections between the leader and a follower; check that all nodes serve in time and reconnect."""
        leader = await asyncio.to_thread(leader_of, self._cluster)
        follower = leader % 3 + 1
        links = [
            (a, b, channel)
            for a, b in ((leader, follower), (follower, leader))
            for channel in (pb.CHANNEL_CONSENSUS, pb.CHANNEL_BULK)
        ]
        await until(lambda: all(self._live_connections(*link) for link in links))
        await self._probe_all_nodes()
        for sender, to, channel in (links[index] for index in indexes):
            for connection in self._live_connections(sender, to, channel):
                self._failed.append(connection)
                if fault == "stall_handshake":
                    self._proxies[to].new_connections_to_black_hole += 1
                    connection.reset()
                else:
                    getattr(connection, fault)()
        await until(lambda: not any(proxy.new_connections_to_black_hole for proxy in self._proxies.values()))

        # Each wait counts as at most `_TICK_S`, to leave out time in which a busy machine does not run this process.
        probe, started_at, waited_s = asyncio.create_task(self._probe_all_nodes()), time.monotonic(), 0.0
        while not probe.done():
            assert waited_s < _RECOVERY_S, f"no service after {fault} of connections {indexes}"
            tick_at = time.monotonic()
            await asyncio.wait([probe], timeout=_TICK_S)
            waited_s += min(time.monotonic() - tick_at, _TICK_S)
        probe.result()
        print(f"{fault} {indexes}: served after {time.monotonic() - started_at:.2f} s")
        await until(lambda: all(self._live_connections(*link) for link in links))
        await self._probe_all_nodes()

    def _live_connections(self, sender: int, to: int, channel: int) -> list[ProxiedConnection]:
        healthy = [c for c in self._proxies[to].connections if not (c in self._failed or c.dialer.is_closing())]
        # The handshake carries the dialer's acceptor id, which in this test equals its node id.
        return [c for c in healthy if (c.handshake.acceptor_id, c.handshake.channel) == (sender, channel)]

    async def _probe_all_nodes(self) -> None:
        await asyncio.gather(*map(self._put_and_get, self._cluster.node_ids))

    async def _put_and_get(self, node: int) -> None:
        key, value = b"%d" % node, b"%d" % time.monotonic_ns()
        async with grpc.aio.insecure_channel(self._cluster.endpoint(node)) as channel:
            await call_rpc(channel, "KV/Put", rpc.PutRequest(key=key, value=value))
            assert (await call_rpc(channel, "KV/Range", rpc.RangeRequest(key=key))).kvs[0].value == value


@contextlib.asynccontextmanager
async def proxied_cluster(data_dir: Path) -> AsyncIterator[ProxiedCluster]:
    """Run three nodes with proxies on their advertised peer ports. Node N listens on a port reserved for node N + 3."""
    base = free_base_port(nodes=6)
    # Node N's ports start at base + (N - 1) * PORTS_PER_NODE, and the second is its advertised peer port.
    # The server's arguments begin with "--id N", so $2 is N.
    script = f'exec "$0" "$@" --listen-peer 127.0.0.1:$(({base} + ($2 + 2) * {PORTS_PER_NODE}))'
    cluster = LocalCluster(
        data_dir, nodes=3, base_port=base, server_command=("sh", "-c", script, script_path("kv-server"))
    )
    proxies = {node: TcpProxy(f"127.0.0.1:{base + (node + 2) * PORTS_PER_NODE}") for node in cluster.node_ids}
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, cluster.stop)
        cluster.start()
        for node, proxy in proxies.items():
            await stack.enter_async_context(proxy.listening(base + (node - 1) * PORTS_PER_NODE + 1))
        await asyncio.to_thread(cluster.wait_settled, timeout_s=WAIT_S)
        yield ProxiedCluster(cluster, proxies)


async def test_nodes_recover_quickly_from_connection_faults(tmp_path: Path) -> None:
    async with proxied_cluster(tmp_path / "cluster") as cluster:
        for fault in ("reset", "black_hole", "stall_upstream"):
            for indexes in (*([index] for index in _ALL), _ALL):
                await cluster.check(fault, indexes)
        for fault in ("half_close", "stall_downstream", "stall_handshake"):
            for indexes in ([_CONSENSUS_TO_FOLLOWER], _ALL):
                await cluster.check(fault, indexes)
