"""Deliberate bugs in the replica and the state machine: applying, sessions, writes and reads.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A slot that takes long to apply is *suspended* between iterations of the node's main loop.
"""

from typing import Final

from kvstore.api.client_requests import ClientRequests
from kvstore.peers.transport.link_state import LinkState
from kvstore.replica.quarantine import Quarantine
from kvstore.replica.replica import Replica
from kvstore.replica.requests.applier import Applier
from kvstore.replica.requests.leases import LeaseManager
from kvstore.replica.requests.linearizable_reads import LinearizableReads
from kvstore.replica.requests.proposals import Proposals
from kvstore.replica.requests.router import Router
from kvstore.replica.requests.write_queue import WriteQueue
from kvstore.replica.requests.writes import WriteTracker
from kvstore.state.apply import Executor
from kvstore.state.database.connection import Database
from kvstore.state.limits.cost_budget import CostBudget
from kvstore.state.mvcc.history_table import check_row_count
from kvstore.state.retry_sessions import RetrySessions
from kvstore.state.slots.state_hash import StateHash
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_ORDER_CHECK: Final = "slot == self.applied_end"

MUTANTS: Final = (
    # Applying
    Mutant(
        "applies decided slots in reverse order",
        Edit(Applier._enqueue, "for slot_value in decided:", "for slot_value in reversed(decided):"),
        Edit(Store.apply_in_steps, _ORDER_CHECK, "True"),
    ),
    Mutant(
        "does not count a no-op as applied",
        Edit(Applier._enqueue, "queued = _QueuedSlot(slot_value.slot)", "continue"),
        Edit(Store.apply_in_steps, _ORDER_CHECK, "True"),
        test="tests/replica/test_lifecycle.py::test_noop_advances_applied_end_but_not_revision",
    ),
    Mutant("hashes the changes of earlier slots again", Edit(StateHash.end_slot, "self._effects.reset()", "pass")),
    # Slots whose apply is suspended between iterations
    Mutant(
        "commits a suspended slot to SQLite",
        Edit(
            Store.commit_to_sqlite, "phase = self._phase_after(Event.COMMIT)", "phase = self.phase = Phase.UNCOMMITTED"
        ),
        test="tests/state/test_resumable.py::test_a_half_applied_command_is_never_committed",
    ),
    Mutant(
        "frees space for a client in the middle of a slot",
        Edit(Store._may_free_space, "self.phase in WRITABLE_PHASES", "self.phase is not Phase.CHECKPOINTING"),
        test="tests/server/node/test_store_phases.py::test_node_survives[in_slot-defragment]",
    ),
    Mutant(
        "reads the writes of a suspended command",
        Edit(Store._scan, "current_revision=self.revision", "current_revision=None"),
        test="tests/state/test_resumable.py::test_readers_never_see_a_half_applied_command[delete]",
    ),
    Mutant(
        "delays lease renewals while a slot is suspended",
        Edit(LeaseManager._reply, "lease is not None and not", "False and not"),
        test="tests/replica/requests/test_applier.py::test_long_apply_causes_no_election_and_delays_no_renewal",
    ),
    Mutant(
        "renews a lease whose revoke is suspended",
        Edit(Applier.may_end_lease, "lease_id in self._ending_leases", "False"),
        test="tests/replica/requests/test_applier.py::test_renewal_waits_for_a_decided_revoke",
    ),
    Mutant(
        "reports a lease as missing while its grant is in a suspended slot",
        Edit(LeaseManager._reply, "lease is not None and not", "not"),
        test="tests/replica/requests/test_applier.py::test_renewal_waits_for_a_decided_grant",
    ),
    # Retry sessions
    Mutant("applies a duplicate request again", Edit(Executor.apply, "if cached is not None:", "if False:")),
    Mutant(
        "deletes all cached responses on flush",
        Edit(
            RetrySessions.flush,
            "_EVICT_RESPONSES, evictions)",
            "_EVICT_RESPONSES, [(id_, s.highest_sequence) for id_, s in self._changed.items()])",
        ),
        test="tests/state/test_retry_sessions.py::test_size_limit_evicts_all_but_newest_response",
    ),
    Mutant(
        "returns the newest cached response for any retry",
        Edit(
            RetrySessions._cached_result,
            "_BY_SEQUENCE, session.id, sequence)",
            "_BY_SEQUENCE, session.id, session.highest_sequence)",
        ),
        test="tests/state/test_retry_sessions.py::test_retry_of_older_request_gets_its_own_response",
    ),
    Mutant(
        "treats a retry as new if its response was the last one evicted",
        Edit(RetrySessions.lookup, "if sequence <= session.evicted_through:", "if sequence < session.evicted_through:"),
        test="tests/state/test_retry_sessions.py::test_count_limit_evicts_oldest_responses",
    ),
    Mutant(
        "caches only the newest response",
        Edit(RetrySessions._on_responses_cached, "newest - self._limits.responses_per_session_max", "newest - 1"),
        test="tests/state/test_retry_sessions.py::test_sequences_may_come_out_of_order",
    ),
    Mutant(
        "never evicts cached responses",
        Edit(
            RetrySessions._on_responses_cached,
            "session.evicted_through = max(session.evicted_through, newest - self._limits.responses_per_session_max)",
            "pass",
        ),
        test="tests/state/test_retry_sessions.py::test_count_limit_evicts_oldest_responses",
    ),
    Mutant(
        "leaves evicted responses on disk",
        # Without the function name, the call becomes a tuple and runs no SQL.
        Edit(RetrySessions.flush, "self._connection.executemany(_EVICT_RESPONSES,", "(_EVICT_RESPONSES,"),
        test="tests/state/test_retry_sessions.py::test_size_limit_evicts_all_but_newest_response",
    ),
    Mutant(
        "does not persist the cached revisions of puts",
        Edit(RetrySessions.flush, "changed.puts.pack()", 'b""'),
        test="tests/state/test_retry_sessions.py::test_retry_gets_cached_response_without_reapplying",
    ),
    Mutant(
        "expires a session used exactly at the cutoff slot",
        Edit(RetrySessions.expire, "session.last_slot < unused_since_slot", "session.last_slot <= unused_since_slot"),
        test="tests/state/test_retry_sessions.py::test_idle_sessions_expire",
    ),
    Mutant(
        "silently reopens an expired session",
        Edit(
            RetrySessions.lookup,
            "raise RetrySessionExpired(session_id)",
            "session = self._sessions[session_id] = _Session(session_id, slot)",
        ),
        test="tests/state/test_retry_sessions.py::test_unknown_session_is_rejected",
    ),
    Mutant(
        "does not refresh a session's LRU position",
        Edit(RetrySessions._touch, "self._sessions[session.id] = self._sessions.pop(session.id)", "pass"),
        test="tests/state/test_retry_sessions.py::test_least_recently_used_session_is_evicted",
    ),
    Mutant(
        "lets a transient session evict a lasting one",
        Edit(RetrySessions._least_recently_used, " if (id_ in self._transient) == is_transient", ""),
        test="tests/state/test_retry_sessions.py::test_transient_sessions_evict_only_each_other_and_leave_no_rows",
    ),
    Mutant(
        "breaks session eviction ties by order of use",
        Edit(RetrySessions._least_recently_used, "min(candidates, key=lambda session: session.id)", "next(candidates)"),
        test="tests/state/test_retry_sessions.py::test_eviction_ties_are_broken_by_session_id",
    ),
    # A node opens a session of its own for the writes of clients that have none, such as etcd clients, so that it can
    # resend those writes after a leader change without any being applied twice.
    Mutant(
        "adopts a session that the node opened before it restarted",
        # A session is opened by a log entry, whose `incarnation` tells which run of the node requested it.
        Edit(WriteTracker._complete_open_session, " and request.incarnation == self._config.incarnation", ""),
        test="tests/replica/requests/test_write_failover.py::test_write_of_previous_incarnation_completes_no_new_write",
    ),
    Mutant(
        "acknowledges responses that are still pending",
        # With its writes, the node tells the store which responses it no longer needs, so that the store can evict
        # them from the cache. `lowest` is the lowest sequence for which the node still awaits a response.
        Edit(WriteTracker._try_to_number, "acknowledged_below = lowest", "acknowledged_below = sequence"),
        test="tests/replica/requests/test_node_session.py::test_window_waits_for_lowest_pending_sequence",
    ),
    Mutant(
        "has more writes outstanding than the session caches responses for",
        Edit(WriteTracker._try_to_number, "lowest + self._window", "sequence + self._window"),
        test="tests/replica/requests/test_node_session.py::test_window_waits_for_lowest_pending_sequence",
    ),
    # Writes
    Mutant(
        "answers a put batch with the result of a differently grouped copy",
        Edit(WriteTracker.on_applied, "write.request_count == count_requests(entry)", "True"),
        test="tests/replica/requests/test_writes.py::test_differently_batched_copy_does_not_complete_put_batch[decided0]",
    ),
    Mutant(
        "reports a sent write as not proposed",
        Edit(WriteTracker.cancel, "not write.attempts", "True"),
        test="tests/replica/requests/test_node_session.py::test_write_cancelled_in_flight_is_applied_without_response",
    ),
    Mutant(
        "forgets a sent write that cannot be withdrawn",
        Edit(WriteTracker.withdraw, " or pending[sequence].attempts", ""),
        test="tests/replica/requests/test_writes.py::test_only_a_write_that_was_never_sent_can_be_withdrawn",
    ),
    Mutant(
        "forgets the attempts of a write that is submitted again",
        Edit(WriteTracker.submit, "write.attempts = previous.attempts", "pass"),
        test="tests/replica/requests/test_writes.py::test_only_a_write_that_was_never_sent_can_be_withdrawn",
    ),
    Mutant(
        "tells the client of any cancelled write that it was not proposed",
        Edit(ClientRequests.write_all, "if all(unproposed):", "if True:"),
    ),
    Mutant(
        "proposes a cancelled write",
        Edit(WriteQueue.take, "if item.is_wanted:", "if True:"),
        test="tests/replica/requests/test_node_session.py::test_cancelled_write_is_not_resent",
    ),
    Mutant(
        "drops pending proposals on losing leadership",
        Edit(Proposals.requeue_writes_in_flight, "self._writes.resend(self.in_flight.values())", "pass"),
        test="tests/replica/requests/test_write_failover.py::test_proposal_that_lost_its_slot_is_resent",
    ),
    Mutant(
        "leaves a read with the former leader",
        Edit(Router.redirect, "self._reads.retry()", "pass"),
        test="tests/replica/test_iteration.py::test_unanswered_requests_go_to_a_new_leader_at_once",
    ),
    Mutant(
        "leaves a renewal with the former leader",
        Edit(Router.redirect, "self._renewals.sent.retry_all()", "pass"),
        test="tests/replica/test_iteration.py::test_unanswered_requests_go_to_a_new_leader_at_once",
    ),
    Mutant(
        "serves requests from a corrupt state",
        Edit(Replica.quarantine, "self._dispatcher = self._applier", "self._applier"),
        test="tests/replica/test_quarantine.py::test_state_is_neither_used_nor_served",
    ),
    Mutant(
        "maintains a corrupt state",
        Edit(Replica.quarantine, "self._maintainer = Quarantine", "_ = Quarantine"),
        test="tests/replica/test_quarantine.py::test_state_is_neither_used_nor_served",
    ),
    Mutant(
        "leaves the CORRUPT alarm with the former leader",
        Edit(Quarantine.on_leadership_changed, "self._alarm_write.attempts > 0", "False"),
        test="tests/replica/test_quarantine.py::test_alarm_that_is_lost_with_the_leader_goes_to_the_next_one",
    ),
    Mutant(
        "queues the CORRUPT alarm again although it has not been sent",
        Edit(Quarantine.on_leadership_changed, "self._alarm_write.attempts > 0", "True"),
        test="tests/replica/test_quarantine.py::test_alarm_that_waits_for_a_leader_is_proposed_once",
    ),
    Mutant(
        "drops the entry that overflows a batch",
        Edit(WriteQueue.take, "items.appendleft(item)", "self.request_count -= item.request_count"),
        test="tests/replica/requests/test_writes.py::test_batch_request_limit",
    ),
    Mutant(
        "returns the results of a batch in reverse order",
        Edit(WriteTracker.on_applied, "zip(batch.entries[:], results,", "zip(batch.entries[:], reversed(results),"),
    ),
    # Reads
    Mutant(
        "reads without confirming leadership",
        Edit(
            Router._dispatch_reads,
            "self._reads.track_confirmation(self._paxos.confirm_leadership(now), self._reads.start_attempt())",
            "index = self._paxos.status().decided_end\n"
            "        self._reads.on_answer(self._reads.start_attempt(), confirmed=True, index=index)",
        ),
    ),
    Mutant(
        "adds a read to an earlier leadership confirmation",
        Edit(
            Router._dispatch_reads,
            "self._reads.track_confirmation(self._paxos.confirm_leadership(now), self._reads.start_attempt())",
            "own = [read_id for read_id, asker in self._reads._confirming.items() if isinstance(asker, int)]\n"
            "        read_id = own[-1] if own else self._paxos.confirm_leadership(now)\n"
            "        self._reads.track_confirmation(read_id, self._reads.start_attempt())",
        ),
    ),
    Mutant(
        "reads after a failed leadership confirmation",
        Edit(Router._answer_read, "on_answer(asker, confirmed=confirmed", "on_answer(asker, confirmed=True"),
    ),
    Mutant(
        "reads before applying up to the read index",
        Edit(LinearizableReads.on_answer, "(index, attempt)", "(Slot(0), attempt)"),
        test="tests/replica/requests/test_linearizable_reads.py::test_read_waits_until_index_is_applied",
    ),
    Mutant(
        "adds a read to an in-flight ReadIndex request",
        Edit(LinearizableReads.add, "= self._next_attempt", "= self._next_attempt - (self.sent_at < inf)"),
        test="tests/replica/requests/test_linearizable_reads.py::test_read_does_not_join_read_index_request_in_flight",
    ),
    Mutant(
        "discards the late answer to a repeated ReadIndex request",
        Edit(LinearizableReads.on_answer, "attempt < self._next_attempt", "attempt == self._latest_attempt"),
        test="tests/sim/test_distant_node.py::test_every_request_takes_one_round_trip[0.35]",
    ),
    Mutant(
        "counts a late answer for the reads that arrived after its request",
        Edit(LinearizableReads.on_answer, "(index, attempt)", "(index, self._next_attempt - 1)"),
        test="tests/sim/test_distant_node.py::test_late_confirmation_does_not_count_for_a_later_read",
    ),
    Mutant(
        "serves ReadIndex as a follower",
        Edit(
            Router._on_read_index,
            "ReadIndexReply(message.message_id, confirmed=False, index=Slot(0))",
            "ReadIndexReply(message.message_id, confirmed=True, index=self._paxos.status().decided_end)",
        ),
        test="tests/replica/requests/test_linearizable_reads.py::test_non_leader_rejects_read_index_and_sender_backs_off",
    ),
    Mutant(
        "treats a rejected ReadIndex as confirmed",
        Edit(LinearizableReads.on_answer, "if not confirmed:", "if False:"),
        test="tests/replica/requests/test_linearizable_reads.py::test_non_leader_rejects_read_index_and_sender_backs_off",
    ),
    # MVCC
    Mutant(
        "keeps writing after a failed read made SQLite roll back",
        Edit(Database.on_error, "if not isinstance(failure, StateCorrupt):", "if False:"),
        test="tests/state/mvcc/test_key_index.py::test_nothing_is_committed_after_a_read_finds_the_disk_full",
    ),
    Mutant(
        "loads an index that lacks rows",
        # Skips the check that every row's key and revisions were read.
        Edit(check_row_count, "(count, last) != (expected, next_row_id - 1)", "False"),
        test="tests/state/mvcc/test_key_index.py::test_lost_row_of_compacted_history_is_never_taken_for_an_absent_key",
    ),
    Mutant(
        "charges for tombstones that await garbage collection",
        # Each key that a command scans counts toward its work limit. Compacted tombstones (version 0) must not count,
        # because each replica removes them at a different time.
        Edit(CostBudget._charge_index, "version or revision >= compacted", "True"),
        test="tests/state/limits/test_cost_budget.py::test_compacted_tombstones_are_neither_charged_nor_rescanned",
    ),
    # Peer connections
    Mutant(
        "keeps a peer unusable after only its inbound stream reconnects",
        # A peer is usable while three one-way streams are open: an outbound one for consensus messages, an outbound one
        # for bulk data, and the inbound one for consensus messages (`_HEARTBEATS`). `missing` holds those not open.
        # The mutant reports the peer as usable only when an outbound stream opens, never when the inbound one does.
        Edit(LinkState.opened, "if not missing:", "if direction is Direction.OUTBOUND and missing <= {_HEARTBEATS}:"),
        test="tests/sim/test_scenarios.py::test_follower_serves_after_only_the_leaders_consensus_stream_is_reset",
    ),
    Mutant(
        "counts a cancelled write for ever if it is lost",
        Edit(WriteTracker._requeue, "self.abandoned.settle(write.entry)", "pass"),
        test="tests/replica/requests/test_node_session.py::test_cancelled_write_settles_once_it_is_applied_or_lost[lost]",
    ),
)
