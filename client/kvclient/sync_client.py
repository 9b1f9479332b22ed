"""The blocking client: many threads share one, and their calls share batches.

A call's thread waits at a turnstile until the loop in the background has the answer. The stream, the deadlines and
everything that is decided are the asyncio client's.

One client may be shared by any number of threads, and belongs to the process that made it: see ``background`` on forks.
"""

import threading
import time
import weakref
from collections.abc import Coroutine, Iterable, Iterator
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from kvclient import _calls
from kvclient._bridge import CallBridge, LoopThread, check_not_forked, is_forked
from kvclient._calls import Call, RangeOptions, Scan
from kvclient._connection import ConnectionManager, StreamUnsupported
from kvclient._session.pending import REQUEST_BYTES_MAX, PendingCall, can_pipeline
from kvclient._transport import DEFAULT_ENDPOINT, DEFAULT_TIMEOUT_S, ClientContext, remaining_s
from kvclient.concurrency import AsyncElection, AsyncLock, Election, Lock
from kvclient.errors import ClientClosed
from kvclient.keys import KeyRange, Text, bounded_range, prefix_range, single_key, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, Lease, Leases, write_with_ttl
from kvclient.maintenance import AsyncMaintenance, Maintenance
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult
from kvclient.transaction import TransactionBuilder
from kvclient.watch import AsyncWatch, Watch, WatchCursor

__all__ = ["Client", "Transaction"]

T = TypeVar("T")


class Client:
    """Talks to one of ``endpoints``, each ``host:port``, and moves on to the next where that is safe.

    ``timeout`` is how many seconds a call may take, all its attempts and pauses included; each method takes its own.
    Every method raises a ``KvError`` when it fails. For a write that is an ``UnknownOutcome`` if nobody can tell
    whether it was done; after any other error it was not.

    With ``pipelined`` calls share one stream, and writes are sent again until they are answered. That needs a session,
    which is a write of its own: a client for a call or two is faster without.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = DEFAULT_ENDPOINT,
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        pipelined: bool = True,
    ) -> None:
        self._context = ClientContext(endpoints, timeout_s=timeout)
        self._connections = ConnectionManager(self._context, pipelined=pipelined)
        self._is_pipelined = pipelined
        self._lock = threading.Lock()
        self._loop_thread: LoopThread | None = LoopThread.acquire()
        self._bridge = CallBridge(self._connections, self._loop_thread.loop)
        self._finalizer = weakref.finalize(self, _drop, self._connections, self._loop_thread)
        self._finalizer.atexit = False  # the background has its own way to end then

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers, as host:port."""
        return self._context.endpoints

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections. Calls in other threads end with an error, before this returns."""
        check_not_forked()
        with self._lock:
            self._finalizer.detach()
            loop_thread, self._loop_thread = self._loop_thread, None
        if loop_thread is not None:
            try:
                loop_thread.run(self._close())
            finally:
                loop_thread.release()

    # Reads

    def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """The key as it is now, or as it was at ``revision``; None if it is absent.

        The read is linearizable: it sees every write that was answered before it began. With ``serializable`` the
        endpoint answers at once from its own copy, which may be old.
        """
        if not self._is_pipelined or revision or serializable or len(key) > REQUEST_BYTES_MAX:
            return self._run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        deadline = time.monotonic() + self._context.timeout(timeout)
        result: KeyValue | None = self._run_pipelined(PendingCall.get(to_bytes(key), deadline=deadline))
        return result

    def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """All keys k with ``start`` ≤ k < ``end``, in order of their bytes; with ``end`` None all from ``start`` on.

        For ``options`` see ``RangeOptions``.
        """
        return self._run(_calls.range_(bounded_range(start, end), **options), timeout)

    def get_prefix(self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]) -> RangeResult:
        """All keys that begin with ``prefix``, in order; with an empty one every key. See ``RangeOptions``."""
        return self._run(_calls.range_(prefix_range(prefix), **options), timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> Iterator[KeyValue]:
        """All keys that begin with ``prefix``, one by one, however many: read in pages, all at one revision.

        ``timeout`` is for each page. Raises ``Compacted`` if that revision is compacted away meanwhile.
        """
        return self._scan(prefix_range(prefix), revision=revision, keys_only=keys_only, timeout=timeout)

    def watch(
        self,
        key: Text,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        puts: bool = True,
        deletes: bool = True,
        timeout: float | None = None,
    ) -> Watch:
        """The changes of ``key``, or with ``prefix`` of all keys that begin with it: see ``Watch``.

        They are those from now on, or from ``start_revision`` on, that revision included. ``timeout`` is how many
        seconds it may take until a server watches.
        """
        key_range = prefix_range(key) if prefix else single_key(key)
        cursor = WatchCursor(key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes)
        return Watch(AsyncWatch(self._connections, cursor, timeout_s=self._context.timeout(timeout)), self._await)

    # Writes

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None) -> PutResult:
        """Set the key's value. The key is deleted when its ``lease`` ends, or after ``ttl`` seconds; with 0, never."""
        if ttl:
            write = partial(_calls.put, key, value)
            return self._await(write_with_ttl(self._connections, ttl, write, self._context.timeout(timeout)))
        if lease:
            return self._run(_calls.put(key, value, lease=lease), timeout)
        key, value = to_bytes(key), to_bytes(value)
        deadline = time.monotonic() + self._context.timeout(timeout)
        if not self._is_pipelined or len(key) + len(value) > REQUEST_BYTES_MAX:
            return self._run_unary(_calls.put(key, value), deadline)
        result: PutResult = self._run_pipelined(PendingCall.put(key, value, deadline=deadline))
        return result

    def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key; ``deleted`` is 0 if it was absent."""
        return self._run(_calls.delete(single_key(key)), timeout)

    def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys that begin with ``prefix``; every key for the empty one."""
        return self._run(_calls.delete(prefix_range(prefix)), timeout)

    def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys k with ``start`` ≤ k < ``end``; from ``start`` on with ``end`` None."""
        return self._run(_calls.delete(bounded_range(start, end)), timeout)

    def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Put ``new`` if the key's value is ``expected``, where None stands for an absent key. True if it was put.

        With a ``ttl`` the key is deleted after so many seconds.
        """
        if ttl:
            write = partial(_calls.compare_and_swap, key, expected, new)
            return self._await(write_with_ttl(self._connections, ttl, write, self._context.timeout(timeout)))
        return self._run(_calls.compare_and_swap(key, expected, new), timeout)

    def txn(self) -> "Transaction":
        """A transaction to be built: ``client.txn().when(...).then(...).otherwise(...).commit()``."""
        return Transaction(self)

    # What is held

    @property
    def leases(self) -> Leases:
        """Grant, revoke, renew and look at leases by single calls. ``lease`` does what most programs need."""
        return Leases(AsyncLeases(self._connections), self._await)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Lease:
        """A lease of ``ttl`` seconds that is renewed as long as its block runs: see ``Lease``.

        ``timeout`` is how many seconds it may take to get it.
        """
        return Lease(AsyncLease(self._connections, ttl_s=ttl, timeout_s=self._context.timeout(timeout)), self._await)

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> Lock:
        """A lock that all programs share, with a lease of ``ttl`` seconds: see ``Lock``.

        ``wait``: how many seconds to wait for it at most; None: as long as it takes. ``timeout`` is for each single
        call to a server.
        """
        return Lock(
            AsyncLock(self._connections, name, ttl_s=ttl, wait_s=wait, timeout_s=self._context.timeout(timeout)),
            self._await,
        )

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Election:
        """One leader among many candidates: see ``Election``. ``timeout`` is for each single call to a server."""
        return Election(
            AsyncElection(self._connections, name, ttl_s=ttl, timeout_s=self._context.timeout(timeout)), self._await
        )

    # The cluster

    def status(self, *, timeout: float | None = None) -> tuple[EndpointStatus, ...]:
        """What each endpoint says about itself, asked all at once; one that does not answer has its ``error`` set."""
        return self._await(self._connections.fetch_statuses(self._context.timeout(timeout)))

    def members(self, *, timeout: float | None = None) -> tuple[Member, ...]:
        """The nodes of the cluster, with their addresses."""
        return self._run_unary(_calls.members(), time.monotonic() + self._context.timeout(timeout))

    @property
    def maintenance(self) -> Maintenance:
        """Compaction, snapshots, alarms: what operators do."""
        return Maintenance(AsyncMaintenance(self._connections), self._await)

    # On their way

    def _scan(
        self, key_range: KeyRange, *, revision: int, keys_only: bool, timeout: float | None
    ) -> Iterator[KeyValue]:
        scan = Scan(key_range, revision=revision, keys_only=keys_only)
        while scan.call is not None:
            yield from scan.advance(self._run(scan.call, timeout))

    def _run(self, call: Call[T], timeout: float | None) -> T:
        deadline = time.monotonic() + self._context.timeout(timeout)
        if not self._is_pipelined or not can_pipeline(call, is_open=self._connections.is_open):
            return self._run_unary(call, deadline)
        result: T = self._run_pipelined(PendingCall.from_call(call, deadline=deadline))
        return result

    def _run_pipelined(self, call: PendingCall) -> Any:
        """The call's result, by way of the stream; where the servers know none it travels alone."""
        check_not_forked()
        try:
            return self._bridge.execute(call)
        except StreamUnsupported:
            self._is_pipelined = False
        return self._run_unary(call.to_unary(), call.deadline)

    def _run_unary(self, call: Call[T], deadline: float) -> T:
        return self._await(self._connections.run_unary(call, remaining_s(deadline, time.monotonic())))

    def _await(self, coroutine: Coroutine[Any, Any, T]) -> T:
        if is_forked():
            coroutine.close()
            check_not_forked()
        with self._lock:
            loop_thread = self._loop_thread
        if loop_thread is None:
            coroutine.close()
            raise ClientClosed
        return loop_thread.run(coroutine)

    async def _close(self) -> None:
        self._bridge.close()
        await self._connections.close()


def _drop(connections: ConnectionManager, loop_thread: LoopThread) -> None:
    """The client is garbage, and nobody has closed it."""
    loop_thread.close_and_release(connections.close)


class Transaction(TransactionBuilder):
    """A transaction of a ``Client``, being built; see ``kvclient.transaction``."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client

    def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Send it. The server does all that ``then`` has, or all that ``otherwise`` has, at one revision."""
        return self._client._run(_calls.transaction(self), timeout)  # noqa: SLF001  # the client's other half
