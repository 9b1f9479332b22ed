"""Keeps one lease alive in the background, and tracks how long the client can rely on the lease.

Leases, locks and group members (see `lease.AsyncLeaseHolder`) create a `KeepAlive` each time they are acquired.

A lease expires by the server's clock, which the client cannot read. The client therefore counts the TTL from just
before it sent the grant or the latest successful renewal. The server starts counting later, once that request has
arrived. So as long as this machine's clock keeps running, the client considers the lease lost before the server can
expire it.

A holder can still act after its lease has expired, in two cases. Its process can be paused right after it has checked
the lease. Or all of the machine's clocks can stop, as in a paused virtual machine, so that the client does not see that
time has passed. Resources outside the store must therefore be protected with a fencing token.

A lock, a leadership or a membership is a key on a lease, and someone may delete that key while the lease lives on. The
key is therefore read with each renewal. Watching the key would not be enough. If the client's node has stopped applying
writes, renewals still succeed, because the node forwards them to the leader. But a watch on that node would never
report the deletion.
"""

import asyncio
import logging
import math
import os
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from typing import Any, Final, TypeVar
from weakref import WeakSet

from kvclient._connection.calls import Call, new_lease_id, range_, revoke_call, time_to_live_call
from kvclient._connection.context import RevisionRead
from kvclient._connection.manager import INTERRUPTED_WAIT_S, ConnectionManager
from kvclient._connection.retry import Failure, more_informative_failure
from kvclient.api._many_leases import SharedRequests
from kvclient.api.cancel_scope import CancelScope
from kvclient.api.renewal import Renewer, renew_once
from kvclient.errors import (
    ClientClosed,
    ClusterBehind,
    ClusterChanged,
    ClusterChangedLeaseLost,
    Code,
    DeadlineExceeded,
    KvError,
    LeaseLost,
    PermissionDenied,
    Unavailable,
    UnknownOutcome,
)
from kvclient.model.arguments import TIMEOUT_MAX_S
from kvclient.model.keys import single_key, to_printable
from kvclient.shared.background_log import background_log
from kvclient.shared.backoff import (
    BACKGROUND_PATIENCE_S,
    BACKOFF_INITIAL_S,
    CALLER_PATIENCE_S,
)
from kvclient.shared.clock import remaining_s, since_boot

logger = logging.getLogger(__name__)

RENEWALS_PER_TTL: Final = 3  # renewing after a third of the TTL leaves two thirds for retries
# The longest sleep between two readings of `clock`. asyncio's timers stop while the machine is suspended, so one long
# sleep could end long after the lease has expired.
CLOCK_CHECK_S: Final = 1.0

T = TypeVar("T")

# A lease can expire while this machine is suspended, so `clock` must include the time spent in suspension.
clock: Callable[[], float] = since_boot


class LeaseDeadline:
    """The earliest time at which a lease can expire, and the time at which to renew it."""

    def __init__(self) -> None:
        self.expires_at = 0.0
        self.renew_at = 0.0

    def reset(self, ttl_s: float, *, requested_at: float) -> None:
        """Restart the TTL from the time the request was sent. A TTL of 0 means that the lease no longer exists."""
        self.expires_at = requested_at + ttl_s
        self.renew_at = requested_at + ttl_s / RENEWALS_PER_TTL


class KeepAlive:
    """Grants one lease, renews it in the background, and detects when the lease or `key` is lost.

    An instance belongs to one event loop.

    Args:
        grants_once: Whether to grant the lease in a session. A lease with a `key` can do without one: if a late copy of
            its grant undoes a revocation, the missing key still shows the loss.
    """

    def __init__(
        self, connections: ConnectionManager, *, ttl_s: int, lease_id: int = 0, grants_once: bool = False
    ) -> None:
        self._grants_once = grants_once
        self.lease_id = lease_id or new_lease_id()
        self.cluster_id = 0  # the cluster that granted the lease
        self.ttl_s = ttl_s
        self.stopped = asyncio.Event()  # set once the lease is released or lost
        # What the application holds through this lease, such as "the lock jobs". The text is used in the warning that
        # is logged if the lease is lost. If the text is empty, no warning is logged, because the owner of this object
        # reports the loss itself.
        self.subject = ""

        self.key: bytes | None = None  # the key that must stay attached to the lease; set by `follow`
        self._create_revision = 0  # the create revision that `key` must have, or 0 for any
        self._renewer = Renewer(connections, self.lease_id)
        self._shared: SharedRequests  # set when the renewals start
        self._key_check: asyncio.Task[None] | None = None
        self._scopes: WeakSet[CancelScope] = WeakSet()  # the blocks to cancel if the lease is lost

        self._was_released = False
        # True once the client knows that `key` was deleted or replaced, or that the cluster was replaced. `recover`
        # then does not bring the lease back.
        self._was_given_up = False
        self._is_in_doubt = False  # whether an unfinished `start` may have granted the lease
        self._unrenewed = Failure(Code.NOT_FOUND, "not renewed within the TTL", connections.context.endpoints[0])
        # The reason to report if the lease is lost. When a renewal fails, its failure becomes the reason.
        self._failure = self._unrenewed

        self._connections = connections
        self._deadline = LeaseDeadline()
        self._revocation: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None  # runs `_renew_loop`
        self._pid = os.getpid()
        self._revocation_wait_deadline = math.inf  # set by `limit_revocation_wait`

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child of the lease's owner. Only the owner renews and revokes the lease."""
        return self._pid != os.getpid()

    @property
    def is_held(self) -> bool:
        """Whether this process still holds the lease, judging by `clock` and the latest renewal. Thread-safe."""
        return not self.stopped.is_set() and not self.is_inherited and clock() < self._deadline.expires_at

    @property
    def held_until(self) -> float:
        """The time on `clock` at which `is_held` becomes false unless a renewal succeeds. Thread-safe.

        The value is 0 if `is_held` is already false.
        """
        return self._deadline.expires_at if self.is_held else 0.0

    @property
    def is_lost(self) -> bool:
        """Whether the lease ended without being released."""
        return not (self._was_released or self.is_held or self.is_inherited)

    @property
    def loss_reason(self) -> str:
        """The reason why the lease counts as lost. The lease may still exist on the server."""
        return self._failure.message

    @property
    def renewal_failure(self) -> Failure | None:
        """Why the current renewal has not succeeded yet, or None if no attempt has failed. Thread-safe."""
        return self._renewer.failure

    def lease_lost_error(self) -> LeaseLost:
        """Return an exception that explains why the lease was lost."""
        failure = self._failure
        message = f"lease {self.lease_id:x} (TTL {self.ttl_s} s) was lost: {failure.message}"
        # The failure contains a new cluster id if the cluster was replaced, for example by restoring a backup.
        error_type = ClusterChangedLeaseLost if failure.new_cluster_id else LeaseLost
        return error_type(code=failure.code, message=message, endpoint=failure.endpoint)

    # Starting

    async def start(self, timeout_s: float, grant: Call[Any] | None = None) -> Any:
        """Grant the lease and start renewing it.

        Args:
            grant: An idempotent call that grants the lease, to send instead of a plain LeaseGrant.

        Returns:
            The result of `grant`, or None if it was not given.
        """
        deadline = clock() + timeout_s
        while True:
            result = await self._grant(grant, deadline)
            has_half_ttl_left = clock() < self._deadline.expires_at - self.ttl_s / 2
            # If half of the TTL is left, there is time for the first renewal, even if that is as slow as the grant was.
            # If less is left, renew the lease now, before anyone relies on it.
            if has_half_ttl_left:
                break
            await self._confirm(deadline)
            if self.is_held:
                break

        self.cluster_id = self._connections.context.cluster.id
        self._is_in_doubt = False
        self._start_renewing()
        return result

    async def recover(self) -> "KeepAlive | None":
        """Wait until the cluster answers, and find out whether this lease, which counts as lost, still exists.

        Return a new `KeepAlive` for the lease if it exists, and otherwise None. After an outage, the lease usually does
        still exist: the client counts time without a leader against the TTL, but the cluster does not.

        If the client already knows that `key` was deleted or replaced, or that the cluster was replaced, return None at
        once.

        Raises:
            KvError: If the cluster rejects a renewal, was replaced, or becomes unavailable again.
        """
        if self._was_given_up or self._task is None:
            return None
        with closing(self._renewer):
            ttl_s = await self._renewer.renew(TIMEOUT_MAX_S, cluster_id=self.cluster_id, patience_s=self._patience_s)
        if not ttl_s:
            return None

        successor = KeepAlive(self._connections, ttl_s=self.ttl_s, lease_id=self.lease_id)
        successor.cluster_id = self.cluster_id
        # The renewal above may have been sent long ago, so renew again to get a fresh deadline.
        await successor._confirm(clock() + self.ttl_s)
        successor._start_renewing()
        return successor

    async def _grant(self, grant: Call[Any] | None, deadline: float) -> Any:
        """Grant the lease once, and start counting its TTL. `start` describes `grant` and the result."""
        requested_at = clock()
        left_s = remaining_s(deadline, requested_at)
        result = None
        was_in_doubt = self._is_in_doubt
        self._is_in_doubt = True
        try:
            if grant is None:
                connections = self._connections
                send = connections.grant_lease_once if self._grants_once else connections.grant_lease
                self.ttl_s = await send(self.lease_id, self.ttl_s, left_s)
            else:
                result = await self._connections.run(grant, left_s, is_idempotent=True)
        except Unavailable:  # this error means that the grant was certainly not applied
            self._is_in_doubt = was_in_doubt
            raise
        self._deadline.reset(self.ttl_s, requested_at=requested_at)
        return result

    async def _confirm(self, deadline: float) -> None:
        """Renew the lease once, so that its deadline is fresh before anyone relies on the lease."""
        requested_at = clock()
        left_s = remaining_s(deadline, requested_at)
        ttl_s = await renew_once(self._connections, self.lease_id, left_s, cluster_id=self.cluster_id)
        self._deadline.reset(ttl_s, requested_at=requested_at)

    def _start_renewing(self) -> None:
        self._task = self._connections.spawn(self._renew_loop())
        self._shared = SharedRequests.join(self._connections)
        self._task.add_done_callback(self._on_renewal_ended)  # runs even if the task is cancelled before it starts
        self._connections.context.cluster.id_change_listeners.add(self._on_cluster_changed)

    # The key

    def follow(self, key: bytes, *, create_revision: int = 0) -> None:
        """Count the lease as lost once `key` is no longer attached to it.

        Args:
            create_revision: If not 0, the lease is also lost once the key has a different create revision.
        """
        self.key = key
        self._create_revision = create_revision

    async def _check_key(self, key: bytes) -> None:
        """Read `key`, and give up the lease if the key was deleted or replaced."""
        with suppress(KvError, asyncio.CancelledError):  # the key is checked again with the next renewal
            try:
                is_attached = await self._read_key(key)
            except PermissionDenied:
                is_attached = await self._is_key_listed(key)
            if not is_attached:
                self.lose_key()

    async def _read_key(self, key: bytes) -> bool:
        """Return whether `key` is still the key that was created on this lease."""
        requested_at = clock()
        result = await self._shared.read(key, self.ttl_s, cluster_id=self.cluster_id)
        if result is None:
            result = await self._connections.run_unary(
                range_(single_key(key)), self.ttl_s, cluster_id=self.cluster_id, patience_s=BACKGROUND_PATIENCE_S
            )
        self._connections.context.latest_key_check = RevisionRead(result.revision, requested_at)

        kv = next(iter(result), None)
        return kv is not None and kv.lease == self.lease_id and self._create_revision in (0, kv.create_revision)

    async def _is_key_listed(self, key: bytes) -> bool:
        """Return whether the lease lists `key`, for a user who may not read that key.

        The server denies the list for as long as it contains an unreadable key, and answers once that key is gone.
        """
        call = time_to_live_call(self.lease_id, keys=True)
        lease = await self._connections.run_unary(
            call, self.ttl_s, cluster_id=self.cluster_id, patience_s=BACKGROUND_PATIENCE_S
        )
        return lease is not None and key in lease.keys

    def lose_key(self) -> None:
        """Give up the lease because its key is gone. The lease is no longer renewed, and `stop` revokes it."""
        assert self.key is not None, "only a key that is followed can be lost"
        if not self.stopped.is_set():
            message = f"expired or revoked, or its key {to_printable(self.key)} was deleted or replaced"
            self._give_up(Failure(Code.NOT_FOUND, message, self._failure.endpoint))

    # Stopping

    async def stop(self, timeout_s: float) -> None:
        """Revoke the lease, which deletes its keys. If that fails, the lease expires by itself.

        Cancelling the caller does not interrupt the revocation. A second call waits for the same revocation.
        """
        if self.is_inherited:
            return
        if self.is_held or self._is_in_doubt:
            self._was_released = True
        if self.is_lost:  # if the process was paused, the renewal task may not have noticed the loss yet
            self._mark_lost()

        may_exist = clock() < self._deadline.expires_at or self._is_in_doubt
        if may_exist and self._revocation is None:
            with suppress(ClientClosed):
                self._revocation = self._connections.spawn(self._revoke(timeout_s))
        self.stopped.set()
        if self._task is not None:
            self._task.cancel()

        if self._revocation is not None:
            wait_s = min(timeout_s, self._revocation_wait_deadline - clock())
            await asyncio.wait([self._revocation], timeout=wait_s)

    def limit_revocation_wait(self, exc_type: type[BaseException] | None, *, deadline: float = math.inf) -> None:
        """Limit how long `stop` waits for the revocation.

        `stop` waits until `deadline` at the latest. If `exc_type` is an interrupt, such as `KeyboardInterrupt` or a
        cancellation, it also waits no longer than `INTERRUPTED_WAIT_S` from now.
        """
        is_interrupt = exc_type is not None and not issubclass(exc_type, Exception)
        if is_interrupt:
            deadline = min(deadline, clock() + INTERRUPTED_WAIT_S)
        self._revocation_wait_deadline = deadline

    def revoke_before_close(self, deadline: float) -> None:
        """Keep the client's `close` from cancelling the revocation before `deadline`."""
        if self._revocation is not None:
            self._connections.finish_before_close(self._revocation, deadline - clock())

    async def _revoke(self, timeout_s: float) -> None:
        """Revoke the lease, retrying for up to one TTL.

        If a lock is released during an outage, the retries free it as soon as the outage is over. Otherwise the lock's
        waiters would have to wait until the lease expired.
        """
        deadline = clock() + self.ttl_s
        # No exception may escape. The task would store it, and its traceback would keep the connections from being
        # garbage-collected.
        with suppress(KvError, asyncio.CancelledError):
            while clock() < deadline:
                with suppress(Unavailable, DeadlineExceeded, UnknownOutcome):
                    await self._connections.run(revoke_call(self.lease_id), timeout_s, is_idempotent=True)
                    return
                await asyncio.sleep(BACKOFF_INITIAL_S)

    # Interrupting the holder

    def enter_scope(self) -> CancelScope:
        """Return a new scope, which cancels the current task if the lease is lost before the scope's `exit`."""
        scope = CancelScope()
        if self.is_lost:
            scope.cancel()
        else:
            self._scopes.add(scope)
        return scope

    async def run_while_held(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await `coroutine`. If the lease is lost, cancel the coroutine and raise `LeaseLost`."""
        scope = self.enter_scope()
        try:
            result = await coroutine
        except BaseException as error:
            was_interrupted = await scope.exit(type(error))
            if was_interrupted or isinstance(error, ClusterChanged):
                raise self.lease_lost_error() from None
            raise
        await scope.exit(None)
        if self.is_lost:
            raise self.lease_lost_error()
        return result

    # Renewing

    @property
    def _patience_s(self) -> float:
        """The longest pause between attempts to renew, chosen so that trying every endpoint takes at most half the TTL.

        This lets the lease survive an outage in which the cluster has no leader. The lease is renewed after each third
        of its TTL, so about two thirds or more are left when the outage begins. The cluster does not count the time
        without a leader, so as much is left when the outage ends. That is enough time to find a working endpoint.
        """
        pauses = max(len(self._connections.context.endpoints), RENEWALS_PER_TTL)
        return min(BACKGROUND_PATIENCE_S, self.ttl_s / 2 / pauses)

    async def _renew_loop(self) -> None:
        # No exception may escape, because its traceback would keep the connections from being garbage-collected.
        with suppress(asyncio.CancelledError, ClientClosed):
            while self.is_held:
                wait_s = self._deadline.renew_at - clock()
                if wait_s > 0:
                    await asyncio.sleep(min(CLOCK_CHECK_S, wait_s))
                    continue
                # Check that the lease's key has not been deleted or replaced. The check runs in a separate task, so
                # that the renewal does not wait for it. A long command or a slow disk on the node can delay a read
                # beyond the TTL.
                if self.key is not None and not self._connections.is_running(self._key_check):
                    self._key_check = self._connections.spawn(self._check_key(self.key))
                await self._renew()

    async def _renew(self) -> None:
        requested_at = clock()
        try:
            ttl_s = await self._send_renewal()
        except ClusterBehind as error:
            self._deadline.reset(0, requested_at=requested_at)
            self._failure = Failure(error.code, error.message, error.endpoint)
        except ClusterChanged:
            self._deadline.reset(0, requested_at=requested_at)  # `_on_cluster_changed` has recorded the reason
        except KvError as error:  # the server rejected the renewal, or the TTL is about to run out
            failure = Failure(error.code, f"keep-alive failed: {error.message}", error.endpoint)
            # The last renewal has so little time that it may time out. That must not hide why the earlier ones failed.
            earlier = None if self._failure is self._unrenewed else self._failure
            self._failure = more_informative_failure(earlier, failure)
            left_s = self._deadline.expires_at - clock()
            await asyncio.sleep(min(CALLER_PATIENCE_S, left_s))
        else:
            # If the answer came too late, a caller may already have seen the lease as lost. Do not make it count as
            # held again.
            if self.is_held:
                self._deadline.reset(ttl_s, requested_at=requested_at)
                self._failure = self._unrenewed
            if not ttl_s:
                self._failure = Failure(Code.NOT_FOUND, "expired or revoked on the server", self._failure.endpoint)

    async def _send_renewal(self) -> int:
        """Renew the lease together with the client's other leases, or else alone. Return its TTL in seconds, or 0."""
        left_s = remaining_s(self._deadline.expires_at, clock())
        ttl_s = await self._shared.renew(self.lease_id, left_s, cluster_id=self.cluster_id)
        if ttl_s is not None:
            self._renewer.on_renewed_elsewhere()
            return ttl_s
        left_s = remaining_s(self._deadline.expires_at, clock())
        return await self._renewer.renew(left_s, cluster_id=self.cluster_id, patience_s=self._patience_s)

    # Losing the lease

    def _on_renewal_ended(self, _task: object) -> None:
        self._connections.context.cluster.id_change_listeners.discard(self._on_cluster_changed)
        self._renewer.close()
        self._shared.leave()
        if self._key_check is not None:
            self._key_check.cancel()
        self._mark_lost()

    def _on_cluster_changed(self, failure: Failure) -> None:
        """Give up the lease: the cluster was replaced or restored, so the data that the lease guarded may be lost."""
        # The new cluster did not grant this lease, so keep `stop` from trying to revoke it.
        self._deadline.reset(0, requested_at=clock())
        self._give_up(failure)

    def _give_up(self, failure: Failure) -> None:
        """Stop renewing and count the lease as lost for good, so that `recover` does not bring it back."""
        assert self._task is not None, "a loss is detected only after the task has started"
        self._failure = failure
        self._was_given_up = True
        self._task.cancel()
        self._mark_lost()

    def _mark_lost(self) -> None:
        """Set `stopped`, cancel the `async with` blocks that depend on the lease, and log a warning.

        The warning is for users of the blocking client, whose code cannot be cancelled and keeps running without the
        lease.
        """
        if not self.stopped.is_set() and not self.is_inherited:
            is_unintended = self._was_given_up or self.is_lost  # false if the client or its loop is just closing
            self.stopped.set()
            for scope in self._scopes:
                scope.cancel()
            if self.subject and is_unintended:
                background_log.warn(logger, "no longer holding %s: %s", self.subject, str(self.lease_lost_error()))
