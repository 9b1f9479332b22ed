"""JSON, probes and the console over HTTP/2: the same answers, checks and limits as over HTTP/1.1."""

import asyncio
import base64
import http.client
import json
from contextlib import asynccontextmanager

import pytest
from h2.errors import ErrorCodes
from h2.events import InformationalResponseReceived
from kvproto.status import Code

from kvstore.api.frontend import ServingState, grpc_connection
from kvstore.api.frontend.gateway import handlers
from kvstore.api.frontend.gateway.http2 import Http2Responder
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.callers import Scheduler
from kvstore.net.http2.frames import DATA, END_STREAM, frame
from tests.api.frontend.helpers import HTTP2_HANDSHAKE, exchange, headers_frame, serve
from tests.net.http2.helpers import ClientServerPair
from tests.state.helpers import put
from tests.waiting import WAIT_S, until

KEY = b'{"key": "YQ=="}'
IDLE_BYTES_MAX = 32_000  # the fixed charge for one connection, and a little more
WATCH = b'{"create_request": %b}' % KEY


def put_of(size: int) -> bytes:
    return b'{"key": "YQ==", "value": "%b"}' % base64.b64encode(bytes(size))


class Client(ClientServerPair):
    """An HTTP/2 client that writes only while it waits."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__()
        self.reader, self.writer = reader, writer
        self.continued: list[int] = []
        self._unsent: dict[int, memoryview] = {}

    def start(self, method: str, path: str, body: bytes | None = b"", headers=()) -> int:
        """Queue a request. If `body` is None, leave the request incomplete."""
        stream_id = self.client.get_next_available_stream_id()
        pseudo = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "localhost")]
        self.client.send_headers(stream_id, [*pseudo, *headers], end_stream=body == b"")
        if body:
            self._unsent[stream_id] = memoryview(body)
        return stream_id

    def send(self) -> None:
        for stream_id in list(self._unsent):
            rest = self._unsent.pop(stream_id)
            while rest and stream_id not in self.reset:
                size = min(len(rest), 16384, self.client.local_flow_control_window(stream_id))
                if not size:
                    self._unsent[stream_id] = rest
                    break
                self.client.send_data(stream_id, bytes(rest[:size]), end_stream=size == len(rest))
                rest = rest[size:]
        self.writer.write(self.client.data_to_send())

    async def wait(self, condition, *, acknowledge_data: bool = True) -> None:
        while not condition():
            self.send()
            data = await asyncio.wait_for(self.reader.read(1 << 20), WAIT_S)
            assert data, "the server has closed the connection"
            for event in self.client.receive_data(data):
                self.record_client_event(event, acknowledge_data=acknowledge_data)
                if isinstance(event, InformationalResponseReceived):
                    self.continued.append(event.stream_id)

    async def response(self, stream_id: int) -> tuple[int, dict[str, str], bytes]:
        await self.wait(lambda: stream_id in self.ended)
        headers = dict(self.headers[stream_id])
        return int(headers.pop(":status")), headers, bytes(self.data.get(stream_id, b""))

    async def status(self, *request) -> int:
        return (await self.response(self.start(*request)))[0]


@asynccontextmanager
async def http2_client(port: int):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        yield Client(reader, writer)
    finally:
        writer.close()


def over_http1(port: int, method: str, path: str, body: bytes, headers) -> tuple[int, dict[str, str], bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    connection.request(method, path, body, {"Host": "localhost", **dict(headers)})
    response = connection.getresponse()
    fields = {name.lower(): value for name, value in response.getheaders() if name != "Transfer-Encoding"}
    result = response.status, fields, response.read()
    connection.close()
    return result


@pytest.mark.slow
async def test_answers_equal_those_over_http1():
    requests = [
        *(("GET", path, b"", (), 200) for path in ("/version", "/readyz?verbose", "/health", "/ui/", "/ui/main.js")),
        ("GET", "/", b"", (), 302),
        ("HEAD", "/livez", b"", (), 200),
        ("OPTIONS", "/x", b"", (), 200),
        ("GET", "/x", b"", (), 404),
        ("GET", "/v3/kv/put", b"", (), 405),
        ("POST", "/v3/kv/range", KEY, (), 200),  # a response that is larger than the client's window
        ("POST", "/v3/kv/range", b'{"key": "Yg=="}', [("origin", "http://localhost")], 200),
        ("POST", "/v3/kv/range", KEY + b" " * 3_000_000, (), 200),  # a request that is larger than the server's window
        ("POST", "/v3/kv/range", b"\0\0\0\0\2{}", (), 400),  # looks like a gRPC message
        ("POST", "/v3/kv/put", b"", (), 400),
        ("POST", "/v3/kv/put", KEY, [("origin", "https://other.example")], 403),
        ("POST", "/v3/kv/put", KEY, [("sec-fetch-site", "cross-site")], 403),
        ("POST", "/v3/kv/put", KEY, [("sec-fetch-site", "same-origin"), ("origin", "http://other.example")], 403),
        ("POST", "/v3/kv/put", KEY, [("grpc-metadata-kvstore-cluster-id", "x")], 400),
        ("POST", "/v3/lease/leases", b"", (), 200),
        ("POST", "/v3/lease/keepalive", b'{"ID": 1} {"ID": 2}', (), 200),
        ("POST", "/v3/watch", b"[", (), 400),
    ]
    async with serve() as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", put_of(1_000_000)) == 200
        for *request, status in requests:
            expected = await asyncio.to_thread(over_http1, server.port, *request)
            assert expected[0] == status, request[:2]
            assert await client.response(client.start(*request)) == expected, request[:2]
        await until(lambda: server.frontend.scheduler.held_bytes < IDLE_BYTES_MAX)


async def test_watch_runs_beside_grpc_until_it_is_reset():
    async with serve() as server, http2_client(server.port) as client:
        watch = client.start("POST", "/v3/watch", WATCH)
        await client.wait(lambda: watch in client.data)
        client.call(put(b"a", b"1").SerializeToString())
        await client.wait(lambda: client.data[watch].count(b"\n") == 2)
        assert json.loads(client.data[watch].splitlines()[1])["result"]["events"][0]["kv"]["value"] == "MQ=="
        client.client.reset_stream(watch)
        client.send()
        await until(lambda: server.frontend.streams == 0)


async def test_puts_that_arrive_together_share_an_entry():
    async with serve(scheduler=Scheduler(clock=lambda: 0.0)) as server, http2_client(server.port) as client:
        puts = [client.start("POST", "/v3/kv/put", KEY) for _ in range(5)]
        assert [(await client.response(stream_id))[0] for stream_id in puts] == [200] * 5
        assert len(server.replica.proposed) == 1


async def test_request_that_is_reset_at_once_is_not_served():
    async with serve(scheduler=Scheduler(clock=lambda: 0.0)) as server, http2_client(server.port) as client:
        for _ in range(20):
            client.client.reset_stream(client.start("POST", "/v3/lease/leases"))
        assert await client.status("GET", "/version") == 200
        assert server.replica.read_index_requests == 0


async def test_invalid_body_ends_only_its_own_request():
    async with serve() as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", bytes(4_300_000)) == 413
        for length in ("3", "99", "+15", "15, 15"):
            stream_id = client.start("POST", "/v3/kv/put", None, [("content-length", length)])
            client.send()
            client.writer.write(frame(DATA, END_STREAM, stream_id, KEY))
            await client.wait(lambda stream_id=stream_id: stream_id in client.reset)
            assert client.reset[stream_id] == ErrorCodes.PROTOCOL_ERROR
        assert server.replica.proposed == []
        assert await client.status("POST", "/v3/kv/put", KEY) == 200
        await until(lambda: server.frontend.scheduler.held_bytes < IDLE_BYTES_MAX)


async def test_stalled_body_ends_only_its_own_request(monkeypatch):
    monkeypatch.setattr(grpc_connection, "STALL_CHECK_S", 0.03)
    async with serve() as server, http2_client(server.port) as client:
        stalled = client.start("POST", "/v3/kv/put", None, [("content-length", "999999"), ("expect", "100-continue")])
        assert (await client.response(stalled))[0] == 408
        assert client.continued == [stalled]
        await until(lambda: server.frontend.scheduler.held_bytes < IDLE_BYTES_MAX)
        assert await client.status("POST", "/v3/kv/put", KEY) == 200


async def test_uploads_that_can_never_fit_together_are_refused():
    async with serve(scheduler=Scheduler(memory_max=20_000_000)) as server, http2_client(server.port) as client:
        uploads = [client.start("POST", "/v3/kv/put", None, [("content-length", "4000000")]) for _ in range(10)]
        status, _, body = await client.response(uploads[-1])
        assert (status, json.loads(body)["code"]) == (429, Code.RESOURCE_EXHAUSTED)
        assert uploads[0] not in client.headers


def range_to(end: bytes) -> bytes:
    return b'{"key": "YQ==", "range_end": "%b"}' % base64.b64encode(end)


FILLS_MEMORY = range_to(b"b" * 25_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "peak_bytes"),
    [
        pytest.param(KEY, 25_000_000, id="get"),
        pytest.param(range_to(b"b"), 25_000_000, id="range"),
        pytest.param(FILLS_MEMORY, 25_000_000, id="requests fill the memory"),
        # Padding must not take the node near twice its limit, where it closes a connection after the shortest pause.
        pytest.param(KEY + b" " * 32_000, 15_000_000, id="padded, in a batch"),
        pytest.param(KEY + b" " * 40_000, 15_000_000, id="padded, in a task"),
    ],
)
async def test_unread_responses_do_not_pile_up(body, peak_bytes):
    scheduler = Scheduler(memory_max=10_000_000)
    async with serve(scheduler=scheduler) as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", put_of(300_000)) == 200
        gets = [client.start("POST", "/v3/kv/range", body) for _ in range(100)]
        held = []
        overcommitted = []

        def have_ended() -> bool:
            held.append(scheduler.held_bytes)
            overcommitted.append(scheduler.memory.overcommit_bytes)
            return set(gets) <= set(client.ended)

        await client.wait(have_ended)
        assert {client.headers[get][":status"] for get in gets} == {"200"}
        assert max(held) < peak_bytes  # the limit is soft, but the 100 responses alone would take 40 MB
        if body is FILLS_MEMORY:  # the node must raise its limit to get to the window updates behind the requests
            assert max(overcommitted) > 0


@pytest.mark.parametrize("body", [KEY, range_to(b"b")], ids=["get", "range"])
async def test_text_of_an_unread_response_is_charged_once(body):
    scheduler = Scheduler()
    async with serve(scheduler=scheduler) as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", put_of(900_000)) == 200
        get = client.start("POST", "/v3/kv/range", body)
        await client.wait(lambda: get in client.headers, acknowledge_data=False)
        # The value takes 0.9 MB, and its text takes 1.2 MB.
        assert 1_100_000 < scheduler.held_bytes < 2_200_000


async def test_responses_of_a_batch_are_not_charged_again_when_they_are_sent(monkeypatch):
    respond = Http2Responder.respond
    held = []

    def respond_and_measure(*arguments):
        respond(*arguments)
        held.append(scheduler.held_bytes)

    scheduler = Scheduler(clock=lambda: 0.0)
    async with serve(scheduler=scheduler) as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", put_of(300_000)) == 200
        monkeypatch.setattr(Http2Responder, "respond", respond_and_measure)
        gets = [client.start("POST", "/v3/kv/range", KEY) for _ in range(10)]
        await client.wait(lambda: set(gets) <= set(client.ended))
    # Each value and its text take 0.7 MB. The first response is measured while its text is being handed over.
    assert 7_000_000 < max(held) < 7_700_000


@pytest.mark.parametrize("padding_bytes", [32_000, 40_000], ids=["in a batch", "in a task"])
async def test_waiting_call_is_not_charged_for_the_memory_that_decoding_has_freed(monkeypatch, padding_bytes):
    read_valid = ReadPath.read_valid
    held = []

    async def measure_and_read(*arguments):
        held.append(scheduler.held_bytes)
        await read_valid(*arguments)

    monkeypatch.setattr(ReadPath, "read_valid", measure_and_read)
    scheduler = Scheduler()
    async with serve(scheduler=scheduler) as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/range", range_to(b"b") + b" " * padding_bytes) == 200
    assert padding_bytes < held[0] < 3 * padding_bytes


@pytest.mark.slow
async def test_responses_that_wait_to_be_encoded_do_not_cost_the_connection(monkeypatch):
    """On a busy node, a batch builds many responses before the first of them is encoded."""
    spawn = handlers._spawn

    def spawn_late(connection, stream_id, responder, handle, account, **options):
        async def handle_late():
            await asyncio.sleep(starts_at - loop.time())
            await handle()

        return spawn(connection, stream_id, responder, handle_late, account, **options)

    loop = asyncio.get_running_loop()
    async with serve(scheduler=Scheduler(memory_max=10_000_000)) as server, http2_client(server.port) as client:
        assert await client.status("POST", "/v3/kv/put", put_of(300_000)) == 200
        starts_at = loop.time() + 1.5
        monkeypatch.setattr(handlers, "_spawn", spawn_late)
        gets = [client.start("POST", "/v3/kv/range", KEY) for _ in range(100)]
        await client.wait(lambda: set(gets) <= set(client.ended))
        assert {client.headers[get][":status"] for get in gets} == {"200"}


async def test_node_that_refuses_grpc_serves_the_rest():
    async with serve() as server, http2_client(server.port) as older:
        watch = older.start("POST", "/v3/watch", WATCH)
        await older.wait(lambda: watch in older.data)
        server.frontend.set_state(ServingState(refuses_grpc=True))

        # A gRPC client must not get the SETTINGS, whether or not it waits for them.
        assert await exchange(server, HTTP2_HANDSHAKE) == b""
        assert await exchange(server, HTTP2_HANDSHAKE + headers_frame("KV/Put")) == b""
        async with http2_client(server.port) as newer:
            assert await newer.status("GET", "/livez") == 200
            _, headers, _ = await newer.response(newer.call(put(b"a").SerializeToString()))
            assert int(headers["grpc-status"]) == Code.UNAVAILABLE
            assert server.replica.proposed == []
            assert await newer.status("POST", "/v3/kv/put", KEY) == 200
        await older.wait(lambda: b"events" in older.data[watch])


async def test_metrics_port_serves_no_data():
    async with serve() as server:
        frontend = type(server.frontend)(server.methods)
        port = frontend.listen("127.0.0.1:0", probes_only=True)
        await frontend.start()
        async with http2_client(port) as client:
            assert await client.status("GET", "/metrics") == 200
            assert await client.status("GET", "/ui/") == 404
            assert await client.status("POST", "/v3/kv/put", KEY) == 404
            _, headers, _ = await client.response(client.call(put(b"a").SerializeToString()))
            assert int(headers["grpc-status"]) == Code.UNAVAILABLE
        assert server.replica.proposed == []
        await frontend.stop(grace_s=0)


async def test_eviction_gives_each_request_an_error():
    async with serve() as server, http2_client(server.port) as client:
        watch = client.start("POST", "/v3/watch", WATCH)
        await client.wait(lambda: watch in client.data)
        server.replica.lose_quorum()
        upload, waiting = client.start("POST", "/v3/kv/put", None), client.start("POST", "/v3/kv/put", KEY)
        client.send()
        await server.replica.has_blocked_calls.wait()
        (connection,) = server.frontend._connections.clients
        connection.evict("some reason")
        for stream_id, status in ((watch, 200), (upload, 503), (waiting, 503)):
            response = await client.response(stream_id)
            assert response[0] == status
            assert b"some reason" in response[2]


@pytest.mark.parametrize("refuses_grpc", [False, True])
async def test_metrics_port_sends_its_settings_before_any_request(refuses_grpc):
    """HAProxy waits for the SETTINGS, and would otherwise take a healthy node for dead."""
    async with serve() as server:
        frontend = type(server.frontend)(server.methods)
        port = frontend.listen("127.0.0.1:0", probes_only=True)
        await frontend.start()
        frontend._dispatcher.refuses_grpc = refuses_grpc
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(HTTP2_HANDSHAKE)
        assert await reader.read(9)
        writer.close()
        await frontend.stop(grace_s=0)


async def test_json_request_with_a_malformed_grpc_timeout_is_refused():
    async with serve() as server, http2_client(server.port) as client:
        status, _, _ = await client.response(client.start("POST", "/v3/kv/put", KEY, [("grpc-timeout", "5s")]))
        assert status == 400
