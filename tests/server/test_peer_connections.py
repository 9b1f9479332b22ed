"""Servers behind TCP proxies: every node serves within two seconds of a fault on individual peer connections.

Each node dials each peer twice: a *consensus* connection for votes and heartbeats, and a *bulk* connection for catch-up
data and forwarded writes. A black hole passes no data at all; *upstream* is the direction away from the dialer.
"""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Self

import pytest
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from benchmarks.tcp_proxy import ProxiedConnection, TcpProxy
from tests.virtual.cluster import VirtualCluster
from tests.waiting import until

_RECOVERY_S = 2.0
# Indexes into `links` in `ProxiedCluster.check`.
_ALL = _CONSENSUS_TO_FOLLOWER, _BULK_TO_FOLLOWER, _CONSENSUS_TO_LEADER, _BULK_TO_LEADER = range(4)
_HTTP2_PREFACE_BYTES = 24
_FRAME_HEADER_BYTES = 9  # a 3-byte payload length, then the type, flags and stream id
_GRPC_HEADER_BYTES = 5


def handshake(connection: ProxiedConnection) -> pb.Handshake:
    """Return the peer protocol's handshake from the first HTTP/2 DATA frame; empty if there is none."""
    data = connection.dialer.first_bytes[_HTTP2_PREFACE_BYTES:]
    while len(data) >= _FRAME_HEADER_BYTES:
        end = _FRAME_HEADER_BYTES + int.from_bytes(data[:3])
        if data[3] == 0:  # the frame type DATA
            with suppress(DecodeError):
                return pb.Frame.FromString(data[_FRAME_HEADER_BYTES + _GRPC_HEADER_BYTES : end]).handshake
        data = data[end:]
    return pb.Handshake()


class ProxiedCluster(VirtualCluster):
    """A proxy listens on each node's advertised peer port, and the node on the next port."""

    async def __aenter__(self) -> Self:
        self._failed: list[ProxiedConnection] = []
        self._proxies = {i: TcpProxy(self._address(i, offset=2)) for i in self.node_ids}
        async with AsyncExitStack() as stack:
            for node_id, proxy in self._proxies.items():
                await stack.enter_async_context(proxy.listening(int(self.peer_address(node_id).split(":")[1])))
            await super().__aenter__()
            stack.push_async_callback(super().__aexit__)
            self._running = stack.pop_all()
        return self

    async def __aexit__(self, *_exc_info: object) -> None:
        await self._running.aclose()

    async def check(self, fault: str, indexes: Sequence[int]) -> None:
        """Break connections between the leader and a follower; check that all nodes serve in time and reconnect."""
        leader = await self.settled()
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

        started_at = time.monotonic()
        await self._probe_all_nodes()
        assert time.monotonic() - started_at < _RECOVERY_S, f"slow service after {fault} of connections {indexes}"

        await until(lambda: all(self._live_connections(*link) for link in links))
        await self._probe_all_nodes()

    def _settings(self, node_id: int) -> dict[str, Any]:
        listeners = {"listen_client": self.endpoint(node_id), "listen_peer": self._address(node_id, offset=2)}
        return super()._settings(node_id) | listeners

    def _check_ports_free(self, node_id: int) -> None:
        """Allow the proxies on the peer ports."""

    def _live_connections(self, sender: int, to: int, channel: int) -> list[ProxiedConnection]:
        healthy = [
            c for c in self._proxies[to].connections if not (c in self._failed or c.dialer.transport.is_closing())
        ]
        # The handshake carries the dialer's acceptor id, which in this test equals its node id.
        return [c for c in healthy if (handshake(c).acceptor_id, handshake(c).channel) == (sender, channel)]

    async def _probe_all_nodes(self) -> None:
        await asyncio.gather(*map(self._put_and_get, self.node_ids))

    async def _put_and_get(self, node_id: int) -> None:
        key, value = b"%d" % node_id, b"%f" % time.monotonic()
        client = self.client(node_id, exactly_once=False)  # one with a session would move to the leader
        await client.put(key, value)
        assert (await client.get(key)).value == value


@pytest.fixture
def cluster(tmp_path: Path) -> ProxiedCluster:
    return ProxiedCluster(tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["reset", "black_hole", "stall_upstream"])
async def test_nodes_recover_quickly_from_a_fault_on_any_connection(cluster: ProxiedCluster, fault: str) -> None:
    for indexes in (*([index] for index in _ALL), _ALL):
        await cluster.check(fault, indexes)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["half_close", "stall_downstream", "stall_handshake"])
async def test_nodes_recover_quickly_from_rarer_faults(cluster: ProxiedCluster, fault: str) -> None:
    for indexes in ([_CONSENSUS_TO_FOLLOWER], _ALL):
        await cluster.check(fault, indexes)
