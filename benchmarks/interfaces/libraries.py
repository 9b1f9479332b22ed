"""Each store's Python library for asyncio: kvclient for kvstore, and aetcd for etcd."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

from kvclient import AsyncClient, Put

from benchmarks.interfaces.jobs import LONG_TTL_S, StoreClient
from benchmarks.load.clients import ASYNC_CLIENTS
from benchmarks.load.workloads import Runner


@asynccontextmanager
async def connect(runner: Runner, node_id: int) -> AsyncIterator[StoreClient]:
    library = runner.cluster.async_library
    client = ASYNC_CLIENTS[library]([runner.cluster.endpoint(node_id)])
    async with AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        await client.get(b"missing")  # both libraries connect on first use
        yield _Kvclient(client, stack) if library == "kvclient" else _Aetcd(client)


class _Kvclient(StoreClient):
    def __init__(self, client: AsyncClient[bytes], stack: AsyncExitStack) -> None:
        self._client = client
        self._stack = stack

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.put(key, value)

    async def get(self, key: bytes) -> bytes:
        kv = await self._client.get(key)
        return kv.value if kv else b""

    async def range(self, start: bytes, end: bytes) -> tuple[int, bytes]:
        values = [kv.value for kv in await self._client.range(start, end)]
        return len(values), values[-1] if values else b""

    async def delete(self, start: bytes, end: bytes) -> int:
        return (await self._client.delete_range(start, end)).deleted

    async def put_all(self, values: Mapping[bytes, bytes]) -> None:
        await self._client.txn().then(*(Put(key, value) for key, value in values.items())).commit()

    async def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        return [kv.value for kv in await self._client.get_many(keys) if kv]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> bool:
        return await self._client.compare_and_swap(key, old, new)

    async def grant(self, ttl_s: int) -> int:
        return (await self._client.grant_lease(ttl_s)).lease_id

    async def renew(self, lease: int) -> int:
        return await self._client.renew_lease(lease)

    async def revoke(self, lease: int) -> None:
        await self._client.revoke_lease(lease)

    def lock(self, name: bytes, _lease: int) -> AbstractAsyncContextManager[object]:
        return self._client.lock(name, LONG_TTL_S)

    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        events = await self._stack.enter_async_context(self._client.watch(key))
        return (event.value or b"" async for event in events)


class _Aetcd(StoreClient):
    def __init__(self, client: Any) -> None:
        self._client = client

    async def put(self, key: bytes, value: bytes) -> None:
        await self._client.put(key, value)

    async def get(self, key: bytes) -> bytes:
        kv = await self._client.get(key)
        return kv.value if kv else b""

    async def range(self, start: bytes, end: bytes) -> tuple[int, bytes]:
        values = [kv.value for kv in await self._client.get_range(start, end)]
        return len(values), values[-1] if values else b""

    async def delete(self, start: bytes, end: bytes) -> int:
        return int((await self._client.delete_range(start, end)).deleted)

    async def put_all(self, values: Mapping[bytes, bytes]) -> None:
        puts = [self._client.transactions.put(key, value) for key, value in values.items()]
        await self._client.transaction([], puts, [])

    async def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        _, responses = await self._client.transaction([], [self._client.transactions.get(key) for key in keys], [])
        return [value for response in responses for value, _ in response]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> bool:
        return bool(await self._client.replace(key, old, new))

    async def grant(self, ttl_s: int) -> int:
        return int((await self._client.lease(ttl_s)).id)

    async def renew(self, lease: int) -> int:
        return int((await self._client.refresh_lease(lease)).TTL)

    async def revoke(self, lease: int) -> None:
        await self._client.revoke_lease(lease)

    def lock(self, name: bytes, _lease: int) -> AbstractAsyncContextManager[object]:
        lock: AbstractAsyncContextManager[object] = self._client.lock(name, LONG_TTL_S)
        return lock

    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        events = await self._client.watch(key)
        return (event.kv.value async for event in events)
