"""etcd's KV service.

Requests are validated before they are proposed, so an invalid one never enters the log. Ranges and read-only
transactions bypass the log: they wait for the leader's read index, unless they are serializable, and then read the
local state. A long read is a generator (`Resumable`) that pauses for other requests, and sees only the revision at
which it started. `self.pacer` runs such a generator with its pauses, whereas `finish` runs it without pausing.

Handlers raise `ApiError`. They first enforce the call's gRPC metadata, with which a client can require a leader or a
particular cluster id. Most small gRPC requests bypass these handlers: `kvstore.api.batch` serves them in groups, with
the same responses.
"""

from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Final, TypeVar

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
    TxnResponse,
)
from kvproto.status import Code

from kvstore.api.base import Service
from kvstore.api.errors import ApiError, TooManyRequests
from kvstore.api.method import Context
from kvstore.state import txn_is_readonly
from kvstore.state.errors import RequestRejected
from kvstore.state.mvcc.ranges import has_revision_filters
from kvstore.state.resumable import Resumable, finish
from kvstore.state.validation import check_delete_range, check_put, check_range, check_size, check_txn

_STREAM_PAGE_BYTES: Final = 1 << 20

T = TypeVar("T")


class KvService(Service):
    """Handlers of `etcdserverpb.KV`."""

    async def range(self, request: RangeRequest, context: Context) -> RangeResponse:
        """Read a key or a range of keys."""
        return self._fill_header(await self._range(self._backend.store.range_in_steps, request, context))

    async def range_in_parts(self, request: RangeRequest, context: Context) -> RangeResponse | list[bytes]:
        """Read like `range`, but return a large response as byte strings that concatenate to its encoding."""
        parts, response = await self._range(self._backend.store.encoded_range_in_steps, request, context)
        self._fill_header(response)
        return [*parts, response.SerializeToString()] if parts else response

    async def range_stream(
        self, requests: AsyncIterator[RangeRequest], context: Context
    ) -> AsyncIterator[RangeStreamResponse]:
        """Read a range of any size at one revision, a page at a time, as etcd 3.7's `KV.RangeStream` does.

        A slow client does not hold back compaction: the stream fails once its revision is compacted.

        Yields:
            One response per page. Only the last has the header and the count.

        Raises:
            ApiError: If the request has a custom sort order or a revision filter, or reading a page fails.
        """
        request = await anext(requests, RangeRequest())
        if request.sort_target != RangeRequest.KEY or request.sort_order == RangeRequest.DESCEND:
            raise ApiError(Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders")
        if has_revision_filters(request):
            raise ApiError(Code.UNIMPLEMENTED, "RangeStream does not support revision filters")
        if request.count_only:
            yield RangeStreamResponse(range_response=await self.range(request, context))
            return
        read_page = partial(self._backend.store.range_page_in_steps, bytes_max=_STREAM_PAGE_BYTES)
        page = await self._range(read_page, request, context)
        # Unlike in a Range response, a page's `count` covers only the keys in that page.
        revision, count = page.header.revision, page.count
        request.revision = request.revision if request.revision > 0 else revision
        request.serializable = True  # later pages need no read index, because this node already has that revision
        while page.more:
            request.key = page.kvs[-1].key + b"\0"
            if request.limit == page.count:  # the limit is reached, but `count` must cover the whole range
                request.count_only = True
                count += (await self.range(request, context)).count
                break
            request.limit = max(0, request.limit - page.count)
            yield RangeStreamResponse(range_response=RangeResponse(kvs=page.kvs))
            page = await self._range(read_page, request, context)
            count += page.count
        page.header.revision, page.count = revision, count
        yield RangeStreamResponse(range_response=self._fill_header(page))

    async def _range(self, read: Callable[[RangeRequest], Resumable[T]], request: RangeRequest, context: Context) -> T:
        await self._check_leader_and_cluster_id(context)
        try:
            check_range(request)
            if not request.serializable:
                await self.wait_for_read_index(context)

            def start() -> Resumable[T]:
                return _with_capacity_check(self.authorized_read(request, read(request), context), context)

            # The pacer may abandon a read to save memory, and then calls `start` again. One key needs no pacing.
            return await self.pacer.run_with_memory_limit(start) if request.range_end else finish(start())
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None

    async def put(self, request: PutRequest, context: Context) -> PutResponse:
        """Write a key."""
        await self._check_leader_and_cluster_id(context)
        try:
            check_put(request)
            check_size(request, self._backend.limits.request_bytes_max)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(Entry(put=request), PutResponse, context)

    async def delete_range(self, request: DeleteRangeRequest, context: Context) -> DeleteRangeResponse:
        """Delete a key or a range of keys."""
        await self._check_leader_and_cluster_id(context)
        try:
            check_delete_range(request)
            check_size(request, self._backend.limits.request_bytes_max)
            entry = Entry(delete_range=request)
            await self.reject_if_too_expensive(entry, context)  # if it would read or return too much
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(entry, DeleteRangeResponse, context)

    async def txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        """Execute a transaction. It bypasses the log if no branch can write."""
        await self._check_leader_and_cluster_id(context)
        try:
            operations_max = self._backend.limits.txn_operations_max
            check_txn(request, self._backend.store.limits, operations_max=operations_max)
            if txn_is_readonly(request):
                if not _is_serializable(request):
                    await self.wait_for_read_index(context)

                def start() -> Resumable[TxnResponse]:
                    read = self._backend.store.read_txn_in_steps(request, operations_max)
                    return _with_capacity_check(self.authorized_read(request, read, context), context)

                return self._fill_header(await self.pacer.run_with_memory_limit(start))
            check_size(request, self._backend.limits.request_bytes_max)
            # The entry carries this node's limit on operations, so that all replicas enforce the same one.
            entry = Entry(txn=request, txn_operations_max=self.txn_operations_max_for_log_entry())
            await self.reject_if_too_expensive(entry, context)
        except RequestRejected as error:
            raise ApiError.from_rejection(error) from None
        return await self._write(entry, TxnResponse, context)

    async def compact(self, request: CompactionRequest, context: Context) -> CompactionResponse:
        """Compact the history. With `physical`, also wait until this node has deleted the old rows."""
        await self._check_leader_and_cluster_id(context)
        response = await self._write(Entry(compaction=request), CompactionResponse, context)
        if request.physical:
            await self._delete_compacted_rows()
        return self._fill_header(response)  # the term may have changed meanwhile


def _with_capacity_check(work: Resumable[T], context: Context) -> Resumable[T]:
    """Run the read `work`, unless too many responses are already waiting in memory to be sent."""
    if not context.can_buffer_response():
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
