"""etcd's JSON API over HTTP/1.1, through a minimal client: a full HTTP library would cost more than the servers do."""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

import httptools
import orjson

from benchmarks import BenchmarkError, Json
from benchmarks.interfaces.jobs import StoreClient
from benchmarks.load.workloads import Runner, check


@asynccontextmanager
async def connect(runner: Runner, node_id: int) -> AsyncIterator[StoreClient]:
    yield _JsonClient(runner, node_id, await _open_connection(runner, node_id))


class _Connection(asyncio.Protocol):
    """One connection with one request at a time. The parser calls the methods whose names start with `on_`."""

    def __init__(self) -> None:
        self._parser = httptools.HttpResponseParser(self)
        self._chunks: list[bytes] = []
        self._messages: asyncio.Queue[bytes | BenchmarkError] = asyncio.Queue()

    def send(self, path: str, request: Json) -> None:
        """Start a request. Its bytes are encoded in base64."""
        body = orjson.dumps(request, default=lambda data: b64encode(data).decode())
        head = f"POST /v3/{path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Type: application/json\r\n"
        self._transport.write(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body)

    async def receive(self) -> Any:
        """Return the next response, or the next message of a stream."""
        message = await self._messages.get()
        if isinstance(message, BenchmarkError):
            raise message
        return orjson.loads(message)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        self._host = "{}:{}".format(*transport.get_extra_info("peername"))

    def connection_lost(self, exc: Exception | None) -> None:
        self._messages.put_nowait(BenchmarkError(f"connection lost: {exc or 'closed by the server'}"))

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        body, self._chunks = b"".join(self._chunks), []
        is_ok = self._parser.get_status_code() == 200
        self._messages.put_nowait(body if is_ok else BenchmarkError(f"call failed: {body!r}"))


class _StreamConnection(_Connection):
    """A connection whose response never ends, and has one message on each line."""

    def on_body(self, chunk: bytes) -> None:
        *line_ends, rest = chunk.split(b"\n")
        for line_end in line_ends:
            self._chunks.append(line_end)
            self.on_message_complete()
        self._chunks.append(rest)


async def _open_connection(runner: Runner, node_id: int, kind: type[_Connection] = _Connection) -> _Connection:
    host, port = runner.cluster.endpoint(node_id).split(":")
    transport, connection = await asyncio.get_running_loop().create_connection(kind, host, int(port))
    runner.callback(transport.abort)
    return connection


class _JsonClient(StoreClient):
    def __init__(self, runner: Runner, node_id: int, connection: _Connection) -> None:
        self._runner = runner
        self._node_id = node_id
        self._connection = connection

    async def _call(self, path: str, **request: object) -> Any:
        self._connection.send(path, request)
        return await self._connection.receive()

    async def put(self, key: bytes, value: bytes) -> None:
        await self._call("kv/put", key=key, value=value)

    async def get(self, key: bytes) -> bytes:
        kvs = (await self._call("kv/range", key=key)).get("kvs")
        return b64decode(kvs[0]["value"]) if kvs else b""

    async def range(self, start: bytes, end: bytes) -> tuple[int, bytes]:
        kvs = (await self._call("kv/range", key=start, range_end=end)).get("kvs", [])
        return len(kvs), b64decode(kvs[-1]["value"]) if kvs else b""

    async def delete(self, start: bytes, end: bytes) -> int:
        return int((await self._call("kv/deleterange", key=start, range_end=end)).get("deleted", 0))

    async def put_all(self, values: Mapping[bytes, bytes]) -> None:
        puts = [{"request_put": {"key": key, "value": value}} for key, value in values.items()]
        check(len((await self._call("kv/txn", success=puts))["responses"]) == len(values), "a transaction of puts")

    async def get_all(self, keys: Sequence[bytes]) -> list[bytes]:
        responses = (await self._call("kv/txn", success=[{"request_range": {"key": key}} for key in keys]))["responses"]
        return [b64decode(kv["value"]) for response in responses for kv in response["response_range"].get("kvs", [])]

    async def swap(self, key: bytes, old: bytes, new: bytes) -> bool:
        compare = {"key": key, "target": "VALUE", "value": old}
        response = await self._call("kv/txn", compare=[compare], success=[{"request_put": {"key": key, "value": new}}])
        return bool(response.get("succeeded"))

    async def grant(self, ttl_s: int) -> int:
        return int((await self._call("lease/grant", TTL=ttl_s))["ID"])

    async def renew(self, lease: int) -> int:
        return int((await self._call("lease/keepalive", ID=str(lease)))["result"].get("TTL", 0))

    async def revoke(self, lease: int) -> None:
        await self._call("lease/revoke", ID=str(lease))

    @asynccontextmanager
    async def lock(self, name: bytes, lease: int) -> AsyncIterator[None]:
        response = await self._call("lock/lock", name=name, lease=str(lease))
        yield
        await self._call("lock/unlock", key=response["key"])

    async def watch(self, key: bytes) -> AsyncIterator[bytes]:
        stream = await _open_connection(self._runner, self._node_id, _StreamConnection)
        stream.send("watch", {"create_request": {"key": key}})
        check((await stream.receive())["result"].get("created"), "a watch")

        async def values() -> AsyncIterator[bytes]:
            while True:
                for event in (await stream.receive())["result"].get("events", []):
                    yield b64decode(event["kv"]["value"])

        return values()
