"""Namespaces: views of a client that are confined to a key prefix, like etcd's `clientv3/namespace` package."""

# ruff: noqa: SLF001  # a namespace builds watches and locks from its client's connections

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Unpack

from kvclient import _calls
from kvclient._calls import RangeOptions
from kvclient._update import AsyncUpdater, Updater
from kvclient.concurrency import AsyncElection, AsyncLock, Election, Lock
from kvclient.keys import Text, bounded_range, prefix_range, single_key, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, Lease
from kvclient.mirror import CHECK_INTERVAL_S, AsyncMirror, Mirror
from kvclient.results import DeleteResult, KeyValue, PutResult, RangeResult
from kvclient.watch import AsyncWatch, Watch, WatchCursor

if TYPE_CHECKING:
    from kvclient.async_client import AsyncClient, AsyncTransaction
    from kvclient.sync_client import Client, Transaction

__all__ = ["AsyncNamespace", "Namespace"]


class _NamespaceBase:
    """Translates keys from a namespace to the store."""

    def __init__(self, prefix: Text) -> None:
        self.prefix = to_bytes(prefix)

    def _key(self, key: Text) -> bytes:
        return self.prefix + to_bytes(key)

    def _bounds(self, start: Text, end: Text | None) -> tuple[bytes, bytes | None]:
        bounded_range(start, end)  # rejects the same bounds as the client
        range_end = prefix_range(self.prefix).range_end if end is None else self._key(end)
        return self._key(start), None if range_end == b"\0" else range_end  # in etcd, b"\0" means no upper bound


class Namespace(_NamespaceBase):
    """A client's key operations, confined to `prefix`. Returned by `Client.namespace`.

        shop = client.namespace("shop/")
        shop.put("motd", "hello")  # writes the key shop/motd

    The prefix is added to every key, lock name and election name, and removed from every key in a result or event.
    The empty key stands for the prefix itself. A namespace shares its client's connections and needs no closing.
    It is not access control: to enforce a prefix, grant a role only that prefix.
    """

    def __init__(self, client: "Client", prefix: Text) -> None:
        super().__init__(prefix)
        self._client = client

    def namespace(self, prefix: Text) -> "Namespace":
        """Create a namespace nested in this one.

        Args:
            prefix: Appended to this namespace's prefix.

        Returns:
            The nested namespace, which uses the same client.
        """
        return Namespace(self._client, self._key(prefix))

    def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """Read one key. See `Client.get`."""
        kv = self._client.get(self._key(key), revision=revision, serializable=serializable, timeout=timeout)
        return kv and _calls.strip_namespace(kv, self.prefix)

    def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys in [start, end); None is the end of the namespace. See `Client.range`."""
        result = self._client.range(*self._bounds(start, end), timeout=timeout, **options)
        return _calls.strip_namespace_from_range(result, self.prefix)

    def get_prefix(self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]) -> RangeResult:
        """Read the keys that start with `prefix`. See `Client.get_prefix`."""
        result = self._client.get_prefix(self._key(prefix), timeout=timeout, **options)
        return _calls.strip_namespace_from_range(result, self.prefix)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> Iterator[KeyValue]:
        """Iterate over the keys that start with `prefix`, fetching them in pages. See `Client.scan`."""
        kvs = self._client.scan(self._key(prefix), revision=revision, keys_only=keys_only, timeout=timeout)
        return (_calls.strip_namespace(kv, self.prefix) for kv in kvs)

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
        """Create a watch on a key or prefix. See `Client.watch`."""
        keys = (prefix_range if prefix else single_key)(self._key(key))
        # The cursor tracks the revision from which the watch resumes after a reconnection.
        cursor = WatchCursor(
            keys, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes, namespace=self.prefix
        )
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        watch = AsyncWatch(connections, cursor, timeout_s=timeout_s)
        return Watch(watch, self._client._run_on_loop)

    def mirror(self, prefix: Text, *, check_interval: float = CHECK_INTERVAL_S, timeout: float | None = None) -> Mirror:
        """Create a local copy of the keys that start with `prefix`. See `Client.mirror`."""
        return self._client.mirror(self._key(prefix), check_interval=check_interval, timeout=timeout)

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None) -> PutResult:
        """Set the value of a key. See `Client.put`."""
        return self._client.put(self._key(key), value, lease=lease, ttl=ttl, timeout=timeout)

    def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key. See `Client.delete`."""
        return self._client.delete(self._key(key), timeout=timeout)

    def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys that start with `prefix`. See `Client.delete_prefix`."""
        return self._client.delete_prefix(self._key(prefix), timeout=timeout)

    def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys in [start, end); None is the end of the namespace. See `Client.delete_range`."""
        return self._client.delete_range(*self._bounds(start, end), timeout=timeout)

    def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Set a key if it has the expected value. See `Client.compare_and_swap`."""
        return self._client.compare_and_swap(self._key(key), expected, new, ttl=ttl, timeout=timeout)

    def update(self, key: Text, function: Updater, *, timeout: float | None = None) -> bytes | None:
        """Atomically replace a key's value with `function(value)`. See `Client.update`."""
        return self._client.update(self._key(key), function, timeout=timeout)

    def txn(self) -> "Transaction":
        """Start building a transaction on keys of this namespace. See `Client.txn`."""
        txn = self._client.txn()
        txn.namespace = self.prefix
        return txn

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Lease:
        """Create an automatically renewed lease, which is valid in every namespace. See `Client.lease`."""
        return self._client.lease(ttl, timeout=timeout)

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> Lock:
        """Create a distributed lock. See `Client.lock`."""
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        lock = AsyncLock(connections, name, ttl_s=ttl, wait_s=wait, timeout_s=timeout_s, namespace=self.prefix)
        return Lock(lock, self._client._run_on_loop)

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Election:
        """Create a handle for a leader election. See `Client.election`."""
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        election = AsyncElection(connections, name, ttl_s=ttl, timeout_s=timeout_s, namespace=self.prefix)
        return Election(election, self._client._run_on_loop)


class AsyncNamespace(_NamespaceBase):
    """The asyncio version of `Namespace`, returned by `AsyncClient.namespace`."""

    def __init__(self, client: "AsyncClient", prefix: Text) -> None:
        super().__init__(prefix)
        self._client = client

    def namespace(self, prefix: Text) -> "AsyncNamespace":
        """Create a namespace nested in this one.

        Args:
            prefix: Appended to this namespace's prefix.

        Returns:
            The nested namespace, which uses the same client.
        """
        return AsyncNamespace(self._client, self._key(prefix))

    async def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """Read one key. See `Client.get`."""
        kv = await self._client.get(self._key(key), revision=revision, serializable=serializable, timeout=timeout)
        return kv and _calls.strip_namespace(kv, self.prefix)

    async def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys in [start, end); None is the end of the namespace. See `Client.range`."""
        result = await self._client.range(*self._bounds(start, end), timeout=timeout, **options)
        return _calls.strip_namespace_from_range(result, self.prefix)

    async def get_prefix(
        self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys that start with `prefix`. See `Client.get_prefix`."""
        result = await self._client.get_prefix(self._key(prefix), timeout=timeout, **options)
        return _calls.strip_namespace_from_range(result, self.prefix)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys that start with `prefix`, fetching them in pages. See `Client.scan`."""
        kvs = self._client.scan(self._key(prefix), revision=revision, keys_only=keys_only, timeout=timeout)
        return (_calls.strip_namespace(kv, self.prefix) async for kv in kvs)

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
        """Create a watch on a key or prefix. See `Client.watch`."""
        keys = (prefix_range if prefix else single_key)(self._key(key))
        cursor = WatchCursor(
            keys, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes, namespace=self.prefix
        )
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        return AsyncWatch(connections, cursor, timeout_s=timeout_s)

    def mirror(
        self, prefix: Text, *, check_interval: float = CHECK_INTERVAL_S, timeout: float | None = None
    ) -> AsyncMirror:
        """Create a local copy of the keys that start with `prefix`. See `Client.mirror`."""
        return self._client.mirror(self._key(prefix), check_interval=check_interval, timeout=timeout)

    async def put(
        self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None
    ) -> PutResult:
        """Set the value of a key. See `Client.put`."""
        return await self._client.put(self._key(key), value, lease=lease, ttl=ttl, timeout=timeout)

    async def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key. See `Client.delete`."""
        return await self._client.delete(self._key(key), timeout=timeout)

    async def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys that start with `prefix`. See `Client.delete_prefix`."""
        return await self._client.delete_prefix(self._key(prefix), timeout=timeout)

    async def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Delete the keys in [start, end); None is the end of the namespace. See `Client.delete_range`."""
        return await self._client.delete_range(*self._bounds(start, end), timeout=timeout)

    async def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Set a key if it has the expected value. See `Client.compare_and_swap`."""
        return await self._client.compare_and_swap(self._key(key), expected, new, ttl=ttl, timeout=timeout)

    async def update(self, key: Text, function: AsyncUpdater, *, timeout: float | None = None) -> bytes | None:
        """Atomically replace a key's value with `function(value)`. See `Client.update`."""
        return await self._client.update(self._key(key), function, timeout=timeout)

    def txn(self) -> "AsyncTransaction":
        """Start building a transaction on keys of this namespace. See `Client.txn`."""
        txn = self._client.txn()
        txn.namespace = self.prefix
        return txn

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncLease:
        """Create an automatically renewed lease, which is valid in every namespace. See `Client.lease`."""
        return self._client.lease(ttl, timeout=timeout)

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> AsyncLock:
        """Create a distributed lock. See `Client.lock`."""
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        return AsyncLock(connections, name, ttl_s=ttl, wait_s=wait, timeout_s=timeout_s, namespace=self.prefix)

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> AsyncElection:
        """Create a handle for a leader election. See `Client.election`."""
        connections, timeout_s = self._client._connections, self._client._context.timeout_or_default(timeout)
        return AsyncElection(connections, name, ttl_s=ttl, timeout_s=timeout_s, namespace=self.prefix)
