"""The durability barrier: holding messages until their write is durable, and coalescing Accepted ranges.

`accepted(start, end)` is a vote for the slots [start, end), by default only for `start`.
"""

import pytest

from kvstore.paxos.durability import (
    AcceptRecord,
    DurabilityBarrier,
    LearnRecord,
    LogWrite,
    PromiseRecord,
    RecoveredState,
)
from kvstore.paxos.messages import Accepted, Message, Prepare
from kvstore.paxos.types import ZERO_BALLOT, Ballot, WriteId
from tests.paxos.harness import ballot, node, payload, slot

Addressed = tuple[int, Message]
BALLOT = ballot(1, by=1)  # round 1, proposed by node 1


@pytest.fixture
def barrier() -> DurabilityBarrier:
    return DurabilityBarrier(durable_promise=ZERO_BALLOT)


def envelope(message: Message, to: int = 2) -> Addressed:
    return node(to), message


def accepted(start: int, end: int | None = None, *, in_ballot: Ballot = BALLOT, to: int = 2) -> Addressed:
    return envelope(Accepted(in_ballot, start=slot(start), end=slot(start + 1 if end is None else end)), to)


def record(barrier: DurabilityBarrier, number: int = 0) -> None:
    barrier.record(AcceptRecord(slot(number), BALLOT, payload(str(number))))


def test_message_passes_without_pending_records(barrier: DurabilityBarrier) -> None:
    assert not barrier.hold(*accepted(0))
    assert barrier.take_write() is None


def test_message_waits_for_its_write(barrier: DurabilityBarrier) -> None:
    record(barrier)
    assert barrier.hold(*accepted(0))
    write = barrier.take_write()
    assert write == LogWrite(WriteId(1), (AcceptRecord(slot(0), BALLOT, payload("0")),))
    assert barrier.take_write() is None
    assert barrier.hold(*accepted(9)), "the write is taken but not durable"
    assert barrier.on_persisted(write.write_id) == [accepted(0), accepted(9)]
    assert not barrier.hold(*accepted(1))


def test_persisting_a_write_covers_earlier_writes(barrier: DurabilityBarrier) -> None:
    record(barrier, 0)
    barrier.hold(*accepted(0))
    barrier.take_write()
    record(barrier, 5)
    barrier.hold(*accepted(5))
    second = barrier.take_write()
    assert barrier.on_persisted(second.write_id) == [accepted(0), accepted(5)]


def test_persisting_a_write_does_not_cover_later_writes(barrier: DurabilityBarrier) -> None:
    record(barrier, 0)
    barrier.hold(*accepted(0))
    first = barrier.take_write()
    record(barrier, 5)
    barrier.hold(*accepted(5))
    second = barrier.take_write()
    assert barrier.on_persisted(first.write_id) == [accepted(0)]
    assert barrier.on_persisted(first.write_id) == [], "duplicate report"
    assert barrier.on_persisted(second.write_id) == [accepted(5)]


def test_adjacent_accepted_are_coalesced(barrier: DurabilityBarrier) -> None:
    for number in (3, 4, 5):
        record(barrier, number)
        assert barrier.hold(*accepted(number))
    assert barrier.on_persisted(barrier.take_write().write_id) == [accepted(3, 6)]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (accepted(3), accepted(5)),
        (accepted(3), accepted(4, to=3)),
        (accepted(3), accepted(4, in_ballot=ballot(2, by=2))),
        (accepted(3), accepted(2)),
        (accepted(3), envelope(Prepare(BALLOT, slot(4)))),
    ],
    ids=["a hole", "another receiver", "another ballot", "backwards", "another message"],
)
def test_other_messages_are_not_coalesced(barrier: DurabilityBarrier, first: Addressed, second: Addressed) -> None:
    record(barrier)
    barrier.hold(*first)
    barrier.hold(*second)
    assert barrier.on_persisted(barrier.take_write().write_id) == [first, second]


def test_no_coalescing_across_writes(barrier: DurabilityBarrier) -> None:
    record(barrier, 3)
    barrier.hold(*accepted(3))
    first = barrier.take_write()
    record(barrier, 4)
    barrier.hold(*accepted(4))
    second = barrier.take_write()
    assert barrier.on_persisted(first.write_id) == [accepted(3)]
    assert barrier.on_persisted(second.write_id) == [accepted(4)]


def test_durable_promise_advances_with_persisted_writes() -> None:
    barrier = DurabilityBarrier(durable_promise=BALLOT)
    barrier.record(PromiseRecord(ballot(2, by=2)))
    first = barrier.take_write()
    barrier.record(PromiseRecord(ballot(3, by=3)))
    second = barrier.take_write()
    assert barrier.durable_promise == BALLOT
    barrier.on_persisted(first.write_id)
    assert barrier.durable_promise == ballot(2, by=2)
    barrier.on_persisted(second.write_id)
    assert barrier.durable_promise == ballot(3, by=3)


def test_persisting_unknown_write_fails_an_assertion(barrier: DurabilityBarrier) -> None:
    record(barrier)
    with pytest.raises(AssertionError, match="never handed out"):
        barrier.on_persisted(WriteId(1))


def test_recovery_takes_a_vote_as_a_promise_but_not_a_learned_value() -> None:
    voted, learned = ballot(2, by=2), ballot(3, by=3)
    records = [
        PromiseRecord(BALLOT),
        AcceptRecord(slot(0), voted, payload("voted")),
        LearnRecord(slot(1), learned, payload("learned")),
    ]
    state = RecoveredState.from_records(records, configurations=())
    assert state.promised == voted
    assert [value.learned for value in state.accepted.values()] == [False, True]
