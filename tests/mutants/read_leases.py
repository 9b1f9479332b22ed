"""Mutants of read leases, which let a leader serve reads without a quorum round trip."""

from typing import Final

from kvstore.paxos.follower import Follower
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_lease import LeaseGrants
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    Mutant(
        "ignores clock drift in read leases",
        Edit(Proposer.on_heartbeat_reply, "lease_s * (1 - self._config.clock_drift_max)", "lease_s"),
        test="tests/paxos/leases/test_elections.py::test_clocks_may_drift_within_the_bound",
    ),
    Mutant(
        "promises a higher ballot during a read lease grant",
        Edit(
            Follower.on_prepare,
            "if self._lease_grants.forbids(",
            "if sender == self._me and self._lease_grants.forbids(",
        ),
        test="tests/paxos/leases/test_elections.py::test_clocks_may_drift_within_the_bound",
    ),
    Mutant(
        "campaigns during its own read lease grant",
        Edit(Follower._campaign, "if self._lease_grants.forbids(", "if False and self._lease_grants.forbids("),
        Edit(
            Follower.on_prepare,
            "if self._lease_grants.forbids(",
            "if sender != self._me and self._lease_grants.forbids(",
        ),
        test="tests/paxos/leases/test_elections.py::test_no_candidate_is_heard_before_the_lease_has_ended",
    ),
    Mutant(
        "forgets read lease grants on restart",
        Edit(LeaseGrants.__init__, "self._restarted_until = restarted_until", 'self._restarted_until = float("-inf")'),
        test="tests/paxos/leases/test_restarts.py::test_a_restarted_acceptor_hears_nobody_for_a_whole_lease",
    ),
    Mutant(
        "serves lease reads during a leadership transfer",
        Edit(LeaderState.holds_lease, "if self.transferring is not None:", "if False:"),
        test="tests/paxos/leases/test_handing_over.py::test_who_hands_over_reads_by_its_lease_no_more",
    ),
    Mutant(
        "serves lease reads with a single grant",
        Edit(
            LeaderState.holds_lease,
            'self._configurations.quorum_floor(decided_end, self._leases | {self._node_id: float("inf")})',
            'max(self._leases.values(), default=float("-inf"))',
        ),
        test="tests/paxos/leases/test_reads.py::test_it_takes_a_quorum_of_grants",
    ),
)
