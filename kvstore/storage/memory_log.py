"""An in-memory acceptor log for the simulator and tests.

`MemoryDisk` holds the same rows, metadata and high-water mark as a data directory, so it can be corrupted in the same
ways and is verified by the same code. To simulate a crash, drop the log and open its disk again.

The acceptor log holds a node's Paxos promises and votes, like etcd's WAL. The *high-water mark* records the log's end
in a separate file, to detect lost commits. A *sequence* numbers a record in append order, and the *anchor* summarizes
the truncated records. The *storage id* identifies a log, and the *incarnation* counts how often it was opened.
A record's `chain_hash` is a hash of the log up to that record. A *commit* here is one atomic write to the disk.
"""

from dataclasses import dataclass, field, replace
from random import Random

from kvstore.paxos.durability import LogWrite
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import AcceptorId, Configuration, NodeId, Slot, make_acceptor_id
from kvstore.storage.errors import DiskFull, WrongNode
from kvstore.storage.high_water import HighWaterMark
from kvstore.storage.index import LogIndex
from kvstore.storage.interface import (
    STORAGE_ID_BYTES,
    ClusterInfo,
    Identity,
    LogStats,
    RecoveredLog,
    ReplacedLog,
    validate_cluster_info,
)
from kvstore.storage.meta import LogMetadata
from kvstore.storage.records import LogRow, build_rows, empty_prefix
from kvstore.storage.recovery import build_reset_meta, verify_files_present, verify_identity, verify_log


class MemoryHighWater:
    """Stand-in for `HighWaterFile`. A `mark` of None represents a missing file."""

    def __init__(self) -> None:
        self.mark: HighWaterMark | None = None

    @property
    def durable_sequence(self) -> int:
        """Sequence of the oldest mark that a power failure could leave behind."""
        assert self.mark is not None, "nothing was written yet"
        return self.mark.sequence

    def write_durably(self, mark: HighWaterMark) -> None:
        """Store `mark` so that it survives a power failure."""
        self.mark = mark

    def write(self, mark: HighWaterMark) -> None:
        """Store `mark`. Subclasses may delay its durability, as the real file does."""
        self.write_durably(mark)


@dataclass(slots=True)
class MemoryDisk:
    """The data that survives a crash. `records` is keyed and ordered by sequence; `full` makes every write fail."""

    meta: LogMetadata | None = None
    records: dict[int, LogRow] = field(default_factory=dict)
    high_water: MemoryHighWater = field(default_factory=MemoryHighWater)
    full: bool = False

    def reset_log(self, node_id: NodeId, *, rng: Random) -> None:
        """Replace the log with an empty one that has a new storage id, like `recovery.reset_log`."""
        meta = build_reset_meta(
            self.high_water.mark, self.meta, node_id=node_id, storage_id=rng.randbytes(STORAGE_ID_BYTES)
        )
        assert meta is not None, f"cannot identify the disk as node {node_id}'s"
        self.meta = meta
        self.records = {}
        self.high_water.write_durably(LogIndex(meta.truncated_prefix).high_water_mark(meta.identity))


class MemoryAcceptorLog:
    """An `AcceptorLog` on a `MemoryDisk`. Create it with `open`."""

    @classmethod
    def open(cls, disk: MemoryDisk, *, node_id: NodeId, rng: Random) -> "MemoryAcceptorLog":
        """Initialize or verify the log like `SqliteAcceptorLog.open`. `rng` generates a new disk's storage id.

        Returns:
            The open log.

        Raises:
            WrongNode: If the log belongs to another node.
            StorageError: If the log is corrupt.
        """
        if disk.meta is None and disk.high_water.mark is None:
            storage_id = rng.randbytes(STORAGE_ID_BYTES)
            disk.meta = LogMetadata(
                identity=Identity(node_id=node_id, storage_id=storage_id, incarnation=0),
                truncated_prefix=empty_prefix(node_id=node_id, storage_id=storage_id),
                cluster_info=None,
                peer_log_sequences={},
            )
        meta = verify_files_present(disk.meta, disk.high_water.mark, high_water="the high-water mark")
        if meta.identity.node_id != node_id:
            raise WrongNode("a memory disk", stored=meta.identity.node_id, given=node_id)
        mark = disk.high_water.mark or LogIndex(meta.truncated_prefix).high_water_mark(meta.identity)
        verify_identity(meta.identity, mark)
        index = verify_log(disk.records.values(), truncated_prefix=meta.truncated_prefix, mark=mark)
        identity = replace(meta.identity, incarnation=meta.identity.incarnation + 1)
        disk.meta = replace(meta, identity=identity)
        disk.high_water.write_durably(index.high_water_mark(identity))
        return cls(disk, disk.meta, index)

    def __init__(self, disk: MemoryDisk, meta: LogMetadata, index: LogIndex) -> None:
        self._disk = disk
        self._meta = meta
        self._index = index
        self._peer_log_sequences = dict(meta.peer_log_sequences)
        self._commits = 0
        self._closed = False

    @property
    def identity(self) -> Identity:
        """The owner of this log."""
        return self._meta.identity

    @property
    def cluster_info(self) -> ClusterInfo | None:
        """The node's cluster, or None until it has bootstrapped or joined one."""
        return self._meta.cluster_info

    @property
    def acceptor_id(self) -> AcceptorId:
        """The id under which this log votes: the node id and the count of its earlier logs. Final after joining."""
        return make_acceptor_id(self.identity.node_id, self.cluster_info.generation if self.cluster_info else 0)

    @property
    def replaced_log(self) -> ReplacedLog | None:
        """The corrupt log that this one replaces, until `cluster_info` is stored."""
        return None if self._meta.cluster_info else self._meta.replaced_log

    @property
    def sequence(self) -> int:
        """Sequence number of the last record."""
        return self._index.sequence

    def append(self, write: LogWrite) -> None:
        """Append the records atomically."""
        rows = build_rows(write.records, sequence=self._index.sequence, chain_hash=self._index.chain_hash)
        assert rows, f"write {write.write_id} has no records"
        self._begin_commit()
        for row in rows:
            self._disk.records[row.sequence] = row
            self._index.add(row)
        self._end_commit()

    def recover(self, *, from_slot: Slot) -> RecoveredLog:
        """Return the acceptor state, with the values of the slots ≥ `from_slot`."""
        return self._index.recover(from_slot=from_slot, read=self._disk.records.get)

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int) -> tuple[DecidedEntry, ...]:
        """Return the slots [start, end), up to the first gap or `bytes_max`."""
        return self._index.read_decided(start, end, bytes_max=bytes_max, read=self._disk.records.get)

    def truncate(self, *, first_slot: Slot) -> None:
        """Discard the slots below `first_slot`."""
        before = self._index.truncated_prefix
        end = self._index.truncation_point(
            first_slot=first_slot, durable_mark_sequence=self._disk.high_water.durable_sequence
        )
        self._begin_commit()
        chain_hash = self._disk.records[end].chain_hash if end > before.sequence else before.chain_hash
        for sequence in range(before.sequence + 1, end + 1):
            del self._disk.records[sequence]
        self._index.truncate(self._index.prefix_through(end, chain_hash=chain_hash, first_slot=first_slot))
        self._store(replace(self._meta, truncated_prefix=self._index.truncated_prefix))
        self._end_commit()

    def store_cluster_info(self, cluster_info: ClusterInfo) -> None:
        """Store the result of cluster bootstrap."""
        if not validate_cluster_info(self._meta.cluster_info, cluster_info, self._meta.identity):
            return
        self._begin_commit()
        identity = replace(self._meta.identity, cluster_id=cluster_info.cluster_id)
        self._store(replace(self._meta, identity=identity, cluster_info=cluster_info))
        self._end_commit()

    def store_configuration(self, configuration: Configuration) -> None:
        """Durably store a decided configuration in `cluster_info`, if it is newer. Raises like `append`."""
        assert self._meta.cluster_info is not None, "the node has not joined a cluster"
        if configuration.epoch > self._meta.cluster_info.configuration.epoch:
            self._begin_commit()
            self._store(
                replace(self._meta, cluster_info=replace(self._meta.cluster_info, latest_configuration=configuration))
            )
            self._end_commit()

    def record_peer_log_sequence(self, peer: AcceptorId, *, log_sequence: int) -> None:
        """Remember the number of a peer's last record, to detect if it loses some. Stored with the next commit."""
        self._peer_log_sequences[peer] = max(log_sequence, self.peer_log_sequence(peer))

    def peer_log_sequence(self, peer: AcceptorId) -> int:
        """Return the highest sequence recorded for a peer, or 0."""
        return self._peer_log_sequences.get(peer, 0)

    def stats(self) -> LogStats:
        """Return size and commit counters. The size covers only the values."""
        size = sum(len(row.value) for row in self._disk.records.values() if row.value is not None)
        return LogStats(commits=self._commits, records=self._index.records, bytes_on_disk=size)

    def close(self) -> None:
        """Store pending peer sequences and close the log."""
        if not self._closed:
            self._closed = True
            self._store_peers()

    def _begin_commit(self) -> None:
        assert not self._closed, "the log is closed"
        assert self._disk.meta is self._meta, f"incarnation {self.identity.incarnation} wrote after a restart"
        if self._disk.full:
            raise DiskFull("a memory disk", reason="simulated full disk")

    def _end_commit(self) -> None:
        self._store_peers()
        self._disk.high_water.write(self._index.high_water_mark(self._meta.identity))
        self._commits += 1

    def _store(self, meta: LogMetadata) -> None:
        self._meta = self._disk.meta = meta

    def _store_peers(self) -> None:
        if self._peer_log_sequences != self._meta.peer_log_sequences:
            self._store(replace(self._meta, peer_log_sequences=dict(self._peer_log_sequences)))
