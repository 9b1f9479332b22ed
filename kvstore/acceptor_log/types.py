"""The values that describe an acceptor log: its owner, its cluster and its contents."""

from collections.abc import Mapping
from dataclasses import dataclass

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptedValue
from kvstore.paxos.types import Ballot, NodeId, Slot, make_acceptor_id
from kvstore.system.versions import LATEST_CLUSTER_VERSION

STORAGE_ID_TIME_BYTES = 6
"""The length of the creation time with which a storage id starts.

As in a ULID, the time is in Unix milliseconds, and the remaining bytes are random.
"""
STORAGE_ID_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The owner of a log.

    Attributes:
        node_id: The node's `--id`.
        storage_id: Generated when the data directory is initialized, so that peers can detect a replaced disk.
        incarnation: Incremented each time the log is opened.
        cluster_id: None until the node has bootstrapped or joined a cluster.
    """

    node_id: NodeId
    storage_id: bytes
    incarnation: int
    cluster_id: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterInfo:
    """The settings that all initial members agreed on at cluster bootstrap, and the membership since then.

    Attributes:
        peers: Peer address (`host:port`) of each initial member.
        storage_ids: The `Identity.storage_id` of each initial member.
        reconfig_delay_slots: Number of slots after which a decided configuration takes effect.
        version: The initial cluster version, which determines the commands and formats that members may use.
        generation: How many times this node's log has been replaced. The node votes under an *acceptor id* that
            combines its `--id` with this number, so that a new log is not mistaken for the log that cast earlier votes.
        latest_configuration: The newest configuration known to be decided, if the membership has changed. It is
            kept here because a node that has lost its state database must still find its peers.
    """

    cluster_id: bytes
    storage_ids: Mapping[NodeId, bytes]
    peers: Mapping[NodeId, str]
    reconfig_delay_slots: int
    version: int = LATEST_CLUSTER_VERSION
    generation: int = 0
    latest_configuration: ClusterConfiguration | None = None

    @property
    def initial_configuration(self) -> ClusterConfiguration:
        """The configuration of the cluster's first slot."""
        acceptor_ids = {node_id: make_acceptor_id(node_id, generation=0) for node_id in self.peers}
        return ClusterConfiguration(
            epoch=1,  # configurations are numbered from 1
            voters=tuple(sorted(acceptor_ids.values())),
            addresses={acceptor_ids[node_id]: address for node_id, address in self.peers.items()},
            storage_ids={acceptor_ids[node_id]: storage_id for node_id, storage_id in self.storage_ids.items()},
            version=self.version,
        )

    @property
    def configuration(self) -> ClusterConfiguration:
        """The newest configuration known to be decided."""
        return self.latest_configuration or self.initial_configuration

    def is_initial_member(self, identity: Identity) -> bool:
        """Return whether the log with this identity took part in cluster bootstrap, as opposed to joining later."""
        return self.storage_ids.get(identity.node_id) == identity.storage_id

    @property
    def created_at_ms(self) -> int:
        """The cluster's creation time in Unix milliseconds, which is the same on all nodes.

        Each initial member created its log at a different time. This is the latest of those times.
        """
        newest_storage_id = max(self.storage_ids.values())
        return int.from_bytes(newest_storage_id[:STORAGE_ID_TIME_BYTES], "big")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplacedLog:
    """The details saved from a corrupt log when it was replaced. The node needs them to rejoin the cluster.

    Attributes:
        storage_ids: The storage ids of the node's earlier logs. The cluster has one of these ids on record. There are
            several ids if the log became corrupt again before the node had rejoined.
        cluster_id: Empty if unknown.
        addresses: Peer addresses of the members.
        was_member: Whether the node had finished bootstrapping or joining.
    """

    storage_ids: tuple[bytes, ...]
    cluster_id: bytes
    addresses: tuple[str, ...]
    was_member: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredLog:
    """The acceptor state read from the log at startup.

    Attributes:
        promised: Highest ballot promised or accepted. Values that the node only learned to be chosen do not count.
        accepted: Latest record of each slot, starting at the `from_slot` passed to `AcceptorLog.recover`.
        first_slot: The oldest slot that is still in the log.
        log_end: One past the highest recorded slot.
    """

    promised: Ballot
    accepted: dict[Slot, AcceptedValue]
    first_slot: Slot
    log_end: Slot


@dataclass(frozen=True, slots=True, kw_only=True)
class LogStats:
    """The log's current size, and the number of atomic disk writes (`commits`) since it was opened."""

    commits: int
    records: int
    bytes_on_disk: int
