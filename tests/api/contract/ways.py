"""The ways in which a request can reach a node. Each sends it on a new connection, and returns the outcome."""

import asyncio
import json
from typing import Any

import hpack
from google.protobuf.json_format import ParseDict
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS
from kvproto.session_pb2 import ClientBatch, Open, ServerBatch

from benchmarks.isolation import inputs
from kvstore.net.http2 import frames
from tests.api.auth.denied_calls import RawClient
from tests.callers.every_call import OPEN_WINDOWS, Case, batch_of, served_methods
from tests.state.helpers import delete, get, put, revoke

Outcome = Any
"""A response, or the code and the message of an error."""

WAYS = ("unary", "in_pieces", "among_others", "beside_other_connections", "as_json", "in_session")
METHODS = {method.request_class: method for method in served_methods() if method.handler}
NEIGHBOUR_KEY = b"a/neighbour"
_NEIGHBOURS = {
    type(request): request
    for request in (
        get(NEIGHBOUR_KEY),
        put(NEIGHBOUR_KEY, lease=404),
        delete(NEIGHBOUR_KEY),
        rpc.TxnRequest(failure=[{"request_lease_grant": {"ID": 404}}]),
        revoke(404),
    )
}
"""Valid requests that change nothing."""
_START = inputs.HANDSHAKE + OPEN_WINDOWS


class Ways(RawClient):
    """Has a method for each of `WAYS`."""

    async def unary(self, user: str, request: Any) -> Outcome:
        async with self._connection(_START + self._call(1, user, request)) as reader:
            return _decode(request, *(await _read_calls(reader, 1))[1])

    async def in_pieces(self, user: str, request: Any) -> Outcome:
        data = self._call(1, user, request, end=False) + frames.frame(frames.DATA, frames.END_STREAM, 1)
        async with self._connection(_START + data) as reader:
            return _decode(request, *(await _read_calls(reader, 1))[1])

    async def among_others(self, user: str, request: Any) -> Outcome:
        other = _NEIGHBOURS[type(request)]
        data = self._call(1, user, other) + self._call(3, user, request) + self._call(5, user, other)
        async with self._connection(_START + data) as reader:
            return _decode(request, *(await _read_calls(reader, 3))[3])

    async def beside_other_connections(self, user: str, request: Any) -> Outcome:
        other = _NEIGHBOURS[type(request)]
        return (await asyncio.gather(*(self.unary(user, one) for one in (other, request, other))))[1]

    async def as_json(self, user: str, request: Any) -> Outcome:
        method = METHODS[type(request)]
        async with self.started(user, Case("", "json", method, request)) as reader:
            head = (await reader.readuntil(b"\r\n\r\n")).lower()
            body = json.loads(await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0])))
        return (body["code"], body["message"]) if "error" in body else ParseDict(body, method.response_class())

    async def in_session(self, user: str, request: Any) -> Outcome:
        """Send a get or a put in its compact form if it has one, as kvclient does."""
        session, number = self.session_of(user), next(self._sequences)
        fields = {field.name for field, _ in request.ListFields()}
        if type(request) is rpc.PutRequest and fields <= {"key", "value", "lease"}:
            puts = PutBatch(keys=[request.key], values=[request.value], leases=[request.lease])
            entry = Entry(session=session, sequence=number, put_batch=puts)
            sent = ClientBatch(entries=[entry], first_new_sequence=number)
        else:
            is_get = type(request) is rpc.RangeRequest and fields <= {"key"}
            sent = batch_of(request.key if is_get else request, session, number)
        messages, status = await self.send_encoded(user, PATHS["Session/Stream"], sent.SerializeToString())
        return status if status[0] else _decode_session(request, ServerBatch.FromString(b"".join(messages)))

    def session_of(self, user: str) -> int:
        return self._sessions.get(user, Open()).session

    async def send_encoded(self, user: str, path: str, data: bytes) -> tuple[list[bytes], tuple[int, str]]:
        """Send a message to any method, and return the responses and the status."""
        async with self.sending(user, path, data) as reader:
            return (await _read_calls(reader, 1))[1]

    def sending(self, user: str, path: str, data: bytes) -> Any:
        """Send a message, provide the reader of the responses, and hang up at the end of the block."""
        body = inputs.message(data)
        if path == PATHS["Session/Stream"]:
            body = inputs.message(ClientBatch(open=self._sessions.get(user, Open())).SerializeToString()) + body
        return self._connection(
            _START + inputs.call(1, inputs.header_block(path, [("token", self.tokens[user])]), body)
        )

    def _call(self, stream_id: int, user: str, request: Any, *, end: bool = True) -> bytes:
        block = inputs.header_block(METHODS[type(request)].path, [("token", self.tokens[user])])
        return inputs.call(stream_id, block, inputs.message(request.SerializeToString()), end=end)


def _decode(request: Any, messages: list[bytes], status: tuple[int, str]) -> Outcome:
    return status if status[0] else METHODS[type(request)].response_class.FromString(*messages)


def _decode_session(request: Any, received: ServerBatch) -> Outcome:
    if received.put_revisions:
        return rpc.PutResponse(header={"revision": received.put_revisions[0]})
    if (found := received.get_results).read_ids:
        names = ("value", "create_revision", "mod_revision", "version", "lease")
        kv = rpc.KeyValue(key=request.key, **{name: getattr(found, f"{name}s")[0] for name in names})
        return rpc.RangeResponse(header=received.header, kvs=[kv] if kv.version else [], count=min(kv.version, 1))
    (answer,) = *received.writes, *received.reads
    kind = answer.WhichOneof("response")
    return (answer.error.code, answer.error.message) if kind == "error" else getattr(answer, kind)


async def _read_calls(reader: asyncio.StreamReader, count: int) -> dict[int, tuple[list[bytes], tuple[int, str]]]:
    """Return the messages and the status of `count` calls, by stream id."""
    bodies, ended, decoder = {}, {}, hpack.Decoder()
    while len(ended) < count:
        head = await reader.readexactly(frames.FRAME_HEADER_BYTES)
        stream_id, payload = int.from_bytes(head[5:]), await reader.readexactly(int.from_bytes(head[:3]))
        body = bodies.setdefault(stream_id, bytearray())
        if head[3] == frames.DATA:
            body += payload
        elif head[3] == frames.HEADERS and "grpc-status" in (headers := dict(decoder.decode(payload))):
            messages = []
            while body:
                messages.append(bytes(body[5 : (end := 5 + int.from_bytes(body[1:5]))]))
                del body[:end]
            ended[stream_id] = messages, (int(headers["grpc-status"]), headers.get("grpc-message", ""))
    return ended
