"""The read lease checker detects violations in scripted events.

It reports them under "Clock independence", the invariant that only read leases may rely on clocks for safety.

In each heartbeat reply, an acceptor *grants* the leader a period in which it will not help elect another one. With
grants from a quorum, the leader reads without a round trip. `LOW_BALLOT` is node 1's and `HIGH_BALLOT` is node 2's.
A leader sends `Transfer` to hand over its leadership, and thereby gives up its grants. `harness.consensus` is the
checker that observes all Paxos events and passes them on to the read lease checker.
"""

import pytest

from kvstore.paxos.durability import PromiseRecord
from kvstore.paxos.effects import ReadReady
from kvstore.paxos.messages import Prepare, Transfer
from kvstore.paxos.types import AcceptorId, Ballot, ReadId
from kvstore.sim.checkers.invariants import CheckFailed
from tests.sim.checkers.harness import (
    HIGH_BALLOT,
    LOW_BALLOT,
    NODE_1,
    NODE_2,
    NODE_3,
    SLOT_0,
    CheckerHarness,
    heartbeat,
    heartbeat_reply,
    make_promise,
)


@pytest.fixture
def harness() -> CheckerHarness:
    """Node 1 is the leader and holds a one-second grant from node 2."""
    harness = CheckerHarness()
    harness.elect(LOW_BALLOT)
    grant(harness, NODE_2)
    return harness


def grant(harness: CheckerHarness, grantor: AcceptorId, *, ballot: Ballot = LOW_BALLOT) -> None:
    """Exchange a heartbeat and a one-second grant with no delay."""
    leader = ballot.acceptor_id
    harness.consensus.on_send(leader, heartbeat(ballot, number=1))
    reply = heartbeat_reply(ballot, number=1, lease_s=1.0)
    harness.consensus.on_send(grantor, reply)
    harness.consensus.on_receive(leader, grantor, reply)


def serve_read(harness: CheckerHarness, leader: AcceptorId = NODE_1) -> None:
    """Serve a read immediately, without a heartbeat round."""
    harness.consensus.on_read_index_requested(leader, ReadId(1))
    # The last argument is the leader's first undecided slot, from which the checker looks up the voters.
    harness.consensus.on_read_ready(leader, ReadReady(ReadId(1), index=SLOT_0), decided_end_before_paxos_output=SLOT_0)


def promise(harness: CheckerHarness, acceptor_id: AcceptorId, ballot: Ballot) -> None:
    harness.persist(acceptor_id, PromiseRecord(ballot))
    harness.consensus.on_send(acceptor_id, make_promise(ballot))


def test_checker_detects_read_after_lease_expiry(harness: CheckerHarness) -> None:
    harness.elapsed_s = 0.9
    serve_read(harness)
    assert harness.consensus.read_leases.reads_served == 1
    harness.elapsed_s = 1.1
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_ignores_delayed_and_lost_grants(harness: CheckerHarness) -> None:
    harness.elapsed_s = 1.1
    late = heartbeat_reply(LOW_BALLOT, number=1, lease_s=1.0)
    harness.consensus.on_receive(NODE_1, NODE_2, late)
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=2))
    harness.consensus.on_send(NODE_2, heartbeat_reply(LOW_BALLOT, number=2, lease_s=1.0))  # Never delivered.
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_detects_lease_read_during_transfer(harness: CheckerHarness) -> None:
    harness.consensus.on_send(NODE_1, Transfer(LOW_BALLOT))
    with pytest.raises(CheckFailed, match="Clock independence"):
        serve_read(harness)


def test_checker_detects_promise_or_campaign_during_grant(harness: CheckerHarness) -> None:
    higher = Ballot(round=2, acceptor_id=NODE_3)
    # Node 2 restarts, which does not release it from its grant.
    harness.consensus.on_start(NODE_2, promised=LOW_BALLOT, decided_end=SLOT_0)
    harness.elapsed_s = 0.9
    with pytest.raises(CheckFailed, match="Clock independence"):
        promise(harness, NODE_2, higher)
    harness.persist(NODE_2, PromiseRecord(Ballot(round=3, acceptor_id=NODE_2)))
    with pytest.raises(CheckFailed, match="Clock independence"):
        harness.consensus.on_send(NODE_2, Prepare(Ballot(round=3, acceptor_id=NODE_2), SLOT_0))
    harness.elapsed_s = 1.0
    promise(harness, NODE_2, Ballot(round=4, acceptor_id=NODE_3))


def test_checker_allows_promise_after_transfer(harness: CheckerHarness) -> None:
    harness.consensus.on_send(NODE_1, Transfer(LOW_BALLOT))
    promise(harness, NODE_2, HIGH_BALLOT)


def test_checker_enforces_older_grant_after_newer_one(harness: CheckerHarness) -> None:
    """The newer leader may have been elected by a configuration in which node 2 has no vote."""
    newer = Ballot(round=2, acceptor_id=NODE_3)
    harness.persist(NODE_3, PromiseRecord(newer))
    harness.elapsed_s = 0.5
    grant(harness, NODE_2, ballot=newer)
    with pytest.raises(CheckFailed, match="Clock independence"):
        promise(harness, NODE_2, newer)
    harness.elapsed_s = 1.0
    harness.consensus.on_send(NODE_2, make_promise(newer))


def test_checker_detects_unconfirmed_read_without_grants() -> None:
    harness = CheckerHarness()
    harness.elect(LOW_BALLOT)
    harness.consensus.on_send(NODE_1, heartbeat(LOW_BALLOT, number=1))
    with pytest.raises(CheckFailed, match="Linearizable reads"):
        serve_read(harness)
