"""The simulator's checkers detect violations in scripted Paxos events.

A failure message starts with the name of the violated invariant. `LOW_BALLOT` is node 1's and `HIGH_BALLOT` is node
2's. `decided_end_before_paxos_output` is a node's `decided_end` before the batch of Paxos output that reports a read as
confirmed. The checker uses that slot to look up the voters whose replies count.
"""

from typing import Any

import pytest
from kvproto.command_pb2 import CommandBatch
from kvsim.checkers.invariants import CheckFailed

from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord
from kvstore.paxos.effects import DecidedValue, ReadReady
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, HeartbeatReply, Prepare
from kvstore.paxos.types import Noop, ReadId, Slot
from tests.sim.checkers.harness import (
    HIGH_BALLOT,
    LOW_BALLOT,
    NODE_1,
    NODE_2,
    NODE_3,
    OTHER_VALUE,
    SLOT_0,
    SLOT_1,
    VALUE,
    CheckerHarness,
    heartbeat,
    heartbeat_reply,
    make_promise,
)


@pytest.fixture
def harness() -> CheckerHarness:
    return CheckerHarness()


def test_detects_promise_or_vote_below_promised_ballot(harness: CheckerHarness) -> None:
    harness.persist(NODE_3, PromiseRecord(HIGH_BALLOT))
    with pytest.raises(CheckFailed, match="Promise:"):
        harness.persist(NODE_3, PromiseRecord(LOW_BALLOT))
    with pytest.raises(CheckFailed, match="Promise:"):
        harness.persist(NODE_3, AcceptRecord(SLOT_0, LOW_BALLOT, VALUE))


def test_detects_send_before_persist(harness: CheckerHarness) -> None:
    for message in (make_promise(HIGH_BALLOT), Accepted(HIGH_BALLOT, start=SLOT_0, end=SLOT_1)):
        with pytest.raises(CheckFailed, match="Persist before send"):
            harness.consensus.on_send(NODE_3, message)
    for message in (
        Prepare(HIGH_BALLOT, SLOT_0),
        heartbeat(HIGH_BALLOT, number=1),
    ):
        with pytest.raises(CheckFailed, match="Persist before send"):
            harness.consensus.on_send(NODE_2, message)
    harness.persist(NODE_3, PromiseRecord(HIGH_BALLOT))
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.on_send(NODE_3, make_promise(HIGH_BALLOT, AcceptedEntry(SLOT_0, LOW_BALLOT, VALUE)))


def test_detects_promise_lost_in_restart(harness: CheckerHarness) -> None:
    harness.persist(NODE_3, PromiseRecord(HIGH_BALLOT))
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.on_start(NODE_3, promised=LOW_BALLOT, decided_end=SLOT_0)


def test_detects_needless_reset_and_votes_with_corrupt_log(harness: CheckerHarness) -> None:
    """A node may reset (discard) its log only if that log has lost data, and must not vote with such a log."""
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.acceptor_log_checker.on_log_reset(NODE_3)
    harness.persist(NODE_3, PromiseRecord(HIGH_BALLOT))
    harness.consensus.acceptor_log_checker.acceptors_with_lost_log.add(NODE_3)
    harness.consensus.on_start(NODE_3, promised=LOW_BALLOT, decided_end=SLOT_0)
    with pytest.raises(CheckFailed, match="Log integrity"):
        harness.consensus.on_send(NODE_3, heartbeat_reply(HIGH_BALLOT, number=1))
    harness.consensus.acceptor_log_checker.on_log_reset(NODE_3)


def test_detects_a_second_disk_for_one_acceptor(harness: CheckerHarness) -> None:
    """`log_generation` tells apart the logs that one machine has had."""
    checker = harness.consensus.acceptor_log_checker
    checker.on_start(NODE_3, machine_id=NODE_3, log_generation=1)
    checker.on_start(NODE_3, machine_id=NODE_3, log_generation=1)
    with pytest.raises(CheckFailed, match="Stable identity"):
        checker.on_start(NODE_3, machine_id=NODE_3, log_generation=2)


def test_detects_reused_or_foreign_ballot(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.consensus.on_start(NODE_1, promised=LOW_BALLOT, decided_end=SLOT_0)
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.consensus.on_send(NODE_1, Prepare(LOW_BALLOT, SLOT_0))
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.consensus.on_send(NODE_1, Prepare(HIGH_BALLOT, SLOT_0))


def test_detects_two_values_for_one_ballot_and_slot(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))
    with pytest.raises(CheckFailed, match=r"Unique ballots: .* batch .* and batch "):
        harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, SLOT_0, OTHER_VALUE, decided_end=SLOT_0))
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.persist(NODE_2, AcceptRecord(SLOT_0, LOW_BALLOT, OTHER_VALUE))


def test_detects_proposal_without_complete_promises(harness: CheckerHarness) -> None:
    """A promise can span several messages. One with `next_page_start` is not the last."""
    harness.persist(NODE_1, PromiseRecord(LOW_BALLOT))
    with pytest.raises(CheckFailed, match="Value selection"):
        harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))
    harness.elect(HIGH_BALLOT, make_promise(HIGH_BALLOT, next_page_start=SLOT_1))
    with pytest.raises(CheckFailed, match="Value selection"):
        harness.consensus.on_send(NODE_2, Accept(HIGH_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))


def test_detects_ignored_promise_value(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))
    harness.persist(NODE_1, AcceptRecord(SLOT_0, LOW_BALLOT, VALUE))
    harness.elect(HIGH_BALLOT, make_promise(HIGH_BALLOT, AcceptedEntry(SLOT_0, LOW_BALLOT, VALUE)))
    # The two values have the same commands, so the message must name their batches.
    with pytest.raises(CheckFailed, match=r"Value selection: .* proposes .*batch 1.0.0.* reported .*batch 0.0.0"):
        harness.consensus.on_send(NODE_2, Accept(HIGH_BALLOT, SLOT_0, OTHER_VALUE, decided_end=SLOT_0))
    harness.consensus.on_send(NODE_2, Accept(HIGH_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))


def test_detects_conflict_with_lower_ballot(harness: CheckerHarness) -> None:
    """The promise omits the first leader's value, which a quorum can still accept."""
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, SLOT_0, VALUE, decided_end=SLOT_0))
    harness.persist(NODE_1, AcceptRecord(SLOT_0, LOW_BALLOT, VALUE))
    incomplete = make_promise(HIGH_BALLOT)
    harness.consensus.on_receive(NODE_2, NODE_1, incomplete)
    harness.persist(NODE_2, PromiseRecord(HIGH_BALLOT))
    with pytest.raises(CheckFailed, match="may yet be chosen"):
        harness.consensus.on_send(NODE_2, Accept(HIGH_BALLOT, SLOT_0, OTHER_VALUE, decided_end=SLOT_0))


def test_detects_decision_of_unchosen_value(harness: CheckerHarness) -> None:
    with pytest.raises(CheckFailed, match="Agreement"):
        harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_0, VALUE, proposal_id=None))
    with pytest.raises(CheckFailed, match="Agreement"):
        harness.consensus.on_send(
            NODE_3, HeartbeatReply(LOW_BALLOT, heartbeat_number=1, sent_at=0.0, decided_end=SLOT_1)
        )
    harness.elect(LOW_BALLOT)
    harness.accept_by_quorum(SLOT_0, LOW_BALLOT, VALUE)
    with pytest.raises(CheckFailed, match=r"Agreement: .* chosen: batch "):
        harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_0, OTHER_VALUE, proposal_id=None))
    with pytest.raises(CheckFailed, match="Agreement"):
        # A `LearnRecord` stores a value that a peer reported as decided.
        harness.persist(NODE_3, LearnRecord(SLOT_0, LOW_BALLOT, OTHER_VALUE))
    harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_0, VALUE, proposal_id=None))


def test_detects_skipped_repeated_or_undecided_slot(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.accept_by_quorum(SLOT_0, LOW_BALLOT, Noop())
    harness.accept_by_quorum(SLOT_1, LOW_BALLOT, VALUE)
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_1, VALUE, proposal_id=None))
    harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_0, Noop(), proposal_id=None))
    harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_1, VALUE, proposal_id=None))
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(NODE_1, SLOT_1, batch=CommandBatch(), results=[])
    harness.state_checker.on_apply(NODE_1, SLOT_0, batch=None, results=[])
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(NODE_1, SLOT_0, batch=None, results=[])
    harness = CheckerHarness()
    harness.elect(LOW_BALLOT)
    harness.accept_by_quorum(SLOT_0, LOW_BALLOT, VALUE)
    harness.consensus.on_decide(NODE_1, DecidedValue(SLOT_0, VALUE, proposal_id=None))
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(NODE_1, SLOT_0, batch=None, results=[])


def test_detects_read_confirmed_by_earlier_round(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=1))
    harness.consensus.on_read_index_requested(NODE_1, ReadId(1))
    harness.consensus.on_read_index_requested(NODE_1, ReadId(2))
    harness.consensus.on_receive(NODE_1, NODE_2, heartbeat_reply(LOW_BALLOT, number=1))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        harness.consensus.on_read_ready(
            NODE_1, ReadReady(ReadId(1), index=SLOT_0), decided_end_before_paxos_output=SLOT_0
        )
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=2))
    harness.consensus.on_receive(NODE_1, NODE_2, heartbeat_reply(LOW_BALLOT, number=2))
    harness.consensus.on_read_ready(NODE_1, ReadReady(ReadId(2), index=SLOT_0), decided_end_before_paxos_output=SLOT_0)


def test_detects_read_confirmed_after_promising_higher_ballot(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=1))
    harness.consensus.on_read_index_requested(NODE_1, ReadId(1))
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=2))
    harness.consensus.on_receive(NODE_1, NODE_3, heartbeat_reply(LOW_BALLOT, number=2))
    harness.persist(NODE_1, PromiseRecord(HIGH_BALLOT))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        harness.consensus.on_read_ready(
            NODE_1, ReadReady(ReadId(1), index=SLOT_0), decided_end_before_paxos_output=SLOT_0
        )


def test_detects_stale_read(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.accept_by_quorum(SLOT_0, LOW_BALLOT, VALUE)
    harness.consensus.on_decide(NODE_2, DecidedValue(SLOT_0, VALUE, proposal_id=None))
    harness.state_checker.on_read_request(NODE_1, request_id=1)
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        # Node 1 serves the read without having applied slot 0, which was decided before the read arrived.
        harness.state_checker.on_read_allowed(NODE_1, request_id=1, applied_end=0)


def test_detects_divergent_or_partially_committed_state(harness: CheckerHarness) -> None:
    harness.state_checker.compare_state_hash(NODE_1, applied_end=0, state_hash=b"a")
    with pytest.raises(CheckFailed, match="Determinism"):
        harness.state_checker.compare_state_hash(NODE_2, applied_end=0, state_hash=b"b")
    harness.state_checker.on_state_commit(NODE_1, applied_end=0, state_hash=b"a")
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_state_commit(NODE_1, applied_end=1, state_hash=b"a")
    start: dict[str, Any] = {"state_hash": b"a", "power_lost": False, "rows_from_unapplied_slots": []}
    harness.state_checker.on_start(NODE_1, applied_end=0, **start)
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_start(NODE_1, applied_end=3, **start)
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_start(
            NODE_1, applied_end=0, **start | {"rows_from_unapplied_slots": ["revisions row 7"]}
        )


def test_detects_proposal_beyond_window(harness: CheckerHarness) -> None:
    """The harness allows a leader at most two undecided proposals at a time."""
    harness.elect(LOW_BALLOT)
    for slot in (SLOT_0, SLOT_1):
        harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, slot, VALUE, decided_end=SLOT_0))
    with pytest.raises(CheckFailed, match="Bounded resources"):
        harness.consensus.on_send(NODE_1, Accept(LOW_BALLOT, Slot(2), VALUE, decided_end=SLOT_0))


def test_detects_read_index_below_decided_end(harness: CheckerHarness) -> None:
    harness.elect(LOW_BALLOT)
    harness.accept_by_quorum(SLOT_0, LOW_BALLOT, VALUE)
    harness.consensus.on_decide(NODE_2, DecidedValue(SLOT_0, VALUE, proposal_id=None))
    harness.consensus.on_read_index_requested(NODE_1, ReadId(1))
    with pytest.raises(CheckFailed, match="read index 0"):
        harness.consensus.on_read_ready(
            NODE_1, ReadReady(ReadId(1), index=SLOT_0), decided_end_before_paxos_output=SLOT_0
        )
