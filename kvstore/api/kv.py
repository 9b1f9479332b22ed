"""Keys and values: what needs no state is checked first, then writes are proposed and reads are read.

A request that could not succeed costs no slot. Reads never cost one: they wait until the local state may answer (L7),
or do not wait at all if they are serializable. That goes for transactions too, as long as no branch of theirs could
write. A long read runs in steps, all of which see the revision at which it started.

Plain puts and gets that came together: each is answered as if it had come alone, at a fraction of the price.

Clients with many calls under way send them in bunches. What is per call costs more than what a call does: a task, an
entry of the log and its session's bookkeeping, a header. So a bunch shares them: its puts are one ``PutBatch``, one
confirmation of leadership serves its gets (L7). Requests that ask for more than that go the way of ``kv``.
"""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
)

from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError, TooManyRequests
from kvstore.state import txn_is_readonly
from kvstore.state.errors import RequestRejected
from kvstore.state.validation import check_delete_range, check_put, check_range, check_size, check_txn
from kvstore.state.work import Work, finish

T = TypeVar("T")


class KvService(Service):
    """``etcdserverpb.KV``. Handlers raise ApiError."""

    async def range(self, request: RangeRequest, context: Context) -> RangeResponse:
        await self._check_call(context)
        try:
            check_range(request)
            if not request.serializable:
                await self._read_barrier(context)

            def start() -> Work[RangeResponse]:
                return _with_capacity_check(self._backend.store.range_in_steps(request), context)

            response = await self._read(start) if request.range_end else finish(start())
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return self._fill_header(response)

    async def put(self, request: PutRequest, context: Context) -> PutResponse:
        await self._check_call(context)
        try:
            check_put(request)
            check_size(request)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        response = await self._write(Entry(put=request), context)
        assert isinstance(response, PutResponse), f"a put was answered with {type(response).__name__}"
        return self._fill_header(response)

    async def delete_range(self, request: DeleteRangeRequest, context: Context) -> DeleteRangeResponse:
        await self._check_call(context)
        try:
            check_delete_range(request)
            check_size(request)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        response = await self._write(Entry(delete_range=request), context)
        assert isinstance(response, DeleteRangeResponse), f"a delete was answered with {type(response).__name__}"
        return self._fill_header(response)

    async def txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        await self._check_call(context)
        try:
            check_txn(request, self._backend.store.limits)
            if txn_is_readonly(request):
                if not _is_serializable(request):
                    await self._read_barrier(context)
                return self._fill_header(
                    await self._read(
                        lambda: _with_capacity_check(self._backend.store.read_txn_in_steps(request), context)
                    )
                )
            check_size(request)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        response = await self._write(Entry(txn=request), context)
        assert isinstance(response, TxnResponse), f"a transaction was answered with {type(response).__name__}"
        return self._fill_header(response)

    async def compact(self, request: CompactionRequest, context: Context) -> CompactionResponse:
        """With ``physical`` it ends when this node has also deleted the old rows, however long that takes."""
        await self._check_call(context)
        response = await self._write(Entry(compaction=request), context)
        assert isinstance(response, CompactionResponse), f"a compaction was answered with {type(response).__name__}"
        if request.physical:
            await self._collect_garbage()
        return self._fill_header(response)


def _with_capacity_check(work: Work[T], context: Context) -> Work[T]:
    """Thousands of small requests can ask for more than fits into memory. Raises TooManyRequests."""
    if not context.has_capacity():
        raise TooManyRequests
    return (yield from work)


def _is_serializable(request: TxnRequest) -> bool:
    """Whether a read-only transaction may read a state that is not the newest: all of its ranges say so.

    One without any range only compares. etcd answers that from whatever state it has; nobody said that it may.
    """
    ranges = list(_ranges(request))
    return bool(ranges) and all(one.serializable for one in ranges)


def _ranges(request: TxnRequest) -> list[RangeRequest]:
    """Those of nested transactions included; ``validate`` bounds the depth."""
    found: list[RangeRequest] = []
    for branch in (request.success, request.failure):
        for operation in branch:
            found += _ranges_of(operation)
    return found


def _ranges_of(operation: RequestOp) -> list[RangeRequest]:
    if operation.WhichOneof("request") == "request_txn":
        return _ranges(operation.request_txn)
    return [operation.request_range]


BATCH_REQUESTS_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1 << 20
"""Of a bunch, unless a single request is larger: it is one entry of the log, which is never cut."""

BatchResponses = Iterator[bytes | ApiError]
"""The encoded response to each request, in their order, or its refusal; made as they are taken, which must not wait."""


@dataclass(frozen=True, slots=True)
class BatchHandler:
    """How requests of one method are answered together. ``takes`` says which; their contexts are equal."""

    accepts: Callable[[Any], bool]
    handle: Callable[[Sequence[Any], Context], Coroutine[Any, Any, BatchResponses]]


class BatchedKvService(Service):
    """Both raise ApiError where none of the requests was done, or nobody knows of any."""

    async def put(self, puts: Sequence[PutRequest], context: Context) -> BatchResponses:
        await self._check_call(context)
        batch = PutBatch(keys=[put.key for put in puts], values=[put.value for put in puts])
        results = await self._with_deadline(self._backend.write_put_batch(Entry(put_batch=batch)), context)
        return self._encode_puts(results)

    async def get(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        await self._check_call(context)
        await self._read_barrier(context)
        return self._encode_gets(gets, context)

    def _encode_puts(self, results: Sequence[int | ApiError]) -> BatchResponses:
        response = self._fill_header(PutResponse())
        header = response.header
        for revision in results:
            if isinstance(revision, ApiError):
                yield revision
            else:
                header.revision = revision
                yield response.SerializeToString()

    def _encode_gets(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        store = self._backend.store
        not_found = self._fill_header(RangeResponse(header=ResponseHeader(revision=store.revision))).SerializeToString()
        found = RangeResponse.FromString(not_found)
        found.count = 1
        kv = found.kvs.add()
        for request in gets:
            if not context.has_capacity():
                yield TooManyRequests()
                continue
            kv.key = request.key
            kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease = store.get(request.key)
            yield found.SerializeToString() if kv.version else not_found


def is_plain_get(request: RangeRequest) -> bool:
    """Of one key, as it is now."""
    return bool(request.key) and len(request.ListFields()) == 1
