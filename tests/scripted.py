"""The network and the clock of a scripted cluster, in which nothing happens unless the test asks for it.

`tests.paxos.cluster` puts bare `Paxos` instances on them, and `tests.replica.cluster` whole replicas.

A test fails if it blocks links, holds messages or drops messages without affecting any message. See `tests/faults.py`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TypeVar

from kvstore.paxos.messages import Message
from kvstore.replica.messages import ReplicaMessage
from tests.faults import Fault

T = TypeVar("T")

_TIME_STEP_MIN_S = 0.001


@dataclass(frozen=True, slots=True)
class Packet:
    sender: int
    to: int
    message: Message | ReplicaMessage


class ScriptedCluster(ABC):
    """Nodes whose messages wait until the test delivers them, and take no time.

    Attributes:
        in_flight: The messages that wait, oldest first. A test may edit the list.
        sent: Every message sent so far.
        held: The messages that `hold_if` has selected, oldest first.
    """

    now: float

    def __init__(self, node_ids: Iterable[int]) -> None:
        self._node_ids = tuple(node_ids)
        self.in_flight: list[Packet] = []
        self.sent: list[Packet] = []
        self.held: list[Packet] = []
        self._blocked_links: dict[tuple[int, int], Fault] = {}
        self.stop_holding()

    # Messages

    def send(self, sender: int, to: int, message: Message | ReplicaMessage, **_: object) -> None:
        assert to != sender
        self.in_flight.append(Packet(sender, to, message))
        self.sent.append(self.in_flight[-1])

    def deliver(self, index: int = 0) -> None:
        """Deliver, hold or drop one message in flight, by default the oldest."""
        packet = self.in_flight.pop(index)
        if self.hold_if(packet):
            self.held.append(packet)
            self._hold.record_effect()
        elif partition := self._blocked_links.get((packet.sender, packet.to)):
            partition.record_effect()
        else:
            self._arrive(packet)

    def deliver_all(self) -> None:
        while self.in_flight:
            self.deliver()

    def drop_in_flight(self, kind: type = object) -> None:
        """Drop the messages in flight, or only those of one type."""
        loss = Fault()
        kept = [packet for packet in self.in_flight if not isinstance(packet.message, kind)]
        if len(kept) < len(self.in_flight):
            loss.record_effect()
        self.in_flight = kept

    @property
    def hold_if(self) -> Callable[[Packet], bool]:
        """Selects the messages that `deliver` keeps in `held` until `release_held_messages`."""
        return self._hold_if

    @hold_if.setter
    def hold_if(self, condition: Callable[[Packet], bool]) -> None:
        self._hold_if, self._hold = condition, Fault()

    def stop_holding(self) -> None:
        """Hold no further messages. The messages in `held` stay there."""
        self._hold_if = lambda _: False

    def release_held_messages(self) -> None:
        """Put the held messages back in flight, in order, and stop holding."""
        self.stop_holding()
        self.in_flight, self.held = self.held + self.in_flight, []

    def sent_messages(self, kind: type) -> list[Packet]:
        return [packet for packet in self.sent if isinstance(packet.message, kind)]

    def sent_by(self, node_id: int, kind: type[T]) -> list[T]:
        return [packet.message for packet in self.sent_messages(kind) if packet.sender == node_id]

    # Partitions

    def block_links(self, links: Iterable[tuple[int, int]]) -> None:
        """Drop all messages of these (sender, receiver) pairs."""
        for link in links:
            self._blocked_links.setdefault(link, Fault())

    def block(self, one: int, other: int) -> None:
        """Drop all messages between two nodes."""
        self.block_links([(one, other), (other, one)])

    def unblock(self, one: int, other: int) -> None:
        del self._blocked_links[one, other], self._blocked_links[other, one]

    def isolate(self, node_id: int) -> None:
        for other in self._node_ids:
            if other != node_id:
                self.block(node_id, other)

    def heal(self) -> None:
        self._blocked_links.clear()

    # Time

    def run(self, seconds: float) -> None:
        """Advance the clock from one timer to the next, and let the cluster become idle after each."""
        end = self.now + seconds
        self.run_until_idle()
        while self.now < end:
            soonest = min(self._deadlines(), default=end)
            self._advance_to(min(max(soonest, self.now + _TIME_STEP_MIN_S), end))
            self.run_until_idle()

    def run_until(self, condition: Callable[[], bool], *, within_s: float = 10.0) -> float:
        """Run until `condition` holds and return the elapsed time."""
        started_at = self.now
        self.run_until_idle()
        while not condition():
            assert self.now - started_at < within_s, f"condition not met within {within_s} s"
            self.run(0.02)
        return self.now - started_at

    # What depends on the kind of node

    @abstractmethod
    def run_until_idle(self) -> None:
        """Deliver messages and complete writes until the cluster is idle, without advancing the clock."""

    @abstractmethod
    def _arrive(self, packet: Packet) -> None:
        """Hand a message to its receiver, unless that is down."""

    @abstractmethod
    def _deadlines(self) -> list[float]:
        """Return the time of each running node's next timer."""

    @abstractmethod
    def _advance_to(self, now: float) -> None: ...
