"""Mistakes about clients' leases and locks: when a lease ends and by whose word, what goes with it, whose a lock is."""

from typing import Final

from kvstore.api.concurrency import WaitQueues
from kvstore.replica.lease_expiry import LeaseTimers
from kvstore.replica.leases import LeaseManager, LeaseRequests, LeaseResponder
from kvstore.state.apply import Executor
from kvstore.state.leases import LeaseTable as LeasesOfTheState
from tests.mutants.mutant import Edit, Mutant

__all__ = ["HOLDERS"]

_TIMES: Final = (
    Mutant(
        "gives leases no time when it is elected",
        Edit(LeaseTimers.on_elected, "lease_id: now + ttl_s", "lease_id: now"),
    ),
    Mutant(
        "ends a lease without regard to clocks that drift apart",
        Edit(LeaseTimers._due_at, " + self._spare_s(self._ttls[lease_id])", ""),
        test="tests/replica/leases/test_timers.py::test_a_lease_lasts_longer_by_as_much_as_two_clocks_may_drift_apart",
    ),
    Mutant(
        "renews a lease whose end is on its way",
        Edit(LeaseTimers.is_stable, " and lease_id not in self._expiring", ""),
        test="tests/replica/leases/test_timers.py::test_no_lease_is_answered_for_while_its_end_is_on_its_way",
    ),
    Mutant(
        "ends a lease at the time that its renewal had moved",
        Edit(LeaseTimers.take_due, "if due_at > now:", "if False:"),
    ),
    Mutant(
        "ends no further leases once some have ended",
        Edit(LeaseTimers.on_applied, "self._expiring.pop(lease_id, None)", "pass"),
        test="tests/replica/leases/test_timers.py::test_a_lease_ends_after_its_ttl_and_not_before",
    ),
)

_RENEWALS: Final = (
    Mutant(
        "renews a lease without asking whether it still leads",
        Edit(
            LeaseResponder.add,
            "self._reading[self._reads.add()] = opened",
            "self._open.append(opened)",
        ),
    ),
    Mutant(
        "answers a renewal that it took over into its next ballot",
        Edit(
            LeaseManager.on_leadership_changed,
            "for asker, refusal in self._answers.refuse():",
            "for asker, refusal in ():",
        ),
    ),
    Mutant(
        "says that it renewed and did not",
        Edit(LeaseTimers.renew, "self._deadlines[lease_id] = now + ttl_s", "pass"),
    ),
    Mutant(
        "forgets renewals that nobody answered",
        Edit(LeaseRequests._requeue, "waiting.setdefault(lease_id, []).extend(tickets)", "pass"),
    ),
)

_ENDS: Final = (
    Mutant(
        "deletes the keys of a lease in a revision each",
        Edit(
            Executor._revoke,
            "revisions.delete(key, head)",
            "revisions.delete(key, head)\n        revisions.end_write()",
        ),
    ),
    Mutant(
        "keeps the keys of a lease that is revoked",
        Edit(Executor._revoke, "in revisions.heads_of_lease(lease_id):", "in ():"),
    ),
    Mutant(
        "leaves a key with the lease of its first put",
        Edit(LeasesOfTheState.move_key, "if old:", "if False:"),
    ),
)

_LOCKS: Final = (
    Mutant(
        "takes a lock without a look at who was there before",
        Edit(WaitQueues._find_predecessor, "older[0].key if older else None", "None"),
    ),
    Mutant(
        "overlooks who stands right before it in the line",
        Edit(WaitQueues._find_predecessor, "place.rev - 1", "place.rev - 2"),
    ),
    Mutant(
        "takes a lock when somebody has gone, without another look",
        Edit(
            WaitQueues._wait,
            "after=header.revision, context=context)",
            "after=header.revision, context=context)\n            return place.key, header",
        ),
    ),
    Mutant(
        "stands in the line of a lock without its lease",
        Edit(WaitQueues._enqueue, "value=value, lease=lease", "value=value"),
    ),
    Mutant(
        "deletes a lock key that the abandoned call did not create",
        Edit(WaitQueues._undo_enqueue, "place.version == 1", "True"),
        test="tests/api/test_waiting_line.py::test_late_put_of_an_abandoned_call_does_not_release_the_lock_of_its_retry",
    ),
    Mutant(
        "keeps the key of a lock call that was cancelled while enqueuing",
        Edit(WaitQueues._undo_enqueue, "await self._leave(place)", "pass"),
        test="tests/api/test_waiting_line.py::test_call_abandoned_while_enqueuing_leaves_no_key",
    ),
)

HOLDERS: Final[tuple[Mutant, ...]] = _TIMES + _RENEWALS + _ENDS + _LOCKS
