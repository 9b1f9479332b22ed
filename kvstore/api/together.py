"""Plain puts and gets that came together: each is answered as if it had come alone, at a fraction of the price.

Clients with many calls under way send them in bunches. What is per call costs more than what a call does: a task, an
entry of the log and its session's bookkeeping, a header. So a bunch shares them: its puts are one run (``PutRun``), one
confirmation of leadership serves its gets (L7). Requests that ask for more than that go the way of ``kv``.
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvproto.command_pb2 import Entry, PutRun
from kvproto.etcd.rpc_pb2 import PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader

from kvstore.api.context import Context
from kvstore.api.errors import ApiError, TooManyRequests
from kvstore.api.service import Service

__all__ = ["TOGETHER_BYTES_MAX", "TOGETHER_MAX", "Answers", "Bunch", "Together", "is_plain_get"]

TOGETHER_MAX: Final = 256
TOGETHER_BYTES_MAX: Final = 1 << 20
"""Of a bunch, unless a single request is larger: it is one entry of the log, which is never cut."""

Answers = Iterator[bytes | ApiError]
"""The encoded response to each request, in their order, or its refusal; made as they are taken, which must not wait."""


@dataclass(frozen=True, slots=True)
class Bunch:
    """How requests of one method are answered together. ``takes`` says which; their contexts are equal."""

    takes: Callable[[Any], bool]
    answer: Callable[[Sequence[Any], Context], Coroutine[Any, Any, Answers]]


class Together(Service):
    """Both raise ApiError where none of the requests was done, or nobody knows of any."""

    async def put(self, puts: Sequence[PutRequest], context: Context) -> Answers:
        await self._admit(context)
        run = PutRun(keys=[put.key for put in puts], values=[put.value for put in puts])
        done = await self._in_time(self._port.write_run(Entry(put_run=run)), context)
        return self._each_put(done)

    async def get(self, gets: Sequence[RangeRequest], context: Context) -> Answers:
        await self._admit(context)
        await self._linearizable(context)
        return self._each_get(gets, context)

    def _each_put(self, done: Sequence[int | ApiError]) -> Answers:
        response = self._signed(PutResponse())
        header = response.header
        for revision in done:
            if isinstance(revision, ApiError):
                yield revision
            else:
                header.revision = revision
                yield response.SerializeToString()

    def _each_get(self, gets: Sequence[RangeRequest], context: Context) -> Answers:
        store = self._port.store
        nothing = self._signed(RangeResponse(header=ResponseHeader(revision=store.revision))).SerializeToString()
        found = RangeResponse.FromString(nothing)
        found.count = 1
        kv = found.kvs.add()
        for request in gets:
            if not context.has_room():
                yield TooManyRequests()
                continue
            kv.key = request.key
            kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease = store.get(request.key)
            yield found.SerializeToString() if kv.version else nothing


def is_plain_get(request: RangeRequest) -> bool:
    """Of one key, as it is now."""
    return bool(request.key) and len(request.ListFields()) == 1
