"""The KV service: proposals, linearizable reads, validation and timeouts."""

import asyncio
from unittest.mock import patch

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CompactionRequest, Compare, KeyValue, ResponseHeader
from kvproto.status import Code

from kvstore.api import Context
from kvstore.api.backend import NodeLimits
from kvstore.api.kv import KvService
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX
from tests.api.fake_replica import REQUIRE_LEADER, FakeReplica, header, kv_handler
from tests.api.helpers import api_error
from tests.state.helpers import compact, delete, get, put, txn

FUTURE_REVISION = "etcdserver: mvcc: required revision is a future revision"


async def test_put_then_range(replica):
    kv = KvService.create(replica)

    put_response = await kv.put(put(b"a", b"1"), Context())
    range_response = await kv.range(get(b"a"), Context())

    assert replica.proposed == [Entry(put=put(b"a", b"1"))]
    assert put_response.header == header(revision=2)
    assert range_response.header == header(revision=2)
    assert range_response.count == 1
    assert list(range_response.kvs) == [KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=2, version=1)]


async def test_delete_range_returns_count(replica):
    kv = KvService.create(replica)
    await kv.put(put(b"a"), Context())
    await kv.put(put(b"b"), Context())

    deleted = await kv.delete_range(delete(b"a", b"\0"), Context())

    assert replica.proposed[-1] == Entry(delete_range=delete(b"a", b"\0"))
    assert (deleted.header, deleted.deleted) == (header(revision=4), 2)


async def test_physical_compaction_deletes_old_rows(replica):
    """`collect_garbage` returns whether compacted rows remain to be deleted."""
    kv = KvService.create(replica)
    for value in range(5):
        await kv.put(put(b"a", b"%d" % value), Context())

    assert (await kv.compact(compact(3), Context())).header == header(revision=6)
    assert replica.store.collect_garbage(rows_max=1), "nothing was deleted yet"
    physical = CompactionRequest(revision=6, physical=True)
    assert (await kv.compact(physical, Context())).header == header(revision=6)
    assert not replica.store.collect_garbage(rows_max=1)
    assert replica.proposed[-1] == Entry(compaction=physical)


async def test_physical_compaction_sleeps_while_a_read_needs_the_old_rows(replica):
    kv, store = KvService.create(replica), replica.store
    for _ in range(3):
        await kv.put(put(b"a"), Context())

    with store.pin(2), patch.object(store, "collect_garbage", wraps=store.collect_garbage) as collect:
        compaction = asyncio.create_task(kv.compact(CompactionRequest(revision=4, physical=True), Context()))
        await asyncio.sleep(0.1)
        assert not compaction.done()
    assert collect.call_count < 20

    await compaction
    assert not store.collect_garbage(rows_max=1)


async def test_compaction_of_future_revision_is_rejected():
    assert await api_error(KvService.create(FakeReplica()).compact(compact(2), Context())) == (
        Code.OUT_OF_RANGE,
        FUTURE_REVISION,
    )


async def test_nested_txn_headers_carry_only_a_revision():
    kv = KvService.create(FakeReplica())

    response = await kv.txn(txn(success=[put(b"a", b"1"), get(b"a")]), Context())

    assert response.header == header(revision=2)
    assert response.succeeded
    nested_put, nested_range = response.responses
    assert nested_put.response_put.header == ResponseHeader(revision=2)
    assert nested_range.response_range.header.revision == 2
    assert nested_range.response_range.kvs[0].value == b"1"


async def test_linearizable_read_sees_writes_applied_while_it_waits(replica):
    replica.lose_quorum()
    task = asyncio.create_task(KvService.create(replica).range(get(b"a"), Context()))
    await replica.has_blocked_calls.wait()
    replica.apply(Entry(put=put(b"a", b"new")))
    replica.regain_quorum()

    response = await task

    assert response.kvs[0].value == b"new"
    assert (replica.read_index_requests, replica.proposed) == (1, [])


async def test_serializable_read_needs_no_leader(replica):
    replica.has_leader = False
    replica.lose_quorum()

    response = await KvService.create(replica).range(get(b"a", serializable=True), Context())

    assert response.header == header(revision=1)
    assert replica.read_index_requests == 0


@pytest.mark.parametrize(
    ("request_", "read_index_requests"),
    [
        (txn(success=[get(b"a")]), 1),
        (txn(success=[get(b"a", serializable=True)], failure=[get(b"b")]), 1),
        (txn(success=[get(b"a", serializable=True)], failure=[get(b"b", serializable=True)]), 0),
        (txn(success=[txn(success=[get(b"a")]), get(b"b", serializable=True)]), 1),
        (txn(success=[txn(failure=[get(b"a", serializable=True)])]), 0),
        (txn(compare=[Compare(key=b"a", target=Compare.VERSION)]), 1),
        (txn(), 1),
    ],
)
async def test_read_only_txn_is_not_proposed(request_, read_index_requests, replica):
    response = await KvService.create(replica).txn(request_, Context())

    assert response.header == header(revision=1)
    assert replica.proposed == []
    assert replica.read_index_requests == read_index_requests


async def test_txn_with_unused_write_branch_is_proposed(replica):
    request = txn(compare=[Compare(key=b"a", version=1)], success=[put(b"a")], failure=[get(b"a")])

    response = await KvService.create(replica).txn(request, Context())

    assert (response.header, response.succeeded) == (header(revision=1), False)
    assert replica.proposed == [Entry(txn=request)]
    assert replica.read_index_requests == 0


@pytest.mark.parametrize(
    ("method", "request_", "text"),
    [
        ("range", get(b""), "etcdserver: key is not provided"),
        ("put", put(b"", b"1"), "etcdserver: key is not provided"),
        ("put", put(b"a", b"1", ignore_value=True), "etcdserver: value is provided"),
        ("put", put(b"a", b"x" * REQUEST_BYTES_MAX), "etcdserver: request is too large"),
        ("delete_range", delete(b""), "etcdserver: key is not provided"),
        ("delete_range", delete(b"a" * REQUEST_BYTES_MAX), "etcdserver: request is too large"),
        ("txn", txn(success=[put(b"a"), put(b"a")]), "etcdserver: duplicate key given in txn request"),
        ("txn", txn(success=[get(b"a")] * 129), "etcdserver: too many operations in txn request"),
        ("txn", txn(success=[put(b"a", b"x" * REQUEST_BYTES_MAX)]), "etcdserver: request is too large"),
    ],
)
async def test_invalid_request_is_rejected_before_proposing(method, request_, text, replica):
    assert await api_error(getattr(KvService.create(replica), method)(request_, Context())) == (
        Code.INVALID_ARGUMENT,
        text,
    )

    assert replica.proposed == []
    assert replica.read_index_requests == 0


async def test_request_at_size_limit_is_accepted():
    overhead = put(b"a", b"x" * REQUEST_BYTES_MAX).ByteSize() - REQUEST_BYTES_MAX
    request = put(b"a", b"x" * (REQUEST_BYTES_MAX - overhead))
    assert request.ByteSize() == REQUEST_BYTES_MAX

    response = await KvService.create(FakeReplica()).put(request, Context())

    assert response.header == header(revision=2)


@pytest.mark.parametrize(
    ("method", "request_", "code", "text"),
    [
        ("put", put(b"a", lease=5), Code.NOT_FOUND, "etcdserver: requested lease not found"),
        ("put", put(b"a", ignore_value=True), Code.INVALID_ARGUMENT, "etcdserver: key not found"),
        ("range", get(b"a", revision=9), Code.OUT_OF_RANGE, FUTURE_REVISION),
        ("txn", txn(success=[get(b"a", revision=9)]), Code.OUT_OF_RANGE, FUTURE_REVISION),
    ],
)
async def test_state_machine_rejection_keeps_code_and_message(method, request_, code, text):
    assert await api_error(getattr(KvService.create(FakeReplica()), method)(request_, Context())) == (code, text)


SAMPLE_CALLS = [("range", get(b"a")), ("put", put(b"a")), ("delete_range", delete(b"a")), ("txn", txn())]


@pytest.mark.parametrize(("method", "request_"), SAMPLE_CALLS)
async def test_require_leader_fails_without_leader(method, request_, replica):
    replica.has_leader = False

    assert await api_error(kv_handler(replica, method)(request_, REQUIRE_LEADER)) == (
        Code.UNAVAILABLE,
        "etcdserver: no leader",
    )

    assert replica.proposed == []
    assert replica.read_index_requests == 0


@pytest.mark.parametrize(("method", "request_"), SAMPLE_CALLS)
async def test_require_leader_succeeds_with_leader(method, request_):
    await kv_handler(FakeReplica(), method)(request_, REQUIRE_LEADER)


@pytest.mark.parametrize("metadata", [(), (("hasleader", "false"),), (("hasleader", "no"), ("hasleader", "true"))])
def test_only_the_first_value_of_hasleader_counts(metadata):
    assert not Context(metadata=metadata).requires_leader


@pytest.mark.parametrize(("method", "request_"), [*SAMPLE_CALLS, ("txn", txn(success=[put(b"a")]))])
@pytest.mark.parametrize(("server_timeout_s", "client_timeout_s"), [(0.01, 3600), (3600, 0.01)])
async def test_request_ends_at_shorter_timeout(method, request_, server_timeout_s, client_timeout_s, replica):
    replica.lose_quorum()
    call = getattr(KvService.create(replica, request_timeout_s=server_timeout_s), method)(
        request_, Context(timeout_s=client_timeout_s)
    )

    assert await api_error(call) == (Code.UNAVAILABLE, "etcdserver: request timed out")
    assert replica.blocked_calls == 0


async def test_raised_transaction_limit_travels_in_the_log_entry():
    replica, request = FakeReplica(), txn(success=[put(b"%d" % number) for number in range(200)])
    replica.limits = NodeLimits(txn_operations_max=200)
    assert (await KvService.create(replica).txn(request, Context())).succeeded
