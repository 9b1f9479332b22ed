"""Adapters that give all client libraries the same interface. Keys are numbers, which each adapter formats.

Libraries are imported on first use: most are optional, and aetcd and kvclient register conflicting protobuf modules.
"""

# ruff: noqa: PLC0415

import asyncio
import importlib
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

KEY_FORMAT: Final = b"key-%09d"
_TIMEOUT_S: Final = 5


class AsyncAdapter:
    """Base class of the asyncio adapters. The default methods suit libraries with `put`, `get` and `close` coroutines.

    Attributes:
        max_clients: Maximum number of instances per process.
        fails_over: Whether one client can switch between nodes.
    """

    max_clients = sys.maxsize
    fails_over = True
    _client: Any

    async def connect(self, endpoints: Sequence[str], index: int) -> None:
        """Connect to a cluster. `index` numbers the clients in this process."""
        raise NotImplementedError

    async def put(self, key: int, value: bytes) -> None:
        """Write one key."""
        await self._client.put(KEY_FORMAT % key, value)

    async def get(self, key: int) -> None:
        """Read one key and discard its value."""
        await self._client.get(KEY_FORMAT % key)

    async def put_many(self, keys: range, value: bytes) -> None:
        """Write several keys in the fastest way that the library offers."""
        await asyncio.gather(*(self.put(key, value) for key in keys))

    async def close(self) -> None:
        """Disconnect."""
        await self._client.close()


class _KvClientAdapter(AsyncAdapter):
    async def connect(self, endpoints: Sequence[str], _index: int) -> None:
        from kvclient import AsyncClient

        self._client = AsyncClient(endpoints)


class _AetcdAdapter(AsyncAdapter):
    """aetcd connects to a single endpoint, so successive clients use successive nodes."""

    fails_over = False

    async def connect(self, endpoints: Sequence[str], index: int) -> None:
        import aetcd

        host, _, port = endpoints[index % len(endpoints)].rpartition(":")
        self._client = aetcd.Client(host=host, port=int(port), timeout=_TIMEOUT_S)

    async def put_many(self, keys: range, value: bytes) -> None:
        puts = [self._client.transactions.put(KEY_FORMAT % key, value) for key in keys]
        await self._client.transaction(compare=[], success=puts, failure=[])


class _KazooAdapter(AsyncAdapter):
    """A ZooKeeper client. The first put of a key creates its znode. Reads may be stale."""

    async def connect(self, endpoints: Sequence[str], _index: int) -> None:
        from kazoo import client, exceptions

        self._errors = exceptions
        self._client = client.KazooClient(hosts=",".join(endpoints))
        await asyncio.to_thread(self._client.start, 30)

    async def put(self, key: int, value: bytes) -> None:
        path = f"/key-{key:09d}"
        try:
            await self._wait(self._client.set_async(path, value))
        except self._errors.NoNodeError:
            try:
                await self._wait(self._client.create_async(path, value))
            except self._errors.NodeExistsError:
                await self._wait(self._client.set_async(path, value))

    async def get(self, key: int) -> None:
        with suppress(self._errors.NoNodeError):
            await self._wait(self._client.get_async(f"/key-{key:09d}"))

    async def close(self) -> None:
        await asyncio.to_thread(self._client.stop)
        await asyncio.to_thread(self._client.close)

    async def _wait(self, request: Any) -> None:
        future = asyncio.get_running_loop().create_future()
        request.rawlink(lambda result: _resolve_threadsafe(future, result.exception))
        if error := await future:
            raise error


class _PySyncObjAdapter(AsyncAdapter):
    """An embedded PySyncObj node. It keeps its log in memory, which is the library's default."""

    max_clients = 1

    async def connect(self, endpoints: Sequence[str], _index: int) -> None:
        self._dict, self._node = _start_pysyncobj(endpoints)
        while not (self._node.isReady() and self._node._getLeader()):  # noqa: ASYNC110, SLF001 - no public alternative
            await asyncio.sleep(0.05)

    async def put(self, key: int, value: bytes) -> None:
        future = asyncio.get_running_loop().create_future()
        self._dict.set(key, value, callback=lambda _result, code: _resolve_threadsafe(future, code))
        if code := await future:
            raise RuntimeError(f"PySyncObj error {code}")

    async def get(self, key: int) -> None:
        self._dict.get(key)

    async def close(self) -> None:
        await asyncio.to_thread(self._node.destroy)


def serve_pysyncobj() -> None:
    """Run a PySyncObj node until it is killed. The command-line arguments are its own address, then its peers'."""
    _node = _start_pysyncobj(sys.argv[1:])  # The node stops if it is garbage collected.
    print("ready", flush=True)
    threading.Event().wait()


def _start_pysyncobj(endpoints: Sequence[str]) -> tuple[Any, Any]:
    from pysyncobj import SyncObj
    from pysyncobj.batteries import ReplDict

    replicated_dict = ReplDict()
    return replicated_dict, SyncObj(endpoints[0], list(endpoints[1:]), consumers=[replicated_dict])


def _resolve_threadsafe(future: asyncio.Future[Any], value: object) -> None:
    future.get_loop().call_soon_threadsafe(lambda: None if future.done() else future.set_result(value))


def _connect_kvclient(endpoints: Sequence[str]) -> Any:
    from kvclient import Client

    return Client(endpoints)


def _connect_etcd3(endpoints: Sequence[str]) -> Any:
    # python-etcd3's generated modules load only with protobuf's slow pure-Python runtime. For a fair measurement,
    # substitute aetcd's, which are generated from the same .proto files.
    for name in ("auth_pb2", "kv_pb2", "rpc_pb2", "rpc_pb2_grpc"):
        sys.modules[f"etcd3.etcdrpc.{name}"] = importlib.import_module(f"aetcd.rpc.{name}")
    import etcd3

    host, _, port = endpoints[0].rpartition(":")
    return etcd3.client(host=host, port=int(port), timeout=_TIMEOUT_S)


ASYNC_CLIENTS: Final[dict[str, type[AsyncAdapter]]] = {
    "kvclient": _KvClientAdapter,
    "aetcd": _AetcdAdapter,
    "kazoo": _KazooAdapter,
    "pysyncobj": _PySyncObjAdapter,
}
BLOCKING_CLIENTS: Final[dict[str, Callable[[Sequence[str]], Any]]] = {
    "kvclient-blocking": _connect_kvclient,
    "etcd3": _connect_etcd3,
}
"""Constructors of blocking clients. These need no adapter: both have `put`, `get` and `close`."""
