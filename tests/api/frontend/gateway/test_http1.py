"""The forms of HTTP/1.1 that the gateway accepts and refuses, and the batches that its calls share."""

import asyncio
import json
import re
import socket

import pytest

from kvstore.api.frontend.gateway.connection import HttpConnection
from kvstore.api.frontend.gateway.http1 import HEAD_BYTES_MAX, InvalidRequest, RequestReader
from kvstore.callers import Scheduler
from tests.api.frontend.helpers import connect, exchange, http_request, serve
from tests.waiting import until

POST = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\n"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"
BODY = b"{\r\n\r\n}"
ACCEPTED = {
    "plain": POST + b"Content-Length: 6\r\n\r\n" + BODY,
    "spaces": POST + b"content-LENGTH:  006 \r\nEmpty:\r\nText: \xff\tx\r\n\r\n" + BODY,
    "no CR": b"POST /v3/kv/put HTTP/1.1\nHost: a\nContent-Length: 6\n\n" + BODY,
    "folded": POST + b"A: b\r\n\tc\r\nContent-Length:\r\n 6\r\n\r\n" + BODY,
    "repeated length": POST + b"Content-Length: 6\r\nA: b\r\nContent-Length: 6, 6\r\n\r\n" + BODY,
    "upgrade": POST + UPGRADE + b"Content-Length: 6\r\n\r\n" + BODY,
    "upgrade with chunks": POST + UPGRADE + b"Transfer-Encoding: Chunked\r\n\r\n6\r\n" + BODY + b"\r\n0\r\n\r\n",
    "extensions and trailers": CHUNKED + b"1;a=b\r\n{\r\n5 \r\n\r\n\r\n}\r\n0\r\nHost: b\r\n\r\n",
    "HTTP/1.0": b"POST /v3/kv/put HTTP/1.0\r\nContent-Length: 6\r\n\r\n" + BODY,
}
REFUSED = {
    "length after coding": POST + b"Transfer-Encoding: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n",
    "repeated length and coding": POST + b"Content-Length: 5, 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "two lengths": POST + b"Content-Length: 2, 3\r\n\r\n{} ",
    "empty length": POST + b"Content-Length:\r\n\r\n",
    "length with a space": POST + b"Content-Length: 1 2\r\n\r\n",
    "negative length": POST + b"Content-Length: -1\r\n\r\n",
    "huge length": POST + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n",
    "two codings": POST + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "empty coding": POST + b"Transfer-Encoding:\r\n\r\n",
    "other coding": POST + b"Transfer-Encoding: xchunked\r\n\r\n0\r\n\r\n",
    "bare CR": POST + b"A: b\rContent-Length: 2\r\n\r\n{}",
    "space before the first header": b"POST / HTTP/1.1\r\n Content-Length: 2\r\nHost: a\r\n\r\n{}",
    "two hosts": POST + b"Host: b\r\n\r\n",
    "no version": b"GET /\r\n\r\n",
    "chunk size without CR": CHUNKED + b"2\n{}\r\n0\r\n\r\n",
    "chunk without CR": CHUNKED + b"2\r\n{}\n0\r\n\r\n",
    "chunk longer than its size": CHUNKED + b"1\r\n{}\r\n0\r\n\r\n",
    "chunk size with 0x": CHUNKED + b"0x2\r\n{}\r\n0\r\n\r\n",
    "endless extension": CHUNKED + b"1;" + b"a" * HEAD_BYTES_MAX,
    "endless trailers": CHUNKED + b"0\r\n" + b"A: b\r\n" * (HEAD_BYTES_MAX // 5),
    "body too large": CHUNKED + b"1\r\na\r\n" * 101,
}


def read_all(data: bytes, piece_bytes: int) -> list[tuple[str, bytes]]:
    reader = RequestReader(body_bytes_max=100)
    requests = []
    for start in range(0, len(data), piece_bytes):
        reader.buffer += data[start : start + piece_bytes]
        while head := reader.head or reader.read_head():
            body = reader.read_body()
            if body is not None:
                requests.append((head.request.path, body))
            elif not reader.has_unread_chunks:
                break
    return requests


@pytest.mark.parametrize("piece_bytes", [1, 7, 100_000])
@pytest.mark.parametrize("sent", ACCEPTED.values(), ids=ACCEPTED)
def test_request_ends_where_the_next_begins(sent, piece_bytes):
    last = b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"
    assert read_all(sent * 2 + last, piece_bytes) == [("/v3/kv/put", BODY)] * 2 + [("/version", b"")]


@pytest.mark.parametrize("piece_bytes", [3, 100_000])
@pytest.mark.parametrize("sent", REFUSED.values(), ids=REFUSED)
def test_ambiguous_or_endless_request_is_refused(sent, piece_bytes):
    with pytest.raises(InvalidRequest):
        read_all(sent, piece_bytes)


def post(path: bytes, body: bytes) -> bytes:
    return b"POST /v3/%b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (path, len(body), body)


async def read_response(reader: asyncio.StreamReader) -> dict:
    head = await reader.readuntil(b"\r\n\r\n")
    return json.loads(await reader.readexactly(int(re.search(rb"Content-Length: (\d+)", head)[1])))


async def test_calls_of_several_connections_share_an_entry_or_a_read_index():
    async with serve(scheduler=Scheduler(clock=lambda: 0.0)) as server:
        clients = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(4)]
        await until(lambda: server.frontend.connections == 4)

        async def call_all(path: bytes) -> list[dict]:
            for (_, writer), body in zip(clients, [b'{"key": "YQ=="}'] * 3 + [b'{"key": 1}'], strict=True):
                writer.write(post(path, body))
            *responses, invalid = [await read_response(reader) for reader, _ in clients]
            assert invalid["code"] == 3
            return responses

        assert sorted(response["header"]["revision"] for response in await call_all(b"kv/put")) == ["2", "3", "4"]
        assert len(server.replica.proposed) == 1
        assert [response["kvs"][0]["version"] for response in await call_all(b"kv/range")] == ["3"] * 3
        assert server.replica.read_index_requests == 1
        for _, writer in clients:
            writer.close()


async def test_requests_before_a_half_close_are_answered():
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(post(b"kv/put", b'{"key": "YQ=="}'))
        writer.write_eof()
        assert (await read_response(reader))["header"]["revision"] == "2"
        assert await reader.read() == b""


async def test_long_pipeline_is_answered_in_order():
    async with serve() as server, connect(server) as (reader, writer):
        writer.write(post(b"kv/put", b'{"key": "YQ==", "value": "%b"}' % (b"a" * 4000)) * 100)
        assert [int((await read_response(reader))["header"]["revision"]) for _ in range(100)] == list(range(2, 102))


@pytest.mark.parametrize("body", [b'{"key": "YQ=="}', b'{"key": "YQ==", "range_end": "Yg=="}'], ids=["get", "range"])
async def test_text_of_an_unread_response_is_charged_once(monkeypatch, body):
    connection_made = HttpConnection.connection_made
    transports = []

    def shrink_socket_buffer(connection, transport):
        # Otherwise the kernel could take the whole response.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        transports.append(transport)
        connection_made(connection, transport)

    scheduler = Scheduler()
    async with serve(scheduler=scheduler) as server:
        await http_request(server, "POST", "/v3/kv/put", {"key": "YQ==", "value": "a" * 1_200_000})
        monkeypatch.setattr(HttpConnection, "connection_made", shrink_socket_buffer)
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.sendall(post(b"kv/range", body))
            await until(lambda: transports and transports[0].get_write_buffer_size())
            # The value takes 0.9 MB, and its text takes 1.2 MB, of which the kernel holds a little.
            assert 1_000_000 < scheduler.held_bytes < 2_200_000
        await until(lambda: scheduler.held_bytes < 100_000)


async def test_stream_for_http10_has_no_chunks():
    async with serve() as server:
        response = await exchange(server, b"POST /v3/lease/keepalive HTTP/1.0\r\n\r\n")
        assert "result" in json.loads(response.partition(b"\r\n\r\n")[2])


@pytest.mark.parametrize(
    ("accept", "content_type"),
    [
        (b"*/*", b"text/plain; version=0.0.4"),
        (b"text/plain;version=0.0.4", b"text/plain; version=0.0.4"),
        (b"application/openmetrics-text;version=1.0.0", b"application/openmetrics-text; version=1.0.0"),
    ],
)
async def test_metrics_have_the_format_that_the_scraper_asks_for(accept, content_type):
    async with serve() as server:
        response = await exchange(server, b"GET /metrics HTTP/1.0\r\nAccept: %b\r\n\r\n" % accept)
        assert b"\r\nContent-Type: " + content_type in response
        assert response.endswith(b"# EOF\n") == (b"openmetrics" in accept)
