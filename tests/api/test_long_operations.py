"""The services while a long apply or many long reads are in progress."""

import asyncio

from kvproto.etcd.rpc_pb2 import HashRequest, LeaseKeepAliveRequest

from kvstore.api import Context
from kvstore.api.base import Deadlines
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.maintenance import MaintenanceService
from kvstore.state.work import finish
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import batch, entry, get, put, txn


def test_stalled_renewal_does_not_block_other_leases_on_its_stream():
    revoked = asyncio.Event()

    class Revoking(FakeReplica):
        async def keep_alive(self, lease_ids):
            if 1 in lease_ids:
                await revoked.wait()
            return await super().keep_alive(lease_ids)

    async def requests():
        for lease_id in (1, 2):
            yield LeaseKeepAliveRequest(ID=lease_id)

    async def scenario():
        responses = LeaseService(Revoking()).keep_alive(requests(), Context())
        assert (await anext(responses)).ID == 2
        revoked.set()
        assert [response.ID async for response in responses] == [1]

    asyncio.run(scenario())


def test_concurrent_reads_share_one_budget_per_iteration():
    async def scenario():
        replica = FakeReplica()
        replica.apply_all([entry(put(b"k%d" % n)) for n in range(900)])
        kv, request = KvService(replica), get(b"k", b"l", serializable=True)
        reads = [asyncio.create_task(kv.range(request, Context())) for _ in range(20)]
        reads += [asyncio.create_task(kv.txn(txn(success=[request]), Context())) for _ in range(20)]
        iterations = 0
        while not all(read.done() for read in reads):
            await asyncio.sleep(0)
            iterations += 1
        await asyncio.gather(*reads)
        assert iterations >= 10

    asyncio.run(scenario())


def test_small_reads_are_not_paced():
    async def scenario():
        kv, request = KvService(FakeReplica()), get(b"k", b"l", serializable=True)
        reads = [asyncio.create_task(kv.range(request, Context())) for _ in range(200)]
        await asyncio.sleep(0)
        assert [read.result().count for read in reads] == [0] * 200

    asyncio.run(scenario())


def test_hash_waits_for_the_end_of_a_slot():
    async def scenario():
        replica = FakeReplica()
        store = replica.store
        store.begin()
        work = store.apply_in_steps(store.applied_end, batch(entry(put(b"a")), entry(put(b"b"))))
        while store.revision < 2:
            next(work)
        hashing = asyncio.create_task(MaintenanceService(replica).hash(HashRequest(), Context()))
        await asyncio.sleep(0)
        finish(work)
        assert (await hashing).header.revision == 3

    asyncio.run(scenario())


def test_server_timeout_is_extended_during_a_long_apply():
    limits = Deadlines(is_busy=lambda: True)
    assert asyncio.run(limits.wait(asyncio.sleep(0.1, "done"), 0.01, busy_s=60)) == "done"
