"""Connection state of a node's peers. Free of I/O, so that the simulator runs it too.

Each node dials each peer twice: the consensus *channel* carries votes and heartbeats, and the bulk channel carries
catch-up data and forwarded writes. A pair of nodes therefore has four connections, which fail independently. The
replica only needs to know whether a peer is usable. This module derives that from the individual connections.
"""

import enum
from collections import defaultdict
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from kvstore.paxos.messages import CatchUp, Decided, SnapshotOffer
from kvstore.peers.transport.handshake import Channel
from kvstore.replica.messages import Forward, ForwardRejected

BULK_MESSAGES: Final = (Forward, ForwardRejected, CatchUp, Decided, SnapshotOffer)
"""Message types sent on the bulk channel (`Decided` is the answer to a `CatchUp`).

All other types use the consensus channel.
"""


class Direction(enum.Enum):
    """The direction of a connection's messages, seen from this node. The sending node dials the connection."""

    INBOUND = "inbound"
    OUTBOUND = "outbound"


_HEARTBEATS: Final = (Direction.INBOUND, Channel.CONSENSUS)  # the connection on which a peer's heartbeats arrive
_REQUIRED: Final = frozenset({_HEARTBEATS, (Direction.OUTBOUND, Channel.CONSENSUS), (Direction.OUTBOUND, Channel.BULK)})


PeerId = TypeVar("PeerId")


class LinkState(Generic[PeerId]):
    """Tracks which peers are usable.

    A peer is usable if three connections are open: the two connections to the peer (consensus and bulk), and the
    consensus connection from the peer. The bulk connection from the peer is not required, because everything it carries
    is retried or available from other peers.

    Args:
        on_up: Called when a peer becomes usable.
        on_lost: Called when a peer stops being usable, and whenever the consensus connection from that peer closes.
    """

    def __init__(self, *, on_up: Callable[[PeerId], None], on_lost: Callable[[PeerId], None]) -> None:
        self._on_up = on_up
        self._on_lost = on_lost
        # For each peer, the required connections that are not open. At first, all are missing.
        self._missing: defaultdict[PeerId, set[tuple[Direction, Channel]]] = defaultdict(lambda: set(_REQUIRED))

    def is_usable(self, peer: PeerId) -> bool:
        """Return whether all required connections are open."""
        return not self._missing[peer]

    def opened(self, peer: PeerId, direction: Direction, channel: Channel) -> None:
        """Record an accepted handshake. Does nothing if the connection already counts as open."""
        missing = self._missing[peer]
        connection = (direction, channel)
        if connection in missing:
            missing.remove(connection)
            if not missing:
                self._on_up(peer)

    def closed(self, peer: PeerId, direction: Direction, channel: Channel) -> None:
        """Record the end of a connection. Does nothing if it already counts as closed."""
        missing = self._missing[peer]
        connection = (direction, channel)
        if connection in _REQUIRED - missing:
            was_usable = not missing
            missing.add(connection)
            # Call `on_lost` when the connection that carries the peer's heartbeats closes, even if the peer has already
            # been reported as lost. If the peer is the leader, the first report made this node schedule an early
            # election. But a heartbeat may have arrived since and cancelled that election.
            if was_usable or connection == _HEARTBEATS:
                self._on_lost(peer)
