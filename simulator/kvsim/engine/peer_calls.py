"""Simulated threads, calls and files for the production code that joins a cluster and transfers snapshots.

That code is asynchronous. `Machine` gives it a new event loop at each start of the node, so that a crash can interrupt
the code at any `await`.
"""

import asyncio
import atexit
import sqlite3
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing, suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from kvsim.engine.network import Network
from kvsim.engine.scheduler import Clock, Scheduler, SimulatedEventLoop
from kvsim.engine.state_file import StateFile, open_in_memory
from kvsim.events import MachineId
from kvstore.acceptor_log.space import DiskSpace
from kvstore.peers.transport.snapshots import ChunkHandler, SnapshotTransferError
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.store import Store

T = TypeVar("T")

RPC_TIMEOUT_IN_ELECTION_TIMEOUTS: Final = 5
"""The time limit of a call to a peer, and of each chunk of a snapshot, as a multiple of the election timeout."""

# How long every call through `run_in_simulated_thread` takes.
_THREAD_S: Final = 0.0005
# A snapshot is produced in pieces, some of which are only the few bytes of a frame's header. The pieces are combined
# into chunks of at least this size, so that a header is not sent as a message of its own.
_CHUNK_BYTES_MIN: Final = 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinOptions:
    """A node's `--join`, `--learner` and `--replace` flags, which it keeps across restarts."""

    seeds: tuple[MachineId, ...] = ()  # the machines listed in --join
    is_learner: bool = False
    replace: bool = False  # whether to take the place of an existing member with the same node id


class BackgroundTasks(SimulatedEventLoop):
    """The event loop for a node's joins and snapshot transfers.

    It runs each callback as soon as the callback is ready, without waiting for an iteration of the node loop. It runs
    nothing while `is_paused` says that the node's process is suspended.
    """

    def __init__(self, scheduler: Scheduler, clock: Clock, *, is_paused: Callable[[], bool]) -> None:
        super().__init__(scheduler, clock, self._on_timer)
        self._is_paused = is_paused
        # The unfinished tasks. Unlike a set, a dict has a deterministic order.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._has_ended = False

    def spawn(self, work: Coroutine[Any, Any, T], then: Callable[[T], None] = lambda _result: None) -> None:
        """Start a task, and pass its result to `then`. An exception in the task fails the simulation."""

        def on_done(task: "asyncio.Task[T]") -> None:
            if not task.cancelled():
                then(task.result())

        self.create_task(work).add_done_callback(on_done)

    def wake(self) -> None:
        """Run the callbacks that are ready."""
        if not (self._has_ended or self._is_paused()):
            self.run_ready()

    def end(self) -> None:
        """Cancel all tasks, and ignore everything that happens later."""
        self._has_ended = True
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            self.run_ready()

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> "asyncio.Task[Any]":
        """Create a task that `end` cancels."""
        task = super().create_task(coroutine, **options)
        if not self._tasks:
            # If a simulation is abandoned before its end, cancel its tasks at exit instead of leaving them to the
            # garbage collector.
            atexit.register(self.end)
        self._tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: "asyncio.Task[Any]") -> None:
        del self._tasks[task]
        if not self._tasks:
            atexit.unregister(self.end)

    def call_soon(self, callback: Callable[..., object], *args: object, context: Context | None = None) -> Any:
        """Schedule `callback` to run at the current simulated time."""
        if not self._ready:
            self._scheduler.after(0.0, self.wake)
        return super().call_soon(callback, *args, context=context)

    def _on_timer(self, make_ready: Callable[[float], None]) -> None:
        make_ready(self.time())
        self.wake()


async def run_in_simulated_thread(function: Callable[[], T]) -> T:
    """Call `function` after a short delay, during which the node loop can run, as if a thread ran the function."""
    await asyncio.sleep(_THREAD_S)
    return function()


async def wait_for_callback(start: Callable[[Callable[..., None]], None], *, timeout_s: float) -> Any:
    """Call `start(callback)`, and return the first value passed to `callback`, or None after a timeout."""
    result: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def callback(value: object = None) -> None:
        if not result.done():
            result.set_result(value)

    start(callback)
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await result
    return None


class _Chunk(NamedTuple):
    data: bytes
    acknowledge: Callable[[bool], None]  # tells the sender whether the receiver consumed the data


class SnapshotConnection:
    """Carries one snapshot. `send` runs in the sender's event loop, and `receive` in the receiver's."""

    def __init__(self, network: Network, *, sender: MachineId, receiver: MachineId, timeout_s: float) -> None:
        self._send_message = partial(network.send_rpc_message, sender, receiver)
        self._timeout_s = timeout_s
        # The chunks that have arrived. The last item is a string that says why the stream was closed.
        self._arrived: asyncio.Queue[_Chunk | str] = asyncio.Queue()

    async def send(self, snapshot: AsyncGenerator[bytes, None]) -> None:
        """Send the snapshot in chunks. Wait until the receiver has consumed each chunk before sending the next."""
        pending = b""
        reason = "the connection was reset"
        try:
            async with aclosing(snapshot):
                async for piece in snapshot:
                    pending += piece
                    if len(pending) >= _CHUNK_BYTES_MIN:
                        is_consumed = await self._send_chunk(pending)
                        if not is_consumed:
                            return
                        pending = b""
            await self._send_chunk(pending)
        except SnapshotTransferError as error:
            reason = str(error)
        finally:
            self.close(reason)

    async def _send_chunk(self, chunk: bytes) -> bool:
        """Send a chunk, and return whether the receiver consumed it within the time limit."""

        def send(acknowledge: Callable[..., None]) -> None:
            deliver = partial(self._arrived.put_nowait, _Chunk(chunk, acknowledge))
            # If the chunk is lost, `acknowledge` is called without an argument, which counts as not consumed.
            self._send_message(deliver=deliver, fail=acknowledge, size_bytes=len(chunk))

        return bool(await wait_for_callback(send, timeout_s=self._timeout_s))

    def close(self, reason: str) -> None:
        """Close the stream.

        Success and failure close the stream in the same way. The receiver can tell only from the data whether the
        snapshot is complete.
        """
        self._arrived.put_nowait(reason)

    async def receive(self, on_chunk: ChunkHandler) -> None:
        """Pass each chunk to `on_chunk`. Raise `SnapshotTransferError` when the stream closes or times out."""
        while True:
            try:
                async with asyncio.timeout(self._timeout_s):
                    item = await self._arrived.get()
            except TimeoutError:
                item = "timed out"
            if isinstance(item, str):
                raise SnapshotTransferError(item)

            is_consumed = False
            try:
                await on_chunk(item.data)
                is_consumed = True
            finally:
                item.acknowledge(is_consumed)


class SimulatedSnapshotFiles:
    """Implements `kvstore.peers.snapshot.install.SnapshotFiles` in memory."""

    def __init__(self, state_file: StateFile, space: DiskSpace) -> None:
        self._space = space
        self._state_file = state_file
        self._incoming: sqlite3.Connection | None = None

    def available_bytes(self) -> int:
        """Return the free space on the simulated disk."""
        return self._space.available_bytes

    def create(self) -> sqlite3.Connection:
        """Create an empty database to download into."""
        self._incoming = open_in_memory(None)
        return self._incoming

    def discard(self) -> None:
        """Delete the downloaded database, if there is one."""
        if self._incoming is not None:
            self._incoming.close()
            self._incoming = None

    def install(self, store: Store, index: KeyIndex) -> None:
        """Replace the database of `store` with the downloaded database."""
        assert self._incoming is not None, "nothing was downloaded"
        store.close()
        self._state_file.replace(self._incoming.serialize())
        store.load_database(self._state_file.connection, index)
