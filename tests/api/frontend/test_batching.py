"""Batching of unary calls that arrive in one socket read.

An *entry* is one proposed command, possibly a batch of puts. A log position can hold several entries.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest
from kvproto.command_pb2 import PublishMember
from kvproto.etcd.lock_pb2 import LockRequest
from kvproto.etcd.rpc_pb2 import AlarmRequest, PutResponse, RangeResponse
from kvproto.status import Code
from kvsim.actions import expand_put_batches

from kvstore.api import ApiError, Context
from kvstore.api.frontend.unary import BATCH_CALLS_MAX
from kvstore.callers import Scheduler
from tests.api.fake_replica import CLUSTER_ID, FakeReplica, etcd_methods
from tests.api.frontend import helpers
from tests.api.frontend.helpers import Server, connect
from tests.net.http2.helpers import REQUEST_HEADERS, ClientServerPair
from tests.state.helpers import delete, entry, get, grant, put, revoke, txn
from tests.waiting import until

RANGE_HEADERS = tuple((name, value.replace("Put", "Range")) for name, value in REQUEST_HEADERS)


def serve(**options):
    """Start a server whose scheduler's clock stands still, so that no slice ends in the middle of a batch."""
    return helpers.serve(scheduler=Scheduler(clock=lambda: 0.0), **options)


class Client(ClientServerPair):
    """An HTTP/2 client that sends all queued calls in one write."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self._reader, self._writer = reader, writer

    def send(self) -> None:
        self._writer.write(self.client.data_to_send())

    def cancel(self, call: int) -> None:
        """Queue the cancellation of a call, which is identified by its HTTP/2 stream id."""
        self.client.reset_stream(call)

    async def statuses(self, *calls: int) -> list[Code]:
        """Send the queued calls, and wait for the gRPC status of each of `calls`."""
        self.send()
        while not set(calls) <= set(self.ended):
            for event in self.client.receive_data(await self._reader.read(1 << 20)):
                self.record_client_event(event, acknowledge_data=True)
        return [Code(int((self.trailers.get(call) or self.headers[call])["grpc-status"])) for call in calls]


@asynccontextmanager
async def http2_client(server: Server):
    async with connect(server) as (reader, writer):
        yield Client(reader, writer)


def puts_proposed(server: Server) -> list[bytes]:
    return [proposal.put.key for proposal in expand_put_batches(server.replica.proposed)]


async def test_batch_shares_one_entry_or_read_index():
    async with serve() as server, http2_client(server) as client:
        puts = [client.call(put(b"k%d" % number, b"v").SerializeToString()) for number in range(5)]
        assert await client.statuses(*puts) == [Code.OK] * 5
        assert len(server.replica.proposed) == 1
        responses = [PutResponse.FromString(client.messages(call)[0]) for call in puts]
        assert [response.header.revision for response in responses] == [2, 3, 4, 5, 6]
        assert {response.header.cluster_id for response in responses} == {CLUSTER_ID}

        # Half of the reads set a limit, as Kubernetes does. That must not exclude them from the batch.
        gets = [client.call(get(b"k%d" % n, limit=n % 2).SerializeToString(), headers=RANGE_HEADERS) for n in range(6)]
        assert await client.statuses(*gets) == [Code.OK] * 6
        assert server.replica.read_index_requests == 1
        ranges = [RangeResponse.FromString(client.messages(call)[0]) for call in gets]
        assert [response.count for response in ranges] == [1, 1, 1, 1, 1, 0]
        assert ranges[4].kvs[0].mod_revision == 6


async def test_ranges_that_leave_their_batch_keep_its_read_index():
    async with serve() as server, http2_client(server) as client:
        request = get(b"a", range_end=b"z").SerializeToString()
        ranges = [client.call(request, headers=RANGE_HEADERS) for _ in range(3)]
        assert await client.statuses(*ranges) == [Code.OK] * 3
        assert server.replica.read_index_requests == 1


async def test_calls_beyond_the_limit_of_a_batch_follow_in_order():
    async with serve() as server, http2_client(server) as client:
        await client.statuses(client.call(get(b"a").SerializeToString(), headers=RANGE_HEADERS))
        idle_bytes = server.frontend.scheduler.held_bytes
        keys = [b"%d" % number for number in range(2 * BATCH_CALLS_MAX + 2)]
        calls = [client.call(put(key).SerializeToString()) for key in keys]
        assert set(await client.statuses(*calls)) == {Code.OK}
        assert puts_proposed(server) == keys
        assert max(len(proposal.put_batch.keys) for proposal in server.replica.proposed) == BATCH_CALLS_MAX
        assert server.frontend.scheduler.held_bytes == idle_bytes


async def test_cancelled_calls_are_charged_until_the_last_one_ends_their_batch():
    async with serve() as server, http2_client(server) as client:
        scheduler, invalid = server.frontend.scheduler, put(b"").SerializeToString()
        await client.statuses(client.call(invalid))
        idle_bytes = scheduler.held_bytes
        server.replica.lose_quorum()
        large, small = (client.call(put(b"k", bytes(size)).SerializeToString()) for size in (15_000, 1))
        client.send()
        await until(lambda: server.frontend.in_flight == 2)
        client.cancel(large)
        await client.statuses(client.call(invalid))
        assert scheduler.held_bytes > idle_bytes + 3 * 15_000
        client.cancel(small)
        client.send()
        await until(lambda: server.frontend.in_flight == 0)
        assert scheduler.held_bytes == idle_bytes


async def test_leased_puts_share_an_entry():
    async with serve() as server, http2_client(server) as client:
        replica = server.replica
        replica.apply(entry(grant(1)))
        # Lease 0 means no lease, and lease 9 does not exist.
        calls = [client.call(put(b"k%d" % lease, lease=lease).SerializeToString()) for lease in (0, 9, 1)]
        assert await client.statuses(*calls) == [Code.OK, Code.NOT_FOUND, Code.OK]
        assert len(replica.proposed) == 1
        assert [(kv.key, kv.lease) for kv in replica.store.range(get(b"k", b"l")).kvs] == [(b"k0", 0), (b"k1", 1)]


# Each list mixes valid and failing requests. Lease 1 exists, and lease 9 does not.
WRITES = {
    "KV/Put": [put(b"a", lease=1), put(b"a", lease=9), put(b""), put(b"a", prev_kv=True), put(b"b")],
    "KV/DeleteRange": [delete(b"a", prev_kv=True), delete(b""), delete(b"a")],
    "KV/Txn": [
        txn(success=[put(b"b"), get(b"a")]),
        txn(success=[put(b"a"), put(b"a")]),
        txn(success=[put(b"a", lease=9)]),
        txn(success=[delete(b"b")]),
    ],
    "Lease/LeaseGrant": [grant(2), grant(2), grant(3)],
    "Lease/LeaseRevoke": [revoke(9), revoke(1), revoke(1)],
}


@pytest.mark.parametrize("method", WRITES)
async def test_writes_share_a_log_position_and_respond_like_separate_calls(method):
    path, reference = f"/etcdserverpb.{method}", FakeReplica()
    headers = [(name, path if name == ":path" else value) for name, value in REQUEST_HEADERS]
    async with serve() as server, http2_client(server) as client:
        for replica in (reference, server.replica):
            replica.apply_all([entry(grant(1)), entry(put(b"a", b"old"))])
        calls = [client.call(request.SerializeToString(), headers=headers) for request in WRITES[method]]
        statuses = await client.statuses(*calls)
        # Two log positions have been applied: one for the setup, and one for all calls.
        assert server.replica.store.applied_end == 2
    for request, call, status in zip(WRITES[method], calls, statuses, strict=True):
        try:
            expected = Code.OK, (await etcd_methods(reference)[path].handler(request, Context())).SerializeToString()
        except ApiError as error:
            expected = error.code, error.message
        assert (
            status,
            client.messages(call)[0] if status == Code.OK else client.headers[call]["grpc-message"],
        ) == expected


async def test_invalid_requests_do_not_affect_their_batch():
    async with serve() as server, http2_client(server) as client:
        with_prev_kv = put(b"a", b"1", prev_kv=True).SerializeToString()
        calls = [client.call(data) for data in (put(b"a").SerializeToString(), b"\xff", with_prev_kv, b"")]
        calls.append(client.call(put(b"b").SerializeToString()))
        assert await client.statuses(*calls) == [Code.OK, Code.INTERNAL, Code.OK, Code.INVALID_ARGUMENT, Code.OK]
        assert sorted(puts_proposed(server)) == [b"a", b"a", b"b"]


async def test_rejection_reaches_every_put_of_batch():
    async with serve() as server, http2_client(server) as client:
        server.replica.apply(entry(PublishMember(node_id=1)))  # registers the member that the alarm names
        server.replica.apply(entry(AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")))
        calls = [client.call(put(b"k%d" % number).SerializeToString()) for number in range(3)]
        assert await client.statuses(*calls) == [Code.RESOURCE_EXHAUSTED] * 3
        assert client.headers[calls[1]]["grpc-message"] == "etcdserver: mvcc: database space exceeded"


async def test_cancelling_one_call_does_not_cancel_batch():
    async with serve() as server, http2_client(server) as client:
        server.replica.lose_quorum()
        first, second, third = (client.call(put(b"k%d" % number).SerializeToString()) for number in range(3))
        client.send()
        await server.replica.has_blocked_calls.wait()
        client.cancel(second)
        client.send()
        server.replica.regain_quorum()
        assert await client.statuses(first, third) == [Code.OK, Code.OK]
        await until(lambda: server.frontend.in_flight == 0)


async def test_disconnect_ends_a_batch(caplog):
    async with serve() as server:
        server.replica.lose_quorum()
        async with http2_client(server) as client:
            for number in range(3):
                client.call(put(b"k%d" % number).SerializeToString())
            client.send()
            await until(lambda: server.frontend.in_flight == 3)
        await until(lambda: server.frontend.in_flight == 0)
    await until(lambda: server.replica.blocked_calls == 0)
    assert caplog.records == []


async def test_call_cancelled_in_the_same_socket_read_never_starts():
    lock = [(name, "/v3lockpb.Lock/Lock" if name == ":path" else value) for name, value in REQUEST_HEADERS]
    async with serve() as server, http2_client(server) as client:
        server.replica.apply(entry(grant(1)))
        cancelled, kept = (
            client.call(LockRequest(name=name, lease=1).SerializeToString(), headers=lock) for name in (b"a", b"b")
        )
        client.cancel(cancelled)
        assert await client.statuses(kept) == [Code.OK]
        assert [kv.key for kv in server.replica.store.range(get(b"a", b"c")).kvs] == [b"b/1"]
