"""The blocking client, derived from `AsyncClient`.

Its methods are the coroutines of an `AsyncClient` whose dispatcher blocks while a background event loop does the I/O.
They therefore run on the caller's thread, and so does the application's code that they call, such as a codec.
"""

from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from os import PathLike
from typing import Any, Literal, Self, TypeVar, Unpack, overload

from kvclient._connection.bridge import BlockingDispatcher
from kvclient._connection.calls import RangeOptions
from kvclient._connection.context import DEFAULT_TIMEOUT_S
from kvclient._connection.endpoints import DEFAULT_ENDPOINT
from kvclient.api.history import Moment
from kvclient.async_client import AsyncClient, AsyncTransaction
from kvclient.blocking._derive import Blocking, Runner, documented_by, inline, inline_iterator, run_inline, wrapping
from kvclient.blocking.api import Auth, Cluster, Lease, Maintenance, Watch
from kvclient.blocking.recipes import Election, Group, Lock, Mirror, Queue, ReadWriteLock, Semaphore
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.results import KeyValue, RangeResult, TxnResult, V
from kvclient.model.transaction import TransactionBuilder
from kvclient.model.values import Codec
from kvclient.options import ClientOptions, parse_environment, parse_url
from kvclient.recipes._update import Updater

__all__ = ["Client", "Namespace", "Transaction"]

W = TypeVar("W")


class Client(Blocking[AsyncClient[V]]):
    """A blocking, thread-safe client with automatic retries and failover.

        with Client("10.0.0.1:2379,10.0.0.2:2379") as client:
            client.put("greeting", "hello")

    Keys and values may be bytes or str, which is encoded as UTF-8; results contain bytes. `values` changes that.
    A `key` means exactly that key unless `prefix=True`. A duration is a number of seconds or a `timedelta`.

    On whatever waits for other clients (locks, elections, queues, groups, watches), `timeout` is that wait: 0 not at
    all, and None without limit. Its requests use the client's timeout. Elsewhere, unless a method says otherwise,
    `timeout` limits the whole call, including retries, and None means the client's default.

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
        inner = AsyncClient(
            endpoints,
            timeout=timeout,
            values=values,
            pipelined=pipelined,
            refresh_members=refresh_members,
            ca_cert=ca_cert,
            cert=cert,
            key=key,
            user=user,
            password=password,
        )
        self._dispatcher = inner._dispatcher = BlockingDispatcher(inner._connections)
        super().__init__(inner, self._dispatcher.run)
        self.prefix = b""  # of every key; see `namespace`

    @classmethod
    @documented_by(AsyncClient.from_url)
    def from_url(cls, url: str, **overrides: Unpack[ClientOptions]) -> Self:
        endpoints, options = parse_url(url, overrides)
        return cls(endpoints, **options)

    @classmethod
    @documented_by(AsyncClient.from_env)
    def from_env(cls, **overrides: Unpack[ClientOptions]) -> Self:
        endpoints, options = parse_environment(overrides)
        return cls(endpoints, **options)

    @overload
    def namespace(self, prefix: Text) -> "Namespace[V]": ...
    @overload
    def namespace(self, prefix: Text, *, values: Codec[W]) -> "Namespace[W]": ...
    @documented_by(AsyncClient.namespace)
    def namespace(self, prefix: Text, *, values: Codec[Any] | None = None) -> "Namespace[Any]":
        return Namespace(self._inner.namespace(prefix, values=values or self._inner._values), self._run)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The servers as `host:port`. They change only with `refresh_members`."""
        return self._inner.endpoints

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and fail the calls pending in other threads."""
        self._dispatcher.close()

    # Reads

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
    @documented_by(AsyncClient.get)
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
        # Not derived, because a derived method has the type of only the first overload.
        get: Callable[..., Coroutine[Any, Any, KeyValue[V] | RangeResult[V] | None]] = self._inner.get
        return run_inline(
            partial(get, key, prefix=prefix, revision=revision, serializable=serializable, timeout=timeout, **options)
        )

    get_many = inline(AsyncClient.get_many)
    range = inline(AsyncClient.range)
    scan = inline_iterator(AsyncClient.scan)
    watch = wrapping(AsyncClient.watch, Watch)
    mirror = wrapping(AsyncClient.mirror, Mirror)

    # Writes

    put = inline(AsyncClient.put)
    delete = inline(AsyncClient.delete)
    delete_range = inline(AsyncClient.delete_range)
    compare_and_swap = inline(AsyncClient.compare_and_swap)

    @documented_by(AsyncClient.update)
    def update(
        self, key: Text, function: Updater[V], *, ttl: Duration | None = None, timeout: Duration | None = None
    ) -> V | None:
        return run_inline(partial(self._inner._update, key, function, ttl, timeout, can_await=False))

    incr = inline(AsyncClient.incr)

    def txn(self) -> "Transaction[V]":
        """Start building a transaction: `client.txn().when(...).then(...).otherwise(...).commit()`."""
        return Transaction(self._inner)

    # History

    history = inline_iterator(AsyncClient.history)
    revision_at = inline(AsyncClient.revision_at)
    diff = inline(AsyncClient.diff)
    rollback = inline(AsyncClient.rollback)

    # Leases and coordination

    lease = wrapping(AsyncClient.lease, Lease)
    grant_lease = inline(AsyncClient.grant_lease)
    renew_lease = inline(AsyncClient.renew_lease)
    revoke_lease = inline(AsyncClient.revoke_lease)
    get_lease = inline(AsyncClient.get_lease)
    list_leases = inline(AsyncClient.list_leases)
    lock = wrapping(AsyncClient.lock, Lock)
    election = wrapping(AsyncClient.election, Election)
    semaphore = wrapping(AsyncClient.semaphore, Semaphore)
    rwlock = wrapping(AsyncClient.rwlock, ReadWriteLock)
    group = wrapping(AsyncClient.group, Group)
    queue = wrapping(AsyncClient.queue, Queue)

    # Cluster

    status = inline(AsyncClient.status)
    members = inline(AsyncClient.members)

    @property
    def cluster(self) -> Cluster:
        """The API that adds, promotes and removes members, and changes their peer addresses."""
        return Cluster(self._inner.cluster, self._run)

    @property
    def auth(self) -> Auth:
        """The API that manages users, roles and permissions."""
        return Auth(self._inner.auth, self._run)

    @property
    def maintenance(self) -> Maintenance:
        """The maintenance API: compaction, snapshots, alarms and leadership transfer."""
        return Maintenance(self._inner.maintenance, self._run)


class Namespace(Client[V]):
    """A `Client` whose keys are confined to `prefix`, like etcd's `clientv3/namespace`. Returned by `Client.namespace`.

        shop = client.namespace("shop/")
        shop.put("motd", "hello")  # writes the key shop/motd

    The prefix is added to every key, lock name and election name, and removed from every key in a result or event.
    The empty key stands for the prefix itself. Leases, members, users and maintenance belong to the whole cluster.
    A namespace is not access control: to enforce a prefix, grant a role only that prefix.
    """

    def __init__(self, inner: AsyncClient[V], run: Runner) -> None:
        self._inner, self._run, self.prefix = inner, run, inner.prefix

    def close(self) -> None:
        """Do nothing: the connections belong to the client."""


class Transaction(TransactionBuilder[V]):
    """A transaction builder returned by `Client.txn`."""

    def __init__(self, client: AsyncClient[V]) -> None:
        super().__init__(client.prefix, client._values)
        self._client = client

    @documented_by(AsyncTransaction.commit)
    def commit(self, *, timeout: Duration | None = None) -> TxnResult[V]:
        return run_inline(partial(self._client._commit, self, timeout))
