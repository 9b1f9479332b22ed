"""The asyncio client. Its blocking counterpart, `kvclient.sync_client.Client`, documents each method in full."""

# ruff: noqa: SLF001  # a transaction is part of its client

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from functools import partial
from os import PathLike
from typing import Any, Generic, Self, TypeVar, Unpack, cast, overload

from kvclient import _calls, _counter
from kvclient._calls import MultiGet, RangeOptions, Scan
from kvclient._clock import monotonic
from kvclient._connection import ConnectionManager
from kvclient._context import DEFAULT_TIMEOUT_S, ClientContext, remaining_s
from kvclient._credentials import Credentials
from kvclient._endpoints import DEFAULT_ENDPOINT
from kvclient._session.pending import PIPELINED_BYTES_MAX, PendingCall
from kvclient._session.pipeline import StreamUnsupported
from kvclient._update import ATTEMPTS_PER_READ, AsyncUpdater, UpdateState
from kvclient.arguments import Duration, LeaseRef, to_lease_id, to_seconds, to_ttl_s
from kvclient.auth import AsyncAuth
from kvclient.concurrency import AsyncElection, AsyncLock
from kvclient.errors import FailedPrecondition, OutOfRange
from kvclient.group import AsyncGroup
from kvclient.history import Change, Diff, History, Moment, Rollback
from kvclient.keys import KeyRange, Text, bounded_range, prefix_range, single_key, to_bytes, to_printable
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, commit_with_ttls, ttls_in, write_with_ttl
from kvclient.maintenance import AsyncMaintenance
from kvclient.membership import AsyncMembership
from kvclient.mirror import CHECK_INTERVAL_S, AsyncMirror, MirrorUpdater
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult, V
from kvclient.semaphore import AsyncReadWriteLock, AsyncSemaphore
from kvclient.transaction import TransactionBuilder
from kvclient.values import (
    BYTES,
    Codec,
    check_codec,
    decode_kv,
    decode_range,
    decode_txn,
    encode_value,
    has_one_encoding,
    holds_value,
)
from kvclient.watch import AsyncWatch, WatchCursor
from kvclient.work_queue import DEFAULT_ATTEMPTS, AsyncQueue

__all__ = ["AsyncClient", "AsyncNamespace", "AsyncTransaction"]

W = TypeVar("W")


class AsyncClient(Generic[V]):
    """An asyncio client with the same methods, arguments, results and errors as `Client`.

        async with AsyncClient("10.0.0.1:2379,10.0.0.2:2379") as client:
            await client.put("greeting", "hello")

    The client connects on first use and is then bound to that event loop, until the loop closes or the process forks.
    Calls started in the same loop iteration are sent in one message. A call cancelled before it is sent is never sent;
    a write cancelled later may still be applied.

    Args:
        endpoints: Servers as `host:port`, in a comma-separated string or an iterable.
        timeout: Default time limit per call in seconds, including retries.
        values: The format of values: `TEXT`, `JSON` or another `Codec`. By default they are bytes.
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
        timeout: Duration | None = DEFAULT_TIMEOUT_S,
        values: Codec[V] | None = None,
        pipelined: bool = True,
        refresh_members: Duration | None = None,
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
        self._values = check_codec(values)
        self.prefix = b""  # of every key; see `namespace`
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

    @overload
    def namespace(self, prefix: Text) -> "AsyncNamespace[V]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Codec[W]) -> "AsyncNamespace[W]": ...
    def namespace(self, prefix: Text, *, values: Codec[Any] | None = None) -> "AsyncNamespace[Any]":
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.
            values: The format of the view's values; by default this client's.
        """
        return AsyncNamespace(self, prefix, check_codec(values or self._values))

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
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> KeyValue[V] | None:
        """Return one key, or None if it does not exist. See `Client.get`."""
        # The pipeline batches calls on one stream. It is None if `pipelined` is off or the server lacks support.
        pipeline = self._connections.pipeline()
        key = self._key(key)
        if pipeline is None or revision or serializable or len(key) > PIPELINED_BYTES_MAX:
            kv = await self._connections.run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        else:
            loop = pipeline.loop  # much cheaper than asyncio.get_running_loop()
            deadline = loop.time() + self._context.timeout_or_default(timeout)
            call = PendingCall.get(key, deadline=deadline, future=loop.create_future())
            kv = await self._connections.run_pipelined(pipeline, call)
        return None if kv is None else decode_kv(self._values, _calls.strip_namespace(kv, self.prefix))

    async def get_many(
        self, keys: Iterable[Text], *, revision: int = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> list[KeyValue[V] | None]:
        """Read several keys at one revision. See `Client.get_many`."""
        reads = MultiGet(keys, self.prefix, revision=revision, serializable=serializable)
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        while call := reads.next_call():
            reads.consume(await self._connections.run(call, remaining_s(deadline, monotonic())))
        return [None if kv is None else decode_kv(self._values, kv) for kv in reads.kvs]

    async def range(
        self, start: Text, end: Text | None, *, timeout: Duration | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult[V]:
        """Read the keys in [start, end). See `Client.range`."""
        return await self._range(bounded_range(start, end, self.prefix), options, timeout)

    async def get_prefix(
        self, prefix: Text, *, timeout: Duration | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult[V]:
        """Read the keys that start with `prefix`. See `Client.get_prefix`."""
        return await self._range(prefix_range(self._key(prefix)), options, timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: Duration | None = None
    ) -> AsyncIterator[KeyValue[V]]:
        """Iterate over the keys that start with `prefix`, fetching them in pages. See `Client.scan`."""
        return self._scan(Scan(prefix_range(self._key(prefix)), revision=revision, keys_only=keys_only), timeout)

    def watch(
        self,
        key: Text,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        puts: bool = True,
        deletes: bool = True,
        timeout: Duration | None = None,
    ) -> AsyncWatch[V]:
        """Create a watch on a key or prefix, for use with `async with`. See `Client.watch`."""
        key_range = (prefix_range if prefix else single_key)(self._key(key))
        cursor = WatchCursor(
            key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes, namespace=self.prefix
        )
        return AsyncWatch(
            self._connections, cursor, timeout_s=self._context.timeout_or_default(timeout), values=self._values
        )

    def mirror(
        self, prefix: Text, *, check_interval: Duration = CHECK_INTERVAL_S, timeout: Duration | None = None
    ) -> AsyncMirror[V]:
        """Create a local, read-only mapping of a prefix, kept current by a watch. See `Client.mirror`."""
        timeout_s = self._context.timeout_or_default(timeout)
        updater = MirrorUpdater(
            self._connections,
            self._key(prefix),
            interval_s=to_seconds(check_interval),
            timeout_s=timeout_s,
            values=self._values,
        )
        return AsyncMirror(updater)

    # Writes

    async def put(
        self,
        key: Text,
        value: V | str,
        *,
        lease: LeaseRef | None = 0,
        ttl: Duration | None = 0,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Set the value of a key. See `Client.put`."""
        key, raw = self._key(key), encode_value(self._values, value)
        if ttl:
            if lease:
                raise ValueError("lease and ttl are mutually exclusive")
            write = partial(_calls.put, key, raw)
            return await write_with_ttl(
                self._connections, to_ttl_s(ttl), write, self._context.timeout_or_default(timeout)
            )
        if lease:
            return await self._connections.run(_calls.put(key, raw, lease=to_lease_id(lease)), timeout)
        timeout_s = self._context.timeout_or_default(timeout)
        pipeline = self._connections.pipeline()
        if pipeline is None or len(key) + len(raw) > PIPELINED_BYTES_MAX:
            return await self._connections.run_unary(_calls.put(key, raw), timeout_s)
        loop = pipeline.loop
        call = PendingCall.put(key, raw, deadline=loop.time() + timeout_s, future=loop.create_future())
        result: PutResult = await self._connections.run_pipelined(pipeline, call)
        return result

    async def delete(self, key: Text, *, timeout: Duration | None = None) -> DeleteResult:
        """Delete one key. See `Client.delete`."""
        return await self._connections.run(_calls.delete(single_key(self._key(key))), timeout)

    async def delete_prefix(self, prefix: Text, *, timeout: Duration | None = None) -> DeleteResult:
        """Delete the keys that start with `prefix`. See `Client.delete_prefix`."""
        return await self._connections.run(_calls.delete(prefix_range(self._key(prefix))), timeout)

    async def delete_range(self, start: Text, end: Text | None, *, timeout: Duration | None = None) -> DeleteResult:
        """Delete the keys in [start, end). See `Client.delete_range`."""
        return await self._connections.run(_calls.delete(bounded_range(start, end, self.prefix)), timeout)

    async def compare_and_swap(
        self,
        key: Text,
        expected: V | str | None,
        new: V | str,
        *,
        ttl: Duration | None = 0,
        timeout: Duration | None = None,
    ) -> bool:
        """Set `key` to `new` if its value is `expected`, and return True if so. See `Client.compare_and_swap`."""
        key, raw = self._key(key), encode_value(self._values, new)
        old = None if expected is None else encode_value(self._values, expected)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._context.timeout_or_default(timeout)
        while not await self._swap(key, old, raw, to_ttl_s(ttl), remaining_s(deadline, loop.time())):
            if expected is None or has_one_encoding(self._values):
                return False
            kv = await self._connections.run(
                _calls.get(key, revision=0, serializable=False), remaining_s(deadline, loop.time())
            )
            if kv is None or not holds_value(self._values, kv, expected):
                return False
            old = kv.value
        return True

    async def _swap(self, key: bytes, old: bytes | None, new: bytes, ttl_s: int, timeout_s: float) -> bool:
        write = partial(_calls.compare_and_swap, key, old, new)
        if ttl_s:
            return await write_with_ttl(self._connections, ttl_s, write, timeout_s)
        return await self._connections.run(write(), timeout_s)

    async def update(
        self, key: Text, function: AsyncUpdater[V], *, ttl: Duration | None = 0, timeout: Duration | None = None
    ) -> V | None:
        """Atomically replace a key's value with `function(value)`, awaiting it if necessary. See `Client.update`."""
        self._connections.pool()  # binds the client, and with it `contended_keys`, to this event loop
        raw = self.namespace(b"", values=BYTES)
        state = UpdateState(
            key,
            self._context.timeout_or_default(timeout),
            self._connections.contended_keys,
            prefix=self.prefix,
            caller=asyncio.current_task(),
            endpoint_for_errors=self.endpoints[0],
            values=self._values,
            ttl=ttl,
        )
        try:
            while True:
                if state.is_contended:
                    await state.wait_for_turn()
                state.current = await raw.get(key, timeout=state.remaining_s())
                # A transaction that meets a conflict returns the current value, so an immediate retry needs no read.
                for _ in range(ATTEMPTS_PER_READ):
                    value = function(state.value)
                    new_value = await state.await_before_deadline(value) if inspect.isawaitable(value) else value
                    txn = state.build_txn(raw.txn(), new_value)
                    if state.record_result(await txn.commit(timeout=state.remaining_s())):
                        return state.new_value
        finally:
            await state.end_turn()

    async def incr(self, key: Text, by: int = 1, *, timeout: Duration | None = None) -> int:
        """Atomically add to a counter, and return its new value. See `Client.incr`."""
        call, endpoint = _counter.increment_call(self._key(key), by), self.endpoints[0]
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        try:
            with suppress(StreamUnsupported):
                value, would_overflow = await self._connections.run(call, timeout)
                if would_overflow:
                    raise _counter.overflow_error(value, by, endpoint=endpoint)
                return value
            raw, add = self.namespace(b"", values=BYTES), partial(_counter.add, by=by, endpoint=endpoint)
            return int(await raw.update(key, add, timeout=remaining_s(deadline, monotonic())) or 0)
        except (FailedPrecondition, OutOfRange) as error:
            message = f"cannot increment {to_printable(self._key(key))}: {error.message}"
            raise type(error)(code=error.code, message=message, endpoint=error.endpoint) from None

    def txn(self) -> "AsyncTransaction[V]":
        """Start building a transaction: `await client.txn().when(...).then(...).commit()`."""
        return AsyncTransaction(self)

    # History

    def history(
        self, key: Text, *, prefix: bool = False, since: Moment | None = None, timeout: Duration | None = None
    ) -> AsyncIterator[Change[V]]:
        """Iterate over the retained changes of a key or prefix, oldest first. See `Client.history`."""
        return self._changes(self._history(key, timeout, prefix=prefix), since)

    async def _changes(self, history: History[V], since: Moment | None) -> AsyncIterator[Change[V]]:
        while (page := await history.next_page(since)) is not None:
            for change in page:
                yield change

    async def revision_at(self, moment: Moment, *, timeout: Duration | None = None) -> int:
        """Return the revision that was current at a moment. See `Client.revision_at`."""
        return await self._history(b"", timeout).revision_at(moment)

    async def diff(
        self, prefix: Text, since: Moment, until: Moment | None = None, *, timeout: Duration | None = None
    ) -> Diff[V]:
        """Compare the keys under a prefix at two moments. See `Client.diff`."""
        return await self._history(prefix, timeout).diff(since, until)

    async def rollback(
        self,
        prefix: Text,
        to: Moment,
        *,
        dry_run: bool = False,
        unchanged_since: int | None = None,
        timeout: Duration | None = None,
    ) -> Rollback:
        """Atomically restore the keys under a prefix to their earlier values. See `Client.rollback`."""
        return await self._history(prefix, timeout).rollback(to, unchanged_since=unchanged_since, dry_run=dry_run)

    # Leases and coordination

    @property
    def leases(self) -> AsyncLeases:
        """The low-level lease API. Use `lease` for automatic renewal."""
        return AsyncLeases(self._connections)

    def lease(self, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> AsyncLease:
        """Create an automatically renewed lease, for use with `async with`. See `Client.lease`."""
        return AsyncLease(self._connections, ttl_s=ttl, timeout_s=self._context.timeout_or_default(timeout))

    def lock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncLock:
        """Create a distributed lock, for use with `async with`. See `Client.lock`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncLock(
            self._connections,
            name,
            ttl_s=ttl,
            wait_s=timeout if wait is None else wait,
            timeout_s=timeout_s,
            namespace=self.prefix,
        )

    def election(self, name: Text, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> AsyncElection:
        """Create a handle for a leader election. See `Client.election`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncElection(
            self._connections, name, ttl_s=ttl, timeout_s=timeout_s, wait_s=timeout, namespace=self.prefix
        )

    def semaphore(
        self,
        name: Text,
        limit: int,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncSemaphore:
        """Create a distributed semaphore. See `Client.semaphore`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncSemaphore(
            self._connections,
            name,
            limit,
            ttl_s=ttl,
            wait_s=timeout if wait is None else wait,
            timeout_s=timeout_s,
            namespace=self.prefix,
        )

    def rwlock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> AsyncReadWriteLock:
        """Create a distributed lock for many readers or one writer. See `Client.rwlock`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncReadWriteLock(
            self._connections,
            name,
            ttl_s=ttl,
            wait_s=timeout if wait is None else wait,
            timeout_s=timeout_s,
            namespace=self.prefix,
        )

    def group(self, name: Text, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> AsyncGroup[V]:
        """Create a handle for joining or observing a group of live members. See `Client.group`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncGroup(
            self._connections,
            name,
            ttl_s=ttl,
            wait_s=timeout,
            timeout_s=timeout_s,
            namespace=self.prefix,
            values=self._values,
        )

    def queue(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: Duration | None = None,
    ) -> AsyncQueue[V]:
        """Create a handle for a work queue. See `Client.queue`."""
        timeout_s = self._context.timeout_or_default(timeout)
        return AsyncQueue(
            self._connections,
            name,
            ttl_s=ttl,
            attempts=attempts,
            wait_s=timeout,
            timeout_s=timeout_s,
            namespace=self.prefix,
            values=self._values,
        )

    # Cluster

    async def status(self, *, timeout: Duration | None = None) -> tuple[EndpointStatus, ...]:
        """Return the status of every endpoint. See `Client.status`."""
        return await self._connections.fetch_statuses(self._context.timeout_or_default(timeout))

    async def members(self, *, serializable: bool = False, timeout: Duration | None = None) -> tuple[Member, ...]:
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

    async def _range(self, keys: KeyRange, options: RangeOptions, timeout: Duration | None) -> RangeResult[V]:
        result = await self._connections.run(_calls.range_(keys, self.prefix, **options), timeout)
        return decode_range(self._values, result, keys_only=options.get("keys_only", False))

    def _history(self, key: Text, timeout: Duration | None, *, prefix: bool = True) -> History[V]:
        timeout_s = self._context.timeout_or_default(timeout)
        return History(
            self._connections,
            to_bytes(key),
            prefix=prefix,
            namespace=self.prefix,
            values=self._values,
            timeout_s=timeout_s,
        )

    def _key(self, key: Text) -> bytes:
        return self.prefix + to_bytes(key)

    async def _scan(self, scan: Scan, timeout: Duration | None) -> AsyncIterator[KeyValue[V]]:
        values = cast("Codec[V]", BYTES) if scan.keys_only else self._values
        while scan.next_page_call is not None:
            page = await self._connections.run(scan.next_page_call, timeout)
            for kv in scan.consume_page(page):
                yield decode_kv(values, _calls.strip_namespace(kv, self.prefix))


class AsyncNamespace(AsyncClient[V]):
    """The asyncio version of `Namespace`, returned by `AsyncClient.namespace`."""

    def __init__(self, client: AsyncClient[Any], prefix: Text, values: Codec[V]) -> None:
        vars(self).update(vars(client), _parent=client, _values=values, prefix=client.prefix + to_bytes(prefix))

    async def close(self) -> None:
        """Do nothing: the connections belong to the client."""


class AsyncTransaction(TransactionBuilder[V]):
    """A transaction builder returned by `AsyncClient.txn`."""

    def __init__(self, client: AsyncClient[V]) -> None:
        super().__init__(client.prefix, client._values)
        self._client = client

    async def commit(self, *, timeout: Duration | None = None) -> TxnResult[V]:
        """Execute the transaction atomically. See `Transaction.commit`."""
        client = self._client
        if ttls_in(self.success + self.failure):
            result = await commit_with_ttls(client._connections, self, client._context.timeout_or_default(timeout))
        else:
            result = await client._connections.run(_calls.transaction(self), timeout)
        return decode_txn(self.codec, result)
