"""The reads of a session stream, which is the streaming RPC on which kvclient sends requests in batches.

The linearizable reads of a batch share one ReadIndex request. *Gets* are single-key reads in a compact encoding. The
client gives each read a `read_id`, by which it recognizes the response.

A `Measurement` records the metrics of a batch's requests of one kind: `add` counts them as started, and `end` as
finished.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

from google.protobuf.message import Message
from kvproto.session_pb2 import ClientBatch, Read
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import NoLeaderMonitor, Service
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.metrics import BatchMeasurements, Measurement, RequestMetrics
from kvstore.api.session.responses import UNSENT_READ_BYTES_MAX, ResponseBuffer
from kvstore.state import Rejection, txn_is_readonly
from kvstore.state.errors import RequestRejected
from kvstore.state.resumable import Resumable
from kvstore.state.validation import check_txn

_REQUEST_BYTES_MAX: Final = 32 << 20
"""A stream receives no more requests while its batches with unfinished reads exceed this total size."""
_GET_OVERHEAD_BYTES: Final = 32  # approximate size of a response without keys and values

T = TypeVar("T")


class _ReadWouldWrite(RequestRejected):
    message = "kvstore: a read must not write"


class _EmptyRead(RequestRejected):
    message = "kvstore: read has no range or txn"


class SessionReads:
    """Executes the reads of one stream, each batch in its own task, and adds their responses to `buffer`."""

    def __init__(
        self,
        backend: Backend,
        service: Service,
        buffer: ResponseBuffer,
        context: Context,
        *,
        leader_monitor: NoLeaderMonitor,
        metrics: RequestMetrics,
    ) -> None:
        self._context = context
        self._backend = backend
        self._service = service
        self._buffer = buffer
        self._leader_monitor = leader_monitor
        self._metrics = metrics
        self.in_flight = 0  # reads whose response is not in the buffer yet
        self._tasks: dict[asyncio.Task[None], int] = {}  # maps each task to its batch's size in bytes
        self._request_bytes = 0
        self.failure: BaseException | None = None
        """A read's unexpected exception. The stream must fail with this exception, or reads stay unanswered."""

    def start(self, batch: ClientBatch) -> None:
        """Start serving the reads and gets of `batch`."""
        self.in_flight += len(batch.reads) + len(batch.gets.keys)
        task = asyncio.get_running_loop().create_task(self._serve_with_metrics(batch))
        size = self._tasks[task] = batch.ByteSize()
        self._request_bytes += size
        task.add_done_callback(self._on_task_done)

    async def wait_for_capacity(self) -> None:
        """Wait while the requests of unfinished reads hold too much memory."""
        while self._request_bytes > _REQUEST_BYTES_MAX:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._request_bytes -= self._tasks.pop(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failure = self.failure or error
            self._buffer.wake_sender()

    async def close(self) -> None:
        """Cancel the reads in progress and wait until they have ended."""
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _serve_with_metrics(self, batch: ClientBatch) -> None:
        context = Context(caller=self._context.caller, user=self._context.user)
        measurements = BatchMeasurements(self._metrics, context)
        try:
            await self._serve_batch(batch, context, measurements)
        except BaseException as error:
            for measurement in measurements.values():
                measurement.abort(error)
            raise

    async def _serve_batch(self, batch: ClientBatch, context: Context, measurements: BatchMeasurements) -> None:
        """Serve serializable ranges immediately, and all other reads after one shared ReadIndex request."""
        gets, range_measurement = batch.gets, measurements["range"]
        range_measurement.add(len(gets.read_ids))
        linearizable = []
        for read in batch.reads:
            kind = read.WhichOneof("request")
            measurement = measurements[kind]
            measurement.add(1)
            if kind == "range" and read.range.serializable:
                await self._serve_read(read, measurement)
            else:
                linearizable.append((read, measurement))
        if not (linearizable or gets.read_ids):
            return
        try:
            with self._leader_monitor.fail_if_leaderless():
                await self._service.wait_for_read_index(context)
        except ApiError as error:
            rejection = Rejection(error.code, error.message)
            await self._buffer.wait_for_read_capacity()
            self._reject(range_measurement, gets.read_ids, rejection)
            for read, measurement in linearizable:
                self._reject(measurement, [read.read_id], rejection)
            return
        if gets.read_ids:
            await self._serve_gets(zip(gets.read_ids, gets.keys, strict=True), range_measurement)
        for read, measurement in linearizable:
            await self._serve_read(read, measurement)

    async def _serve_gets(self, gets: Iterator[tuple[int, bytes]], measurement: Measurement) -> None:
        await self._buffer.wait_for_read_capacity()
        self._buffer_gets(gets, measurement)
        while self._buffer.is_full_for_reads:
            await self._buffer.wait_for_read_capacity()
            self._buffer_gets(gets, measurement)

    def _buffer_gets(self, gets: Iterator[tuple[int, bytes]], measurement: Measurement) -> None:
        """Consume `gets` until it ends or the results exceed `UNSENT_READ_BYTES_MAX`."""
        get, buffer = self._backend.store.get, self._buffer
        results = buffer.batch.get_results
        count = size = 0
        auth = self._backend.store.auth
        for read_id, key in gets:
            try:
                if auth.is_enabled:
                    auth.check_get(self._context.credential, key)
                value, create_revision, mod_revision, version, lease = get(key)
            except RequestRejected as error:
                self._reject(measurement, [read_id], Rejection.from_error(error))
                continue
            results.read_ids.append(read_id)
            results.values.append(value)
            results.create_revisions.append(create_revision)
            results.mod_revisions.append(mod_revision)
            results.versions.append(version)
            results.leases.append(lease)
            count += 1
            size += len(value) + _GET_OVERHEAD_BYTES
            if size > UNSENT_READ_BYTES_MAX:
                break
        buffer.read_response_bytes += size
        self._complete(measurement, count)

    async def _serve_read(self, read: Read, measurement: Measurement) -> None:
        await self._buffer.wait_for_read_capacity()
        store, buffer = self._backend.store, self._buffer
        try:
            match read.WhichOneof("request"):
                case "range":
                    parts, range_response = await self._read(
                        read.range, lambda: store.encoded_range_in_steps(read.range)
                    )
                    if parts:  # A large response's key-value pairs are returned separately, already serialized.
                        buffer.add_encoded_range(read.read_id, [*parts, range_response.SerializeToString()])
                        self._complete(measurement)
                        return
                    response = buffer.batch.reads.add()
                    response.range.CopyFrom(range_response)
                case "txn":
                    operations_max = self._backend.limits.txn_operations_max
                    check_txn(read.txn, store.limits, operations_max=operations_max)
                    if not txn_is_readonly(read.txn):
                        raise _ReadWouldWrite
                    txn_response = await self._read(read.txn, lambda: store.read_txn_in_steps(read.txn, operations_max))
                    response = buffer.batch.reads.add()
                    response.txn.CopyFrom(txn_response)
                case _:
                    raise _EmptyRead
        except RequestRejected as error:
            self._reject(measurement, [read.read_id], Rejection.from_error(error))
            return
        response.read_id = read.read_id
        buffer.read_response_bytes += response.ByteSize()
        self._complete(measurement)

    async def _read(self, request: Message, start: Callable[[], Resumable[T]]) -> T:
        """Run the read that `start` returns: a generator that does the work in steps.

        The service's `pacer` runs such generators and lets other tasks run between their steps. If concurrent reads use
        too much memory, the pacer may abandon this read and restart it later. Permissions and the buffer's capacity are
        therefore checked each time the read starts.

        Returns:
            The generator's return value.
        """

        def start_unless_full() -> Resumable[T | None]:
            if self._buffer.is_full_for_reads:
                return None
            return (yield from self._service.authorized_read(request, start(), self._context))

        while (response := await self._service.pacer.run_with_memory_limit(start_unless_full)) is None:
            await self._buffer.wait_for_read_capacity()
        return response

    def _reject(self, measurement: Measurement, read_ids: Iterable[int], rejection: Rejection) -> None:
        for read_id in read_ids:
            self._buffer.add_read_error(read_id, rejection)
            self._complete(measurement, code=rejection.code)

    def _complete(self, measurement: Measurement, count: int = 1, code: Code = Code.OK) -> None:
        measurement.end(count, code)
        self.in_flight -= count
        self._buffer.wake_sender()
