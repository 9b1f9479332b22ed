"""The consensus and state checkers detect violations, both in scripted events and from bugs injected into a run."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record, Write
from kvstore.paxos.effects import DecidedValue, ReadReady
from kvstore.paxos.follower import Follower
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, Heartbeat, HeartbeatReply, Prepare, Promise
from kvstore.paxos.types import Ballot, Configuration, NodeId, Noop, Payload, ReadId, Slot, Value, WriteId
from kvstore.sim import InvariantViolation, Simulation
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import CheckFailed, InvariantTracker
from kvstore.sim.checkers.state import StateChecker
from kvstore.state import apply as commands
from kvstore.state.state_hash import StateHash
from kvstore.state.store import Store

N1, N2, N3 = NODES = (NodeId(1), NodeId(2), NodeId(3))
B1, B2 = Ballot(1, N1), Ballot(2, N2)
S0, S1 = Slot(0), Slot(1)
V, W = Payload(b""), Payload(b"\x12\x02\x08\x01")


class CheckerHarness:
    """Feeds scripted events to the checkers of a three-node cluster with a window of two slots."""

    def __init__(self) -> None:
        self.tracker = InvariantTracker()
        self.elapsed_s = 0.0
        first = Configuration(epoch=1, voters=NODES)
        self.consensus = ConsensusChecker(
            self.tracker, NODES, first, alpha=4, inflight_slots_max=2, elapsed_s=lambda _: self.elapsed_s
        )
        self.state_checker = StateChecker(self.tracker, NODES, self.consensus)
        self._writes = 0

    def persist(self, node: NodeId, *records: Record) -> None:
        self._writes += 1
        self.consensus.on_durable(node, Write(WriteId(self._writes), records))

    def elect(self, ballot: Ballot, *promises: Promise) -> None:
        """Run phase 1 of `ballot` with one other acceptor, which sends `promises` or an empty promise."""
        self.persist(ballot.node_id, PromiseRecord(ballot))
        self.consensus.on_send(ballot.node_id, Prepare(ballot, S0))
        other = next(n for n in NODES if n != ballot.node_id)
        self.persist(other, PromiseRecord(ballot))
        for promise in promises or (Promise(ballot, S0, (), None, S0, S0),):
            self.consensus.on_send(other, promise)
            self.consensus.on_receive(ballot.node_id, other, promise)

    def choose(self, slot: Slot, ballot: Ballot, value: Value) -> None:
        """Run phase 2 with the votes of nodes 1 and 2."""
        self.consensus.on_send(ballot.node_id, Accept(ballot, slot, value, S0))
        for node in (N1, N2):
            self.persist(node, AcceptRecord(slot, ballot, value))


@pytest.fixture
def harness() -> CheckerHarness:
    return CheckerHarness()


def test_detects_promise_or_vote_below_promised_ballot(harness: CheckerHarness) -> None:
    harness.persist(N3, PromiseRecord(B2))
    with pytest.raises(CheckFailed, match="Promise:"):
        harness.persist(N3, PromiseRecord(B1))
    with pytest.raises(CheckFailed, match="Promise:"):
        harness.persist(N3, AcceptRecord(S0, B1, V))


def test_detects_send_before_persist(harness: CheckerHarness) -> None:
    for message in (Promise(B2, S0, (), None, S0, S0), Accepted(B2, S0, S1)):
        with pytest.raises(CheckFailed, match="Persist before send"):
            harness.consensus.on_send(N3, message)
    for message in (Prepare(B2, S0), Heartbeat(B2, S0, 1, 0.0)):
        with pytest.raises(CheckFailed, match="Persist before send"):
            harness.consensus.on_send(N2, message)
    harness.persist(N3, PromiseRecord(B2))
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.on_send(N3, Promise(B2, S0, (AcceptedEntry(S0, B1, V),), None, S0, S0))


def test_detects_promise_lost_in_restart(harness: CheckerHarness) -> None:
    harness.persist(N3, PromiseRecord(B2))
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.on_start(N3, promised=B1, decided_end=S0)


def test_detects_needless_reset_and_votes_with_corrupt_log(harness: CheckerHarness) -> None:
    with pytest.raises(CheckFailed, match="Persist before send"):
        harness.consensus.identity.on_log_reset(N3)
    harness.persist(N3, PromiseRecord(B2))
    harness.consensus.identity.lost.add(N3)
    harness.consensus.on_start(N3, promised=B1, decided_end=S0)
    with pytest.raises(CheckFailed, match="Log integrity"):
        harness.consensus.on_send(N3, HeartbeatReply(B2, 1, 0.0, S0))
    harness.consensus.identity.on_log_reset(N3)


def test_detects_a_second_disk_for_one_acceptor(harness: CheckerHarness) -> None:
    identity = harness.consensus.identity
    identity.on_start(N3, host=N3, log_number=1)
    identity.on_start(N3, host=N3, log_number=1)
    with pytest.raises(CheckFailed, match="Stable identity"):
        identity.on_start(N3, host=N3, log_number=2)


def test_detects_reused_or_foreign_ballot(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.consensus.on_start(N1, promised=B1, decided_end=S0)
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.consensus.on_send(N1, Prepare(B1, S0))
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.consensus.on_send(N1, Prepare(B2, S0))


def test_detects_two_values_for_one_ballot_and_slot(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.consensus.on_send(N1, Accept(B1, S0, V, S0))
    with pytest.raises(CheckFailed, match=r"Unique ballots: .* batch .* and batch "):
        harness.consensus.on_send(N1, Accept(B1, S0, W, S0))
    with pytest.raises(CheckFailed, match="Unique ballots"):
        harness.persist(N2, AcceptRecord(S0, B1, W))


def test_detects_proposal_without_complete_promises(harness: CheckerHarness) -> None:
    harness.persist(N1, PromiseRecord(B1))
    with pytest.raises(CheckFailed, match="Value selection"):
        harness.consensus.on_send(N1, Accept(B1, S0, V, S0))
    harness.elect(B2, Promise(B2, S0, (), S1, S0, S0))
    with pytest.raises(CheckFailed, match="Value selection"):
        harness.consensus.on_send(N2, Accept(B2, S0, V, S0))


def test_detects_ignored_promise_value(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.consensus.on_send(N1, Accept(B1, S0, V, S0))
    harness.persist(N1, AcceptRecord(S0, B1, V))
    harness.elect(B2, Promise(B2, S0, (AcceptedEntry(S0, B1, V),), None, S0, S1))
    with pytest.raises(CheckFailed, match="Value selection"):
        harness.consensus.on_send(N2, Accept(B2, S0, W, S0))


def test_detects_conflict_with_lower_ballot(harness: CheckerHarness) -> None:
    """The promise omits the first leader's value, which a quorum can still accept."""
    harness.elect(B1)
    harness.consensus.on_send(N1, Accept(B1, S0, V, S0))
    harness.persist(N1, AcceptRecord(S0, B1, V))
    incomplete = Promise(B2, S0, (), None, S0, S0)
    harness.consensus.on_receive(N2, N1, incomplete)
    harness.persist(N2, PromiseRecord(B2))
    with pytest.raises(CheckFailed, match="may yet be chosen"):
        harness.consensus.on_send(N2, Accept(B2, S0, W, S0))


def test_detects_decision_of_unchosen_value(harness: CheckerHarness) -> None:
    with pytest.raises(CheckFailed, match="Agreement"):
        harness.consensus.on_decide(N1, DecidedValue(S0, V, None))
    with pytest.raises(CheckFailed, match="Agreement"):
        harness.consensus.on_send(N3, HeartbeatReply(B1, 1, 0.0, S1))
    harness.elect(B1)
    harness.choose(S0, B1, V)
    with pytest.raises(CheckFailed, match=r"Agreement: .* not batch "):
        harness.consensus.on_decide(N1, DecidedValue(S0, W, None))
    with pytest.raises(CheckFailed, match="Agreement"):
        harness.persist(N3, LearnRecord(S0, B1, W))
    harness.consensus.on_decide(N1, DecidedValue(S0, V, None))


def test_detects_skipped_repeated_or_undecided_slot(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.choose(S0, B1, Noop())
    harness.choose(S1, B1, V)
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.consensus.on_decide(N1, DecidedValue(S1, V, None))
    harness.consensus.on_decide(N1, DecidedValue(S0, Noop(), None))
    harness.consensus.on_decide(N1, DecidedValue(S1, V, None))
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(N1, S1, CommandBatch(), [])
    harness.state_checker.on_apply(N1, S0, None, [])
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(N1, S0, None, [])
    harness = CheckerHarness()
    harness.elect(B1)
    harness.choose(S0, B1, V)
    harness.consensus.on_decide(N1, DecidedValue(S0, V, None))
    with pytest.raises(CheckFailed, match="Apply order"):
        harness.state_checker.on_apply(N1, S0, None, [])


def test_detects_read_confirmed_by_earlier_round(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.consensus.on_send(N1, Heartbeat(B1, S0, 1, 0.0))
    harness.consensus.on_confirm_requested(N1, ReadId(1))
    harness.consensus.on_confirm_requested(N1, ReadId(2))
    harness.consensus.on_receive(N1, N2, HeartbeatReply(B1, 1, 0.0, S0))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        harness.consensus.on_read_ready(N1, ReadReady(ReadId(1), S0), decided_before=S0)
    harness.consensus.on_send(N1, Heartbeat(B1, S0, 2, 0.0))
    harness.consensus.on_receive(N1, N2, HeartbeatReply(B1, 2, 0.0, S0))
    harness.consensus.on_read_ready(N1, ReadReady(ReadId(2), S0), decided_before=S0)


def test_detects_read_confirmed_after_promising_higher_ballot(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.consensus.on_send(N1, Heartbeat(B1, S0, 1, 0.0))
    harness.consensus.on_confirm_requested(N1, ReadId(1))
    harness.consensus.on_send(N1, Heartbeat(B1, S0, 2, 0.0))
    harness.consensus.on_receive(N1, N3, HeartbeatReply(B1, 2, 0.0, S0))
    harness.persist(N1, PromiseRecord(B2))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        harness.consensus.on_read_ready(N1, ReadReady(ReadId(1), S0), decided_before=S0)


def test_detects_stale_read(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.choose(S0, B1, V)
    harness.consensus.on_decide(N2, DecidedValue(S0, V, None))
    harness.state_checker.on_read_request(N1, 1)
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        harness.state_checker.on_read_allowed(N1, 1, applied_end=0)


def test_detects_divergent_or_partially_committed_state(harness: CheckerHarness) -> None:
    harness.state_checker.on_iteration_end(N1, applied_end=0, state_hash=b"a")
    with pytest.raises(CheckFailed, match="Determinism"):
        harness.state_checker.on_iteration_end(N2, applied_end=0, state_hash=b"b")
    harness.state_checker.on_commit(N1, applied_end=0, state_hash=b"a")
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_commit(N1, applied_end=1, state_hash=b"a")
    start: dict[str, Any] = {"state_hash": b"a", "power_lost": False, "uncommitted_rows": []}
    harness.state_checker.on_start(N1, applied_end=0, **start)
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_start(N1, applied_end=3, **start)
    with pytest.raises(CheckFailed, match="Atomic apply"):
        harness.state_checker.on_start(N1, applied_end=0, **start | {"uncommitted_rows": ["revisions row 7"]})


def test_detects_proposal_beyond_window(harness: CheckerHarness) -> None:
    harness.elect(B1)
    for slot in (S0, S1):
        harness.consensus.on_send(N1, Accept(B1, slot, V, S0))
    with pytest.raises(CheckFailed, match="Bounded resources"):
        harness.consensus.on_send(N1, Accept(B1, Slot(2), V, S0))


def test_detects_read_index_below_decided_end(harness: CheckerHarness) -> None:
    harness.elect(B1)
    harness.choose(S0, B1, V)
    harness.consensus.on_decide(N2, DecidedValue(S0, V, None))
    harness.consensus.on_confirm_requested(N1, ReadId(1))
    with pytest.raises(CheckFailed, match="read index 0"):
        harness.consensus.on_read_ready(N1, ReadReady(ReadId(1), S0), decided_before=S0)


# Bugs injected into production code


def _nondeterministic_hash(patch: pytest.MonkeyPatch) -> None:
    original = StateHash.end_slot

    def end_slot(self: StateHash, *args: Any) -> Any:
        self.add_event("noise", id(self))
        return original(self, *args)

    patch.setattr(StateHash, "end_slot", end_slot)


def _commit_without_progress(patch: pytest.MonkeyPatch) -> None:
    original = Store.apply_in_steps

    def apply(self: Store, slot: int, batch: CommandBatch | None, **options: Any) -> Any:
        results = yield from original(self, slot, batch, **options)
        self._revisions.flush()
        self._sessions.flush()
        self._connection.execute("COMMIT")
        self._connection.execute("BEGIN IMMEDIATE")
        return results

    patch.setattr(Store, "apply_in_steps", apply)


def _drop_prev_kv(patch: pytest.MonkeyPatch) -> None:
    original = commands.execute_put

    def execute_put(revisions: Any, request: Any, response: Any, budget: Any) -> int:
        cost = original(revisions, request, response, budget)
        response.ClearField("prev_kv")
        return cost

    patch.setattr(commands, "execute_put", execute_put)


def _never_campaign(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follower, "_campaign", lambda _self, _now: None)


def _raise_in_apply(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Store, "apply_in_steps", Mock(side_effect=ValueError("injected failure")))


@pytest.mark.parametrize(
    ("inject_bug", "invariant"),
    [
        (_nondeterministic_hash, "Determinism"),
        (_commit_without_progress, "Atomic apply"),
        (_drop_prev_kv, "Linearizability"),
        (_never_campaign, "Liveness"),
        (_raise_in_apply, "Assertions"),
    ],
)
def test_injected_bug_violates_expected_invariant(
    inject_bug: Callable[[pytest.MonkeyPatch], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_bug(monkeypatch)
    with pytest.raises(InvariantViolation) as caught:
        all(Simulation(seed).run() for seed in range(1, 60))
    assert caught.value.invariant == invariant
