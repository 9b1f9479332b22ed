"""Deliberate bugs in client leases (expiry, renewal, revocation) and locks.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A waiter's *predecessor* is the key just ahead of it in the lock's queue. Locks share their code with etcd's Election
service, so `leader_key` is the waiter's own key, and `rev` is that key's create revision.
"""

from typing import Final

from kvstore.api import concurrency
from kvstore.api.concurrency import WaitQueues
from kvstore.api.frontend import Frontend
from kvstore.api.lease import _RenewalStream
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_index import PendingReads
from kvstore.replica.replica import Replica
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.requests.delegation import Delegation
from kvstore.replica.requests.leases import LeaseManager, Renewals
from kvstore.replica.requests.stopwatch import Stopwatch
from kvstore.replica.storage.compaction import CounterSampler
from kvstore.state import leases
from kvstore.state.apply import Executor
from kvstore.state.leases import LeaseClock, LeaseTable
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.operations import increment
from kvstore.state.operations.lease_grant import LeaseGrantRules
from kvstore.state.transactions.write_set import WriteSet
from tests.mutants.mutant import Edit, Mutant

_TESTS: Final = "tests/replica/requests/test_leases.py"
_SIMULATED: Final = "tests/sim/test_leases_and_locks.py"
_MANY_ELECTIONS: Final = f"{_SIMULATED}::test_lease_of_a_dead_holder_gains_at_most_one_lifetime_from_many_elections"
_DELEGATION: Final = "tests/replica/requests/test_delegation.py"
_MANAGER: Final = "tests/replica/requests/test_lease_manager.py"
_SUSPEND: Final = "tests/server/test_suspend.py::test_only_a_suspend_of_a_sole_local_node_ends_leases"
_DOWNTIME: Final = "tests/sim/test_downtime.py"


def _answer_from_own_state(condition: str) -> Edit:
    """Return an edit by which a node passes renewals on as usual, but if `condition` holds also answers them itself."""
    loop = "for message in self.renewals.take_messages(now):"
    received = "_ReceivedRenewal(self._config.acceptor_id, message.message_id, message.lease_ids)"
    return Edit(
        LeaseManager.dispatch, loop, f"{loop}\n        if {condition}: self._reply([{received}], is_applied=False)"
    )


MUTANTS: Final = (
    # Grants in a transaction
    Mutant(
        "attaches a key to a lease that its transaction has only planned",
        Edit(WriteSet.execute, "while self.leases:", "while False:"),
        test="tests/sim/test_leases_and_locks.py::test_lease_that_a_transaction_grants_expires_with_its_key",
    ),
    Mutant(
        "lets a transaction grant one lease twice",
        Edit(LeaseGrantRules.plan, "request.ID in write_set.leases", "False"),
        test="tests/state/test_leases.py::test_rejected_transaction_grants_no_lease",
    ),
    # The lease clock
    Mutant(
        "counts the time of two rival leaders towards leases",
        Edit(LeaseClock.advance, "origin.decided_end >= self.other_ballots_end", "True"),
        test="tests/state/test_leases.py::test_clock_ignores_intervals_that_may_overlap_another_leader",
    ),
    Mutant(
        "counts an interval towards leases twice",
        Edit(Stopwatch.stamp, "self._restart(now)", "self._restart(now - 0.1)"),
    ),
    Mutant(
        "loses the time before a leadership transfer",
        Edit(Stopwatch.on_decided, "self._restart(now)", "pass"),
        test=f"{_TESTS}::test_leadership_transfers_do_not_delay_expiry[3.5]",
    ),
    Mutant(
        "counts an outage towards leases",
        Edit(Stopwatch.elapsed_ms, "_LATE_MAX_MS", "inf"),
        test=f"{_TESTS}::test_renewal_that_arrives_during_a_stall_of_the_leader_counts[1]",
    ),
    Mutant(
        "counts a stall towards leases once for each batch in flight",
        Edit(Stopwatch.stamp, "self._stamped_ms += origin.elapsed_ms", "pass"),
        test="tests/sim/test_slow_disks.py::test_writes_during_a_stall_of_all_disks_cost_no_lease[1.0]",
    ),
    Mutant(
        "does not advance the lease clock on an idle cluster",
        Edit(LeaseManager._next_clock_update_at, "leases.needs_clock_updates", "False"),
        test=f"{_TESTS}::test_lease_and_keys_expire_after_ttl",
    ),
    Mutant(
        "advances the lease clock without leases",
        Edit(LeaseManager._next_clock_update_at, "leases.needs_clock_updates", "True"),
        Edit(LeaseManager.next_proposal_at, "self._store.leases.count", "True"),
        test=f"{_TESTS}::test_revoked_lease_is_neither_renewed_nor_expired",
    ),
    Mutant(
        "stops the lease clock while a sole voter is down",
        Edit(Stopwatch.elapsed_ms, "self.downtime.elapsed_ms()", "0"),
        test=f"{_DOWNTIME}::test_lease_ends_on_time_in_a_series_of_short_runs",
    ),
    Mutant(
        "counts a suspend towards the leases of clients on other machines",
        Edit(ClusterClock.shared_suspend_ms, "self.has_remote_clients", "False"),
        test=f"{_SUSPEND}[1-True-suspend-False]",
    ),
    Mutant(
        "counts a suspend towards the leases of other members' clients",
        Edit(Stopwatch.elapsed_ms, "len(self._paxos.proposal_configuration.members) > 1", "False"),
        test=f"{_SUSPEND}[2-False-suspend-False]",
    ),
    Mutant(
        "counts a suspend again during a later stall",
        Edit(Stopwatch._restart, "self._past_suspended_ms += self._suspend_ms(now)", "pass"),
        test=f"{_SUSPEND}[1-False-suspend-True]",
    ),
    Mutant(
        "measures a sole voter's downtime on the wall clock",
        Edit(ClusterClock.since_ms, "origin.boot_id == self._boot_id", "False"),
        Edit(ClusterClock.since_ms, "min(wall_ms, uptime_ms)", "wall_ms"),
        test=f"{_DOWNTIME}::test_clock_that_is_set_forward_ends_no_lease",
    ),
    Mutant(
        "counts a jump of the clock towards the age of the history",
        Edit(CounterSampler.recall, "min(interval_s, longest_s)", "interval_s"),
        test=f"{_DOWNTIME}::test_start_with_a_wrong_clock_compacts_nothing",
    ),
    Mutant(
        "loses a sole voter's downtime while replaying its log",
        Edit(Stopwatch.on_decided, "item.slot < self.downtime.batches_end", "False"),
        test=f"{_DOWNTIME}::test_lease_ends_on_time_in_a_series_of_short_runs",
    ),
    Mutant(
        "loses most of a long pause between clock updates in an election",
        Edit(
            Stopwatch.elapsed_ms,
            "self._store.leases.clock_update_ms",
            "(self._store.leases.clock_update_ms if self._store.leases.clock.ballot == self._paxos.ballot else 400)",
        ),
        test=f"{_DOWNTIME}::test_long_lease_costs_few_writes_and_ends_on_time",
    ),
    # Expiry
    Mutant(
        "restarts a counter's TTL at each increment",
        Edit(increment.execute_increment, "header is None and ", ""),
        test="tests/state/test_counters.py::test_only_the_increment_that_creates_a_counter_grants_its_lease",
    ),
    Mutant(
        "restarts all leases on election",
        Edit(
            LeaseClock.advance,
            "self.other_ballots_end =",
            "self.now_ms = 0; self.other_ballots_end =",
        ),
        test="tests/sim/test_leases_and_locks.py::test_lease_ends_on_time_although_leaders_keep_crashing[False]",
    ),
    Mutant(
        "adds half a second to all leases at each election",
        Edit(LeaseClock.advance, "self.other_ballots_end =", "self.now_ms -= 500; self.other_ballots_end ="),
        test=f"{_MANY_ELECTIONS}[transfer-0.3]",
    ),
    Mutant(
        "expires leases right after an outage",
        Edit(LeaseManager.on_leadership_changed, "now + _GRACE_S", "now"),
        test=f"{_TESTS}::test_renewing_holder_keeps_the_shortest_lease[isolate_leader]",
    ),
    Mutant(
        "keeps a dead holder's lease while each leader lasts less than its grace period",
        Edit(LeaseManager._next_expiry_at, "min(self._grace_end, overdue_at)", "self._grace_end"),
        test=f"{_MANY_ELECTIONS}[power loss-0.5]",
    ),
    Mutant(
        "ignores clock drift in lease expiry",
        Edit(leases.lifetime_ms, "ttl_s * 1000 // 9", "0"),
        test="tests/sim/test_leases_and_locks.py::test_fast_leader_clock_does_not_expire_lease_early",
    ),
    Mutant(
        "applies an expiry to a lease that was renewed meanwhile",
        Edit(LeaseTable.is_due, " and found.expires_at_ms <= self.clock.now_ms", ""),
        test=f"{_TESTS}::test_stale_expiry_does_not_end_renewed_lease",
    ),
    # Renewals
    Mutant(
        "acknowledges a renewal before it is decided",
        Edit(
            LeaseManager.propose_due,
            "    if command.ByteSize():",
            "    received = self._reply(received, is_applied=False)\n    if command.ByteSize():",
        ),
        test=f"{_TESTS}::test_renewal_is_answered_only_once_it_is_decided",
    ),
    Mutant(
        "answers a renewal on a follower before the leader has it",
        _answer_from_own_state("leader != self._config.acceptor_id"),
        test=f"{_SIMULATED}::test_node_that_is_cut_off_answers_no_renewal[follower]",
    ),
    Mutant(
        "renews a revoked lease on a deposed leader",
        _answer_from_own_state("leader == self._config.acceptor_id"),
        test=f"{_SIMULATED}::test_node_that_has_missed_a_revocation_does_not_renew_the_lease[leader-False]",
    ),
    Mutant(
        "renews a revoked lease on a follower that has missed the new grant of its id",
        _answer_from_own_state("not self._paxos.is_leader"),
        test=f"{_SIMULATED}::test_node_that_has_missed_a_revocation_does_not_renew_the_lease[follower-True]",
    ),
    Mutant(
        "acknowledges a renewal without extending the lease",
        Edit(Executor._update_leases, "leases.renew(command.renew, delegates=command.delegates)", "()"),
    ),
    Mutant(
        "answers a renewal with the reply to an earlier one",
        Edit(Renewals.on_reply, "reply.message_id >= renewal.first_message_id", "True"),
        test=f"{_TESTS}::test_reply_does_not_count_for_a_renewal_that_arrived_after_the_message",
    ),
    Mutant(
        "spends a slot on each retry of a renewal",
        Edit(LeaseManager.propose_due, "self._take_repeated(renew)", "[]"),
        test=f"{_TESTS}::test_retries_during_a_slow_slot_do_not_crowd_out_new_renewals",
    ),
    Mutant(
        "spends a slot on each node's renewals",
        Edit(LeaseManager.propose_due, "self._renewed_at = now", "pass"),
        test=f"{_SIMULATED}::test_renewals_on_all_nodes_share_slots",
    ),
    Mutant(
        "sends a message for each renewal",
        Edit(Renewals.take_messages, "self._sent_at = now", "pass"),
        test=f"{_TESTS}::test_follower_sends_ten_messages_a_second",
    ),
    Mutant(
        "holds a timely renewal back until its lease has expired",
        Edit(Renewals.take_messages, "self._sent_at = now", "self._sent_at = now + 0.4"),
        test=f"{_SIMULATED}::test_renewal_at_the_end_of_the_ttl_counts_although_it_waits_for_others[0.06]",
    ),
    Mutant(
        "proposes an expiry ahead of a renewal that waits for its slot",
        Edit(LeaseManager.propose_due, "while self._queued", "while now < self._next_expiry_at() and self._queued"),
        test=f"{_TESTS}::test_expiry_does_not_overtake_a_renewal_that_waits_for_its_slot",
    ),
    Mutant(
        "makes a loop of renewals wait for shared slots",
        Edit(LeaseManager._enqueue, "message.is_urgent", "False"),
        test="tests/server/test_fleet.py::test_loop_of_renewals_does_not_wait_for_the_slots_of_a_fleet",
    ),
    Mutant(
        "keeps the lease clock going while the last node sends its clients away",
        Edit(Frontend.shed_clients, "if is_futile():", "if False:"),
        test="tests/server/test_fleet.py::test_stop_of_all_nodes_does_not_use_up_leases[1]",
    ),
    Mutant(
        "makes the first renewal of a stream wait for a shared slot",
        Edit(_RenewalStream._start, "numbers[0] == 0", "False"),
        test="tests/server/test_fleet.py::test_loop_with_a_new_stream_for_each_renewal_keeps_its_leases[3-True]",
    ),
    Mutant("does not retry renewals", Edit(Renewals._requeue, "lease_ids & self._waiting.keys()", "()")),
    # Delegation
    Mutant(
        "leaves a delegated lease its deadline",
        Edit(LeaseTable.renew, "expires_at_ms = _DELEGATED", "expires_at_ms = lease.expires_at_ms"),
        test=f"{_DELEGATION}::test_renewals_take_no_slot_and_the_lease_ends_on_time[follower]",
    ),
    Mutant(
        "delegates a long lease",
        Edit(LeaseTable.renew, "delegates and is_short", "delegates"),
        test=f"{_DELEGATION}::test_renewal_of_a_long_lease_is_logged",
    ),
    Mutant(
        "gives a deadline to a lease that the leader still renews in memory",
        Edit(LeaseTable.renew, "lease.expires_at_ms == _DELEGATED or ", ""),
        test="tests/state/test_leases.py::test_delegated_lease_has_no_deadline_until_it_is_recalled_or_inherited",
    ),
    Mutant(
        "renews in memory without a quorum",
        Edit(LeaseManager._admit, "self._confirming[self._paxos.confirm_ballot(now)] = ", "renewal = "),
        Edit(
            LeaseManager._admit,
            "self._confirming_count += ",
            "self._confirmed.append((0, renewal)); self._confirming_count += ",
        ),
        test=f"{_DELEGATION}::test_leader_that_is_cut_off_renews_nothing",
    ),
    Mutant(
        "confirms a renewal with an earlier heartbeat",
        Edit(PendingReads.add_ballot_check, "latest_heartbeat + 1", "latest_heartbeat"),
        test=f"{_DELEGATION}::test_heartbeat_from_before_a_renewal_does_not_confirm_it",
    ),
    Mutant(
        "makes a renewal in memory wait for shared votes",
        Edit(PendingReads.add_ballot_check, "Slot(0)", "self._shared_end"),
        test=f"{_DELEGATION}::test_renewals_pass_a_write_that_waits_for_stalled_disks[followers]",
    ),
    Mutant(
        "confirms a ballot with voters that a follower may have replaced",
        Edit(Proposer.confirm_ballot, " or self.pending_configuration is not None", ""),
        test="tests/paxos/test_shared_votes.py::test_ballot_check_waits_for_shared_votes_only_during_a_change_of_voters[True]",
    ),
    Mutant(
        "renews in memory a lease whose revocation is in flight",
        Edit(LeaseManager._renew_confirmed, "lease_id in revoked", "False"),
        test=f"{_DELEGATION}::test_lease_whose_revocation_only_a_follower_has_decided_is_not_renewed",
    ),
    Mutant(
        "renews in memory a lease whose revocation waits to be applied",
        Edit(LeaseManager._renew_confirmed, "self._applier.may_end_lease(lease_id)", "False"),
        test=f"{_MANAGER}::test_renewal_is_logged_if_an_unapplied_slot_may_end_the_lease[revocation]",
    ),
    Mutant(
        "renews in memory before it has applied the slots of other leaders",
        Edit(LeaseManager._renew_confirmed, "index > self._store.applied_end", "False"),
        test=f"{_MANAGER}::test_renewal_is_logged_if_an_unapplied_slot_may_end_the_lease[other leader]",
    ),
    Mutant(
        "renews in memory a lease whose recall is in flight",
        Edit(LeaseManager._renew_confirmed, "lease_id in self._delegation and ", ""),
        test=f"{_MANAGER}::test_renewal_is_logged_if_an_unapplied_slot_may_end_the_lease[recalled]",
    ),
    Mutant(
        "makes a renewal that has arrived wait for the recall of its lease",
        Edit(LeaseManager.propose_due, "self._enqueue_recalled(now)", "pass"),
        test="tests/sim/test_leases_and_locks.py::test_renewal_just_before_a_recall_takes_one_round_trip_on_slow_links[0.4]",
    ),
    Mutant(
        "recalls a lease too early",
        Edit(Delegation.renew, "recall_age_ms(ttl_s) / 1000", "recall_age_ms(ttl_s) / 2000"),
    ),
    Mutant(
        "never recalls a lease",
        Edit(Delegation.due_for_recall, "times.recall_at <= now", "False"),
    ),
    Mutant(
        "gives a recalled lease a whole lifetime",
        Edit(Executor._update_leases, "is_recall=True", "is_recall=False"),
        test=f"{_DELEGATION}::test_renewals_take_no_slot_and_the_lease_ends_on_time[leader]",
    ),
    Mutant(
        "gives an inherited lease a third of its lifetime",
        Edit(Executor._update_leases, "is_recall=False", "is_recall=True"),
    ),
    Mutant(
        "inherits no lease",
        Edit(Delegation._find_inherited, "id_ not in self", "False"),
    ),
    Mutant(
        "looks only once for leases to inherit",
        Edit(Delegation._find_inherited, "= self._other_ballots_end", "= inf"),
        test=f"{_DELEGATION}::test_lease_that_is_delegated_in_a_recovered_slot_is_inherited",
    ),
    Mutant(
        "remembers the leases of an earlier ballot",
        Edit(LeaseManager.on_leadership_changed, "self._delegation.reset()", "self._delegation._inherited_end = 0"),
        test=f"{_DELEGATION}::test_leader_forgets_its_leases_when_it_steps_down",
    ),
    Mutant(
        "delegates an inherited lease again",
        Edit(
            Delegation.complete,
            "command.recall.extend(",
            "command.renew.extend(command.inherit); command.delegates = True; command.recall.extend(",
        ),
        test=f"{_DELEGATION}::test_only_the_first_election_prolongs_a_lease[transfer]",
    ),
    Mutant(
        "treats no batch as stale",
        Edit(LeaseTable.begin_batch, "batch.version >= _STALE_BATCH_VERSION", "False"),
        test=f"{_DELEGATION}::test_recall_that_only_an_old_leader_accepted_is_ignored",
    ),
    Mutant(
        "does not treat a lower ballot that has seen the higher one as stale",
        Edit(
            LeaseTable.begin_batch,
            "< self.clock.ballot",
            "< self.clock.ballot and batch.origin.decided_end < self.clock.batches_end",
        ),
        test=f"{_DELEGATION}::test_leader_of_a_lower_ballot_that_has_seen_the_delegation_proposes_stale_batches",
    ),
    Mutant(
        "lets a stale batch delegate",
        Edit(LeaseTable.renew, " and not self._is_stale", ""),
        test="tests/state/test_leases.py::test_stale_batch_neither_starts_nor_ends_a_delegation",
    ),
    Mutant(
        "lets a stale renewal give a delegated lease a deadline",
        Edit(LeaseTable.renew, "== _DELEGATED or", "== _DELEGATED and not self._is_stale or"),
        test=f"{_DELEGATION}::test_revived_renewal_does_not_start_a_lifetime_in_the_past",
    ),
    Mutant(
        "answers a renewal that an applied batch has made stale",
        Edit(LeaseManager.send_replies, "self._store.leases.clock.ballot", "(0, 0)"),
        test=f"{_DELEGATION}::test_stale_renewal_is_not_answered[False]",
    ),
    Mutant(
        "answers a renewal that a batch in the backlog will make stale",
        Edit(LeaseManager.send_replies, "self._applier.backlog_ballot", "(0, 0)"),
        test=f"{_DELEGATION}::test_stale_renewal_is_not_answered[True]",
    ),
    Mutant(
        "leads a restored cluster in a ballot that its state treats as stale",
        Edit(Replica._observe_ballot_of_state, "clock.round", "0"),
        test=f"{_DELEGATION}::test_leader_takes_a_ballot_that_its_state_does_not_treat_as_stale",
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
        "gives a lock to a second holder",
        Edit(WaitQueues._find_predecessor, "older[0].key if older", "older[0].key if False"),
        test="tests/outages/test_seeds.py::test_seed_has_no_outage[203]",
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
        "creates a lock key without its lease", Edit(concurrency._queue_put, "value=value, lease=lease", "value=value")
    ),
    Mutant(
        # A call is abandoned when its client stops waiting. Version 1 means that its put created the key.
        "deletes a lock key that the abandoned call did not create",
        Edit(WaitQueues._undo_enqueue, "self._is_sole_user(entry)", "True"),
        test="tests/api/test_concurrency.py::test_late_put_of_an_abandoned_call_keeps_the_key_of_its_retry",
    ),
    Mutant(
        "releases a held lock when a repeated call fails",
        Edit(WaitQueues._dequeue, "self._is_sole_user(entry)", "True"),
        test="tests/sim/test_leases_and_locks.py::test_failed_lock_call_does_not_release_the_lock_that_its_lease_holds",
    ),
    Mutant(
        "keeps the key of a lock call that was cancelled while enqueuing",
        Edit(WaitQueues._undo_enqueue, "await self._dequeue(entry, account)", "pass"),
        test="tests/api/test_concurrency.py::test_call_abandoned_while_enqueuing_leaves_no_key",
    ),
)
