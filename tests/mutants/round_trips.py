"""Deliberate bugs in the paths that take one round trip from a follower: shared votes, and vouching for reads."""

from typing import Final

from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_index import PendingReads
from kvstore.paxos.shared_votes import SharedVoteCounter, share_votes
from kvstore.peers.transport.thrifty import ThriftySender
from kvstore.replica.watching import Watching
from tests.mutants.mutant import Edit, Mutant

_TESTS: Final = "tests/paxos/test_shared_votes.py"
_WATCHING_TESTS: Final = "tests/replica/test_watching.py"

MUTANTS: Final = (
    Mutant(
        "leaves shared votes out of the read index",
        Edit(PendingReads.add, "max(decided_end, self._shared_end)", "decided_end"),
    ),
    Mutant(
        "returns a read index before deciding the slots of its shared votes",
        Edit(PendingReads.take_confirmed, "read.index <= decided_end", "True"),
        test=f"{_TESTS}::test_read_waits_for_shared_votes",
    ),
    Mutant(
        "shares a vote that is not durable",
        Edit(
            Proposer._send_accepts,
            "leader_state.mark_announced(",
            "share_votes(leader_state, Accepted(accept.ballot, slot, slot + 1), self._outbox)\n"
            "    leader_state.mark_announced(",
        ),
        test=f"{_TESTS}::test_leader_shares_its_votes_once_durable_with_the_follower_that_waits",
    ),
    Mutant(
        "delays an announcement that a follower's clients wait for",
        Edit(Proposer.decide_chosen, "proposal.awaited_by or ", ""),
        test=f"{_TESTS}::test_decision_is_announced_at_once_to_a_follower_that_is_no_quorum_with_the_leader",
    ),
    Mutant(
        "delays the decisions that a follower's watches wait for",
        Edit(Watching.refresh, "MemberState.decode(report.context).has_watches", "False"),
        test=f"{_WATCHING_TESTS}::test_follower_with_watches_applies_each_write_at_once",
    ),
    Mutant(
        "hurries decisions to a follower that has no watches",
        Edit(Watching.refresh, "MemberState.decode(report.context).has_watches", "True"),
        test=f"{_WATCHING_TESTS}::test_follower_without_watches_costs_no_message",
    ),
    Mutant(
        "hurries decisions to a dead follower that had watches",
        Edit(Watching.refresh, "member in progress.alive", "True"),
        test=f"{_WATCHING_TESTS}::test_dead_follower_costs_no_message",
    ),
    Mutant(
        "delays the Accepts that a follower's watches wait for",
        Edit(ThriftySender._can_wait, " or self._has_watches.get(to)", ""),
        test="tests/peers/transport/test_thrifty.py::test_follower_with_watches_gets_every_accept_at_once",
    ),
    Mutant(
        "relies on a shared vote although the follower lacks an earlier decision",
        Edit(share_votes, "start <= leader.announced_end", "True"),
        test=f"{_TESTS}::test_decision_is_announced_at_once_if_the_follower_has_missed_an_earlier_one",
    ),
    Mutant(
        "counts a shared vote before its own is durable",
        Edit(SharedVoteCounter.learn_chosen, "self._barrier.is_durable(write_id)", "True"),
        test=f"{_TESTS}::test_follower_decides_once_its_own_vote_is_durable",
    ),
    Mutant(
        "counts a shared vote with its own from another ballot",
        Edit(SharedVoteCounter.count, " or own.ballot != votes.ballot", ""),
        test=f"{_TESTS}::test_votes_in_different_ballots_decide_nothing",
    ),
    Mutant(
        "takes a shared vote and its own for a quorum of any voters",
        Edit(SharedVoteCounter.count, "is_quorum(self._learner.configurations.at(slot), pair)", "True"),
        test=f"{_TESTS}::test_two_votes_that_are_no_quorum_decide_nothing",
    ),
    Mutant(
        "counts a shared vote in a slot whose voters are unknown",
        Edit(SharedVoteCounter.count, "min(votes.end, known_end)", "votes.end"),
        test=f"{_TESTS}::test_shared_vote_does_not_count_in_a_slot_whose_voters_are_unknown",
    ),
    Mutant(
        "lets a follower with a higher promise vouch for a read",
        Edit(Proposer.confirm_leadership, " and asker.promised <= leader_state.ballot", ""),
        test=f"{_TESTS}::test_asker_with_a_higher_promise_does_not_vouch",
    ),
    Mutant(
        "lets a follower vouch for the reads of other nodes",
        Edit(PendingReads.take_confirmed, "(acked, read.voucher,", "(acked, self.waiting[-1].voucher,"),
        test=f"{_TESTS}::test_asker_vouches_for_its_own_reads_only",
    ),
)
