"""A harness for one Paxos core: the test plays the peers, disk and clock, and inspects the effects.

The *core* is a node's `Paxos` object, and *effects* are the messages, log writes and decisions that it outputs.
`decided_end` is the first slot (log position) not known to be decided, and `first_slot` the oldest one still in the
log. A *configuration* is a member list, numbered by its *epoch*; a `schedule` lists configurations with the slots at
which they take effect.
"""

from random import Random
from typing import TypeVar

from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import AcceptedValue, EffectiveConfiguration, RecoveredState
from kvstore.paxos.effects import Effects
from kvstore.paxos.messages import (
    Accepted,
    AcceptedEntry,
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
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, Configuration, PaxosConfig, Payload, Slot, WriteId

M = TypeVar("M")


def node(number: int) -> AcceptorId:
    return AcceptorId(number)


def slot(number: int) -> Slot:
    return Slot(number)


def ballot(round_: int, node_id: int) -> Ballot:
    return Ballot(round_, AcceptorId(node_id))


def payload(text: str) -> Payload:
    return Payload(text.encode())


def accepted(number: int, in_ballot: tuple[int, int], text: str) -> AcceptedEntry:
    return AcceptedEntry(slot(number), ballot(*in_ballot), payload(text))


def decided(number: int, in_ballot: tuple[int, int], text: str) -> DecidedEntry:
    return DecidedEntry(slot(number), ballot(*in_ballot), payload(text))


def empty_promise(in_ballot: Ballot) -> Promise:
    """Return the promise of a node with an empty log."""
    return Promise(
        in_ballot, page_start=Slot(0), accepted=(), next_page_start=None, decided_end=Slot(0), first_slot=Slot(0)
    )


def config_of(*voters: int, epoch: int = 1, learners: tuple[int, ...] = ()) -> Configuration:
    return Configuration(epoch, tuple(map(AcceptorId, voters)), tuple(map(AcceptorId, learners)))


class Harness:
    """Drives one core. Most methods give it an input and return the resulting effects."""

    def __init__(
        self,
        node_id: int = 1,
        voters: tuple[int, ...] = (1, 2, 3),
        *,
        promised: Ballot = ZERO_BALLOT,
        accepted: dict[int, AcceptedValue] | None = None,
        first_slot: int = 0,
        decided_end: int = 0,
        schedule: tuple[EffectiveConfiguration, ...] = (),
        **settings: float,
    ) -> None:
        self.now = 0.0
        self.peers = tuple(AcceptorId(v) for v in voters if v != node_id)
        self.core = Paxos(
            PaxosConfig(acceptor_id=AcceptorId(node_id), **settings),  # type: ignore[arg-type]
            RecoveredState(
                configurations=schedule or (EffectiveConfiguration(Slot(0), config_of(*voters)),),
                promised=promised,
                accepted={Slot(s): stored for s, stored in (accepted or {}).items()},
                first_slot=Slot(first_slot),
                decided_end=Slot(decided_end),
            ),
            rng=Random(1),
            now=0.0,
        )
        self.write_id = WriteId(0)

    def drain(self) -> Effects:
        self.core.check_invariants()
        effects = self.core.take_effects()
        if effects.write is not None:
            self.write_id = effects.write.write_id
        self.core.check_invariants()
        return effects

    def receive(self, sender: int, message: Message) -> Effects:
        self.core.receive(AcceptorId(sender), message, self.now)
        return self.drain()

    def sync(self) -> Effects:
        """Report all writes so far as durable."""
        self.core.on_persisted(self.write_id, self.now)
        return self.drain()

    def propose(self, text: str) -> Effects:
        self.core.propose(text.encode(), self.now)
        return self.drain()

    def tick(self, after_s: float | None = None) -> Effects:
        """Advance the clock by `after_s`, or to the next deadline, and fire the timers."""
        self.now = max(self.now, self.core.next_deadline()) if after_s is None else self.now + after_s
        self.core.tick(self.now)
        return self.drain()

    def campaign(self) -> Ballot:
        """Win a pre-vote and send Prepare. Return the candidate's ballot."""
        effects = self.tick()
        pre_votes = messages_of(effects, PreVote)
        assert len(pre_votes) == len(self.peers)
        for peer in self.peers:
            self.receive(
                peer,
                PreVoteReply(
                    pre_vote_id=pre_votes[0].pre_vote_id,
                    has_live_leader=False,
                    promised=ZERO_BALLOT,
                    decided_end=Slot(0),
                ),
            )
        prepares = messages_of(self.sync(), Prepare)
        assert len(prepares) == len(self.peers)
        return prepares[0].ballot

    def become_leader(self, decided_end: int = 0) -> Ballot:
        """Campaign and receive promises from all peers, reporting `decided_end` and no votes. Return the ballot."""
        campaign_ballot = self.campaign()
        start = self.core.status().decided_end
        for peer in self.peers:
            self.receive(
                peer,
                Promise(
                    campaign_ballot,
                    page_start=start,
                    accepted=(),
                    next_page_start=None,
                    decided_end=Slot(decided_end),
                    first_slot=Slot(0),
                ),
            )
        return campaign_ballot

    def ack_heartbeat(self, sender: int, heartbeat: Heartbeat, *, decided_end: int = 0) -> Effects:
        return self.receive(
            sender, HeartbeatReply(heartbeat.ballot, heartbeat.heartbeat_number, heartbeat.sent_at, Slot(decided_end))
        )

    def receive_vote(self, sender: int, in_ballot: Ballot, start: int, end: int | None = None) -> Effects:
        """Deliver an `Accepted` for the slots [start, end), by default only for `start`."""
        return self.receive(sender, Accepted(in_ballot, start=Slot(start), end=Slot(start + 1 if end is None else end)))


def messages_of(effects: Effects, kind: type[M]) -> list[M]:
    return [e.message for e in effects.messages if isinstance(e.message, kind)]


def to_all(peers: tuple[AcceptorId, ...], message: Message) -> tuple[Envelope, ...]:
    return tuple(Envelope(peer, message) for peer in peers)


def next_heartbeats(harness: Harness) -> list[Heartbeat]:
    return messages_of(harness.tick(), Heartbeat)


def start_read(leader: Harness) -> tuple[int, Heartbeat]:
    """Start a linearizable read. Return its id and the heartbeat that can confirm it."""
    read_id = leader.core.confirm_leadership(leader.now)
    (heartbeat, *_) = messages_of(leader.drain(), Heartbeat)
    return read_id, heartbeat
