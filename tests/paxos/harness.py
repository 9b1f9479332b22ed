"""Message builders, and one Paxos instance for which the test plays the peers, the disk and the clock."""

from dataclasses import fields, replace
from random import Random
from typing import TypeVar

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import AcceptedValue, EffectiveConfiguration, RecoveredState
from kvstore.paxos.effects import Effects
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    AcceptedEntry,
    Decided,
    DecidedEntry,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    Message,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
)
from kvstore.paxos.types import (
    ZERO_BALLOT,
    AcceptorId,
    Ballot,
    PaxosConfig,
    Payload,
    Slot,
    Value,
    WriteId,
)

M = TypeVar("M")


def node(number: int) -> AcceptorId:
    return AcceptorId(number)


def slot(number: int) -> Slot:
    return Slot(number)


def ballot(round_: int, *, by: int) -> Ballot:
    """Return the ballot in which node `by` campaigns in this round."""
    return Ballot(round_, node(by))


def payload(text: str) -> Payload:
    return Payload(text.encode())


def make_promise(
    in_ballot: Ballot,
    accepted: tuple[AcceptedEntry, ...] = (),
    *,
    page_start: int = 0,
    next_page_start: int | None = None,
    decided_end: int = 0,
    first_slot: int = 0,
) -> Promise:
    """Return a promise that, by default, comes from a node with an empty log and fits in one message.

    A longer promise is split into pages, each of which reports the votes from slot `page_start` on. `decided_end` is
    the sender's first undecided slot, and `first_slot` is the oldest slot in its log.
    """
    next_page = None if next_page_start is None else Slot(next_page_start)
    return Promise(in_ballot, Slot(page_start), accepted, next_page, Slot(decided_end), Slot(first_slot))


def make_accept(in_ballot: Ballot, in_slot: Slot, value: Value, *, decided_end: int = 0) -> Accept:
    return Accept(in_ballot, in_slot, value, Slot(decided_end))


def make_heartbeat(
    in_ballot: Ballot, *, decided_end: int = 0, heartbeat_number: int = 1, sent_at: float = 0.0
) -> Heartbeat:
    return Heartbeat(in_ballot, Slot(decided_end), heartbeat_number, sent_at)


def pre_vote_grant(*, pre_vote_id: int, promised: Ballot = ZERO_BALLOT, decided_end: int = 0) -> PreVoteReply:
    return PreVoteReply(pre_vote_id, has_live_leader=False, promised=promised, decided_end=Slot(decided_end))


def decided_reply(*texts: str, in_ballot: Ballot) -> Decided:
    """Return the catch-up reply of a peer that has decided exactly these values, from slot 0 on."""
    entries = tuple(DecidedEntry(Slot(index), in_ballot, payload(text)) for index, text in enumerate(texts))
    return Decided(entries, decided_end=Slot(len(texts)))


def configuration_of(*voters: int, epoch: int = 1, learners: tuple[int, ...] = ()) -> ClusterConfiguration:
    """Return a cluster membership. `epoch` is its sequence number, which each membership change increments."""
    return ClusterConfiguration(epoch, tuple(map(AcceptorId, voters)), tuple(map(AcceptorId, learners)))


class SingleNode:
    """One `Paxos` instance. Most methods give it an input and return its *effects*, such as messages and log writes."""

    def __init__(
        self,
        node_id: int = 1,
        voters: tuple[int, ...] = (1, 2, 3),
        *,
        promised: Ballot = ZERO_BALLOT,
        accepted: dict[int, AcceptedValue] | None = None,
        decided_end: int = 0,
        configurations: tuple[EffectiveConfiguration, ...] = (),
        **settings: float,
    ) -> None:
        self.now = 0.0
        self.peers = tuple(AcceptorId(v) for v in voters if v != node_id)
        initial = EffectiveConfiguration(from_slot=Slot(0), configuration=configuration_of(*voters))
        self.paxos = Paxos(
            PaxosConfig(acceptor_id=AcceptorId(node_id), **settings),  # type: ignore[arg-type]
            RecoveredState(
                configurations=configurations or (initial,),
                promised=promised,
                accepted={Slot(s): stored for s, stored in (accepted or {}).items()},
                decided_end=Slot(decided_end),
            ),
            rng=Random(1),
            now=0.0,
        )
        self.write_id = WriteId(0)  # the id of the latest log write that the instance has requested

    def take_effects(self) -> Effects:
        self.paxos.check_invariants()
        effects = self.paxos.take_effects()
        assert all(envelope.to is not None for envelope in effects.messages)
        if effects.log_write is not None:
            self.write_id = effects.log_write.write_id
        self.paxos.check_invariants()
        values = {field.name: getattr(effects, field.name) for field in fields(effects)}
        return replace(effects, **{name: tuple(value) for name, value in values.items() if isinstance(value, list)})

    def receive(self, sender: int, message: Message) -> Effects:
        self.paxos.receive(AcceptorId(sender), message, self.now)
        return self.take_effects()

    def complete_log_writes(self) -> Effects:
        """Report all writes so far as durable."""
        self.paxos.on_persisted(self.write_id, self.now)
        return self.take_effects()

    def propose(self, text: str) -> Effects:
        self.paxos.propose(text.encode(), self.now)
        return self.take_effects()

    def tick(self, after_s: float | None = None) -> Effects:
        """Advance the clock by `after_s`, or to the next deadline, and fire the timers."""
        self.now = max(self.now, self.paxos.next_deadline()) if after_s is None else self.now + after_s
        self.paxos.tick(self.now)
        return self.take_effects()

    def campaign(self) -> Ballot:
        """Win a pre-vote and send Prepare. Return the candidate's ballot."""
        effects = self.tick()
        pre_votes = messages_of(effects, PreVote)
        assert len(pre_votes) == len(self.peers)
        for peer in self.peers:
            self.receive(peer, pre_vote_grant(pre_vote_id=pre_votes[0].pre_vote_id))
        prepares = messages_of(self.complete_log_writes(), Prepare)
        assert len(prepares) == len(self.peers)
        return prepares[0].ballot

    def become_leader(self, decided_end: int = 0) -> Ballot:
        """Campaign and receive promises from all peers, reporting `decided_end` and no votes. Return the ballot."""
        campaign_ballot = self.campaign()
        start = self.paxos.status().decided_end
        for peer in self.peers:
            self.receive(peer, make_promise(campaign_ballot, page_start=start, decided_end=decided_end))
        return campaign_ballot

    def ack_heartbeat(self, sender: int, heartbeat: Heartbeat, *, decided_end: int = 0) -> Effects:
        return self.receive(
            sender, HeartbeatReply(heartbeat.ballot, heartbeat.heartbeat_number, heartbeat.sent_at, Slot(decided_end))
        )

    def install_snapshot(self, *, decided_end: int) -> Effects:
        configurations = self.paxos.configurations()
        self.paxos.on_snapshot_installed(decided_end=Slot(decided_end), configurations=configurations, now=self.now)
        return self.take_effects()

    def receive_vote(self, sender: int, in_ballot: Ballot, start: int, end: int | None = None) -> Effects:
        """Deliver an `Accepted` for the slots [start, end), by default only for `start`."""
        return self.receive(sender, Accepted(in_ballot, start=Slot(start), end=Slot(start + 1 if end is None else end)))


def messages_of(effects: Effects, kind: type[M]) -> list[M]:
    return [e.message for e in effects.messages if isinstance(e.message, kind)]


def envelopes_to(peers: tuple[AcceptorId, ...], message: Message) -> tuple[Envelope, ...]:
    return tuple(Envelope(peer, message) for peer in peers)


def tick_and_collect_heartbeats(leader: SingleNode) -> list[Heartbeat]:
    return messages_of(leader.tick(), Heartbeat)


def start_read(leader: SingleNode) -> tuple[int, Heartbeat]:
    """Start a linearizable read. Return its id and the heartbeat that can confirm it."""
    read_id = leader.paxos.confirm_leadership(leader.now)
    (heartbeat, *_) = messages_of(leader.take_effects(), Heartbeat)
    return read_id, heartbeat
