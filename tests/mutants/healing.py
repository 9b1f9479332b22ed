"""Mistakes in how a node that has lost its log comes to vote again."""

from typing import Final

from kvstore.paxos.acceptor_recovery import AcceptorRecovery
from kvstore.paxos.follower import Follower
from kvstore.storage.index import LogIndex
from tests.mutants.mutant import Edit, Mutant

__all__ = ["HEALING"]

HEALING: Final = (
    Mutant(
        "votes again once a quorum has told it what it promised and voted",
        Edit(AcceptorRecovery.can_finish, "all(voter in phase_one.promised_by for voter in voters)", "True"),
        Edit(AcceptorRecovery.can_finish, "len(voters) > 1", "2 * len(phase_one.promised_by) > len(voters)"),
    ),
    Mutant(
        "votes again and leaves out what the others have in flight",
        Edit(
            AcceptorRecovery.finish,
            "for slot in sorted(phase_one.adopted):",
            "phase_one.adopted.clear()\n    for slot in sorted(phase_one.adopted):",
        ),
        test="tests/paxos/stories/test_healing.py::test_it_has_a_vote_in_every_slot_at_once_however_narrow_its_window",
    ),
    Mutant(
        "votes again before it has learned what the others have decided",
        Edit(AcceptorRecovery.can_finish, "decided_end >= phase_one.start_slot", "True"),
        test="tests/paxos/stories/test_healing.py::test_voting_resumes_only_after_catch_up",
    ),
    Mutant(
        "promises though it has forgotten its promises",
        Edit(Follower.on_prepare, "if not self._healing.may_vote and sender != self._me:", "if False:"),
    ),
    Mutant(
        "accepts though it has forgotten its promises",
        Edit(Follower.on_accept, "if not self._healing.may_vote and sender != self._me:", "if False:"),
    ),
    Mutant(
        "confirms leaders though it has forgotten its promises",
        Edit(Follower.on_heartbeat, "if not self._healing.may_vote:", "if False:"),
    ),
    Mutant(
        "votes again before the record that lets it is durable",
        Edit(
            AcceptorRecovery.on_persisted,
            "self._recorded_in is not None and self._gate.is_durable(self._recorded_in)",
            "True",
        ),
    ),
    Mutant(
        "does not remember after a restart that its log was lost",
        Edit(LogIndex.recover, "is_amnesiac=self.is_amnesiac", "is_amnesiac=False"),
    ),
)
