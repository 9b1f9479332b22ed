"""The acceptor log without a disk, for simulators and tests: the same contract, and a ``MemoryDisk`` that survives.

The disk holds what lies in the files of a directory: records, the facts beside them, and the witness's mark. So it can
be damaged like these, and whoever opens a log on it proves it whole first, as ``SqliteAcceptorLog`` does.

A crash is simulated by dropping the log and opening the disk again. A log whose disk was opened anew is a dead process:
whoever still writes through it is a bug that an assertion shows.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from random import Random

from kvstore.paxos.durability import Write
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import NodeId, Slot
from kvstore.storage.errors import DiskFull, WrongNode
from kvstore.storage.high_water import HighWaterMark
from kvstore.storage.index import LogIndex
from kvstore.storage.interface import (
    STORAGE_ID_BYTES,
    ClusterInfo,
    Identity,
    LogStats,
    RecoveredLog,
    validate_cluster_info,
)
from kvstore.storage.meta import Meta
from kvstore.storage.records import Row, build_rows, initial_anchor
from kvstore.storage.recovery import build_reset_meta, verify_files_present, verify_identity, verify_log

__all__ = ["MemoryAcceptorLog", "MemoryDisk", "MemoryHighWater"]


class MemoryHighWater:
    """In the place of the high-water file. ``mark`` is None where there is none."""

    def __init__(self) -> None:
        self.mark: HighWaterMark | None = None

    @property
    def durable_sequence(self) -> int:
        """Of the oldest mark that a loss of power may leave."""
        assert self.mark is not None, "nothing was written yet"
        return self.mark.sequence

    def write_durably(self, mark: HighWaterMark) -> None:
        """Durable at once, and no older one is left."""
        self.mark = mark

    def write(self, mark: HighWaterMark) -> None:
        """Durable soon, as everywhere; here that is now."""
        self.write_durably(mark)


@dataclass(slots=True)
class MemoryDisk:
    """What is durable; ``records`` are in the order of their sequences. ``full``: it refuses every write."""

    meta: Meta | None = None
    records: dict[int, Row] = field(default_factory=dict)
    high_water: MemoryHighWater = field(default_factory=MemoryHighWater)
    full: bool = False

    def reset_log(self, node_id: NodeId, *, now_s: int) -> None:
        """An amnesiac log takes the place of one that cannot be vouched for (``kvstore.storage.recovery``)."""
        meta = build_reset_meta(self.high_water.mark, self.meta, node_id=node_id, now_s=now_s)
        assert meta is not None, f"nothing says that this was node {node_id}"
        self.meta = meta
        self.records = {}
        self.high_water.write_durably(LogIndex(meta.anchor).high_water_mark(meta.identity))


class MemoryAcceptorLog:
    """An ``AcceptorLog``."""

    @classmethod
    def open(cls, disk: MemoryDisk, *, node_id: NodeId, rng: Random) -> "MemoryAcceptorLog":
        """``rng`` makes the birth id. Raises StorageError where this is not provably the whole log of ``node_id``."""
        if disk.meta is None and disk.high_water.mark is None:
            storage_id = rng.randbytes(STORAGE_ID_BYTES)
            disk.meta = Meta(
                identity=Identity(node_id=node_id, storage_id=storage_id, incarnation=0),
                anchor=initial_anchor(node_id=node_id, storage_id=storage_id),
                cluster_info=None,
                peer_sequences={},
            )
        meta = verify_files_present(disk.meta, disk.high_water.mark, high_water="the witness")
        if meta.identity.node_id != node_id:
            raise WrongNode("a memory disk", stored=meta.identity.node_id, given=node_id)
        mark = disk.high_water.mark or LogIndex(meta.anchor).high_water_mark(meta.identity)
        verify_identity(meta.identity, mark)
        index = verify_log(disk.records.values(), anchor=meta.anchor, mark=mark)
        identity = replace(meta.identity, incarnation=meta.identity.incarnation + 1)
        disk.meta = replace(meta, identity=identity)
        disk.high_water.write_durably(index.high_water_mark(identity))
        return cls(disk, disk.meta, index)

    def __init__(self, disk: MemoryDisk, meta: Meta, index: LogIndex) -> None:
        """Use ``open``."""
        self._disk = disk
        self._meta = meta
        self._index = index
        self._peer_sequences = dict(meta.peer_sequences)
        self._commits = 0
        self._closed = False

    @property
    def identity(self) -> Identity:
        return self._meta.identity

    @property
    def cluster_info(self) -> ClusterInfo | None:
        return self._meta.cluster_info

    @property
    def sequence(self) -> int:
        return self._index.sequence

    def append(self, write: Write) -> None:
        rows = build_rows(write.records, sequence=self._index.sequence, chain=self._index.chain)
        assert rows, f"write {write.write_id} has no records"
        self._begin_commit()
        for row in rows:
            self._disk.records[row.sequence] = row
            self._index.add(row)
        self._end_commit()

    def recover(self, *, from_slot: Slot) -> RecoveredLog:
        return self._index.recover(from_slot=from_slot, read=self._disk.records.get)

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int) -> tuple[DecidedEntry, ...]:
        return self._index.read_decided(start, end, bytes_max=bytes_max, read=self._disk.records.get)

    def truncate(self, *, first_slot: Slot) -> None:
        before = self._index.anchor
        end = self._index.truncation_point(
            first_slot=first_slot, durable_mark_sequence=self._disk.high_water.durable_sequence
        )
        self._begin_commit()
        chain = self._disk.records[end].chain if end > before.sequence else before.chain
        for sequence in range(before.sequence + 1, end + 1):
            del self._disk.records[sequence]
        self._index.truncate(self._index.anchor_at(end, chain=chain, first_slot=first_slot))
        self._store(replace(self._meta, anchor=self._index.anchor))
        self._end_commit()

    def store_cluster_info(
        self,
        *,
        cluster_id: bytes,
        storage_ids: Mapping[NodeId, bytes],
        peers: Mapping[NodeId, str],
        alpha: int,
        lease_ms: int = 0,
    ) -> None:
        cluster_info = ClusterInfo(
            cluster_id=cluster_id, storage_ids=dict(storage_ids), peers=dict(peers), alpha=alpha, lease_ms=lease_ms
        )
        if not validate_cluster_info(self._meta.cluster_info, cluster_info, self._meta.identity):
            return
        self._begin_commit()
        identity = replace(self._meta.identity, cluster_id=cluster_id)
        self._store(replace(self._meta, identity=identity, cluster_info=cluster_info))
        self._end_commit()

    def record_peer_sequence(self, node_id: NodeId, *, log_sequence: int) -> None:
        self._peer_sequences[node_id] = max(log_sequence, self.peer_sequence(node_id))

    def peer_sequence(self, node_id: NodeId) -> int:
        return self._peer_sequences.get(node_id, 0)

    def stats(self) -> LogStats:
        size = sum(len(row.value) for row in self._disk.records.values() if row.value is not None)
        return LogStats(commits=self._commits, records=self._index.records, bytes_on_disk=size)

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._store_peers()

    def _begin_commit(self) -> None:
        assert not self._closed, "the log is closed"
        assert self._disk.meta is self._meta, (
            f"incarnation {self.identity.incarnation} is dead: the disk belongs to {self._disk.meta}"
        )
        if self._disk.full:
            raise DiskFull("a memory disk", reason="it was told to be full")

    def _end_commit(self) -> None:
        self._store_peers()
        self._disk.high_water.write(self._index.high_water_mark(self._meta.identity))
        self._commits += 1

    def _store(self, meta: Meta) -> None:
        self._meta = self._disk.meta = meta

    def _store_peers(self) -> None:
        if self._peer_sequences != self._meta.peer_sequences:
            self._store(replace(self._meta, peer_sequences=dict(self._peer_sequences)))
