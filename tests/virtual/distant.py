"""A virtual cluster whose nodes are far apart. Clients are next to every node."""

import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self

from benchmarks.tcp_proxy import TcpProxy
from tests.virtual.cluster import VirtualCluster


class DistantCluster(VirtualCluster):
    """Nodes reach each other through proxies that add `round_trip_s`."""

    def __init__(self, data_dir: Path, *, round_trip_s: float, **options: Any) -> None:
        super().__init__(data_dir, **options)
        self._round_trip_s = round_trip_s
        peers = ",".join(f"{i}={self._proxy_address(i)}" for i in self.node_ids)
        for i in self.node_ids:
            self._membership[i] = {
                "peers": peers,
                "listen_peer": self.peer_address(i),
                "listen_client": self.endpoint(i),
            }

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as proxies:
            for node_id in self.node_ids:
                proxy = TcpProxy(self.peer_address(node_id), delay_s=self._round_trip_s / 2)
                await proxies.enter_async_context(proxy.listening(int(self._proxy_address(node_id).split(":")[1])))
            await super().__aenter__()
            for node_id in self.node_ids:  # the scheduler's clock is real, and would not see the distance
                self.frontend(node_id).scheduler.writes._clock = time.monotonic
            self._proxies = proxies.pop_all()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        async with self._proxies:
            await super().__aexit__(*exc_info)

    def _proxy_address(self, node_id: int) -> str:
        return self._address(node_id, offset=2)
