"""The blocking client. Its I/O runs on a background event loop, using the same code as the asyncio client.

Pipelined calls are sent in batches on the *session stream*, an RPC that only kvstore has. A session is the servers'
record of a client's numbered writes, by which they recognize a retry. It is unrelated to etcd's lease-based sessions.
"""

import time
import weakref
from collections.abc import Coroutine, Iterable, Iterator
from functools import partial
from os import PathLike
from typing import Any, Self, TypeVar, Unpack

from kvclient import _calls
from kvclient._bridge import Bridge
from kvclient._calls import Call, RangeOptions, Scan
from kvclient._connection import ConnectionManager
from kvclient._context import DEFAULT_TIMEOUT_S, ClientContext, remaining_s
from kvclient._credentials import Credentials
from kvclient._endpoints import DEFAULT_ENDPOINT
from kvclient._session.pending import PIPELINED_BYTES_MAX, PendingCall, can_pipeline
from kvclient._session.pipeline import StreamUnsupported
from kvclient._update import ATTEMPTS_PER_READ, Updater, UpdateState
from kvclient.auth import AsyncAuth, Auth
from kvclient.concurrency import AsyncElection, AsyncLock, Election, Lock
from kvclient.keys import Text, bounded_range, prefix_range, single_key, to_bytes
from kvclient.lease import DEFAULT_TTL_S, AsyncLease, AsyncLeases, Lease, Leases, write_with_ttl
from kvclient.maintenance import AsyncMaintenance, Maintenance
from kvclient.membership import AsyncMembership, Membership
from kvclient.mirror import CHECK_INTERVAL_S, Mirror, MirrorUpdater
from kvclient.namespace import Namespace
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult
from kvclient.transaction import TransactionBuilder
from kvclient.watch import AsyncWatch, Watch, WatchCursor

__all__ = ["Client", "Transaction"]

T = TypeVar("T")


class Client:
    """A blocking, thread-safe client with automatic retries and failover.

        with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
            client.put("greeting", "hello")

    Keys and values may be bytes or str, which is encoded as UTF-8; results contain bytes. A method's `timeout` is in
    seconds and defaults to the client's.

    Any call can raise a `KvError`, such as `Unavailable` if no server accepts it or `DeadlineExceeded` if a read times
    out. A write that raises `UnknownOutcome` may have been applied; after any other error it was not.

    A client may be created at import time and used before a fork. The child opens connections of its own, and
    leaves the parent's leases and locks alone. Under gevent, a call blocks only its greenlet.

    Args:
        endpoints: Servers as `host:port`, in a comma-separated string or an iterable. The port defaults to 2379. An
            `http://` prefix is allowed, and `https://` turns TLS on.
        timeout: Default time limit per call in seconds, including retries.
        pipelined: Whether to batch calls on a session stream, which also lets writes be retried after a lost
            connection. Opening the session costs one write, so False is faster for a client that makes only one or two
            calls. Against etcd the client falls back to unary RPCs.
        refresh_members: Update the endpoints from the member list at the first call, and then at this interval in
            seconds, so that the client keeps working as nodes are replaced. None keeps the endpoints fixed.
        ca_cert: PEM file with the CAs that sign the servers' certificates. Turns TLS on. Without it, `https://`
            endpoints are verified against the system's CAs.
        cert: PEM file with the client's certificate. Turns TLS on. Replaced files take effect at the next connection.
        key: PEM file with the certificate's private key, unless `cert` contains it.
        user: The user to authenticate as. The client logs in again whenever its token stops being valid.
        password: The user's password.

    Raises:
        ValueError: If an endpoint, the timeout or the credentials are invalid.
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
        self._is_pipelined = pipelined
        self._bridge = Bridge(self._connections)  # hands calls to the background event loop and waits for them
        weakref.finalize(self, self._bridge.close, wait=False).atexit = False

    @classmethod
    def from_url(cls, url: str, **overrides: Unpack[ClientOptions]) -> Self:
        """Create a client from a URL.

            Client.from_url("https://app:secret@10.0.0.1:2379,10.0.0.2:2379?ca_cert=ca.crt&timeout=2")

        Args:
            url: `http[s]://[user[:password]@]host[:port][,...][?name=value&...]`, percent-encoded. The names are
                `timeout`, `pipelined`, `refresh_members`, `ca_cert`, `cert`, `key` and `password_file`.
            **overrides: Arguments of `Client`, which take precedence over the URL.

        Returns:
            A client that connects at its first call.

        Raises:
            ValueError: If the URL is invalid or a file cannot be read.
        """
        endpoints, options = parse_url(url, overrides)
        return cls(endpoints, **options)

    @classmethod
    def from_env(cls, **overrides: Unpack[ClientOptions]) -> Self:
        """Create a client from the environment variables of `kv-client`.

        These are `KV_ENDPOINTS`, `KV_TIMEOUT`, `KV_CACERT`, `KV_CERT`, `KV_KEY` and `KV_USER`. The password comes from
        `KV_USER=name:password`, `KV_PASSWORD_FILE` or `KV_PASSWORD`, in that order. Empty variables are ignored.

        Args:
            **overrides: Arguments of `Client`, which take precedence over the environment.

        Returns:
            A client that connects at its first call.

        Raises:
            ValueError: If a variable is invalid or a file cannot be read.
        """
        endpoints, options = parse_environment(overrides)
        return cls(endpoints, **options)

    def namespace(self, prefix: Text) -> Namespace:
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.

        Returns:
            The view, which shares this client's connections.
        """
        return Namespace(self, prefix)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers as `host:port`. They change only with `refresh_members`."""
        return tuple(self._context.endpoints)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and fail the calls pending in other threads."""
        self._bridge.close(wait=True)

    # Reads

    def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: float | None = None
    ) -> KeyValue | None:
        """Read one key. By default the read is linearizable: it sees every write that completed before it started.

        Args:
            key: The key to read.
            revision: Revision to read at; 0 for the latest.
            serializable: Read the endpoint's local state, which needs no quorum but may be stale.
            timeout: Time limit in seconds.

        Returns:
            The key with its value and metadata, or None if it does not exist.

        Raises:
            Compacted: If `revision` has been compacted.
            FutureRevision: If `revision` is newer than the current revision.
        """
        if not self._is_pipelined or revision or serializable or len(key) > PIPELINED_BYTES_MAX:
            return self._run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        deadline = time.monotonic() + self._context.timeout_or_default(timeout)
        result: KeyValue | None = self._run_pipelined(PendingCall.get(to_bytes(key), deadline=deadline))
        return result

    def range(
        self, start: Text, end: Text | None, *, timeout: float | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult:
        """Read the keys in [start, end), sorted by their bytes.

        Args:
            start: Inclusive lower bound.
            end: Exclusive upper bound, or None for no bound.
            timeout: Time limit in seconds.
            **options: See `RangeOptions`.

        Returns:
            The keys and values, their total count and the store's revision.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            OutOfRange: If the requested revision is compacted or in the future.
        """
        return self._run(_calls.range_(bounded_range(start, end), **options), timeout)

    def get_prefix(self, prefix: Text, *, timeout: float | None = None, **options: Unpack[RangeOptions]) -> RangeResult:
        """Read the keys that start with `prefix`, sorted by their bytes. Use `scan` for large results.

        Args:
            prefix: The key prefix; empty for all keys.
            timeout: Time limit in seconds.
            **options: See `RangeOptions`.

        Returns:
            The keys and values, their total count and the store's revision.

        Raises:
            OutOfRange: If the requested revision is compacted or in the future.
        """
        return self._run(_calls.range_(prefix_range(prefix), **options), timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: float | None = None
    ) -> Iterator[KeyValue]:
        """Iterate over the keys that start with `prefix`, fetching them in pages at a single revision.

        Args:
            prefix: The key prefix; empty for all keys.
            revision: Revision to read at; 0 for the latest when the first page is read.
            keys_only: Omit the values.
            timeout: Time limit per page in seconds.

        Returns:
            An iterator over the keys and values, in key order.

        Raises:
            Compacted: If the revision is compacted before the iteration ends.
        """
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
    ) -> Watch:
        """Create a watch on a key or prefix. It starts when entered or first iterated.

        Args:
            key: The key to watch.
            prefix: Watch all keys that start with `key`.
            start_revision: First revision to deliver; 0 for changes made after the watch starts.
            prev_kv: Include the key's previous state in each event.
            puts: Deliver put events.
            deletes: Deliver delete events.
            timeout: Time limit for starting the watch, in seconds.

        Returns:
            An iterator over the events, which is also a context manager.
        """
        key_range = prefix_range(key) if prefix else single_key(key)
        cursor = WatchCursor(key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes)
        timeout_s = self._context.timeout_or_default(timeout)
        return Watch(AsyncWatch(self._connections, cursor, timeout_s=timeout_s), self._run_on_loop)

    def mirror(self, prefix: Text, *, check_interval: float = CHECK_INTERVAL_S, timeout: float | None = None) -> Mirror:
        """Create a local, read-only mapping of a prefix, kept current by a watch.

        Args:
            prefix: The key prefix, which is removed from the mapping's keys.
            check_interval: Seconds between checks that the mapping is up to date. `Mirror.staleness` normally stays
                below twice this interval. Changes arrive independently of these checks.
            timeout: Time limit for loading the keys, in seconds.

        Returns:
            The mapping, which is also a context manager.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        updater = MirrorUpdater(self._connections, prefix, interval_s=check_interval, timeout_s=timeout_s)
        return Mirror(updater, self._run_on_loop)

    # Writes

    def put(self, key: Text, value: Text, *, lease: int = 0, ttl: int = 0, timeout: float | None = None) -> PutResult:
        """Set the value of a key.

        Args:
            key: The key to write.
            value: The new value.
            lease: Id of a lease whose end deletes the key; 0 for none.
            ttl: Delete the key after this many seconds, using a new lease; 0 for never.
            timeout: Time limit in seconds.

        Returns:
            The revision at which the put was applied.

        Raises:
            ValueError: If both `lease` and `ttl` are given.
            InvalidArgument: If the key is empty or the request is too large.
            NotFound: If the lease does not exist.
            UnknownOutcome: If the write may or may not have been applied.
        """
        if ttl:
            if lease:
                raise ValueError("lease and ttl are mutually exclusive")
            write = partial(_calls.put, key, value)
            timeout_s = self._context.timeout_or_default(timeout)
            return self._run_on_loop(write_with_ttl(self._connections, ttl, write, timeout_s))
        if lease:
            return self._run(_calls.put(key, value, lease=lease), timeout)
        key, value = to_bytes(key), to_bytes(value)
        deadline = time.monotonic() + self._context.timeout_or_default(timeout)
        if not self._is_pipelined or len(key) + len(value) > PIPELINED_BYTES_MAX:
            return self._run_unary(_calls.put(key, value), deadline)
        result: PutResult = self._run_pipelined(PendingCall.put(key, value, deadline=deadline))
        return result

    def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Delete one key.

        Args:
            key: The key to delete.
            timeout: Time limit in seconds.

        Returns:
            The store's revision and the number of keys deleted, which is 0 if the key did not exist.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(single_key(key)), timeout)

    def delete_prefix(self, prefix: Text, *, timeout: float | None = None) -> DeleteResult:
        """Atomically delete the keys that start with `prefix`.

        Args:
            prefix: The key prefix. An empty prefix deletes all keys.
            timeout: Time limit in seconds.

        Returns:
            The store's revision and the number of keys deleted.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(prefix_range(prefix)), timeout)

    def delete_range(self, start: Text, end: Text | None, *, timeout: float | None = None) -> DeleteResult:
        """Atomically delete the keys in [start, end).

        Args:
            start: Inclusive lower bound.
            end: Exclusive upper bound, or None for no bound.
            timeout: Time limit in seconds.

        Returns:
            The store's revision and the number of keys deleted.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(bounded_range(start, end)), timeout)

    def compare_and_swap(
        self, key: Text, expected: Text | None, new: Text, *, ttl: int = 0, timeout: float | None = None
    ) -> bool:
        """Atomically set a key if it has the expected value.

        Args:
            key: The key to write.
            expected: The required current value, or None if the key must not exist.
            new: The new value.
            ttl: Delete the key after this many seconds, using a new lease; 0 for never.
            timeout: Time limit in seconds.

        Returns:
            Whether the value matched and was replaced.

        Raises:
            UnknownOutcome: If the write may or may not have been applied.
        """
        if ttl:
            write = partial(_calls.compare_and_swap, key, expected, new)
            timeout_s = self._context.timeout_or_default(timeout)
            return self._run_on_loop(write_with_ttl(self._connections, ttl, write, timeout_s))
        return self._run(_calls.compare_and_swap(key, expected, new), timeout)

    def update(self, key: Text, function: Updater, *, timeout: float | None = None) -> bytes | None:
        """Atomically replace a key's value with a function of that value. The key keeps its lease.

            client.update("visits", lambda value: str(int(value or 0) + 1))

        Args:
            key: The key to change.
            function: Takes the current value, or None if the key does not exist, and returns the new value, or None
                to delete the key. It is called again if another client changes the key first, so it should have no
                side effects. If it raises an exception, nothing is written.
            timeout: Time limit for all attempts, in seconds.

        Returns:
            The value that was written, or None if the key was deleted.

        Raises:
            DeadlineExceeded: If time ran out, for example because of conflicts. Nothing was written.
            UnknownOutcome: If the write may or may not have been applied.
        """
        state = UpdateState(key, self._context.timeout_or_default(timeout), endpoint_for_errors=self.endpoints[0])
        while True:
            state.current = self.get(key, timeout=state.remaining_s())
            # A transaction that meets a conflict returns the current value, so an immediate retry needs no new read.
            for _ in range(ATTEMPTS_PER_READ):
                txn = state.build_txn(self.txn(), function(state.value))
                succeeded = state.record_result(txn.commit(timeout=state.remaining_s()))
                if succeeded:
                    return state.new_value
            time.sleep(state.backoff_s())

    def txn(self) -> "Transaction":
        """Start building a transaction: `client.txn().when(...).then(...).otherwise(...).commit()`.

        Returns:
            An empty transaction. Nothing is sent before its `commit`.
        """
        return Transaction(self)

    # Leases, locks and elections

    @property
    def leases(self) -> Leases:
        """The low-level lease API. Use `lease` for automatic renewal."""
        return Leases(AsyncLeases(self._connections), self._run_on_loop)

    def lease(self, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Lease:
        """Create an automatically renewed lease.

        Args:
            ttl: Time to live in seconds, at least 1.
            timeout: Time limit for granting or revoking the lease, in seconds.

        Returns:
            A lease to be granted by `with` or `acquire`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Lease(AsyncLease(self._connections, ttl_s=ttl, timeout_s=timeout_s), self._run_on_loop)

    def lock(
        self, name: Text, ttl: int = DEFAULT_TTL_S, *, wait: float | None = None, timeout: float | None = None
    ) -> Lock:
        """Create a distributed lock.

        Args:
            name: The non-empty lock name. Keys under `name/` are reserved for the lock.
            ttl: Seconds until the lock is released if its holder dies, at least 1.
            wait: Maximum seconds to wait for the lock; None for no limit.
            timeout: Time limit for joining or leaving the lock's queue, in seconds. Acquiring takes at most the longer
                of `wait` and `timeout`.

        Returns:
            A lock to be taken by `with` or `acquire`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Lock(AsyncLock(self._connections, name, ttl_s=ttl, wait_s=wait, timeout_s=timeout_s), self._run_on_loop)

    def election(self, name: Text, ttl: int = DEFAULT_TTL_S, *, timeout: float | None = None) -> Election:
        """Create a handle for campaigning in or observing a leader election.

        Args:
            name: The non-empty election name. Keys under `name/` are reserved for the election.
            ttl: Seconds until the leadership ends if the leader dies, at least 1.
            timeout: Time limit per request in seconds.

        Returns:
            The election, in which this client is not yet a candidate.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Election(AsyncElection(self._connections, name, ttl_s=ttl, timeout_s=timeout_s), self._run_on_loop)

    # Cluster

    def status(self, *, timeout: float | None = None) -> tuple[EndpointStatus, ...]:
        """Ask every endpoint for its status.

        Args:
            timeout: Time limit in seconds.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run_on_loop(self._connections.fetch_statuses(self._context.timeout_or_default(timeout)))

    def members(self, *, serializable: bool = False, timeout: float | None = None) -> tuple[Member, ...]:
        """List the cluster members.

        Args:
            serializable: Accept the endpoint's own list, which needs no quorum but may be stale.
            timeout: Time limit in seconds.

        Returns:
            The members with their roles, reachability and lag.
        """
        return self._run_on_loop(self._connections.run_unary(_calls.members(serializable=serializable), timeout))

    @property
    def membership(self) -> Membership:
        """The API that adds, promotes and removes members, and changes their peer addresses."""
        return Membership(AsyncMembership(self._connections), self._run_on_loop)

    @property
    def auth(self) -> Auth:
        """The API that manages users, roles and permissions."""
        return Auth(AsyncAuth(self._connections), self._run_on_loop)

    @property
    def maintenance(self) -> Maintenance:
        """The maintenance API: compaction, snapshots, alarms and leadership transfer."""
        return Maintenance(AsyncMaintenance(self._connections), self._run_on_loop)

    # Dispatch

    def _scan(self, scan: Scan, timeout: float | None) -> Iterator[KeyValue]:
        while scan.next_page_call is not None:
            yield from scan.consume_page(self._run(scan.next_page_call, timeout))

    def _run(self, call: Call[T], timeout: float | None) -> T:
        deadline = time.monotonic() + self._context.timeout_or_default(timeout)
        if not self._is_pipelined or not can_pipeline(call, is_stream_open=self._connections.is_stream_open):
            return self._run_unary(call, deadline)
        result: T = self._run_pipelined(PendingCall.from_call(call, deadline=deadline))
        return result

    def _run_pipelined(self, call: PendingCall) -> Any:
        """Send `call` on the session stream, falling back to a unary RPC if the server has no session API."""
        try:
            return self._bridge.execute(call)
        except StreamUnsupported:
            self._is_pipelined = False
        return self._run_unary(call.to_unary(), call.deadline)

    def _run_unary(self, call: Call[T], deadline: float) -> T:
        return self._run_on_loop(self._connections.run_unary(call, remaining_s(deadline, time.monotonic())))

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the client's loop. A watch or lease that holds this method keeps the client alive."""
        return self._bridge.run(coroutine)


class Transaction(TransactionBuilder):
    """A transaction builder returned by `Client.txn`."""

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client

    def commit(self, *, timeout: float | None = None) -> TxnResult:
        """Evaluate the comparisons and run one branch, atomically and at a single revision.

        Args:
            timeout: Time limit in seconds.

        Returns:
            Which branch ran, and the results of its operations.

        Raises:
            InvalidArgument: If a branch writes a key twice or has too many operations.
            UnknownOutcome: If the transaction contains writes and may or may not have been applied.
        """
        return self._client._run(_calls.transaction(self), timeout)  # noqa: SLF001  # same module
