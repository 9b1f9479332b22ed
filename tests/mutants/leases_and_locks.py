"""Deliberate bugs in client leases (expiry, renewal, revocation) and locks.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A waiter's *predecessor* is the key just ahead of it in the lock's queue. Locks share their code with etcd's Election
service, so `leader_key` is the waiter's own key, and `rev` is that key's create revision.
"""

from typing import Final

from kvstore.api.concurrency import WaitQueues
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.replica.leases import LeaseManager, LeaseRequests
from kvstore.state.apply import Executor
from kvstore.state.mvcc.key_index import KeyIndex
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    # Expiry
    Mutant("expires all leases on election", Edit(LeaseTimers.on_elected, "lease_id: now + ttl_s", "lease_id: now")),
    Mutant(
        "ignores clock drift in lease expiry",
        Edit(LeaseTimers._due_at, " + self._drift_margin_s(self._ttls[lease_id])", ""),
        test="tests/replica/test_lease_expiry.py::test_expiry_allows_for_clock_drift",
    ),
    Mutant(
        "renews a lease whose expiry is proposed",
        Edit(LeaseTimers.has_no_expiry_in_flight, " and lease_id not in self._expiring", ""),
        test="tests/replica/test_lease_expiry.py::test_lease_is_not_renewable_while_expiry_is_in_flight",
    ),
    Mutant(
        "expires a renewed lease at its old deadline",
        Edit(LeaseTimers.take_due_expiry, "if due_at > now:", "if False:"),
    ),
    Mutant(
        "stops expiring leases after the first batch",
        Edit(LeaseTimers.on_applied, "self._expiring.pop(lease_id, None)", "pass"),
        test="tests/replica/test_lease_expiry.py::test_lease_expires_exactly_at_ttl",
    ),
    # Renewals
    Mutant(
        # The leader confirms its leadership for a renewal as it does for a linearizable read.
        "renews a lease without confirming leadership",
        Edit(
            LeaseManager.receive,
            "self._awaiting_read[self._reads.add()] = pending",
            "self._confirmed.append(pending)",
        ),
    ),
    Mutant(
        "carries pending renewals into the next ballot",
        Edit(LeaseManager.on_leadership_changed, "self._reads.cancel(read_id)", "pass"),
        Edit(LeaseManager.on_leadership_changed, "self._reply(pending, {})", "pass"),
        Edit(LeaseManager.on_leadership_changed, "self._awaiting_read, self._confirmed = {}, []", "pass"),
    ),
    Mutant(
        "acknowledges a renewal without extending the lease",
        Edit(LeaseTimers.renew, "self._deadlines[lease_id] = now + ttl_s", "pass"),
    ),
    Mutant(
        "does not retry renewals",
        Edit(LeaseRequests._requeue, "queued.setdefault(lease_id, []).extend(request_ids)", "pass"),
    ),
    # Attached keys
    Mutant(
        "deletes each key of a lease in a separate revision",
        Edit(
            Executor._revoke,
            "yield from keyspace.delete(keys)",
            "for key in keys: yield from keyspace.delete([key]); keyspace.end_write_txn()",
        ),
    ),
    Mutant(
        "keeps the keys of a revoked lease", Edit(Executor._revoke, "in keyspace.lease_key_pages(lease_id):", "in ():")
    ),
    Mutant(
        # `_ZERO` is the encoded lease id of a key that has no lease.
        "leaves an overwritten key attached to its old lease",
        Edit(KeyIndex._change_lease, "if old != _ZERO:", "if False:"),
    ),
    # Locks
    Mutant(
        "acquires a lock without checking for earlier waiters",
        Edit(WaitQueues._find_predecessor, "older[0].key if older else None", "None"),
    ),
    Mutant(
        "overlooks the immediate predecessor in a lock queue",
        Edit(WaitQueues._find_predecessor, "entry.rev - 1", "entry.rev - 2"),
    ),
    Mutant(
        "acquires a lock as soon as one predecessor leaves",
        Edit(
            WaitQueues._wait,
            "after=header.revision, context=context)",
            "after=header.revision, context=context)\n            return entry.leader_key, header",
        ),
    ),
    Mutant(
        "creates a lock key without its lease", Edit(WaitQueues._enqueue, "value=value, lease=lease", "value=value")
    ),
    Mutant(
        # A call is abandoned when its client stops waiting. Version 1 means that its put created the key.
        "deletes a lock key that the abandoned call did not create",
        Edit(WaitQueues._undo_enqueue, "entry.version == 1", "True"),
        test="tests/api/test_concurrency.py::test_late_put_of_an_abandoned_call_does_not_release_the_lock_of_its_retry",
    ),
    Mutant(
        "keeps the key of a lock call that was cancelled while enqueuing",
        Edit(WaitQueues._undo_enqueue, "await self._dequeue(entry)", "pass"),
        test="tests/api/test_concurrency.py::test_call_abandoned_while_enqueuing_leaves_no_key",
    ),
)
