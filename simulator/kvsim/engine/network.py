"""The simulated network between nodes.

Each ordered pair of nodes has a link. As in `kvstore.peers.transport`, a link carries two connections, both dialed by
the sender: *bulk* for messages that can be large, and *consensus* for the rest. Both are ordered and lossless until a
fault applies. Several faults can affect one link at the same time.

A single connection can also be reset, half-closed or stalled, without affecting the other connections. A broken
connection loses the messages in flight. It is redialed once both processes run and neither link between them is cut.
The production `LinkState` decides when to tell a node that a peer is connected or lost. Keepalives are not simulated.
Instead, the fault that stalls a connection specifies how long the stall takes to be detected.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from math import inf
from random import Random
from typing import Final, Protocol, Self

from kvsim.engine.bottleneck import Bottleneck
from kvsim.engine.scheduler import Scheduler
from kvsim.events import (
    AnyMessage,
    DropCause,
    MachineId,
    MessageDelivered,
    MessageDropped,
    MessageDuplicated,
    MessageSent,
    Trace,
)
from kvstore.paxos.messages import Accept
from kvstore.peers.transport.codec import encode
from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.host_monitor import Traffic
from kvstore.peers.transport.link_state import BULK_MESSAGES, Direction, LinkState
from kvstore.peers.transport.wire import ACK_INTERVAL_S

# How often an RPC message on a stalled link checks whether the stall has ended.
_STALL_POLL_S: Final = 0.05
_PROBE_BYTES: Final = 66


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFault:
    """The effect of a fault on one link.

    `loss`, `duplicate` and `reorder` are probabilities per message. A `stalled` link holds messages back until the
    fault ends. A `cut` link drops all messages, although its connections may appear open. A `bottleneck` limits the
    bandwidth, and several links can share the same bottleneck.
    """

    loss: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    delay_s: float = 0.0
    stalled: bool = False
    cut: bool = False
    loses_accepts: bool = False
    """Whether every Accept is lost while smaller messages pass, as on a path that drops large packets."""
    bottleneck: Bottleneck | None = None


@dataclass(frozen=True, slots=True)
class Packet:
    """A message in flight. It is lost if its connection is reset before the message arrives."""

    message_id: int
    sender: MachineId
    to: MachineId
    message: AnyMessage
    sent_at: float
    connection: "Connection"
    resets_when_sent: int


@dataclass(slots=True)
class Link:
    """One direction between two nodes, with its active faults by id and their combined `effect`."""

    faults: dict[int, LinkFault] = field(default_factory=dict)
    effect: LinkFault = field(default_factory=LinkFault)
    held: list[Packet] = field(default_factory=list)
    """Messages delayed by a stall, in order."""
    probes_sent: int = 0
    arrivals: int = 0
    """How many messages, parts of messages and probe acknowledgements have reached the receiving host."""
    probe_round_trip_s: float = 0.0

    def combine_faults(self) -> None:
        """Recompute `effect` after a change to `faults`."""
        faults = self.faults.values()
        self.effect = LinkFault(
            loss=max((f.loss for f in faults), default=0.0),
            duplicate=max((f.duplicate for f in faults), default=0.0),
            reorder=max((f.reorder for f in faults), default=0.0),
            delay_s=sum(f.delay_s for f in faults),
            stalled=any(f.stalled for f in faults),
            cut=any(f.cut for f in faults),
            loses_accepts=any(f.loses_accepts for f in faults),
            bottleneck=next((f.bottleneck for f in faults if f.bottleneck), None),
        )


@dataclass(slots=True)
class Connection:
    """A simulated connection from one node to another.

    Two nodes have four connections between them: a bulk connection and a consensus connection in each direction.

    The same object is reused after a redial. `resets` counts how often the connection has broken.
    """

    sender: MachineId
    to: MachineId
    channel: Channel
    up: bool = False
    resets: int = 0
    last_arrival: float = 0.0
    """The latest arrival time of the messages that were scheduled in order on this connection.

    A new message arrives no earlier than this time, unless a fault reorders the message.
    """
    next_partial_report_at: float = 0.0
    stalled: bool = False
    held: list[Packet] = field(default_factory=list)
    """Messages delayed by a stall, in order."""


class Endpoint(Protocol):
    """The methods that the network calls on a machine. `Machine` implements them."""

    @property
    def is_up(self) -> bool:
        """Whether the node is running or paused."""

    def deliver(self, packet: Packet) -> bool:
        """Put a packet in the inbox. Return False if the inbox is full."""

    def deliver_partial(self, packet: Packet) -> None:
        """Note that a part of the packet has arrived."""

    def shake_hands(self, other: Self) -> bool:
        """Let this machine and `other` dial each other, and return whether both handshakes were accepted."""

    def link_up(self, peer: MachineId) -> None:
        """Note that `peer` is connected."""

    def link_lost(self, peer: MachineId) -> None:
        """Note that `peer` is disconnected."""


class Network:
    """Delivers messages after `latency_s` seconds on average, subject to faults."""

    def __init__(
        self,
        nodes: tuple[MachineId, ...],
        *,
        scheduler: Scheduler,
        rng: Random,
        trace: Trace,
        latency_s: float,
        machines: Mapping[MachineId, Endpoint],
    ) -> None:
        self._nodes = nodes
        self._scheduler = scheduler
        self._rng = rng
        self._trace = trace
        self._latency_s = latency_s
        self._machines = machines
        self._link_states: dict[MachineId, LinkState[MachineId]] = {}
        # The pairs of machines, lower id first, for which a redial is scheduled.
        self._redialing: set[tuple[MachineId, MachineId]] = set()
        self._message_ids = count(1)
        self.links = {(a, b): Link() for a in nodes for b in nodes if a != b}
        self._connections = {(a, b, channel): Connection(a, b, channel) for a, b in self.links for channel in Channel}

    # Messages

    def send(self, sender: MachineId, to: MachineId, message: AnyMessage, *, causes: tuple[int, ...]) -> None:
        """Send a message.

        `causes` holds the ids of the messages that `sender` has just received. It is used only in the trace.
        """
        now = self._scheduler.now
        message_id = next(self._message_ids)
        self._trace.emit(MessageSent(now, message_id, sender, to, message, causes))
        link = self.links[sender, to]
        connection = self.connection(sender, to, bulk=isinstance(message, BULK_MESSAGES))
        packet = Packet(message_id, sender, to, message, now, connection, connection.resets)

        if not connection.up:
            self._drop(packet, DropCause.NOT_CONNECTED)
        elif link.effect.cut:
            self._drop(packet, DropCause.CUT)
        elif self._draw_loss(link.effect, message):
            self._drop(packet, DropCause.LOSS)
        elif link.effect.bottleneck is not None:
            link.effect.bottleneck.send(
                (sender, to, connection.channel, connection.resets),
                len(encode(message)),
                on_progress=lambda: self._scheduler.after(
                    link.effect.delay_s, partial(self._arrive_in_part, link, packet)
                ),
                on_done=partial(self._dispatch, link, packet),
            )
        else:
            self._dispatch(link, packet)
            if link.effect.duplicate and self._rng.random() < link.effect.duplicate:
                copy = replace(packet, message_id=next(self._message_ids))
                self._trace.emit(MessageDuplicated(now, message_id, sender, to, message, copy_id=copy.message_id))
                # The copy takes up to ten times the usual latency, so it can arrive out of order.
                self._scheduler.after(self._latency() * 10 * self._rng.random(), lambda: self._arrive(link, copy))

    def send_rpc_message(
        self,
        sender: MachineId,
        to: MachineId,
        *,
        deliver: Callable[[], None],
        fail: Callable[[], None],
        size_bytes: int = 0,
    ) -> None:
        """Carry the request or reply of a join or snapshot RPC. Call `fail` instead of `deliver` if it is lost."""
        effect = self.links[sender, to].effect
        if effect.stalled:
            self._scheduler.after(
                _STALL_POLL_S,
                partial(self.send_rpc_message, sender, to, deliver=deliver, fail=fail, size_bytes=size_bytes),
            )
        elif size_bytes and effect.bottleneck is not None:
            send_after_bottleneck = partial(self.send_rpc_message, sender, to, deliver=deliver, fail=fail)
            effect.bottleneck.send((sender, to), size_bytes, on_progress=lambda: None, on_done=send_after_bottleneck)
        else:
            is_lost = effect.cut or self._rng.random() < effect.loss
            self._scheduler.after(self._latency() + effect.delay_s, fail if is_lost else deliver)

    def _dispatch(self, link: Link, packet: Packet) -> None:
        """Schedule the arrival of a packet.

        The packet arrives after the earlier packets on its connection. If a fault reorders it, it is delayed so that
        later packets can overtake it.
        """
        arrival = self._scheduler.now + self._latency() + link.effect.delay_s
        if link.effect.reorder and self._rng.random() < link.effect.reorder:
            arrival += self._latency() * 20 * self._rng.random()  # long enough for later messages to overtake it
        else:
            arrival = max(arrival, packet.connection.last_arrival)
            packet.connection.last_arrival = arrival
        self._scheduler.at(arrival, lambda: self._arrive(link, packet))

    def _arrive_in_part(self, link: Link, packet: Packet) -> None:
        """Tell the receiver that a part of `packet` has arrived.

        On each connection, the receiver is told at most once every `ACK_INTERVAL_S`.
        """
        connection = packet.connection
        now = self._scheduler.now
        was_reset = packet.resets_when_sent != connection.resets
        is_blocked = link.effect.cut or link.effect.stalled or connection.stalled
        if was_reset or is_blocked:
            return
        link.arrivals += 1
        if now >= connection.next_partial_report_at and self._machines[packet.to].is_up:
            connection.next_partial_report_at = now + ACK_INTERVAL_S
            self._machines[packet.to].deliver_partial(packet)

    def _arrive(self, link: Link, packet: Packet) -> None:
        """Deliver a packet that has crossed its link, or else drop it or hold it, as the current faults require."""
        connection = packet.connection
        if packet.resets_when_sent != connection.resets:
            self._drop(packet, DropCause.RESET)
        elif link.effect.cut:
            self._drop(packet, DropCause.CUT)
        elif not self._machines[packet.to].is_up:
            self._drop(packet, DropCause.NODE_DOWN)
        elif connection.stalled:
            connection.held.append(packet)
        elif link.effect.stalled:
            link.held.append(packet)
        elif not self._machines[packet.to].deliver(packet):
            self._drop(packet, DropCause.QUEUE_FULL)
        else:
            link.arrivals += 1
            self._trace.emit(
                MessageDelivered(
                    self._scheduler.now, packet.message_id, packet.sender, packet.to, packet.message, packet.sent_at
                )
            )

    def _draw_loss(self, fault: LinkFault, message: AnyMessage) -> bool:
        """Decide at random whether a link with `fault` loses `message`."""
        if fault.loses_accepts and isinstance(message, Accept):
            return True
        return fault.loss > 0 and self._rng.random() < fault.loss

    def _drop(self, packet: Packet, cause: DropCause) -> None:
        self._trace.emit(
            MessageDropped(
                self._scheduler.now, packet.message_id, packet.sender, packet.to, packet.message, packet.sent_at, cause
            )
        )

    def _latency(self) -> float:
        return self._latency_s * (0.5 + self._rng.random())

    # Probes, which the production `HostMonitor` sends to find out whether the leader's host still responds

    def traffic(self, node: MachineId, peer: MachineId) -> Traffic:
        """Return the TCP statistics that `node`'s kernel would have for its consensus connection to `peer`.

        `HostMonitor` uses these statistics to tell whether the peer's host still responds.
        """
        outbound = self.links[node, peer]
        inbound = self.links[peer, node]
        round_trip_s = max(
            outbound.probe_round_trip_s, 2 * self._latency_s + outbound.effect.delay_s + inbound.effect.delay_s
        )
        return Traffic(outbound.probes_sent, inbound.arrivals, 3 * round_trip_s)

    def send_probe(self, node: MachineId, peer: MachineId) -> None:
        """Send a TCP segment to `peer`, whose kernel acknowledges it even if the process is paused or blocked."""
        connection = self.connection(node, peer, bulk=False)
        sent_at = self._scheduler.now
        self.links[node, peer].probes_sent += 1

        def carry(sender: MachineId, to: MachineId, then: Callable[[], None]) -> None:
            if connection.up and not connection.stalled:
                self.send_rpc_message(sender, to, deliver=then, fail=lambda: None, size_bytes=_PROBE_BYTES)

        def on_acknowledged() -> None:
            self.links[peer, node].arrivals += 1
            self.links[node, peer].probe_round_trip_s = self._scheduler.now - sent_at

        carry(node, peer, partial(carry, peer, node, on_acknowledged))

    # Link faults

    def add_fault(self, fault_id: int, sender: MachineId, to: MachineId, link_fault: LinkFault) -> None:
        """Apply `link_fault` to a link until `clear_fault` is called with `fault_id`."""
        link = self.links[sender, to]
        link.faults[fault_id] = link_fault
        link.combine_faults()

    def clear_fault(self, fault_id: int) -> None:
        """End a fault on all links, release held messages and redial broken connections."""
        for link in self.links.values():
            fault = link.faults.pop(fault_id, None)
            if fault is None:
                continue
            if fault.bottleneck is not None:
                fault.bottleneck.lift()
            link.combine_faults()
            if not link.effect.stalled:
                held, link.held = link.held, []
                for packet in held:
                    self._dispatch(link, packet)
        self.reconnect()

    # Connections

    def connection(self, sender: MachineId, to: MachineId, *, bulk: bool) -> Connection:
        """Return the bulk or consensus connection that carries messages from `sender` to `to`."""
        return self._connections[sender, to, Channel.BULK if bulk else Channel.CONSENSUS]

    def connections(self, one: MachineId, other: MachineId) -> list[Connection]:
        """Return the four connections of a pair."""
        return [
            self.connection(one, other, bulk=False),
            self.connection(one, other, bulk=True),
            self.connection(other, one, bulk=False),
            self.connection(other, one, bulk=True),
        ]

    def is_connected(self, one: MachineId, other: MachineId) -> bool:
        """Return whether all four connections between two machines are up (consensus and bulk, in each direction)."""
        return all(connection.up for connection in self.connections(one, other))

    def break_connection(self, one: MachineId, other: MachineId, *, detected_after_s: float | None) -> None:
        """Reset all four connections between two machines; see `reset`."""
        self.reset(self.connections(one, other), detected_after_s=detected_after_s)

    def reset(self, connections: Sequence[Connection], *, detected_after_s: float | None) -> None:
        """Break connections, losing the messages in flight.

        Args:
            detected_after_s: The time until both ends are notified of the reset, or None for no notification. A
                connection that has been redialed in the meantime gets no notification either. Without a notification,
                the sender notices the reset when it redials, and the receiver only sees a new connection replace the
                old connection.
        """
        for connection in connections:
            connection.resets += 1
            connection.up = False
            self._end_stall(connection)
        if detected_after_s is not None:
            broken = [(connection, connection.resets) for connection in connections]
            self._scheduler.after(detected_after_s, partial(self._report_reset, broken))

    def stall(self, connection: Connection, *, detected_after_s: float, duration_s: float = inf) -> None:
        """Stop the delivery of messages on a connection, without an error at either end.

        If the connection is down, stall the handshake of its next redial instead.

        Args:
            connection: The connection to stall. If it is stalled already, the call does nothing.
            detected_after_s: The time until the sender gives up on the connection and dials again.
            duration_s: The time until delivery resumes. By default it never resumes.
        """
        if connection.stalled:
            return
        connection.stalled = True
        resets = connection.resets

        def end() -> None:
            if connection.resets != resets:
                return
            if duration_s < detected_after_s:
                self._end_stall(connection)
            else:
                self._close_at_sender(connection)
                self.reset([connection], detected_after_s=None)

        self._scheduler.after(min(duration_s, detected_after_s), end)

    def half_close(self, connection: Connection, *, detected_after_s: float) -> None:
        """Close a connection at its receiver only.

        The sender gets no error, and the messages that it sends are lost. After `detected_after_s`, the sender gives up
        on the connection and dials again.
        """
        self.reset([connection], detected_after_s=None)
        self._close_at_receiver(connection)
        self.stall(connection, detected_after_s=detected_after_s)

    def process_ended(self, node: MachineId, *, detected_after_s: float | None) -> None:
        """Reset all connections of a crashed node."""
        for peer in self._nodes:
            if peer != node:
                self.break_connection(node, peer, detected_after_s=detected_after_s)
        self._link_states.pop(node, None)

    def reconnect(self) -> None:
        """Schedule a redial of every connection that is down."""
        for connection in self._connections.values():
            self._reconnect_soon(connection)

    def _link_state(self, node: MachineId) -> LinkState[MachineId]:
        if node not in self._link_states:
            machine = self._machines[node]
            self._link_states[node] = LinkState(on_up=machine.link_up, on_lost=machine.link_lost)
        return self._link_states[node]

    def _end_stall(self, connection: Connection) -> None:
        connection.stalled = False
        held, connection.held = connection.held, []
        for packet in held:
            self._arrive(self.links[packet.sender, packet.to], packet)
        self._reconnect_soon(connection)

    def _report_reset(self, broken: list[tuple[Connection, int]]) -> None:
        """Tell both ends of each broken connection about the reset.

        `broken` pairs each connection with the value that its `resets` counter had just after the reset. A connection
        is skipped if it has since been redialed, or has been reset again.
        """
        still_down = [connection for connection, resets in broken if connection.resets == resets and not connection.up]
        for connection in still_down:
            self._close_at_receiver(connection)
        for connection in still_down:
            self._close_at_sender(connection)

    def _close_at_sender(self, connection: Connection) -> None:
        self._link_state(connection.sender).closed(connection.to, Direction.OUTBOUND, connection.channel)

    def _close_at_receiver(self, connection: Connection) -> None:
        self._link_state(connection.to).closed(connection.sender, Direction.INBOUND, connection.channel)

    def _reconnect_soon(self, connection: Connection) -> None:
        pair = min(connection.sender, connection.to), max(connection.sender, connection.to)
        if not connection.up and pair not in self._redialing:
            self._redialing.add(pair)
            self._scheduler.after(self._rng.uniform(0.005, 0.1), lambda: self._try_to_connect(*pair))

    def _try_to_connect(self, one: MachineId, other: MachineId) -> None:
        """Redial the pair's broken connections, except those whose handshake is stalled."""
        self._redialing.remove((one, other))
        dialed = [c for c in self.connections(one, other) if not (c.up or c.stalled)]
        if not (dialed and self._machines[one].is_up and self._machines[other].is_up):
            return
        if self.links[one, other].effect.cut or self.links[other, one].effect.cut:
            return  # The connections are redialed when `clear_fault` ends the cut.
        if not self._machines[one].shake_hands(self._machines[other]):
            return  # A handshake was rejected. The next restart or membership change triggers another redial.
        for connection in dialed:
            self._close_at_sender(connection)
        for connection in dialed:
            connection.up = True
            self._link_state(connection.to).opened(connection.sender, Direction.INBOUND, connection.channel)
            self._link_state(connection.sender).opened(connection.to, Direction.OUTBOUND, connection.channel)
