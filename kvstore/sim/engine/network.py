"""The network: one lane per ordered pair of nodes, each with its own weather, and four connections per pair.

A lane is two streams, one for the protocol and one for bulk, as in ``kvstore.transport``. Each keeps order and loses
nothing, as TCP does, until a fault says otherwise. Faults overlap: each lays its own ``Weather`` on a lane and takes it
away again.

- *loss*, *duplication*, *reordering*: each message by chance;
- *delay*: every message waits longer; the order stays;
- *clog*: nothing arrives until the clog is gone, then all does;
- *cut*: what is sent or would arrive is lost, in this direction only; the connection may seem intact.

Each stream is a connection of its own, dialed by its sender, and can be reset, half-closed or stalled alone. A broken
connection loses the messages in flight, and is redialed once both processes run and no lane between them is cut.
Production's ``LinkState`` decides what a replica is told. Keepalives are not simulated: a stall is detected after a
given time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random

from kvstore.paxos.types import NodeId
from kvstore.sim.engine.events import (
    AnyMessage,
    DropCause,
    MessageDelivered,
    MessageDropped,
    MessageDuplicated,
    MessageSent,
    Trace,
)
from kvstore.sim.engine.scheduler import Scheduler
from kvstore.transport import handshake
from kvstore.transport.link_state import BULK_MESSAGES, Direction, LinkState

__all__ = ["Connection", "Link", "LinkFault", "Network", "Packet"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFault:
    """What one fault does to one lane. Chances are from 0 to 1; ``reorder`` lets a message overtake others."""

    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    delay_s: float = 0.0
    stalled: bool = False
    cut: bool = False


@dataclass(frozen=True, slots=True)
class Packet:
    number: int
    sender: NodeId
    to: NodeId
    message: AnyMessage
    sent_at: float
    connection: int


@dataclass(slots=True)
class Link:
    """``weather`` by the fault that brought it; the rest sums it up."""

    faults: dict[int, LinkFault] = field(default_factory=dict)
    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    delay_s: float = 0.0
    stalled: bool = False
    cut: bool = False
    last_arrival: dict[bool, float] = field(default_factory=dict)
    """Of the protocol's stream and of that for bulk."""
    held: list[Packet] = field(default_factory=list)
    """What a clog holds back, in order."""

    def combine_faults(self) -> None:
        faults = self.faults.values()
        self.loss = max((w.loss for w in faults), default=0.0)
        self.duplicate = max((w.duplicate for w in faults), default=0.0)
        self.reorder = max((w.reorder for w in faults), default=0.0)
        self.delay_s = sum(w.delay_s for w in faults)
        self.stalled = any(w.stalled for w in faults)
        self.cut = any(w.cut for w in faults)


@dataclass(slots=True)
class Connection:
    """One of the four connections of a pair, across redials. ``number`` counts how often it broke."""

    sender: NodeId
    to: NodeId
    channel: handshake.Channel
    up: bool = False
    number: int = 0
    stalled: bool = False
    held: list[Packet] = field(default_factory=list)
    """Messages delayed by the stall, in order."""


class Network:
    """``is_up`` tells whether a node's process exists (a paused one does), ``greet`` whether two of them listen to each
    other; the other callbacks deliver to an inbox."""

    def __init__(
        self,
        nodes: tuple[NodeId, ...],
        *,
        scheduler: Scheduler,
        rng: Random,
        trace: Trace,
        latency_s: float,
        is_up: Callable[[NodeId], bool],
        deliver: Callable[[Packet], bool],
        shake_hands: Callable[[NodeId, NodeId], bool],
        link_up: Callable[[NodeId, NodeId], None],
        link_lost: Callable[[NodeId, NodeId], None],
    ) -> None:
        self._nodes = nodes
        self._scheduler = scheduler
        self._rng = rng
        self._trace = trace
        self._latency_s = latency_s
        self._is_up = is_up
        self._deliver = deliver
        self._shake_hands = shake_hands
        self._link_up = link_up
        self._link_lost = link_lost
        self._link_states = {node: self._new_link_state(node) for node in nodes}
        self._redialing: set[tuple[NodeId, NodeId]] = set()
        self._next_number = 1
        self.links = {(a, b): Link() for a in nodes for b in nodes if a != b}
        self._connections = {
            (a, b, link is handshake.Channel.BULK): Connection(a, b, link)
            for a, b in self.links
            for link in handshake.Channel
        }

    # Messages

    def send(self, sender: NodeId, to: NodeId, message: AnyMessage, *, causes: tuple[int, ...]) -> None:
        now = self._scheduler.now
        number = self._take_number()
        self._trace.emit(MessageSent(now, number, sender, to, message, causes))
        link = self.links[sender, to]
        connection = self._connections[sender, to, isinstance(message, BULK_MESSAGES)]
        packet = Packet(number, sender, to, message, now, connection.number)
        if not connection.up:
            self._drop(packet, DropCause.NOT_CONNECTED)
        elif link.cut:
            self._drop(packet, DropCause.CUT)
        elif link.loss and self._rng.random() < link.loss:
            self._drop(packet, DropCause.LOSS)
        else:
            self._dispatch(link, packet)
            if link.duplicate and self._rng.random() < link.duplicate:
                copy = Packet(self._take_number(), sender, to, message, now, connection.number)
                self._trace.emit(MessageDuplicated(now, number, copy.number, sender, to, message))
                self._scheduler.after(self._latency() * 10 * self._rng.random(), lambda: self._arrive(link, copy))

    def _dispatch(self, link: Link, packet: Packet) -> None:
        arrival = self._scheduler.now + self._latency() + link.delay_s
        if link.reorder and self._rng.random() < link.reorder:
            arrival += self._latency() * 20 * self._rng.random()
        else:
            bulk = isinstance(packet.message, BULK_MESSAGES)
            link.last_arrival[bulk] = arrival = max(arrival, link.last_arrival.get(bulk, 0.0))
        self._scheduler.at(arrival, lambda: self._arrive(link, packet))

    def _arrive(self, link: Link, packet: Packet) -> None:
        connection = self._connections[packet.sender, packet.to, isinstance(packet.message, BULK_MESSAGES)]
        if packet.connection != connection.number:
            self._drop(packet, DropCause.RESET)
        elif link.cut:
            self._drop(packet, DropCause.CUT)
        elif not self._is_up(packet.to):
            self._drop(packet, DropCause.NODE_DOWN)
        elif connection.stalled:
            connection.held.append(packet)
        elif link.stalled:
            link.held.append(packet)
        elif not self._deliver(packet):
            self._drop(packet, DropCause.QUEUE_FULL)
        else:
            self._trace.emit(
                MessageDelivered(
                    self._scheduler.now, packet.number, packet.sender, packet.to, packet.message, packet.sent_at
                )
            )

    def _drop(self, packet: Packet, cause: DropCause) -> None:
        self._trace.emit(
            MessageDropped(
                self._scheduler.now, packet.number, packet.sender, packet.to, packet.message, packet.sent_at, cause
            )
        )

    def _latency(self) -> float:
        return self._latency_s * (0.5 + self._rng.random())

    def _take_number(self) -> int:
        self._next_number += 1
        return self._next_number - 1

    # Weather

    def add_fault(self, fault: int, sender: NodeId, to: NodeId, link_fault: LinkFault) -> None:
        """``fault`` does this to the lane from now on."""
        link = self.links[sender, to]
        link.faults[fault] = link_fault
        link.combine_faults()

    def clear(self, fault: int) -> None:
        """``fault`` is over on all lanes: what clogs held back arrives, and broken connections come back."""
        for link in self.links.values():
            if link.faults.pop(fault, None) is None:
                continue
            link.combine_faults()
            if not link.stalled:
                held, link.held = link.held, []
                for packet in held:
                    self._dispatch(link, packet)
        self.reconnect()

    def clear_all(self) -> None:
        for fault in dict.fromkeys(f for link in self.links.values() for f in link.faults):
            self.clear(fault)

    # Connections

    def connection(self, sender: NodeId, to: NodeId, *, bulk: bool) -> Connection:
        """Return the bulk or protocol connection that carries messages from ``sender`` to ``to``."""
        return self._connections[sender, to, bulk]

    def connections(self, one: NodeId, other: NodeId) -> list[Connection]:
        """Return the four connections of a pair."""
        return [self._connections[a, b, bulk] for a, b in ((one, other), (other, one)) for bulk in (False, True)]

    def is_connected(self, one: NodeId, other: NodeId) -> bool:
        """Return whether all four connections of a pair are up."""
        return all(connection.up for connection in self.connections(one, other))

    def break_connection(self, one: NodeId, other: NodeId, *, detected_after_s: float | None) -> None:
        """Reset all four connections of a pair; see ``reset``."""
        self.reset(self.connections(one, other), detected_after_s=detected_after_s)

    def reset(self, connections: Sequence[Connection], *, detected_after_s: float | None) -> None:
        """Break connections, losing the messages in flight.

        Args:
            connections: The connections to break.
            hint_after_s: Time until both ends notice. With None, or if the redial comes first, the sender notices when
                it redials and the receiver only sees the connection replaced.
        """
        for connection in connections:
            connection.number += 1
            connection.up = False
            self._end_stall(connection)
        if detected_after_s is not None:
            self._scheduler.after(detected_after_s, partial(self._report_reset, [(c, c.number) for c in connections]))

    def stall(self, connection: Connection, *, detected_after_s: float, duration_s: float = inf) -> None:
        """Stop delivery on a connection, or stall its next handshake if it is down. Neither end gets an error.

        Args:
            connection: The connection to stall. Does nothing if it is stalled already.
            detected_after_s: Time until the sender gives up on it and dials a new one.
            duration_s: Time until delivery resumes. The default makes the connection a black hole.
        """
        if connection.stalled:
            return
        connection.stalled = True
        number = connection.number

        def end() -> None:
            if connection.number != number:
                return
            if duration_s < detected_after_s:
                self._end_stall(connection)
            else:
                self._close_at_sender(connection)
                self.reset([connection], detected_after_s=None)

        self._scheduler.after(min(duration_s, detected_after_s), end)

    def half_close(self, connection: Connection, *, detected_after_s: float) -> None:
        """Close a connection at its receiver only. The sender sees a black hole for ``detected_after_s``."""
        self.reset([connection], detected_after_s=None)
        self._close_at_receiver(connection)
        self.stall(connection, detected_after_s=detected_after_s)

    def process_ended(self, node: NodeId, *, detected_after_s: float | None) -> None:
        for peer in self._nodes:
            if peer != node:
                self.break_connection(node, peer, detected_after_s=detected_after_s)
        self._link_states[node] = self._new_link_state(node)

    def reconnect(self) -> None:
        """Something may have become possible: connections that are down try again, soon."""
        for connection in self._connections.values():
            self._reconnect_soon(connection)

    def _new_link_state(self, node: NodeId) -> LinkState:
        return LinkState(on_up=partial(self._link_up, node), on_lost=partial(self._link_lost, node))

    def _end_stall(self, connection: Connection) -> None:
        connection.stalled = False
        held, connection.held = connection.held, []
        for packet in held:
            self._arrive(self.links[packet.sender, packet.to], packet)
        self._reconnect_soon(connection)

    def _report_reset(self, broken: list[tuple[Connection, int]]) -> None:
        still_down = [connection for connection, number in broken if connection.number == number and not connection.up]
        for connection in still_down:
            self._close_at_receiver(connection)
        for connection in still_down:
            self._close_at_sender(connection)

    def _close_at_sender(self, connection: Connection) -> None:
        self._link_states[connection.sender].closed(connection.to, Direction.OUTBOUND, connection.channel)

    def _close_at_receiver(self, connection: Connection) -> None:
        self._link_states[connection.to].closed(connection.sender, Direction.INBOUND, connection.channel)

    def _reconnect_soon(self, connection: Connection) -> None:
        pair = min(connection.sender, connection.to), max(connection.sender, connection.to)
        if not connection.up and pair not in self._redialing:
            self._redialing.add(pair)
            self._scheduler.after(self._rng.uniform(0.005, 0.1), lambda: self._try_to_connect(*pair))

    def _try_to_connect(self, one: NodeId, other: NodeId) -> None:
        """Redial the pair's broken connections, except those whose handshake is stalled."""
        self._redialing.remove((one, other))
        dialed = [c for c in self.connections(one, other) if not (c.up or c.stalled)]
        if not (dialed and self._is_up(one) and self._is_up(other)):
            return
        if self.links[one, other].cut or self.links[other, one].cut:
            return  # `clear` tries again
        if not self._shake_hands(one, other):
            return  # who was refused starts again
        for connection in dialed:
            self._close_at_sender(connection)
        for connection in dialed:
            connection.up = True
            self._link_states[connection.to].opened(connection.sender, Direction.INBOUND, connection.channel)
            self._link_states[connection.sender].opened(connection.to, Direction.OUTBOUND, connection.channel)
