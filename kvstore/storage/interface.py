"""The acceptor log as the node and the simulator see it: a durable memory of promises, votes and learned values.

The log knows records and their order. It does not know who leads, what is chosen, or what a value means. Both
implementations (``SqliteAcceptorLog``, ``MemoryAcceptorLog``) pass the same contract tests.

What every implementation of the log checks before it stores which cluster this is.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from kvstore.paxos.durability import AcceptedValue, Write
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import Ballot, NodeId, Slot
from kvstore.storage.errors import WrongCluster

__all__ = [
    "STORAGE_ID_BYTES",
    "STORAGE_ID_TIME_BYTES",
    "AcceptorLog",
    "ClusterInfo",
    "Identity",
    "LogStats",
    "RecoveredLog",
    "validate_cluster_info",
]

STORAGE_ID_TIME_BYTES = 6
"""Like a ULID, a birth id starts with its Unix creation time in milliseconds; the other bytes are random."""
STORAGE_ID_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """Who this node is. ``birth_id``: 16 random bytes, made when the disk was new. ``incarnation`` grows at each open.

    ``cluster_id`` is None until the cluster has formed.
    """

    node_id: NodeId
    storage_id: bytes
    incarnation: int
    cluster_id: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """What all initial members agreed on when the cluster formed.

    ``births`` (birth ids) and ``peers`` (``host:port``) are by node, in the order of the node ids. ``alpha`` is in
    slots: see ``PaxosConfig``. ``lease_ms``: how long a read lease lasts; 0: there are none.
    """

    cluster_id: bytes
    storage_ids: Mapping[NodeId, bytes]
    peers: Mapping[NodeId, str]
    alpha: int
    lease_ms: int = 0

    @property
    def created_at_ms(self) -> int:
        """Unix time at which the last initial member first started; equal on all nodes.

        Meaningless for clusters formed by versions whose birth ids were entirely random.
        """
        return int.from_bytes(max(self.storage_ids.values())[:STORAGE_ID_TIME_BYTES], "big")


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredLog:
    """``accepted`` has the newest record of every slot asked for, ``log_end`` is one past the highest recorded slot.

    ``promised`` is the highest ballot promised or accepted; a learned value's ballot binds nobody. ``is_amnesiac``: an
    earlier log was lost, and nobody has vouched for this one yet (L11).
    """

    promised: Ballot
    accepted: dict[Slot, AcceptedValue]
    first_slot: Slot
    log_end: Slot
    is_recovering: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class LogStats:
    """``commits`` since the log was opened; ``records`` and ``bytes_on_disk`` as they are now."""

    commits: int
    records: int
    bytes_on_disk: int


class AcceptorLog(Protocol):
    """The log of one node, open."""

    @property
    def identity(self) -> Identity: ...

    @property
    def cluster_info(self) -> ClusterInfo | None:
        """What ``form`` stored; None as long as the cluster has not formed."""

    @property
    def sequence(self) -> int:
        """The number of the last durable record, from 1; 0 where there is none."""

    def append(self, write: Write) -> None:
        """Writes all records of ``write``, and returns when they are durable (L2).

        Where it raises ``DiskFull``, none of them is. After any other error nobody knows: the process must end.
        """

    def recover(self, *, from_slot: Slot) -> RecoveredLog:
        """What a restarted acceptor must know, with the values of the slots ≥ ``from_slot``."""

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int) -> tuple[DecidedEntry, ...]:
        """The newest record of each slot of [start, end), up to the first slot without one or ``bytes_max``.

        The first entry is returned however large it is. That the slots are decided is the caller's knowledge.
        """

    def truncate(self, *, first_slot: Slot) -> None:
        """The log begins at ``first_slot`` from now on, durably. Raises like ``append``.

        A state that is durable contains every slot below (L10). What was promised stays.
        """

    def store_cluster_info(
        self,
        *,
        cluster_id: bytes,
        storage_ids: Mapping[NodeId, bytes],
        peers: Mapping[NodeId, str],
        alpha: int,
        lease_ms: int = 0,
    ) -> None:
        """Stores durably which cluster this is. With the same cluster id again, it does nothing.

        Raises ``WrongCluster`` if another cluster id is stored.
        """

    def record_peer_sequence(self, node_id: NodeId, *, log_sequence: int) -> None:
        """``node_id`` said that its log is durable up to this sequence.

        That is written to the disk together with a later ``append``, or at ``close``.
        """

    def peer_sequence(self, node_id: NodeId) -> int:
        """The highest sequence that was remembered of ``node_id``; 0: none.

        If the peer comes with a lower one, it has lost a part of its log (L11).
        """

    def stats(self) -> LogStats: ...

    def close(self) -> None:
        """Lets go of the files. A second call does nothing."""


def validate_cluster_info(stored: ClusterInfo | None, given: ClusterInfo, identity: Identity) -> bool:
    """Whether ``given`` is news. Raises WrongCluster where it contradicts what is stored, or this node's own birth."""
    assert given.alpha > 0, f"alpha must be positive, not {given.alpha}"
    assert given.cluster_id, "a cluster id has at least one byte"
    if stored is not None:
        if stored.cluster_id != given.cluster_id:
            raise WrongCluster("cluster id", stored=stored.cluster_id.hex(), given=given.cluster_id.hex())
        if stored != given:
            raise WrongCluster("formation", stored=str(stored), given=str(given))
        return False
    storage_id = given.storage_ids.get(identity.node_id)
    if storage_id != identity.storage_id:
        raise WrongCluster(
            f"birth id of node {identity.node_id}",
            stored=identity.storage_id.hex(),
            given=storage_id.hex() if storage_id is not None else "missing",
        )
    return True
