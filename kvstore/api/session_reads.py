"""The reads of a session's stream: those of a batch share one confirmation (L7), and are answered as the client reads.

A client that reads no answers gets none made: its reads wait until it does (L13).
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol, TypeVar

from kvproto.session_pb2 import ClientBatch, Read

from kvstore.api.errors import ApiError
from kvstore.api.port import ReplicaPort
from kvstore.api.session_outbox import READ_BYTES_MAX, Outbox, refuse
from kvstore.mvcc import Refusal, txn_is_readonly
from kvstore.mvcc.errors import Code, Refused
from kvstore.mvcc.validate import check_txn
from kvstore.mvcc.work import Work

__all__ = ["Reader", "SessionReads"]

_GET_BYTES: Final = 32
"""Of an answer to a get beside its value, generously."""

T = TypeVar("T")


class Reader(Protocol):
    """How the reads of all streams are done."""

    async def confirm(self) -> None:
        """Returns when the state may serve the linearizable reads that are here now. Raises ApiError."""

    async def read(self, start: Callable[[], Work[T]]) -> T:
        """Raises Refused."""


class SessionReads:
    """``answered`` is told how many were."""

    def __init__(self, port: ReplicaPort, reader: Reader, outbox: Outbox, answered: Callable[[int], None]) -> None:
        self._port = port
        self._reader = reader
        self._outbox = outbox
        self._answered = answered
        self._tasks: set[asyncio.Task[None]] = set()
        self.failure: BaseException | None = None
        """An unexpected exception of a read. The stream must end with it, or reads would stay unanswered."""

    def take(self, batch: ClientBatch) -> None:
        """Those in the batch, of which there is one at least."""
        task = asyncio.get_running_loop().create_task(self._answer(batch))
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failure = self.failure or error
            self._outbox.wake()

    async def close(self) -> None:
        """Gives up those that are not answered."""
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _answer(self, batch: ClientBatch) -> None:
        """The serializable ones at once, the others after one confirmation for all."""
        waiting = []
        for read in batch.reads:
            if read.WhichOneof("request") == "range" and read.range.serializable:
                await self._answer_read(read)
            else:
                waiting.append(read)
        gets = batch.gets
        if not (waiting or gets.numbers):
            return
        try:
            await self._reader.confirm()
        except ApiError as error:
            self._refuse([*gets.numbers, *(read.number for read in waiting)], Refusal(error.code, error.text))
            return
        if gets.numbers:
            await self._answer_gets(zip(gets.numbers, gets.keys, strict=True))
        for read in waiting:
            await self._answer_read(read)

    async def _answer_gets(self, gets: Iterator[tuple[int, bytes]]) -> None:
        await self._outbox.room()
        self._answer_some(gets)
        while self._outbox.is_full:
            await self._outbox.room()
            self._answer_some(gets)

    def _answer_some(self, gets: Iterator[tuple[int, bytes]]) -> None:
        """As many as there is room for."""
        get, outbox = self._port.store.get, self._outbox
        found = outbox.batch.found
        answered = size = 0
        for number, key in gets:
            try:
                value, create_revision, mod_revision, version, lease = get(key)
            except Refused as refused:
                self._refuse([number], Refusal.of(refused))
                continue
            found.numbers.append(number)
            found.values.append(value)
            found.create_revisions.append(create_revision)
            found.mod_revisions.append(mod_revision)
            found.versions.append(version)
            found.leases.append(lease)
            answered += 1
            size += len(value) + _GET_BYTES
            if size > READ_BYTES_MAX:
                break
        outbox.read_bytes += size
        self._answered(answered)
        outbox.wake()

    async def _answer_read(self, read: Read) -> None:
        await self._outbox.room()
        store = self._port.store
        try:
            match read.WhichOneof("request"):
                case "range":
                    ranged = await self._read(lambda: store.range_in_steps(read.range))
                    answer = self._outbox.batch.reads.add()
                    answer.range.CopyFrom(ranged)
                case "txn":
                    check_txn(read.txn, store.limits)
                    if not txn_is_readonly(read.txn):
                        self._refuse([read.number], Refusal(Code.INVALID_ARGUMENT, "kvstore: a read must not write"))
                        return
                    done = await self._read(lambda: store.read_txn_in_steps(read.txn))
                    answer = self._outbox.batch.reads.add()
                    answer.txn.CopyFrom(done)
                case _:
                    self._refuse([read.number], Refusal(Code.INVALID_ARGUMENT, "kvstore: an empty read"))
                    return
        except Refused as refused:
            self._refuse([read.number], Refusal.of(refused))
            return
        answer.number = read.number
        self._outbox.read_bytes += answer.ByteSize()
        self._answered(1)
        self._outbox.wake()

    async def _read(self, start: Callable[[], Work[T]]) -> T:
        """Run a read. It may have to queue, so it checks for room in the outbox when it actually starts."""

        def if_room() -> Work[T | None]:
            return None if self._outbox.is_full else (yield from start())

        while (response := await self._reader.read(if_room)) is None:
            await self._outbox.room()
        return response

    def _refuse(self, numbers: Iterable[int], refusal: Refusal) -> None:
        for number in numbers:
            answer = self._outbox.batch.reads.add()
            answer.number = number
            refuse(answer.refusal, refusal)
            self._answered(1)
        self._outbox.wake()
