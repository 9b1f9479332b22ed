"""Deliberate bugs that flood a slow link or starve its heartbeats. Each names a test of progress."""

from typing import Final

from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.core import Paxos
from kvstore.paxos.flow_control import AcceptFlow
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.learner import Learner
from kvstore.paxos.proposer import Proposer
from kvstore.replica.replica import Replica
from tests.mutants.mutant import Edit, Mutant

_TESTS: Final = "tests/sim/test_slow_links.py"
_CATCH_UP: Final = f"{_TESTS}::test_follower_catches_up_with_little_sent_twice"
_SLOW_UPLINK: Final = f"{_TESTS}::test_leader_with_a_slow_uplink_stays_and_sends_each_value_once"
_ELECTION: Final = f"{_TESTS}::test_election_recovers_a_large_value_over_slow_links"

MUTANTS: Final = (
    Mutant(
        "requests a page again while it is arriving",
        Edit(CatchUpScheduler.on_partial_response, "sender in self._asked_at", "False"),
        test=f"{_CATCH_UP}[large values]",
    ),
    Mutant(
        "requests full pages on a slow link",
        Edit(Paxos._request_missing_slots, "self._catch_up.window.bytes", "self.config.page_bytes_max"),
        test=f"{_CATCH_UP}[long queue]",
    ),
    Mutant(
        "fetches slots that it has accepted from the leader",
        Edit(Learner.count_missing, "stored.learned or stored.ballot == ballot", "False"),
        test=f"{_TESTS}::test_follower_that_cannot_keep_up_gets_heartbeats_and_then_catches_up",
    ),
    Mutant(
        "takes a late page for the answer to the current request",
        Edit(CatchUpScheduler.on_response, "entries[0].slot == self._page_start and ", ""),
        test="tests/paxos/test_catch_up.py::test_late_response_starts_no_second_series_of_requests_and_lengthens_the_timeout",
    ),
    Mutant(
        "sends Accepts to a member that lags too far to vote",
        Edit(LeaderState.try_send, "follower.report.lag_slots >= self._config.lookahead_slots", "False"),
        test=f"{_CATCH_UP}[beyond the lookahead]",
    ),
    Mutant(
        "ignores the window for Accepts",
        Edit(AcceptFlow.try_send, "self._sent_bytes - self._delivered_bytes >= self._window.bytes", "False"),
        test=f"{_TESTS}::test_follower_that_cannot_keep_up_gets_heartbeats_and_then_catches_up",
    ),
    Mutant(
        "retransmits an Accept that is still on its way",
        Edit(LeaderState.take_accepts_due, "reply.heartbeat_number <= proposal.sent_after[member]", "False"),
        test="tests/paxos/test_replication.py::test_accept_is_retransmitted_only_after_a_later_heartbeat_has_arrived",
    ),
    Mutant(
        "suspects a leader whose Accept is still arriving",
        Edit(Paxos._on_sign_of_life, "election.follow(election.ballot, self._now)", "pass"),
        test=f"{_SLOW_UPLINK}[large values-leader]",
    ),
    Mutant(
        "steps down while its Accepts are still arriving",
        Edit(Paxos.heard_from, "self._outbox.send(peer, Receiving())", "pass"),
        test=f"{_SLOW_UPLINK}[large values-leader]",
    ),
    Mutant(
        "requests a promise again while it is arriving",
        Edit(Proposer.send_prepares, "self._detector.is_alive(voter, now)", "False"),
        test=_ELECTION,
    ),
    Mutant(
        "gives up an election while a promise is arriving",
        Edit(Paxos._on_sign_of_life, "election.leader is None and is_electing", "False"),
        test=_ELECTION,
    ),
    Mutant(
        "repeats a forward that is still arriving",
        Edit(Replica.receive, "self._router.on_slow_transfer(sender, now)", "pass"),
        test=f"{_TESTS}::test_writes_are_forwarded_once_over_a_slow_link",
    ),
    Mutant(
        "repeats a forward whose Accept is still arriving",
        Edit(Replica.heard_from, "self._router.on_slow_transfer(sender, now)", "pass"),
        test=f"{_SLOW_UPLINK}[large values-fast]",
    ),
)
