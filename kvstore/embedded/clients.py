"""The clients that `kvstore.open` and `kvstore.open_async` return.

They are ordinary `kvclient` clients with three additions. They keep the embedded node running until they are closed or
garbage-collected, they check that each new connection leads to the right node, and they answer gets locally where
possible (see `local_reads`).
"""

import asyncio
import weakref
from typing import Any

from kvclient import AsyncClient, Client
from kvclient.shared.process import is_background_thread

from kvstore.embedded.local_reads import EmbeddedReads
from kvstore.embedded.node import EmbeddedNode


class EmbeddedClient(Client):
    """The result of `kvstore.open`."""

    def __init__(self, node: EmbeddedNode, options: dict[str, Any]) -> None:
        super().__init__(node.endpoint, **options)
        self._node = node
        self._inner._context.check_connection = node.check_connection  # noqa: SLF001
        self._inner._context.check_process = node.check_user  # noqa: SLF001
        self._reads = _read_locally(self._inner, node, is_async=False)
        # A namespace, watch or lease may still be in use after this client object has been garbage-collected. Each of
        # them holds a reference to the client's dispatcher. So tie the release of the node to the garbage collection of
        # the dispatcher, not of the client.
        weakref.finalize(self._dispatcher, node.release).atexit = False

    def close(self) -> None:
        """Close the client. If it was the last user of the node, wait until the node has stopped."""
        self._reads.close()
        try:
            super().close()
        finally:
            # The garbage collector may run a finalizer that calls `close` on one of the client library's background
            # threads. Such a thread must not block, so release the node without waiting for it to stop.
            if is_background_thread():
                self._node.release()
            else:
                self._node.close()


class EmbeddedAsyncClient(AsyncClient):
    """The result of `kvstore.open_async`."""

    def __init__(self, node: EmbeddedNode, options: dict[str, Any]) -> None:
        super().__init__(node.endpoint, **options)
        self._node = node
        self._context.check_connection = node.check_connection
        self._context.check_process = node.check_user
        self._reads = _read_locally(self, node, is_async=True)
        # A watch or lease may still be in use after this client object has been garbage-collected. Each of them holds a
        # reference to `_connections`. So tie the release of the node to the garbage collection of `_connections`, not
        # of the client.
        weakref.finalize(self._connections, node.release).atexit = False

    async def close(self) -> None:
        """Close the client. If it was the last user of the node, wait until the node has stopped."""
        self._reads.close()
        try:
            await super().close()
        finally:
            self._node.release()
        await asyncio.to_thread(self._node.close)


def _read_locally(client: AsyncClient[Any], node: EmbeddedNode, *, is_async: bool) -> EmbeddedReads:
    """Create the local reader, and attach it to `client` unless the client logs in with a user name."""
    reads = EmbeddedReads(node, is_async=is_async)
    if not client._context.credentials.user:  # noqa: SLF001  # only the node can verify a password
        client._local_reads = reads  # noqa: SLF001
    return reads
