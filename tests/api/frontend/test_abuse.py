"""A misbehaving gRPC client may lose its connection, but must not affect other clients.

Raw HTTP/2 is built with `frame(type, flags, stream id, payload)`. A connection is *sniffing* until its first bytes
reveal the HTTP version. The test server comes with one well-behaved client connection, `server.channel`, which
`server.call` and `assert_serving` use and which is included in the connection counts.
"""

import asyncio
import resource
import socket
from random import Random

import grpc
import psutil
import pytest
import uvloop
from prometheus_client import CollectorRegistry

from kvstore.api.frontend import listener
from kvstore.api.frontend.listener import TCP_TIMEOUT_S
from kvstore.callers import Scheduler
from kvstore.net.http2.frames import DATA, END_STREAM, PREFACE, SETTINGS, WINDOW_UPDATE, frame
from tests.api.frontend.helpers import (
    HTTP2_HANDSHAKE,
    Server,
    assert_serving,
    connect,
    headers_frame,
    rpc_error,
    serve,
    until_closed,
)
from tests.net.http2.helpers import grpc_message
from tests.state.helpers import get, put
from tests.waiting import until


def range_call(key: bytes, stream_id: int = 1) -> bytes:
    request = grpc_message(get(key).SerializeToString())
    return headers_frame("KV/Range", stream_id=stream_id) + frame(DATA, END_STREAM, stream_id, request)


@pytest.mark.parametrize("prefix", [b"", b"P", PREFACE[:-1]])
async def test_protocol_detection_times_out(monkeypatch, prefix):
    monkeypatch.setattr(listener, "SNIFF_TIMEOUT_S", 0.05)
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(prefix)
        assert await reader.read() == b""
        monkeypatch.undo()
        await assert_serving(server)


async def test_accepted_sockets_have_keepalive_options():
    async with serve() as server, connect(server):
        await until(lambda: server.frontend._connections.sniffing)
        (transport,) = server.frontend._connections.sniffing
        accepted = transport.get_extra_info("socket")
        assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == TCP_TIMEOUT_S * 1000


async def test_garbage_ends_its_own_connection():
    garbage = Random(1).randbytes(100_000)
    floods = [garbage, HTTP2_HANDSHAKE + garbage]

    async def abuse(server: Server, sent: bytes) -> None:
        async with connect(server) as (reader, writer):
            writer.write(sent)
            await until_closed(reader)

    async with serve() as server:
        tasks = [asyncio.ensure_future(abuse(server, sent)) for sent in floods]
        for _ in range(20):
            await assert_serving(server)
        await asyncio.gather(*tasks)
        await until(lambda: server.frontend.connections == 1)


def test_disconnect_during_call_logs_no_error(caplog):
    """Runs on uvloop, whose transports raise on a write after close."""

    async def scenario() -> None:
        async with serve() as server:
            server.replica.lose_quorum()
            async with connect(server) as (_, writer):
                writer.write(HTTP2_HANDSHAKE + range_call(b"a"))
                await server.replica.has_blocked_calls.wait()  # the read is waiting for a quorum
                writer.transport.abort()
            await server.replica.has_no_blocked_calls.wait()
            server.replica.regain_quorum()
            await assert_serving(server)

    uvloop.run(scenario())
    assert caplog.records == []


def range_call_with_separate_end_frame(key: bytes, stream_id: int) -> bytes:
    request = frame(DATA, 0, stream_id, grpc_message(get(key).SerializeToString()))
    return headers_frame("KV/Range", stream_id=stream_id) + request + frame(DATA, END_STREAM, stream_id)


@pytest.mark.slow
@pytest.mark.parametrize("frame_bytes_max", [16 << 10, 1 << 20])
@pytest.mark.parametrize("call", [range_call, range_call_with_separate_end_frame])
async def test_reads_wait_while_responses_are_unread(call, frame_bytes_max):
    requests = b"".join(call(b"large", stream_id) for stream_id in range(1, 140, 2))
    frame_size = frame(SETTINGS, 0, 0, b"\0\5" + frame_bytes_max.to_bytes(4))  # setting 5 is MAX_FRAME_SIZE
    # Raise the streams' (setting 4) and the connection's flow-control windows to 2^31 - 1.
    max_windows = frame(SETTINGS, 0, 0, b"\0\4\x7f\xff\xff\xff") + frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\0\0")
    metrics = CollectorRegistry()
    labels = {
        "grpc_type": "unary",
        "grpc_service": "etcdserverpb.KV",
        "grpc_method": "Range",
        "grpc_code": "OK",
    }
    scheduler = Scheduler(memory_max=16 << 20)
    async with serve(metrics=metrics, scheduler=scheduler) as server:
        await server.call("KV/Put", put(b"large", bytes(1_000_000)))
        async with connect(server) as (reader, writer):
            writer.write(PREFACE + max_windows + frame_size + requests)
            await until(lambda: scheduler.held_bytes > 8 << 20)
            await assert_serving(server)
            assert metrics.get_sample_value("grpc_server_handled_total", labels) < 50  # only a few fit into the buffers
            await reader.readexactly(60 * 1_000_000)  # which takes more of them


@pytest.mark.slow
async def test_stalled_upload_is_told_why_it_is_closed_once_another_needs_its_memory():
    # The gRPC length prefix announces 2 MB, which never arrive in full.
    start = headers_frame("KV/Put") + frame(DATA, 0, 1, b"\0" + (2_000_000).to_bytes(4, "big"))
    chunk, scheduler = frame(DATA, 0, 1, bytes(10_000)), Scheduler(memory_max=4_000_000)
    async with serve(scheduler=scheduler) as server:
        await assert_serving(server)
        async with connect(server) as (reader, stalled):
            stalled.write(HTTP2_HANDSHAKE + start + chunk * 70)
            await until(lambda: scheduler.held_bytes > 2_000_000)
            await server.call("KV/Put", put(b"large", bytes(1_000_000)))
            assert b"connection closed to free memory: host 127.0.0.1 holds" in await reader.read()
        await until(lambda: scheduler.held_bytes < 30_000)  # `server.channel`


@pytest.mark.long
async def test_idle_connections_use_little_memory():
    idle_count = 5000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 2 * idle_count + 200:
        pytest.skip(f"the file descriptor limit of {hard} is too low")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * idle_count + 200), hard))

    def resident_bytes() -> int:
        return psutil.Process().memory_info().rss

    async with serve() as server:
        await assert_serving(server)
        before = resident_bytes()
        idle = []
        for _ in range(idle_count):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(HTTP2_HANDSHAKE)
            await reader.readexactly(9)  # the header of the server's first frame
            idle.append(writer)
        assert server.frontend.connections == idle_count + 1
        # This process holds both ends of each connection.
        assert resident_bytes() - before < idle_count * 64 << 10
        await assert_serving(server)
        for writer in idle:
            writer.transport.abort()
        await until(lambda: server.frontend.connections == 1)


async def test_calls_beyond_http2_stream_limit_complete(monkeypatch):
    monkeypatch.setattr("kvstore.net.http2.calls.STREAMS_MAX", 2)
    monkeypatch.setattr("kvstore.net.http2.connection.STREAMS_MAX", 2)
    async with serve() as server:
        server.replica.lose_quorum()
        calls = [server.call("KV/Range", get(b"a")) for _ in range(10)]
        await server.replica.has_blocked_calls.wait()
        server.replica.regain_quorum()
        await asyncio.gather(*calls)
        assert await rpc_error(server.call_raw("/nothing", b"")) == (
            grpc.StatusCode.UNIMPLEMENTED,
            "unknown method /nothing",
        )
