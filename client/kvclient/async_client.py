"""`AsyncClient`, the asyncio client. Its methods also implement the blocking `Client`.

Each method prepares its requests, and hands them to a `Dispatcher` for the I/O. The blocking client substitutes a
dispatcher that blocks the calling thread, and runs these coroutines without an event loop. The methods here must
therefore do all their waiting through the dispatcher: awaiting anything else, such as `asyncio.sleep`, would fail in
the blocking client.

A *stored key* is a key as the server sees it, including the prefix of the client's namespace.
"""

# ruff: noqa: SLF001  # a transaction is part of its client

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from os import PathLike
from types import EllipsisType
from typing import Any, Generic, Literal, Protocol, Self, TypeVar, Unpack, cast, overload

from kvclient import api, model, recipes
from kvclient._connection import calls
from kvclient._connection.calls import Call, RangeOptions, Scan, grant_call, revoke_call
from kvclient._connection.context import ClientContext
from kvclient._connection.manager import ConnectionManager, Dispatcher
from kvclient._connection.session.driver import StreamUnsupported
from kvclient._connection.session.pending import PendingCall
from kvclient.errors import ClientClosed, Code, FailedPrecondition, InvalidArgument, OutOfRange
from kvclient.model.arguments import (
    CHECK_INTERVAL_S,
    DEFAULT_TTL_S,
    Duration,
    LeaseRef,
    Moment,
    to_lease_id,
    to_lease_ttl_s,
    to_seconds,
    to_ttl_s,
    validate_timeout,
)
from kvclient.model.keys import KeyRange, Text, bounded_range, key_or_prefix, prefix_range, to_bytes, to_printable
from kvclient.model.results import (
    DeleteResult,
    EndpointStatus,
    KeyValue,
    LeaseStatus,
    Member,
    PutResult,
    RangeResult,
    TxnResult,
    V,
)
from kvclient.model.transaction import TXN_OPERATIONS_MAX, ClientTransaction, Put, TransactionBuilder
from kvclient.model.values import (
    BYTES,
    VALUE_BYTES_MAX,
    Codec,
    UndecodableValue,
    check_codec,
    decode_entry,
    decode_range,
    decode_txn,
    decode_value,
    encode_value,
    has_one_encoding,
    holds_value,
)
from kvclient.options import ClientOptions, parse_environment, parse_url, refuse_context_with_endpoints
from kvclient.recipes import _counter
from kvclient.recipes._swap import swap_call
from kvclient.recipes._update import ATTEMPTS_PER_READ, AsyncUpdater, UpdateState
from kvclient.shared.clock import monotonic, remaining_s
from kvclient.shared.credentials import Credentials

__all__ = ["AsyncClient", "AsyncNamespace", "AsyncTransaction"]

T = TypeVar("T")
W = TypeVar("W")


def _check_revision(revision: int) -> None:
    if revision < 0:  # the server would treat a negative revision as the latest revision
        raise ValueError(
            f"a revision must be positive, or 0 for the latest, not {revision}; for earlier values, use history()"
        )


def _to_keys(keys: Iterable[Text], prefix: bytes = b"") -> list[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError(f"expected a collection of keys, not the single key {keys!r}")
    return [prefix + to_bytes(key) for key in keys]


def describe_client(client: object, endpoints: Iterable[str], prefix: bytes) -> str:
    """Return the `repr` of a client or a namespace, such as `<Client endpoints='db1:2379,db2:2379'>`."""
    shown_prefix = f" prefix={prefix!r}" if prefix else ""
    return f"<{type(client).__name__} endpoints={','.join(endpoints)!r}{shown_prefix}>"


class LocalReads(Protocol):
    """Answers linearizable reads without asking the server, where possible. Only embedded stores offer such reads."""

    def try_get(self, key: bytes) -> KeyValue | Literal[False] | None:
        """Read one key without waiting. Return None if it does not exist, and False if the caller must use `read`."""

    async def read(
        self, keys: Sequence[bytes], ask_node: Callable[[], Awaitable[list[KeyValue | None]]]
    ) -> list[KeyValue | None]:
        """Read `keys` at one revision. `ask_node` fetches them from the server if they cannot be read locally."""


class AsyncClient(Generic[V]):
    """An asyncio client with the same methods, arguments, results and errors as `Client`.

        async with AsyncClient("10.0.0.1:2379,10.0.0.2:2379") as client:
            await client.put("greeting", "hello")

    The client connects on first use. It is then bound to the event loop of that first call, until the loop closes or
    the process forks. While it is bound, a call from another loop raises RuntimeError and sends nothing.

    Once the loop has closed, you can use the client, its lock objects and its watches on a new loop. A lock that was
    still held is lost, and you must call its `release` before you acquire it again. If you close a loop without
    cancelling its tasks, first release the locks and group memberships that were acquired on that loop.

    Calls that start in the same loop iteration are sent in one message. If a call is cancelled before it is sent, it is
    never sent. If a write is cancelled after it was sent, it may still be applied.
    """

    @overload
    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        context: str | None = None,
        timeout: Duration | None = None,
        values: Codec[V] | Literal["bytes"] | None = None,
        exactly_once: bool = True,
        refresh_members: Duration | None = None,
        shuffle_endpoints: bool = True,
        ca_cert: str | PathLike[str] | None = None,
        cert: str | PathLike[str] | None = None,
        key: str | PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self: "AsyncClient[str]",
        endpoints: str | Iterable[str] | None = None,
        *,
        values: Literal["text"],
        **options: Unpack[ClientOptions],
    ) -> None: ...
    @overload
    def __init__(
        self: "AsyncClient[Any]",
        endpoints: str | Iterable[str] | None = None,
        *,
        values: Literal["json"],
        **options: Unpack[ClientOptions],
    ) -> None: ...
    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        context: str | None = None,
        timeout: Duration | None = None,
        values: Codec[V] | str | None = None,
        exactly_once: bool = True,
        refresh_members: Duration | None = None,
        shuffle_endpoints: bool = True,
        ca_cert: str | PathLike[str] | None = None,
        cert: str | PathLike[str] | None = None,
        key: str | PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
    ) -> None:
        options = ClientOptions(
            context=context, timeout=timeout, ca_cert=ca_cert, cert=cert, key=key, user=user, password=password
        )
        if endpoints is None:
            overrides = {name: value for name, value in options.items() if value is not None}
            endpoints, options = parse_environment(cast("ClientOptions", overrides))
        else:
            refuse_context_with_endpoints(context)
        credentials = Credentials(
            ca_cert=options.get("ca_cert"),
            cert=options.get("cert"),
            key=options.get("key"),
            user=options.get("user"),
            password=options.get("password"),
        )
        self._context = ClientContext(
            endpoints,
            timeout_s=options.get("timeout"),
            refresh_interval_s=refresh_members,
            credentials=credentials,
            shuffles_endpoints=shuffle_endpoints,
        )
        self._values = check_codec(values)
        self.prefix = b""
        """The prefix that is added to every key: empty, except in a `namespace`."""
        self._connections = ConnectionManager(self._context, exactly_once=exactly_once)
        self._dispatcher: Dispatcher = self._connections
        self._local_reads: LocalReads | None = None

    @overload
    @classmethod
    def from_url(cls, url: str, *, values: None = None, **overrides: Unpack[ClientOptions]) -> Self: ...
    @overload
    @classmethod
    def from_url(cls, url: str, *, values: Codec[W], **overrides: Unpack[ClientOptions]) -> "AsyncClient[W]": ...
    @overload
    @classmethod
    def from_url(
        cls, url: str, *, values: Literal["bytes"], **overrides: Unpack[ClientOptions]
    ) -> "AsyncClient[bytes]": ...
    @overload
    @classmethod
    def from_url(
        cls, url: str, *, values: Literal["text"], **overrides: Unpack[ClientOptions]
    ) -> "AsyncClient[str]": ...
    @overload
    @classmethod
    def from_url(
        cls, url: str, *, values: Literal["json"], **overrides: Unpack[ClientOptions]
    ) -> "AsyncClient[Any]": ...
    @classmethod
    def from_url(cls, url: str, *, values: Any = None, **overrides: Unpack[ClientOptions]) -> "AsyncClient[Any]":
        """Create a client from a URL.

            Client.from_url("https://app:secret@10.0.0.1:2379,10.0.0.2:2379?ca_cert=ca.crt&timeout=2")

        Args:
            url: `http[s]://[user[:password]@]host[:port][,...][?name=value&...]`, percent-encoded. The query parameters
                are `timeout`, `exactly_once`, `refresh_members`, `shuffle_endpoints`, `ca_cert`, `cert`, `key` and
                `password_file`.
            **overrides: Arguments of `Client`, which take precedence over the URL.

        Raises:
            ValueError: If the URL is invalid or a file cannot be read.
        """
        endpoints, options = parse_url(url, overrides)
        return cls(endpoints, values=values, **options)

    @overload
    @classmethod
    def from_env(cls, *, values: None = None, **overrides: Unpack[ClientOptions]) -> Self: ...
    @overload
    @classmethod
    def from_env(cls, *, values: Codec[W], **overrides: Unpack[ClientOptions]) -> "AsyncClient[W]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["bytes"], **overrides: Unpack[ClientOptions]) -> "AsyncClient[bytes]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["text"], **overrides: Unpack[ClientOptions]) -> "AsyncClient[str]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["json"], **overrides: Unpack[ClientOptions]) -> "AsyncClient[Any]": ...
    @classmethod
    def from_env(cls, *, values: Any = None, **overrides: Unpack[ClientOptions]) -> "AsyncClient[Any]":
        """Create a client from the environment variables of `kv-client`. `Client()` without endpoints does the same.

        The variables are `KV_ENDPOINTS`, `KV_TIMEOUT`, `KV_CACERT`, `KV_CERT`, `KV_KEY` and `KV_USER`. The password
        comes from the first of these that is set: `KV_USER=name:password`, `KV_PASSWORD_FILE` or `KV_PASSWORD`.

        The endpoints and credentials can instead come from a *context*, which is a set of settings saved by
        `kv-client context add`. To use a context, pass its name as `context`, or set `KV_CONTEXT` to its name. If you
        do neither and `KV_ENDPOINTS` is not set, the client uses the context selected with `kv-client context use`, if
        any.

        A misspelled variable, such as `KV_ENDPOINT`, is an error. An empty variable is an error if ignoring it would
        select another cluster or lower security, as with `KV_ENDPOINTS` and `KV_CONTEXT`.

        Args:
            **overrides: Arguments of `Client`, which take precedence over the environment.

        Raises:
            ValueError: If a variable or a file is unusable, or the context does not exist. Also if a variable for
                endpoints or credentials is set while `KV_CONTEXT` or `kv-client context use` selects a context.
        """
        endpoints, options = parse_environment(overrides)
        return cls(endpoints, values=values, **options)

    @overload
    def namespace(self, prefix: Text, *, values: None = None) -> "AsyncNamespace[V]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Codec[W]) -> "AsyncNamespace[W]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["bytes"]) -> "AsyncNamespace[bytes]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["text"]) -> "AsyncNamespace[str]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["json"]) -> "AsyncNamespace[Any]": ...
    def namespace(self, prefix: Text, *, values: Codec[Any] | str | None = None) -> "AsyncNamespace[Any]":
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.
            values: The format of the view's values; by default this client's.
        """
        return AsyncNamespace(self, prefix, check_codec(values or self._values))

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers' addresses, as `host:port`. They change only if the client has the option `refresh_members`."""
        return tuple(self._context.endpoints)

    def __repr__(self) -> str:
        return describe_client(self, self.endpoints, self.prefix)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections and fail the pending calls.

        Calls that are waiting for a lock are removed from the lock's queue before the connections close.
        """
        await self._connections.close()

    # Reads

    @overload
    async def get(
        self,
        key: Text,
        *,
        prefix: Literal[False] = False,
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> KeyValue[V] | None: ...
    @overload
    async def get(
        self,
        key: Text,
        *,
        prefix: Literal[True],
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> RangeResult[V]: ...
    async def get(
        self,
        key: Text,
        *,
        prefix: bool = False,
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> KeyValue[V] | RangeResult[V] | None:
        """Read one key, or return None if it does not exist. With `prefix=True`, read many keys, sorted by key.

        By default the read is linearizable: it sees every write that completed before it started.

        Args:
            prefix: Read all keys that start with `key`, in one response. Use `scan` for large results.
            revision: The revision or the point in time to read at, such as `"15m"` for 15 minutes ago. 0 reads the
                latest revision.
            serializable: Read the endpoint's local state, which needs no quorum but may be stale.
            **options: Options such as `limit`, which are allowed only with `prefix=True`. See `RangeOptions`.

        Raises:
            Compacted: If `revision` has been compacted.
            FutureRevision: If `revision` is newer than the current revision.
        """
        key = self._key(key)
        if prefix:
            return await self._range(key_or_prefix(key, prefix=prefix), revision, serializable, options, timeout)
        if options:
            raise TypeError(f"get() of a single key got an unexpected keyword argument {min(options)!r}")

        if revision != 0 or serializable:
            revision, timeout = await self._resolve(revision, timeout)
            kv = await self._run(calls.get(key, revision=revision, serializable=serializable), timeout)
        elif self._local_reads is None:
            kv = await self._dispatcher.run_prepared(PendingCall.get(key), timeout)
        else:
            local_kv = self._try_get(key, timeout)
            if local_kv is not False:
                return self._decode(local_kv)
            ask_node = partial(self._get_from_node, key, timeout)
            (kv,) = await self._local_reads.read([key], ask_node)
        return self._decode(kv)

    def _try_get(self, stored_key: bytes, timeout: Duration | None) -> KeyValue | Literal[False] | None:
        """Try a local read. Return the entry, None if the key does not exist, or False if there is no local answer."""
        if timeout is not None:
            validate_timeout(timeout)
        return False if self._local_reads is None else self._local_reads.try_get(stored_key)

    async def _get_from_node(self, stored_key: bytes, timeout: Duration | None) -> list[KeyValue | None]:
        return [await self._dispatcher.run_prepared(PendingCall.get(stored_key), timeout)]

    def _decode(self, kv: KeyValue | None) -> KeyValue[V] | None:
        """Remove the namespace prefix from the key of `kv`, and decode its value."""
        if kv is None or (self._values is BYTES and not self.prefix):
            return kv  # type: ignore[return-value]  # the values are bytes
        key = kv.key.removeprefix(self.prefix)
        value = decode_value(self._values, key, kv.value, kv.lease)
        return KeyValue(key, value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)

    async def get_many(
        self, keys: Iterable[Text], *, revision: Moment = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> list[KeyValue[V] | None]:
        """Read several keys at one revision, and return them in the given order, with None for each missing key.

        The other arguments and the errors are the same as for `get`. One request is sent for every 128 keys.
        """
        stored_keys = _to_keys(keys, self.prefix)
        revision, timeout = await self._resolve(revision, timeout)
        deadline = monotonic() + self._context.timeout_or_default(timeout)

        ask_node = partial(self._get_many_from_node, stored_keys, revision, deadline, serializable=serializable)
        if self._local_reads is None or revision or serializable:
            kvs = await ask_node()
        else:
            kvs = await self._local_reads.read(stored_keys, ask_node)

        try:
            return [self._decode(kv) for kv in kvs]  # the fast path, which copies each entry at most once
        # Some value cannot be decoded. Decode the entries again in a way that postpones the error until the caller
        # accesses that entry's `value`, so that the other entries stay usable.
        except UndecodableValue:
            entries = (None if kv is None else calls.strip_namespace(kv, self.prefix) for kv in kvs)
            return [None if kv is None else decode_entry(self._values, kv) for kv in entries]

    async def _get_many_from_node(
        self, stored_keys: list[bytes], revision: int, deadline: float, *, serializable: bool
    ) -> list[KeyValue | None]:
        kvs: list[KeyValue | None] = []
        for start in range(0, len(stored_keys), TXN_OPERATIONS_MAX):
            batch = stored_keys[start : start + TXN_OPERATIONS_MAX]
            call = calls.get_many(batch, revision=revision, serializable=serializable)
            result = await self._run(call, remaining_s(deadline, monotonic()))
            revision = revision or result.revision
            kvs += [next(iter(read), None) for read in result.results if isinstance(read, RangeResult)]
        return kvs

    async def range(
        self,
        start: Text,
        end: Text | None,
        *,
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> RangeResult[V]:
        """Read the keys in [start, end), sorted by their bytes. An `end` of None means no upper bound.

        The other arguments and the errors are the same as for `get` with `prefix=True`.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
        """
        return await self._range(bounded_range(start, end, self.prefix), revision, serializable, options, timeout)

    def scan(
        self,
        prefix: Text,
        *,
        revision: Moment = 0,
        keys_only: bool = False,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> AsyncIterator[KeyValue[V]]:
        """Iterate over the keys that start with `prefix`, fetching them in pages at a single revision.

        Args:
            prefix: The key prefix; empty for all keys.
            revision: The revision or the point in time to read at. 0 uses the revision that is current when the first
                page is read.
            keys_only: Omit the values.
            serializable: As for `get`.
            timeout: Time limit per page in seconds.

        Raises:
            Compacted: If the revision is compacted before the iteration ends.
        """
        return self._scan(
            prefix_range(self._key(prefix)), revision, timeout, keys_only=keys_only, serializable=serializable
        )

    def watch(
        self,
        key: Text,
        *,
        prefix: bool = False,
        start_revision: Moment = 0,
        prev_kv: bool = False,
        puts: bool = True,
        deletes: bool = True,
    ) -> "api.watch.AsyncWatch[V]":
        """Start watching a key or prefix. With asyncio, start the watch with `async with`, `async for` or `await`.

        Args:
            prefix: Watch all keys that start with `key`.
            start_revision: The first revision to deliver. If it is a time, the changes after that time are delivered.
                With 0, only the changes made after the watch starts are delivered.
            prev_kv: Include the key's previous state in each event.
        """
        start = model.moments.parse_moment(start_revision) if isinstance(start_revision, str) else start_revision
        if isinstance(start, int):
            _check_revision(start)
            revision = start
            look_up_start = None
        else:
            revision = 0
            look_up_start = partial(api.history.to_revision, self._connections, start, None)

        cursor = api.watch.WatchCursor(
            self._keys(key, prefix=prefix),
            start_revision=revision,
            look_up_start=look_up_start,
            prev_kv=prev_kv,
            puts=puts,
            deletes=deletes,
            namespace=self.prefix,
        )
        watch = api.watch.AsyncWatch(self._connections, cursor, timeout_s=self._context.timeout_s, values=self._values)
        if start == 0:
            watch._require_prompt_start()
        return watch

    def mirror(
        self,
        prefix: Text,
        *,
        check_interval: Duration = CHECK_INTERVAL_S,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> "recipes.mirror.AsyncMirror[V]":
        """Create a local, read-only mapping of the keys under a prefix, which a watch keeps up to date.

        Args:
            prefix: The key prefix, which is removed from the mapping's keys.
            check_interval: Seconds between checks that the mapping is up to date. `Mirror.staleness` normally stays
                below twice this interval. Changes arrive independently of these checks.
            serializable: If no quorum answers within a second, load the keys from any node. They may then be stale, and
                `Mirror.error` is set until the mirror has caught up. A client that must log in with a password still
                needs a quorum for the login.
            timeout: Time limit for loading the keys, in seconds.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        updater = recipes.mirror.MirrorUpdater(
            self._connections,
            self._key(prefix),
            interval_s=to_seconds(check_interval),
            timeout_s=timeout_s,
            values=self._values,
            serializable=serializable,
        )
        return recipes.mirror.AsyncMirror(updater)

    def live(
        self,
        prefix: Text,
        parse: Callable[[dict[str, V]], T],
        *,
        allow_empty: bool = False,
        on_change: Callable[[T], object] | None = None,
        check_interval: Duration = CHECK_INTERVAL_S,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> "recipes.live.AsyncLive[T]":
        """Follow the keys under a prefix as settings, whose `value` is the last result of `parse`.

        If the keys are invalid when the settings are opened, the parser's error is raised. If they become invalid
        later, `value` stays as it is. With asyncio, open the settings with `async with` or `await`.

        Args:
            prefix: The key prefix, which is removed from the keys that `parse` receives. Unless it is empty, it must
                end in a slash or in another separator, such as `:` or `_`.
            parse: Converts a dict of the keys and their values, or raises any exception to reject them. Its result must
                depend only on that dict. It runs on the client's event loop, so it must be quick and must not call the
                client.
            allow_empty: Pass a folder without keys to `parse`. By default, such a folder is invalid, with the error
                `EmptyFolder`, because its name may be mistyped or its keys may have been moved away.
            on_change: Is called with each later value, one call at a time. A slow callback skips to the newest value,
                and an exception is logged. A blocking client calls it on a separate thread. With asyncio, it may be a
                coroutine function.
            check_interval: As for `mirror`.
            serializable: As for `mirror`.
            timeout: Time limit for loading the keys, in seconds.
        """
        updater = recipes.live.LiveUpdater(
            self._connections,
            self._key(prefix),
            parse,
            allow_empty=allow_empty,
            on_change=on_change,
            interval_s=to_seconds(check_interval),
            timeout_s=self._context.timeout_or_default(timeout),
            values=self._values,
            serializable=serializable,
        )
        return recipes.live.AsyncLive(updater)

    # Writes

    async def put(
        self,
        key: Text,
        value: V | str,
        *,
        lease: LeaseRef | None = None,
        ttl: Duration | None = None,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Set the value of a key.

        Args:
            lease: A lease or a lease id. The key is deleted when that lease expires or is revoked.
            ttl: Delete the key after this time; None for never. The key is attached to a new lease with this TTL.
                kvstore removes that lease early once it has no keys, for example after the key is overwritten.

        Raises:
            ValueError: If `ttl` is not positive, or both `lease` and `ttl` are given.
            InvalidArgument: If the key is empty or the request is too large.
            NotFound: If the lease does not exist.
            UnknownOutcome: If the write may or may not have been applied.
        """
        key = self._key(key)
        raw_value = encode_value(self._values, value)
        if len(raw_value) > VALUE_BYTES_MAX:  # a request would copy the value several times, only to be refused
            message = (
                f"request is too large: the value has {len(raw_value):,} bytes, and the limit is {VALUE_BYTES_MAX:,}"
            )
            raise InvalidArgument(code=Code.INVALID_ARGUMENT, message=message, endpoint=self.endpoints[0])
        if ttl is not None:
            call = calls.transaction(TransactionBuilder().then(Put(key, raw_value, lease, ttl)))
            txn_result = await self._run(call, timeout)
            return PutResult(txn_result.revision)
        if lease is not None and to_lease_id(lease):
            return await self._run(calls.put(key, raw_value, lease=to_lease_id(lease)), timeout)
        result: PutResult = await self._dispatcher.run_prepared(PendingCall.put(key, raw_value), timeout)
        return result

    async def put_many(
        self,
        values: Mapping[str, V | str] | Mapping[bytes, V | str],
        *,
        prune: Text | None = None,
        dry_run: bool = False,
        unchanged_since: Moment | None = None,
        atomic: bool = True,
        timeout: Duration | None = None,
    ) -> "model.changes.Plan[V]":
        """Atomically set many keys, as `kv-client import` does.

        A key that already has the given value is not written.

        If you pass neither `prune` nor `unchanged_since`, the call overwrites a value that another client writes at the
        same time, as `put` would. Concurrent calls of `put_many` take effect as if one ran after the other, unless they
        use `atomic=False`.

        For `dry_run`, `unchanged_since`, `atomic`, `timeout` and the other errors, see `rollback`.

        Args:
            prune: Also delete the keys that start with this prefix and are not in `values`, unless they have a lease.
                As everywhere in this library, no `/` is added to the prefix, so name a folder as `"app/"`.

        Raises:
            KeyHasLease: If a key in `values` has a TTL or a lease.
            ValueError: If `values` is empty, or has a key that does not begin with `prune`.
        """
        raw_values = {to_bytes(key): encode_value(self._values, value) for key, value in values.items()}
        run = partial(api.plan.put_many, values=raw_values, prune=None if prune is None else to_bytes(prune))
        return await self._change_many(run, unchanged_since, timeout, dry_run=dry_run, atomic=atomic)

    async def copy(
        self,
        source: Text,
        destination: Text,
        *,
        prefix: bool = False,
        exclude: Iterable[Text] = (),
        literal: bool = False,
        dry_run: bool = False,
        unchanged_since: Moment | None = None,
        atomic: bool = True,
        timeout: Duration | None = None,
    ) -> "model.changes.Plan[V]":
        """Atomically copy a key, or the keys under a prefix, as `kv-client cp` does.

        Keys at the destination are overwritten, and the destination's other keys are kept. Keys with a TTL or a lease
        are not copied. For `dry_run`, `unchanged_since`, `atomic`, `timeout` and the other errors, see `rollback`.

        Args:
            prefix: Copy all keys that start with `source`, and replace that beginning with `destination`. No `/` is
                added to either name, so write `copy("staging/", "prod/", prefix=True)`.
            exclude: Keys and subfolders to leave out, by their names within `source`. A final `*` matches any ending.
            literal: Allow one name to end in `/` although the other does not. With `prefix=True`, a copy from `a/` to
                `b` then turns `a/key` into `bkey`.

        Raises:
            NothingToCopy: If there is no permanent key to copy, or an excluded name matches no key under either prefix.
            KeyHasLease: If a key that would be overwritten has a TTL or a lease.
            ValueError: If a name is empty, both are equal, or only one ends in `/`. Also if `atomic` is False and one
                prefix contains the other.
        """
        change = api.copy.Copy(
            to_bytes(source),
            to_bytes(destination),
            is_folder=prefix,
            deletes_source=False,
            excluded=_to_keys(exclude),
            is_literal=literal,
        )
        return await self._change_many(change.run, unchanged_since, timeout, dry_run=dry_run, atomic=atomic)

    async def move(
        self,
        source: Text,
        destination: Text,
        *,
        prefix: bool = False,
        exclude: Iterable[Text] = (),
        literal: bool = False,
        dry_run: bool = False,
        unchanged_since: Moment | None = None,
        atomic: bool = True,
        timeout: Duration | None = None,
    ) -> "model.changes.Plan[V]":
        """Atomically copy keys and delete the originals, as `kv-client mv` does. See `copy`."""
        change = api.copy.Copy(
            to_bytes(source),
            to_bytes(destination),
            is_folder=prefix,
            deletes_source=True,
            excluded=_to_keys(exclude),
            is_literal=literal,
        )
        return await self._change_many(change.run, unchanged_since, timeout, dry_run=dry_run, atomic=atomic)

    async def _change_many(
        self,
        run: "Callable[..., Coroutine[Any, Any, model.changes.Plan]]",
        unchanged_since: Moment | None,
        timeout: Duration | None,
        *,
        dry_run: bool,
        atomic: bool,
    ) -> "model.changes.Plan[V]":
        """Call `run` with a `KeyReader` and the options of a planner, and decode the plan that it returns."""
        reader = api.plan.KeyReader(self._connections, self.prefix, self._context.timeout_or_default(timeout))
        base = None
        if unchanged_since is not None:
            base, _ = await self._resolve(unchanged_since, timeout)
        plan = await self._dispatcher.run_on_loop(run(reader, unchanged_since=base, dry_run=dry_run, atomic=atomic))
        return model.changes.decode_plan(self._values, plan)

    async def delete(self, key: Text, *, prefix: bool = False, timeout: Duration | None = None) -> DeleteResult:
        """Delete one key. With `prefix=True`, atomically delete all keys that start with `key`.

        Returns:
            The store's revision and the number of keys deleted, which is 0 if none existed.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return await self._run(calls.delete(self._keys(key, prefix=prefix)), timeout)

    async def delete_range(self, start: Text, end: Text | None, *, timeout: Duration | None = None) -> DeleteResult:
        """Atomically delete the keys in [start, end). An `end` of None means no upper bound.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return await self._run(calls.delete(bounded_range(start, end, self.prefix)), timeout)

    async def compare_and_swap(
        self,
        key: Text,
        expected: V | str | None,
        new: V | str,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = True,
        timeout: Duration | None = None,
    ) -> bool:
        """Atomically set a key if it has the expected value. Return whether the key was set.

        Args:
            expected: The required current value, or None if the key must not exist.
            ttl: Delete the key after this time, using a new lease.
            keep_ttl: Without `ttl`, the key keeps its TTL or lease, which is not renewed. Pass False to make the key
                permanent instead.

        Raises:
            UnknownOutcome: If the write may or may not have been applied.
        """
        key = self._key(key)
        raw_new = encode_value(self._values, new)
        raw_expected = None if expected is None else encode_value(self._values, expected)
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        while True:
            swap = swap_call(key, raw_expected, raw_new, ttl=ttl, keep_ttl=keep_ttl)
            result = await self._run(swap, remaining_s(deadline, monotonic()))
            if result.succeeded:
                return True
            if expected is None or has_one_encoding(self._values):
                return False

            # The server compared bytes, but the key may hold the expected value in another encoding, such as JSON with
            # extra spaces. So read the key. If its decoded value matches, retry with the stored bytes.
            kv = await self._run(calls.get(key), remaining_s(deadline, monotonic()))
            if kv is None or not holds_value(self._values, kv, expected):
                return False
            raw_expected = kv.value

    async def update(
        self, key: Text, function: AsyncUpdater[V], *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> V | None:
        """Atomically replace a key's value with a function of that value.

            client.update("tags", lambda value: json.dumps([*json.loads(value or "[]"), "new"]))

        Args:
            function: Takes the current value, or None if the key does not exist, and returns the new value, or
                `DELETE`. It is called again if another client changes the key first, so it should have no side
                effects. If it raises an exception, nothing is written. With `AsyncClient` it may be asynchronous.
            ttl: Delete the key this long after the update. By default, the key keeps its lease.
            timeout: Time limit for all attempts, in seconds.

        Returns:
            The value that was written, or None if the key was deleted.

        Raises:
            TypeError: If `function` returns None. Nothing was written.
            DeadlineExceeded: If time ran out, for example because of conflicts. Nothing was written.
            UnknownOutcome: If the write may or may not have been applied.
        """
        return await self._update(key, function, ttl, timeout, can_await=True)

    async def _update(
        self,
        key: Text,
        function: AsyncUpdater[V],
        ttl: Duration | None,
        timeout: Duration | None,
        *,
        can_await: bool,
        keeps_lease: bool = False,
    ) -> V | None:
        """Implement `update`. `incr` also uses this method if the server cannot increment a counter itself.

        Args:
            can_await: Whether `function` may return an awaitable. The blocking client has no loop to await it on.
            keeps_lease: Apply `ttl` only if the key does not exist yet.
        """
        caller = self._dispatcher.current_caller()
        bytes_client = self.namespace(b"", values=BYTES)
        state = UpdateState(
            key,
            self._context.timeout_or_default(timeout),
            self._connections.contended_keys,
            prefix=self.prefix,
            caller=caller,
            endpoint_for_errors=self.endpoints[0],
            values=self._values,
            ttl=ttl,
            keeps_lease=keeps_lease,
        )

        has_waited = False
        try:
            while True:
                if state.is_contended:
                    has_waited = True
                    await self._dispatcher.run_on_loop(state.wait_for_turn())
                state.current = await bytes_client.get(key, timeout=state.remaining_s())
                # A transaction that fails because of a conflict returns the current value, so an immediate retry needs
                # no new read.
                for _ in range(ATTEMPTS_PER_READ):
                    value: Any = function(state.value)
                    if can_await and inspect.isawaitable(value):
                        value = await state.await_before_deadline(value)
                    left_s = state.remaining_s()
                    txn = state.build_txn(bytes_client.txn(), value)
                    result = await txn.commit(timeout=left_s)
                    is_written = state.record_result(result)
                    if is_written:
                        return state.new_value
        finally:
            if has_waited:
                with suppress(ClientClosed):
                    await self._dispatcher.run_on_loop(state.end_turn())

    async def incr(
        self, key: Text, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> int:
        """Atomically add to a counter, and return its new value. The key keeps its lease.

        The counter is stored as decimal text, and a missing key counts as 0. A kvstore server performs the addition
        itself, exactly once. Against etcd, or with `exactly_once=False`, the client falls back to `update`, which is
        much slower.

        Args:
            by: The amount to add, which may be negative.
            ttl: If this call creates the counter, delete the counter after this time. Later calls do not postpone the
                deletion. For example, `ttl=60` counts in fixed windows of one minute, which suits a rate limit.

        Raises:
            FailedPrecondition: If the key holds anything but a signed 64-bit integer.
            OutOfRange: If the sum would not fit in 64 bits.
            UnknownOutcome: If the increment may or may not have been applied.
        """
        call = _counter.increment_call(self._key(key), by, to_ttl_s(ttl))
        endpoint = self.endpoints[0]
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        try:
            with suppress(StreamUnsupported):
                value, would_overflow = await self._run(call, timeout)
                if would_overflow:
                    raise _counter.overflow_error(value, by, endpoint=endpoint)
                return value

            bytes_client = self.namespace(b"", values=BYTES)
            add = partial(_counter.add, by=by, endpoint=endpoint)
            left_s = remaining_s(deadline, monotonic())
            stored = await bytes_client._update(key, add, ttl, left_s, can_await=False, keeps_lease=True)
            return int(stored or 0)
        except (FailedPrecondition, OutOfRange) as error:
            message = f"cannot increment {to_printable(self._key(key))}: {error.message}"
            raise type(error)(code=error.code, message=message, endpoint=error.endpoint) from None

    def txn(self) -> "AsyncTransaction[V]":
        """Start building a transaction: `client.txn().when(...).then(...).commit()`. With asyncio, await `commit`."""
        return AsyncTransaction(self)

    # History

    def history(
        self, key: Text, *, prefix: bool = False, since: Moment | None = None, timeout: Duration | None = None
    ) -> "api.changes.AsyncChanges[V]":
        """Iterate over the past changes of a key or prefix, oldest first, fetching them in pages.

        The iteration stops at the revision that was current when the iteration began.

        Changes from before the last compaction are no longer available, with one exception. If a key existed at the
        time of that compaction, the key's last put before the compaction is still returned. The iterator's
        `compact_revision` says whether changes may be missing, and after which revision the list is complete.

        Args:
            prefix: Include all keys that start with `key`.
            since: Return only the changes after this revision or point in time.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If `since` is in the future, or a compaction discards changes that the iteration has not read
                yet.
        """
        return api.changes.AsyncChanges(self._dispatcher, self._history(key, timeout, prefix=prefix), since)

    async def revision_at(self, moment: Moment, *, timeout: Duration | None = None) -> int:
        """Return the revision that was current at a point in time, such as `"15m"` for 15 minutes ago.

        Raises:
            OutOfRange: If `moment` has been compacted or is in the future. The message says which revisions are
                available. This error is also raised if the time is ambiguous because the cluster's clock was set back.
                The message then gives the revisions to choose from.
            Unsupported: If `moment` is a time or a duration and the server is etcd, which does not record times.
        """
        history = self._history(b"", timeout, prefix=True)
        return await self._dispatcher.run_on_loop(history.revision_at(moment))

    async def diff(
        self,
        key: Text,
        since: Moment,
        until: Moment | None = None,
        *,
        prefix: bool = False,
        timeout: Duration | None = None,
    ) -> "model.changes.Diff[V]":
        """Compare a key or prefix at two revisions or points in time.

        A key that was changed and then changed back to the same value is not reported.

        Args:
            until: The revision or point in time to compare `since` with; by default the latest revision.
            prefix: Include all keys that start with `key`.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If `since` or `until` is in the future, or compaction has discarded the values of that time. See
                `rollback` for which values survive a compaction.
        """
        history = self._history(key, timeout, prefix=prefix)
        return await self._dispatcher.run_on_loop(history.diff(since, until))

    async def rollback(
        self,
        key: Text,
        to: Moment | None = None,
        *,
        prefix: bool = False,
        changes: Iterable[int] | None = None,
        dry_run: bool = False,
        unchanged_since: Moment | None = None,
        atomic: bool = True,
        timeout: Duration | None = None,
    ) -> "model.changes.Plan[V]":
        """Atomically restore a key or prefix to its earlier values.

        The rollback is a new write, so watchers see it and it can be rolled back too.

        Keys with a lease are not restored, and other clients may change them during the call. However, if new keys with
        a lease keep appearing under the prefix, the call can fail with `PlanConflict`. To avoid that failure, pass
        `atomic=False`.

        If `to` is older than the last compaction, a prefix cannot be restored. A single key can still be restored if it
        existed at `to` and did not change between `to` and the compaction, because compaction keeps the last value of
        each key.

        Args:
            to: The revision or point in time whose values to restore. By default, the rollback undoes the most recent
                change, not counting changes to keys with a lease.
            prefix: Include all keys that start with `key`.
            changes: The revisions to undo, such as the `Plan.revisions` of an earlier call. The changes of all other
                revisions stay. Pass either `to` or `changes`, not both.
            dry_run: Return the plan (the writes that the call would make) without writing it. This needs no write
                permission.
            unchanged_since: To apply a plan that you have reviewed, pass the `base_revision` of the plan that the dry
                run returned. The call writes either exactly that plan or nothing. With `atomic=False`, it leaves out
                the writes that another client has made already, and can fail partway with `PartlyApplied`.
            atomic: If False, the call may split its writes into several transactions. Each transaction checks only its
                own keys for concurrent changes. The writes are split if they do not fit in one transaction, which
                on a default server holds 1.5 MiB (more than 10,000 small keys). They are also split if the single
                transaction fails because other keys under the prefix have changed, such as keys with a TTL.
            timeout: Time limit per request in seconds.

        Raises:
            OutOfRange: If `to`, `changes` or `unchanged_since` is in the future, or its values have been compacted.
                Also if `to` is a time before the cluster's first write, since that rollback would delete the keys. If
                you do want to delete them, pass `to=1`.
            WiderChange: If neither `to` nor `changes` is given, and the last change also wrote keys outside the prefix
                that the user may read. For a single key, only if that change moved another key's value to it.
            NotFound: If none of the revisions in `changes` wrote to the key or prefix.
            PlanConflict: If the keys changed after `unchanged_since`, after the revisions in `changes`, or during the
                call. If those changes have already restored all the keys, the call succeeds and writes nothing.
            PlanTooLarge: If the transaction is too large. Unchanged keys count towards its size too, because it
                contains a comparison for each of them.
            UnknownOutcome: If the rollback may or may not have been applied. With `atomic=False`, the subclass
                `PartlyApplied` means that at least one of the transactions was written before the failure.
        """
        history = self._history(key, timeout, prefix=prefix)
        if changes is None:
            work = history.rollback(to, unchanged_since=unchanged_since, dry_run=dry_run, atomic=atomic)
        elif to is None:
            work = history.undo(changes, unchanged_since=unchanged_since, dry_run=dry_run, atomic=atomic)
        else:
            raise ValueError("pass either `to` or `changes`, not both")
        plan = await self._dispatcher.run_on_loop(work)
        return model.changes.decode_plan(self._values, plan)

    # Leases and coordination

    def lease(self, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> "api.lease.AsyncLease":
        """Create a lease that is renewed automatically until it is released.

        The lease is not granted until you enter it with `with` or call `acquire`. If you only want a key to expire,
        pass `ttl` to `put`, or use `grant_lease`.

        Args:
            ttl: Time to live in seconds, at least 1.
            timeout: Time limit for granting or revoking the lease, in seconds.
        """
        return api.lease.AsyncLease(self._connections, ttl_s=ttl, timeout_s=self._context.timeout_or_default(timeout))

    async def grant_lease(self, ttl: Duration, *, lease_id: int = 0, timeout: Duration | None = None) -> LeaseStatus:
        """Create a lease that is not renewed automatically. For automatic renewal, use `lease`.

        Args:
            ttl: Requested time to live in seconds. The server may grant more.
            lease_id: The id to use; 0 picks a random one, which makes the call safe to retry.

        Raises:
            FailedPrecondition: If `lease_id` is already in use.
        """
        ttl_s = to_lease_ttl_s(ttl)
        if lease_id:
            return await self._run_unary(grant_call(ttl_s, lease_id=lease_id), timeout)
        lease_id = calls.new_lease_id()
        ttl_s = await self._dispatcher.run_on_loop(self._connections.grant_lease_once(lease_id, ttl_s, timeout))
        return LeaseStatus(lease_id=lease_id, granted_ttl_s=ttl_s, ttl_s=ttl_s)

    async def renew_lease(self, lease: LeaseRef, *, timeout: Duration | None = None) -> int:
        """Renew a lease once, and return its new TTL in seconds, or 0 if it does not exist."""
        timeout_s = self._context.timeout_or_default(timeout)
        renewal = api.renewal.renew_once(
            self._connections, to_lease_id(lease), timeout_s, cluster_id=self._context.cluster.id
        )
        return await self._dispatcher.run_on_loop(renewal)

    async def revoke_lease(self, lease: LeaseRef, *, timeout: Duration | None = None) -> int:
        """Revoke a lease and delete its keys atomically. Return the store's revision afterwards.

        Raises:
            NotFound: If the lease does not exist.
        """
        return await self._run(revoke_call(to_lease_id(lease)), timeout)

    async def get_lease(
        self, lease: LeaseRef, *, keys: bool = False, timeout: Duration | None = None
    ) -> LeaseStatus | None:
        """Look up a lease without renewing it. Return None if it does not exist.

        If `keys` is set, the result lists the keys that are attached to the lease.
        """
        return await self._run_unary(calls.time_to_live_call(to_lease_id(lease), keys=keys), timeout)

    async def list_leases(self, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Return the ids of all leases."""
        return await self._run_unary(api.lease.list_call(), timeout)

    def lock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "recipes.locks.AsyncLock":
        """Create a distributed lock. Like a `threading.Lock`, it is not held until `with` or `acquire` takes it.

        Args:
            name: The lock's name, which must not be empty. Do not store other keys under `name/`, because locks use
                that prefix. Nested names are independent: the lock `jobs/1` does not conflict with the lock `jobs`.
            ttl: Seconds until the lock is released if its holder dies, at least 1.
            timeout: How long to wait for other holders. 0 does not wait, and None waits without limit. After the
                timeout, `with` raises `NotAcquired` and `acquire` returns False.
            holder: A description of this holder, which other clients see in `NotAcquired` errors and in the web
                console. It is truncated to 200 bytes. The default is the host name and the process id, as they are when
                the lock is acquired. With None or "", no description is stored.
        """
        return recipes.locks.AsyncLock(
            self._connections, name, ttl_s=ttl, wait_s=timeout, holder=holder, namespace=self.prefix
        )

    def election(self, name: Text, ttl: Duration = DEFAULT_TTL_S) -> "recipes.locks.AsyncElection[V]":
        """Create a handle for campaigning in or observing a leader election.

        Args:
            name: The non-empty election name, as for `lock`.
            ttl: Seconds until the leadership ends if the leader dies, at least 1.
        """
        return recipes.locks.AsyncElection(
            self._connections, name, ttl_s=ttl, namespace=self.prefix, values=self._values
        )

    def semaphore(
        self,
        name: Text,
        limit: int,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "recipes.semaphore.AsyncSemaphore":
        """Create a distributed semaphore. The other arguments are the same as for `lock`.

        Args:
            limit: The number of permits. A caller gets a permit once fewer than `limit` callers are ahead of it in the
                queue, including the current holders. The cluster does not enforce a common limit: if callers pass
                different values, each caller waits according to its own `limit`.
        """
        return recipes.semaphore.AsyncSemaphore(
            self._connections, name, limit, ttl_s=ttl, wait_s=timeout, holder=holder, namespace=self.prefix
        )

    def rwlock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "recipes.semaphore.AsyncReadWriteLock":
        """Create a distributed lock for many readers or one writer. The arguments are the same as for `lock`."""
        return recipes.semaphore.AsyncReadWriteLock(
            self._connections, name, ttl_s=ttl, wait_s=timeout, holder=holder, namespace=self.prefix
        )

    def group(self, name: Text, ttl: Duration = DEFAULT_TTL_S) -> "recipes.group.AsyncGroup[V]":
        """Create a handle for joining or observing a group of live members.

        Args:
            name: The group's name, which must not be empty. Do not store other keys directly under `name/`, because the
                members' keys are there. Nested names are independent: `app/web` is a separate group from `app`.
            ttl: Seconds until a member that has died is dropped.
        """
        return recipes.group.AsyncGroup(
            self._connections, name, ttl_s=to_lease_ttl_s(ttl), namespace=self.prefix, values=self._values
        )

    # Cluster

    async def status(self, *, timeout: Duration | None = None) -> tuple[EndpointStatus, ...]:
        """Ask every endpoint for its status.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        timeout_s = self._context.timeout_or_default(timeout)
        return await self._dispatcher.run_on_loop(self._connections.fetch_statuses(timeout_s))

    async def members(self, *, serializable: bool = False, timeout: Duration | None = None) -> tuple[Member, ...]:
        """List the cluster members.

        Args:
            serializable: Return the list that the answering node has locally, which needs no quorum but may be stale.
        """
        return await self._run_unary(calls.members(serializable=serializable), timeout)

    @property
    def cluster(self) -> "api.cluster.AsyncCluster":
        """The API that adds, promotes and removes members, and changes their peer addresses."""
        return api.cluster.AsyncCluster(self._connections)

    @property
    def auth(self) -> "api.auth.AsyncAuth":
        """The API that manages users, roles and permissions."""
        return api.auth.AsyncAuth(self._connections)

    @property
    def maintenance(self) -> "api.maintenance.AsyncMaintenance":
        """The maintenance API: compaction, snapshots, alarms and leadership transfer."""
        return api.maintenance.AsyncMaintenance(self._connections)

    @property
    def quotas(self) -> "api.quotas.AsyncQuotas":
        """The API that sets, lists and removes the storage quotas of folders."""
        return api.quotas.AsyncQuotas(self._connections)

    # Helpers

    async def _run(self, call: Call[T], timeout: Duration | None) -> T:
        """Execute a key-value call, on the session stream if possible."""
        result: T = await self._dispatcher.run_prepared(PendingCall.from_call(call), timeout)
        return result

    async def _run_unary(self, call: Call[T], timeout: Duration | None) -> T:
        return await self._dispatcher.run_on_loop(self._connections.run_unary(call, timeout))

    async def _resolve(self, moment: Moment, timeout: Duration | None) -> tuple[int, Duration | None]:
        """Convert `moment` to a revision. Return it with the part of `timeout` that remains after the lookup."""
        if isinstance(moment, int):
            _check_revision(moment)
            return moment, timeout
        deadline = monotonic() + self._context.timeout_or_default(timeout)
        revision = await self._dispatcher.run_on_loop(api.history.to_revision(self._connections, moment, timeout))
        return revision, remaining_s(deadline, monotonic())

    async def _commit(self, txn: ClientTransaction[V], timeout: Duration | None) -> TxnResult[V]:
        txn._note_commit()
        result = await self._run(calls.transaction(txn), timeout)
        return decode_txn(txn.codec, result)

    async def _range(
        self, keys: KeyRange, moment: Moment, serializable: bool, options: RangeOptions, timeout: Duration | None
    ) -> RangeResult[V]:
        revision, timeout = await self._resolve(moment, timeout)
        call = calls.range_(keys, self.prefix, revision=revision, serializable=serializable, **options)
        result = await self._run(call, timeout)
        return decode_range(self._values, result, keys_only=options.get("keys_only", False))

    def _history(self, key: Text, timeout: Duration | None, *, prefix: bool) -> "api.history.History[V]":
        return api.history.History(
            self._connections, key, prefix=prefix, namespace=self.prefix, values=self._values, timeout=timeout
        )

    def _key(self, key: Text) -> bytes:
        """Return `key` as the server stores it, with the namespace prefix in front."""
        return self.prefix + to_bytes(key)

    def _keys(self, key: Text, *, prefix: bool) -> KeyRange:
        return key_or_prefix(self._key(key), prefix=prefix)

    async def _scan(
        self, keys: KeyRange, moment: Moment, timeout: Duration | None, *, keys_only: bool, serializable: bool
    ) -> AsyncIterator[KeyValue[V]]:
        revision, _ = await self._resolve(moment, timeout)
        scan = Scan(keys, revision=revision, keys_only=keys_only, serializable=serializable)
        values = cast("Codec[V]", BYTES) if keys_only else self._values
        while scan.next_page_call is not None:
            page = await self._run(scan.next_page_call, timeout)
            for kv in scan.consume_page(page):
                yield decode_entry(values, calls.strip_namespace(kv, self.prefix))


class AsyncNamespace(AsyncClient[V]):
    """The asyncio version of `Namespace`, returned by `AsyncClient.namespace`."""

    def __init__(self, client: AsyncClient[Any], prefix: Text, values: Codec[V]) -> None:
        vars(self).update(vars(client))  # share the client's connections and settings
        self._parent = client
        self._values = values
        self.prefix = client.prefix + to_bytes(prefix)

    async def close(self) -> None:
        """Do nothing: the connections belong to the client."""


class AsyncTransaction(ClientTransaction[V]):
    """A transaction builder returned by `AsyncClient.txn`."""

    def __init__(self, client: AsyncClient[V]) -> None:
        super().__init__(client.prefix, client._values)
        self._client = client

    async def commit(self, *, timeout: Duration | None = None) -> TxnResult[V]:
        """Evaluate the comparisons and run one branch, atomically and at a single revision.

        Raises:
            InvalidArgument: If a branch writes a key twice or has too many operations.
            UnknownOutcome: If the transaction contains writes and may or may not have been applied.
        """
        return await self._client._commit(self, timeout)
