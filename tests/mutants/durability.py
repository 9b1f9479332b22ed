"""Deliberate bugs in the durability barrier, crash recovery and log truncation.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

The *durability barrier* holds back messages until the log writes that they report are synced. *Commit* refers to
SQLite, not consensus, and the *rows* that it stores are the versions of the keys.
"""

from typing import Final

from kvstore.acceptor_log.index import LogIndex
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog
from kvstore.api.auth.interceptor import AuthInterceptor
from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import DurabilityBarrier
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.learner import Learner
from kvstore.paxos.proposer import Proposer
from kvstore.peers.bootstrap.handshaker import LogHandshaker
from kvstore.recovery import replica as recovery
from kvstore.replica.leadership.health import Health
from kvstore.replica.requests.applier import Applier
from kvstore.replica.storage.disk_scheduler import DiskScheduler
from kvstore.replica.storage.log_queue import LogQueue
from kvstore.state.store import Store
from tests.mutants.mutant import Edit, Mutant

_WHOLE_LOG: Final = (
    "tests/sim/test_slow_disks.py::test_crash_of_all_forces_no_snapshot_although_a_state_was_ahead_of_its_log"
)

MUTANTS: Final = (
    # Durability barrier
    Mutant(
        "sends Accepted before the vote is durable",
        Edit(
            Acceptor.on_accept,
            "self._outbox.send_when_durable(sender, Accepted(",
            "self._outbox.send(sender, Accepted(",
        ),
    ),
    Mutant(
        "sends Promise before the promise is durable",
        Edit(Acceptor.on_prepare, "self._outbox.send_when_durable(\n", "self._outbox.send(\n"),
    ),
    Mutant(
        "rejects a Prepare before the promise that forbids it is durable",
        Edit(Acceptor.on_prepare, "self._outbox.send_when_durable(sender, Nack(", "self._outbox.send(sender, Nack("),
        test="tests/sim/test_slow_disks.py::test_disks_slower_than_the_election_timeout_elect_a_leader[2]",
    ),
    Mutant(
        "sends Prepare before its own promise is durable",
        Edit(Proposer.send_prepares, "self._outbox.send_when_durable(", "self._outbox.send("),
    ),
    Mutant(
        "releases messages one write too early",
        Edit(DurabilityBarrier.hold, "self.latest_write_id", "self.latest_write_id - bool(self._records)"),
    ),
    Mutant(
        "treats all pending writes as durable when the first completes",
        Edit(DurabilityBarrier.on_persisted, "max(self._durable_write_id, write_id)", "taken_id"),
    ),
    Mutant(
        "merges Accepted ranges across a gap",
        Edit(DurabilityBarrier._coalesce_accepted, "previous.end != new.start", "new.start < previous.start"),
        test="tests/paxos/test_durability.py::test_message_waits_for_its_write",
    ),
    Mutant(
        "merges a vote into an Accepted that waits for an earlier write",
        Edit(DurabilityBarrier._coalesce_accepted, "last_write_id != write_id or ", ""),
        Edit(DurabilityBarrier._coalesce_accepted, "(write_id, to, Accepted(", "(last_write_id, to, Accepted("),
    ),
    Mutant(
        "treats a write as durable when it starts",
        Edit(
            LogQueue.take_steps,
            "yield SyncLog()",
            "yield SyncLog(); self._paxos.on_persisted(self._committed_write_id, now)",
        ),
    ),
    Mutant(
        "treats the records that were queued during a sync as durable",
        Edit(LogQueue.on_synced, "self._committed_write_id", "self._queued_write_id"),
    ),
    Mutant(
        "tells its peers of records that are not synced",
        Edit(LogHandshaker.refresh, "self._log.sequence", "self._log._index.sequence"),
        test="tests/sim/test_slow_disks.py::test_power_loss_during_a_stall_is_not_taken_for_a_rollback",
    ),
    Mutant(
        "writes the high-water mark before the sync",
        Edit(AcceptorLog.append, "if sync:", "self._write_high_water_mark()\n    if sync:"),
        test="tests/sim/test_slow_disks.py::test_power_loss_during_a_stall_is_not_taken_for_a_rollback",
    ),
    Mutant(
        "does not sync what a killed process has left in the cache",
        Edit(MemoryAcceptorLog.open, "disk.unsynced.clear()", "pass"),
        test="tests/sim/test_slow_disks.py::test_commit_of_a_killed_process_survives_a_later_power_loss",
    ),
    Mutant(
        "decides a slot while a crash could restore another value",
        # `write_id` is the unsynced log write, if any, that replaces a different value in the slot.
        Edit(Acceptor.is_safe_to_decide, "return write_id is None", "return True"),
    ),
    # Crash recovery
    Mutant(
        "does not recover promise records",
        Edit(LogIndex.add, "row.implies_promise:", "row.implies_promise and row.slot is not None:"),
        test="tests/paxos/test_agreement.py::test_promise_without_votes_survives_restart",
    ),
    Mutant(
        "recovers the ballot of a learned value as a promise",
        Edit(LogIndex.add, " and row.implies_promise:", ":"),
        test="tests/acceptor_log/test_contract.py::test_accept_raises_promise_but_learn_does_not",
    ),
    Mutant(
        "recovers the oldest record of a slot",
        Edit(LogIndex.add, "self.slots.set(", "self.slots.get(row.slot) or self.slots.set("),
        test="tests/acceptor_log/test_contract.py::test_latest_record_of_slot_wins",
    ),
    Mutant(
        "recovers a vote as a learned value",
        Edit(AcceptorLog.recover, "learned=row.kind == LEARN", "learned=True"),
        test="tests/acceptor_log/test_contract.py::test_records_survive_restart",
    ),
    Mutant(
        "recovers a learned value as a vote",
        Edit(AcceptorLog.recover, "learned=row.kind == LEARN", "learned=False"),
        test="tests/acceptor_log/test_contract.py::test_latest_record_of_slot_wins",
    ),
    Mutant(
        "treats all recovered slots as decided",
        Edit(
            Learner.__init__,
            "self.decided_end = recovered.decided_end",
            "self.decided_end = Slot(max((slot + 1 for slot in recovered.accepted), default=recovered.decided_end))",
        ),
    ),
    Mutant(
        "discards the recovered promise",
        Edit(
            Paxos.__init__,
            "DurabilityBarrier(durable_promise=recovered.promised)",
            "DurabilityBarrier(durable_promise=ZERO_BALLOT)",
        ),
        Edit(Acceptor.__init__, "self.promised = recovered.promised", "self.promised = Ballot(0, AcceptorId(0))"),
        # Disable the internal assertion, so that the test itself must detect the bug.
        Edit(Paxos.check_invariants, "stored.learned or stored.ballot <= acceptor.promised", "True"),
        test="tests/paxos/test_paxos_made_simple.py::test_p1a_proposal_below_promise_is_rejected",
    ),
    Mutant(
        "commits the applied index without the sessions", Edit(Store.commit_to_sqlite, "self._sessions.flush()", "pass")
    ),
    Mutant("commits the applied index without the rows", Edit(Store.commit_to_sqlite, "self._rows.flush()", "pass")),
    Mutant(
        "changes the state outside a transaction",
        Edit(Store._begin_writing, 'self._connection.execute("BEGIN IMMEDIATE")', "pass"),
        Edit(Store.commit_to_sqlite, 'self._connection.execute("COMMIT")', "pass"),
    ),
    Mutant(
        "commits an applied index that is one too low",
        Edit(Store._progress_to_persist, "applied_end=self.applied_end", "applied_end=self.applied_end - 1"),
    ),
    Mutant(
        "does not store configuration changes",
        Edit(Applier._apply_slot, "self._store.set_configurations(stored)", "pass"),
        test="tests/replica/test_lifecycle.py::test_decided_configuration_is_stored_in_state",
    ),
    # Log truncation
    Mutant(
        "truncates slots that no durable state contains",
        Edit(DiskScheduler.prepare_truncation, "target > self._store.durable_end", "False"),
        test="tests/replica/storage/test_log_truncation.py::test_truncated_logs_survive_power_loss",
    ),
    Mutant(
        "treats a checkpoint as durable when it starts",
        Edit(
            Store.begin_checkpoint,
            "phase = self._phase_after(Event.BEGIN_CHECKPOINT)",
            "durable_end = self.applied_end",
        ),
        Edit(Store.end_checkpoint, "self.phase = self._phase_after(Event.END_CHECKPOINT)", "pass"),
        test="tests/sim/test_slow_disks.py::test_log_outlasts_a_checkpoint_that_has_not_ended",
    ),
    # Slow disks
    Mutant(
        "campaigns again while its promise waits for the disk",
        Edit(Paxos._on_election_timeout, "self._acceptor.promised > self._barrier.durable_promise", "False"),
        test="tests/sim/test_slow_disks.py::test_disks_slower_than_the_election_timeout_elect_a_leader",
    ),
    Mutant(
        "repeats an Accept whose vote waits for the disk",
        Edit(LeaderState.take_accepts_due, "reply.is_syncing", "False"),
        test="tests/sim/test_slow_disks.py::test_stall_of_all_disks_causes_no_election",
    ),
    Mutant(
        "repeats no lost Accept while the member syncs later ones",
        Edit(LeaderState.take_accepts_due, "self._has_voted_for_later_accept(member, slot)", "False"),
        test="tests/sim/test_slow_disks.py::test_lost_message_is_repeated_although_later_writes_keep_a_disk_busy",
    ),
    Mutant(
        "commits the state without the records that are being synced",
        Edit(LogQueue.find_unlogged, "*self._syncing_records, ", "*(), "),
        test=_WHOLE_LOG,
    ),
    Mutant(
        "drops the carried records before the log has synced them",
        Edit(LogQueue.find_unlogged, "min(latest, default=new_slots.stop)", "new_slots.start"),
        test=_WHOLE_LOG,
    ),
    Mutant(
        "truncates its log instead of completing it",
        Edit(recovery._reconcile, "log.append(LogWrite(WriteId(0), missing))", "pass"),
        test=_WHOLE_LOG,
    ),
    Mutant(
        "serves serializable reads before it has caught up",
        Edit(AuthInterceptor._enforce_policy, "if not self._backend.has_caught_up", "if False"),
        test="tests/server/test_quorum_loss.py::test_restarted_node_does_not_go_back",
    ),
    Mutant(
        "counts stalled disks towards the quorum that health checks need",
        Edit(Health._lacks_quorum_of_working_disks, "*unknown} - stalled", "*unknown}"),
        test="tests/sim/test_slow_disks.py::test_all_nodes_learn_when_stalled_disks_leave_no_quorum[2]",
    ),
    Mutant(
        "queues records without bound",
        Edit(LogQueue.append, "self._records_bytes += ", "_ = "),
        test="tests/sim/test_slow_disks.py::test_stalled_follower_bounds_its_memory_and_catches_up",
    ),
)
