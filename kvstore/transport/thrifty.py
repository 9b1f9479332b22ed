"""Thrifty heartbeats: a busy leader confirms reads with the fastest majority only.

Linearizable reads wait until a majority has answered a new heartbeat. Further answers only cost CPU time, so the other
members get just the newest such heartbeat every few milliseconds. If a voter of the fastest majority stalls, reads wait
`DELAY_MAX_S` longer once, and the voter that answers takes its place.

This only delays and drops messages, as any network may, so it cannot affect safety: a reply confirms only the reads
that arrived before its heartbeat was built, and the leader counts a read lease from that time too. The term is from
Moraru, Andersen and Kaminsky, "There Is More Consensus in Egalitarian Parliaments", 2013.
"""

from collections.abc import Collection, Sequence
from math import inf
from typing import Final

from kvstore.paxos.messages import Envelope, Heartbeat, HeartbeatReply
from kvstore.paxos.types import ZERO_BALLOT, NodeId
from kvstore.transport.codec import PeerMessage

DELAY_MAX_S: Final = 0.005


class ThriftyHeartbeats:
    """Filters a node's outgoing messages. Times are monotonic seconds.

    Attributes:
        deadline: When `select` must be called, with or without new messages.
    """

    def __init__(self) -> None:
        self.deadline = inf
        self._delayed: dict[NodeId, Envelope[PeerMessage]] = {}
        self._sent: dict[NodeId, Heartbeat] = {}  # the last heartbeat that each peer got without delay
        self._newest_round = (ZERO_BALLOT, 0)  # the leader's ballot, and the number of the heartbeat within it
        self._responders: set[NodeId] = set()  # the voters that have answered `_newest_round`
        self._fastest: set[NodeId] = set()

    def on_reply(self, sender: NodeId, reply: HeartbeatReply, voters: Collection[NodeId]) -> None:
        """Note which of `voters` are the first to form a majority with the leader."""
        read_round = (reply.ballot, reply.read_round)
        if sender not in voters or read_round < self._newest_round:
            return
        if read_round > self._newest_round:
            self._newest_round, self._responders = read_round, set()
        self._responders.add(sender)
        if len(self._responders) == len(voters) // 2:  # the leader itself completes the majority
            self._fastest = set(self._responders)

    def select(self, messages: Sequence[Envelope[PeerMessage]], now: float) -> list[Envelope[PeerMessage]]:
        """Take new messages, and return those to send now, including delayed ones that are due."""
        selected = []
        for envelope in messages:
            to, message = envelope.to, envelope.message
            if type(message) is Heartbeat:
                if self._can_wait(to, message):
                    self._delayed[to] = envelope
                    self.deadline = min(self.deadline, now + DELAY_MAX_S)
                    continue
                self._sent[to] = message
                self._delayed.pop(to, None)
            selected.append(envelope)
        if now >= self.deadline or not self._delayed:
            selected += self._delayed.values()
            self._delayed, self.deadline = {}, inf
        return selected

    def _can_wait(self, to: NodeId, heartbeat: Heartbeat) -> bool:
        """Return whether the peer is not needed, and has just been told the same leader and commit position."""
        last = self._sent.get(to)
        if last is None or not self._fastest or to in self._fastest:
            return False
        is_repeated = (heartbeat.ballot, heartbeat.decided_end) == (last.ballot, last.decided_end)
        return is_repeated and heartbeat.sent_at < last.sent_at + DELAY_MAX_S
