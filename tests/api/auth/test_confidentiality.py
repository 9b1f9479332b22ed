"""Property: no response holds a key or value that its user may not read, while permissions change at random.

What a user may read is decided key by key from the administration requests that succeeded, without the server's code.

Each value embeds its key as `<hex>`, so a leaked value is traced to its key. A *session stream* is kvclient's own RPC
for pipelined requests. The server responds on it with `ServerBatch` messages.
"""

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress

import pytest
from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import Permission, RangeRequest, RangeResponse

from kvstore.api import ApiError
from tests.api.auth.direct_client import DirectClient
from tests.api.auth.random_requests import KEYS, RandomRequests, Request, setup_requests
from tests.api.helpers import call_batch
from tests.api.session.client import SessionClient
from tests.seeds import seeds

SESSION_WRITES = {"Put": "put", "DeleteRange": "delete_range", "Txn": "txn"}


class Model:
    """Tracks who may read which key, and checks responses."""

    def __init__(self) -> None:
        self.is_auth_enabled = False
        self.roles_of = defaultdict(set)
        self.readable_ranges = defaultdict(set)
        self.checked_keys_by_response_type = Counter()

    def update(self, request: Request) -> None:
        match request.method, request.fields:
            case "AuthEnable" | "AuthDisable", _:
                self.is_auth_enabled = request.method == "AuthEnable"
            case "UserGrantRole", {"user": user, "role": role}:
                self.roles_of[user].add(role)
            case "UserRevokeRole", {"name": user, "role": role}:
                self.roles_of[user].remove(role)
            case "UserDelete", {"name": user}:
                self.roles_of[user].clear()
            case "RoleDelete", {"role": role}:
                self.readable_ranges[role].clear()
                for roles in self.roles_of.values():
                    roles.discard(role)
            case "RoleGrantPermission", {"name": role, "perm": keys} if keys["permType"] != Permission.WRITE:
                self.readable_ranges[role].add((keys["key"], keys["range_end"]))
            # A write-only grant replaces any earlier grant for the same range, so it too removes read access.
            case ("RoleGrantPermission", {"name": role, "perm": keys}) | (
                "RoleRevokePermission",
                {"role": role, **keys},
            ):
                self.readable_ranges[role].discard((keys["key"], keys["range_end"]))

    def check(self, request: Request, response: Message) -> None:
        roles = self.roles_of[request.user]
        if (
            not self.is_auth_enabled or "root" in roles or request.method == "RoleGet"
        ):  # RoleGet returns only range bounds
            return
        ranges = [keys for role in roles for keys in self.readable_ranges[role]]
        for key in revealed_keys(response):
            is_readable = any(key == start or (start < key and (key < end or end == b"\0")) for start, end in ranges)
            assert is_readable, (request, response)
            self.checked_keys_by_response_type[type(response).__name__] += 1


def revealed_keys(message: Message) -> Iterator[bytes]:
    """Yield the keys that appear anywhere in a message, and the keys whose values do."""
    for field, value in message.ListFields():
        for item in value if hasattr(value, "append") else [value]:
            if isinstance(item, Message):
                yield from revealed_keys(item)
            elif field.name in {"key", "keys"}:
                yield item
            elif isinstance(item, bytes) and field.name != "token":
                yield from (bytes.fromhex(key.decode()) for key in re.findall(rb"<((?:[0-9a-f]{2})+)>", item))


async def send_through_other_apis(
    client: DirectClient, request: Request, rng: RandomRequests
) -> AsyncIterator[Message]:
    """Send `request` and three gets on a session stream. Repeat the gets as a batch, and a Range as a RangeStream."""
    context, keys = client.context(request.user), rng.sample(KEYS, 3)
    session = SessionClient(lambda batches, _: client.methods["Stream"].stream_handler(batches, context))
    try:
        await session.open()
        read_ids = [1, 2, 3]
        session.send_gets(read_ids, keys)
        yield await session.receive()
        if request.method in SESSION_WRITES:
            sequence_number = 1
            session.send(session.entry(sequence_number, **{SESSION_WRITES[request.method]: request.fields}))
            yield await session.receive()
        if request.method in {"Range", "Txn"}:
            session.send(reads=[{request.method.lower(): request.fields}])
            yield await session.receive()
    finally:
        await session.close()
    for result in await call_batch(client.methods["Range"], [RangeRequest(key=k) for k in keys], context):
        if isinstance(result, bytes):
            yield RangeResponse.FromString(result)
    if request.method == "Range":
        yield await client.call(request._replace(method="RangeStream"))


@pytest.mark.slow
@pytest.mark.usefixtures("fast_password_hashing")
@pytest.mark.parametrize("seed", seeds([0], "generated"))
async def test_responses_hold_only_readable_keys(seed):
    rng, client, model, streams = RandomRequests(seed), DirectClient(), Model(), []

    async def check_all(request: Request, responses: AsyncIterator[Message]) -> None:
        with suppress(ApiError):
            async with aclosing(responses):
                async for response in responses:
                    model.check(request, response)

    async with asyncio.TaskGroup() as tasks:
        for request in [*setup_requests(), *(rng.request() for _ in range(2000))]:
            past_revision = max(1, client.replica.store.revision - rng.choice([0, 0, 9]))
            if request.method == "Watch":
                request.fields["create_request"]["start_revision"] = past_revision
            elif request.method == "Range" and rng.random() < 0.3:
                request.fields["revision"] = past_revision
            with suppress(ApiError):
                model.check(request, await client.call(request))
                model.update(request)
            if request.method in {"Range", *SESSION_WRITES} and rng.random() < 0.3:
                await check_all(request, send_through_other_apis(client, request, rng))
            # Also leave a stream open while permissions change. Observe is the streaming form of the Leader RPC.
            if method := {"Watch": "Watch", "Leader": "Observe"}.get(request.method):
                streams.append(tasks.create_task(check_all(request, client.responses(request._replace(method=method)))))
                if len(streams) > 20:
                    streams.pop(0).cancel()
            for _ in range(8):  # let pending events arrive before the next request can revoke a permission
                await asyncio.sleep(0)
        for stream in streams:
            stream.cancel()
    assert {"RangeResponse", "PutResponse", "WatchResponse", "ServerBatch"} <= set(model.checked_keys_by_response_type)
