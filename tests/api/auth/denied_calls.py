"""Every call that can be denied, the users who may not make it, and a client that sends it on a raw connection.

The calls are those of `tests.callers.every_call`, which come from the descriptors, and some that ask for much room.
They name the keys under q/ and lease 1, which only root may write. "reader" may read all keys, "alice" may use a/ and
the key "other", "nobody" has no permissions, "forger" has a token that was never issued, and "" is anonymous.
"""

import asyncio
import itertools
import json
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from typing import Any

import hpack
from google.protobuf.json_format import MessageToDict
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd.election_pb2 import ProclaimRequest, ResignRequest
from kvproto.etcd.lock_pb2 import LockRequest
from kvproto.etcd.rpc_pb2 import AlarmRequest, Compare, LeaseRevokeRequest, RangeRequest, TxnRequest
from kvproto.history_pb2 import StampListRequest
from kvproto.methods import PATHS
from kvproto.session_pb2 import ClientBatch, Open, ServerBatch

from benchmarks.isolation import inputs
from kvstore.api import Context, Policy
from kvstore.api.auth.tokens import TokenProvider
from kvstore.api.backend import Backend
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.api.pipeline.write_path import WritePath
from kvstore.net.http2 import frames
from kvstore.state.auth.access_control import ACCESS_DENIED_MESSAGES, INTERNAL_PRINCIPAL
from kvstore.state.results import Rejection
from tests.api.auth.direct_client import FORGED_TOKENS
from tests.api.auth.test_routes import ANY_USER
from tests.callers.every_call import CASES, KEY, NAME, OPEN_WINDOWS, Case, batch_of
from tests.state.accounts import auth_entry, enable_auth, permit
from tests.state.helpers import get, put, txn
from tests.waiting import WAIT_S

KEYS = [KEY, *(KEY + b"%02d" % number for number in range(18))]
REWRITE_ALL = txn(success=[put(key, b"", ignore_value=True) for key in KEYS])
"""Small, but would double the size of the data."""
STRANGERS = ("alice", "nobody", "forger", "")
"""The users who may not read the data."""

_METHODS = {case.method.request_class: case.method for case in CASES if case.method.name != "RangeStream"}
_LARGE_VALUE = bytes(1_500_000)


def _further_cases() -> Iterator[Case]:
    compares = [Compare(key=key, target="VALUE", value=b"guess") for key in KEYS]
    in_all_protocols = {
        "rewrite": REWRITE_ALL,
        "nested-rewrite": txn(success=[put(b"other")], failure=[txn(success=[REWRITE_ALL])]),
        "large-put": put(KEY, _LARGE_VALUE),
        "large-put-on-a-forbidden-lease": put(b"other", _LARGE_VALUE, lease=1),
        "rewrite-on-a-forbidden-lease": txn(success=[put(b"other", b"", ignore_value=True, lease=1)]),
        "one-comparison": txn(compare=compares[:1], success=[put(b"other")]),
        "many-comparisons": txn(compare=compares, success=[put(b"other")], failure=[get(NAME, b"r")]),
        "serializable": get(KEY, serializable=True),
        "revocation": LeaseRevokeRequest(ID=1),
    }
    for name, request in in_all_protocols.items():
        for protocol in ("grpc", "json", "session"):
            method = _METHODS[ClientBatch if protocol == "session" else type(request)]
            yield Case(f"{protocol}-{name}", protocol, method, request)
    yield Case("grpc-get", "grpc", _METHODS[RangeRequest], get(KEY))
    yield Case("grpc-lock-without-lease", "grpc", _METHODS[LockRequest], LockRequest(name=NAME))
    for request_class in (ProclaimRequest, ResignRequest):
        request = request_class(leader={"name": NAME, "key": KEY, "lease": 1})
        yield Case(f"grpc-{request_class.__name__}", "grpc", _METHODS[request_class], request)
    stamps = StampListRequest(changes=[{"key": KEY}], serializable=True)
    yield Case("grpc-serializable-stamps", "grpc", _METHODS[StampListRequest], stamps)
    yield Case(
        "session-large-put-batch", "session", _METHODS[ClientBatch], PutBatch(keys=KEYS[:2], values=[b"", _LARGE_VALUE])
    )


def _needs_permission(case: Case) -> bool:
    if type(case.request) is TxnRequest:
        return "-request_txn" not in case.name  # those are empty
    if case.protocol == "session":
        return True
    if type(case.request) is AlarmRequest:
        return case.request.action != AlarmRequest.GET
    return case.method.policy is not Policy.PUBLIC and case.method.name not in ANY_USER


DENIED_CASES = [case for case in (*CASES, *_further_cases()) if _needs_permission(case)]


def is_denial(answer: object) -> bool:
    return any(message in str(answer) for message in ACCESS_DENIED_MESSAGES)


async def write_as_node(node: Backend, *entries: Entry) -> None:
    for entry in entries:
        entry.principal = INTERNAL_PRINCIPAL
    assert not [result for result in await node.write_all(entries) if isinstance(result, Rejection)]


class RawClient:
    """Sends each call in one piece on a new connection, so that the node always receives it in the same way."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.tokens = {"": "", **FORGED_TOKENS}
        self._sessions: dict[str, Open] = {}
        self._sequences = itertools.count(1, 2)  # a put batch takes two

    async def set_up(self, node: Backend) -> None:
        """Create the users unless they exist, log them in, and open their sessions."""
        await write_as_node(
            node,
            *([] if node.store.auth.is_enabled else enable_auth()),
            permit("alice", "READWRITE", b"other"),
            auth_entry(user_add={"name": "reader"}),
            auth_entry(role_add={"name": "reader"}),
            auth_entry(user_grant_role={"user": "reader", "role": "reader"}),
            permit("reader", "READ", b"\0", b"\0"),
        )
        for name, user in node.store.auth.users.items():
            self.tokens[name] = await TokenProvider(node, WritePath(node), ttl_s=3600).issue(
                Context(principal=user.password_id)
            )
            async with self._connection(self._grpc(name, PATHS["Session/Stream"], ClientBatch(open={}))) as reader:
                first = ServerBatch.FromString((await _read_grpc(reader))[0][0])
            opened = first.opened
            self._sessions[name] = Open(session=opened.session, token=opened.token, cluster_id=first.header.cluster_id)

    async def call(self, user: str, case: Case) -> Any:
        """Return all that the user is told, or the beginning of an endless stream."""
        async with self.started(user, case) as reader:
            if case.protocol == "json":
                head = await reader.readuntil(b"\r\n\r\n")
                return head.split()[1], await reader.readuntil(b"}")
            messages, status = await _read_grpc(reader, only_first=case.method.name in {"Watch", "Observe"})
        if case.protocol == "session":  # without the random token
            batches = map(ServerBatch.FromString, messages)
            return [str(answer) for batch in batches for answer in (*batch.writes, *batch.reads)], status
        return messages, status

    def started(self, user: str, case: Case) -> Any:
        """Send a call, provide the reader of its response, and hang up at the end of the block."""
        if case.protocol == "json":
            url = next(url for url, path in ROUTES.items() if path == case.method.path)
            body = json.dumps(MessageToDict(case.request)).encode()
            return self._connection(inputs.post(url, body, [("Authorization", self.tokens[user])]))
        if case.protocol == "grpc":
            return self._connection(self._grpc(user, case.method.path, case.request))
        resume = self._sessions.get(user, Open())
        batch = batch_of(case.request, resume.session, sequence := next(self._sequences))
        batch.first_new_sequence = sequence if sequence % 4 == 1 else 0  # every other one claims to be a retry
        return self._connection(self._grpc(user, PATHS["Session/Stream"], ClientBatch(open=resume), batch))

    async def call_and_reset(self, user: str, case: Case | None) -> set[int]:
        """Send a gRPC call, if any, in one piece with its reset. Return the ids of the streams that get a frame."""
        data = inputs.HANDSHAKE if case is None else self._grpc(user, case.method.path, case.request)
        data += frames.frame(frames.RST_STREAM, 0, 1, frames.ErrorCode.CANCEL.to_bytes(4))
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        stream_ids = set()
        with closing(writer):
            for first in (data, b"", b""):  # further round trips give a task that was started its turns
                writer.write(first + frames.frame(frames.PING, 0, 0, bytes(8)))
                kind = None
                while kind != frames.PING:
                    head = await asyncio.wait_for(reader.readexactly(frames.FRAME_HEADER_BYTES), WAIT_S)
                    await reader.readexactly(int.from_bytes(head[:3]))
                    kind = head[3]
                    stream_ids.add(int.from_bytes(head[5:]))
        return stream_ids

    def _grpc(self, user: str, path: str, *requests: Any) -> bytes:
        body = b"".join(inputs.message(request.SerializeToString()) for request in requests)
        block = inputs.header_block(path, [("token", self.tokens[user])])
        return inputs.HANDSHAKE + OPEN_WINDOWS + inputs.call(1, block, body)

    @asynccontextmanager
    async def _connection(self, data: bytes) -> AsyncIterator[asyncio.StreamReader]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=1 << 26)
        # Closing sends a reset. A JSON call goes on after an orderly close, which might be a half-close.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        try:
            writer.write(data)
            async with asyncio.timeout(WAIT_S):
                yield reader
        finally:
            writer.transport.abort()


async def _read_grpc(reader: asyncio.StreamReader, *, only_first: bool = False) -> tuple[list[bytes], str]:
    """Return the messages of a call, and the text of its status."""
    data, headers, decoder = b"", {}, hpack.Decoder()
    while "grpc-status" not in headers and not (only_first and data):
        head = await reader.readexactly(frames.FRAME_HEADER_BYTES)
        payload = await reader.readexactly(int.from_bytes(head[:3]))
        if head[3] == frames.DATA:
            data += payload
        elif head[3] == frames.HEADERS:
            headers |= dict(decoder.decode(payload))
    messages = []
    while data:
        end = 5 + int.from_bytes(data[1:5])
        messages.append(data[5:end])
        data = data[end:]
    return messages, headers.get("grpc-message", "")
