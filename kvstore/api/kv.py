"""etcd's KV service. `kvstore.api.pipeline` checks and executes its reads and writes.

The simplest and most frequent requests are plain puts and gets of one key. `put_batch` and `range_batch`, which serve a
whole batch of unary calls at once, merge such requests so that the pipeline can handle many of them together.
"""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from functools import lru_cache, partial
from typing import Any, Final, Self, cast

from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd.rpc_pb2 import (
    CompactionRequest,
    CompactionResponse,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
    TxnResponse,
)
from kvproto.status import Code

from kvstore.api.backend import Backend, HeaderFields
from kvstore.api.base import Service, fill_header
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.validation import Validator, validate
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.request import Gets, Outcome, Request, RequestT, ValidRead, ValidWrite, call_with_one
from kvstore.api.waits import REQUEST_TIMEOUT_S, ConsensusWaits
from kvstore.state.mvcc.history_table import PairColumns
from kvstore.state.mvcc.ranges import has_revision_filters
from kvstore.state.transactions.put_batch import merge_puts

_STREAM_PAGE_BYTES: Final = 1 << 20
_FIELD_PREFIX_BYTES: Final = 2  # protobuf puts a tag byte and a length byte before a value of under 128 bytes
_COUNT_OF_ONE: Final = RangeResponse(count=1).SerializeToString()  # the end of the response to a get that finds its key


class KvService(Service):
    """Handlers of `etcdserverpb.KV`."""

    def __init__(self, backend: Backend, reads: ReadPath, writes: WritePath) -> None:
        super().__init__(backend, writes.waits)
        self._reads = reads
        self.writes = writes
        self._validator = Validator(backend)
        self.put = writes.write_one
        self.delete_range = writes.write_one

    @classmethod
    def create(cls, backend: Backend, *, request_timeout_s: float = REQUEST_TIMEOUT_S) -> Self:
        """Create the service with a read path and a write path that share one timeout and one memory allowance."""
        waits = ConsensusWaits(backend, request_timeout_s=request_timeout_s)
        pacer = ReadPacer()
        return cls(backend, ReadPath(backend, waits, pacer), WritePath(backend, waits, pacer))

    async def range(self, request: RangeRequest, context: Context) -> RangeResponse:
        """Read a key or a range of keys."""
        response = await self.range_in_parts(request, context)
        return RangeResponse.FromString(b"".join(response)) if isinstance(response, list) else response

    async def range_in_parts(self, request: RangeRequest, context: Context) -> RangeResponse | list[bytes]:
        """Read like `range`, but return a large response as byte strings that concatenate to its encoding."""
        return cast("RangeResponse | list[bytes]", await call_with_one(self._reads.read, request, context))

    async def range_batch(self, requests: Sequence[Request[RangeRequest]], context: Context) -> None:
        """Answer a batch of range requests.

        A request is *plain* if it sets no field other than the key and, optionally, a limit. (Kubernetes sets a limit.)
        Plain requests are read together as `Gets`, which is cheaper.
        """
        gets = []
        others = []
        for request in requests:
            message = request.message
            key = message.key
            # If the size of the message is just that of its encoded key, no other field is set. This test is faster
            # than listing the fields.
            is_plain = request.size_bytes == _FIELD_PREFIX_BYTES + len(key)
            if not is_plain:
                plain_field_count = 2 if message.limit else 1
                is_plain = len(message.ListFields()) == plain_field_count
            if key and is_plain:
                gets.append(request)
            else:
                others.append(request)
        await self._reads.read(others, context, _MergedGets(gets, self._backend) if gets else None)

    async def range_stream(
        self, requests: AsyncIterator[RangeRequest], context: Context
    ) -> AsyncIterator[RangeStreamResponse]:
        """Read a range of any size at one revision, a page at a time, as etcd 3.7's `KV.RangeStream` does.

        A slow client does not hold back compaction: the stream fails once its revision is compacted.

        Yields:
            One response per page. Only the last response has the header and the count.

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

        read_page = partial(self._reads.read_page, request, _STREAM_PAGE_BYTES, context)
        page = await read_page()
        # The final response must count the keys of the whole range, as a Range response does. A page counts only its
        # own keys, so add up the counts of the pages.
        revision = page.header.revision
        count = page.count
        if request.revision <= 0:
            request.revision = revision
        request.serializable = True  # later pages need no read index, because this node already has that revision

        while page.more:
            request.key = page.kvs[-1].key + b"\0"
            if request.limit == page.count:  # the limit is reached, but `count` must cover the whole range
                request.count_only = True
                rest = await self.range(request, context)
                count += rest.count
                break
            request.limit = max(0, request.limit - page.count)
            response = RangeStreamResponse(range_response=RangeResponse(kvs=page.kvs))
            # Free the page before waiting for the client. During that wait, the account is charged only for the
            # response, so the page's memory would go uncounted.
            del page
            yield response
            del response
            page = await read_page()
            count += page.count

        page.header.revision = revision
        page.count = count
        response = RangeStreamResponse(range_response=fill_header(self._backend, page))
        del page
        yield response

    async def put_batch(self, requests: Sequence[Request[PutRequest]], context: Context) -> None:
        """Answer a batch of puts.

        The puts are merged into one log entry. If any of them sets `prev_kv`, `ignore_value` or `ignore_lease`, every
        put gets a separate entry instead.
        """
        entry = merge_puts([request.message for request in requests])
        if entry is None:
            await self.writes.write(requests, context)
        else:
            await self.writes.write([_MergedPuts(requests, entry)], context)

    async def txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        """Execute a transaction."""
        return cast("TxnResponse", await call_with_one(self.txn_batch, request, context))

    async def txn_batch(self, txns: Sequence[Request[TxnRequest]], context: Context) -> None:
        """Answer a batch of transactions. A transaction that cannot write is served as a read, bypassing the log."""
        valid = await validate(txns, self._validator.check_read_or_write, context)
        reads, writes = _separate_reads_from_writes(valid)
        if not writes:
            await self._reads.read_valid(reads, context)
            return
        while reads:
            await self._reads.read_alone(reads.popleft(), context)
        await self.writes.write_valid(writes, context)

    async def compact(self, request: CompactionRequest, context: Context) -> CompactionResponse:
        """Compact the history. With `physical`, also wait until this node has deleted the old rows."""
        response: CompactionResponse = await self.writes.write_one(request, context)
        if request.physical:
            await self._delete_compacted_rows(context)
        # Fill in the header again, because the Raft term may have changed during the wait.
        return fill_header(self._backend, response)


def _separate_reads_from_writes(
    txns: deque[ValidRead | ValidWrite[RequestT]],
) -> tuple[deque[ValidRead], deque[ValidWrite[RequestT]]]:
    reads: deque[ValidRead] = deque()
    writes: deque[ValidWrite[RequestT]] = deque()
    while txns:
        txn = txns.popleft()
        if isinstance(txn, ValidWrite):
            writes.append(txn)
        else:
            reads.append(txn)
    return reads, writes


class _MergedPuts(Request[PutBatch]):
    """Puts that go through the pipeline as one put batch."""

    def __init__(self, puts: Sequence[Request[PutRequest]], entry: Entry) -> None:
        self._entry = entry
        self.message = entry.put_batch
        self._puts = puts
        self.count = len(puts)
        self.size_bytes = sum([put.size_bytes for put in puts])

    def answer(self, outcome: Outcome) -> None:
        for put in self._puts:
            put.answer(outcome)

    def audit(self, denial: str) -> None:
        for put in self._puts:
            put.audit(denial)

    def to_entry(self) -> Entry:
        return self._entry

    def split(self) -> Sequence[Any]:
        return self._puts


@lru_cache(maxsize=1)
def _encode_empty_range(fields: HeaderFields, revision: int) -> bytes:
    """Return the encoding of a `RangeResponse` that has only a header."""
    response = RangeResponse()
    header = response.header
    header.cluster_id, header.member_id, header.raft_term = fields
    header.revision = revision
    return response.SerializeToString()


class _MergedGets(Gets):
    """The plain range requests of a batch, which go through the pipeline as one `Gets`.

    Each response is built by concatenating three parts that are already encoded: the header, the key-value record and
    the count. This works because protobuf reads concatenated encodings as one message with the fields of all parts.
    """

    as_records = True

    def __init__(self, gets: list[Request[RangeRequest]], backend: Backend) -> None:
        self.keys = [get.message.key for get in gets]
        self._gets = gets
        self._backend = backend

    def answer_first(self, pairs: PairColumns) -> None:
        header = _encode_empty_range(self._backend.header_fields(), self._backend.store.revision)
        for get, record in zip(self._gets, pairs.values, strict=False):
            get.answer(b"".join((header, record, _COUNT_OF_ONE)) if record else header)
        del self.keys[: len(pairs.values)]
        del self._gets[: len(pairs.values)]

    def pop(self, index: int) -> Request[RangeRequest]:
        del self.keys[index]
        return self._gets.pop(index)
