"""The asyncio client. Its blocking counterpart, `kvclient.sync_client.Client`, documents each method in full."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable
from functools import partial
from os import PathLike
from typing import Self, Unpack

from kvclient import _calls
from kvclient._calls import RangeOptions, Scan
from kvclient._connection import ConnectionManager
from kvclient._context import DEFAULT_TIMEOUT_S, ClientContext
from kvclient._credentials import Credentials
from kvclient._endpoints import DEFAULT_ENDPOINT
from kvclient._session.pending import PIPELINED_BYTES_MAX, PendingCall
from kvclient._update import ATTEMPTS_PER_READ, AsyncUpdater, UpdateState
from kvclient.auth import AsyncAuth
from kvclient.concurrency import AsyncElection, AsyncLock
from kvclient.keys import Text, bounded_range, prefix_range, single_key, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, write_with_ttl
from kvclient.maintenance import AsyncMaintenance
from kvclient.membership import AsyncMembership
from kvclient.mirror import CHECK_INTERVAL_S, AsyncMirror, MirrorUpdater
from kvclient.namespace import AsyncNamespace
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult
from kvclient.transaction import TransactionBuilder
from kvclient.watch import AsyncWatch, WatchCursor

__all__ = ["AsyncClient", "AsyncTransaction"]


class AsyncClient:
    """An asyncio client with the same methods, arguments, results and errors as `Client`.

        async with AsyncClient("10.0.0.1:2379,10.0.0.2:2379") as client:
            await client.put("greeting", "hello")

    The client connects on first use and is then bound to that event loop, until the loop closes or the process forks.
    Calls started in the same loop iteration are sent in one message. A call cancelled before it is sent is never sent;
    a write cancelled later may still be applied.

    Args:
        endpoints: Servers as `host:port`, in a comma-separated string or an iterable.
        timeout: Default time limit per call in seconds, including retries.
        pipelined: Whether to batch calls on one stream, a kvstore extension. See `Client`.
        refresh_members: Seconds between updates of the endpoints from the member list. See `Client`.
        ca_cert: PEM file with the CAs that sign the servers' certificates. Turns TLS on. Without it, `https://`
            endpoints are verified against the system's CAs.
        cert: PEM file with the client's certificate. Turns TLS on. Replaced files take effect at the next connection.
        key: PEM file with the certificate's private key, unless `cert` contains it.
        user: The user to authenticate as. The client logs in again whenever its token stops being valid.
        password: The user's password.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] = DEFAULT_ENDPOINT,
        *,
        timeout: float = DEFAULT_TIMEOUT_S,
        pipelined: bool = True,
        refresh_members: float | None = None,
        ca_cert: str | PathLike[str] | None = None,
        cert: str | PathLike[str] | None = None,
        key: str | PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        credentials = Credentials(ca_cert=ca_cert, cert=cert, key=key, user=user, password=password)
        self._context = ClientContext(
            endpoints, timeout_s=timeout, refresh_interval_s=refresh_members, credentials=credentials
        )
        self._connections = ConnectionManager(self._context, pipelined=pipelined)

    @classmethod
    def from_url(cls, url: str, **overrides: Unpack[ClientOptions]) -> Self:
        """Create a client from a URL. See `Client.from_url`."""
        endpoints, options = parse_url(url, overrides)
        return cls(endpoints, **options)

    @classmethod
    def from_env(cls, **overrides: Unpack[ClientOptions]) -> Self:
        """Create a client from the environment variables of `kv-client`. See `Client.from_env`."""
        endpoints, options = parse_environment(overrides)
        return cls(endpoints, **options)

    def namespace(self, prefix: Text) -> AsyncNamespace:
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.

        Returns:
            The view, which shares this client's connections.
        """
        return AsyncNamespace(self, prefix)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers as `host:port`. They change only with `refresh_members`."""
        return tuple(self._context.endpoints)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections and fail the pending calls."""
        await self._connections.close()

    # Reads

    async def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """Return one key, or None if it does not exist. See `Client.get`."""
        # The pipeline batches calls on one stream. It is None if `pipelined` is off or the server lacks support.
        pipeline = self._connections.pipeline()
        if pipeline is None or revision or serializable or len(key) > PIPELINED_BYTES_MAX:
            return await self._connections.run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        loop = pipeline.loop  # much cheaper than asyncio.get_running_loop()
        deadline = loop.time() + self._context.timeout_or_default(timeout)
        call = PendingCall.get(to_bytes(key), deadline=deadline, future=loop.create_future())
        result: KeyValue | None = await self._connections.run_pipelined(pipeline, call)
        return result

    async def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys in [start, end). See `Client.range`."""
        return await self._connections.run(_calls.range_(bounded_range(start, end), **options), timeout)

    async def get_prefix(
        self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys that start with `prefix`. See `Client.get_prefix`."""
        return await self._connections.run(_calls.range_(prefix_range(prefix), **options), timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys that start with `prefix`, fetching them in pages. See `Client.scan`."""
        return self._scan(Scan(prefix_range(prefix), revision=revision, keys_only=keys_only), timeout)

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
        """Create a watch on a key or prefix, for use with `async with`. See `Client.watch`."""
        key_range = prefix_range(key) if prefix else single_key(key)
        cursor = WatchCursor(key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes)
        return AsyncWatch(self._connections, cursor, timeout_s=self._context.timeout_or_default(timeout))

    def mirror(
        self, prefix: Text, *, check_interval: float = CHECK_INTERVAL_S, timeout: float | None = None
    ) -> AsyncMirror:
        """Create a local, read-only mapping of a prefix, kept current by a watch. See `Client.mirror`."""
        timeout_s = self._context.timeout_or_default(timeout)
        updater = MirrorUpdater(self._connections, prefix, interval_s=check_interval, timeout_s=timeout_s)
        return AsyncMirror(updater)

    # Writes

    async def put(
        self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None
    ) -> PutResult:
        """Set the value of a key. See `Client.put`."""
        if ttl:
            if lease:
                raise ValueError("lease and ttl are mutually exclusive")
            write = partial(_calls.put, key, value)
            return await write_with_ttl(self._connections, ttl, write, self._context.timeout_or_default(timeout))
        if lease:
            return await self._connections.run(_calls.put(key, value, lease=lease), timeout)
        key, value = to_bytes(key), to_bytes(value)
        timeout_s = self._context.timeout_or_default(timeout)
        pipeline = self._connections.pipeline()
        if pipeline is None or len(key) + len(value) > PIPELINED_BYTES_MAX:
            return await self._connections.run_unary(_calls.put(key, value), timeout_s)
        loop = pipeline.loop
        call = PendingCall.put(key, value, deadline=loop.time() + timeout_s, future=loop.create_future())
        result: PutResult = await self._connections.run_pipelined(pipeline, call)
        return result

    async def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key. See `Client.delete`."""
        return await self._connections.run(_calls.delete(single_key(key)), timeout)

    async def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys that start with `prefix`. See `Client.delete_prefix`."""
        return await self._connections.run(_calls.delete(prefix_range(prefix)), timeout)

    async def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys in [start, end). See `Client.delete_range`."""
        return await self._connections.run(_calls.delete(bounded_range(start, end)), timeout)

    async def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Set `key` to `new` if its value is `expected`, and return True if so. See `Client.compare_and_swap`."""
        if ttl:
            write = partial(_calls.compare_and_swap, key, expected, new)
            return await write_with_ttl(self._connections, ttl, write, self._context.timeout_or_default(timeout))
        return await self._connections.run(_calls.compare_and_swap(key, expected, new), timeout)

    async def update(self, key: Text, function: AsyncUpdater, *, timeout: float | None = None) -> bytes | None:
        """Atomically replace a key's value with `function(value)`, awaiting it if necessary. See `Client.update`."""
        state = UpdateState(key, self._context.timeout_or_default(timeout), endpoint_for_errors=self.endpoints[0])
        while True:
            state.current = await self.get(key, timeout=state.remaining_s())
            # A transaction that meets a conflict returns the current value, so an immediate retry needs no new read.
            for _ in range(ATTEMPTS_PER_READ):
                value = function(state.value)
                new_value = await state.await_before_deadline(value) if inspect.isawaitable(value) else value
                txn = state.build_txn(self.txn(), new_value)
                succeeded = state.record_result(await txn.commit(timeout=state.remaining_s()))
                if succeeded:
                    return state.new_value
            await asyncio.sleep(state.backoff_s())

    def txn(self) -> "AsyncTransaction":
        """Start building a transaction: `await client.txn().when(...).then(...).commit()`.

        Returns:
            An empty transaction. Nothing is sent before its `commit`.
        """
        return AsyncTransaction(self)

    # Leases, locks and elections

    @property
    def leases(self) -> AsyncLeases:
        """The low-level lease API. Use `lease` for automatic renewal."""
        return AsyncLeases(self._connections)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncLease:
        """Create an automatically renewed lease, for use with `async with`. See `Client.lease`."""
        return AsyncLease(self._connections, ttl_s=ttl, timeout_s=self._context.timeout_or_default(timeout))

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> AsyncLock:
        """Create a distributed lock, for use with `async with`. See `Client.lock`."""
        return AsyncLock(
            self._connections, name, ttl_s=ttl, wait_s=wait, timeout_s=self._context.timeout_or_default(timeout)
        )

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncElection:
        """Create a handle for a leader election. See `Client.election`."""
        return AsyncElection(self._connections, name, ttl_s=ttl, timeout_s=self._context.timeout_or_default(timeout))

    # Cluster

    async def status(self, *, timeout: float | None = None) -> tuple[EndpointStatus, ...]:
        """Return the status of every endpoint. See `Client.status`."""
        return await self._connections.fetch_statuses(self._context.timeout_or_default(timeout))

    async def members(self, *, serializable: bool = False, timeout: float | None = None) -> tuple[Member, ...]:
        """Return the cluster members. See `Client.members`."""
        return await self._connections.run_unary(_calls.members(serializable=serializable), timeout)

    @property
    def membership(self) -> AsyncMembership:
        """The API that adds, promotes and removes members, and changes their peer addresses."""
        return AsyncMembership(self._connections)

    @property
    def auth(self) -> AsyncAuth:
        """The API that manages users, roles and permissions."""
        return AsyncAuth(self._connections)

    @property
    def maintenance(self) -> AsyncMaintenance:
        """The maintenance API: compaction, snapshots, alarms and leadership transfer."""
        return AsyncMaintenance(self._connections)

    # Helpers

    async def _scan(self, scan: Scan, timeout: float | None) -> AsyncIterator[KeyValue]:
        while scan.next_page_call is not None:
            page = await self._connections.run(scan.next_page_call, timeout)
            for kv in scan.consume_page(page):
                yield kv


class AsyncTransaction(TransactionBuilder):
    """A transaction builder returned by `AsyncClient.txn`."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__()
        self._client = client

    async def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Execute the transaction atomically. See `Transaction.commit`."""
        return await self._client._connections.run(_calls.transaction(self), timeout)  # noqa: SLF001  # same module
