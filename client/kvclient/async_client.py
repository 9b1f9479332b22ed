"""The asyncio client: a future for each call, and the engine of its session underneath.

The same methods as the blocking client's, awaited; many may run at once, and those that begin in the same turn of the
event loop travel in one message. Connections are made when first needed, on the event loop that runs then, and kept:
one client belongs to one loop. A cancelled call that was not sent yet never will be; a cancelled write that was sent
may or may not be done, as after an ``UnknownOutcome``.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar, Unpack

from kvclient import _calls
from kvclient._calls import Call, RangeOptions, Scan
from kvclient._connection import ConnectionManager, StreamUnsupported
from kvclient._session.pending import REQUEST_BYTES_MAX, PendingCall, can_pipeline
from kvclient._session.pipeline import Pipeline
from kvclient._transport import DEFAULT_ENDPOINT, DEFAULT_TIMEOUT_S, ClientContext, remaining_s
from kvclient.concurrency import AsyncElection, AsyncLock
from kvclient.keys import KeyRange, Text, bounded_range, prefix_range, single_key, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, write_with_ttl
from kvclient.maintenance import AsyncMaintenance
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult
from kvclient.transaction import TransactionBuilder
from kvclient.watch import AsyncWatch, WatchCursor

__all__ = ["AsyncClient", "AsyncTransaction"]

T = TypeVar("T")


class AsyncClient:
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

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers, as host:port."""
        return self._context.endpoints

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections. Calls that are under way end with an error."""
        await self._connections.close()

    # Reads

    async def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """The key as it is now, or as it was at ``revision``; None if it is absent.

        The read is linearizable: it sees every write that was answered before it began. With ``serializable`` the
        endpoint answers at once from its own copy, which may be old.
        """
        pipeline = self._connections.pipeline()
        if pipeline is None or revision or serializable or len(key) > REQUEST_BYTES_MAX:
            return await self._run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        loop = pipeline.loop  # to ask which one runs costs more than all the rest
        deadline = loop.time() + self._context.timeout(timeout)
        call = PendingCall.get(to_bytes(key), deadline=deadline, future=loop.create_future())
        result: KeyValue | None = await self._run_pipelined(pipeline, call)
        return result

    async def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """All keys k with ``start`` ≤ k < ``end``, in order of their bytes; with ``end`` None all from ``start`` on.

        For ``options`` see ``RangeOptions``.
        """
        return await self._run(_calls.range_(bounded_range(start, end), **options), timeout)

    async def get_prefix(
        self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """All keys that begin with ``prefix``, in order; with an empty one every key. See ``RangeOptions``."""
        return await self._run(_calls.range_(prefix_range(prefix), **options), timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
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
    ) -> AsyncWatch:
        """The changes of ``key``, or with ``prefix`` of all keys that begin with it: see ``AsyncWatch``.

        They are those from now on, or from ``start_revision`` on, that revision included. ``timeout`` is how many
        seconds it may take until a server watches.
        """
        key_range = prefix_range(key) if prefix else single_key(key)
        cursor = WatchCursor(key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes)
        return AsyncWatch(self._connections, cursor, timeout_s=self._context.timeout(timeout))

    # Writes

    async def put(
        self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None
    ) -> PutResult:
        """Set the key's value. The key is deleted when its ``lease`` ends, or after ``ttl`` seconds; with 0, never."""
        if ttl:
            write = partial(_calls.put, key, value)
            return await write_with_ttl(self._connections, ttl, write, self._context.timeout(timeout))
        if lease:
            return await self._run(_calls.put(key, value, lease=lease), timeout)
        key, value = to_bytes(key), to_bytes(value)
        timeout_s = self._context.timeout(timeout)
        pipeline = self._connections.pipeline()
        if pipeline is None or len(key) + len(value) > REQUEST_BYTES_MAX:
            return await self._connections.run_unary(_calls.put(key, value), timeout_s)
        loop = pipeline.loop
        call = PendingCall.put(key, value, deadline=loop.time() + timeout_s, future=loop.create_future())
        result: PutResult = await self._run_pipelined(pipeline, call)
        return result

    async def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key; ``deleted`` is 0 if it was absent."""
        return await self._run(_calls.delete(single_key(key)), timeout)

    async def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys that begin with ``prefix``; every key for the empty one."""
        return await self._run(_calls.delete(prefix_range(prefix)), timeout)

    async def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete all keys k with ``start`` ≤ k < ``end``; from ``start`` on with ``end`` None."""
        return await self._run(_calls.delete(bounded_range(start, end)), timeout)

    async def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Put ``new`` if the key's value is ``expected``, where None stands for an absent key. True if it was put.

        With a ``ttl`` the key is deleted after so many seconds.
        """
        if ttl:
            write = partial(_calls.compare_and_swap, key, expected, new)
            return await write_with_ttl(self._connections, ttl, write, self._context.timeout(timeout))
        return await self._run(_calls.compare_and_swap(key, expected, new), timeout)

    def txn(self) -> "AsyncTransaction":
        """A transaction to be built: ``await client.txn().when(...).then(...).commit()``."""
        return AsyncTransaction(self)

    # What is held

    @property
    def leases(self) -> AsyncLeases:
        """Grant, revoke, renew and look at leases by single calls. ``lease`` does what most programs need."""
        return AsyncLeases(self._connections)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncLease:
        """A lease of ``ttl`` seconds that is renewed as long as its block runs: see ``AsyncLease``.

        ``timeout`` is how many seconds it may take to get it.
        """
        return AsyncLease(self._connections, ttl_s=ttl, timeout_s=self._context.timeout(timeout))

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> AsyncLock:
        """A lock that all programs share, with a lease of ``ttl`` seconds: see ``AsyncLock``.

        ``wait``: how many seconds to wait for it at most; None: as long as it takes. ``timeout`` is for each single
        call to a server.
        """
        return AsyncLock(self._connections, name, ttl_s=ttl, wait_s=wait, timeout_s=self._context.timeout(timeout))

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncElection:
        """One leader among many candidates: see ``AsyncElection``. ``timeout`` is for each single call to a server."""
        return AsyncElection(self._connections, name, ttl_s=ttl, timeout_s=self._context.timeout(timeout))

    # The cluster

    async def status(self, *, timeout: float | None = None) -> tuple[EndpointStatus, ...]:
        """What each endpoint says about itself, asked all at once; one that does not answer has its ``error`` set."""
        return await self._connections.fetch_statuses(self._context.timeout(timeout))

    async def members(self, *, timeout: float | None = None) -> tuple[Member, ...]:
        """The nodes of the cluster, with their addresses."""
        return await self._connections.run_unary(_calls.members(), timeout)

    @property
    def maintenance(self) -> AsyncMaintenance:
        """Compaction, snapshots, alarms: what operators do."""
        return AsyncMaintenance(self._connections)

    # On their way

    async def _scan(
        self, key_range: KeyRange, *, revision: int, keys_only: bool, timeout: float | None
    ) -> AsyncIterator[KeyValue]:
        scan = Scan(key_range, revision=revision, keys_only=keys_only)
        while scan.call is not None:
            page = await self._run(scan.call, timeout)
            for kv in scan.advance(page):
                yield kv

    async def _run(self, call: Call[T], timeout: float | None) -> T:
        timeout_s = self._context.timeout(timeout)
        pipeline = self._connections.pipeline()
        if pipeline is None or not can_pipeline(call, is_open=pipeline.is_open):
            return await self._connections.run_unary(call, timeout_s)
        loop = pipeline.loop
        pending = PendingCall.from_call(call, deadline=loop.time() + timeout_s, future=loop.create_future())
        result: T = await self._run_pipelined(pipeline, pending)
        return result

    async def _run_pipelined(self, pipeline: Pipeline, call: PendingCall) -> Any:
        """The call's result, by way of the stream; where the servers know none it travels alone."""
        pipeline.submit(call)
        try:
            return await call.future
        except asyncio.CancelledError:
            pipeline.abandon(call)
            raise
        except StreamUnsupported:
            pass
        return await self._connections.run_unary(call.to_unary(), remaining_s(call.deadline, pipeline.loop.time()))


class AsyncTransaction(TransactionBuilder):
    """A transaction of an ``AsyncClient``, being built; see ``kvclient.transaction``."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__()
        self._client = client

    async def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Send it. The server does all that ``then`` has, or all that ``otherwise`` has, at one revision."""
        return await self._client._run(_calls.transaction(self), timeout)  # noqa: SLF001  # the client's other half
