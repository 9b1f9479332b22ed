"""Scripted session servers on loopback ports. Servers that share a `FakeStore` behave like the nodes of one cluster."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import grpc
import grpc.aio
from kvclient._connection.session.driver import STREAM_METHOD
from kvclient.errors import Code
from kvproto.command_pb2 import Entry
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.session_pb2 import ClientBatch, Error, Read, ServerBatch

from tests.client.connection.session.driver import add_put_results, expand_batch
from tests.client.servers import grpc_server, shared_loop


@dataclass(frozen=True)
class AbortStream:
    """Ends the stream with this status."""

    code: grpc.StatusCode = grpc.StatusCode.UNAVAILABLE
    text: str = "etcdserver: going away"


Reply = ServerBatch | AbortStream | None
Handler = Callable[["StreamServer", ClientBatch], Reply]


class FakeStore:
    """A key-value store that applies each (session, sequence) once."""

    def __init__(self) -> None:
        self.revision = 1
        self.last_session = 0
        self.values: dict[bytes, bytes] = {}
        self.responses: dict[tuple[int, int], rpc.PutResponse | rpc.DeleteRangeResponse | rpc.TxnResponse] = {}
        self.sessions: set[int] = set()
        self.applied_writes = 0

    def open(self, session: int) -> int:
        """Return the id of the session to resume, or of a new one if `session` is 0."""
        if session:
            return session
        self.last_session += 1
        self.sessions.add(self.last_session)
        return self.last_session

    def execute(self, batch: ClientBatch) -> ServerBatch:
        """Apply a batch and respond in reverse order."""
        responses = ServerBatch()
        for entry in reversed(batch.entries):
            if entry.session not in self.sessions:
                expired = Error(code=Code.NOT_FOUND, message="kvstore: session expired", session_expired=True)
                responses.writes.add(sequence=entry.sequence, error=expired)
                continue
            response = self._write(entry)
            if isinstance(response, rpc.PutResponse):
                add_put_results(responses, entry.sequence, response.header.revision)
            elif isinstance(response, rpc.DeleteRangeResponse):
                responses.writes.add(sequence=entry.sequence, delete_range=response)
            else:
                responses.writes.add(sequence=entry.sequence, txn=response)
        for read in reversed(batch.reads):
            self._read(read, responses)
        responses.header.revision = self.revision
        return responses

    def _write(self, entry: Entry) -> rpc.PutResponse | rpc.DeleteRangeResponse | rpc.TxnResponse:
        cached = self.responses.get((entry.session, entry.sequence))
        if cached is not None:
            return cached
        self.applied_writes += 1
        self.revision += 1
        response: rpc.PutResponse | rpc.DeleteRangeResponse | rpc.TxnResponse
        match entry.WhichOneof("command"):
            case "put":
                self.values[entry.put.key] = entry.put.value
                response = rpc.PutResponse()
            case "delete_range":
                response = rpc.DeleteRangeResponse(
                    deleted=int(self.values.pop(entry.delete_range.key, None) is not None)
                )
            case _:
                response = self._txn(entry.txn)
        response.header.revision = self.revision
        self.responses[entry.session, entry.sequence] = response
        return response

    def _txn(self, txn: rpc.TxnRequest) -> rpc.TxnResponse:
        """Execute a transaction. A comparison can test only that a key has a given value or does not exist."""
        succeeded = all(
            self.values.get(compare.key) == compare.value
            if compare.target == rpc.Compare.VALUE
            else (compare.key not in self.values)
            for compare in txn.compare
        )
        response = rpc.TxnResponse(succeeded=succeeded)
        for operation in txn.success if succeeded else txn.failure:
            self.values[operation.request_put.key] = operation.request_put.value
            response.responses.add().response_put.header.revision = self.revision
        return response

    def _read(self, read: Read, responses: ServerBatch) -> None:
        response = responses.reads.add(read_id=read.read_id)
        if read.HasField("txn"):
            response.txn.succeeded = True
            return
        response.range.header.revision = self.revision
        first, end = read.range.key, read.range.range_end
        for key in sorted(self.values):
            if key == first or (end and first <= key and (key < end or end == b"\0")):
                response.range.kvs.add(key=key, value=self.values[key])
                response.range.count += 1


def answer_batch(server: "StreamServer", batch: ClientBatch) -> Reply:
    return server.store.execute(batch)


def ignore_batch(server: "StreamServer", batch: ClientBatch) -> Reply:
    return None


@dataclass
class StreamServer:
    """One scripted node.

    Attributes:
        first_batch_handlers: One handler for each of the first batches.
        on_batch: The handler for all later batches.
        open_session_reply: Merged into the response to a stream's first message, which opens the session. An
            `AbortStream` replaces that response, and None withholds it.
        requested_sessions: The session id requested by each stream.
        requests_max: The limit on requests that the server announces when it opens the session.
    """

    store: FakeStore = field(default_factory=FakeStore)
    first_batch_handlers: list[Handler] = field(default_factory=list)
    on_batch: Handler = answer_batch
    open_session_reply: ServerBatch | AbortStream | None = field(default_factory=ServerBatch)
    requests_max: int = 4096
    port: int = 0
    requested_sessions: list[int] = field(default_factory=list)
    batches: list[ClientBatch] = field(default_factory=list)
    open_streams: int = 0
    unsolicited_batches: "asyncio.Queue[ServerBatch | AbortStream]" = field(default_factory=asyncio.Queue)
    _write_lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # grpcio fails a write that overlaps another

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def write_ids(self) -> list[tuple[int, int]]:
        """The (session, sequence) of every write received, including retries."""
        return [(entry.session, entry.sequence) for batch in self.batches for entry in batch.entries]

    def push(self, batch: ServerBatch | AbortStream) -> None:
        """Send an unsolicited message from the background event loop on which the test servers run."""
        shared_loop().call(lambda: self.unsolicited_batches.put_nowait(batch))

    async def stream(self, requests: AsyncIterator[bytes], context: "grpc.aio.ServicerContext") -> None:
        self.open_streams += 1
        try:
            await self._serve(requests, context)
        finally:
            self.open_streams -= 1

    async def _serve(self, requests: AsyncIterator[bytes], context: "grpc.aio.ServicerContext") -> None:
        open_request = ClientBatch.FromString(await anext(aiter(requests)))
        self.requested_sessions.append(open_request.open.session)
        await self._send(self._open_response(open_request), context)
        push_task = asyncio.create_task(self._push(context))
        try:
            async for payload in requests:
                batch = expand_batch(ClientBatch.FromString(payload))  # unpacks grouped puts and gets
                self.batches.append(batch)
                handler = self.first_batch_handlers.pop(0) if self.first_batch_handlers else self.on_batch
                await self._send(handler(self, batch), context)
        finally:
            push_task.cancel()

    def _open_response(self, open_request: ClientBatch) -> Reply:
        if not isinstance(self.open_session_reply, ServerBatch):
            return self.open_session_reply
        opened = ServerBatch()
        opened.CopyFrom(self.open_session_reply)
        opened.opened.session = self.store.open(open_request.open.session)
        opened.opened.requests_max = self.requests_max
        opened.opened.bytes_max = 1 << 24
        return opened

    async def _push(self, context: "grpc.aio.ServicerContext") -> None:
        while True:
            await self._send(await self.unsolicited_batches.get(), context)

    async def _send(self, response: Reply, context: "grpc.aio.ServicerContext") -> None:
        match response:
            case ServerBatch():
                async with self._write_lock:
                    await context.write(response.SerializeToString())
            case AbortStream(code, text):
                await context.abort(code, text)


@contextmanager
def stream_server(store: FakeStore | None = None, **options) -> Iterator[StreamServer]:
    server = StreamServer(store or FakeStore(), **options)
    # `grpc_server` takes a function that looks up a method's handler, and yields the port that it listens on.
    with grpc_server({STREAM_METHOD: grpc.stream_stream_rpc_method_handler(server.stream)}.get) as server.port:
        yield server
