"""HTTP/1.1 on the clients' port, by Python's own client, curl and bare sockets: JSON, pages, and what is refused."""

import asyncio
import base64
import http.client
import json
import subprocess

import pytest
from kvproto.etcd.rpc_pb2 import RangeRequest, RangeResponse
from kvproto.status import Code

from kvstore.api import ApiError, Method, etcd_methods
from kvstore.frontend import admission
from kvstore.frontend.gateway import connection as http_client
from kvstore.frontend.gateway import json_routes
from kvstore.frontend.gateway.connection import PREFIXES
from kvstore.net.http2 import limits
from tests.api.fake_replica import FakeReplica
from tests.frontend.fronts import Server, serve
from tests.waiting import until


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


async def ask(served: Server, method: str, path: str, body: object = None) -> tuple[int, object]:
    """Status and answer, from JSON where it is JSON."""

    def work() -> tuple[int, object]:
        connection = http.client.HTTPConnection("127.0.0.1", served.port, timeout=60)
        connection.request(method, path, body if isinstance(body, str | bytes | None) else json.dumps(body))
        response = connection.getresponse()
        data = response.read()
        connection.close()
        return response.status, json.loads(data) if response.getheader("content-type") == "application/json" else data

    return await asyncio.to_thread(work)


async def talk(served: Server, sent: bytes) -> bytes:
    """All that comes back for these bytes until the server hangs up."""
    reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
    writer.write(sent)
    answer = await reader.read()
    writer.close()
    return answer


def test_every_method_that_etcd_has_in_json_has_its_path():
    async def story() -> None:
        methods = etcd_methods(FakeReplica())
        reachable = {method.path for method in json_routes(methods).values()}
        assert set(methods) - reachable == {"/etcdserverpb.Maintenance/Hash"}, "etcd has none for it either"

    asyncio.run(story())


@pytest.mark.parametrize("prefix", PREFIXES)
def test_put_and_range(prefix):
    async def story() -> None:
        async with serve() as served:
            key, value = b64(b"\0\xff"), b64(b"1")
            status, put = await ask(served, "POST", f"{prefix}/kv/put", {"key": key, "value": value})
            header = {"cluster_id": "193", "member_id": "1", "revision": "2", "raft_term": "7"}
            assert (status, put) == (200, {"header": header})
            status, got = await ask(served, "POST", f"{prefix}/kv/range", {"key": key, "limit": "1", "sort_order": 2})
            kv = {"key": key, "create_revision": "2", "mod_revision": "2", "version": "1", "value": value}
            assert (status, got) == (200, {"header": header, "kvs": [kv], "count": "1"})

    asyncio.run(story())


@pytest.mark.parametrize(
    "body",
    [
        *('{"key":', "[]", '"a"', "{} {}", "\xff", '{"key": "*"}', '{"limit": "x"}'),
        pytest.param("[" * 99_999, id="nested"),
        pytest.param("{}" * 2_000_000, id="two million values"),
    ],
)
def test_a_body_that_is_no_request_is_refused(body):
    async def story() -> None:
        async with serve() as served:
            status, answer = await ask(served, "POST", "/v3/kv/range", body.encode("latin-1"))
            assert status == 400
            assert answer["code"] == 3
            assert answer["error"] == answer["message"]

    asyncio.run(story())


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("kv/put", {"key": "not in base64"}),
        ("kv/put", {"key": "YQ==", "value": "YQ==YQ=="}),
        ("kv/range", {"key": "YQ==", "sortOrder": "UPWARD"}),
        ("kv/txn", {"compare": [{"key": "YQ==", "result": "GREATR"}]}),
        ("kv/txn", {"success": [{"request_put": {"key": "Y*Q="}}]}),
        ("watch", {"create_request": {"key": "YQ==", "filters": ["NOPUTS"]}}),
        ("lease/leases", []),
    ],
)
def test_values_that_nobody_knows_are_refused_and_not_passed_over(path, body):
    async def story() -> None:
        async with serve() as served:
            assert (await ask(served, "POST", f"/v3/{path}", body))[0] == 400

    asyncio.run(story())


def test_values_may_be_written_in_every_way_that_the_mapping_knows():
    async def story() -> None:
        async with serve() as served:
            await ask(served, "POST", "/v3/kv/put", {"key": b64(b"\xff\xfe"), "value": "YWJj\nZGVm\n", "lease": None})
            for key in ("//4=", "__4=", "__4"):
                for order in ("DESCEND", 2, "2"):
                    status, got = await ask(served, "POST", "/v3/kv/range", {"key": key, "sort_order": order})
                    assert (status, got["kvs"][0]["value"]) == (200, b64(b"abcdef"))

    asyncio.run(story())


def test_errors_have_etcds_words_and_their_status():
    async def story() -> None:
        async with serve() as served:
            assert await ask(served, "POST", "/v3/kv/put", {}) == (
                400,
                {
                    "error": "etcdserver: key is not provided",
                    "message": "etcdserver: key is not provided",
                    "code": 3,
                },
            )
            assert (await ask(served, "GET", "/v3/kv/put"))[0] == 405
            assert (await ask(served, "PUT", "/v3/kv/put", {}))[0] == 405
            assert (await ask(served, "POST", "/v3/nothing", {}))[0] == 404
            assert (await ask(served, "GET", "/nothing"))[0] == 404

    asyncio.run(story())


def test_monitoring_reads_what_was_asked_and_how_it_ended():
    async def story() -> None:
        async with serve() as served:
            await ask(served, "POST", "/v3/kv/put", {"key": b64(b"a")})
            await ask(served, "POST", "/v3/kv/put", {})
            status, text = await ask(served, "GET", "/metrics")
            lines = text.decode().splitlines()
            assert status == 200
            assert 'kvstore_requests_total{code="OK",method="etcdserverpb.KV/Put"} 1.0' in lines
            assert 'kvstore_requests_total{code="INVALID_ARGUMENT",method="etcdserverpb.KV/Put"} 1.0' in lines
            assert "kvstore_client_connections 1.0" in lines

    asyncio.run(story())


def test_a_stream_has_one_object_in_each_chunk_and_ends_with_its_client():
    async def story() -> None:
        async with serve() as served:
            body = json.dumps({"create_request": {"key": b64(b"a")}}).encode()
            reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
            writer.write(b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
            assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 OK\r\n")
            assert (await _chunk(reader))["result"]["created"]
            await ask(served, "POST", "/v3/kv/put", {"key": b64(b"a"), "value": b64(b"1")})
            assert (await _chunk(reader))["result"]["events"][0]["kv"]["value"] == b64(b"1")
            assert served.frontend.streams == 1
            writer.close()
            await until(lambda: served.frontend.streams == 0)

    asyncio.run(story())


async def _chunk(reader: asyncio.StreamReader) -> dict[str, dict[str, object]]:
    size = int(await reader.readline(), 16)
    data = await reader.readexactly(size + 2)
    assert data.endswith(b"}\n\r\n")
    return json.loads(data)


def test_a_stream_that_fails_says_so_in_its_last_object():
    async def fail(requests, context):
        yield RangeResponse(count=1)
        raise ApiError(Code.UNAVAILABLE, "no more")

    async def story() -> None:
        method = Method("/etcdserverpb.Watch/Watch", None, RangeRequest, RangeResponse, stream_handler=fail)
        async with serve(more_methods=(method,)) as served:
            status, text = await asyncio.to_thread(_lines, served.port)
            assert status == 200
            assert text == [
                {"result": {"count": "1"}},
                {"error": {"grpc_code": 14, "http_code": 503, "message": "no more"}},
            ]

    asyncio.run(story())


def _lines(port: int) -> tuple[int, list[object]]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("POST", "/v3/watch", "{}")
    response = connection.getresponse()
    lines = [json.loads(line) for line in response]
    connection.close()
    return response.status, lines


def test_requests_that_come_together_are_answered_in_order_on_one_connection():
    async def story() -> None:
        async with serve() as served:
            get = b"GET /version HTTP/1.1\r\nHost: a\r\n%b\r\n"
            answer = await talk(served, get % b"" + get % b"" + get % b"Connection: close\r\n")
            assert answer.count(b"HTTP/1.1 200 OK\r\n") == 3
            assert answer.count(b'"etcdserver"') == 3

    asyncio.run(story())


@pytest.mark.slow
def test_a_large_request_is_read_while_others_are_answered():
    """A hundred thousand operations, which protobuf's mapping takes long for."""

    async def story() -> None:
        async with serve() as served:
            body = '{"success": [' + "{}," * 100_000 + "{}]}"
            large = asyncio.ensure_future(ask(served, "POST", "/v3/kv/txn", body))
            await until(lambda: served.frontend._dispatcher.receive_budget.bytes > 200_000)
            for _ in range(3):
                assert (await ask(served, "GET", "/version"))[0] == 200
            assert not large.done()
            assert (await large)[0] == 400
            await until(lambda: served.frontend._dispatcher.receive_budget.bytes == 0)

    asyncio.run(story())


def test_who_asks_again_and_again_and_reads_nothing_gets_no_further_answers():
    """Ten thousand requests for a large value, in one breath."""

    async def story() -> None:
        async with serve() as served:
            await ask(served, "POST", "/v3/kv/put", {"key": b64(b"a"), "value": b64(bytes(1_000_000))})
            _, writer = await asyncio.open_connection("127.0.0.1", served.port)
            body = json.dumps({"key": b64(b"a")}).encode()
            asked = b"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
            writer.write(asked * 10_000)
            await until(lambda: served.frontend._connections.clients)
            (client,) = served.frontend._connections.clients
            await until(lambda: not client._can_write.is_set())
            for _ in range(5):
                assert (await ask(served, "GET", "/version"))[0] == 200
            assert client._transport.get_write_buffer_size() < 3_000_000
            writer.transport.abort()

    asyncio.run(story())


def test_bodies_that_do_not_end_are_bounded_in_all(monkeypatch):
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 3000)

    async def story() -> None:
        async with serve() as served:
            begun = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9999\r\n\r\n" + bytes(2000)
            _, writer = await asyncio.open_connection("127.0.0.1", served.port)
            writer.write(begun)
            await until(lambda: served.frontend._dispatcher.receive_budget.bytes == len(begun))
            assert await talk(served, begun) == b"", "it is cut off"
            assert (await ask(served, "GET", "/version"))[0] == 200
            writer.close()
            await until(lambda: served.frontend._dispatcher.receive_budget.bytes == 0)

    asyncio.run(story())


def test_when_too_much_is_begun_in_all_who_has_most_of_it_goes(monkeypatch):
    monkeypatch.setattr(admission, "UNREAD_BYTES_MAX", 5000)
    head = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9999\r\n\r\n"

    async def story() -> None:
        async with serve() as served:
            all_unread = served.frontend._dispatcher.buffers
            greedy, first = await asyncio.open_connection("127.0.0.1", served.port)
            first.write(head + bytes(3000))
            await until(lambda: all_unread.bytes > 3000)
            _, second = await asyncio.open_connection("127.0.0.1", served.port)
            second.write(head + bytes(2000))
            assert await greedy.read() == b""
            assert (await ask(served, "POST", "/v3/kv/put", {"key": "YQ==", "value": "a" * 2000}))[0] == 200
            first.close()
            second.close()
            await until(lambda: all_unread.bytes == 0)

    asyncio.run(story())


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (
            b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
        ),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\n{}", 400),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", 501),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length : 2\r\n\r\n{}", 400),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: +2\r\n\r\n{}", 400),
        (b"POST /v3/kv/put HTTP/1.1\r\n\r\n", 400),
        (b"GET /version HTTP/1.1\r\nHost: a\r\nA: b\n c\x00\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(80) + b"\r\n\r\n", 400),
        (b"GET /version HTTP/1.1\r\nHost: a\r\nA: " + b"a" * 70_000 + b"\r\n\r\n", 431),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9999999\r\n\r\n" + bytes(4_300_000), 413),
    ],
)
def test_what_could_be_read_in_two_ways_or_is_too_much_is_refused_and_the_connection_closed(sent, status):
    """A second request that hides in the first would go to whoever comes next through a proxy."""
    hidden = b"GET /version HTTP/1.1\r\nHost: hidden\r\n\r\n"

    async def story() -> None:
        async with serve() as served:
            try:
                answer = await talk(served, sent + hidden)
            except ConnectionResetError:  # it had not read all that was sent
                answer = b""
            if answer:
                assert answer.startswith(b"HTTP/1.1 %d " % status)
            assert b'etcdserver"' not in answer
            assert served.replica.proposed == []
            assert (await ask(served, "GET", "/version"))[0] == 200

    asyncio.run(story())


def test_a_head_without_an_end_is_not_read_to_the_end():
    async def story() -> None:
        async with serve() as served:
            reader, writer = await asyncio.open_connection("127.0.0.1", served.port)
            writer.write(b"GET /" + bytes(http_client.HEAD_BYTES_MAX).replace(b"\0", b"a"))
            assert (await reader.readline()).startswith(b"HTTP/1.1 431 ")
            writer.close()

    asyncio.run(story())


def test_a_request_that_does_not_come_whole_in_time_is_given_up(monkeypatch):
    monkeypatch.setattr(http_client, "REQUEST_TIMEOUT_S", 0.05)

    async def story() -> None:
        async with serve() as served:
            for begun in (b"GET /ver", b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{"):
                assert await talk(served, begun) == b""

    asyncio.run(story())


@pytest.mark.slow
def test_a_client_that_leaves_frees_its_place():
    async def story() -> None:
        async with serve(in_flight_max=1) as served:
            served.replica.quorum.clear()
            _, writer = await asyncio.open_connection("127.0.0.1", served.port)
            body = json.dumps({"key": b64(b"a")}).encode()
            writer.write(b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
            await served.replica.has_waiters.wait()
            writer.transport.abort()
            await served.replica.no_waiters.wait()
            served.replica.quorum.set()
            assert (await ask(served, "POST", "/v3/kv/put", {"key": b64(b"b")}))[0] == 200

    asyncio.run(story())


@pytest.mark.needs("curl")
def test_curl_sends_a_large_body_in_its_own_way():
    """Not as JSON by name, and not before it was told to go on."""

    async def story() -> None:
        async with serve() as served:
            body = json.dumps({"key": b64(b"a"), "value": b64(bytes(1_500_000))})
            url = f"http://127.0.0.1:{served.port}/v3/kv/put"
            command = ["curl", "-sS", "--max-time", "60", "-d", "@-", url]
            done = await asyncio.to_thread(
                subprocess.run, command, input=body.encode(), capture_output=True, check=True
            )
            assert json.loads(done.stdout)["header"]["revision"] == "2"

    asyncio.run(story())
