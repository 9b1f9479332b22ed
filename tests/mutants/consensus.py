"""Mutants of Multi-Paxos: acceptors, proposers, learners, reconfiguration and read index."""

from typing import Final

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.configurations import ConfigurationSchedule
from kvstore.paxos.follower import Follower
from kvstore.paxos.leader import LeaderState, PhaseOne
from kvstore.paxos.learner import CatchUpScheduler, Learner
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.types import Configuration
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    # Acceptors
    Mutant(
        "accepts below the promised ballot",
        Edit(Acceptor.accept, "if ballot < self.promised:", "if False:"),
        Edit(Follower.on_accept, "if message.ballot < self._acceptor.promised:", "if False:"),
        test="tests/paxos/test_paxos_made_simple.py"
        "::test_2_2_p1a_it_accepts_unless_it_has_answered_a_prepare_with_a_greater_number",
    ),
    Mutant(
        "does not raise the promised ballot on accept", Edit(Acceptor.accept, "if ballot > self.promised:", "if False:")
    ),
    Mutant("does not log a promise", Edit(Acceptor.prepare, "self._gate.record(PromiseRecord(ballot))", "pass")),
    Mutant(
        "treats a vote at an older ballot as a vote at the new one",
        Edit(Acceptor.accept, "known.ballot == ballot and not known.learned", "known.value == value"),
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
        test="tests/paxos/stories/test_reads.py::test_a_heartbeat_below_the_promise_is_rejected",
    ),
    Mutant(
        "omits the decided end from a promise",
        Edit(Follower.on_prepare, "decided_end=self._learner.decided_end", "decided_end=message.from_slot"),
        test="tests/paxos/stories/test_healing.py::test_voting_resumes_only_after_catch_up",
    ),
    Mutant(
        "skips a slot between promise pages",
        Edit(Acceptor.read_page, "return tuple(entries), slot", "return tuple(entries), Slot(slot + 1)"),
        test="tests/paxos/test_acceptor.py::test_pages_cover_everything_once_in_slot_order",
    ),
    # Proposers
    Mutant(
        "ignores the values reported in promises",
        Edit(PhaseOne.receive, "for entry in partial.entries:", "for entry in ():"),
    ),
    Mutant(
        "adopts the value of the lowest ballot",
        Edit(PhaseOne._adopt, "entry.ballot > best.ballot", "entry.ballot < best.ballot"),
        test="tests/paxos/test_paxos_made_simple.py"
        "::test_2_2_p2c_the_value_of_the_highest_numbered_proposal_among_a_majority",
    ),
    Mutant(
        "counts a promise before its last page",
        Edit(PhaseOne.receive, "if promise.next_slot is not None:", "if False:"),
        test="tests/paxos/test_phase_one.py::test_a_promise_counts_only_with_its_last_page",
    ),
    Mutant(
        "treats slots decided elsewhere as empty",
        Edit(PhaseOne.receive, "max(self.start_slot, promise.decided_end, promise.first_slot)", "self.start_slot"),
        test="tests/paxos/test_phase_one.py::test_proposing_begins_where_nobody_has_decided",
    ),
    Mutant(
        "ends phase 1 one promise short of a majority",
        Edit(
            Proposer._has_enough_promises,
            "self._configurations.quorum_everywhere(self._learner.decided_end, phase_one.promised_by)",
            "len(phase_one.promised_by) >= self._configurations.at(self._learner.decided_end).quorum_size - 1",
        ),
        Edit(
            LeaderState.may_propose,
            "is_quorum(self._configurations.at(slot), self.phase_one.promised_by)",
            "len(self.phase_one.promised_by) >= self._configurations.at(slot).quorum_size - 1",
        ),
        Edit(
            LeaderState.__init__,
            "dict.fromkeys(phase_one.promised_by, now)",
            "dict.fromkeys(configurations.voters(decided_end), now)",
        ),
    ),
    Mutant(
        "does not fill gaps below an adopted value",
        Edit(
            LeaderState.next_recovered_value,
            "entry = self.phase_one.adopted.get(self.next_slot)",
            "while self.next_slot < self.phase_one.end_slot and self.next_slot not in self.phase_one.adopted:\n"
            "        self._next_slot = Slot(self.next_slot + 1)\n"
            "    entry = self.phase_one.adopted.get(self.next_slot)",
        ),
        test="tests/paxos/test_paxos_made_simple.py::test_3_the_new_leader_of_the_example",
    ),
    Mutant(
        "reuses the recovered ballot after a restart",
        Edit(
            Follower._campaign,
            "ballot = Ballot(highest.round + 1, self._me)",
            "ballot = highest if highest.node_id == self._me else Ballot(highest.round + 1, self._me)",
        ),
        test="tests/paxos/test_paxos_made_simple.py"
        "::test_2_1_agents_may_stop_and_restart_because_they_remember_on_disk",
    ),
    Mutant(
        "campaigns without incrementing the round",
        Edit(Follower._campaign, "Ballot(highest.round + 1, self._me)", "Ballot(max(1, highest.round), self._me)"),
        test="tests/paxos/test_paxos_made_simple.py"
        "::test_2_1_agents_may_stop_and_restart_because_they_remember_on_disk",
    ),
    Mutant(
        "counts duplicate votes",
        Edit(LeaderState.record_votes, "flight.accepted_by[sender]", "flight.accepted_by[len(flight.accepted_by)]"),
        Edit(
            LeaderState.record_votes,
            "is_quorum(self._configurations.at(slot), flight.accepted_by)",
            "len(flight.accepted_by) >= self._configurations.at(slot).quorum_size",
        ),
    ),
    Mutant(
        "counts the leader's own vote before it is durable",
        Edit(LeaderState.record_votes, "slot), flight.accepted_by)", "slot), (self._node_id, *flight.accepted_by))"),
        test="tests/paxos/stories/test_writes.py::test_the_leaders_own_acceptance_counts_only_once_it_is_durable",
    ),
    Mutant(
        "treats the end of an Accepted range as inclusive",
        Edit(LeaderState.record_votes, "if start <= slot < end", "if start <= slot <= end"),
        Edit(LeaderState.record_votes, "range(start, end)", "range(start, end + 1)"),
    ),
    Mutant(
        "does not retransmit a lost Accept", Edit(Proposer._tick_leader, "member not in flight.accepted_by", "False")
    ),
    Mutant(
        "proposes beyond the in-flight window",
        Edit(
            Proposer.window_free,
            "self._learner.decided_end + self._config.inflight_slots_max",
            "leadership.next_slot + 1",
        ),
    ),
    Mutant(
        "ignores the window for values recovered in phase 1",
        Edit(
            Proposer.propose_recovered_values,
            "leadership.next_slot >= self._learner.decided_end + self._config.inflight_slots_max",
            "False",
        ),
        test="tests/paxos/scenarios/test_elections.py::test_inherited_slots_respect_the_window",
    ),
    Mutant(
        "does not step down after promising a higher ballot",
        Edit(Proposer.step_down_if_preempted, "ballot > phase_one.ballot", "False"),
    ),
    # Learners
    Mutant(
        "applies a leader's decided end to a vote at a lower ballot",
        Edit(Learner.decide_below, "(known.learned or known.ballot >= ballot)", "True"),
    ),
    Mutant("treats an accepted value as decided", Edit(Learner.decide_learned, " and known.learned", "")),
    Mutant(
        "sends undecided values during catch-up",
        Edit(Learner.serve_catch_up, "min(self.decided_end, start + self._config.page_entries_max)", "start + 256"),
    ),
    Mutant(
        "decides chosen slots out of order",
        Edit(
            Proposer.decide_chosen,
            "leadership.in_flight.get(self._learner.decided_end)",
            "next((f for f in leadership.in_flight.values() if f.chosen), None)",
        ),
    ),
    Mutant(
        "reports a proposal as decided when another value won its slot",
        Edit(Learner.decide, "if proposed == value:", "if True:"),
    ),
    Mutant(
        "never switches the catch-up source",
        Edit(
            CatchUpScheduler._rotate_source,
            "(others.index(self._source) + 1) % len(others)",
            "others.index(self._source)",
        ),
        test="tests/paxos/test_catch_up.py::test_a_silent_source_is_passed_over",
    ),
    # Configurations
    Mutant(
        "treats half of the voters as a majority",
        Edit(Configuration.quorum_size, "len(self.voters) // 2 + 1", "(len(self.voters) + 1) // 2"),
        test="tests/paxos/test_configurations.py::test_a_quorum_is_a_majority_of_the_voters",
    ),
    Mutant(
        "counts the votes of learners",
        Edit(
            LeaderState.record_votes,
            "is_quorum(self._configurations.at(slot), flight.accepted_by)",
            "len(flight.accepted_by) >= self._configurations.at(slot).quorum_size",
        ),
        test="tests/paxos/test_leadership.py::test_a_slot_is_chosen_by_a_quorum_of_its_voters",
    ),
    Mutant(
        "uses a configuration before it takes effect",
        Edit(
            LeaderState.record_votes,
            "self._configurations.at(slot)",
            "self._configurations.snapshot()[-1].configuration",
        ),
        test="tests/paxos/stories/test_membership.py::test_a_slot_is_chosen_by_the_configuration_that_governs_it",
    ),
    Mutant(
        "activates a configuration without the alpha delay",
        Edit(ConfigurationSchedule.decide, "slot + self._alpha", "slot + 1"),
        test="tests/paxos/test_configurations.py::test_what_is_decided_in_a_slot_governs_alpha_slots_later",
    ),
    Mutant(
        "proposes before the new configuration's voters have promised",
        Edit(LeaderState.may_propose, "at(slot)", "snapshot()[0].configuration"),
        test="tests/paxos/stories/test_membership.py::test_a_slot_is_chosen_by_the_configuration_that_governs_it",
    ),
    # Reads
    Mutant(
        "confirms a read one acknowledgement short of a majority",
        Edit(
            ConfigurationSchedule.quorum_floor, "configuration.quorum_size - 1", "max(0, configuration.quorum_size - 2)"
        ),
    ),
    Mutant(
        "confirms a read with an earlier heartbeat round",
        Edit(LeaderState.add_read, "self.read_round + 1", "self.read_round"),
    ),
    Mutant(
        "serves reads before the slots recovered in phase 1 are decided",
        Edit(LeaderState.take_confirmed_reads, "decided_end < self.phase_one.end_slot or ", ""),
        Edit(LeaderState.take_confirmed_reads, "max(self.phase_one.end_slot, ", "(0 or "),
        test="tests/paxos/stories/test_reads.py::test_a_new_leaders_reads_wait_for_the_slots_of_its_phase_1",
    ),
    Mutant(
        "returns a read index below the decided end at arrival",
        Edit(LeaderState.take_confirmed_reads, "max(r.index, end)", "end"),
    ),
)
