"""No RPC makes a node hold memory that its caller is not charged for, or keeps the event loop for long.

The RPCs are all that the client port serves, over gRPC and as JSON. Their requests are built from the protobuf
descriptors, so a new one is covered without a change here. The requests come to a megabyte and name all of the state.
The client reads no response, and its writes are never decided.
"""

import asyncio
import gc
import json
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.session_pb2 import ClientBatch, Read

from benchmarks.isolation.inputs import GZIP, calls, header_block, message, post
from kvstore.api import Method, all_methods
from kvstore.api.frontend import Frontend
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.callers import Scheduler
from kvstore.server.memory import process_memory
from tests.api.fake_replica import FakeReplica
from tests.callers.every_call import served_methods
from tests.state.helpers import entry, get, grant, put, txn
from tests.waiting import until

MB = 1 << 20
REQUESTS = 32
LEASES = 50_000
KEYS = 20_000
PADDING = b"\xfa\x7f\x80\x80\x40" + bytes(MB)  # field 2047, which no message has
UNCHARGED_BYTES_MAX = 16 * MB  # half of what keeping the requests would take
STEP_CPU_S_MAX = 0.1  # processor time, which other processes do not add to; steps aim at 5 ms

RANGE = get(b"k", b"l")
FIELDS = {
    "key": RANGE.key,
    "range_end": RANGE.range_end,
    "ID": 1,
    "lease": 1,
    "keys": True,
    "success": txn(success=[RANGE]).success,
    "create_request": {"key": RANGE.key, "range_end": RANGE.range_end, "start_revision": 1},
    "reads": [Read(range=RANGE)],
}


def request_of(method: Method) -> Message:
    known = method.request_class.DESCRIPTOR.fields_by_name
    fields = {name: value for name, value in FIELDS.items() if name in known}
    if "name" in known and known["name"].type == FieldDescriptor.TYPE_BYTES:  # of a lock or an election
        fields["name"] = b"lock"
    return method.request_class(**fields)


def json_flood(method: Method, count: int) -> list[bytes]:
    """Return a request per connection, as HTTP/1.1 serves one at a time. Each takes about four times its size."""
    url = next(url for url, path in ROUTES.items() if path == method.path)
    fields = MessageToDict(request_of(method)) | {"padding": "x" * MB}
    return [post(url, json.dumps(fields).encode())] * ((count + 3) // 4)


def grpc_flood(method: Method, count: int) -> list[bytes]:
    body = message(request_of(method).SerializeToString() + PADDING, compress=True)
    headers = header_block(method.path, GZIP)
    if method.stream_handler is None:
        return [calls(count, headers, body)]
    first = message(ClientBatch(open={}).SerializeToString()) if method.request_class is ClientBatch else b""
    return [calls(1, headers, first + body * count, end=False)]


class UndecidedReplica(FakeReplica):
    async def write_all(self, _entries):
        await asyncio.Event().wait()

    async def keep_alive(self, _lease_ids, **_options):
        await asyncio.Event().wait()

    async def snapshot(self):
        while True:
            yield bytes(64 << 10)


class ObservedScheduler(Scheduler):
    slices = 0
    longest_cpu_s = 0.0

    def run_slice(self, account, work, *arguments):
        started_at = time.thread_time()
        try:
            return super().run_slice(account, work, *arguments)
        finally:
            self.slices += 1
            self.longest_cpu_s = max(self.longest_cpu_s, time.thread_time() - started_at)

    async def wait_until_idle(self) -> None:
        before = None
        while self.slices != before:
            before = self.slices
            await asyncio.sleep(0.01)
            for _ in range(20):  # in case the whole sleep passed before the loop could do anything else
                await asyncio.sleep(0)


@pytest.fixture(scope="module")
def many_items() -> UndecidedReplica:
    replica = UndecidedReplica()
    for first in range(1, LEASES, 1000):
        replica.apply_all([entry(grant(lease_id)) for lease_id in range(first, first + 1000)])
    for first in range(0, KEYS, 500):
        keys = [b"k%d" % n for n in range(first, first + 500)]
        replica.apply(Entry(put_batch={"keys": keys, "values": [bytes(50)] * 500, "leases": [1] * 500}))
    return replica


def resident_bytes() -> int:
    memory = process_memory(lambda: 0)
    memory.release()
    return memory.resident_bytes()


@pytest.fixture(scope="module")
def large_values() -> UndecidedReplica:
    replica = UndecidedReplica()
    replica.apply_all([entry(grant(1)), *(entry(put(b"k%d" % n, bytes(MB // 4), lease=1)) for n in range(4))])
    return replica


def reset(writer: asyncio.StreamWriter) -> None:
    """Disconnect with a TCP reset. A JSON call goes on after an orderly close, which might be a half-close."""
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


@asynccontextmanager
async def receiving(replica: FakeReplica, flood: list[bytes]) -> AsyncIterator[ObservedScheduler]:
    """Send each item on a connection, and enter once the node has done all it can. It knows only declared memory."""
    scheduler = ObservedScheduler()
    frontend = Frontend(all_methods(replica), scheduler=scheduler)
    port = frontend.listen("127.0.0.1:0")
    await frontend.start()
    streams = [await asyncio.open_connection("127.0.0.1", port, limit=1024) for _ in flood]
    gc.disable()  # a collection of the whole test process would be the longest step
    try:
        for (_, writer), data in zip(streams, flood, strict=True):
            writer.write(data)
            await writer.drain()
        await until(lambda: frontend._dispatcher.bytes_received > 0.99 * sum(map(len, flood)))
        await scheduler.wait_until_idle()
        yield scheduler
        for _, writer in streams:
            reset(writer)
        await until(lambda: scheduler.held_bytes == 0)
    finally:
        gc.enable()
        for _, writer in streams:
            writer.close()
        await frontend.stop(grace_s=0)


every_rpc = pytest.mark.parametrize(
    ("method", "flood_of"),
    [
        pytest.param(method, flood_of, marks=marks, id=f"{flood_of.__name__}-{method.path.rpartition('.')[2]}")
        for method in served_methods()
        for flood_of, marks in ((grpc_flood, ()), (json_flood, pytest.mark.slow))
        if flood_of is grpc_flood or method.path in ROUTES.values()
    ],
)


@pytest.mark.long
@every_rpc
@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux can the process be measured")
async def test_caller_is_charged_what_it_makes_the_node_hold(method, flood_of, large_values):
    flood, before = flood_of(method, REQUESTS), resident_bytes()
    async with receiving(large_values, flood) as scheduler:
        assert resident_bytes() - before - scheduler.held_bytes < UNCHARGED_BYTES_MAX


@pytest.mark.long
@every_rpc
async def test_no_step_is_long(method, flood_of, many_items):
    async with receiving(many_items, flood_of(method, 1)) as scheduler:
        assert scheduler.longest_cpu_s < STEP_CPU_S_MAX
