"""The health, priority and version that each member reports about itself.

Paxos carries a byte string, the `context`, in every heartbeat and heartbeat reply, and never looks inside. `publish`
encodes this node's `MemberState` into the context, and `MemberState.decode` parses the context of any member.
"""

import enum
from functools import lru_cache
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.paxos.core import Paxos


class Impairment(enum.IntEnum):
    """Why a node cannot do its job well. `VERDICTS` in `health.py` lists the consequences of each impairment."""

    NONE = 0
    LOW_DISK_SPACE = 1
    NO_ROOM_FOR_SNAPSHOT = 2
    SLOW_DISK = 3
    NO_PROGRESS = 4  # as leader, it was in touch with a quorum but got nothing decided
    STALLED_LOG = 5  # a sync is taking an election timeout longer than is routine for the cluster's disks
    STALLED_STATE = 6  # a checkpoint is overdue by the same margin, and the node applies nothing meanwhile
    FULL_BACKLOG = 7  # so many slots have piled up during a stall that it accepts no more
    COPYING_STATE = 8  # it pauses to move to a copy of its database
    CORRUPT_STATE = 9
    LEAVING = 10  # it is being removed from the cluster
    STOPPING = 11
    LAGGING = 12  # it takes too long to get the slots that the leader announces, as on a narrow link

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


class MemberState(NamedTuple):
    """The facts on which the leader bases membership changes and handovers.

    Attributes:
        durable_epoch: The epoch of the newest configuration that the member has put into effect and synced to disk.
        version: The highest cluster version that the member supports.
        priority: The member's `ReplicaConfig.leader_priority`.
        lacks_healthy_quorum: Whether the impaired members are needed for a quorum. Only the leader's view counts.
        finalizes_upgrades: Whether the member lets the leader raise the cluster version without a request.
        sync_ms: How long the last sync of its log took.
    """

    durable_epoch: int = 0
    version: int = 0
    impairments: tuple[Impairment, ...] = ()
    priority: int = 0
    lacks_healthy_quorum: bool = False
    finalizes_upgrades: bool = False
    sync_ms: int = 0

    @staticmethod
    @lru_cache(maxsize=16)  # the members repeat themselves with every heartbeat
    def decode(context: bytes) -> "MemberState":
        """Parse a heartbeat's context. A malformed one gives the defaults, on which the leader takes no action."""
        try:
            message = pb.MemberState.FromString(context)
            impairments = tuple(map(Impairment, message.impairments))
        except (DecodeError, ValueError):
            return MemberState()
        return MemberState(
            message.durable_epoch,
            message.version,
            impairments,
            message.priority,
            message.lacks_healthy_quorum,
            message.finalizes_upgrades,
            message.sync_ms,
        )


def publish(paxos: Paxos, **changes: Any) -> None:
    """Change fields of this node's `MemberState`. Its next heartbeat or reply carries them."""
    state = MemberState.decode(paxos.context)._replace(**changes)
    paxos.context = pb.MemberState(**state._asdict()).SerializeToString()
