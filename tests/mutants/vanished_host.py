"""Deliberate bugs in the detection of a vanished host."""

from typing import Final

from kvstore.paxos.follower import Follower
from kvstore.peers.transport.host_monitor import HostMonitor
from kvstore.replica.replica import Replica
from tests.mutants.mutant import Edit, Mutant

_SCENARIOS: Final = "tests/sim/test_vanished_host.py"
_RULES: Final = "tests/peers/transport/test_host_monitor.py"

MUTANTS: Final = (
    Mutant(
        "waits for the election timeout after a host has vanished",
        Edit(HostMonitor.poll, "self._on_vanished(leader)", "pass"),
        test=f"{_SCENARIOS}::test_waiting_requests_finish_soon",
    ),
    Mutant(
        "leaves a pre-vote rejected after losing the leader too",
        Edit(Follower.on_leader_disconnected, "self.on_pre_vote(sender, PreVote(pre_vote_id), now)", "pass"),
        test="tests/paxos/test_election.py::test_first_follower_to_lose_the_leader_wins_once_the_second_does",
    ),
    Mutant(
        "takes a paused process for a vanished host",
        Edit(HostMonitor.poll, "self._unanswered = 0", "pass"),
        test=f"{_RULES}::test_any_answer_restarts_the_count_of_probes",
    ),
    Mutant(
        "takes one lost probe for a vanished host",
        Edit(HostMonitor.poll, ">= _UNANSWERED_PROBES", ">= 1"),
        test=f"{_RULES}::test_probes_that_tcp_holds_back_do_not_count",
    ),
    Mutant(
        "takes a long round trip for a vanished host",
        Edit(HostMonitor.poll, "traffic.answer_timeout_s", "0"),
        test=f"{_SCENARIOS}::test_leader_that_keeps_pausing_is_not_suspected",
    ),
    Mutant(
        "is no more patient with a long election timeout",
        Edit(HostMonitor.poll, "self._patience_s", "0"),
        test=f"{_RULES}::test_long_election_timeout_delays_the_verdict_but_not_the_probes",
    ),
    Mutant(
        "takes probes that TCP holds back for a vanished host",
        Edit(HostMonitor.poll, "self._sent not in (None, traffic.sent)", "self._sent is not None"),
        test=f"{_RULES}::test_probes_that_tcp_holds_back_do_not_count",
    ),
    Mutant(
        "stops forwarding to a leader that it mistook for a vanished host",
        Edit(Replica.host_vanished, "self._paxos.on_link_lost(", "self.link_lost("),
        test=f"{_SCENARIOS}::test_one_follower_cannot_depose_the_leader",
    ),
)
