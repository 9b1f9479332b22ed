"""A *thrifty* leader, node 1, sends at once to its fastest majority only, and to the other members at a deadline.

Linearizable reads wait for a majority to answer a heartbeat. A message's `decided_end` announces that all earlier slots
are decided.
"""

from dataclasses import replace
from math import inf

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.paxos_pb2 import MemberState

from kvstore.paxos.messages import Accept, Accepted, Envelope, Heartbeat, HeartbeatReply
from kvstore.paxos.types import ZERO_BALLOT, Ballot, Noop
from kvstore.peers.transport.thrifty import DELAY_MAX_S, ThriftySender
from kvstore.replica.messages import Forward, ReadIndex

BALLOT = Ballot(1, 1)
VOTERS, LEARNER = (1, 2, 3, 4, 5), 6
PEERS = [2, 3, 4, 5, LEARNER]


def heartbeat(heartbeat_number: int, now: float = 0.0) -> Heartbeat:
    return Heartbeat(BALLOT, decided_end=10, heartbeat_number=heartbeat_number, sent_at=now)


def recipients(thrifty: ThriftySender, message, now: float = 0.0) -> list[int]:
    return [envelope.to for envelope in thrifty.messages_to_send_now([Envelope(peer, message) for peer in PEERS], now)]


def answer(thrifty: ThriftySender, *, heartbeat_number: int, senders: list[int]) -> None:
    for sender in senders:
        thrifty.on_received(sender, HeartbeatReply(BALLOT, heartbeat_number, sent_at=0.0, decided_end=10), VOTERS)


@pytest.fixture
def thrifty() -> ThriftySender:
    """Return a sender for which nodes 3 and 5 are the fastest voters."""
    thrifty = ThriftySender()
    assert recipients(thrifty, heartbeat(1)) == PEERS
    answer(thrifty, heartbeat_number=1, senders=[LEARNER, 5, 3, 2, 4])
    return thrifty


def test_others_get_only_the_newest_heartbeat_at_the_deadline(thrifty: ThriftySender) -> None:
    assert recipients(thrifty, heartbeat(2)) == [3, 5]
    assert recipients(thrifty, newest := heartbeat(3, now=0.001), now=0.001) == [3, 5]
    assert thrifty.deadline == DELAY_MAX_S
    assert thrifty.messages_to_send_now((), now=DELAY_MAX_S) == [Envelope(peer, newest) for peer in (2, 4, LEARNER)]
    assert thrifty.deadline == inf


def test_stalled_voter_is_replaced(thrifty: ThriftySender) -> None:
    answer(thrifty, heartbeat_number=2, senders=[3])
    answer(thrifty, heartbeat_number=1, senders=[5])  # a late reply does not count
    answer(thrifty, heartbeat_number=2, senders=[4, 2])
    assert recipients(thrifty, heartbeat(3)) == [3, 4]


def test_stalled_voter_is_replaced_by_one_that_trails_the_fastest(thrifty: ThriftySender) -> None:
    answer(thrifty, heartbeat_number=3, senders=[3])
    answer(thrifty, heartbeat_number=2, senders=[4])
    assert recipients(thrifty, heartbeat(4)) == [3, 4]


@pytest.mark.parametrize(
    "message",
    [
        heartbeat(2, now=DELAY_MAX_S),
        replace(heartbeat(2), decided_end=11),
        replace(heartbeat(2), ballot=Ballot(2, 1)),
        Accept(BALLOT, slot=10, value=Noop(), decided_end=10),
    ],
)
def test_new_information_and_infrequent_heartbeats_go_to_everyone(thrifty: ThriftySender, message) -> None:
    assert recipients(thrifty, message) == PEERS


def accept(slot: int) -> Accept:
    return Accept(BALLOT, slot, Noop(), decided_end=slot)


@pytest.fixture
def after_write(thrifty: ThriftySender) -> ThriftySender:
    """Return a sender for which nodes 2 and 3 vote first, although node 5 answers heartbeats faster."""
    assert recipients(thrifty, accept(10)) == PEERS
    for sender in (LEARNER, 2, 3, 4, 5):
        thrifty.on_received(sender, Accepted(BALLOT, start=10, end=11), VOTERS)
    return thrifty


def test_others_get_all_accepts_at_the_deadline(after_write: ThriftySender) -> None:
    assert recipients(after_write, accept(11)) == recipients(after_write, accept(12)) == [2, 3]
    expected = [Envelope(peer, accept(slot)) for peer in (4, 5, LEARNER) for slot in (11, 12)]
    assert after_write.messages_to_send_now((), now=DELAY_MAX_S) == expected


def test_decision_does_not_overtake_its_accept(after_write: ThriftySender) -> None:
    recipients(after_write, accept(11))
    decision = Envelope(4, replace(heartbeat(2), decided_end=12))
    assert after_write.messages_to_send_now([decision], now=0.0) == [Envelope(4, accept(11)), decision]


@pytest.mark.parametrize("message", [Forward(1, CommandBatch()), ReadIndex(1, ZERO_BALLOT)])
def test_follower_with_a_request_stands_in_for_the_next_accept(after_write: ThriftySender, message) -> None:
    after_write.on_received(4, message, VOTERS)
    assert recipients(after_write, accept(11)) == [2, 4]
    assert recipients(after_write, accept(12)) == [2, 3, 3]  # node 3 gets the delayed one first


def test_follower_that_owes_a_vote_stands_in_for_nobody(after_write: ThriftySender) -> None:
    after_write.on_received(4, Forward(1, CommandBatch()), VOTERS)
    recipients(after_write, accept(11))
    after_write.on_received(4, Forward(2, CommandBatch()), VOTERS)
    assert set(recipients(after_write, accept(12))) == {2, 3, 4}


def test_learner_stands_in_for_nobody(after_write: ThriftySender) -> None:
    after_write.on_received(LEARNER, Forward(1, CommandBatch()), VOTERS)
    assert recipients(after_write, accept(11)) == [2, 3, LEARNER]


def test_follower_with_watches_gets_every_accept_at_once() -> None:
    thrifty = ThriftySender()
    assert recipients(thrifty, Accept(BALLOT, 10, Noop(), decided_end=10)) == PEERS
    for sender in (3, 5):
        thrifty.on_received(sender, Accepted(BALLOT, 10, 11), VOTERS)

    for slot, has_watches, expected in ((11, True, [2, 3, 5]), (12, False, [3, 5])):
        context = MemberState(has_watches=has_watches).SerializeToString()
        thrifty.on_received(2, HeartbeatReply(BALLOT, slot, sent_at=0.0, decided_end=10, context=context), VOTERS)
        assert recipients(thrifty, Accept(BALLOT, slot, Noop(), decided_end=10)) == expected
