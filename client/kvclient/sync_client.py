"""The blocking client. Its I/O runs on a background event loop, using the same code as the asyncio client.

Pipelined calls are sent in batches on the *session stream*, an RPC that only kvstore has.
"""

# ruff: noqa: SLF001  # a transaction is part of its client

import threading
import weakref
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from os import PathLike
from typing import Any, Generic, Self, TypeVar, Unpack, cast, overload

from kvclient import _calls, _counter
from kvclient._bridge import Bridge
from kvclient._calls import Call, MultiGet, RangeOptions, Scan
from kvclient._clock import monotonic
from kvclient._connection import ConnectionManager
from kvclient._context import DEFAULT_TIMEOUT_S, ClientContext, remaining_s
from kvclient._credentials import Credentials
from kvclient._endpoints import DEFAULT_ENDPOINT
from kvclient._session.pending import PIPELINED_BYTES_MAX, PendingCall, can_pipeline
from kvclient._session.pipeline import StreamUnsupported
from kvclient._update import ATTEMPTS_PER_READ, Updater, UpdateState
from kvclient.arguments import Duration, LeaseRef, to_lease_id, to_seconds, to_ttl_s
from kvclient.auth import AsyncAuth, Auth
from kvclient.concurrency import AsyncElection, AsyncLock, Election, Lock
from kvclient.errors import ClientClosed, FailedPrecondition, OutOfRange
from kvclient.group import AsyncGroup, Group
from kvclient.history import Change, Diff, History, Moment, Rollback
from kvclient.keys import KeyRange, Text, bounded_range, prefix_range, single_key, to_bytes, to_printable
from kvclient.lease import (
    DEFAULT_TTL_S,
    AsyncLease,
    AsyncLeases,
    Lease,
    Leases,
    commit_with_ttls,
    ttls_in,
    write_with_ttl,
)
from kvclient.maintenance import AsyncMaintenance, Maintenance
from kvclient.membership import AsyncMembership, Membership
from kvclient.mirror import CHECK_INTERVAL_S, Mirror, MirrorUpdater
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.results import DeleteResult, EndpointStatus, KeyValue, Member, PutResult, RangeResult, TxnResult, V
from kvclient.semaphore import AsyncReadWriteLock, AsyncSemaphore, ReadWriteLock, Semaphore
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
from kvclient.watch import AsyncWatch, Watch, WatchCursor
from kvclient.work_queue import DEFAULT_ATTEMPTS, AsyncQueue, Queue

__all__ = ["Client", "Namespace", "Transaction"]

T = TypeVar("T")
W = TypeVar("W")


class Client(Generic[V]):
    """A blocking, thread-safe client with automatic retries and failover.

        with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
            client.put("greeting", "hello")

    Keys and values may be bytes or str, which is encoded as UTF-8; results contain bytes. `values` changes that.
    A duration is a number of seconds or a `timedelta`. A `timeout` of None means the default.

    Any call can raise a `KvError`, such as `Unavailable` if no server accepts it or `DeadlineExceeded` if a read times
    out. A write that raises `UnknownOutcome` may have been applied; after any other error it was not.

    A client may be created at import time and used before a fork. The child opens connections of its own, and
    leaves the parent's leases and locks alone. Under gevent, a call blocks only its greenlet.

    Args:
        endpoints: Servers as `host:port`, in a comma-separated string or an iterable. The port defaults to 2379. An
            `http://` prefix is allowed, and `https://` turns TLS on. `unix://PATH` is a Unix socket, without TLS.
        timeout: Default time limit per call in seconds, including retries.
        values: The format of values: `TEXT`, `JSON` or another `Codec`. By default they are bytes.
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

        Raises:
            ValueError: If a variable is invalid or a file cannot be read.
        """
        endpoints, options = parse_environment(overrides)
        return cls(endpoints, **options)

    @overload
    def namespace(self, prefix: Text) -> "Namespace[V]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Codec[W]) -> "Namespace[W]": ...
    def namespace(self, prefix: Text, *, values: Codec[Any] | None = None) -> "Namespace[Any]":
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.
            values: The format of the view's values; by default this client's.
        """
        return Namespace(self, prefix, check_codec(values or self._values))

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
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> KeyValue[V] | None:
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
        key = self._key(key)
        if not self._is_pipelined or revision or serializable or len(key) > PIPELINED_BYTES_MAX:
            kv = self._run(_calls.get(key, revision=revision, serializable=serializable), timeout)
        else:
            deadline = monotonic() + self._context.timeout_or_default(timeout)
            kv = self._run_pipelined(PendingCall.get(key, deadline=deadline))
        return None if kv is None else decode_kv(self._values, _calls.strip_namespace(kv, self.prefix))

    def get_many(
        self, keys: Iterable[Text], *, revision: int = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> list[KeyValue[V] | None]:
        """Read several keys at one revision, and return them in the given order, with None for each missing key.

        The other arguments and the errors are those of `get`. Each 128 keys take one request.
        """
        reads = MultiGet(keys, self.prefix, revision=revision, serializable=serializable)
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        while call := reads.next_call():
            reads.consume(self._run(call, remaining_s(deadline, monotonic())))
        return [None if kv is None else decode_kv(self._values, kv) for kv in reads.kvs]

    def range(
        self, start: Text, end: Text | None, *, timeout: Duration | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult[V]:
        """Read the keys in [start, end), sorted by their bytes.

        Args:
            start: Inclusive lower bound.
            end: Exclusive upper bound, or None for no bound.
            timeout: Time limit in seconds.
            **options: See `RangeOptions`.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            OutOfRange: If the requested revision is compacted or in the future.
        """
        return self._range(bounded_range(start, end, self.prefix), options, timeout)

    def get_prefix(
        self, prefix: Text, *, timeout: Duration | None = None, **options: Unpack[RangeOptions]
    ) -> RangeResult[V]:
        """Read the keys that start with `prefix`, sorted by their bytes. Use `scan` for large results.

        Args:
            prefix: The key prefix; empty for all keys.
            timeout: Time limit in seconds.
            **options: See `RangeOptions`.

        Raises:
            OutOfRange: If the requested revision is compacted or in the future.
        """
        return self._range(prefix_range(self._key(prefix)), options, timeout)

    def scan(
        self, prefix: Text, *, revision: int = 0, keys_only: bool = False, timeout: Duration | None = None
    ) -> Iterator[KeyValue[V]]:
        """Iterate over the keys that start with `prefix`, fetching them in pages at a single revision.

        Args:
            prefix: The key prefix; empty for all keys.
            revision: Revision to read at; 0 for the latest when the first page is read.
            keys_only: Omit the values.
            timeout: Time limit per page in seconds.

        Raises:
            Compacted: If the revision is compacted before the iteration ends.
        """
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
    ) -> Watch[V]:
        """Create a watch on a key or prefix. It starts when entered or first iterated.

        Args:
            key: The key to watch.
            prefix: Watch all keys that start with `key`.
            start_revision: First revision to deliver; 0 for changes made after the watch starts.
            prev_kv: Include the key's previous state in each event.
            puts: Deliver put events.
            deletes: Deliver delete events.
            timeout: Time limit for starting the watch, in seconds.
        """
        key_range = (prefix_range if prefix else single_key)(self._key(key))
        cursor = WatchCursor(
            key_range, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes, namespace=self.prefix
        )
        timeout_s = self._context.timeout_or_default(timeout)
        return Watch(AsyncWatch(self._connections, cursor, timeout_s=timeout_s, values=self._values), self._run_on_loop)

    def mirror(
        self, prefix: Text, *, check_interval: Duration = CHECK_INTERVAL_S, timeout: Duration | None = None
    ) -> Mirror[V]:
        """Create a local, read-only mapping of a prefix, kept current by a watch.

        Args:
            prefix: The key prefix, which is removed from the mapping's keys.
            check_interval: Seconds between checks that the mapping is up to date. `Mirror.staleness` normally stays
                below twice this interval. Changes arrive independently of these checks.
            timeout: Time limit for loading the keys, in seconds.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        updater = MirrorUpdater(
            self._connections,
            self._key(prefix),
            interval_s=to_seconds(check_interval),
            timeout_s=timeout_s,
            values=self._values,
        )
        return Mirror(updater, self._run_on_loop)

    # Writes

    def put(
        self,
        key: Text,
        value: V | str,
        *,
        lease: LeaseRef | None = 0,
        ttl: Duration | None = 0,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Set the value of a key.

        Args:
            key: The key to write.
            value: The new value.
            lease: A lease, or its id, whose end deletes the key.
            ttl: Delete the key after this time, using a new lease; 0 for never.
            timeout: Time limit in seconds.

        Returns:
            The revision at which the put was applied.

        Raises:
            ValueError: If both `lease` and `ttl` are given.
            InvalidArgument: If the key is empty or the request is too large.
            NotFound: If the lease does not exist.
            UnknownOutcome: If the write may or may not have been applied.
        """
        key, raw = self._key(key), encode_value(self._values, value)
        if ttl:
            if lease:
                raise ValueError("lease and ttl are mutually exclusive")
            write = partial(_calls.put, key, raw)
            timeout_s = self._context.timeout_or_default(timeout)
            return self._run_on_loop(write_with_ttl(self._connections, to_ttl_s(ttl), write, timeout_s))
        if lease:
            return self._run(_calls.put(key, raw, lease=to_lease_id(lease)), timeout)
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        if not self._is_pipelined or len(key) + len(raw) > PIPELINED_BYTES_MAX:
            return self._run_unary(_calls.put(key, raw), deadline)
        result: PutResult = self._run_pipelined(PendingCall.put(key, raw, deadline=deadline))
        return result

    def delete(self, key: Text, *, timeout: Duration | None = None) -> DeleteResult:
        """Delete one key.

        Args:
            key: The key to delete.
            timeout: Time limit in seconds.

        Returns:
            The store's revision and the number of keys deleted, which is 0 if the key did not exist.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(single_key(self._key(key))), timeout)

    def delete_prefix(self, prefix: Text, *, timeout: Duration | None = None) -> DeleteResult:
        """Atomically delete the keys that start with `prefix`.

        Args:
            prefix: The key prefix. An empty prefix deletes all keys.
            timeout: Time limit in seconds.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(prefix_range(self._key(prefix))), timeout)

    def delete_range(self, start: Text, end: Text | None, *, timeout: Duration | None = None) -> DeleteResult:
        """Atomically delete the keys in [start, end).

        Args:
            start: Inclusive lower bound.
            end: Exclusive upper bound, or None for no bound.
            timeout: Time limit in seconds.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return self._run(_calls.delete(bounded_range(start, end, self.prefix)), timeout)

    def compare_and_swap(
        self,
        key: Text,
        expected: V | str | None,
        new: V | str,
        *,
        ttl: Duration | None = 0,
        timeout: Duration | None = None,
    ) -> bool:
        """Atomically set a key if it has the expected value.

        Args:
            key: The key to write.
            expected: The required current value, or None if the key must not exist.
            new: The new value.
            ttl: Delete the key after this time, using a new lease; 0 for never.
            timeout: Time limit in seconds.

        Raises:
            UnknownOutcome: If the write may or may not have been applied.
        """
        key, raw = self._key(key), encode_value(self._values, new)
        old = None if expected is None else encode_value(self._values, expected)
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        while not self._swap(key, old, raw, to_ttl_s(ttl), remaining_s(deadline, monotonic())):
            if expected is None or has_one_encoding(self._values):
                return False
            kv = self._run(_calls.get(key, revision=0, serializable=False), remaining_s(deadline, monotonic()))
            if kv is None or not holds_value(self._values, kv, expected):
                return False
            old = kv.value
        return True

    def _swap(self, key: bytes, old: bytes | None, new: bytes, ttl_s: int, timeout_s: float) -> bool:
        write = partial(_calls.compare_and_swap, key, old, new)
        if ttl_s:
            return self._run_on_loop(write_with_ttl(self._connections, ttl_s, write, timeout_s))
        return self._run(write(), timeout_s)

    def update(
        self, key: Text, function: Updater[V], *, ttl: Duration | None = 0, timeout: Duration | None = None
    ) -> V | None:
        """Atomically replace a key's value with a function of that value.

            client.update("tags", lambda value: json.dumps([*json.loads(value or "[]"), "new"]))

        Args:
            key: The key to change.
            function: Takes the current value, or None if the key does not exist, and returns the new value, or None
                to delete the key. It is called again if another client changes the key first, so it should have no
                side effects. If it raises an exception, nothing is written.
            ttl: Delete the key this long after the update. By default, the key keeps its lease.
            timeout: Time limit for all attempts, in seconds.

        Returns:
            The value that was written, or None if the key was deleted.

        Raises:
            DeadlineExceeded: If time ran out, for example because of conflicts. Nothing was written.
            UnknownOutcome: If the write may or may not have been applied.
        """
        raw = self.namespace(b"", values=BYTES)
        state = UpdateState(
            key,
            self._context.timeout_or_default(timeout),
            self._connections.contended_keys,
            prefix=self.prefix,
            caller=threading.get_ident(),
            endpoint_for_errors=self.endpoints[0],
            values=self._values,
            ttl=ttl,
        )
        has_waited = False
        try:
            while True:
                if state.is_contended:
                    has_waited = True
                    self._run_on_loop(state.wait_for_turn())
                state.current = raw.get(key, timeout=state.remaining_s())
                # A transaction that meets a conflict returns the current value, so an immediate retry needs no read.
                for _ in range(ATTEMPTS_PER_READ):
                    txn = state.build_txn(raw.txn(), function(state.value))
                    if state.record_result(txn.commit(timeout=state.remaining_s())):
                        return state.new_value
        finally:
            if has_waited:
                with suppress(ClientClosed):
                    self._run_on_loop(state.end_turn())

    def incr(self, key: Text, by: int = 1, *, timeout: Duration | None = None) -> int:
        """Atomically add to a counter, and return its new value. The key keeps its lease.

        The counter is stored as decimal text, and a missing key counts as 0. kvstore applies the increment itself,
        exactly once. Against etcd, or with `pipelined=False`, this falls back to `update`, which is much slower.

        Args:
            key: The counter.
            by: The amount to add, which may be negative.
            timeout: Time limit in seconds.

        Raises:
            FailedPrecondition: If the key holds anything but a signed 64-bit integer.
            OutOfRange: If the sum would not fit in 64 bits.
            UnknownOutcome: If the increment may or may not have been applied.
        """
        call, endpoint = _counter.increment_call(self._key(key), by), self.endpoints[0]
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        try:
            with suppress(StreamUnsupported):
                value, would_overflow = self._run(call, timeout)
                if would_overflow:
                    raise _counter.overflow_error(value, by, endpoint=endpoint)
                return value
            raw, add = self.namespace(b"", values=BYTES), partial(_counter.add, by=by, endpoint=endpoint)
            return int(raw.update(key, add, timeout=remaining_s(deadline, monotonic())) or 0)
        except (FailedPrecondition, OutOfRange) as error:
            message = f"cannot increment {to_printable(self._key(key))}: {error.message}"
            raise type(error)(code=error.code, message=message, endpoint=error.endpoint) from None

    def txn(self) -> "Transaction[V]":
        """Start building a transaction: `client.txn().when(...).then(...).otherwise(...).commit()`."""
        return Transaction(self)

    # History

    def history(
        self, key: Text, *, prefix: bool = False, since: Moment | None = None, timeout: Duration | None = None
    ) -> Iterator[Change[V]]:
        """Iterate over the retained changes of a key or prefix, oldest first, fetching them in pages.

        The iteration ends at the revision that was current when it began.

        Args:
            key: The key to look up.
            prefix: Include all keys that start with `key`.
            since: Return only the changes after this moment.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If `since` is compacted or in the future, or a compaction overtakes the iteration.
        """
        return self._changes(self._history(key, timeout, prefix=prefix), since)

    def _changes(self, history: History[V], since: Moment | None) -> Iterator[Change[V]]:
        while (page := self._run_on_loop(history.next_page(since))) is not None:
            yield from page

    def revision_at(self, moment: Moment, *, timeout: Duration | None = None) -> int:
        """Return the revision that was current at a moment, such as `"15m"` ago, for the `revision` of a read.

        Raises:
            OutOfRange: If the moment is compacted or in the future. The message names the available span.
            Unsupported: For a time or a duration, if the server is etcd.
        """
        return self._run_on_loop(self._history(b"", timeout).revision_at(moment))

    def diff(
        self, prefix: Text, since: Moment, until: Moment | None = None, *, timeout: Duration | None = None
    ) -> Diff[V]:
        """Compare the keys under a prefix at two moments. A key that was changed and changed back does not differ.

        Args:
            prefix: The key prefix; empty for all keys.
            since: The old moment.
            until: The new moment; by default the latest.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If a moment is compacted or in the future. The message names the available span.
        """
        return self._run_on_loop(self._history(prefix, timeout).diff(since, until))

    def rollback(
        self,
        prefix: Text,
        to: Moment,
        *,
        dry_run: bool = False,
        unchanged_since: int | None = None,
        timeout: Duration | None = None,
    ) -> Rollback:
        """Atomically restore the keys under a prefix to their earlier values, except for keys with a lease.

        The rollback is a new write, so watchers see it and it can be rolled back too.

        Args:
            prefix: The key prefix; empty for all keys.
            to: The moment whose values to restore.
            dry_run: Write nothing, but let the server check the size and the permissions.
            unchanged_since: The `base_revision` of a dry run, to write exactly what that showed or nothing.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If a moment is compacted or in the future. The message names the available span. Also if
                `to` is a time before the cluster's first write; to delete all keys under the prefix, pass revision 1.
            RollbackConflict: If the keys changed after `unchanged_since`, or during the call.
            RollbackTooLarge: If the writes do not fit in one transaction.
            UnknownOutcome: If the rollback may or may not have been applied.
        """
        history = self._history(prefix, timeout)
        return self._run_on_loop(history.rollback(to, unchanged_since=unchanged_since, dry_run=dry_run))

    # Leases and coordination

    @property
    def leases(self) -> Leases:
        """The low-level lease API. Use `lease` for automatic renewal."""
        return Leases(AsyncLeases(self._connections), self._run_on_loop)

    def lease(self, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> Lease:
        """Create an automatically renewed lease.

        Args:
            ttl: Time to live in seconds, at least 1.
            timeout: Time limit for granting or revoking the lease, in seconds.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Lease(AsyncLease(self._connections, ttl_s=ttl, timeout_s=timeout_s), self._run_on_loop)

    def lock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Lock:
        """Create a distributed lock.

        Args:
            name: The non-empty lock name. Keys under `name/` are reserved for the lock.
            ttl: Seconds until the lock is released if its holder dies, at least 1.
            wait: Maximum time to wait for other holders, after which `with` raises `NotAcquired`. It defaults to
                `timeout` if that is given, and otherwise to no limit.
            timeout: Time limit for joining or leaving the lock's queue, in seconds. Acquiring takes at most the longer
                of `wait` and `timeout`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        lock = AsyncLock(
            self._connections,
            name,
            ttl_s=ttl,
            wait_s=timeout if wait is None else wait,
            timeout_s=timeout_s,
            namespace=self.prefix,
        )
        return Lock(lock, self._run_on_loop)

    def election(self, name: Text, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> Election:
        """Create a handle for campaigning in or observing a leader election.

        Args:
            name: The non-empty election name. Keys under `name/` are reserved for the election.
            ttl: Seconds until the leadership ends if the leader dies, at least 1.
            timeout: Time limit per request. If given, it is also the default `wait` of `Election.campaign`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        election = AsyncElection(
            self._connections, name, ttl_s=ttl, timeout_s=timeout_s, wait_s=timeout, namespace=self.prefix
        )
        return Election(election, self._run_on_loop)

    def semaphore(
        self,
        name: Text,
        limit: int,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> Semaphore:
        """Create a distributed semaphore.

        Args:
            name: The non-empty name. Keys under `name/` are reserved for the semaphore.
            limit: How many may hold it at once. Each caller waits until fewer than its own `limit` are ahead of it.
            ttl: Seconds until a permit is released if its holder dies.
            wait: Maximum time to wait for other holders, as for `lock`.
            timeout: Time limit for joining or leaving the wait queue, as for `lock`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Semaphore(
            AsyncSemaphore(
                self._connections,
                name,
                limit,
                ttl_s=ttl,
                wait_s=timeout if wait is None else wait,
                timeout_s=timeout_s,
                namespace=self.prefix,
            ),
            self._run_on_loop,
        )

    def rwlock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        wait: Duration | None = None,
        timeout: Duration | None = None,
    ) -> ReadWriteLock:
        """Create a distributed lock for many readers or one writer.

        Args:
            name: The non-empty name. Keys under `name/` are reserved for the lock.
            ttl: Seconds until the lock is released if its holder dies.
            wait: Maximum time to wait for other holders, as for `lock`.
            timeout: Time limit for joining or leaving the wait queue, as for `lock`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return ReadWriteLock(
            AsyncReadWriteLock(
                self._connections,
                name,
                ttl_s=ttl,
                wait_s=timeout if wait is None else wait,
                timeout_s=timeout_s,
                namespace=self.prefix,
            ),
            self._run_on_loop,
        )

    def group(self, name: Text, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> Group[V]:
        """Create a handle for joining or observing a group of live members.

        Args:
            name: The non-empty name. Keys directly under `name/` are reserved; `name/web` is a separate group.
            ttl: Seconds until a member that has died is dropped.
            timeout: Time limit per request in seconds. If given, it is also the default `timeout` of `Group.wait_for`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Group(
            AsyncGroup(
                self._connections,
                name,
                ttl_s=ttl,
                wait_s=timeout,
                timeout_s=timeout_s,
                namespace=self.prefix,
                values=self._values,
            ),
            self._run_on_loop,
        )

    def queue(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: Duration | None = None,
    ) -> Queue[V]:
        """Create a handle for a work queue.

        Args:
            name: The non-empty name. Keys under `name/` are reserved for the queue.
            ttl: Seconds until the job of a worker that has died returns to the queue.
            attempts: How often a job is given to a worker before it is set aside as failed.
            timeout: Time limit per request in seconds. If given, it is also the default `timeout` of `Queue.get`.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return Queue(
            AsyncQueue(
                self._connections,
                name,
                ttl_s=ttl,
                attempts=attempts,
                wait_s=timeout,
                timeout_s=timeout_s,
                namespace=self.prefix,
                values=self._values,
            ),
            self._run_on_loop,
        )

    # Cluster

    def status(self, *, timeout: Duration | None = None) -> tuple[EndpointStatus, ...]:
        """Ask every endpoint for its status.

        Args:
            timeout: Time limit in seconds.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run_on_loop(self._connections.fetch_statuses(self._context.timeout_or_default(timeout)))

    def members(self, *, serializable: bool = False, timeout: Duration | None = None) -> tuple[Member, ...]:
        """List the cluster members.

        Args:
            serializable: Accept the endpoint's own list, which needs no quorum but may be stale.
            timeout: Time limit in seconds.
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

    def _range(self, keys: KeyRange, options: RangeOptions, timeout: Duration | None) -> RangeResult[V]:
        result = self._run(_calls.range_(keys, self.prefix, **options), timeout)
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

    def _scan(self, scan: Scan, timeout: Duration | None) -> Iterator[KeyValue[V]]:
        values = cast("Codec[V]", BYTES) if scan.keys_only else self._values
        while scan.next_page_call is not None:
            for kv in scan.consume_page(self._run(scan.next_page_call, timeout)):
                yield decode_kv(values, _calls.strip_namespace(kv, self.prefix))

    def _run(self, call: Call[T], timeout: Duration | None) -> T:
        deadline = monotonic() + self._context.timeout_or_default(timeout)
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
        return self._run_on_loop(self._connections.run_unary(call, remaining_s(deadline, monotonic())))

    def _run_on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the client's loop. A watch or lease that holds this method keeps the client alive."""
        return self._bridge.run(coroutine)


class Namespace(Client[V]):
    """A `Client` whose keys are confined to `prefix`, like etcd's `clientv3/namespace`. Returned by `Client.namespace`.

        shop = client.namespace("shop/")
        shop.put("motd", "hello")  # writes the key shop/motd

    The prefix is added to every key, lock name and election name, and removed from every key in a result or event.
    The empty key stands for the prefix itself. Leases, members, users and maintenance belong to the whole cluster.
    A namespace is not access control: to enforce a prefix, grant a role only that prefix.
    """

    def __init__(self, client: Client[Any], prefix: Text, values: Codec[V]) -> None:
        # `_parent` keeps the client from being collected, which would close the connections.
        vars(self).update(vars(client), _parent=client, _values=values, prefix=client.prefix + to_bytes(prefix))

    def close(self) -> None:
        """Do nothing: the connections belong to the client."""


class Transaction(TransactionBuilder[V]):
    """A transaction builder returned by `Client.txn`."""

    def __init__(self, client: Client[V]) -> None:
        super().__init__(client.prefix, client._values)
        self._client = client

    def commit(self, *, timeout: Duration | None = None) -> TxnResult[V]:
        """Evaluate the comparisons and run one branch, atomically and at a single revision.

        Args:
            timeout: Time limit in seconds.

        Raises:
            InvalidArgument: If a branch writes a key twice or has too many operations.
            UnknownOutcome: If the transaction contains writes and may or may not have been applied.
        """
        client = self._client
        if ttls_in(self.success + self.failure):
            result = client._run_on_loop(
                commit_with_ttls(client._connections, self, client._context.timeout_or_default(timeout))
            )
        else:
            result = client._run(_calls.transaction(self), timeout)
        return decode_txn(self.codec, result)
