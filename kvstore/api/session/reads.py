"""Decodes the reads of a session stream for the read path, and encodes their answers.

A message from the client has two fields for reads. The field `reads` holds ranges and read-only transactions. The field
`gets` holds reads of single keys, encoded more cheaply as parallel lists. The client gives every read or get a
`read_id`, by which it recognizes the response.

`kvstore.api.session.stream` passes each message that contains reads or gets to `SessionReads.start`.
"""

import asyncio
from collections.abc import Iterator
from typing import Final

from google.protobuf.message import Message
from kvproto.etcd.rpc_pb2 import RangeRequest
from kvproto.session_pb2 import ClientBatch
from kvproto.status import Code

from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.metrics import Measurement, RequestMetrics, SessionMeasurements
from kvstore.api.pipeline.read_path import ReadPath
from kvstore.api.pipeline.write_admission import PART_UNITS
from kvstore.api.request import Gets, MessageT_co, Outcome, Request
from kvstore.api.session.responses import ResponseBuffer
from kvstore.callers import write_units
from kvstore.state.mvcc.history_table import PairColumns
from kvstore.state.results import Rejection

_REQUEST_BYTES_MAX: Final = 32 << 20
"""A stream stops receiving while its unfinished reads take more than this many bytes.

What counts is the encoded size of each client message that still has an unfinished read.
"""
_READ_BYTES: Final = 512  # approximate memory of a parsed read
_GET_BYTES: Final = 128  # approximate memory of a parsed get
_GET_OVERHEAD_BYTES: Final = 32  # approximate size of a response without keys and values


class SessionReads:
    """Executes the reads of one stream, with one task per message, and adds their responses to `buffer`."""

    def __init__(self, read_path: ReadPath, buffer: ResponseBuffer, context: Context, metrics: RequestMetrics) -> None:
        self.context = context
        self._read_path = read_path
        self.buffer = buffer
        self._metrics = metrics
        self.in_flight = 0  # reads whose response is not in the buffer yet
        self._tasks: dict[asyncio.Task[None], int] = {}  # maps each task to its message's size in bytes
        self._request_bytes = 0  # the sum of those sizes
        self.failure: BaseException | None = None
        """If set, some requests will never be answered, and the stream must fail with this error."""

    def start(self, batch: ClientBatch) -> None:
        """Start serving the reads and gets of `batch`."""
        self.in_flight += len(batch.reads) + len(batch.gets.keys)
        size = batch.ByteSize()
        held_bytes = self.context.parsed_bytes() + _READ_BYTES * len(batch.reads) + _GET_BYTES * len(batch.gets.keys)
        task = self.context.account.spawn(self._serve(batch), held_bytes=held_bytes)
        self._tasks[task] = size
        self._request_bytes += size
        task.add_done_callback(self._on_task_done)

    async def wait_for_capacity(self) -> None:
        """Wait while the requests of unfinished reads hold too much memory."""
        while self._request_bytes > _REQUEST_BYTES_MAX:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._request_bytes -= self._tasks.pop(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.failure = self.failure or error
            self.buffer.wake_sender()

    async def close(self) -> None:
        """Cancel the reads in progress and wait until they have ended."""
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve(self, batch: ClientBatch) -> None:
        context = self.context.for_request()
        buffer = self.buffer
        account = self.context.account
        context.can_build_response = lambda: not buffer.is_full_for_reads and account.can_build_response()
        context.wait_for_buffer = buffer.wait_for_read_capacity
        measurements = SessionMeasurements(self._metrics, context)
        try:
            await buffer.wait_for_read_capacity()  # wait before validating, because error responses fill the buffer too
            for requests, gets in self._decode(batch, measurements):
                await self._read_path.read(requests, context, gets)
        except BaseException as error:
            for measurement in measurements.values():
                measurement.abort(error)
            raise

    def _decode(
        self, batch: ClientBatch, measurements: SessionMeasurements
    ) -> Iterator[tuple[list[Request[Message]], Gets | None]]:
        """Yield the batch's reads and gets as arguments for `ReadPath.read`.

        A batch with large transactions is yielded in several parts. Validation builds a large summary (the footprint)
        of each transaction, and these summaries should not all be in memory at once.
        """
        requests: list[Request[Message]] = []
        gets = None
        keys = batch.gets.keys[:]
        if keys:
            gets = _Gets(self, batch.gets.read_ids[:], keys, measurements[RangeRequest])
            measurements[RangeRequest].add(len(keys))
            if not all(keys):  # Convert each get of an empty key to a range request, so that validation refuses it.
                requests = [gets.pop(index) for index in reversed(range(len(keys))) if not keys[index]]
            if not gets.keys:
                gets = None

        txn_bytes = 0
        for read in batch.reads[:]:
            if write_units(0, txn_bytes) >= PART_UNITS:
                yield requests, gets
                requests = []
                gets = None
                txn_bytes = 0
            message: Message
            if read.WhichOneof("request") == "txn":
                message = read.txn
                txn_bytes += message.ByteSize()
            else:
                message = read.range  # if neither field is set, this is a range with an empty key
            measurement = measurements[type(message)]
            measurement.add(1)
            requests.append(_Read(self, read.read_id, message, measurement))
        yield requests, gets

    def complete(self, measurement: Measurement, count: int = 1, code: Code = Code.OK) -> None:
        """Record that `count` reads have finished with the status `code`, and wake the task that sends responses."""
        measurement.end(count, code)
        self.in_flight -= count
        self.buffer.wake_sender()


class _Read(Request[MessageT_co]):
    """A range or a read-only transaction, whose answer goes into the stream's response buffer."""

    def __init__(self, reads: SessionReads, read_id: int, message: MessageT_co, measurement: Measurement) -> None:
        self._reads = reads
        self._read_id = read_id
        self.message = message
        self._measurement = measurement

    def answer(self, outcome: Outcome) -> None:
        if isinstance(outcome, ApiError):
            self.audit(outcome.message)
            self._reads.buffer.add_read_error(self._read_id, Rejection.from_error(outcome))
            self._reads.complete(self._measurement, code=outcome.code)
        else:
            assert not isinstance(outcome, bytes), "only unary gets are answered with bytes"
            self._reads.buffer.add_read_result(self._read_id, outcome)
            self._reads.complete(self._measurement)

    def audit(self, denial: str) -> None:
        self._reads.context.audit_denial(denial, self.message)


class _Gets(Gets):
    """The gets of one message. `read_ids` and `keys` are parallel lists."""

    def __init__(self, reads: SessionReads, read_ids: list[int], keys: list[bytes], measurement: Measurement) -> None:
        self._reads = reads
        self._read_ids = read_ids
        self.keys = keys
        self._measurement = measurement

    def answer_first(self, pairs: PairColumns) -> None:
        buffer = self._reads.buffer
        results = buffer.batch.get_results
        count = len(pairs.values)
        results.read_ids.extend(self._read_ids[:count])
        results.values.extend(pairs.values)
        results.create_revisions.extend(pairs.create_revisions)
        results.mod_revisions.extend(pairs.mod_revisions)
        results.versions.extend(pairs.versions)
        results.leases.extend(pairs.leases)
        buffer.read_response_bytes += sum(map(len, pairs.values)) + count * _GET_OVERHEAD_BYTES
        del self._read_ids[:count]
        del self.keys[:count]
        self._reads.complete(self._measurement, count)

    def pop(self, index: int) -> Request[RangeRequest]:
        read_id = self._read_ids.pop(index)
        key = self.keys.pop(index)
        return _Read(self._reads, read_id, RangeRequest(key=key), self._measurement)
