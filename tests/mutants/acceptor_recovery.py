"""Mutants of acceptor recovery, which a node runs after losing its log."""

from typing import Final

from kvstore.paxos.acceptor_recovery import AcceptorRecovery
from kvstore.paxos.follower import Follower
from kvstore.storage.index import LogIndex
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    Mutant(
        "ends recovery with promises from only a quorum",
        Edit(AcceptorRecovery.can_finish, "all(voter in phase_one.promised_by for voter in voters)", "True"),
        Edit(AcceptorRecovery.can_finish, "len(voters) > 1", "2 * len(phase_one.promised_by) > len(voters)"),
    ),
    Mutant(
        "ends recovery without adopting in-flight values",
        Edit(
            AcceptorRecovery.finish,
            "for slot in sorted(phase_one.adopted):",
            "phase_one.adopted.clear()\n    for slot in sorted(phase_one.adopted):",
        ),
        test="tests/paxos/stories/test_healing.py::test_it_has_a_vote_in_every_slot_at_once_however_narrow_its_window",
    ),
    Mutant(
        "ends recovery before catching up",
        Edit(AcceptorRecovery.can_finish, "decided_end >= phase_one.start_slot", "True"),
        test="tests/paxos/stories/test_healing.py::test_voting_resumes_only_after_catch_up",
    ),
    Mutant(
        "promises during recovery",
        Edit(Follower.on_prepare, "if not self._healing.may_vote and sender != self._me:", "if False:"),
    ),
    Mutant(
        "accepts during recovery",
        Edit(Follower.on_accept, "if not self._healing.may_vote and sender != self._me:", "if False:"),
    ),
    Mutant(
        "acknowledges heartbeats during recovery",
        Edit(Follower.on_heartbeat, "if not self._healing.may_vote:", "if False:"),
    ),
    Mutant(
        "votes before the recovery record is durable",
        Edit(
            AcceptorRecovery.on_persisted,
            "self._recorded_in is not None and self._gate.is_durable(self._recorded_in)",
            "True",
        ),
    ),
    Mutant(
        "abandons recovery after a restart", Edit(LogIndex.recover, "is_amnesiac=self.is_amnesiac", "is_amnesiac=False")
    ),
)
