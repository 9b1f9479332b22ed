"""The simulator's invariant checkers without a simulation, so that a test can report events to them by hand."""

from kvproto.command_pb2 import CommandBatch
from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.invariants import InvariantTracker
from kvsim.checkers.state import StateChecker

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptRecord, LogWrite, PromiseRecord, Record
from kvstore.paxos.messages import Accept, AcceptedEntry, Heartbeat, HeartbeatReply, Prepare, Promise
from kvstore.paxos.types import AcceptorId, Ballot, Payload, Slot, Value, WriteId

NODE_1, NODE_2, NODE_3 = NODES = (AcceptorId(1), AcceptorId(2), AcceptorId(3))
LOW_BALLOT, HIGH_BALLOT = Ballot(round=1, acceptor_id=NODE_1), Ballot(round=2, acceptor_id=NODE_2)
SLOT_0, SLOT_1 = Slot(0), Slot(1)
VALUE = Payload(CommandBatch().SerializeToString())
# `origin` is set only to make the bytes differ from those of VALUE.
OTHER_VALUE = Payload(CommandBatch(origin={"acceptor_id": 1}).SerializeToString())


def make_promise(ballot: Ballot, *accepted: AcceptedEntry, next_page_start: Slot | None = None) -> Promise:
    """Return the promise of an acceptor that has neither decided nor truncated any slot.

    A long promise is split into several messages. `next_page_start` is the slot at which the next one would continue.
    """
    return Promise(ballot, SLOT_0, accepted, next_page_start=next_page_start, decided_end=SLOT_0, first_slot=SLOT_0)


def heartbeat(ballot: Ballot, *, number: int) -> Heartbeat:
    return Heartbeat(ballot, decided_end=SLOT_0, heartbeat_number=number, sent_at=0.0)


def heartbeat_reply(ballot: Ballot, *, number: int) -> HeartbeatReply:
    return HeartbeatReply(ballot, heartbeat_number=number, sent_at=0.0, decided_end=SLOT_0)


class CheckerHarness:
    """Feeds scripted events to the checkers of a three-node cluster whose leader may have two undecided slots."""

    def __init__(self) -> None:
        self.tracker = InvariantTracker()
        first = ClusterConfiguration(epoch=1, voters=NODES)
        # A membership change takes effect `reconfig_delay_slots` after the slot in which it is decided.
        self.consensus = ConsensusChecker(self.tracker, NODES, first, reconfig_delay_slots=4, inflight_slots_max=2)
        self.state_checker = StateChecker(self.tracker, NODES, self.consensus)
        self._writes = 0

    def persist(self, node: AcceptorId, *records: Record) -> None:
        self._writes += 1
        self.consensus.on_durable(node, LogWrite(WriteId(self._writes), records))

    def elect(self, ballot: Ballot, *promises: Promise) -> None:
        """Run phase 1 of `ballot` with one other acceptor, which sends `promises` or an empty promise."""
        self.persist(ballot.acceptor_id, PromiseRecord(ballot))
        self.consensus.on_send(ballot.acceptor_id, Prepare(ballot, SLOT_0))
        other = next(n for n in NODES if n != ballot.acceptor_id)
        self.persist(other, PromiseRecord(ballot))
        for promise in promises or (make_promise(ballot),):
            self.consensus.on_send(other, promise)
            self.consensus.on_receive(ballot.acceptor_id, other, promise)

    def accept_by_quorum(self, slot: Slot, ballot: Ballot, value: Value) -> None:
        """Run phase 2 with the votes of nodes 1 and 2."""
        self.consensus.on_send(ballot.acceptor_id, Accept(ballot, slot, value, decided_end=SLOT_0))
        for node in (NODE_1, NODE_2):
            self.persist(node, AcceptRecord(slot, ballot, value))
