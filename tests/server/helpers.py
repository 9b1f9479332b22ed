"""Set-up for tests that run one `Server` on the test's own event loop."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvclient import AsyncClient

from kvstore.net.ports import PORTS_PER_NODE
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.server import Server
from tests.waiting import WAIT_S


def node_config(data_dir: Path, base_port: int, *, members: int = 1, **settings: Any) -> ServerConfig:
    """Configure node 1 of a new cluster, with short timeouts. It serves clients on `base_port`."""
    # Each node's peer port is one above its client port.
    peers = ",".join(f"{i + 1}=127.0.0.1:{base_port + PORTS_PER_NODE * i + 1}" for i in range(members))
    quiet = {"warning_apply_duration": "0", "warning_unary_request_duration": "0"}
    return ServerConfig.build(
        id=1, peers=peers, data_dir=str(data_dir), heartbeat_ms=20, election_timeout_ms=100, **quiet | settings
    )


@asynccontextmanager
async def running_server(config: ServerConfig) -> AsyncIterator[tuple[Server, AsyncClient]]:
    """Yield a started server and a client of it, and stop the server gracefully afterwards."""
    server = Server(config)
    try:
        await server.start()
        async with AsyncClient(str(config.listen_client), timeout=WAIT_S) as client:
            yield server, client
    finally:
        await server.stop()
