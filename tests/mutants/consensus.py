"""Deliberate bugs in Multi-Paxos: acceptors, proposers, learners, reconfiguration and read index.

Each `Edit(function, old, new)` patches source text. The mutant's `test` must then fail. If it names no test, a random
simulation must fail.

The *window* limits a leader's undecided proposals. A large promise is sent in several *pages*. `recovered_end` is one
past the highest slot that the promises of phase 1 report as accepted or decided.
"""

from typing import Final

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.core import Paxos
from kvstore.paxos.election import Election
from kvstore.paxos.follower import Follower
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.learner import Learner
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_index import PendingReads
from kvstore.paxos.types import Configuration
from kvstore.peers.transport.thrifty import ThriftySender, _FastestMajority
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    # Acceptors
    Mutant(
        "accepts below the promised ballot",
        Edit(Acceptor.on_accept, "if ballot < self.promised:", "if False:"),
        test="tests/paxos/test_paxos_made_simple.py::test_p1a_proposal_below_promise_is_rejected",
    ),
    Mutant("does not raise the promised ballot on accept", Edit(Acceptor.on_accept, "self._promise(ballot)", "pass")),
    Mutant("does not log a promise", Edit(Acceptor._promise, "self._barrier.record(PromiseRecord(ballot))", "pass")),
    Mutant(
        "treats a vote at an older ballot as a vote at the new one",
        Edit(Acceptor.on_accept, "stored.ballot != ballot or stored.learned", "stored.value != value"),
    ),
    Mutant(
        "logs a learned value as a vote",
        Edit(
            Acceptor.learn,
            "LearnRecord(entry.slot, entry.ballot, entry.value)",
            "AcceptRecord(entry.slot, entry.ballot, entry.value)",
        ),
    ),
    Mutant(
        "acknowledges a heartbeat below the promised ballot",
        Edit(Follower.on_heartbeat, "if message.ballot < self._acceptor.promised:", "if False:"),
        test="tests/paxos/test_reads.py::test_heartbeat_below_promise_is_rejected",
    ),
    Mutant(
        "omits the decided end from a promise",
        Edit(Acceptor.on_prepare, "decided_end=decided_end", "decided_end=message.page_start"),
        test="tests/paxos/test_catch_up.py::test_lagging_leader_learns_the_slots_that_a_promise_reports_as_decided",
    ),
    Mutant(
        "skips a slot between promise pages",
        Edit(Acceptor._read_page, "return tuple(entries), slot", "return tuple(entries), Slot(slot + 1)"),
        test="tests/paxos/test_acceptor.py::test_pages_cover_all_slots_in_order",
    ),
    # Proposers
    Mutant(
        "ignores the values reported in promises",
        Edit(PhaseOne.receive, "for entry in partial.entries:", "for entry in ():"),
    ),
    Mutant(
        "adopts the value of the lowest ballot",
        Edit(PhaseOne._adopt, "entry.ballot > best.ballot", "entry.ballot < best.ballot"),
        test="tests/paxos/test_paxos_made_simple.py::test_p2c_highest_numbered_reported_value_is_proposed",
    ),
    Mutant(
        "counts a promise before its last page",
        Edit(PhaseOne.receive, "if promise.next_page_start is not None:", "if False:"),
        test="tests/paxos/test_leader.py::test_promise_counts_after_last_page",
    ),
    Mutant(
        "treats slots decided elsewhere as empty",
        Edit(
            PhaseOne.receive,
            "max(self.reported_decided_end, promise.decided_end, promise.first_slot)",
            "self.reported_decided_end",
        ),
        test="tests/paxos/test_leader.py::test_phase_1_skips_slots_that_a_promise_reports_as_decided",
    ),
    Mutant(
        "proposes in slots that a late promise reports as decided",
        Edit(Proposer.on_promise, "self.leader_state.skip_reported_slots()", "pass"),
        test="tests/paxos/test_leader.py::test_leader_proposes_nothing_in_slots_that_a_new_voter_reports_as_decided",
    ),
    Mutant(
        "ends phase 1 one promise short of a majority",
        Edit(
            Proposer.on_promise,
            "self._is_quorum(phase_one.promised_by)",
            "len(phase_one.promised_by) >= self._configurations.at(self._learner.decided_end).quorum_size - 1",
        ),
        Edit(
            LeaderState.has_promise_quorum,
            "is_quorum(self.configurations.at(slot), self.phase_one.promised_by)",
            "len(self.phase_one.promised_by) >= self.configurations.at(slot).quorum_size - 1",
        ),
        Edit(
            Proposer._become_leader,
            "_expect_replies(phase_one.promised_by,",
            "_expect_replies(self._configurations.voters_of_undecided_slots(self._learner.decided_end),",
        ),
    ),
    Mutant(
        "does not fill gaps below an adopted value",
        Edit(
            LeaderState.next_recovered_value,
            "entry = self.phase_one.adopted.get(self.next_slot)",
            "while self.next_slot < self.phase_one.recovered_end and self.next_slot not in self.phase_one.adopted:\n"
            "        self.next_slot = Slot(self.next_slot + 1)\n"
            "    entry = self.phase_one.adopted.get(self.next_slot)",
        ),
        test="tests/paxos/test_paxos_made_simple.py::test_new_leader_example",
    ),
    Mutant(
        "reuses the recovered ballot after a restart",
        Edit(
            Proposer.campaign,
            "ballot = Ballot(highest.round + 1, self._acceptor_id)",
            "ballot = highest if highest.acceptor_id == self._acceptor_id "
            "else Ballot(highest.round + 1, self._acceptor_id)",
        ),
        test="tests/paxos/test_paxos_made_simple.py::test_restarted_proposer_never_reuses_its_ballot",
    ),
    Mutant(
        "campaigns without incrementing the round",
        Edit(
            Proposer.campaign,
            "Ballot(highest.round + 1, self._acceptor_id)",
            "Ballot(max(1, highest.round), self._acceptor_id)",
        ),
        test="tests/paxos/test_paxos_made_simple.py::test_restarted_proposer_never_reuses_its_ballot",
    ),
    Mutant(
        "counts duplicate votes",
        Edit(
            LeaderState.record_votes, "proposal.accepted_by[sender]", "proposal.accepted_by[len(proposal.accepted_by)]"
        ),
        Edit(
            LeaderState.record_votes,
            "is_quorum(self.configurations.at(slot), proposal.accepted_by)",
            "len(proposal.accepted_by) >= self.configurations.at(slot).quorum_size",
        ),
    ),
    Mutant(
        "counts the leader's own vote before it is durable",
        Edit(
            LeaderState.record_votes,
            "slot), proposal.accepted_by)",
            "slot), (self.acceptor_id, *proposal.accepted_by))",
        ),
        test="tests/paxos/test_replication.py::test_leaders_own_vote_counts_only_when_durable",
    ),
    Mutant(
        "treats the end of an Accepted range as inclusive",
        Edit(LeaderState.record_votes, "start <= slot < end", "start <= slot <= end"),
    ),
    Mutant(
        "does not retransmit a lost Accept",
        Edit(LeaderState.take_accepts_due, "reply.heartbeat_number <= proposal.sent_after[member]", "True"),
        test="tests/paxos/test_replication.py::test_accept_is_retransmitted_only_after_a_later_heartbeat_has_arrived",
    ),
    Mutant(
        "proposes beyond the in-flight window",
        Edit(
            Proposer.proposal_capacity,
            "self._learner.decided_end + self._config.inflight_slots_max",
            "leader_state.next_slot + 1",
        ),
    ),
    Mutant(
        "ignores the window for values recovered in phase 1",
        Edit(
            Proposer.propose_recovered_values,
            "leader_state.next_slot >= self._learner.decided_end + self._config.inflight_slots_max",
            "False",
        ),
        test="tests/paxos/test_election.py::test_recovered_values_respect_limit_on_slots_in_flight",
    ),
    Mutant(
        "does not step down after promising a higher ballot",
        Edit(Proposer.step_down_if_preempted, "ballot > phase_one.ballot", "False"),
    ),
    # Learners
    Mutant(
        "applies a leader's decided end to a vote at a lower ballot",
        # When a leader announces its decided end, a vote below it is known to be decided only if this condition holds.
        Edit(Learner.decide_below, "(stored.learned or stored.ballot >= ballot)", "True"),
    ),
    Mutant("treats an accepted value as decided", Edit(Learner.decide_learned, " and stored.learned", "")),
    Mutant(
        "sends undecided values during catch-up",
        Edit(Learner.serve_catch_up, "range(start, end)", "range(start, start + 256)"),
    ),
    Mutant(
        "decides chosen slots out of order",
        Edit(
            Proposer.decide_chosen,
            "leader_state.in_flight.get(self._learner.decided_end)",
            "next((f for f in leader_state.in_flight.values() if f.chosen), None)",
        ),
    ),
    Mutant(
        "reports a proposal as decided when another value won its slot",
        Edit(Learner._settle_proposals, "if proposed == value:", "if True:"),
    ),
    Mutant(
        "never switches the catch-up source",
        Edit(
            CatchUpScheduler._rotate_source,
            "(peers.index(self._source) + 1) % len(peers)",
            "peers.index(self._source)",
        ),
        test="tests/paxos/test_catch_up.py::test_timeout_rotates_source",
    ),
    # Configurations
    Mutant(
        "treats half of the voters as a majority",
        Edit(Configuration.quorum_size, "len(self.voters) // 2 + 1", "(len(self.voters) + 1) // 2"),
        test="tests/paxos/test_membership.py::test_quorum_is_majority_of_voters",
    ),
    Mutant(
        "counts the votes of non-voting members",
        Edit(
            LeaderState.record_votes,
            "is_quorum(self.configurations.at(slot), proposal.accepted_by)",
            "len(proposal.accepted_by) >= self.configurations.at(slot).quorum_size",
        ),
        test="tests/paxos/test_leader.py::test_slot_is_chosen_by_quorum_of_distinct_voters",
    ),
    Mutant(
        "uses a configuration before it takes effect",
        Edit(
            LeaderState.record_votes,
            "self.configurations.at(slot)",
            "self.configurations.entries()[-1].configuration",
        ),
        test="tests/paxos/test_membership.py::test_slot_is_chosen_by_its_own_configuration",
    ),
    Mutant(
        "activates a configuration without the reconfiguration delay",
        Edit(ConfigurationSchedule.decide, "slot + self._reconfig_delay_slots", "slot + 1"),
        test="tests/paxos/test_membership.py::test_configuration_takes_effect_after_reconfig_delay",
    ),
    Mutant(
        "proposes before the new configuration's voters have promised",
        Edit(LeaderState.has_promise_quorum, "at(slot)", "entries()[0].configuration"),
        test="tests/paxos/test_membership.py::test_slot_is_chosen_by_its_own_configuration",
    ),
    # Reads
    Mutant(
        "confirms a read one acknowledgement short of a majority",
        Edit(
            ConfigurationSchedule.highest_reached_by_quorum,
            "configuration.quorum_size - 1",
            "max(0, configuration.quorum_size - 2)",
        ),
    ),
    Mutant(
        "confirms a read with an earlier heartbeat round",
        Edit(PendingReads.add, "latest_heartbeat + 1", "latest_heartbeat"),
    ),
    Mutant(
        "serves reads before the slots recovered in phase 1 are decided",
        Edit(PendingReads._has_finished_recovery, "decided_end < self._phase_one.recovered_end", "False"),
        Edit(PendingReads.take_confirmed, "max(self._phase_one.recovered_end, ", "(0 or "),
        test="tests/paxos/test_reads.py::test_read_waits_for_recovered_slots",
    ),
    Mutant(
        "returns a read index below the decided end at arrival",
        # `read.index` is the decided end when the read arrived, and `index_min` applies to all reads.
        Edit(PendingReads.take_confirmed, "max(read.index, index_min)", "index_min"),
    ),
    # A busy leader sends at once to the majority that answers fastest, and delays Accepts and heartbeats to the others.
    Mutant(
        "never sends the heartbeats that it delayed",
        Edit(ThriftySender.messages_to_send_now, "selected += chain(*self._delayed.values())", "pass"),
        test="tests/sim/test_thrifty_leader.py::test_stalled_voter_delays_one_read_briefly",
    ),
    Mutant(
        "drops the Accepts that it delayed",
        Edit(ThriftySender.messages_to_send_now, "self._delayed[to] = queue", "pass"),
        test="tests/sim/test_thrifty_leader.py::test_stalled_voter_delays_one_write_briefly",
    ),
    Mutant(
        "relies on a slow follower because it has clients",
        Edit(ThriftySender.messages_to_send_now, " if self._owes_no_vote(follower)", ""),
        test="tests/sim/test_thrifty_leader.py::test_clients_of_a_slow_follower_do_not_delay_those_of_the_leader",
    ),
    Mutant(
        "keeps a stalled voter in the fastest majority",
        # With a constant key, the voters are no longer ranked by their replies.
        Edit(_FastestMajority.on_reply, "key=self._answered.__getitem__", "key=lambda _voter: 0"),
        test="tests/sim/test_thrifty_leader.py::test_stalled_voter_delays_one_read_briefly",
    ),
    # Elections
    Mutant(
        "believes in a silent leader unless it can campaign",
        Edit(Paxos._on_election_timeout, "self._election.set_leader(None, self._election.ballot)", "pass"),
        test="tests/sim/test_stalled_state.py::test_voter_whose_promise_waits_for_its_disk_gives_up_on_a_silent_leader",
    ),
    Mutant(
        "waits for a silent leader by the adapted timeout",
        Edit(Election.follow, "Delay.LEADER_HEARD", "Delay.CAMPAIGN"),
        test="tests/sim/test_slow_links.py::test_slow_link_does_not_delay_a_later_election",
    ),
    Mutant(
        "bears a quorum's silence for the adapted timeout",
        Edit(
            Proposer.on_heartbeat_reply, "self._detector.heard_from(sender, now)", "self._expect_replies([sender], now)"
        ),
        test="tests/sim/test_slow_links.py::test_slow_link_does_not_keep_a_deaf_leader_in_place",
    ),
    Mutant(
        "campaigns without a pre-vote",
        Edit(
            Follower.start_pre_vote,
            "pre_vote_id = self._election",
            "self._proposer.campaign(now); return True; pre_vote_id = self._election",
        ),
        test="tests/paxos/test_partitions.py::test_flapping_link_costs_at_most_one_round_per_flap",
    ),
    Mutant(
        "leaves a pre-vote rejected after losing the leader too",
        Edit(Follower.on_leader_disconnected, "self.on_pre_vote(sender, PreVote(pre_vote_id), now)", "pass"),
        test="tests/paxos/test_election.py::test_first_follower_to_lose_the_leader_wins_once_the_second_does",
    ),
)
