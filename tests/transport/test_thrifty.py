"""Which heartbeats a leader, node 1, withholds from the members that it does not need to confirm a read.

Linearizable reads wait for a majority to answer a heartbeat. `read_round` numbers the heartbeats, and `decided_end` is
the leader's commit position.
"""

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
    return Heartbeat(BALLOT, decided_end=10, read_round=read_round, sent_at=now)


def recipients(thrifty: ThriftyHeartbeats, message, now: float = 0.0) -> list[int]:
    return [envelope.to for envelope in thrifty.select([Envelope(peer, message) for peer in PEERS], now)]


def answer(thrifty: ThriftyHeartbeats, *, read_round: int, senders: list[int]) -> None:
    for sender in senders:
        thrifty.on_reply(sender, HeartbeatReply(BALLOT, read_round, sent_at=0.0, decided_end=10), VOTERS)


@pytest.fixture
def thrifty() -> ThriftyHeartbeats:
    """Return a filter for which nodes 3 and 5 are the fastest voters."""
    thrifty = ThriftyHeartbeats()
    assert recipients(thrifty, heartbeat(1)) == PEERS
    answer(thrifty, read_round=1, senders=[LEARNER, 5, 3, 2, 4])
    return thrifty


def test_others_get_only_the_newest_heartbeat_at_the_deadline(thrifty: ThriftyHeartbeats) -> None:
    assert recipients(thrifty, heartbeat(2)) == [3, 5]
    assert recipients(thrifty, newest := heartbeat(3, 0.001), 0.001) == [3, 5]
    assert thrifty.deadline == DELAY_MAX_S
    assert thrifty.select((), DELAY_MAX_S) == [Envelope(peer, newest) for peer in (2, 4, LEARNER)]
    assert thrifty.deadline == inf


def test_stalled_voter_is_replaced(thrifty: ThriftyHeartbeats) -> None:
    answer(thrifty, read_round=2, senders=[3])
    answer(thrifty, read_round=1, senders=[5])  # a late reply does not count
    answer(thrifty, read_round=2, senders=[4, 2])
    assert recipients(thrifty, heartbeat(3)) == [3, 4]


@pytest.mark.parametrize(
    "message",
    [
        heartbeat(2, DELAY_MAX_S),
        replace(heartbeat(2), decided_end=11),
        replace(heartbeat(2), ballot=Ballot(2, 1)),
        Accept(BALLOT, slot=10, value=Noop(), decided_end=10),
    ],
)
def test_new_information_and_infrequent_heartbeats_go_to_everyone(thrifty: ThriftyHeartbeats, message) -> None:
    assert recipients(thrifty, message) == PEERS
