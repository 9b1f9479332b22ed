"""The JSON gateway: encoding, streams, HTTP/1.1 framing and memory limits."""

import asyncio
import base64
import http.client
import json
import subprocess
from itertools import count

import pytest
from kvproto.etcd.rpc_pb2 import RangeResponse, RequestOp, TxnRequest
from kvproto.status import Code

from kvstore.api import ApiError
from kvstore.api.frontend.gateway import http1, json_codec
from kvstore.api.frontend.gateway.routes import PREFIXES, ROUTES
from kvstore.callers import UNMETERED, Reservation, Scheduler
from kvstore.state.resumable import finish
from tests.api.fake_replica import CLUSTER_ID, FakeReplica, etcd_methods
from tests.api.frontend.helpers import exchange, fake_method, http_request, serve
from tests.state.helpers import put
from tests.waiting import WAIT_S, until


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def raw_post(path: bytes, request: object) -> bytes:
    body = json.dumps(request).encode()
    return b"POST %b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (path, len(body), body)


async def test_every_etcd_method_has_a_route():
    methods = etcd_methods(FakeReplica())
    reachable = set(ROUTES.values())
    assert set(methods) - reachable == {"/etcdserverpb.KV/RangeStream"}  # has no route in etcd either


@pytest.mark.parametrize("prefix", PREFIXES)  # the API versions in the URL, such as /v3
async def test_put_and_range(prefix):
    async with serve() as server:
        key, value = b64(b"\0\xff"), b64(b"1")
        status, response = await http_request(server, "POST", f"{prefix}/kv/put", {"key": key, "value": value})
        # The server runs on a `FakeReplica`, which always reports member 1 and term 7.
        header = {"cluster_id": str(CLUSTER_ID), "member_id": "1", "revision": "2", "raft_term": "7"}
        assert (status, response) == (200, {"header": header})
        status, response = await http_request(
            server, "POST", f"{prefix}/kv/range", {"key": key, "limit": "1", "sort_order": 2}
        )
        kv = {"key": key, "create_revision": "2", "mod_revision": "2", "version": "1", "value": value}
        assert (status, response) == (200, {"header": header, "kvs": [kv], "count": "1"})


@pytest.mark.parametrize(
    "body",
    [
        *('{"key":', "[]", '"a"', "{} {}", "\xff", '{"key": "*"}', '{"limit": "x"}'),
        pytest.param("[" * 99_999, id="nested"),
        pytest.param("{}" * 2_000_000, id="two million values"),
    ],
)
async def test_malformed_body_is_rejected(body):
    async with serve() as server:
        status, response = await http_request(server, "POST", "/v3/kv/range", body.encode("latin-1"))
        assert status == 400
        assert response["code"] == Code.INVALID_ARGUMENT
        assert response["error"] == response["message"]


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
async def test_invalid_enum_or_base64_is_rejected(path, body):
    async with serve() as server:
        assert (await http_request(server, "POST", f"/v3/{path}", body))[0] == 400


async def test_alternative_encodings_are_accepted():
    async with serve() as server:
        await http_request(
            server, "POST", "/v3/kv/put", {"key": b64(b"\xff\xfe"), "value": "YWJj\nZGVm\n", "lease": None}
        )
        for key in ("//4=", "__4=", "__4"):  # standard, URL-safe and unpadded base64
            for order in ("DESCEND", 2, "2"):
                status, response = await http_request(server, "POST", "/v3/kv/range", {"key": key, "sort_order": order})
                assert (status, response["kvs"][0]["value"]) == (200, b64(b"abcdef"))


async def test_error_responses():
    async with serve() as server:
        message = "etcdserver: key is not provided"
        error = {"error": message, "message": message, "code": Code.INVALID_ARGUMENT}
        assert await http_request(server, "POST", "/v3/kv/put", {}) == (400, error)
        assert (await http_request(server, "GET", "/v3/kv/put"))[0] == 405
        assert (await http_request(server, "PUT", "/v3/kv/put", {}))[0] == 405
        assert (await http_request(server, "POST", "/v3/nothing", {}))[0] == 404
        assert (await http_request(server, "GET", "/nothing"))[0] == 404


async def test_metrics_count_requests_by_method_and_code():
    async with serve() as server:
        await http_request(server, "POST", "/v3/kv/put", {"key": b64(b"a")})
        await http_request(server, "POST", "/v3/kv/put", {})
        status, text = await http_request(server, "GET", "/metrics")
        lines = text.decode().splitlines()
        assert status == 200
        labels = 'grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"'
        for code in ("OK", "InvalidArgument"):
            assert f'grpc_server_handled_total{{grpc_code="{code}",{labels}}} 1.0' in lines
        assert "kvstore_client_connections 1.0" in lines


async def test_stream_sends_one_object_per_chunk_until_disconnect():
    async with serve() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(raw_post(b"/v3/watch", {"create_request": {"key": b64(b"a")}}))
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 OK\r\n")
        assert (await read_chunk(reader))["result"]["created"]
        await http_request(server, "POST", "/v3/kv/put", {"key": b64(b"a"), "value": b64(b"1")})
        assert (await read_chunk(reader))["result"]["events"][0]["kv"]["value"] == b64(b"1")
        assert server.frontend.streams == 1
        writer.close()
        await until(lambda: server.frontend.streams == 0)


async def read_chunk(reader: asyncio.StreamReader) -> dict[str, dict[str, object]]:
    size = int(await reader.readline(), 16)
    data = await reader.readexactly(size + 2)
    assert data.endswith(b"}\n\r\n")
    return json.loads(data)


async def test_stream_error_is_last_object():
    async def fail(requests, context):
        yield RangeResponse(count=1)
        raise ApiError(Code.UNAVAILABLE, "no more")

    method = fake_method("Watch/Watch", stream_handler=fail)
    async with serve(extra_methods=(method,)) as server:
        status, text = await asyncio.to_thread(read_watch_lines, server.port)
        assert status == 200
        assert text == [
            {"result": {"count": "1"}},
            {"error": {"grpc_code": Code.UNAVAILABLE, "http_code": 503, "message": "no more"}},
        ]


def read_watch_lines(port: int) -> tuple[int, list[object]]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("POST", "/v3/watch", "{}")
    response = connection.getresponse()
    lines = [json.loads(line) for line in response]
    connection.close()
    return response.status, lines


async def test_pipelined_requests():
    async with serve() as server:
        get = b"GET /version HTTP/1.1\r\nHost: a\r\n%b\r\n"
        response = await exchange(server, get % b"" + get % b"" + get % b"Connection: close\r\n")
        assert response.count(b"HTTP/1.1 200 OK\r\n") == 3
        assert response.count(b'"etcdserver"') == 3


@pytest.mark.slow
async def test_large_request_does_not_block_event_loop():
    # The slices and the polls avoid the real clock, by which a fast machine can end the request between two polls.
    async with serve(scheduler=Scheduler(clock=count(step=1e-4).__next__)) as server:
        body = '{"success": [' + "{}," * 90_000 + "{}]}"
        large = asyncio.ensure_future(http_request(server, "POST", "/v3/kv/txn", body))
        async with asyncio.timeout(WAIT_S):
            while server.frontend.scheduler.held_bytes < 10_000_000:  # noqa: ASYNC110  until decoding has begun
                await asyncio.sleep(0)
        for _ in range(3):  # `http_request` would use a thread, which can wait for the GIL until the decoding has ended
            response = await exchange(server, b"GET /version HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            assert response.startswith(b"HTTP/1.1 200 OK\r\n")
        assert server.frontend.scheduler.held_bytes > 10_000_000
        assert not large.done()
        assert (await large)[0] == 400
        await until(lambda: server.frontend.scheduler.held_bytes == 0)


async def test_unread_response_blocks_pipelined_requests():
    async with serve() as server:
        await http_request(server, "POST", "/v3/kv/put", {"key": b64(b"a"), "value": b64(bytes(1_000_000))})
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        request = raw_post(b"/v3/kv/range", {"key": b64(b"a")})
        writer.write(request * 10_000)
        await until(lambda: server.frontend._connections.clients)
        (client,) = server.frontend._connections.clients
        await until(lambda: not client._can_write.is_set())  # the server's write buffer for this client is full
        for _ in range(5):
            assert (await http_request(server, "GET", "/version"))[0] == 200
        assert client._transport.get_write_buffer_size() < 3_000_000
        writer.transport.abort()


@pytest.mark.slow
@pytest.mark.parametrize("step_s", [0, 0.01], ids=["idle node", "every slice ends early"])
async def test_stalled_upload_is_closed_once_another_needs_its_memory(step_s):
    head = b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 3999999\r\n\r\n"
    scheduler = Scheduler(memory_max=4_000_000, clock=count(step=step_s).__next__)
    async with serve(scheduler=scheduler) as server:
        first_reader, first = await asyncio.open_connection("127.0.0.1", server.port)
        first.write(head + bytes(3_000_000))
        await until(lambda: scheduler.held_bytes > 3_000_000)
        _, second = await asyncio.open_connection("127.0.0.1", server.port)
        second.write(head + bytes(1_200_000))
        assert b"raise --max-client-memory-bytes" in await first_reader.read()
        assert (await http_request(server, "POST", "/v3/kv/put", {"key": "YQ==", "value": "a" * 2000}))[0] == 200
        first.close()
        second.close()
        await until(lambda: scheduler.held_bytes == 0)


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
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + bytes(80) + b"\r\n\r\n", 400),  # a TLS handshake
        (b"GET /version HTTP/1.1\r\nHost: a\r\nA: " + b"a" * 70_000 + b"\r\n\r\n", 431),
        (b"POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9999999\r\n\r\n" + bytes(4_300_000), 413),
    ],
)
async def test_ambiguous_or_oversized_request_closes_connection(sent, status):
    """A request smuggled in behind the invalid one must not be served."""
    smuggled = b"GET /version HTTP/1.1\r\nHost: hidden\r\n\r\n"
    async with serve() as server:
        try:
            response = await exchange(server, sent + smuggled)
        except ConnectionResetError:  # the server closed with input still unread
            response = b""
        if response:
            assert response.startswith(b"HTTP/1.1 %d " % status)
        assert b'etcdserver"' not in response  # a JSON key in the response to /version
        assert server.replica.proposed == []
        assert (await http_request(server, "GET", "/version"))[0] == 200


async def test_unterminated_head_is_rejected_at_limit():
    async with serve() as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"GET /" + b"a" * http1.HEAD_BYTES_MAX)
        assert (await reader.readline()).startswith(b"HTTP/1.1 431 ")
        writer.close()


@pytest.mark.slow
async def test_disconnect_ends_the_call():
    async with serve() as server:
        server.replica.lose_quorum()
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(raw_post(b"/v3/kv/put", {"key": b64(b"a")}))
        await server.replica.has_blocked_calls.wait()  # the put now waits for a quorum
        writer.transport.abort()
        await server.replica.has_no_blocked_calls.wait()
        server.replica.regain_quorum()
        assert (await http_request(server, "POST", "/v3/kv/put", {"key": b64(b"b")}))[0] == 200


@pytest.mark.needs("curl")
async def test_curl_large_body():
    """curl sends a form content type and `Expect: 100-continue`."""
    async with serve() as server:
        body = json.dumps({"key": b64(b"a"), "value": b64(bytes(1_500_000))})
        url = f"http://127.0.0.1:{server.port}/v3/kv/put"
        command = ["curl", "-sS", "--max-time", "60", "-d", "@-", url]
        result = await asyncio.to_thread(subprocess.run, command, input=body.encode(), capture_output=True, check=True)
        assert json.loads(result.stdout)["header"]["revision"] == "2"


def test_large_messages_are_converted_in_steps_to_the_same_result():
    puts = [RequestOp(request_put=put(b"%d" % number, bytes(100), prev_kv=True)) for number in range(100)]
    request = TxnRequest(compare=[{"key": b"a", "version": 0}], success=[{"request_txn": {"failure": puts}}, *puts])
    reservation, method = Reservation(UNMETERED), etcd_methods(FakeReplica())["/etcdserverpb.KV/Txn"]
    text = json_codec.encode_message(request)
    assert b"".join(finish(json_codec.encode_in_steps(request, reservation))) == text
    assert finish(json_codec.decode_in_steps(text, method, reservation)) == [request]
    assert len(list(json_codec.encode_in_steps(request, reservation))) > 200
    assert len(list(json_codec.decode_in_steps(text, method, reservation))) > 200


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        ('"7587869753155676678.0"', 7587869753155676678),
        ('"7.587869753155676678e18"', 7587869753155676678),
        ("7587869753155676678", 7587869753155676678),
        ("1e3", 1000),
        ("7587869753155676678.0", 7587869753155676678),
        ("9007199254740993.0", 9007199254740993),
        ("1.00000000000000000001", None),
        ("1e99999999999999999999", None),
        ("NaN", None),
        ('"7587869753155676678.5"', None),
        ('"1.00000000000000000001"', None),
        ('"1e999999999"', None),
        ('"1e-999999999"', None),
        ('"NaN"', None),
    ],
)
async def test_integer_is_exact_or_refused(number, expected):
    body = b'{"TTL": 60, "ID": %b}' % number.encode()
    async with serve() as server:
        sent = b"POST /v3/lease/grant HTTP/1.0\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        response = await exchange(server, sent)
    assert (b" 400 " if expected is None else b'"ID":"%d"' % expected) in response


@pytest.mark.parametrize(
    ("target", "status"),
    [
        (b"GET http://a:1/version", b"200"),
        (b"GET HTTPS://a/readyz?verbose", b"200"),
        (b"POST http://[::1]:1/v3/maintenance/status", b"200"),
        (b"GET http://a/unknown", b"404"),
        (b"GET http://version", b"302"),
    ],
)
async def test_target_may_be_in_absolute_form(target, status):
    async with serve() as server:
        response = await exchange(server, target + b" HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    assert response.split()[1] == status


@pytest.mark.slow
@pytest.mark.needs("curl")
@pytest.mark.parametrize("protocol", ["--http1.1", "--http2-prior-knowledge"])
async def test_grpc_timeout_ends_a_call(protocol):
    async with serve() as server:

        async def post(path: str, request: object, timeout: str = "0S") -> str:
            command = ["curl", "-s", "--noproxy", "*", protocol, "-m", str(WAIT_S), "-w", " %{http_code}"]
            command += ["-H", f"Grpc-Timeout: {timeout}", "-d", json.dumps(request), f"{server.endpoint}/v3/{path}"]
            return (await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)).stdout

        for lease in (1, 2):
            await post("lease/grant", {"ID": lease, "TTL": 600})
        assert (await post("lock/lock", {"name": b64(b"lock"), "lease": 1}, "60000000000n")).endswith(" 200")
        assert (await post("lock/lock", {"name": b64(b"lock"), "lease": 2}, "300m")).endswith(" 504")
        await until(lambda: server.replica.store.key_index.key_count == 1)  # the waiter has left the queue
        assert '"grpc_code":4' in await post("watch", {"create_request": {"key": b64(b"a")}}, "300m")
        assert (await post("kv/range", {"key": b64(b"a")}, "soon")).endswith(" 400")
