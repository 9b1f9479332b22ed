"""What requests that are small, but cause much work, count towards their caller's write window and memory."""

import asyncio
from unittest.mock import patch

import pytest
from kvproto.etcd.rpc_pb2 import Compare, LeaseGrantRequest, LeaseLeasesRequest

from kvstore.api import Context
from kvstore.api.concurrency import WaitQueues
from kvstore.api.kv import KvService
from kvstore.api.lease import LeaseService
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.session import SessionService
from kvstore.callers import WINDOW_UNITS, write_units
from kvstore.state.leases import PAGE_LEASES
from kvstore.state.resumable import BYTES_PER_WORK_UNIT
from tests.api.helpers import RecordedRequest
from tests.api.session.client import SessionClient
from tests.callers.helpers import Node
from tests.state.helpers import delete, entry, get, put, txn
from tests.waiting import until

MB = 1 << 20
LARGE_UNITS = 100  # too many for a caller's reserve


async def window_units(replica, request) -> int:
    """Make a write, and return what it has counted towards the window."""
    context = Context(account=Node().connect("user"))
    with patch.object(context.account.scheduler.writes, "leave") as leave:
        await KvService.create(replica).writes.write([RecordedRequest(request, context)], context)
    return leave.call_args.args[0].units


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
    kv = KvService.create(replica)
    await kv.put(put(b"large", bytes(MB)), Context())

    units = await window_units(replica, request_)

    assert units // write_units(0, MB) == megabytes


async def test_write_whose_dry_run_is_rejected_still_counts_its_reads(replica):
    """It may succeed when it is applied: here, once its lease has been granted."""
    replica.apply(entry(put(b"q/1", bytes(1_400_000))))
    request = txn(success=[put(b"k", lease=7), *[get(b"q/", b"q0")] * 10])
    assert await window_units(replica, request) > write_units(0, 10 * 1_400_000)


async def test_transaction_counts_towards_the_window_in_proportion_to_its_work(replica):
    replica.apply_all([entry(put(b"k%04d" % n)) for n in range(4000)])

    async def units(**parts) -> int:
        return await window_units(replica, txn(**parts))

    few, many = [
        await units(compare=[Compare(key=b"k", range_end=end, result="GREATER")], success=[put(b"a")])
        for end in (b"k0200", b"k4000")
    ]
    assert 10 * few < WINDOW_UNITS < many
    assert await units(success=[txn(success=[put(b"%d.%d" % (i, j)) for j in range(20)]) for i in range(100)]) > 2000
    assert replica.read_index_requests == 0


SCANS = [get(b"k", b"l", limit=1, sort_target="MOD")] * 8


@pytest.mark.slow
@pytest.mark.parametrize(
    "request_",
    [
        txn(success=[put(b"a", lease=7), *SCANS]),
        txn(success=[put(b"a", b"", ignore_value=True), txn(success=SCANS)]),
        txn(success=[put(b"a"), get(b"a", revision=10_000), *SCANS]),
        txn(compare=[Compare(key=b"a", result="GREATER")], success=SCANS, failure=[put(b"a")]),
    ],
    ids=["missing lease", "missing key", "future revision", "other branch"],
)
async def test_transaction_counts_the_scans_that_earlier_writes_could_lead_it_to(request_, replica):
    replica.apply_all([entry(put(b"k%04d" % n)) for n in range(4000)])

    assert await window_units(replica, request_) > WINDOW_UNITS


async def test_large_reads_queue_under_a_low_memory_limit():
    node, pacer = Node(memory_max=28 * MB), ReadPacer()
    account = node.connect("reader")

    def read():
        for _ in range(4):
            yield MB // BYTES_PER_WORK_UNIT
            assert account.held_bytes < 14 * MB

    await asyncio.gather(*[account.spawn(pacer.run(read, account)) for _ in range(20)])

    assert not node.cut_off


async def test_lock_waiter_holds_the_copies_of_its_name(replica):
    account, leases = Node().connect("waiter"), LeaseService(replica, WritePath(replica))
    queues = WaitQueues(replica, KvService.create(replica), leases, watches=None)
    lease = (await leases.grant(LeaseGrantRequest(TTL=60), Context())).ID
    replica.lose_quorum()

    waiter = asyncio.create_task(queues.wait(bytes(MB // 4), lease, b"", Context(account=account)))
    await asyncio.sleep(0)
    assert account.held_bytes > 2 * MB
    replica.regain_quorum()
    await waiter

    assert account.held_bytes == 0


async def test_expensive_writes_enter_the_log_one_at_a_time_even_as_retries_of_a_client_that_has_left(replica):
    replica.apply_all([entry(put(b"k%d" % n)) for n in range(2000)])
    node, submitted = Node(), []
    account, window = node.connect("user"), node.scheduler.writes

    async def submit_without_applying(_session, entries) -> None:
        submitted.extend(entries)

    replica.submit_writes = submit_without_applying
    client = SessionClient(SessionService.create(replica).stream, context=Context(account=account))
    await client.open()
    scan = txn(compare=[Compare(key=b"k", range_end=b"l", result="GREATER")] * 8, success=[put(b"a")])
    client.send(*(client.entry(n, txn=scan) for n in range(1, 50)), first_new_sequence=50)
    await until(lambda: submitted)
    await until(lambda: window.has_waiting)
    replica.lose_quorum()
    await client.close()

    assert len(submitted) == 1
    assert window.try_enter(node.connect("user"), LARGE_UNITS) is None
    assert window.try_enter(node.connect("other"), 1)
    replica.regain_quorum()
    await until(lambda: window.try_enter(account, LARGE_UNITS))


async def test_cancelled_write_keeps_its_place_in_the_window(replica):
    node = Node()
    account, window = node.connect("user"), node.scheduler.writes
    replica.lose_quorum()
    replica.limits = replica.limits._replace(request_bytes_max=4 * MB)
    call = account.spawn(KvService.create(replica).put(put(b"a", bytes(2 * MB)), Context(account=account)))
    await replica.has_blocked_calls.wait()
    call.cancel()
    await asyncio.wait([call])

    assert window.try_enter(account, LARGE_UNITS) is None
    replica.regain_quorum()
    await until(lambda: window.try_enter(account, LARGE_UNITS))


async def test_leases_are_listed_by_expiry_across_pages(replica):
    ttls = {lease_id or -9999: 10 + lease_id * 7919 % 100 for lease_id in range(-PAGE_LEASES, PAGE_LEASES + 5)}
    replica.apply_all([entry(LeaseGrantRequest(ID=lease_id, TTL=ttl)) for lease_id, ttl in ttls.items()])

    response = await LeaseService(replica, WritePath(replica)).leases(LeaseLeasesRequest(), Context())

    assert [lease.ID for lease in response.leases] == sorted(ttls, key=lambda lease_id: (ttls[lease_id], lease_id))
