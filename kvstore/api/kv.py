"""etcd's KV service.

Requests are validated before they are proposed, so an invalid one uses no log slot. Ranges and read-only transactions
never use one: they wait for a read barrier, unless they are serializable, and then read the local state. A long read
runs in steps, all of which see the revision at which it started.

Per-call overhead dominates the cost of a plain put or get, so the frontend passes those that arrive together to
`BatchedKvService`. Its puts share one log entry and its gets share one read barrier. The responses are the same.

A *read barrier* waits until the local state has reached the leader's read index. Handlers raise `ApiError`.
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

BATCH_REQUESTS_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1 << 20  # a batch is one log entry, which cannot be split across slots

BatchResponses = Iterator[bytes | ApiError]
"""Each request's encoded response or error, in order. Built lazily, so consume it without yielding to the loop."""

T = TypeVar("T")


class KvService(Service):
    """Handlers of `etcdserverpb.KV`."""

    async def range(self, request: RangeRequest, context: Context) -> RangeResponse:
        """Read a key or a range of keys."""
        return self._fill_header(await self._range(self._backend.store.range_in_steps, request, context))

    async def range_in_parts(self, request: RangeRequest, context: Context) -> RangeResponse | list[bytes]:
        """Read like `range`, but return a large response as encoded parts."""
        parts, response = await self._range(self._backend.store.range_in_parts, request, context)
        self._fill_header(response)
        return [*parts, response.SerializeToString()] if parts else response

    async def _range(self, read: Callable[[RangeRequest], Work[T]], request: RangeRequest, context: Context) -> T:
        await self._check_call(context)
        try:
            check_range(request)
            if not request.serializable:
                await self._read_barrier(context)

            def start() -> Work[T]:
                return _with_capacity_check(read(request), context)

            return await self._read(start) if request.range_end else finish(start())
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None

    async def put(self, request: PutRequest, context: Context) -> PutResponse:
        """Write a key."""
        await self._check_call(context)
        try:
            check_put(request)
            check_size(request, self._backend.limits.request_bytes_max)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(Entry(put=request), PutResponse, context)

    async def delete_range(self, request: DeleteRangeRequest, context: Context) -> DeleteRangeResponse:
        """Delete a key or a range of keys."""
        await self._check_call(context)
        try:
            check_delete_range(request)
            check_size(request, self._backend.limits.request_bytes_max)
            entry = Entry(delete_range=request)
            await self.check_cost(entry, context)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(entry, DeleteRangeResponse, context)

    async def txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        """Execute a transaction. It bypasses the log if no branch can write."""
        await self._check_call(context)
        try:
            operations_max = self._backend.limits.txn_operations_max
            check_txn(request, self._backend.store.limits, operations_max=operations_max)
            if txn_is_readonly(request):
                if not _is_serializable(request):
                    await self._read_barrier(context)
                return self._fill_header(
                    await self._read(
                        lambda: _with_capacity_check(
                            self._backend.store.read_txn_in_steps(request, operations_max), context
                        )
                    )
                )
            check_size(request, self._backend.limits.request_bytes_max)
            entry = Entry(txn=request, txn_operations_max=self.logged_txn_limit())
            await self.check_cost(entry, context)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(entry, TxnResponse, context)

    async def compact(self, request: CompactionRequest, context: Context) -> CompactionResponse:
        """Compact the history. With `physical`, also wait until this node has deleted the old rows."""
        await self._check_call(context)
        response = await self._write(Entry(compaction=request), CompactionResponse, context)
        if request.physical:
            await self._collect_garbage()
        return self._fill_header(response)  # the term may have changed meanwhile


def _with_capacity_check(work: Work[T], context: Context) -> Work[T]:
    """Reject a read if too many responses are unsent when it starts: small requests can have huge responses."""
    if not context.has_capacity():
        raise TooManyRequests
    return (yield from work)


def _is_serializable(request: TxnRequest) -> bool:
    """Return whether a read-only transaction may read stale state, which all of its ranges must allow.

    Unlike in etcd, a transaction with only comparisons is linearizable, because the client did not opt out.
    """
    ranges = list(_ranges(request))
    return bool(ranges) and all(read.serializable for read in ranges)


def _ranges(request: TxnRequest) -> Iterator[RangeRequest]:
    for operation in (*request.success, *request.failure):
        if operation.WhichOneof("request") == "request_txn":
            yield from _ranges(operation.request_txn)  # `check_txn` has bounded the depth
        else:
            yield operation.request_range


@dataclass(frozen=True, slots=True)
class BatchHandler:
    """Serves several calls of one method that have equal contexts. `accepts` selects the eligible requests."""

    accepts: Callable[[Any], bool]
    handle: Callable[[Sequence[Any], Context], Coroutine[Any, Any, BatchResponses]]


class BatchedKvService(Service):
    """Batch handlers for plain puts and gets. A raised `ApiError` applies to every request of the batch."""

    async def put(self, puts: Sequence[PutRequest], context: Context) -> BatchResponses:
        """Write all keys in one log entry. Each put gets its own revision."""
        await self._check_call(context)
        batch = PutBatch(keys=[put.key for put in puts], values=[put.value for put in puts])
        results = await self._with_deadline(self._backend.write_put_batch(Entry(put_batch=batch)), context)
        return self._encode_puts(results)

    async def get(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        """Read all keys after one read barrier."""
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
    """Return whether the request reads one key and sets no options."""
    return bool(request.key) and len(request.ListFields()) == 1
