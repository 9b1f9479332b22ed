"""etcd's KV service, and the checks and reads that it shares with the session stream.

Every write passes `KvService.check_write` and is authorized before it is measured or proposed, so an invalid or
forbidden one never enters the log. Ranges and read-only transactions bypass the log: they wait for the leader's read
index, unless they are serializable, and then read the local state with `KvService.read`, or with `KvService.get_all` if
they name single keys without options.

A task, a deadline and a wake-up per call would cost more than a small request. The gRPC server therefore passes cheap
calls that arrive together to `write_batch` or `get_batch`. Each has its own outcome, unlike in a transaction.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, TypeVar, cast

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry, Increment
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvproto.status import Code

from kvstore.api.base import ResponseT, Service
from kvstore.api.errors import ApiError, TooManyRequests, write_rejection_to_error
from kvstore.api.lease import grant_entry
from kvstore.api.method import BatchResponses, Context
from kvstore.api.pacing import result_if_cheap
from kvstore.callers import WINDOW_UNITS, write_units
from kvstore.state.errors import KeyNotProvided, LimitExceeded, RequestRejected, RequestTooLarge
from kvstore.state.limits import REQUEST_BYTES_MAX, SMALL_COMMAND_BYTES, TXN_OPERATIONS_MAX, TXN_TOTAL_OPERATIONS_MAX
from kvstore.state.mvcc.ranges import has_revision_filters
from kvstore.state.put_batch import merge_puts, split_result
from kvstore.state.results import Rejection
from kvstore.state.resumable import Resumable, finish, with_cost
from kvstore.state.txn import txn_is_readonly
from kvstore.state.validation import check_cluster_version, check_delete_range, check_put, check_range, check_txn
from kvstore.system.versions import LATEST_CLUSTER_VERSION

_STREAM_PAGE_BYTES: Final = 1 << 20
_WORK_PER_WRITE: Final = 6  # a scan of this many work units takes about as long to apply as a put
_KEYS_PER_WORK_UNIT: Final = 2
_ENTRY_FIELDS: Final = {
    PutRequest: "put",
    DeleteRangeRequest: "delete_range",
    TxnRequest: "txn",
    LeaseRevokeRequest: "lease_revoke",
}
_COUNT_OF_ONE: Final = RangeResponse(count=1).SerializeToString()
_LARGE_VALUE_BYTES: Final = 8 << 10  # a whole batch of smaller values takes about one slice
_BATCHED_READ_UNITS_MAX = 8  # the write window does not count what a batch reads

T = TypeVar("T")


class KvService(Service):
    """Handlers of `etcdserverpb.KV`."""

    _version = 0  # the cluster version when a transaction last asked for it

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
            response = RangeStreamResponse(range_response=RangeResponse(kvs=page.kvs))
            del page  # only the response is counted while it waits for the client
            yield response
            del response
            page = await self._range(read_page, request, context)
            count += page.count
        page.header.revision, page.count = revision, count
        response = RangeStreamResponse(range_response=self._fill_header(page))
        del page
        yield response

    async def _range(self, read: Callable[[RangeRequest], Resumable[T]], request: RangeRequest, context: Context) -> T:
        check_range(request)
        await self.authorize(request, context)
        if not (request.serializable and self.may_read_stale(context)):
            await self.wait_for_read_index(context)
        return await self.read(read, request, context)

    async def put(self, request: PutRequest, context: Context) -> PutResponse:
        """Write a key. Most puts do not come here, but arrive in a batch at `write_batch`."""
        return await self._execute(request, PutResponse, context)

    async def delete_range(self, request: DeleteRangeRequest, context: Context) -> DeleteRangeResponse:
        """Delete a key or a range of keys."""
        return await self._execute(request, DeleteRangeResponse, context)

    async def txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        """Execute a transaction. It bypasses the log if no branch can write."""
        return await self._execute(request, TxnResponse, context)

    async def _execute(self, request: Any, response_class: type[ResponseT], context: Context) -> ResponseT:
        self.check_write(request, may_bypass_log=True)
        if context.account.is_slice_over():  # checking the largest transactions takes many slices' time
            await asyncio.sleep(0)
        await self.authorize(request, context)
        if type(request) is TxnRequest and txn_is_readonly(request):
            if not (_is_serializable(request) and self.may_read_stale(context)):
                await self.wait_for_read_index(context)
            return cast("ResponseT", self._fill_header(await self.read(self.read_txn_in_steps, request, context)))
        read_units = await self.reject_if_too_expensive(request, context)
        return await self._write(self._entry(request), response_class, context, read_units=read_units)

    def is_cheap_write(self, request: Message) -> bool:
        """Return whether a request of permitted size is a valid write that needs no dry run and reads little."""
        if type(request) is PutRequest and not (request.prev_kv or request.ignore_value or request.ignore_lease):
            return bool(request.key)  # the usual write
        read_bytes = self._backend.store.cheap_read_bytes(request)
        if read_bytes is None or (type(request) is TxnRequest and txn_is_readonly(request)):
            return False
        try:
            self.check_write(request, is_size_checked=True)
        except RequestRejected:
            return False
        return write_units(0, read_bytes) <= _BATCHED_READ_UNITS_MAX

    async def write_batch(self, requests: Sequence[Any], context: Context) -> BatchResponses:
        """Replicate cheap writes of one type: puts, deletes, transactions, or the grants or revocations of leases.

        This is the usual path of a write over gRPC, even of a lone one. Plain puts share one entry of the log.
        """
        merged = merge_puts(requests)
        entries = list(map(self._entry, requests)) if merged is None else [merged]
        results = await self._with_deadline(self._write_all(entries, len(requests), context), context)
        return self._encode_writes(results if merged is None else split_result(results[0], len(requests)))

    def _encode_writes(self, results: Iterable[Any]) -> BatchResponses:
        fields = self._backend.header_fields()
        for result in results:
            if type(result) is Rejection:
                yield write_rejection_to_error(result)
            else:
                header = result.header
                header.cluster_id, header.member_id, header.raft_term = fields
                yield result.SerializeToString()

    async def get_batch(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        """Wait once for the local state to reach the leader's read index, and then authorize and read each key."""
        await self.wait_for_read_index(context)
        if context.account.scheduler.is_under_pressure:
            await self.wait_to_get(gets[0].key, context)
        return self._encode_gets(gets, context)

    def _encode_gets(self, gets: Sequence[RangeRequest], context: Context) -> BatchResponses:
        response = self._fill_header(RangeResponse())
        response.header.revision = self._backend.store.revision
        header = response.SerializeToString()
        keys, account = [request.key for request in gets], context.account
        for index, result in enumerate(self.get_all(keys, context.credential, as_records=True)):
            if isinstance(result, RequestRejected):
                yield result
            elif (
                index
                and len(result[0]) > _LARGE_VALUE_BYTES
                and (account.is_slice_over() or not account.can_build_large_response())
            ):
                return  # this and the rest get their chance to wait
            else:
                yield b"".join((header, result[0], _COUNT_OF_ONE)) if result[0] else header

    async def compact(self, request: CompactionRequest, context: Context) -> CompactionResponse:
        """Compact the history. With `physical`, also wait until this node has deleted the old rows."""
        response = await self._write(Entry(compaction=request), CompactionResponse, context)
        if request.physical:
            await self._delete_compacted_rows(context)
        return self._fill_header(response)  # the term may have changed meanwhile

    def check_write(
        self,
        request: Message,
        *,
        may_be_retry: bool = False,
        may_bypass_log: bool = False,
        is_size_checked: bool = False,
    ) -> None:
        """Raise `RequestRejected` if a write is invalid or exceeds this node's limits.

        Args:
            request: The puts of a put batch are checked only when it is applied, so that each gets its own result.
            may_be_retry: Use the loosest limits, so that the client gets the result of an attempt through another node.
            may_bypass_log: Exempt a read-only transaction from the size limit, as etcd does.
            is_size_checked: The frontend has checked the encoded size, so do not encode the request again.
        """
        bytes_max, operations_max, _ = self._backend.limits
        if may_be_retry:
            bytes_max, operations_max = max(bytes_max, REQUEST_BYTES_MAX), TXN_TOTAL_OPERATIONS_MAX
        if type(request) is PutRequest:
            check_put(request)
        elif type(request) is DeleteRangeRequest:
            check_delete_range(request)
        elif type(request) is Increment and not request.key:
            raise KeyNotProvided
        elif type(request) is TxnRequest:
            parsed = check_txn(request, self._backend.store.limits, operations_max=operations_max)
            if self._version < LATEST_CLUSTER_VERSION:  # it never goes down, so the newest need not be asked for again
                self._version = self._backend.cluster_version()
                check_cluster_version(parsed, self._version)
            if may_bypass_log and txn_is_readonly(request):
                return
        if not is_size_checked and request.ByteSize() > bytes_max:
            raise RequestTooLarge

    def _entry(self, request: Message) -> Entry:
        if type(request) is LeaseGrantRequest:
            return grant_entry(request)
        entry = Entry()
        getattr(entry, _ENTRY_FIELDS[type(request)]).CopyFrom(request)  # the constructor would copy it three times
        if type(request) is TxnRequest:
            self.stamp_txn_limit(entry)
        return entry

    def stamp_txn_limit(self, entry: Entry) -> None:
        """Record this node's `--max-txn-ops` in `entry`, so that all replicas enforce the same limit."""
        limit = self._backend.limits.txn_operations_max
        entry.txn_operations_max = 0 if limit == TXN_OPERATIONS_MAX else limit

    async def reject_if_too_expensive(self, request: Message, context: Context) -> int:
        """Dry-run an authorized write before proposing it, and reject it if it would read or return too much.

        The state machine enforces the same limits, but only while executing the write, which holds up later writes. If
        the dry run is rejected for another reason, the write is still proposed, and the state machine decides.

        Returns:
            What the write counts towards the write window, beyond its size. That includes the values that it reads.

        Raises:
            LimitExceeded: If the write exceeds a limit on up-to-date state.
            ApiError: If this node cannot catch up with the leader.
        """
        if (read_bytes := self._backend.store.cheap_read_bytes(request)) is not None:
            return write_units(0, read_bytes)
        if type(request) is DeleteRangeRequest:
            if not request.prev_kv:
                return 0
            request = TxnRequest(success=[RequestOp(request_delete_range=request)])
        dry_run = partial(self._dry_run, request, context.credential)
        if (units := result_if_cheap(dry_run())) is not None:
            return units
        try:
            measured_at = self._backend.store.applied_end
            try:
                return await self.pacer.run(dry_run, context.account)
            except RequestRejected:  # only a rejection needs up-to-date state, which costs a round trip
                await self.wait_for_read_index(context)
                if self._backend.store.applied_end == measured_at:
                    raise
            return await self.pacer.run(dry_run, context.account)
        except LimitExceeded:
            raise
        except RequestRejected:
            return WINDOW_UNITS  # its cost is unknown

    def _dry_run(self, request: Message, credential: int) -> Resumable[int]:
        """Return what a transaction counts towards the write window for its operations, scans and reads."""
        # Access may have been revoked while it waited for its turn, and a dry run's duration reveals its comparisons.
        steps = self._authorized(self._backend.store.dry_run_txn_in_steps, request, Context(credential=credential))
        work, (operations, keys, read_bytes) = yield from with_cost(steps)
        return write_units(operations + max(work, keys // _KEYS_PER_WORK_UNIT) // _WORK_PER_WRITE, read_bytes)

    async def read(self, steps: Callable[[Any], Resumable[T]], request: Message, context: Context) -> T:
        """Authorize a range or read-only transaction, and run `steps(request)` on the local state.

        Raises:
            RequestRejected: If the request is invalid or forbidden, or its revision is unavailable.
            TooManyRequests: If the stream's own buffer is full. The session stream then waits and tries again.
        """
        start = partial(self._authorized, steps, request, context)
        while True:
            try:
                if (
                    type(request) is not RangeRequest
                    or request.range_end
                    or context.account.scheduler.is_under_pressure
                ):
                    return await self.pacer.run(start, context.account)  # which may abandon the read and start it again
                if context.account.is_slice_over():
                    await asyncio.sleep(0)
                return finish(start())  # one key needs no pacing
            except TooManyRequests:
                await context.account.wait_until(context.account.can_build_response)
                if not context.can_build_response():
                    raise

    def _authorized(self, steps: Callable[[Any], Resumable[T]], request: Message, context: Context) -> Resumable[T]:
        if not context.can_build_response():
            raise TooManyRequests
        self._backend.store.auth.check(context.credential, request)
        return (yield from steps(request))

    def read_txn_in_steps(self, request: TxnRequest) -> Resumable[TxnResponse]:
        """Run a read-only transaction under this node's `--max-txn-ops`."""
        return self._backend.store.read_txn_in_steps(request, self._backend.limits.txn_operations_max)

    async def wait_to_get(self, key: bytes, context: Context) -> None:
        """Wait until the connection has room for the value of `key`, or for the denial."""
        store, account = self._backend.store, context.account
        if not account.can_build_large_response():
            may_get = store.auth.may_get(context.credential, [key])
            is_large = may_get and store.key_index.value_length(key) > SMALL_COMMAND_BYTES
            await account.wait_until(account.can_build_large_response if is_large else account.can_build_response)

    def get_all(
        self, keys: Sequence[bytes], credential: int, *, as_records: bool = False
    ) -> Iterator[tuple[Any, ...] | RequestRejected]:
        """Yield `store.get` of each key, or its error. Do not resume after an `await`: permissions may have changed."""
        store = self._backend.store
        may_get_all = store.auth.may_get(credential, keys)
        for key in keys:
            try:
                if not may_get_all:
                    store.auth.check_get(credential, key)
                yield store.get(key, as_record=as_records)
            except RequestRejected as error:
                yield error


def is_plain_get(request: RangeRequest) -> bool:
    """Return whether the request reads one key and sets no option but a limit, which Kubernetes always sends."""
    return bool(request.key) and len(request.ListFields()) == 1 + bool(request.limit)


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
