"""Adaptive timeouts (RFC 6298) and validation of the settings that bound them.

The retransmission timeout (RTO) for reaching a quorum is the smoothed round-trip time (SRTT) plus four times its
variation (RTTVAR). After a single sample, that comes to three times the sample. The code calls the RTO
`round_trip_timeout_s`, and caps it at 5 seconds with the settings used here. The election timeout is at least twice the
RTO. A Prepare or Accept is resent after `resend_s`: the RTO, but at least three heartbeat intervals.
"""

import pytest

from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import PaxosConfig
from tests.paxos.harness import node

NODE_1, NODE_2, NODE_3 = node(1), node(2), node(3)


def make_timeouts(*samples: float) -> AdaptiveTimeouts:
    timeouts = AdaptiveTimeouts(PaxosConfig(acceptor_id=NODE_1, heartbeat_s=0.1, election_timeout_s=1.0))
    for round_trip_s in samples:
        timeouts.add_sample(round_trip_s)
    return timeouts


@pytest.mark.parametrize(
    ("samples", "rto_s", "election_timeout_s", "resend_s"),
    [
        ((), 0.0, 1.0, 0.3),
        ((0.001,), 0.003, 1.0, 0.3),
        ((0.15,), 0.45, 1.0, 0.45),
        ((0.4,), 1.2, 2.4, 1.2),
        # SRTT 7/8 · 0.8 + 1/8 · 0.6, RTTVAR 3/4 · 0.4 + 1/4 · 0.2
        ((0.8, 0.6), 0.775 + 4 * 0.35, 4.35, 2.175),
        ((0.4,) * 50, 0.4, 1.0, 0.4),
        ((0.8,) * 50, 0.8, 1.6, 0.8),
        # The election timeout grows at most tenfold.
        ((4.0,), 5.0, 10.0, 5.0),
        ((1000.0,), 5.0, 10.0, 5.0),
    ],
)
def test_timeouts_follow_samples(
    samples: tuple[float, ...], rto_s: float, election_timeout_s: float, resend_s: float
) -> None:
    timeouts = make_timeouts(*samples)
    assert (timeouts.round_trip_timeout_s, timeouts.election_timeout_s, timeouts.resend_s) == pytest.approx(
        (rto_s, election_timeout_s, resend_s), rel=1e-3
    )


def test_two_outliers_are_filtered() -> None:
    """The estimate is updated with the minimum of the last three samples, and restarts if that drops sharply."""
    timeouts = make_timeouts(*[0.001] * 20, 5.0, 5.0)
    assert timeouts.election_timeout_s == 1.0
    timeouts.add_sample(5.0)
    assert timeouts.election_timeout_s > 5.0
    timeouts.add_sample(0.001)
    assert timeouts.election_timeout_s == 1.0


def test_follower_adopts_leader_estimate() -> None:
    timeouts = make_timeouts(0.001)
    timeouts.adopt_leader_estimate(0.7)
    assert timeouts.round_trip_timeout_s == 0.7
    timeouts.adopt_leader_estimate(0.0)
    assert timeouts.round_trip_timeout_s == 0.7, "a new leader has not measured yet"
    timeouts.adopt_leader_estimate(1000.0)
    assert timeouts.round_trip_timeout_s == 5.0
    timeouts.add_sample(0.1)
    assert timeouts.round_trip_timeout_s == pytest.approx(0.3), "a local sample restarts the estimate"


def test_one_pre_vote_is_timed_at_a_time() -> None:
    """The integers are pre-vote ids.

    For the pre-vote whose round trip is being measured, `on_pre_vote_reply` returns the candidate and all nodes that
    have replied so far. For any other, it returns nothing.
    """
    timeouts = make_timeouts()
    timeouts.on_pre_vote_sent(1, NODE_1, now=0.0)
    timeouts.on_pre_vote_sent(2, NODE_1, now=0.6)
    assert timeouts.on_pre_vote_reply(2, NODE_2) == ()
    assert list(timeouts.on_pre_vote_reply(1, NODE_2)) == [NODE_1, NODE_2]
    assert list(timeouts.on_pre_vote_reply(1, NODE_2)) == [NODE_1, NODE_2]
    assert list(timeouts.on_pre_vote_reply(1, NODE_3)) == [NODE_1, NODE_2, NODE_3]
    timeouts.on_pre_vote_quorum(now=1.5)
    assert timeouts.round_trip_timeout_s == pytest.approx(4.5)
    assert timeouts.on_pre_vote_reply(1, NODE_2) == ()


def test_timing_of_unanswered_pre_vote_expires() -> None:
    """A new measurement starts only once the previous one is older than the maximum RTO."""
    timeouts = make_timeouts()
    timeouts.on_pre_vote_sent(1, NODE_1, now=0.0)
    timeouts.on_pre_vote_sent(2, NODE_1, now=5.0)
    timeouts.on_pre_vote_sent(3, NODE_1, now=5.1)
    assert timeouts.on_pre_vote_reply(1, NODE_2) == ()
    assert list(timeouts.on_pre_vote_reply(3, NODE_2)) == [NODE_1, NODE_2]


def test_invalid_settings_are_rejected() -> None:
    with pytest.raises(ValueError, match="heartbeat"):
        PaxosConfig(acceptor_id=node(1), heartbeat_s=1.0, election_timeout_s=1.0)
    with pytest.raises(ValueError, match="heartbeat"):
        PaxosConfig(acceptor_id=node(1), heartbeat_s=0.0)
    # A membership change takes effect `reconfig_delay_slots` slots later, so at most that many may be in flight.
    with pytest.raises(ValueError, match="reconfig_delay_slots"):
        PaxosConfig(acceptor_id=node(1), reconfig_delay_slots=4, inflight_slots_max=5)
