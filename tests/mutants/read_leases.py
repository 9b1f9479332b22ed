"""Deliberate bugs in read leases, which let a leader serve reads without a quorum round trip.

Each `Edit(function, old, new)` patches source text. The named test, or else a random simulation, must then fail.

A *grant* is an acceptor's commitment to the leader not to help elect another one for some time.
"""

from typing import Final

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.follower import Follower
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.read_lease import ReadLeaseGrants
from tests.mutants.mutant import Edit, Mutant

MUTANTS: Final = (
    Mutant(
        "ignores clock drift in read leases",
        Edit(Proposer.on_heartbeat_reply, "lease_s * (1 - self._config.clock_drift_max)", "lease_s"),
        test="tests/paxos/test_read_lease.py::test_bounded_clock_drift_is_safe",
    ),
    Mutant(
        "promises a higher ballot during a read lease grant",
        Edit(
            Acceptor.on_prepare,
            "if self._read_leases.blocks_candidate(",
            "if sender == self._config.acceptor_id and self._read_leases.blocks_candidate(",
        ),
        test="tests/paxos/test_read_lease.py::test_bounded_clock_drift_is_safe",
    ),
    Mutant(
        "campaigns during its own read lease grant",
        Edit(
            Follower._campaign,
            "if self._read_leases.blocks_candidate(",
            "if False and self._read_leases.blocks_candidate(",
        ),
        Edit(
            Acceptor.on_prepare,
            "if self._read_leases.blocks_candidate(",
            "if sender != self._config.acceptor_id and self._read_leases.blocks_candidate(",
        ),
        test="tests/paxos/test_read_lease.py::test_election_waits_for_lease_expiry",
    ),
    Mutant(
        "forgets read lease grants on restart",
        Edit(
            ReadLeaseGrants.__init__,
            "self._pre_restart_grants_until = pre_restart_grants_until",
            'self._pre_restart_grants_until = float("-inf")',
        ),
        test="tests/paxos/test_read_lease.py::test_restarted_acceptor_waits_one_lease",
    ),
    Mutant(
        "serves lease reads during a leadership transfer",
        Edit(LeaderState.holds_lease, "if self.transfer is not None:", "if False:"),
        test="tests/paxos/test_read_lease.py::test_transfer_gives_up_lease",
    ),
    Mutant(
        "serves lease reads with a single grant",
        Edit(
            LeaderState.holds_lease,
            # `decided_end`, the first undecided slot, selects the member lists in which a quorum is needed.
            "self._configurations.highest_reached_by_quorum(decided_end, expiries)",
            'max(self._lease_expiries.values(), default=float("-inf"))',
        ),
        test="tests/paxos/test_read_lease.py::test_lease_needs_quorum_of_grants",
    ),
)
