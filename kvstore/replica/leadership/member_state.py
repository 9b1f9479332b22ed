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
    NO_PROGRESS = 4  # While the node was the leader, it decided no slot, although it could reach a quorum.
    # A sync of the log is overdue. It has been running for an election timeout, plus the time that a write normally
    # waits for the cluster's disks.
    STALLED_LOG = 5
    # A checkpoint of the state is overdue, by the same limit as for `STALLED_LOG`. The node applies nothing during a
    # checkpoint.
    STALLED_STATE = 6
    FULL_BACKLOG = 7  # so many slots have piled up during a stall that the node accepts no more
    COPYING_STATE = 8  # the node is about to pause, to copy its database and switch to the copy
    CORRUPT_STATE = 9
    LEAVING = 10  # it is being removed from the cluster
    STOPPING = 11
    LAGGING = 12  # The node takes too long to get the slots that the leader has decided, for example over a slow link.

    def __str__(self) -> str:
        return self.name.lower().replace("_", " ")


class MemberState(NamedTuple):
    """The facts on which the leader bases membership changes and handovers.

    Attributes:
        durable_epoch: The epoch of the newest configuration that the member has put into effect and synced to disk.
        version: The highest cluster version that the member supports.
        priority: The member's `ReplicaConfig.leader_priority`.
        lacks_healthy_quorum: Whether the healthy members alone are too few for a quorum. Nodes use only the value that
            the leader reports.
        finalizes_upgrades: Whether the member lets the leader raise the cluster version without a request.
        sync_ms: How long the last sync of the member's log took.
        has_watches: Whether anyone watches on the member (see `kvstore.replica.watching`).
        is_quorum_stalled: Whether so many disks have stalled that nothing can be decided. Nodes use only the value that
            the leader reports.
    """

    durable_epoch: int = 0
    version: int = 0
    impairments: tuple[Impairment, ...] = ()
    priority: int = 0
    lacks_healthy_quorum: bool = False
    finalizes_upgrades: bool = False
    sync_ms: int = 0
    has_watches: bool = False
    is_quorum_stalled: bool = False

    @staticmethod
    @lru_cache(maxsize=16)  # a member's heartbeats mostly repeat the same context
    def decode(context: bytes) -> "MemberState":
        """Parse a heartbeat's context.

        If the context is malformed, return a state with the default values, which give the leader no reason to act.
        """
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
            message.has_watches,
            message.is_quorum_stalled,
        )


def publish(paxos: Paxos, **changes: Any) -> None:
    """Change fields of this node's `MemberState`. Its next heartbeat or reply carries them."""
    state = MemberState.decode(paxos.context)._replace(**changes)
    paxos.context = pb.MemberState(**state._asdict()).SerializeToString()
