"""Clients that keep an embedded node running until they are closed or garbage collected."""

import asyncio
import weakref
from typing import Any

from kvclient import AsyncClient, Client

from kvstore.embedded.node import EmbeddedNode


class EmbeddedClient(Client):
    """The result of `kvstore.open`."""

    def __init__(self, node: EmbeddedNode, options: dict[str, Any]) -> None:
        super().__init__(node.endpoint, **options)
        self._node = node
        self._inner._context.check_connection = node.check_connection  # noqa: SLF001
        # Namespaces, watches and leases refer to the dispatcher, not to the client.
        weakref.finalize(self._dispatcher, node.release).atexit = False

    def close(self) -> None:
        """Close the client. If it was the last user of the node, wait until the node has stopped."""
        try:
            super().close()
        finally:
            self._node.close()


class EmbeddedAsyncClient(AsyncClient):
    """The result of `kvstore.open_async`."""

    def __init__(self, node: EmbeddedNode, options: dict[str, Any]) -> None:
        super().__init__(node.endpoint, **options)
        self._node = node
        self._context.check_connection = node.check_connection
        # Watches and leases refer to the connections, not to the client.
        weakref.finalize(self._connections, node.release).atexit = False

    async def close(self) -> None:
        """Close the client. If it was the last user of the node, wait until the node has stopped."""
        try:
            await super().close()
        finally:
            self._node.release()
        await asyncio.to_thread(self._node.close)
