"""How long a quorum is waited for: the arithmetic of RFC 6298, and the bounds."""

import pytest

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import PaxosConfig
from tests.paxos.bench import node

ME, TWO, THREE = node(1), node(2), node(3)


def waits(*measured: float) -> AdaptiveTimeouts:
    """Waits of at least 1 s for an election and 0.3 s for a message, after these measurements."""
    made = AdaptiveTimeouts(PaxosConfig(node_id=ME, heartbeat_s=0.1, election_timeout_s=1.0, timeout_growth_max=10.0))
    for round_trip_s in measured:
        made.add_sample(round_trip_s)
    return made


@pytest.mark.parametrize(
    ("measured", "answer_s", "election_timeout_s", "resend_s"),
    [
        ((), 0.0, 1.0, 0.3),
        ((0.001,), 0.003, 1.0, 0.3),
        ((0.15,), 0.45, 1.0, 0.45),
        ((0.4,), 1.2, 2.4, 1.2),
        # SRTT 7/8 · 0.8 + 1/8 · 0.6, RTTVAR 3/4 · 0.4 + 1/4 · 0.2
        ((0.8, 0.6), 0.775 + 4 * 0.35, 4.35, 2.175),
        ((0.4,) * 50, 0.4, 1.0, 0.4),
        ((0.8,) * 50, 0.8, 1.6, 0.8),
        # No wait grows to more than ten times the least.
        ((4.0,), 5.0, 10.0, 5.0),
        ((1000.0,), 5.0, 10.0, 5.0),
    ],
)
def test_waits_follow_what_was_measured(
    measured: tuple[float, ...], answer_s: float, election_timeout_s: float, resend_s: float
) -> None:
    made = waits(*measured)
    assert (made.quorum_rto_s, made.election_timeout_s, made.resend_s) == pytest.approx(
        (answer_s, election_timeout_s, resend_s), rel=1e-3
    )


def test_what_stood_still_for_a_while_is_not_far_away() -> None:
    """Two late answers count for nothing. More do, until one comes as soon as before."""
    made = waits(*[0.001] * 20, 5.0, 5.0)
    assert made.election_timeout_s == 1.0
    made.add_sample(5.0)
    assert made.election_timeout_s > 5.0
    made.add_sample(0.001)
    assert made.election_timeout_s == 1.0


def test_a_follower_waits_as_its_leader_does() -> None:
    made = waits(0.001)
    made.adopt_leader_estimate(0.7)
    assert made.quorum_rto_s == 0.7
    made.adopt_leader_estimate(0.0)
    assert made.quorum_rto_s == 0.7, "a new leader has not measured yet"
    made.adopt_leader_estimate(1000.0)
    assert made.quorum_rto_s == 5.0
    made.add_sample(0.1)
    assert made.quorum_rto_s == pytest.approx(0.3), "the first measurement of its own"


def test_one_doubt_at_a_time_is_timed() -> None:
    """A later one, asked because the first seemed unanswered, would be taken to be answered by the first's answers."""
    made = waits()
    made.on_pre_vote_sent(1, ME, 0.0)
    made.on_pre_vote_sent(2, ME, 0.6)
    assert made.on_pre_vote_reply(2, TWO) == ()
    assert list(made.on_pre_vote_reply(1, TWO)) == [ME, TWO]
    assert list(made.on_pre_vote_reply(1, TWO)) == [ME, TWO]
    assert list(made.on_pre_vote_reply(1, THREE)) == [ME, TWO, THREE]
    made.on_pre_vote_quorum(1.5)
    assert made.quorum_rto_s == pytest.approx(4.5)
    assert made.on_pre_vote_reply(1, TWO) == ()


def test_a_doubt_that_nobody_answers_is_given_up() -> None:
    made = waits()
    made.on_pre_vote_sent(1, ME, 0.0)
    made.on_pre_vote_sent(2, ME, 5.0)
    made.on_pre_vote_sent(3, ME, 5.1)
    assert made.on_pre_vote_reply(1, TWO) == ()
    assert list(made.on_pre_vote_reply(3, TWO)) == [ME, TWO]
