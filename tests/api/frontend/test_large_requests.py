"""Large ranges are encoded and sent in parts, and expensive writes are rejected before they enter the log.

A *session* is kvclient's request stream. It numbers its writes, and those below `first_new_sequence` may be retries.
`get(b"k", b"l")` reads the range from "k" up to "l", which holds all the keys that `fill` writes.
"""

import asyncio
import socket

import pytest
from google.protobuf.json_format import MessageToDict, ParseDict
from kvclient import AsyncClient, Get, Put, ResourceExhausted
from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse
from kvproto.session_pb2 import Read

from kvstore.api import ApiError, Context
from kvstore.api.kv import KvService
from kvstore.api.registry import all_methods
from kvstore.callers import UNMETERED
from kvstore.net import Http2Socket
from kvstore.net.scheduled import ScheduledTransport
from tests.api.fake_replica import FakeReplica, header
from tests.api.frontend.helpers import http_request, serve
from tests.api.session.client import open_session, session_client
from tests.net.http2.helpers import ClientServerPair
from tests.state.helpers import delete, entry, get, put, txn

EXPENSIVE = txn(success=[put(b"x"), *[get(b"k", b"l")] * 10])  # after `fill`, its response would have at least 40 MB


def fill(replica: FakeReplica, keys: int = 8) -> FakeReplica:
    replica.apply_all([entry(put(b"k%02d" % n, bytes([n]) * 500_000)) for n in range(keys)])
    return replica


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{}, {"limit": 7}, {"sort_target": RangeRequest.MOD, "sort_order": RangeRequest.DESCEND}]
)
async def test_range_in_parts_equals_the_whole_response_in_every_protocol(options):
    request = get(b"k", b"l", **options)
    async with serve() as server, session_client(fill(server.replica)) as client:
        expected = server.replica.store.range(request)
        expected.header.CopyFrom(header(revision=9))  # the initial revision 1, plus the eight puts of `fill`
        await client.open()
        client.send(reads=(Read(read_id=300, range=request),))
        assert [(read.read_id, read.range) for read in (await client.receive()).reads] == [(300, expected)]

        parts = await server.methods["/etcdserverpb.KV/Range"].handler(request, Context())
        assert len(parts) > 2
        assert await server.call("KV/Range", request) == expected
        _, body = await http_request(server, "POST", "/v3/kv/range", MessageToDict(request))
        assert ParseDict(body, RangeResponse()) == expected


async def test_large_response_is_written_as_fast_as_the_socket_takes_it():
    """Both ends of an in-memory HTTP/2 connection are moved onto a real socket pair."""
    pair, response = ClientServerPair(), bytes(range(256)) * (32 << 10)
    call = pair.call(b"")  # the call's stream id
    for stream_id in (None, call):  # None stands for the whole connection
        pair.client.increment_flow_control_window(1 << 30, stream_id)
    pair.exchange()
    loop, (ours, theirs) = asyncio.get_running_loop(), socket.socketpair()
    protocol = Http2Socket(pair.server, lambda: None)
    transport, _ = await loop.connect_accepted_socket(lambda: ScheduledTransport(UNMETERED, protocol, ""), ours)
    pair.server.calls.respond(call, response)
    protocol.flush()
    with theirs:
        theirs.setblocking(False)
        while call not in pair.ended:
            assert transport.get_write_buffer_size() < 1 << 18
            for event in pair.client.receive_data(await loop.sock_recv(theirs, 1 << 16)):
                pair.record_client_event(event, acknowledge_data=False)
    await protocol.wait_closed(timeout_s=0)
    assert pair.messages(call) == [response]
    assert pair.server.unsent_response_bytes == 0


async def test_expensive_writes_are_not_proposed():
    replica = fill(FakeReplica(), keys=40)
    kv = KvService.create(replica)
    for handle, request in (
        (kv.txn, EXPENSIVE),
        (kv.txn, txn(success=[EXPENSIVE])),
        (kv.txn, txn(success=[put(b"x"), *[get(b"k00")] * 40])),
        (kv.delete_range, delete(b"k", b"l", prev_kv=True)),
    ):
        with pytest.raises(ApiError, match="too expensive"):
            await handle(request, Context())
    assert replica.proposed == []


async def test_cheap_transaction_needs_no_read_index():
    replica = FakeReplica()
    await KvService.create(replica).txn(txn(success=[put(b"k"), get(b"k", b"l")]), Context())
    assert replica.read_index_requests == 0


async def test_write_is_not_rejected_because_of_stale_state():
    class Lagging(FakeReplica):
        async def wait_for_read_index(self) -> None:
            self.apply(entry(delete(b"k", b"l")))

    assert (await KvService.create(fill(Lagging())).txn(EXPENSIVE, Context())).succeeded


async def test_retry_of_an_applied_write_is_not_rejected():
    replica = FakeReplica()
    async with open_session(replica) as client:
        client.send(client.entry(sequence=1, txn=EXPENSIVE), first_new_sequence=1)
        applied = await client.receive_write()
        fill(replica)
        client.send(client.entry(sequence=1, txn=EXPENSIVE), first_new_sequence=2)
        assert await client.receive_write() == applied


async def test_expensive_write_of_a_session_is_not_proposed():
    replica = fill(FakeReplica())
    methods = tuple(all_methods(replica, watch_progress_interval_s=600).values())
    async with serve(extra_methods=methods) as server, AsyncClient(f"127.0.0.1:{server.port}", timeout=60) as client:
        await client.put("a", "1")
        with pytest.raises(ResourceExhausted, match="too expensive"):
            await client.txn().then(Put("x", ""), *[Get("k00")] * 40).commit()
        await client.put("a", "2")
    assert [proposal.sequence for proposal in replica.proposed] == [1, 3]  # the transaction was number 2
