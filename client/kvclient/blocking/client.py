"""`Client`, the blocking client. `make blocking` generates most of its methods from `AsyncClient`.

A `Client` wraps an `AsyncClient`, and gives it a `BlockingDispatcher`. That dispatcher blocks the calling thread while
a background event loop does the I/O. The coroutines of the `AsyncClient` therefore never suspend, and `run_inline` can
run them on the caller's thread. Application code that they call, such as a codec, runs on that thread too.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from os import PathLike
from types import EllipsisType
from typing import Any, Literal, Self, TypeVar, Unpack, overload

from kvclient import blocking, model, recipes
from kvclient._connection.bridge.dispatcher import BlockingDispatcher
from kvclient._connection.calls import RangeOptions
from kvclient.async_client import AsyncClient, describe_client
from kvclient.blocking._base import Blocking, Runner, iterate_inline, run_inline, started
from kvclient.model.arguments import CHECK_INTERVAL_S, DEFAULT_TTL_S, Duration, LeaseRef, Moment
from kvclient.model.keys import Text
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
from kvclient.model.transaction import ClientTransaction
from kvclient.model.values import Codec, check_codec
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.recipes._update import Updater

T = TypeVar("T")
W = TypeVar("W")


class Client(Blocking[AsyncClient[V]]):
    """A blocking, thread-safe client with automatic retries and failover.

        with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
            client.put("greeting", "hello")

    By default, you may pass keys and values as bytes or as str, which is encoded as UTF-8. Results contain bytes. The
    `values` argument selects another format for values. A `key` argument means exactly that key, unless you pass
    `prefix=True`. A duration is a number of seconds or a `timedelta`.

    For most methods, `timeout` limits the whole call, including retries, and None means the client's default timeout.
    Methods that wait for other clients are different (locks, elections, groups and watches). There, `timeout` limits
    only that wait: 0 means no wait, and None means no limit. The requests that those methods send use the client's
    timeout. If a method treats `timeout` in yet another way, its docstring says so.

    A watch, a leadership or a membership is active as soon as its call returns, and until you leave its `with` block.
    Leases, locks and semaphores become active only through `with` or `acquire`. Using any of these objects as a
    condition, as in `if lock:`, raises `TypeError` while the object is not active.

    Any call can raise a `KvError`, such as `Unavailable` if no server accepts it or `DeadlineExceeded` if a read times
    out. If a write raises `UnknownOutcome`, it may or may not have been applied. If it raises any other error, it was
    not applied.

    A client may be created at import time and used before a fork. The child opens connections of its own, and does not
    renew or release the parent's leases and locks. Python may warn about forking a process that has threads. For the
    client's thread that warning is harmless, because the thread is paused during the fork. Under gevent, a call blocks
    only its greenlet.

    The garbage collector can run a finalizer, such as a `__del__` method, on the client's background thread. There,
    `close`, `release` and the end of a `with` block return at once, and take effect in the background. Any other call
    that needs the cluster raises `RuntimeError`. A finalizer can also run inside a logging handler, where a call can
    deadlock.

    Args:
        endpoints: Servers as `host:port`, in a comma-separated string or an iterable. The port defaults to 2379. An
            `http://` prefix is allowed, and `https://` turns TLS on. `unix://PATH` is a Unix socket, without TLS. If
            None, the endpoints and any omitted timeout or credentials come from the environment; see `from_env`.
        context: The name of a context that `kv-client context add` has saved. The endpoints and any omitted credentials
            then come from that context, and not from the environment. It cannot be combined with `endpoints`.
        timeout: Default time limit per call in seconds, including retries; by default 5.
        values: The format of values: `TEXT`, `JSON`, another `Codec`, `"text"` or `"json"`. By default they are bytes.
        exactly_once: Whether to open a session, which costs one extra write. In a session, calls are batched and sent
            to the leader, and a write can be retried without being applied twice. With False, and against etcd, each
            call is a unary RPC. A write then raises `UnknownOutcome` if its connection breaks.
        refresh_members: Update the endpoints from the member list at the first call, and then at this interval in
            seconds, so that the client keeps working as nodes are replaced. None keeps the endpoints fixed.
        shuffle_endpoints: Whether to try the endpoints in a random order, which spreads many clients over the nodes. To
            prefer a nearby node, list it first and pass False.
        ca_cert: PEM file with the CAs that sign the servers' certificates. Turns TLS on. Without it, `https://`
            endpoints are verified against the system's CAs.
        cert: PEM file with the client's certificate. Turns TLS on. If you replace the certificate files, the client
            uses the new files for its next connection.
        key: PEM file with the certificate's private key, unless `cert` contains it.
        user: The user to authenticate as. The client logs in again whenever its token stops being valid.
        password: The user's password.

    Raises:
        ValueError: If an endpoint, the context, the timeout or the credentials are invalid.
    """

    prefix: bytes
    """The prefix that is added to every key: empty, except in a `namespace`."""

    _dispatcher: BlockingDispatcher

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
        self: "Client[str]",
        endpoints: str | Iterable[str] | None = None,
        *,
        values: Literal["text"],
        **options: Unpack[ClientOptions],
    ) -> None: ...
    @overload
    def __init__(
        self: "Client[Any]",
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
        inner = AsyncClient(
            endpoints,
            context=context,
            timeout=timeout,
            values=check_codec(values),
            exactly_once=exactly_once,
            refresh_members=refresh_members,
            shuffle_endpoints=shuffle_endpoints,
            ca_cert=ca_cert,
            cert=cert,
            key=key,
            user=user,
            password=password,
        )
        self._dispatcher = BlockingDispatcher(inner._connections)
        inner._dispatcher = self._dispatcher
        super().__init__(inner, self._dispatcher.run)
        self.prefix = b""

    @overload
    @classmethod
    def from_url(cls, url: str, *, values: None = None, **overrides: Unpack[ClientOptions]) -> Self: ...
    @overload
    @classmethod
    def from_url(cls, url: str, *, values: Codec[W], **overrides: Unpack[ClientOptions]) -> "Client[W]": ...
    @overload
    @classmethod
    def from_url(cls, url: str, *, values: Literal["bytes"], **overrides: Unpack[ClientOptions]) -> "Client[bytes]": ...
    @overload
    @classmethod
    def from_url(cls, url: str, *, values: Literal["text"], **overrides: Unpack[ClientOptions]) -> "Client[str]": ...
    @overload
    @classmethod
    def from_url(cls, url: str, *, values: Literal["json"], **overrides: Unpack[ClientOptions]) -> "Client[Any]": ...
    @classmethod
    def from_url(cls, url: str, *, values: Any = None, **overrides: Unpack[ClientOptions]) -> "Client[Any]":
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
    def from_env(cls, *, values: Codec[W], **overrides: Unpack[ClientOptions]) -> "Client[W]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["bytes"], **overrides: Unpack[ClientOptions]) -> "Client[bytes]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["text"], **overrides: Unpack[ClientOptions]) -> "Client[str]": ...
    @overload
    @classmethod
    def from_env(cls, *, values: Literal["json"], **overrides: Unpack[ClientOptions]) -> "Client[Any]": ...
    @classmethod
    def from_env(cls, *, values: Any = None, **overrides: Unpack[ClientOptions]) -> "Client[Any]":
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
    def namespace(self, prefix: Text, *, values: None = None) -> "Namespace[V]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Codec[W]) -> "Namespace[W]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["bytes"]) -> "Namespace[bytes]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["text"]) -> "Namespace[str]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Literal["json"]) -> "Namespace[Any]": ...
    def namespace(self, prefix: Text, *, values: Codec[Any] | str | None = None) -> "Namespace[Any]":
        """Create a view of this client that is confined to a prefix.

        Args:
            prefix: Added to every key, and removed from results.
            values: The format of the view's values; by default this client's.
        """
        codec = self._inner._values if values is None else check_codec(values)
        return Namespace(self._inner.namespace(prefix, values=codec), self._run)

    def __repr__(self) -> str:
        return describe_client(self, self.endpoints, self.prefix)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and fail the pending calls.

        Calls that are waiting for a lock are removed from the lock's queue before the connections close.
        """
        self._dispatcher.close()

    @overload
    def get(
        self,
        key: Text,
        *,
        prefix: Literal[False] = False,
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> KeyValue[V] | None: ...
    @overload
    def get(
        self,
        key: Text,
        *,
        prefix: Literal[True],
        revision: Moment = 0,
        serializable: bool = False,
        timeout: Duration | None = None,
        **options: Unpack[RangeOptions],
    ) -> RangeResult[V]: ...
    def get(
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
        inner = self._inner
        is_plain = not (prefix or revision != 0 or serializable or options)
        # Try a local read first, without a coroutine. Running the coroutine would take longer than the read itself.
        if is_plain:
            kv = inner._try_get(inner._key(key), timeout)
            if kv is not False:
                return inner._decode(kv)
        return run_inline(
            partial(
                inner.get,
                key,
                prefix=prefix,
                revision=revision,
                serializable=serializable,
                timeout=timeout,
                **options,
            )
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
    ) -> "blocking.api.Watch[V]":
        """Start watching a key or prefix. With asyncio, start the watch with `async with`, `async for` or `await`.

        Args:
            prefix: Watch all keys that start with `key`.
            start_revision: The first revision to deliver. If it is a time, the changes after that time are delivered.
                With 0, only the changes made after the watch starts are delivered.
            prev_kv: Include the key's previous state in each event.
        """
        watch = self._inner.watch(
            key, prefix=prefix, start_revision=start_revision, prev_kv=prev_kv, puts=puts, deletes=deletes
        )
        return started(blocking.api.Watch(watch, self._run))

    def mirror(
        self,
        prefix: Text,
        *,
        check_interval: Duration = CHECK_INTERVAL_S,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> "blocking.recipes.Mirror[V]":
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
        mirror = self._inner.mirror(prefix, check_interval=check_interval, serializable=serializable, timeout=timeout)
        return blocking.recipes.Mirror(mirror, self._run)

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
    ) -> "blocking.recipes.Live[T]":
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
        live = self._inner.live(
            prefix,
            parse,
            allow_empty=allow_empty,
            on_change=None if on_change is None else recipes.live.on_own_thread(on_change),
            check_interval=check_interval,
            serializable=serializable,
            timeout=timeout,
        )
        return blocking.recipes.Live(live, self._run)

    def update(
        self, key: Text, function: Updater[V], *, ttl: Duration | None = None, timeout: Duration | None = None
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
        return run_inline(partial(self._inner._update, key, function, ttl, timeout, can_await=False))

    def txn(self) -> "Transaction[V]":
        """Start building a transaction: `client.txn().when(...).then(...).commit()`. With asyncio, await `commit`."""
        return Transaction(self._inner)

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers' addresses, as `host:port`. They change only if the client has the option `refresh_members`."""
        return self._inner.endpoints

    def get_many(
        self, keys: Iterable[Text], *, revision: Moment = 0, serializable: bool = False, timeout: Duration | None = None
    ) -> list[KeyValue[V] | None]:
        """Read several keys at one revision, and return them in the given order, with None for each missing key.

        The other arguments and the errors are the same as for `get`. One request is sent for every 128 keys.
        """
        return run_inline(
            partial(self._inner.get_many, keys, revision=revision, serializable=serializable, timeout=timeout)
        )

    def range(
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
        return run_inline(
            partial(
                self._inner.range, start, end, revision=revision, serializable=serializable, timeout=timeout, **options
            )
        )

    def scan(
        self,
        prefix: Text,
        *,
        revision: Moment = 0,
        keys_only: bool = False,
        serializable: bool = False,
        timeout: Duration | None = None,
    ) -> Iterator[KeyValue[V]]:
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
        return iterate_inline(
            self._inner.scan(prefix, revision=revision, keys_only=keys_only, serializable=serializable, timeout=timeout)
        )

    def put(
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
        return run_inline(partial(self._inner.put, key, value, lease=lease, ttl=ttl, timeout=timeout))

    def put_many(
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
        return run_inline(
            partial(
                self._inner.put_many,
                values,
                prune=prune,
                dry_run=dry_run,
                unchanged_since=unchanged_since,
                atomic=atomic,
                timeout=timeout,
            )
        )

    def copy(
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
        return run_inline(
            partial(
                self._inner.copy,
                source,
                destination,
                prefix=prefix,
                exclude=exclude,
                literal=literal,
                dry_run=dry_run,
                unchanged_since=unchanged_since,
                atomic=atomic,
                timeout=timeout,
            )
        )

    def move(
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
        return run_inline(
            partial(
                self._inner.move,
                source,
                destination,
                prefix=prefix,
                exclude=exclude,
                literal=literal,
                dry_run=dry_run,
                unchanged_since=unchanged_since,
                atomic=atomic,
                timeout=timeout,
            )
        )

    def delete(self, key: Text, *, prefix: bool = False, timeout: Duration | None = None) -> DeleteResult:
        """Delete one key. With `prefix=True`, atomically delete all keys that start with `key`.

        Returns:
            The store's revision and the number of keys deleted, which is 0 if none existed.

        Raises:
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return run_inline(partial(self._inner.delete, key, prefix=prefix, timeout=timeout))

    def delete_range(self, start: Text, end: Text | None, *, timeout: Duration | None = None) -> DeleteResult:
        """Atomically delete the keys in [start, end). An `end` of None means no upper bound.

        Raises:
            ValueError: If `end` is empty or a single zero byte.
            UnknownOutcome: If the delete may or may not have been applied.
        """
        return run_inline(partial(self._inner.delete_range, start, end, timeout=timeout))

    def compare_and_swap(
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
        return run_inline(
            partial(self._inner.compare_and_swap, key, expected, new, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout)
        )

    def incr(self, key: Text, by: int = 1, *, ttl: Duration | None = None, timeout: Duration | None = None) -> int:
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
        return run_inline(partial(self._inner.incr, key, by, ttl=ttl, timeout=timeout))

    def history(
        self, key: Text, *, prefix: bool = False, since: Moment | None = None, timeout: Duration | None = None
    ) -> "blocking.api.Changes[V]":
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
        return blocking.api.Changes(self._inner.history(key, prefix=prefix, since=since, timeout=timeout), self._run)

    def revision_at(self, moment: Moment, *, timeout: Duration | None = None) -> int:
        """Return the revision that was current at a point in time, such as `"15m"` for 15 minutes ago.

        Raises:
            OutOfRange: If `moment` has been compacted or is in the future. The message says which revisions are
                available. This error is also raised if the time is ambiguous because the cluster's clock was set back.
                The message then gives the revisions to choose from.
            Unsupported: If `moment` is a time or a duration and the server is etcd, which does not record times.
        """
        return run_inline(partial(self._inner.revision_at, moment, timeout=timeout))

    def diff(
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
        return run_inline(partial(self._inner.diff, key, since, until, prefix=prefix, timeout=timeout))

    def rollback(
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
        return run_inline(
            partial(
                self._inner.rollback,
                key,
                to,
                prefix=prefix,
                changes=changes,
                dry_run=dry_run,
                unchanged_since=unchanged_since,
                atomic=atomic,
                timeout=timeout,
            )
        )

    def lease(self, ttl: Duration = DEFAULT_TTL_S, *, timeout: Duration | None = None) -> "blocking.api.Lease":
        """Create a lease that is renewed automatically until it is released.

        The lease is not granted until you enter it with `with` or call `acquire`. If you only want a key to expire,
        pass `ttl` to `put`, or use `grant_lease`.

        Args:
            ttl: Time to live in seconds, at least 1.
            timeout: Time limit for granting or revoking the lease, in seconds.
        """
        return blocking.api.Lease(self._inner.lease(ttl, timeout=timeout), self._run)

    def grant_lease(self, ttl: Duration, *, lease_id: int = 0, timeout: Duration | None = None) -> LeaseStatus:
        """Create a lease that is not renewed automatically. For automatic renewal, use `lease`.

        Args:
            ttl: Requested time to live in seconds. The server may grant more.
            lease_id: The id to use; 0 picks a random one, which makes the call safe to retry.

        Raises:
            FailedPrecondition: If `lease_id` is already in use.
        """
        return run_inline(partial(self._inner.grant_lease, ttl, lease_id=lease_id, timeout=timeout))

    def renew_lease(self, lease: LeaseRef, *, timeout: Duration | None = None) -> int:
        """Renew a lease once, and return its new TTL in seconds, or 0 if it does not exist."""
        return run_inline(partial(self._inner.renew_lease, lease, timeout=timeout))

    def revoke_lease(self, lease: LeaseRef, *, timeout: Duration | None = None) -> int:
        """Revoke a lease and delete its keys atomically. Return the store's revision afterwards.

        Raises:
            NotFound: If the lease does not exist.
        """
        return run_inline(partial(self._inner.revoke_lease, lease, timeout=timeout))

    def get_lease(self, lease: LeaseRef, *, keys: bool = False, timeout: Duration | None = None) -> LeaseStatus | None:
        """Look up a lease without renewing it. Return None if it does not exist.

        If `keys` is set, the result lists the keys that are attached to the lease.
        """
        return run_inline(partial(self._inner.get_lease, lease, keys=keys, timeout=timeout))

    def list_leases(self, *, timeout: Duration | None = None) -> tuple[int, ...]:
        """Return the ids of all leases."""
        return run_inline(partial(self._inner.list_leases, timeout=timeout))

    def lock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "blocking.recipes.Lock":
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
        return blocking.recipes.Lock(self._inner.lock(name, ttl, timeout=timeout, holder=holder), self._run)

    def election(self, name: Text, ttl: Duration = DEFAULT_TTL_S) -> "blocking.recipes.Election[V]":
        """Create a handle for campaigning in or observing a leader election.

        Args:
            name: The non-empty election name, as for `lock`.
            ttl: Seconds until the leadership ends if the leader dies, at least 1.
        """
        return blocking.recipes.Election(self._inner.election(name, ttl), self._run)

    def semaphore(
        self,
        name: Text,
        limit: int,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "blocking.recipes.Semaphore":
        """Create a distributed semaphore. The other arguments are the same as for `lock`.

        Args:
            limit: The number of permits. A caller gets a permit once fewer than `limit` callers are ahead of it in the
                queue, including the current holders. The cluster does not enforce a common limit: if callers pass
                different values, each caller waits according to its own `limit`.
        """
        return blocking.recipes.Semaphore(
            self._inner.semaphore(name, limit, ttl, timeout=timeout, holder=holder), self._run
        )

    def rwlock(
        self,
        name: Text,
        ttl: Duration = DEFAULT_TTL_S,
        *,
        timeout: Duration | None = None,
        holder: Text | EllipsisType | None = ...,
    ) -> "blocking.recipes.ReadWriteLock":
        """Create a distributed lock for many readers or one writer. The arguments are the same as for `lock`."""
        return blocking.recipes.ReadWriteLock(self._inner.rwlock(name, ttl, timeout=timeout, holder=holder), self._run)

    def group(self, name: Text, ttl: Duration = DEFAULT_TTL_S) -> "blocking.recipes.Group[V]":
        """Create a handle for joining or observing a group of live members.

        Args:
            name: The group's name, which must not be empty. Do not store other keys directly under `name/`, because the
                members' keys are there. Nested names are independent: `app/web` is a separate group from `app`.
            ttl: Seconds until a member that has died is dropped.
        """
        return blocking.recipes.Group(self._inner.group(name, ttl), self._run)

    def status(self, *, timeout: Duration | None = None) -> tuple[EndpointStatus, ...]:
        """Ask every endpoint for its status.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return run_inline(partial(self._inner.status, timeout=timeout))

    def members(self, *, serializable: bool = False, timeout: Duration | None = None) -> tuple[Member, ...]:
        """List the cluster members.

        Args:
            serializable: Return the list that the answering node has locally, which needs no quorum but may be stale.
        """
        return run_inline(partial(self._inner.members, serializable=serializable, timeout=timeout))

    @property
    def cluster(self) -> "blocking.cluster.Cluster":
        """The API that adds, promotes and removes members, and changes their peer addresses."""
        return blocking.cluster.Cluster(self._inner.cluster, self._run)

    @property
    def auth(self) -> "blocking.auth.Auth":
        """The API that manages users, roles and permissions."""
        return blocking.auth.Auth(self._inner.auth, self._run)

    @property
    def maintenance(self) -> "blocking.maintenance.Maintenance":
        """The maintenance API: compaction, snapshots, alarms and leadership transfer."""
        return blocking.maintenance.Maintenance(self._inner.maintenance, self._run)

    @property
    def quotas(self) -> "blocking.quotas.Quotas":
        """The API that sets, lists and removes the storage quotas of folders."""
        return blocking.quotas.Quotas(self._inner.quotas, self._run)


class Namespace(Client[V]):
    """A `Client` whose keys are confined to `prefix`, like etcd's `clientv3/namespace`. Returned by `Client.namespace`.

        shop = client.namespace("shop/")
        shop.put("motd", "hello")  # writes the key shop/motd

    The prefix is added to every key, lock name and election name, and removed from every key in a result or event.
    The empty key stands for the prefix itself. Leases, members, users and maintenance belong to the whole cluster.
    A namespace is not access control: to enforce a prefix, grant a role only that prefix.
    """

    def __init__(self, inner: AsyncClient[V], run: Runner) -> None:
        self._inner = inner
        self._run = run
        self.prefix = inner.prefix

    def close(self) -> None:
        """Do nothing: the connections belong to the client."""


class Transaction(ClientTransaction[V]):
    """A transaction builder returned by `Client.txn`."""

    def __init__(self, client: AsyncClient[V]) -> None:
        super().__init__(client.prefix, client._values)
        self._client = client

    def commit(self, *, timeout: Duration | None = None) -> TxnResult[V]:
        """Evaluate the comparisons and run one branch, atomically and at a single revision.

        Raises:
            InvalidArgument: If a branch writes a key twice or has too many operations.
            UnknownOutcome: If the transaction contains writes and may or may not have been applied.
        """
        return run_inline(partial(self._client._commit, self, timeout))
