"""Which heartbeats a leader, node 1, withholds from the members that it does not need to confirm a read."""

from dataclasses import replace
from math import inf

import pytest

from kvstore.paxos.messages import Accept, Envelope, Heartbeat, HeartbeatReply
from kvstore.paxos.types import Ballot, Noop
from kvstore.transport.thrifty import DELAY_MAX_S, ThriftyHeartbeats

BALLOT = Ballot(1, 1)
VOTERS, LEARNER = (1, 2, 3, 4, 5), 6
PEERS = [2, 3, 4, 5, LEARNER]


def heartbeat(read_round: int, now: float = 0.0) -> Heartbeat:
    return Heartbeat(BALLOT, 10, read_round, now, 0.0)


def recipients(thrifty: ThriftyHeartbeats, message, now: float = 0.0) -> list[int]:
    return [envelope.to for envelope in thrifty.select([Envelope(peer, message) for peer in PEERS], now)]


def answer(thrifty: ThriftyHeartbeats, read_round: int, *senders: int) -> None:
    for sender in senders:
        thrifty.on_reply(sender, HeartbeatReply(BALLOT, read_round, 0.0, 10, 0.0, 1, 1), VOTERS)


@pytest.fixture
def thrifty() -> ThriftyHeartbeats:
    """Return a filter for which nodes 3 and 5 are the fastest voters."""
    thrifty = ThriftyHeartbeats()
    assert recipients(thrifty, heartbeat(1)) == PEERS
    answer(thrifty, 1, LEARNER, 5, 3, 2, 4)
    return thrifty


def test_others_get_only_the_newest_heartbeat_at_the_deadline(thrifty: ThriftyHeartbeats) -> None:
    assert recipients(thrifty, heartbeat(2)) == [3, 5]
    assert recipients(thrifty, newest := heartbeat(3, 0.001), 0.001) == [3, 5]
    assert thrifty.deadline == DELAY_MAX_S
    assert thrifty.select((), DELAY_MAX_S) == [Envelope(peer, newest) for peer in (2, 4, LEARNER)]
    assert thrifty.deadline == inf


def test_stalled_voter_is_replaced(thrifty: ThriftyHeartbeats) -> None:
    answer(thrifty, 2, 3)
    answer(thrifty, 1, 5)
    answer(thrifty, 2, 4, 2)
    assert recipients(thrifty, heartbeat(3)) == [3, 4]


@pytest.mark.parametrize(
    "message",
    [
        heartbeat(2, DELAY_MAX_S),
        replace(heartbeat(2), decided_end=11),
        replace(heartbeat(2), ballot=Ballot(2, 1)),
        Accept(BALLOT, 10, Noop(), 10),
    ],
)
def test_news_and_infrequent_heartbeats_go_to_everyone(thrifty: ThriftyHeartbeats, message) -> None:
    assert recipients(thrifty, message) == PEERS
