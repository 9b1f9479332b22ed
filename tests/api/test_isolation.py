"""What requests that are small, but cause much work, count towards their caller's write window and memory."""

import asyncio

import pytest
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest

from kvstore.api import Context
from kvstore.api.batch import BatchService
from kvstore.api.concurrency import WaitQueues
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.pacing import ReadPacer
from kvstore.callers import write_units
from kvstore.state.resumable import BYTES_PER_WORK_UNIT
from tests.callers.helpers import Node
from tests.state.helpers import delete, get, put, txn

MB = 1 << 20


@pytest.mark.parametrize(
    ("request_", "megabytes"),
    [
        (put(b"large"), 0),
        (put(b"large", prev_kv=True), 1),
        (delete(b"large", prev_kv=True), 1),
        (txn(success=[put(b"a")], failure=[get(b"large")] * 3), 3),
        (txn(success=[put(b"a"), get(b"l", b"m")]), 1),
        (txn(success=[put(b"a"), *[get(b"large")] * 15]), 15),
    ],
)
async def test_values_that_a_write_reads_count_towards_the_window(request_, megabytes, replica):
    kv = BatchService(replica)
    await kv.put(put(b"large", bytes(MB)), Context())

    units = await kv.reject_if_too_expensive(request_, Context())

    assert units // write_units(0, MB) == megabytes
    assert kv.handlers()["/etcdserverpb.KV/Txn"].accepts(request_) == (megabytes == 0)


async def test_large_reads_queue_under_a_low_memory_limit():
    node, pacer = Node(memory_max=28 * MB), ReadPacer()
    account = node.connect("reader")

    def read():
        for _ in range(4):
            yield MB // BYTES_PER_WORK_UNIT

    await asyncio.gather(*[account.spawn(pacer.run(read, account)) for _ in range(20)])

    assert not node.cut_off


async def test_lock_waiter_holds_the_copies_of_its_name(replica):
    account, leases = Node().connect("waiter"), LeaseService(replica)
    queues = WaitQueues(replica, KvService(replica), leases, watches=None)
    lease = (await leases.grant(LeaseGrantRequest(TTL=60), Context())).ID
    replica.lose_quorum()

    waiter = asyncio.create_task(queues.wait(bytes(MB // 4), lease, b"", Context(account=account)))
    await asyncio.sleep(0)
    assert account.held_bytes > 2 * MB
    replica.regain_quorum()
    await waiter

    assert account.held_bytes == 0
