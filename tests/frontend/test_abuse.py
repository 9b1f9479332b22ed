"""Hostile and clumsy connections on a real port: they lose their own, and the others do not notice."""

import asyncio
import os
import resource
import socket
from contextlib import asynccontextmanager, suppress

import grpc
import psutil
import pytest
import uvloop
from kvproto.etcd.rpc_pb2 import RangeRequest
from prometheus_client import CollectorRegistry

from kvstore.frontend import admission, grpc_connection, listener
from kvstore.frontend.listener import TCP_TIMEOUT_S
from kvstore.net.http2.frames import DATA, END_HEADERS, END_STREAM, HEADERS, PING, PREFACE, SETTINGS, frame
from tests.frontend.fronts import Server, rpc_error, serve
from tests.net.http2.peer import block
from tests.state.helpers import get, put
from tests.waiting import until

HELLO = PREFACE + frame(SETTINGS, 0, 0)


async def still_answers(served: Server) -> None:
    assert (await served.call("KV/Range", get(b"still"))).header.cluster_id == 0xC1


@asynccontextmanager
async def connected(served: Server):
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    try:
        yield reader, writer
    finally:
        writer.close()


@pytest.mark.parametrize("said", [b"", b"P", PREFACE[:-1]])
def test_who_does_not_say_what_it_speaks_is_disconnected(monkeypatch, said):
    monkeypatch.setattr(listener, "SNIFF_TIMEOUT_S", 0.05)

    async def story() -> None:
        async with serve() as served, connected(served) as (reader, writer):
            writer.write(said)
            assert await reader.read() == b""
            await still_answers(served)

    asyncio.run(story())


def test_who_leaves_without_a_word_is_noticed_by_the_kernel():
    async def story() -> None:
        async with serve() as served, connected(served):
            await until(lambda: served.frontend._connections.sniffing)
            (transport,) = served.frontend._connections.sniffing
            accepted = transport.get_extra_info("socket")
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == TCP_TIMEOUT_S * 1000

    asyncio.run(story())


def test_garbage_and_floods_end_their_own_connections():
    garbage = os.urandom(100_000)
    floods = [garbage, HELLO + garbage, HELLO + frame(PING, 0, 0, bytes(8)) * 100_000]

    async def abuse(served: Server, sent: bytes) -> None:
        async with connected(served) as (reader, writer):
            writer.write(sent)
            try:
                while await reader.read(1 << 20):
                    pass
            except ConnectionResetError:
                pass  # it had not read all that was sent

    async def story() -> None:
        async with serve() as served:
            abusing = [asyncio.ensure_future(abuse(served, sent)) for sent in floods]
            for _ in range(20):
                await still_answers(served)
            await asyncio.gather(*abusing)
            await until(lambda: served.frontend.connections == 1)

    asyncio.run(story())


def test_who_dies_amid_a_call_leaves_no_trace(caplog):
    """On uvloop, whose transports refuse what is written after their end."""
    asked = frame(HEADERS, END_HEADERS, 1, block(*_headers("/etcdserverpb.KV/Range")))
    data = get(b"a").SerializeToString()
    asked += frame(DATA, END_STREAM, 1, b"\0" + len(data).to_bytes(4, "big") + data)

    async def story() -> None:
        async with serve() as served:
            served.replica.quorum.clear()
            async with connected(served) as (_, writer):
                writer.write(HELLO + asked)
                await served.replica.has_waiters.wait()
                writer.transport.abort()
            await served.replica.no_waiters.wait()
            served.replica.quorum.set()
            await still_answers(served)

    uvloop.run(story())
    assert caplog.records == []


def test_who_asks_for_much_and_reads_nothing_is_refused_the_rest(monkeypatch):
    """A thousand small requests for a large value, in one breath: what waits for the client stays bounded."""
    monkeypatch.setattr(grpc_connection, "UNREAD_BYTES_MAX", 5 << 20)
    request = get(b"large").SerializeToString()
    data = b"\0" + len(request).to_bytes(4, "big") + request
    path = block(*_headers("/etcdserverpb.KV/Range"))
    asked = b"".join(frame(HEADERS, END_HEADERS, call, path) + frame(0, 1, call, data) for call in range(1, 2000, 2))
    no_windows = frame(SETTINGS, 0, 0, b"\0\4\x7f\xff\xff\xff") + frame(8, 0, 0, b"\x7f\xff\0\0")

    async def story() -> None:
        metrics = CollectorRegistry()
        labels = {"method": "etcdserverpb.KV/Range", "code": "RESOURCE_EXHAUSTED"}
        async with serve(metrics=metrics) as served:
            await served.call("KV/Put", put(b"large", bytes(1 << 20)))
            async with connected(served) as (_, writer):
                writer.write(PREFACE + no_windows + asked)
                await until(lambda: (metrics.get_sample_value("kvstore_requests_total", labels) or 0) > 900)
                await still_answers(served)

    asyncio.run(story())


def test_when_too_much_is_unread_in_all_the_slowest_client_goes(monkeypatch):
    """Neither gives a window for what it asks for; the second has asked for less."""
    monkeypatch.setattr(admission, "UNREAD_BYTES_MAX", 4_500_000)
    request = get(b"large").SerializeToString()
    data = b"\0" + len(request).to_bytes(4, "big") + request
    path = block(*_headers("/etcdserverpb.KV/Range"))
    asked = [frame(HEADERS, END_HEADERS, call, path) + frame(0, 1, call, data) for call in (1, 3, 5)]

    async def story() -> None:
        async with serve() as served:
            all_unread = served.frontend._dispatcher.buffers
            await served.call("KV/Put", put(b"large", bytes(1_000_000)))
            async with connected(served) as (greedy, first), connected(served) as (_, second):
                first.write(HELLO + b"".join(asked))
                await until(lambda: all_unread.bytes > 2_900_000)
                second.write(HELLO + b"".join(asked[:2]))
                with suppress(ConnectionResetError):
                    while await greedy.read(1 << 20):
                        pass
                await until(lambda: 1_900_000 < all_unread.bytes < 2_000_100)
                assert served.frontend.connections == 2, "the channel's and the second"
                await still_answers(served)
            await until(lambda: all_unread.bytes == 0)

    asyncio.run(story())


def test_when_too_much_is_begun_in_all_who_has_most_of_it_goes(monkeypatch):
    """Others can still send what is large."""
    monkeypatch.setattr(admission, "UNREAD_BYTES_MAX", 1_500_000)
    began = frame(HEADERS, END_HEADERS, 1, block(*_headers("/etcdserverpb.KV/Put")))
    began += frame(DATA, 0, 1, b"\0" + (2_000_000).to_bytes(4, "big"))
    piece = frame(DATA, 0, 1, bytes(10_000))

    async def story() -> None:
        async with serve() as served:
            all_unread = served.frontend._dispatcher.buffers
            async with connected(served) as (greedy, first), connected(served) as (_, second):
                first.write(HELLO + began + piece * 100)
                await until(lambda: all_unread.bytes > 1_000_000)
                second.write(HELLO + began + piece * 80)
                with suppress(ConnectionResetError):
                    while await greedy.read(1 << 20):
                        pass
                await until(lambda: 800_000 < all_unread.bytes < 801_000)
                await served.call("KV/Put", put(b"large", bytes(500_000)))
                assert served.frontend.connections == 2, "the channel's and the second"
            await until(lambda: all_unread.bytes == 0)

    asyncio.run(story())


def _headers(path: str) -> list[tuple[str, str]]:
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
    ]


@pytest.mark.slow
def test_thousands_of_idle_connections_cost_little():
    idle_max = 5000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 2 * idle_max + 200:
        pytest.skip(f"this process may have {hard} files open, and each connection takes two")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * idle_max + 200), hard))

    def resident_bytes() -> int:
        return psutil.Process().memory_info().rss

    async def story() -> None:
        async with serve() as served:
            await still_answers(served)
            before = resident_bytes()
            idle = []
            for _ in range(idle_max):
                reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
                writer.write(HELLO)
                await reader.readexactly(9)
                idle.append(writer)
            assert served.frontend.connections == idle_max + 1
            # Both ends of each, in one process.
            assert resident_bytes() - before < idle_max * 64 << 10
            await still_answers(served)
            for writer in idle:
                writer.transport.abort()
            await until(lambda: served.frontend.connections == 1)

    asyncio.run(story())


def test_a_call_too_many_on_one_connection_is_refused_alone(monkeypatch):
    monkeypatch.setattr("kvstore.net.http2.calls.STREAMS_MAX", 2)
    monkeypatch.setattr("kvstore.net.http2.connection.STREAMS_MAX", 2)

    async def story() -> None:
        async with serve() as served:
            served.replica.quorum.clear()
            calls = [asyncio.ensure_future(_ranged(served)) for _ in range(10)]
            await served.replica.has_waiters.wait()
            served.replica.quorum.set()
            await asyncio.gather(*calls)
            assert await rpc_error(served.call_raw("/nothing", b"")) == (
                grpc.StatusCode.UNIMPLEMENTED,
                "unknown method /nothing",
            )

    asyncio.run(story())


async def _ranged(served: Server) -> None:
    await served.call("KV/Range", RangeRequest(key=b"a"))
