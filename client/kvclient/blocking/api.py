"""The blocking twins of the classes in `kvclient.api`."""

from contextlib import suppress
from typing import Self

from kvclient.api.auth import AsyncAuth
from kvclient.api.cluster import AsyncCluster
from kvclient.api.lease import AsyncLeaseHolder
from kvclient.api.maintenance import AsyncMaintenance
from kvclient.api.watch import AsyncWatch
from kvclient.blocking._derive import Blocking, BlockingIterator, blocking, documented_by
from kvclient.errors import (
    ClientClosed,
)
from kvclient.model.arguments import Duration
from kvclient.model.results import (
    Event,
    V,
)


class Watch(BlockingIterator[Event[V]]):
    """An iterator over changes in revision order, returned by `Client.watch`.

        with client.watch("config/", prefix=True) as watch:
            for event in watch:
                print(event.key, event.value, event.revision)

    The watch starts when entered or first iterated. It then reconnects automatically, without losing or repeating
    events, until it is closed or garbage collected. Iteration raises the same errors as `next`. Only one thread may
    read at a time.
    """

    _inner: AsyncWatch[V]

    @property
    @documented_by(AsyncWatch.revision)
    def revision(self) -> int:
        return self._inner.revision

    def __enter__(self) -> Self:
        self._run(self._inner.start())
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __next__(self) -> Event[V]:
        return self._inner.next_nowait() or super().__next__()

    @documented_by(AsyncWatch.next)
    def next(self, *, timeout: Duration | None = None) -> Event[V] | None:
        return self._inner.next_nowait() or self._run(self._inner.next(timeout=timeout))


class LeaseHolder(Blocking[AsyncLeaseHolder]):
    """Base class of `Lease` and `Lock`: a resource that is held while its lease is alive."""

    @property
    def is_held(self) -> bool:
        """Whether the lease is still valid according to the local clock. Does not contact a server."""
        return self._inner.is_held

    @property
    def lease_id(self) -> int:
        """The lease id, for `put(..., lease=...)`. Available once acquired."""
        return self._inner.lease_id

    wait_until_lost = blocking(AsyncLeaseHolder.wait_until_lost)

    def __enter__(self) -> Self:
        try:
            self.acquire()
        except BaseException:
            self.release()
            raise
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        loss_error = self._inner.loss_error()
        self._inner._require_keep_alive().limit_revocation_wait(exc_type)
        with suppress(ClientClosed):
            self._run(self._inner._release())
        if loss_error is not None and exc_type is None:
            raise loss_error

    acquire = blocking(AsyncLeaseHolder.acquire)

    @documented_by(AsyncLeaseHolder.release)
    def release(self) -> None:
        with suppress(ClientClosed):
            self._run(self._inner.release())


class Lease(LeaseHolder):
    """An automatically renewed lease, returned by `Client.lease`. Its keys are deleted when it ends.

        with client.lease(ttl=10) as lease:
            client.put("worker/7", "alive", lease=lease.lease_id)
            work()

    If the lease is revoked or cannot be renewed in time, `is_held` becomes False and leaving the block raises
    `LeaseLost`.
    """


class Cluster(Blocking[AsyncCluster]):
    """Membership changes, available as `Client.cluster`. Each method returns once its change is in effect.

    A change raises `Unavailable` if it would leave no quorum of running voters, and `FailedPrecondition` if another
    change is in progress. After an `UnknownOutcome`, `Client.members` shows whether the change was made.
    Timeouts are as for `Client`.
    """

    add_member = blocking(AsyncCluster.add_member)
    promote_member = blocking(AsyncCluster.promote_member)
    update_member = blocking(AsyncCluster.update_member)
    remove_member = blocking(AsyncCluster.remove_member)


class Auth(Blocking[AsyncAuth]):
    """User and role administration, available as `Client.auth`.

        client.auth.add_role("shop")
        client.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
        client.auth.add_user("web", "secret")
        client.auth.grant_role("web", "shop")

    Once authentication is enabled, the methods raise `PermissionDenied` unless the client has the role "root" or reads
    its own user or roles. Timeouts and other errors are as for `Client`.
    """

    enable = blocking(AsyncAuth.enable)
    disable = blocking(AsyncAuth.disable)
    status = blocking(AsyncAuth.status)
    add_user = blocking(AsyncAuth.add_user)
    delete_user = blocking(AsyncAuth.delete_user)
    change_password = blocking(AsyncAuth.change_password)
    users = blocking(AsyncAuth.users)
    user_roles = blocking(AsyncAuth.user_roles)
    grant_role = blocking(AsyncAuth.grant_role)
    revoke_role = blocking(AsyncAuth.revoke_role)
    add_role = blocking(AsyncAuth.add_role)
    delete_role = blocking(AsyncAuth.delete_role)
    roles = blocking(AsyncAuth.roles)
    role_permissions = blocking(AsyncAuth.role_permissions)
    grant_permission = blocking(AsyncAuth.grant_permission)
    revoke_permission = blocking(AsyncAuth.revoke_permission)


class Maintenance(Blocking[AsyncMaintenance]):
    """Operator calls, available as `Client.maintenance`. Timeouts and errors are as for `Client`."""

    compact = blocking(AsyncMaintenance.compact)
    alarms = blocking(AsyncMaintenance.alarms)
    disarm = blocking(AsyncMaintenance.disarm)
    hash_kv = blocking(AsyncMaintenance.hash_kv)
    callers = blocking(AsyncMaintenance.callers)
    usage = blocking(AsyncMaintenance.usage)
    move_leader = blocking(AsyncMaintenance.move_leader)
    defragment = blocking(AsyncMaintenance.defragment)
    read_log = blocking(AsyncMaintenance.read_log)
    snapshot = blocking(AsyncMaintenance.snapshot)
