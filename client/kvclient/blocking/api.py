"""Blocking wrappers for the asyncio classes in `kvclient.api`: watches, leases, members, users and maintenance.

Each wrapper holds the asyncio object as `_inner`, and runs its coroutines on the client's background event loop with
`_run`. `make signatures` copies the signatures and docstrings of public methods from the asyncio classes.
"""

import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from typing import Any, Self, TypeVar

from kvproto.log_pb2 import LogReadResponse

from kvclient.api.auth import Access, AsyncAuth, AuthStatus, Permission
from kvclient.api.changes import AsyncChanges
from kvclient.api.cluster import AsyncCluster
from kvclient.api.history import Change, Moment
from kvclient.api.lease import AsyncLeaseHolder, Use
from kvclient.api.maintenance import AsyncMaintenance, Progress
from kvclient.api.watch import AsyncWatch
from kvclient.blocking._base import Blocking, BlockingIterator, run_inline
from kvclient.errors import ClientClosed
from kvclient.model.arguments import Duration
from kvclient.model.keys import Text
from kvclient.model.results import Alarm, EndpointCallers, EndpointHash, Event, Member, PrefixUsage, V

T = TypeVar("T")


class Changes(Blocking[AsyncChanges[V]], Iterator[Change[V]]):
    """An iterator over past changes, oldest first, returned by `Client.history`."""

    def __next__(self) -> Change[V]:
        try:
            return run_inline(self._inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """End the iteration early."""
        run_inline(self._inner.aclose)

    @property
    def compact_revision(self) -> int:
        """The revision up to which a compaction may have discarded requested changes, or 0 if none is missing.

        Read it after you have asked for the first change, or after the iteration.
        """
        return self._inner.compact_revision


class Watch(BlockingIterator[Event[V]]):
    """An iterator over changes in revision order, returned by `Client.watch`.

        with client.watch("config/", prefix=True) as watch:
            for event in watch:
                print(event.key, event.value, event.revision)

    It reconnects automatically, without losing or repeating events, until it is closed or garbage collected.
    Iteration raises the same errors as `next`. Only one thread may read at a time.
    """

    _inner: AsyncWatch[V]

    @property
    def revision(self) -> int:
        """The revision up to which all events have been consumed. To resume later, watch from `revision + 1`.

        The events of a transaction share one revision. This property advances to that revision only once the last of
        those events has been consumed.
        """
        return self._inner.revision

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __enter__(self) -> Self:
        self._run(self._inner._start())
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __next__(self) -> Event[V]:
        return self._inner.next_nowait() or super().__next__()

    def next(self, *, timeout: Duration | None = None) -> Event[V] | None:
        """Return the next event, or None on timeout or if the watch is closed.

        Args:
            timeout: How long to wait. 0 returns at once, and None waits without limit.

        Raises:
            Compacted: If undelivered events have been compacted.
            ClusterChanged: If the cluster was restored from a backup or replaced.
            PermissionDenied: If the user may not, or may no longer, read the keys.
            ClientClosed: If the client was closed.
        """
        return self._inner.next_nowait() or self._run(self._inner.next(timeout=timeout))


class LeaseHolder(Blocking[AsyncLeaseHolder]):
    """Base class of leases, locks and group members: a resource that is held while its lease is alive."""

    @property
    def is_held(self) -> bool:
        """Whether this object has been acquired and is not known to be lost. Does not contact a server.

        If renewals fail, `is_held` becomes False before the lease can expire, provided that this machine's clock keeps
        running. If all of the machine's clocks stop, as in a paused virtual machine, `is_held` can still be True after
        the lease has expired. With a lock, protect against that case by using its fencing token.

        If someone revokes the lease or deletes the holder's key, `is_held` becomes False within a third of the TTL,
        plus the time for one request.
        """
        return self._inner.is_held

    @property
    def lease_id(self) -> int:
        """The lease id, for `put(..., lease=...)`. Available once acquired."""
        return self._inner.lease_id

    def wait_until_lost(self, *, timeout: Duration | None = None) -> bool:
        """Wait until the lease is lost or released, and return True.

        Return False if `timeout` passes first. With `timeout=None`, wait without a time limit.
        """
        return self._run(self._inner.wait_until_lost(timeout=timeout))

    def __bool__(self) -> bool:
        return bool(self._inner)

    def __enter__(self) -> Self:
        self._use(self._inner._enter_block)
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *exc_info: object) -> None:
        block = self._inner._leave_block(threading.get_ident())
        with suppress(ClientClosed):
            self._run(self._inner._release_after_block(exc_type), is_cleanup=True)
        if block.loss is not None and exc_type is None:
            raise block.loss

    def _use(self, take: Callable[[Use], Coroutine[Any, Any, T]]) -> T:
        """Acquire the resource for this thread by running `take`. Undo the acquisition if the call is interrupted."""
        use = Use(threading.get_ident())
        try:
            return self._run(take(use))
        except BaseException:  # Ctrl-C can arrive after `take` has succeeded, or before it has cleaned up
            with suppress(ClientClosed):
                self._run(self._inner._abandon(use), is_cleanup=True)
            raise

    def acquire(self) -> bool:
        """Grant the lease and start renewing it. Do nothing if the lease is already held.

        The caller is not interrupted if the lease is lost later. Use `is_held` or `wait_until_lost` to find out.

        Raises:
            LeaseLost: If this object's previous lease was lost, and either you have not called `release` since, or a
                `with` block that used that lease is still open.
        """
        self._use(self._inner._take)
        return True

    def release(self) -> None:
        """Revoke the lease, which deletes its keys. If the revocation fails, the lease is left to expire."""
        with suppress(ClientClosed):
            self._run(self._inner.release(), is_cleanup=True)


class Lease(LeaseHolder):
    """An automatically renewed lease, returned by `Client.lease`. Its keys are deleted when it is released or expires.

        with client.lease(ttl=10) as lease:
            client.put("hosts/7", "alive", lease=lease.lease_id)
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

    def add_member(
        self, peer_address: str, *, learner: bool = False, member_id: int = 0, timeout: Duration | None = None
    ) -> Member:
        """Register a new member before you start its node, and return the member.

        This call is optional for a node that is started with `kv-server --join`, which can register itself.

        Args:
            peer_address: The `host:port` or URL at which other members reach the node.
            learner: Keep the member a non-voting replica. Otherwise it starts to vote once it has caught up.
            member_id: The new member's id; 0 lets the cluster choose. An etcd server ignores this argument.

        Raises:
            InvalidArgument: If the address is malformed.
            FailedPrecondition: If the id or the address is in use.
        """
        return self._run(self._inner.add_member(peer_address, learner=learner, member_id=member_id, timeout=timeout))

    def promote_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Make a learner a voter.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member already votes or has not caught up.
        """
        self._run(self._inner.promote_member(member_id, timeout=timeout))

    def update_member(self, member_id: int, peer_address: str, *, timeout: Duration | None = None) -> None:
        """Change the address at which other members reach a member. Restart its node on that address afterwards.

        Args:
            peer_address: The new address as `host:port`.

        Raises:
            NotFound: If there is no such member.
            InvalidArgument: If the address is malformed.
            FailedPrecondition: If the address is in use.
        """
        self._run(self._inner.update_member(member_id, peer_address, timeout=timeout))

    def remove_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Remove a member. Its node exits, after transferring leadership if it is the leader.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member is the last voter.
        """
        self._run(self._inner.remove_member(member_id, timeout=timeout))

    def finalize_upgrade(self, *, timeout: Duration | None = None) -> int:
        """Raise the cluster version to the newest version that the members support, and return that version.

        This enables the features of a new release. No node can go back to the previous release afterwards. The call is
        safe to repeat.

        Raises:
            FailedPrecondition: If a member runs an older release than the others, or does not respond.
        """
        return self._run(self._inner.finalize_upgrade(timeout=timeout))


class Auth(Blocking[AsyncAuth]):
    """User and role administration, available as `Client.auth`.

        client.auth.add_role("shop")
        client.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
        client.auth.add_user("web", "secret")
        client.auth.grant_role("web", "shop")

    Once authentication is enabled, these methods need the role "root", and otherwise raise `PermissionDenied`. As an
    exception, any user may list their own roles, and the permissions of those roles. Timeouts and other errors are as
    for `Client`.
    """

    def enable(self, *, timeout: Duration | None = None) -> None:
        """Turn authentication on, so that clients must log in.

        Raises:
            FailedPrecondition: If the user "root" does not exist or lacks the role "root".
        """
        self._run(self._inner.enable(timeout=timeout))

    def disable(self, *, timeout: Duration | None = None) -> None:
        """Stop requiring authentication. Users and roles are kept."""
        self._run(self._inner.disable(timeout=timeout))

    def status(self, *, timeout: Duration | None = None) -> AuthStatus:
        """Return whether authentication is enabled, and the auth revision."""
        return self._run(self._inner.status(timeout=timeout))

    def add_user(self, user: str, password: str | None, *, timeout: Duration | None = None) -> None:
        """Create a user without roles.

        Args:
            password: The password, or None if only a client certificate may identify the user.

        Raises:
            FailedPrecondition: If the user exists.
        """
        self._run(self._inner.add_user(user, password, timeout=timeout))

    def delete_user(self, user: str, *, timeout: Duration | None = None) -> None:
        """Delete a user, which also invalidates the user's tokens.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        self._run(self._inner.delete_user(user, timeout=timeout))

    def change_password(self, user: str, password: str, *, timeout: Duration | None = None) -> None:
        """Set a user's password. Clients that were created with the old password lose access.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        self._run(self._inner.change_password(user, password, timeout=timeout))

    def users(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all users."""
        return self._run(self._inner.users(timeout=timeout))

    def user_roles(self, user: str, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List a user's roles.

        Raises:
            FailedPrecondition: If there is no such user.
        """
        return self._run(self._inner.user_roles(user, timeout=timeout))

    def grant_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Give a role to a user. The built-in role "root" may do everything.

        Raises:
            FailedPrecondition: If there is no such user or role.
        """
        self._run(self._inner.grant_role(user, role, timeout=timeout))

    def revoke_role(self, user: str, role: str, *, timeout: Duration | None = None) -> None:
        """Take a role from a user.

        Raises:
            FailedPrecondition: If the user does not exist or lacks the role.
        """
        self._run(self._inner.revoke_role(user, role, timeout=timeout))

    def add_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Create a role without permissions.

        Raises:
            FailedPrecondition: If the role exists.
        """
        self._run(self._inner.add_role(role, timeout=timeout))

    def delete_role(self, role: str, *, timeout: Duration | None = None) -> None:
        """Delete a role and take it from all users.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        self._run(self._inner.delete_role(role, timeout=timeout))

    def roles(self, *, timeout: Duration | None = None) -> tuple[str, ...]:
        """List all roles."""
        return self._run(self._inner.roles(timeout=timeout))

    def role_permissions(self, role: str, *, timeout: Duration | None = None) -> tuple[Permission, ...]:
        """List a role's permissions.

        Raises:
            FailedPrecondition: If there is no such role.
        """
        return self._run(self._inner.role_permissions(role, timeout=timeout))

    def grant_permission(
        self,
        role: str,
        access: Access,
        key: Text,
        *,
        prefix: bool = False,
        range_end: Text = b"",
        timeout: Duration | None = None,
    ) -> None:
        """Give a role access to keys. This replaces any permission that it has for exactly the same key or range.

        Args:
            key: The key, the prefix, or the start of the range.
            prefix: Cover all keys that start with `key`.
            range_end: Cover the keys in [key, range_end). A single zero byte means no upper bound.

        Raises:
            ValueError: If `access` is invalid, or both `prefix` and `range_end` are given.
        """
        self._run(self._inner.grant_permission(role, access, key, prefix=prefix, range_end=range_end, timeout=timeout))

    def revoke_permission(
        self, role: str, key: Text, *, prefix: bool = False, range_end: Text = b"", timeout: Duration | None = None
    ) -> None:
        """Remove a permission from a role. Specify the keys exactly as they were passed to `grant_permission`.

        Args:
            key: The key, the prefix or the start of the range.
            prefix: Whether `key` was granted as a prefix.
            range_end: The exclusive end of the granted range.

        Raises:
            FailedPrecondition: If the role does not exist or lacks the permission.
        """
        self._run(self._inner.revoke_permission(role, key, prefix=prefix, range_end=range_end, timeout=timeout))


class Maintenance(Blocking[AsyncMaintenance]):
    """Operator calls, available as `Client.maintenance`. Timeouts and errors are as for `Client`."""

    def compact(self, revision: Moment, *, physical: bool = False, timeout: Duration | None = None) -> None:
        """Discard history older than `revision`. Reads and watches of older revisions then raise `Compacted`.

        Args:
            revision: The oldest revision that stays readable. It can also be given as a time, or as a duration such as
                `"1h"`, which means one hour ago.
            physical: Wait until the old versions have been deleted from the database.

        Raises:
            Compacted: If `revision` is not newer than the last compaction.
            FutureRevision: If `revision` is newer than the current revision.
        """
        self._run(self._inner.compact(revision, physical=physical, timeout=timeout))

    def alarms(self, *, timeout: Duration | None = None) -> tuple[Alarm, ...]:
        """List the active alarms."""
        return self._run(self._inner.alarms(timeout=timeout))

    def disarm(self, alarm: Alarm, *, timeout: Duration | None = None) -> None:
        """Clear an alarm that `alarms` returned. Fix its cause first."""
        self._run(self._inner.disarm(alarm, timeout=timeout))

    def hash_kv(self, revision: Moment = 0, *, timeout: Duration | None = None) -> tuple[EndpointHash, ...]:
        """Hash the key history on every endpoint.

        If two endpoints report the same `compact_revision` but different hashes, the data of one of them is corrupt.

        If neither this call nor the client was given a `timeout`, the call waits up to half an hour for each node, as
        long as the node stays reachable.

        Args:
            revision: The last revision to include, or a time; 0 for the latest.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run(self._inner.hash_kv(revision, timeout=timeout))

    def callers(self, *, timeout: Duration | None = None) -> tuple[EndpointCallers, ...]:
        """List how much time and memory each caller uses on each endpoint.

        A caller is a user, a host while authentication is off, or all clients on one port that have not logged in. This
        call needs the root role, and is not available on etcd.

        Returns:
            One entry per endpoint. A failure sets that entry's `error` instead of raising.
        """
        return self._run(self._inner.callers(timeout=timeout))

    def usage(self, prefix: Text = b"", *, timeout: Duration | None = None) -> tuple[PrefixUsage, ...]:
        """Sum the sizes of the keys under `prefix`, grouped by their next `/` segment.

        For example, with the prefix `app/`, the keys `app/users/1` and `app/users/2` both count towards `app/users/`.
        This call needs the root role, and is not available on etcd.

        The node reads its whole history, which takes about a second per 300,000 changes. If neither this call nor the
        client was given a `timeout`, the call waits up to half an hour, as long as the node stays reachable.

        Returns:
            At most 10,000 entries, largest first. If there would be more, long prefixes are shortened, so that their
            entries merge.
        """
        return self._run(self._inner.usage(prefix, timeout=timeout))

    def move_leader(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Transfer leadership to another voter.

        Raises:
            NoLeader: If the current leader is not among the client's endpoints.
        """
        self._run(self._inner.move_leader(member_id, timeout=timeout))

    def defragment(self, *, timeout: Duration | None = None) -> None:
        """Release unused database space on one endpoint at a time.

        An etcd server blocks other requests while it defragments.

        Args:
            timeout: Time limit per endpoint in seconds.
        """
        self._run(self._inner.defragment(timeout=timeout))

    def read_log(self, first_slot: int, *, timeout: Duration | None = None) -> LogReadResponse:
        """Return a page of the replicated log, for `kv-admin archive`.

        If the node that answers no longer has `first_slot` in its log, the other endpoints and members are asked. The
        page has `is_truncated` set only if none of them returns the slot.

        This call needs the root role, and is not available on etcd.

        Args:
            first_slot: The position in the log at which the page starts.
        """
        return self._run(self._inner.read_log(first_slot, timeout=timeout))

    def snapshot(self, path: str | os.PathLike[str], *, progress: Progress | None = None) -> int:
        """Save a consistent backup from the first endpoint that can provide one, and return its size in bytes.

        An existing backup at `path` is replaced only if the new backup has all of its writes. Otherwise, for example if
        the store has come back empty, it is renamed, as in `backup.kept-9f3a01bc.db`, and a warning is logged.

        Args:
            path: The file to write. It is made readable only by its owner, and does not appear until the backup's
                checksum has been verified.
            progress: Called on the client's event loop with the bytes received and the bytes remaining.

        Raises:
            OSError: If the file cannot be written, or if `path` is in a node's data directory and has a name that the
                node uses for its own files.
        """
        return self._run(self._inner.snapshot(path, progress=progress))
