"""etcd's gRPC API, through the load generator's minimal client."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from kvproto.etcd import lock_pb2
from kvproto.etcd import rpc_pb2 as rpc

from benchmarks.interfaces.jobs import StoreClient
from benchmarks.load.channel import Channel
from benchmarks.load.workloads import Runner, check


@asynccontextmanager
async def connect(runner: Runner, node_id: int) -> AsyncIterator[StoreClient]:
    yield _GrpcClient(await runner.connect(node_id))


class _GrpcClient(StoreClient):
    def __init__(self, channel: Channel) -> None:
        self._call = channel.call

    async def put(self, key: bytes, value: bytes) -> None:
        await self._call("KV/Put", rpc.PutRequest(key=key, value=value))

    async def get(self, key: bytes) -> bytes:
        _, value = await self.range(key, b"")
        return value

    async def range(self, start: bytes, end: bytes) -> tuple[int, bytes]:
        kvs = rpc.RangeResponse.FromString(await self._call("KV/Range", rpc.RangeRequest(key=start, range_end=end))).kvs
        return len(kvs), kvs[-1].value if kvs else b""

    async def delete(self, start: bytes, end: bytes) -> int:
        request = rpc.DeleteRangeRequest(key=start, range_end=end)
        return rpc.DeleteRangeResponse.FromString(await self._call("KV/DeleteRange", request)).deleted

    async def put_all(self, values: Mapping[bytes, bytes]) -> None:
        request = rpc.TxnRequest()
        for key, value in values.items():
            put = request.success.add().request_put
            put.key, put.value = key, value
        check(len((await self._txn(request)).responses) == len(values), "a transaction of puts")

    async def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        request = rpc.TxnRequest()
        for key in keys:
            request.success.add().request_range.key = key
        return [kv.value for response in (await self._txn(request)).responses for kv in response.response_range.kvs]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> bool:
        request = rpc.TxnRequest()
        request.compare.add(key=key, target=rpc.Compare.VALUE, value=old)
        request.success.add(request_put=rpc.PutRequest(key=key, value=new))
        return (await self._txn(request)).succeeded

    async def _txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        return rpc.TxnResponse.FromString(await self._call("KV/Txn", request))

    async def grant(self, ttl_s: int) -> int:
        response = await self._call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl_s))
        return rpc.LeaseGrantResponse.FromString(response).ID

    async def renew(self, lease: int) -> int:
        response = await self._call("Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease))
        return rpc.LeaseKeepAliveResponse.FromString(response).TTL

    async def revoke(self, lease: int) -> None:
        await self._call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))

    @asynccontextmanager
    async def lock(self, name: bytes, lease: int) -> AsyncIterator[None]:
        response = await self._call("v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=name, lease=lease))
        yield
        await self._call(
            "v3lockpb.Lock/Unlock", lock_pb2.UnlockRequest(key=lock_pb2.LockResponse.FromString(response).key)
        )

    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        responses: asyncio.Queue[bytes] = asyncio.Queue()
        request = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key))
        self._call("Watch/Watch", request, on_message=responses.put_nowait)
        check(rpc.WatchResponse.FromString(await responses.get()).created, "a watch")

        async def values() -> AsyncIterator[bytes]:
            while True:
                for event in rpc.WatchResponse.FromString(await responses.get()).events:
                    yield event.kv.value

        return values()
