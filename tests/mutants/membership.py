"""Deliberate bugs in joining, replacement, removal and peer admission.

Each `Edit(function, old, new)` patches source text. The test named by `test` must then fail; if a mutant names none,
a random simulation must fail.

It takes effect a fixed number of slots after it is decided, and an idle leader *pads* the log with no-ops to get there.
It is durable on a node after the next SQLite checkpoint of that node's state, and *settled* once it is in effect and
durable on a quorum.
"""

from typing import Final

from kvstore.acceptor_log.opening import build_reset_meta
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.proposer import Proposer
from kvstore.peers.bootstrap.join import Joiner, check_newcomer
from kvstore.peers.transport.confirmation import Confirmations
from kvstore.peers.transport.handshake import verify_handshake
from kvstore.peers.transport.link import PeerLink
from kvstore.recovery.replica import recover_replica
from kvstore.replica.leadership.handover import Handover
from kvstore.replica.leadership.health import Health
from kvstore.replica.membership.changes import _add, _drop, _join, _replace_member, reason_node_must_exit
from kvstore.replica.membership.reconfiguration import Coordinator, Membership, _check_health, _check_impairments
from kvstore.replica.replica import Replica
from kvstore.replica.storage.maintainer import Maintainer
from tests.mutants.mutant import Edit, Mutant

_CHANGES: Final = "tests/replica/membership/test_changes.py"
_COPIES: Final = "tests/sim/test_copies.py"

MUTANTS: Final = (
    Mutant(
        "sends the log to an older release",
        Edit(PeerLink._run_stream, "reply.protocol_version", "handshake.version"),
        test="tests/peers/transport/test_link.py::test_nothing_is_sent_to_an_older_build_that_accepts_the_handshake",
    ),
    # A node's generation counts the replacements of its disk, and is part of its acceptor id.
    Mutant("gives a replacement the old acceptor id", Edit(_add, "max(old_generations, default=-1) + 1", "0")),
    Mutant("forgets the ids of removed members", Edit(_drop, "_with(current.removed, member)", "current.removed")),
    Mutant(
        "binds a learner to a second disk",
        Edit(_join, "current.storage_ids.get(member, join.storage_id) == join.storage_id and ", ""),
    ),
    Mutant(
        "keeps its identity after a log reset",
        # The new, empty log inherits the cluster membership that the discarded log had recorded.
        Edit(build_reset_meta, "replaced_log=replaced_log", "replaced_log=replaced_log, cluster_info=cluster"),
    ),
    Mutant(
        "does not name its old disk after a log reset",
        Edit(Joiner.__init__, "replaced_log.storage_ids if replaced_log else ()", "()"),
    ),
    Mutant(
        "does not promote the replacement of a voter",
        # `promoting` lists the learners that become voters once they have caught up.
        Edit(_replace_member, "member not in current.voters + current.promoting", "True"),
    ),
    Mutant(
        "mistakes the configuration at the time of its join for the initial one",
        Edit(recover_replica, "not cluster.is_initial_member(identity)", "False"),
        Edit(recover_replica, "Slot(0), cluster.initial_configuration", "Slot(0), cluster.configuration"),
    ),
    Mutant(
        "counts votes in the newest configuration instead of the slot's",
        Edit(LeaderState.record_votes, "self.configurations.at(slot)", "self.configurations.newest.configuration"),
    ),
    Mutant(
        "does not extend phase 1 to new voters", Edit(Proposer.on_decided, "self.phase_one.resend_at = now", "pass")
    ),
    Mutant(
        "does not pad the log after a change", Edit(Proposer.needs_noop_padding, "self.proposal_capacity > 0", "False")
    ),
    Mutant(
        "acknowledges a change before it is in effect",
        Edit(Coordinator._serve, "self._is_settled(current, progress) and ", ""),
    ),
    Mutant(
        "starts a change before the previous one is durable",
        Edit(Coordinator._may_propose, " and self._is_settled(current, progress)", ""),
    ),
    Mutant(
        "reports a configuration as durable without a checkpoint",
        Edit(Maintainer._persist_configuration, "self._store.durable_end >=", "self._store.applied_end >="),
    ),
    Mutant("promotes a learner that has not caught up", Edit(_check_health, "if voter in current.voters:", "if True:")),
    Mutant(
        "keeps leading after its removal",
        Edit(Replica.check_health, "if is_leaving else None", "if False else None"),
    ),
    Mutant(
        "hands over to a voter that has not reported its health",
        Edit(Handover._fitter_voters, "if voter in progress.reports", "if True"),
        test="tests/replica/leadership/test_handover.py::test_two_retiring_nodes_do_not_hand_leadership_back_and_forth",
    ),
    Mutant(
        "gives a stuck leader more time after each handover, although other leaders decide slots",
        Edit(Replica.check_health, "self._handover.patience_timeouts", "self._handover.wait_timeouts"),
        test="tests/sim/test_step_aside.py::test_outages_do_not_grow_when_a_stuck_leader_is_preferred",
    ),
    Mutant(
        "keeps its watches on a stalled disk while it is removed",
        Edit(
            Health._update_status, "not verdict.is_ready", "not (verdict.is_ready or Impairment.LEAVING in impairments)"
        ),
        test="tests/outages/test_findings.py::test_stalled_node_sends_its_watches_elsewhere_while_it_is_removed",
    ),
    Mutant(
        "keeps running after its removal",
        Edit(reason_node_must_exit, "if acceptor_id in configuration.members:", "if True:"),
    ),
    Mutant(
        "does not tell a removed node why it is rejected",
        Edit(verify_handshake, "reason, configuration=context.configuration", "reason"),
    ),
    Mutant(
        "ignores a newer configuration in a handshake",
        Edit(verify_handshake, "newest = handshake.configuration", "pass"),
        test="tests/peers/bootstrap/test_join.py::test_lagging_node_follows_a_leader_that_it_has_never_heard_of",
    ),
    Mutant(
        "lets an old disk evict its successor with --auto-join",
        # An explicit request is not called back, so it succeeds even from another address than the successor's.
        Edit(Joiner.__init__, "is_explicit=join.replace", "is_explicit=join.replace or auto_join"),
        test="tests/peers/bootstrap/test_join.py::test_replaced_disk_joins_again_only_at_the_address_of_its_member",
    ),
    Mutant(
        "refuses a replaced disk for good with --auto-join",
        Edit(Joiner.__init__, "replace = auto_join", "replace = auto_join and not must_rejoin(log)"),
        test="tests/peers/bootstrap/test_join.py::test_replaced_disk_joins_again_only_at_the_address_of_its_member",
    ),
    Mutant(
        "makes a change that leaves no live quorum",
        Edit(_check_health, "if not is_quorum(configuration, live):", "if False:"),
        Edit(_check_health, "_check_impairments(current, target, progress, live)", "None"),
    ),
    Mutant(
        "lets an outdated configuration undo a change",
        Edit(ConfigurationSchedule.decide, "configuration.epoch <= self._entries[-1].configuration.epoch", "False"),
        test=f"{_CHANGES}::test_recovered_proposal_of_a_deposed_leader_does_not_undo_a_change",
    ),
    # Copies
    Mutant(
        "believes a caller that it has not reached at its member's address",
        Edit(Confirmations._is_confirmed, "self._start_ids.get(caller) in (handshake.start_id, 0)", "True"),
        test=f"{_COPIES}::test_copy_is_neither_accepted_nor_compared",
    ),
    Mutant(
        "compares its history with that of an unconfirmed caller",
        Edit(Confirmations.check, " and not rejection.is_about_history", ""),
        test=f"{_COPIES}::test_copy_is_neither_accepted_nor_compared",
    ),
    Mutant(
        "lets a node at another address replace a member by itself",
        Edit(check_newcomer, "answer is not None and answer.start_id == request.start_id != 0", "True"),
        test=f"{_COPIES}::test_only_a_node_at_the_address_of_a_member_replaces_it_by_itself",
    ),
    Mutant(
        "goes on alone from a directory that is older than its cluster's growth",
        Edit(Confirmations._is_confirmed, " or set(configuration.voters) == {handshake.to_acceptor_id}", ""),
        test=f"{_COPIES}::test_sole_voter_believes_a_member_that_has_joined_it_at_its_own_address",
    ),
    Mutant(
        "believes a member that copies have added",
        Edit(Confirmations._is_confirmed, "claimed.get(member, address) != address", "False"),
        test=f"{_COPIES}::test_member_that_copies_have_added_among_themselves_is_not_believed",
    ),
    # Refusals
    Mutant(
        "believes the refusal of a leader that is no longer the last one asked",
        Edit(Membership._on_reply, "reply.ballot == request.message.ballot", "True"),
        test=f"{_CHANGES}::test_late_refusal_does_not_hide_that_the_next_leader_made_the_change",
    ),
    Mutant(
        "acts on a membership request that was sent to an earlier ballot",
        Edit(Coordinator.receive, "message.ballot != self._ballot", "False"),
        test=f"{_CHANGES}::test_delayed_copy_of_a_refused_request_is_ignored_by_a_later_leader",
    ),
    Mutant(
        "refuses a change that an earlier leader may have proposed",
        Edit(Coordinator._serve, "request.message.is_inherited", "False"),
        test=f"{_CHANGES}::test_refused_change_is_not_recovered_from_an_earlier_leader",
    ),
    Mutant(
        "removes a voter that an impaired one cannot replace",
        Edit(_check_impairments, "if is_quorum(target, working):", "if True:"),
        test="tests/replica/membership/test_changes.py::test_change_that_relies_on_an_impaired_voter_is_refused",
    ),
    Mutant(
        "fills the free slots with no-ops ahead of the writes",
        Edit(
            Coordinator._serve,
            "self._find_end_of_earlier_proposals()",
            "self._find_end_of_earlier_proposals(); self.displace_earlier_proposals(now)",
        ),
        test="tests/outages/test_findings.py::test_writes_overtake_the_noops_that_precede_the_refusal_of_an_inherited_change",
    ),
)
