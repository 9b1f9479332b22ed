"""etcd's Lock service provides mutual exclusion across nodes while leaders are killed."""

import asyncio
from collections.abc import Sequence
from itertools import cycle

import grpc
import grpc.aio
import pytest
from kvproto.etcd import lock_pb2 as lock
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import call_rpc
from tests.waiting import WAIT_S, until

pytestmark = pytest.mark.e2e

CONTENDERS = 3
KILLS = 2
TTL_S = 3  # the lease's TTL; expiry frees a lock whose holder failed to unlock it
_RETRYABLE_CODES = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND)


class Contender:
    """Increments a counter by read-then-write under the lock, so that two simultaneous holders would lose an update.

    `increments` counts acknowledged increments, and `unknown` those with an unknown outcome.
    """

    def __init__(self, endpoints: Sequence[str], first_endpoint: int) -> None:
        self.increments = self.unknown = 0
        self._endpoints = cycle([*endpoints[first_endpoint:], *endpoints[:first_endpoint]])

    async def contend(self) -> None:
        """Increment until cancelled, moving to the next node after each error."""
        while True:
            async with grpc.aio.insecure_channel(next(self._endpoints)) as channel:
                try:
                    while True:
                        await self._increment(channel)
                except grpc.aio.AioRpcError as error:
                    if error.code() not in _RETRYABLE_CODES:
                        raise

    async def _increment(self, channel: grpc.aio.Channel) -> None:
        acquire = channel.unary_unary("/v3lockpb.Lock/Lock", None, lock.LockResponse.FromString)
        release = channel.unary_unary("/v3lockpb.Lock/Unlock")
        lease = await call_rpc(channel, "Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=TTL_S))
        owner = await acquire(lock.LockRequest(name=b"l", lease=lease.ID).SerializeToString(), timeout=WAIT_S)
        counter = await call_rpc(channel, "KV/Range", rpc.RangeRequest(key=b"count"))
        count = int(counter.kvs[0].value) + 1 if counter.kvs else 1
        put = rpc.TxnRequest(
            # The lock is still held if its key exists, that is, has a create revision greater than 0.
            compare=[rpc.Compare(result=rpc.Compare.GREATER, target=rpc.Compare.CREATE, key=owner.key)],
            success=[rpc.RequestOp(request_put=rpc.PutRequest(key=b"count", value=b"%d" % count))],
        )
        self.unknown += 1
        result = await call_rpc(channel, "KV/Txn", put)
        self.unknown -= 1
        self.increments += result.succeeded  # false if the lease has expired
        await release(lock.UnlockRequest(key=owner.key).SerializeToString(), timeout=WAIT_S)


@pytest.mark.release("kills")
async def test_lock_service_is_exclusive_across_leader_kills(cluster: LocalCluster) -> None:
    contenders = [Contender(cluster.endpoints, number % 3) for number in range(CONTENDERS)]
    tasks = [asyncio.create_task(contender.contend()) for contender in contenders]

    def count_increments() -> int:
        for task in tasks:
            assert not task.done(), task.result()
        return sum(contender.increments for contender in contenders)

    async def wait_for_progress() -> None:
        target = count_increments() + CONTENDERS
        await until(lambda: count_increments() > target)

    for _ in range(KILLS):
        await wait_for_progress()
        leader = await asyncio.to_thread(cluster.wait_settled)
        cluster.kill(leader)
        await wait_for_progress()
        await asyncio.to_thread(cluster.restart, leader)
        await asyncio.to_thread(cluster.wait_settled)
    acknowledged = count_increments()
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    unknown = sum(contender.unknown for contender in contenders)
    async with grpc.aio.insecure_channel(cluster.endpoints[0]) as channel:
        counter = await call_rpc(channel, "KV/Range", rpc.RangeRequest(key=b"count"))
    assert acknowledged <= int(counter.kvs[0].value) <= acknowledged + unknown
