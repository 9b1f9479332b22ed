"""The reads of a session stream, which is the streaming RPC on which kvclient sends requests in batches.

The linearizable reads of a batch share one ReadIndex request. *Gets* are single-key reads in a compact encoding. The
client gives each read a `read_id`, by which it recognizes the response.

A `Measurement` records the metrics of a batch's requests of one kind: `add` counts them as started, and `end` as
finished.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from google.protobuf.message import Message
from kvproto.session_pb2 import ClientBatch, Gets, Read
from kvproto.status import Code

from kvstore.api.backend import Backend
from kvstore.api.base import NoLeaderMonitor
from kvstore.api.errors import ApiError, TooManyRequests
from kvstore.api.kv import KvService
from kvstore.api.method import Context
from kvstore.api.metrics import BatchMeasurements, Measurement, RequestMetrics
from kvstore.api.session.responses import UNSENT_READ_BYTES_MAX, ResponseBuffer
from kvstore.state.auth import PermissionDenied
from kvstore.state.errors import RequestRejected
from kvstore.state.limits import SMALL_COMMAND_BYTES
from kvstore.state.results import Rejection
from kvstore.state.txn import txn_is_readonly

_REQUEST_BYTES_MAX: Final = 32 << 20
"""A stream receives no more requests while its batches with unfinished reads exceed this total size."""
_READ_BYTES: Final = 512  # approximate memory of a parsed read
_GET_BYTES: Final = 128
_GETS_PER_CHECK: Final = 256  # small gets between two looks at the clock
_GET_OVERHEAD_BYTES: Final = 32  # approximate size of a response without keys and values


class _ReadWouldWrite(RequestRejected):
    message = "kvstore: a read must not write"


class _EmptyRead(RequestRejected):
    message = "kvstore: read has no range or txn"


class SessionReads:
    """Executes the reads of one stream, each batch in its own task, and adds their responses to `buffer`."""

    def __init__(
        self,
        backend: Backend,
        service: KvService,
        buffer: ResponseBuffer,
        context: Context,
        *,
        leader_monitor: NoLeaderMonitor,
        metrics: RequestMetrics,
    ) -> None:
        self._context = replace(
            context, can_build_response=lambda: not buffer.is_full_for_reads and context.account.can_build_response()
        )
        self._backend = backend
        self._service = service
        self._buffer = buffer
        self._leader_monitor = leader_monitor
        self._metrics = metrics
        self.in_flight = 0  # reads whose response is not in the buffer yet
        self._tasks: dict[asyncio.Task[None], int] = {}  # maps each task to its batch's size in bytes
        self._request_bytes = 0
        self.failure: BaseException | None = None
        """What the stream must fail with, or reads stay unanswered."""

    def start(self, batch: ClientBatch) -> None:
        """Start serving the reads and gets of `batch`."""
        self.in_flight += len(batch.reads) + len(batch.gets.keys)
        size = batch.ByteSize()
        held_bytes = self._context.parsed_bytes() + _READ_BYTES * len(batch.reads) + _GET_BYTES * len(batch.gets.keys)
        task = self._context.account.spawn(self._serve_with_metrics(batch), held_bytes=held_bytes)
        self._tasks[task] = size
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
        """Serve permitted serializable ranges immediately, and all other reads after one shared ReadIndex request."""
        gets, range_measurement = batch.gets, measurements["range"]
        range_measurement.add(len(gets.read_ids))
        linearizable = []
        for read in batch.reads:
            kind = read.WhichOneof("request")
            measurement = measurements[kind]
            measurement.add(1)
            is_serializable = kind == "range" and read.range.serializable
            if is_serializable and self._service.may_read_stale(context) and self._permits(read.range):
                await self._serve_read(read, measurement)
            else:
                linearizable.append((read, measurement))
        if not (linearizable or gets.read_ids):
            return
        try:
            with self._leader_monitor.fail_if_leaderless():
                await self._service.wait_for_read_index(context)
        except asyncio.CancelledError:  # a client must not avoid the record by hanging up
            may_get = not gets.keys or self._backend.store.auth.may_get(self._context.credential, gets.keys)
            requests = (read.txn if read.HasField("txn") else read.range for read, _ in linearizable)
            if not (may_get and all(map(self._permits, requests))):
                self._context.audit_denial(PermissionDenied.message)
            raise
        except ApiError as error:
            rejection = Rejection(error.code, error.message)
            await self._buffer.wait_for_read_capacity()
            self._reject(range_measurement, gets.read_ids, rejection)
            for read, measurement in linearizable:
                self._reject(measurement, [read.read_id], rejection)
            return
        await self._serve_gets(gets, range_measurement)
        for read, measurement in linearizable:
            await self._serve_read(read, measurement)

    def _permits(self, request: Message) -> bool:
        return self._backend.store.auth.permits(self._context.credential, request) is not False

    async def _serve_gets(self, gets: Gets, measurement: Measurement) -> None:
        read_ids, keys, buffer = gets.read_ids[:], gets.keys[:], self._buffer
        account = self._context.account
        while keys:
            if account.is_slice_over():
                await asyncio.sleep(0)
            await buffer.wait_for_read_capacity()
            if is_under_pressure := account.scheduler.is_under_pressure:
                await self._service.wait_to_get(keys[0], self._context)
            size_max = SMALL_COMMAND_BYTES if is_under_pressure else UNSENT_READ_BYTES_MAX
            results = buffer.batch.get_results
            served = failed = size = 0
            for result in self._service.get_all(keys, self._context.credential):
                if isinstance(result, RequestRejected):
                    self._reject(measurement, [read_ids[served]], Rejection.from_error(result))
                    failed += 1
                else:
                    value, create_revision, mod_revision, version, lease = result
                    results.read_ids.append(read_ids[served])
                    results.values.append(value)
                    results.create_revisions.append(create_revision)
                    results.mod_revisions.append(mod_revision)
                    results.versions.append(version)
                    results.leases.append(lease)
                    size += len(value) + _GET_OVERHEAD_BYTES
                served += 1
                if size > size_max or (not served % _GETS_PER_CHECK and account.is_slice_over()):
                    break
            del read_ids[:served], keys[:served]
            buffer.read_response_bytes += size
            self._complete(measurement, served - failed)

    async def _serve_read(self, read: Read, measurement: Measurement) -> None:
        while True:
            await self._buffer.wait_for_read_capacity()
            try:
                self._buffer.add_read_result(read.read_id, *await self._read(read))
            except TooManyRequests:  # the buffer filled up while the read waited for its turn
                continue
            except RequestRejected as error:
                self._reject(measurement, [read.read_id], Rejection.from_error(error))
            else:
                self._complete(measurement)
            return

    async def _read(self, read: Read) -> tuple[list[bytes], Message]:
        """Return the encoded key-value pairs of a large range, if any, and the rest of the response."""
        if read.HasField("range"):
            return await self._service.read(self._backend.store.encoded_range_in_steps, read.range, self._context)
        if not read.HasField("txn"):
            raise _EmptyRead
        self._service.check_write(read.txn, may_bypass_log=True)
        if not txn_is_readonly(read.txn):
            raise _ReadWouldWrite
        return [], await self._service.read(self._service.read_txn_in_steps, read.txn, self._context)

    def _reject(self, measurement: Measurement, read_ids: Iterable[int], rejection: Rejection) -> None:
        for read_id in read_ids:
            self._buffer.add_read_error(read_id, rejection)
            self._complete(measurement, code=rejection.code)

    def _complete(self, measurement: Measurement, count: int = 1, code: Code = Code.OK) -> None:
        measurement.end(count, code)
        self.in_flight -= count
        self._buffer.wake_sender()
