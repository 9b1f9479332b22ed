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
        test="tests/paxos/test_acceptor_recovery.py::test_all_votes_are_restored_regardless_of_window",
    ),
    Mutant(
        "ends recovery before catching up",
        Edit(AcceptorRecovery.can_finish, "decided_end >= phase_one.start_slot", "True"),
        test="tests/paxos/test_acceptor_recovery.py::test_voting_resumes_only_after_catch_up",
    ),
    Mutant(
        "promises during recovery",
        Edit(Follower.on_prepare, "if not self._recovery.may_vote and sender != self._node_id:", "if False:"),
    ),
    Mutant(
        "accepts during recovery",
        Edit(Follower.on_accept, "if not self._recovery.may_vote and sender != self._node_id:", "if False:"),
    ),
    Mutant(
        "acknowledges heartbeats during recovery",
        Edit(Follower.on_heartbeat, "if not self._recovery.may_vote:", "if False:"),
    ),
    Mutant(
        "votes before the recovery record is durable",
        Edit(
            AcceptorRecovery.on_persisted,
            "self._final_write_id is not None and self._barrier.is_durable(self._final_write_id)",
            "True",
        ),
    ),
    Mutant(
        "abandons recovery after a restart",
        Edit(LogIndex.recover, "is_recovering=self.is_recovering", "is_recovering=False"),
    ),
)
