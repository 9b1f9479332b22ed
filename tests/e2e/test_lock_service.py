"""The Lock service keeps others out while leaders are killed, whichever node is asked."""

import asyncio
from collections.abc import Sequence
from itertools import cycle

import grpc
import grpc.aio
import pytest
from kvproto.etcd import lock_pb2 as lock
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, leader_of
from tests.waiting import until

pytestmark = pytest.mark.e2e

CONTENDERS = 3
KILLS = 2
TTL_S = 3
"""So long others wait for a holder whose node was killed; and some of them lose their own lease over it."""

_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND)


class Contender:
    """Takes the lock again and again, and raises a counter in two steps: two holders at once would lose one.

    ``raised``: how often it was told that it did; ``in_doubt``: how often it was told nothing.
    """

    def __init__(self, endpoints: Sequence[str], first: int) -> None:
        self.increments = self.unknown = 0
        self._endpoints = cycle([*endpoints[first:], *endpoints[:first]])

    async def contend(self) -> None:
        """At one node until a call fails, then at the next. Ends when it is cancelled."""
        while True:
            async with grpc.aio.insecure_channel(next(self._endpoints)) as channel:
                try:
                    while True:
                        await self._increment(channel)
                except grpc.aio.AioRpcError as error:
                    if error.code() not in _RETRYABLE_CODES:
                        raise

    async def _increment(self, channel: grpc.aio.Channel) -> None:
        lease = await _call(
            channel, "etcdserverpb.Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=TTL_S), rpc.LeaseGrantResponse
        )
        owner = await _call(channel, "v3lockpb.Lock/Lock", lock.LockRequest(name=b"l", lease=lease.ID), lock.LockResponse)
        counter = await _call(channel, "etcdserverpb.KV/Range", rpc.RangeRequest(key=b"count"), rpc.RangeResponse)
        count = int(counter.kvs[0].value) + 1 if counter.kvs else 1
        put = rpc.TxnRequest(
            compare=[rpc.Compare(result=rpc.Compare.GREATER, target=rpc.Compare.CREATE, key=owner.key)],
            success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"count", value=b"%d" % count))],
        )
        self.unknown += 1
        result = await _call(channel, "etcdserverpb.KV/Txn", put, rpc.TxnResponse)
        self.unknown -= 1
        self.increments += result.succeeded  # else the lease has ended meanwhile
        await _call(channel, "v3lockpb.Lock/Unlock", lock.UnlockRequest(key=owner.key), lock.UnlockResponse)


async def _call(channel, path, request, response_class):
    call = channel.unary_unary(f"/{path}", lambda message: message.SerializeToString(), response_class.FromString)
    return await call(request, timeout=WAIT_S)


@pytest.mark.long
def test_a_lock_has_one_holder_whoever_leads(cluster: LocalCluster) -> None:
    async def story() -> None:
        contenders = [Contender(cluster.endpoints, number % 3) for number in range(CONTENDERS)]
        contending = [asyncio.create_task(contender.contend()) for contender in contenders]

        def increments() -> int:
            for task in contending:
                assert not task.done(), task.result()
            return sum(contender.increments for contender in contenders)

        for _ in range(KILLS):
            before = increments()
            await until(lambda before=before: increments() > before + CONTENDERS)
            leader = await asyncio.to_thread(leader_of, cluster)
            cluster.kill(leader)
            before = increments()
            await until(lambda before=before: increments() > before + CONTENDERS)
            await asyncio.to_thread(cluster.restart, leader)
            await asyncio.to_thread(cluster.wait_serving, timeout_s=WAIT_S)
        told = increments()
        for task in contending:
            task.cancel()
        await asyncio.gather(*contending, return_exceptions=True)
        unknown = sum(contender.unknown for contender in contenders)
        async with grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
            counter = await _call(channel, "etcdserverpb.KV/Range", rpc.RangeRequest(key=b"count"), rpc.RangeResponse)
        assert told <= int(counter.kvs[0].value) <= told + unknown

    asyncio.run(story())
