"""Connection limits, eviction, slow senders and dual-stack listening."""

import asyncio
import socket
from contextlib import AsyncExitStack, suppress
from unittest.mock import create_autospec

import pytest
import uvloop

from kvstore.api.frontend import Frontend, grpc_connection
from kvstore.api.frontend.gateway import connection
from kvstore.api.frontend.grpc_connection import GrpcConnection
from kvstore.callers import Scheduler
from kvstore.net import Listener
from kvstore.net.http2.frames import CONTINUATION, DATA, HEADERS, PING, PREFACE, frame
from kvstore.net.tls import TlsCredentials
from kvstore.net.tls.authority import ensure_certificates
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, assert_serving, connect, headers_frame, serve, until_closed
from tests.net.tls.certificates import node_tls_config
from tests.state.helpers import put
from tests.waiting import until

GET = b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"
OPEN_CALL = HTTP2_HANDSHAKE + headers_frame("KV/Range")  # starts a call, but sends no request message
FRAME_HEADER_BYTES = 9
GRPC_PREFIX = b"\0\0\1\0\0"  # announces an uncompressed message of 64 KiB


@pytest.mark.parametrize(
    "sent",
    [b"", HTTP2_HANDSHAKE, OPEN_CALL, b"GET /", GET],
    ids=["silent", "http2", "empty call", "partial", "keep-alive"],
)
async def test_new_client_replaces_an_idle_connection(sent):
    async with serve(connections_max=3) as server, AsyncExitStack() as stack:
        for _ in range(3):
            reader, writer = await stack.enter_async_context(connect(server))
            writer.write(sent)
            if sent == GET:
                await reader.readline()
        await assert_serving(server)
        assert server.frontend.connections <= 3


async def test_connection_in_use_is_never_evicted(monkeypatch):
    # Without this delay, only the call in progress protects the connection from eviction.
    monkeypatch.setattr("kvstore.net.listener._EVICTABLE_AFTER_IDLE_S", 0.0)
    async with serve(connections_max=1) as server:
        server.replica.lose_quorum()
        call = server.call("KV/Put", put(b"a"))
        await server.replica.has_blocked_calls.wait()
        async with connect(server) as (reader, _):
            await until_closed(reader)
        server.replica.regain_quorum()
        assert (await call).header.revision == 2


# The start of a request that is never completed, and the bytes that the client then keeps sending. The arguments of
# `frame` are the HTTP/2 type, flags, stream id and payload.
SLOW_SENDERS = {
    "request line": (b"GET /", b"a"),
    "header": (b"GET / HTTP/1.1\r\nHost: ", b"a"),
    "second request": (GET, b"G"),
    "pipelined request": (GET + b"GET /", b""),
    "body": (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 99999\r\n\r\n", b" "),
    "chunked body": (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n", b"1\r\n \r\n"),
    "http2 preface": (PREFACE, b""),
    "http2 frame": (OPEN_CALL + frame(DATA, 0, 1, bytes(16000))[:FRAME_HEADER_BYTES], b"\0"),
    "http2 headers": (HTTP2_HANDSHAKE + frame(HEADERS, 0, 1, b""), frame(CONTINUATION, 0, 1, b"\0")),
    "grpc message": (OPEN_CALL + frame(DATA, 0, 1, GRPC_PREFIX), frame(DATA, 0, 1, b"\0")),
}


@pytest.mark.slow
@pytest.mark.parametrize(("start", "drip"), SLOW_SENDERS.values(), ids=SLOW_SENDERS)
async def test_slow_sender_is_disconnected(monkeypatch, start, drip):
    monkeypatch.setattr(connection, "REQUEST_TIMEOUT_S", 0.1)
    # Shorten the interval at which the server checks for HTTP/2 requests that arrive too slowly.
    monkeypatch.setattr(grpc_connection, "STALL_CHECK_S", 0.03)
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(start)
        closed = asyncio.create_task(until_closed(reader))
        while not (await asyncio.wait([closed], timeout=0.01))[0]:
            writer.write(drip)
        await closed


async def test_quiet_http2_connection_stays_open(monkeypatch):
    monkeypatch.setattr(grpc_connection, "STALL_CHECK_S", 0.01)
    check_stalled = create_autospec(GrpcConnection._check_stalled, side_effect=GrpcConnection._check_stalled)
    monkeypatch.setattr(GrpcConnection, "_check_stalled", check_stalled)
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(OPEN_CALL)
        await until(lambda: check_stalled.call_count >= 3)  # a stalled connection is closed by the second check
        writer.write(frame(PING, 0, 0, b"12345678"))
        await reader.readuntil(b"12345678")


def has_ipv6_loopback() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
def test_wildcard_accepts_both_address_families(wildcard):
    async def scenario() -> None:
        frontend = Frontend(methods={})
        port = frontend.listen(f"{wildcard}:0")
        await frontend.start()
        for host in ("127.0.0.1", "::1") if has_ipv6_loopback() else ("127.0.0.1",):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(GET)
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
            writer.close()
        await frontend.stop(grace_s=0)

    uvloop.run(scenario())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_host_with_most_connections_loses_its_own_unfinished_tls_handshake(run, tmp_path):
    async def scenario() -> None:
        tls = TlsCredentials(node_tls_config(ensure_certificates(tmp_path, nodes=[1]), 1))
        listener = Listener(
            lambda _: asyncio.Protocol(),
            scheduler=Scheduler(),
            name="test",
            limit=3,
            tcp_timeout_s=60,
        )
        port = listener.listen("127.0.0.1:0", tls=tls)
        listener.start()
        hosts = ("127.0.0.2", "127.0.0.1", "127.0.0.1", "127.0.0.1")
        streams = [await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0)) for host in hosts]
        other_host, older_of_same_host, *_ = (reader for reader, _ in streams)

        await until_closed(older_of_same_host)
        assert listener.connections <= 3
        assert not other_host.at_eof()

        await listener.close()
        assert listener.connections == 0
        for _, writer in streams:
            writer.close()

    run(scenario())


async def test_connection_that_fails_to_start_is_forgotten(monkeypatch):
    """Otherwise a shutdown would wait for it for ever."""
    monkeypatch.setattr("kvstore.net.http2_socket.limit_unsent_bytes", create_autospec(print, side_effect=RuntimeError))
    asyncio.get_running_loop().set_exception_handler(lambda _loop, _context: None)
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(HTTP2_HANDSHAKE)
        await until_closed(reader)
        await until(lambda: not server.frontend.connections)
