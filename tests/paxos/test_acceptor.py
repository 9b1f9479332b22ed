"""Unit tests of the acceptor: promises, votes, learned values and the records that they write."""

from unittest.mock import Mock

import pytest

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.durability import (
    AcceptedValue,
    AcceptRecord,
    DurabilityBarrier,
    LearnRecord,
    PromiseRecord,
    Record,
    RecoveredState,
)
from kvstore.paxos.effects import Outbox
from kvstore.paxos.messages import (
    Accepted,
    DecidedEntry,
    Prepare,
    Promise,
)
from kvstore.paxos.types import ZERO_BALLOT, Ballot, PaxosConfig, Slot, Value
from tests.paxos.harness import (
    SingleNode,
    ballot,
    decided_reply,
    make_accept,
    messages_of,
    node,
    payload,
    slot,
)


class AcceptorHarness:
    """An acceptor and its `barrier`, which batches its records into log writes and tracks which are on disk."""

    def __init__(
        self, promised: Ballot = ZERO_BALLOT, accepted: dict[Slot, AcceptedValue] | None = None, **settings: int
    ) -> None:
        self.barrier = DurabilityBarrier(durable_promise=promised)
        self.outbox = Mock(Outbox)
        self.acceptor = Acceptor(
            PaxosConfig(acceptor_id=node(9), **settings),
            RecoveredState(configurations=(), promised=promised, accepted=accepted or {}),
            barrier=self.barrier,
            outbox=self.outbox,
        )

    def prepare(self, in_ballot: Ballot, page_start: int = 0) -> Promise | None:
        self.outbox.reset_mock()
        self.acceptor.on_prepare(node(1), Prepare(in_ballot, slot(page_start)), decided_end=slot(0))
        reply = self.outbox.send_when_durable.call_args[0][1]
        return reply if isinstance(reply, Promise) else None

    def accept(self, in_ballot: Ballot, in_slot: Slot, value: Value) -> bool:
        """Return whether the acceptor votes."""
        self.outbox.reset_mock()
        self.acceptor.on_accept(node(1), make_accept(in_ballot, in_slot, value), decided_end=slot(0))
        return self.outbox.send_when_durable.called

    def written(self) -> tuple[Record, ...]:
        write = self.barrier.take_write()
        return write.records if write else ()

    def complete_log_writes(self) -> None:
        write = self.barrier.take_write()
        assert write is not None
        self.barrier.on_persisted(write.write_id)


@pytest.mark.parametrize(
    ("promised", "requested", "granted", "written"),
    [
        (ZERO_BALLOT, ballot(1, by=1), True, (PromiseRecord(ballot(1, by=1)),)),
        (ballot(1, by=1), ballot(1, by=2), True, (PromiseRecord(ballot(1, by=2)),)),
        (ballot(1, by=2), ballot(1, by=1), False, ()),
        (ballot(2, by=1), ballot(1, by=9), False, ()),
        (ballot(2, by=1), ballot(2, by=1), True, ()),
    ],
)
def test_prepare(promised: Ballot, requested: Ballot, granted: bool, written: tuple[Record, ...]) -> None:
    harness = AcceptorHarness(promised)
    assert bool(harness.prepare(requested)) is granted
    assert harness.acceptor.promised == max(promised, requested)
    assert harness.written() == written


@pytest.mark.parametrize(
    ("promised", "requested", "accepted", "written"),
    [
        (ballot(1, by=1), ballot(1, by=1), True, (AcceptRecord(slot(0), ballot(1, by=1), payload("a")),)),
        (
            ballot(1, by=1),
            ballot(2, by=2),
            True,
            (PromiseRecord(ballot(2, by=2)), AcceptRecord(slot(0), ballot(2, by=2), payload("a"))),
        ),
        (ballot(2, by=2), ballot(1, by=3), False, ()),
        (ballot(2, by=2), ballot(2, by=1), False, ()),
    ],
)
def test_accept(promised: Ballot, requested: Ballot, accepted: bool, written: tuple[Record, ...]) -> None:
    harness = AcceptorHarness(promised)
    assert harness.accept(requested, slot(0), payload("a")) is accepted
    assert (slot(0) in harness.acceptor.accepted) is accepted
    assert harness.written() == written


def test_duplicate_accept_writes_nothing() -> None:
    harness = AcceptorHarness(ballot(1, by=1))
    assert harness.accept(ballot(1, by=1), slot(3), payload("a"))
    assert len(harness.written()) == 1
    assert harness.accept(ballot(1, by=1), slot(3), payload("a"))
    assert harness.written() == ()


def test_second_value_in_one_ballot_gets_no_vote() -> None:
    harness = AcceptorHarness(ballot(1, by=1))
    harness.accept(ballot(1, by=1), slot(3), payload("a"))
    assert not harness.accept(ballot(1, by=1), slot(3), payload("b"))
    assert harness.acceptor.accepted[slot(3)].value == payload("a")


def test_higher_ballot_replaces_vote() -> None:
    harness = AcceptorHarness(ballot(1, by=1))
    harness.accept(ballot(1, by=1), slot(3), payload("a"))
    assert harness.accept(ballot(2, by=2), slot(3), payload("b"))
    assert harness.acceptor.accepted[slot(3)] == AcceptedValue(ballot(2, by=2), payload("b"))


def test_accept_below_first_slot_is_ignored() -> None:
    harness = AcceptorHarness(ballot(1, by=1))
    harness.acceptor.first_slot = Slot(5)
    assert not harness.accept(ballot(1, by=1), slot(4), payload("a"))
    assert harness.written() == ()


def test_learn_does_not_raise_promise() -> None:
    harness = AcceptorHarness(ballot(5, by=1))
    harness.acceptor.learn(DecidedEntry(slot(0), ballot(9, by=2), payload("a")))
    assert harness.acceptor.promised == ballot(5, by=1)
    assert harness.acceptor.accepted[slot(0)] == AcceptedValue(ballot(9, by=2), payload("a"), learned=True)
    assert harness.written() == (LearnRecord(slot(0), ballot(9, by=2), payload("a")),)


def test_learning_accepted_value_keeps_vote_ballot() -> None:
    harness = AcceptorHarness(ballot(5, by=1), {slot(0): AcceptedValue(ballot(4, by=1), payload("a"))})
    harness.acceptor.learn(DecidedEntry(slot(0), ballot(3, by=2), payload("a")))
    assert harness.acceptor.accepted[slot(0)] == AcceptedValue(ballot(4, by=1), payload("a"), learned=True)
    assert harness.written() == ()


def test_stale_leader_cannot_overwrite_chosen_value() -> None:
    harness = AcceptorHarness(
        ballot(1, by=1), {slot(0): AcceptedValue(ballot(3, by=3), payload("chosen"), learned=True)}
    )
    assert not harness.accept(ballot(2, by=2), slot(0), payload("lost"))
    assert harness.written() == ()
    assert harness.accept(ballot(2, by=2), slot(0), payload("chosen"))


def test_two_chosen_values_fail_an_assertion() -> None:
    harness = AcceptorHarness(ballot(1, by=1), {slot(0): AcceptedValue(ballot(3, by=3), payload("a"), learned=True)})
    with pytest.raises(AssertionError, match="two chosen values"):
        harness.acceptor.learn(DecidedEntry(slot(0), ballot(4, by=1), payload("b")))


def test_overwritten_slot_is_unsafe_to_decide_until_durable() -> None:
    """If the node marked the slot as decided and then crashed, it would take the old value on disk as decided."""
    harness = AcceptorHarness(ballot(1, by=1), {slot(0): AcceptedValue(ballot(1, by=1), payload("old"))})
    assert harness.acceptor.is_safe_to_decide(slot(0))
    harness.accept(ballot(2, by=2), slot(0), payload("new"))
    harness.accept(ballot(2, by=2), slot(1), payload("first"))
    assert not harness.acceptor.is_safe_to_decide(slot(0))
    assert harness.acceptor.is_safe_to_decide(slot(1))
    harness.complete_log_writes()
    assert harness.acceptor.is_safe_to_decide(slot(0))


def test_slot_overwritten_twice_waits_for_second_write() -> None:
    harness = AcceptorHarness(ballot(1, by=1), {slot(0): AcceptedValue(ballot(1, by=1), payload("a"))})
    harness.accept(ballot(2, by=2), slot(0), payload("b"))
    first = harness.barrier.take_write()
    assert first is not None
    harness.accept(ballot(3, by=3), slot(0), payload("a"))
    harness.barrier.take_write()
    harness.barrier.on_persisted(first.write_id)
    assert not harness.acceptor.is_safe_to_decide(slot(0))


def test_pages_cover_all_slots_in_order() -> None:
    harness = AcceptorHarness(ballot(1, by=1), page_entries_max=2)
    for number in (7, 3, 9, 4):
        harness.accept(ballot(1, by=1), slot(number), payload(str(number)))
    seen: list[int] = []
    start: Slot | None = slot(0)
    while start is not None:
        promise = harness.prepare(ballot(1, by=1), start)
        entries, start = promise.accepted, promise.next_page_start
        seen += [entry.slot for entry in entries]
        assert 1 <= len(entries) <= 2
    assert seen == [3, 4, 7, 9]


def test_oversized_entry_gets_its_own_page() -> None:
    harness = AcceptorHarness(ballot(1, by=1), page_bytes_max=1)
    for number in range(2):
        harness.accept(ballot(1, by=1), slot(number), payload("x" * 100))
    promise = harness.prepare(ballot(1, by=1))
    assert [entry.slot for entry in promise.accepted] == [0]
    assert promise.next_page_start == 1


def test_vote_for_a_learned_value_raises_the_promise() -> None:
    acceptor, current = SingleNode(), ballot(2, by=2)
    acceptor.receive(3, decided_reply("a", in_ballot=current))
    acceptor.receive(2, make_accept(current, slot(0), payload("a")))
    assert messages_of(acceptor.complete_log_writes(), Accepted)
    assert acceptor.paxos.promised == current


def test_own_vote_is_not_replaced_once_it_is_decided() -> None:
    acceptor = SingleNode()
    assert acceptor.receive(2, make_accept(ballot(1, by=2), slot(0), payload("a"), decided_end=1)).decided
    assert acceptor.receive(3, make_accept(ballot(2, by=3), slot(0), payload("b"))).log_write is None


def test_promise_reports_the_votes_after_an_installed_snapshot() -> None:
    old = ballot(1, by=2)
    acceptor = SingleNode(promised=old, accepted=dict.fromkeys(range(4), AcceptedValue(old, payload("a"))))
    acceptor.install_snapshot(decided_end=2)
    acceptor.receive(3, Prepare(ballot(2, by=3), slot(0)))
    (promise,) = messages_of(acceptor.complete_log_writes(), Promise)
    assert [entry.slot for entry in promise.accepted] == [2, 3]


def test_recovered_votes_of_decided_slots_are_not_kept_in_memory() -> None:
    """A driver may pass its whole log, and the learner evicts only what it has decided since the start."""
    accepted = dict.fromkeys(map(slot, range(4)), AcceptedValue(ballot(1, by=2), payload("a")))
    acceptor = Acceptor(
        PaxosConfig(acceptor_id=node(1)),
        RecoveredState(configurations=(), accepted=accepted, decided_end=slot(2)),
        barrier=DurabilityBarrier(durable_promise=ZERO_BALLOT),
        outbox=Mock(Outbox),
    )
    assert list(acceptor.accepted) == [2, 3]


def test_promise_and_vote_in_one_write_are_both_sent() -> None:
    acceptor, current = SingleNode(), ballot(1, by=2)
    acceptor.paxos.receive(node(2), Prepare(current, slot(0)), acceptor.now)
    acceptor.receive(2, make_accept(current, slot(0), payload("a")))
    assert [type(sent.message) for sent in acceptor.complete_log_writes().messages] == [Promise, Accepted]
