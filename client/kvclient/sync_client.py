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
from kvclient._bridge import Background, Turnstile, check_not_forked, is_forked
from kvclient._calls import Call, RangeOptions, Scan
from kvclient._connection import Core, StreamUnsupported
from kvclient._session.pending import REQUEST_BYTES_MAX, Pending, carries
from kvclient._transport import DEFAULT_ENDPOINT, DEFAULT_TIMEOUT_S, Shell, remaining
from kvclient.concurrency import AsyncElection, AsyncLock, Election, Lock
from kvclient.errors import ClientClosed
from kvclient.keys import Interval, Text, between, one, starting_with, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, Lease, Leases, write_with_ttl
from kvclient.maintenance import AsyncMaintenance, Maintenance
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult
from kvclient.transaction import TransactionParts
from kvclient.watch import AsyncWatch, Cursor, Watch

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
        self._shell = Shell(endpoints, timeout_s=timeout)
        self._core = Core(self._shell, pipelined=pipelined)
        self._is_pipelined = pipelined
        self._lock = threading.Lock()
        self._background: Background | None = Background.acquire()
        self._turnstile = Turnstile(self._core, self._background.loop)
        self._finalizer = weakref.finalize(self, _drop, self._core, self._background)
        self._finalizer.atexit = False  # the background has its own way to end then

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers, as host:port."""
        return self._shell.endpoints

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
            background, self._background = self._background, None
        if background is not None:
            try:
                background.run(self._close())
            finally:
                background.release()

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
        deadline = time.monotonic() + self._shell.timeout(timeout)
        found: KeyValue | None = self._through(Pending.get(to_bytes(key), deadline=deadline))
        return found

    def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """All keys k with ``start`` ≤ k < ``end``, in order of their bytes; with ``end`` None all from ``start`` on.

        For ``options`` see ``RangeOptions``.
        """
        return self._run(_calls.range_(between(start, end), **options), timeout)

    def get_prefix(self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]) -> RangeResult:
        """All keys that begin with ``prefix``, in order; with an empty one every key. See ``RangeOptions``."""
        return self._run(_calls.range_(starting_with(prefix), **options), timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> Iterator[KeyValue]:
        """All keys that begin with ``prefix``, one by one, however many: read in pages, all at one revision.

        ``timeout`` is for each page. Raises ``Compacted`` if that revision is compacted away meanwhile.
        """
        return self._scan(starting_with(prefix), revision=revision, keys_only=keys_only, timeout=timeout)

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
        interval = starting_with(key) if prefix else one(key)
        cursor = Cursor(interval, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes)
        return Watch(AsyncWatch(self._core, cursor, timeout_s=self._shell.timeout(timeout)), self._await)

    # Writes

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None) -> PutResult:
        """Set the key's value. The key is deleted when its ``lease`` ends, or after ``ttl`` seconds; with 0, never."""
        if ttl:
            write = partial(_calls.put, key, value)
            return self._await(write_with_ttl(self._core, ttl, write, self._shell.timeout(timeout)))
        if lease:
            return self._run(_calls.put(key, value, lease=lease), timeout)
        key, value = to_bytes(key), to_bytes(value)
        deadline = time.monotonic() + self._shell.timeout(timeout)
        if not self._is_pipelined or len(key) + len(value) > REQUEST_BYTES_MAX:
            return self._alone(_calls.put(key, value), deadline)
        done: PutResult = self._through(Pending.put(key, value, deadline=deadline))
        return done

    def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key; ``deleted`` is 0 if it was absent."""
        return self._run(_calls.delete(one(key)), timeout)

    def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys that begin with ``prefix``; every key for the empty one."""
        return self._run(_calls.delete(starting_with(prefix)), timeout)

    def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys k with ``start`` ≤ k < ``end``; from ``start`` on with ``end`` None."""
        return self._run(_calls.delete(between(start, end)), timeout)

    def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Put ``new`` if the key's value is ``expected``, where None stands for an absent key. True if it was put.

        With a ``ttl`` the key is deleted after so many seconds.
        """
        if ttl:
            write = partial(_calls.compare_and_swap, key, expected, new)
            return self._await(write_with_ttl(self._core, ttl, write, self._shell.timeout(timeout)))
        return self._run(_calls.compare_and_swap(key, expected, new), timeout)

    def txn(self) -> "Transaction":
        """A transaction to be built: ``client.txn().when(...).then(...).otherwise(...).commit()``."""
        return Transaction(self)

    # What is held

    @property
    def leases(self) -> Leases:
        """Grant, revoke, renew and look at leases by single calls. ``lease`` does what most programs need."""
        return Leases(AsyncLeases(self._core), self._await)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Lease:
        """A lease of ``ttl`` seconds that is renewed as long as its block runs: see ``Lease``.

        ``timeout`` is how many seconds it may take to get it.
        """
        return Lease(AsyncLease(self._core, ttl_s=ttl, timeout_s=self._shell.timeout(timeout)), self._await)

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> Lock:
        """A lock that all programs share, with a lease of ``ttl`` seconds: see ``Lock``.

        ``wait``: how many seconds to wait for it at most; None: as long as it takes. ``timeout`` is for each single
        call to a server.
        """
        return Lock(
            AsyncLock(self._core, name, ttl_s=ttl, wait_s=wait, timeout_s=self._shell.timeout(timeout)), self._await
        )

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Election:
        """One leader among many candidates: see ``Election``. ``timeout`` is for each single call to a server."""
        return Election(AsyncElection(self._core, name, ttl_s=ttl, timeout_s=self._shell.timeout(timeout)), self._await)

    # The cluster

    def status(self, *, timeout: float | None = None) -> tuple[EndpointStatus, ...]:
        """What each endpoint says about itself, asked all at once; one that does not answer has its ``error`` set."""
        return self._await(self._core.statuses(self._shell.timeout(timeout)))

    def members(self, *, timeout: float | None = None) -> tuple[Member, ...]:
        """The nodes of the cluster, with their addresses."""
        return self._alone(_calls.members(), time.monotonic() + self._shell.timeout(timeout))

    @property
    def maintenance(self) -> Maintenance:
        """Compaction, snapshots, alarms: what operators do."""
        return Maintenance(AsyncMaintenance(self._core), self._await)

    # On their way

    def _scan(self, interval: Interval, *, revision: int, keys_only: bool, timeout: float | None) -> Iterator[KeyValue]:
        scan = Scan(interval, revision=revision, keys_only=keys_only)
        while scan.call is not None:
            yield from scan.received(self._run(scan.call, timeout))

    def _run(self, call: Call[T], timeout: float | None) -> T:
        deadline = time.monotonic() + self._shell.timeout(timeout)
        if not self._is_pipelined or not carries(call, is_open=self._core.is_open):
            return self._alone(call, deadline)
        result: T = self._through(Pending.of(call, deadline=deadline))
        return result

    def _through(self, call: Pending) -> Any:
        """The call's result, by way of the stream; where the servers know none it travels alone."""
        check_not_forked()
        try:
            return self._turnstile.through(call)
        except StreamUnsupported:
            self._is_pipelined = False
        return self._alone(call.alone(), call.deadline)

    def _alone(self, call: Call[T], deadline: float) -> T:
        return self._await(self._core.run_alone(call, remaining(deadline, time.monotonic())))

    def _await(self, work: Coroutine[Any, Any, T]) -> T:
        if is_forked():
            work.close()
            check_not_forked()
        with self._lock:
            background = self._background
        if background is None:
            work.close()
            raise ClientClosed
        return background.run(work)

    async def _close(self) -> None:
        self._turnstile.close()
        await self._core.close()


def _drop(core: Core, background: Background) -> None:
    """The client is garbage, and nobody has closed it."""
    background.dismiss(core.close)


class Transaction(TransactionParts):
    """A transaction of a ``Client``, being built; see ``kvclient.transaction``."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client

    def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Send it. The server does all that ``then`` has, or all that ``otherwise`` has, at one revision."""
        return self._client._run(_calls.transaction(self), timeout)  # noqa: SLF001  # the client's other half
