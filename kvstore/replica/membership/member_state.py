"""What each member says about itself, in the opaque `context` of heartbeats and their replies."""

import enum
from functools import lru_cache
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.paxos.core import Paxos


class Impairment(enum.IntEnum):
    """Why a node cannot do its job well. An impaired node still votes, but leads only if no healthy node can."""

    NONE = 0
    LOW_DISK_SPACE = 1
    NO_ROOM_FOR_SNAPSHOT = 2
    SLOW_DISK = 3
    NO_PROGRESS = 4  # as leader, it was in touch with a quorum but got nothing decided
    STALLED_DISK = 5  # it is waiting for a sync that began an election timeout ago or earlier


class MemberState(NamedTuple):
    """The facts on which the leader bases membership changes and handovers.

    Attributes:
        durable_epoch: The epoch of the configuration in effect in the member's state machine on disk.
        version: The highest cluster version that the member supports.
        priority: Its leader priority, or 0 if it declines leadership.
        lacks_healthy_quorum: Whether the impaired members are needed for a quorum. Only the leader's view counts.
        finalizes_upgrades: Whether it lets the leader raise the cluster version without a request.
    """

    durable_epoch: int = 0
    version: int = 0
    impairment: Impairment = Impairment.NONE
    priority: int = 0
    lacks_healthy_quorum: bool = False
    finalizes_upgrades: bool = False

    @staticmethod
    @lru_cache(maxsize=16)  # the members repeat themselves with every heartbeat
    def decode(context: bytes) -> "MemberState":
        """Parse a heartbeat's context. A malformed one gives the defaults, on which the leader takes no action."""
        try:
            wire = pb.MemberState.FromString(context)
            impairment = Impairment(wire.impairment)
        except (DecodeError, ValueError):
            return MemberState()
        return MemberState(
            wire.durable_epoch,
            wire.version,
            impairment,
            wire.priority,
            wire.lacks_healthy_quorum,
            wire.finalizes_upgrades,
        )


def publish(paxos: Paxos, **changes: Any) -> None:
    """Change fields of this node's `MemberState`. Its next heartbeat or reply carries them."""
    state = MemberState.decode(paxos.context)._replace(**changes)
    paxos.context = pb.MemberState(**state._asdict()).SerializeToString()
