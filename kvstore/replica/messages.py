"""What replicas say to each other above consensus: writes, reads and renewals that reached a follower.

One type per message, every field required, as in ``kvstore.paxos.messages``. A write travels one hop: a follower
forwards what it was given to the leader and answers its client when it applies the entries itself.

A link may lose these messages or deliver one twice: what is proposed twice is applied once (L12).
"""

from collections.abc import Mapping
from dataclasses import dataclass

from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.types import Slot

__all__ = [
    "Forward",
    "ForwardRejected",
    "LeaseTtl",
    "LeaseTtlReply",
    "ReadIndex",
    "ReadIndexReply",
    "ReplicaMessage",
    "StateDigest",
]


@dataclass(frozen=True, slots=True)
class Forward:
    """Asks the leader to propose the entries of ``batch``, which nobody changes any more.

    ``number`` is unique among the forwards of its sender, over its incarnations.
    """

    number: int
    batch: CommandBatch


@dataclass(frozen=True, slots=True)
class ForwardRejected:
    """Nothing of the forward with this number was proposed, and nothing of it will be."""

    number: int


@dataclass(frozen=True, slots=True)
class ReadIndex:
    """Asks the leader from which ``applied_end`` on a read that reached the sender may be served (L7)."""

    request: int


@dataclass(frozen=True, slots=True)
class ReadIndexReply:
    """``confirmed``: a quorum answered after the request came, a state that applied up to ``index`` may serve."""

    request: int
    confirmed: bool
    index: Slot


@dataclass(frozen=True, slots=True)
class LeaseTtl:
    """Asks the leader how long each of these leases has left; ``renew``: and to begin their TTLs anew."""

    request: int
    renew: bool
    lease_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LeaseTtlReply:
    """``left_s``: whole seconds by lease; −1: there is no such lease. Of some now, of others perhaps later.

    Empty: the sender does not lead, or may not say.
    """

    request: int
    remaining_s: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class StateDigest:
    """The hash of the sender's state once every slot below ``end`` was applied.

    Two tell something of each other only if they are of the same version of the hash and began at the same slot.
    """

    end: Slot
    digest: bytes
    version: int
    start_slot: Slot


ReplicaMessage = Forward | ForwardRejected | ReadIndex | ReadIndexReply | LeaseTtl | LeaseTtlReply | StateDigest
