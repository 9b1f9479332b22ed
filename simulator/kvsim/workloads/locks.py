"""The lease and lock workload.

Each `LeaseHolder` runs two clients. The *owner* grants a lease, attaches keys to it, competes for the lock, and then
revokes or abandons the lease. The *renewer* sends keep-alives, and times some of them to arrive just as the lease
expires.

If a request to revoke or unlock has an unknown outcome, it may still take effect later. After such a request, the
holder switches to new lease ids, so that the late request cannot affect the holder's next lease or lock.
"""

from collections.abc import Callable
from typing import Final

from kvproto.etcd.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    TxnRequest,
    TxnResponse,
)

from kvsim.checkers.leases import LockChecker
from kvsim.engine.scheduler import Scheduler
from kvsim.events import LOCK_NAME, Attempt
from kvsim.linearizability.history import Unknown
from kvsim.linearizability.model import Put
from kvsim.workloads.clients import KEY_PREFIX, Client, Script, Sleep
from kvstore.state.leases import lifetime_ms

LEASE_TTL_S: Final = 2
"""The TTL of every lease in this workload. It is the shortest TTL that the store allows."""
_MEAN_PAUSE_S: Final = LEASE_TTL_S / 4
_LEASE_IDS: Final = 3
"""The number of different lease ids from which a holder picks. The number is small, so ids are often reused."""


class LeaseHolder:
    """A simulated application that uses leases and the lock.

    Args:
        holder_id: A number that makes this holder's client names, keys and lease ids unique.
        keys: Number of keys to choose from.
        timeout_s: Time limit of a request.
    """

    def __init__(
        self,
        holder_id: int,
        *,
        add_client: Callable[[str], Client],
        checker: LockChecker,
        scheduler: Scheduler,
        keys: int,
        timeout_s: float,
    ) -> None:
        self._holder_id = holder_id
        self._owner = add_client(f"holder{holder_id}")
        self._renewer = add_client(f"keeper{holder_id}")
        self.clients = self._owner, self._renewer
        self._lock_checker = checker
        self._scheduler = scheduler
        self._rng = self._owner.rng
        self._keys = keys
        self._timeout_s = timeout_s
        self._first_lease_id = 1000 * holder_id  # Each holder has its own range of lease ids.
        self._lease = 0
        """The id of the current lease, or 0 while the holder has no lease."""
        self._renewed_at = 0.0
        """The send time of the latest successful grant or renewal."""
        self._values_written = 0

    def run(self) -> None:
        """Start both clients."""
        self._owner.run(self._use_leases())
        self._renewer.run(self._keep_alive())

    def _use_leases(self) -> Script:
        """Repeatedly grant a lease, use it a few times, and then revoke it or let it expire.

        This is the script of the client `_owner`. The holder's other client, `_renewer`, renews the lease.
        """
        while True:
            yield Sleep(self._rng.expovariate(1 / _MEAN_PAUSE_S))
            if self._owner.stopping:
                return

            request = LeaseGrantRequest(ID=self._first_lease_id + self._rng.randrange(_LEASE_IDS), TTL=LEASE_TTL_S)
            put = {"key": b"ttl/%d" % request.ID, "lease": request.ID}
            # If the lease id is odd, grant the lease and put a key in one transaction, as kvclient does for a key with
            # a TTL.
            txn = TxnRequest(success=[{"request_lease_grant": request}, {"request_put": put}])
            requested_at = self._scheduler.now
            reply = yield Attempt(self._owner.any_node(), txn if request.ID % 2 else request, self._timeout_s)
            if not isinstance(reply, LeaseGrantResponse | TxnResponse):
                continue
            self._lease = request.ID
            self._renewed_at = requested_at

            for _ in range(self._rng.randint(1, 5)):
                if self._lease:
                    script = self._hold_lock() if self._rng.random() < 0.5 else self._put()
                    yield from script
                yield Sleep(self._rng.expovariate(1 / _MEAN_PAUSE_S))
                if self._owner.stopping:
                    return

            lease, self._lease = self._lease, 0
            self._lock_checker.on_release(self._owner.name)
            if lease and self._rng.random() < 0.3:
                reply = yield Attempt(self._owner.any_node(), LeaseRevokeRequest(ID=lease), self._timeout_s)
                if isinstance(reply, Unknown):
                    self._switch_lease_ids()

    def _hold_lock(self) -> Script:
        """Try to acquire the lock, hold it for a while, and then usually unlock it.

        Sometimes the lock is not unlocked, and so stays held until the lease ends.
        """
        request = LockRequest(name=LOCK_NAME, lease=self._lease)
        response = yield Attempt(self._owner.any_node(), request, LEASE_TTL_S)
        if not isinstance(response, LockResponse):
            return
        # `until` is the earliest time at which the lease can expire. The checker counts this client as the lock's
        # holder until that time, or until the client releases the lock.
        self._lock_checker.on_acquire(
            self._owner.name, response, now=self._scheduler.now, until=self._renewed_at + LEASE_TTL_S
        )
        yield Sleep(self._rng.expovariate(1 / _MEAN_PAUSE_S))
        if self._rng.random() < 0.7:
            self._lock_checker.on_release(self._owner.name)
            reply = yield Attempt(self._owner.any_node(), UnlockRequest(key=response.key), self._timeout_s)
            if isinstance(reply, Unknown):
                self._lease = 0
                self._switch_lease_ids()

    def _switch_lease_ids(self) -> None:
        self._first_lease_id += _LEASE_IDS

    def _put(self) -> Script:
        """Put a key that is attached to the current lease. The key is either private to this holder or shared."""
        key = b"%d" % self._rng.randrange(self._keys)
        if self._rng.random() < 0.7:
            key += b"/of%d" % self._holder_id
        self._values_written += 1
        action = Put(KEY_PREFIX + key, f"{self._owner.name}.{self._values_written}".encode(), self._lease)
        yield from self._owner.send_and_record(Attempt(self._owner.any_node(), action, self._timeout_s))

    def _keep_alive(self) -> Script:
        """Run the renewer: keep renewing the current lease, and forget the lease once a reply says that it is gone."""
        while True:
            yield Sleep(self._next_renewal_delay_s())
            if self._renewer.stopping:
                return
            if not self._lease:
                continue
            lease = self._lease
            requested_at = self._scheduler.now
            reply = yield Attempt(self._renewer.any_node(), LeaseKeepAliveRequest(ID=lease), self._timeout_s)
            if not isinstance(reply, LeaseKeepAliveResponse) or lease != self._lease:
                continue
            if reply.TTL:
                self._renewed_at = requested_at
                self._lock_checker.on_renew(self._owner.name, now=self._scheduler.now, until=requested_at + LEASE_TTL_S)
            else:
                self._lease = 0

    def _next_renewal_delay_s(self) -> float:
        """Draw the time until the next renewal. About half of the renewals are timed to coincide with the expiry."""
        rng = self._renewer.rng
        now = self._scheduler.now
        near_expiry = self._renewed_at + lifetime_ms(LEASE_TTL_S) / 1000 + rng.uniform(-0.005, 0.01)
        if self._lease and near_expiry > now and rng.random() < 0.5:
            return near_expiry - now
        return rng.uniform(0.1, 0.6) * LEASE_TTL_S
