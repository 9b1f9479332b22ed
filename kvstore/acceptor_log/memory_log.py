"""An in-memory acceptor log for the simulator and tests.

`MemoryDisk` holds the same rows, metadata and high-water mark as a data directory, so it can be corrupted in the same
ways and is verified by the same code. To simulate a crash, drop the log and open its disk again.
"""

from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

from kvstore.acceptor_log.errors import DiskFull, WrongNode
from kvstore.acceptor_log.high_water import HighWaterMark
from kvstore.acceptor_log.index import LogIndex
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.meta import LogMetadata
from kvstore.acceptor_log.opening import (
    build_reset_meta,
    verify_files_present,
    verify_identity_against_mark,
    verify_log,
)
from kvstore.acceptor_log.records import LogRow
from kvstore.acceptor_log.types import STORAGE_ID_BYTES, LogStats
from kvstore.paxos.types import NodeId, Slot


class MemoryHighWater:
    """Stand-in for `HighWaterFile`. A `mark` of None represents a missing file."""

    def __init__(self) -> None:
        self.mark: HighWaterMark | None = None

    @property
    def durable_sequence(self) -> int:
        """The record number in the last synced mark. A power failure could lose all newer marks."""
        assert self.mark is not None, "nothing was written yet"
        return self.mark.sequence

    def write_durably(self, mark: HighWaterMark) -> None:
        """Store `mark` so that it survives a power failure."""
        self.mark = mark

    def write(self, mark: HighWaterMark) -> None:
        """Store `mark`. Subclasses may delay its durability, as the real file does."""
        self.write_durably(mark)


class UnsyncedCommit(NamedTuple):
    """The changes of a commit that has not been synced, kept so that a simulated power loss can undo them."""

    previous_meta: LogMetadata
    added: list[LogRow]
    deleted: list[LogRow]


@dataclass(slots=True)
class MemoryDisk:
    """The data that survives a crash. `records` is keyed and ordered by sequence; `full` makes every write fail."""

    meta: LogMetadata | None = None
    records: dict[int, LogRow] = field(default_factory=dict)
    high_water: MemoryHighWater = field(default_factory=MemoryHighWater)
    full: bool = False
    unsynced: list[UnsyncedCommit] = field(default_factory=list)

    def lose_power(self, *, surviving_commits: int) -> None:
        """Keep the first `surviving_commits` of the commits since the last sync, and undo the rest.

        This models SQLite, which recovers only a prefix of its WAL.
        """
        while len(self.unsynced) > surviving_commits:
            self.meta, added, deleted = self.unsynced.pop()
            for row in added:
                del self.records[row.sequence]
            self.records = {row.sequence: row for row in deleted} | self.records
        self.unsynced.clear()

    def reset_log(self, node_id: NodeId, *, rng: Random) -> None:
        """Replace the log with an empty one that has a new storage id, like `opening.reset_log`."""
        meta = build_reset_meta(
            self.high_water.mark, self.meta, node_id=node_id, storage_id=rng.randbytes(STORAGE_ID_BYTES)
        )
        assert meta is not None, f"cannot identify the disk as node {node_id}'s"
        self.meta = meta
        self.records = {}
        self.unsynced.clear()
        self.high_water.write_durably(LogIndex(meta.truncated_prefix).high_water_mark(meta.identity))


class MemoryAcceptorLog(AcceptorLog):
    """An `AcceptorLog` on a `MemoryDisk`. Create it with `open`."""

    @classmethod
    def open(cls, disk: MemoryDisk, *, node_id: NodeId, rng: Random) -> "MemoryAcceptorLog":
        """Initialize or verify the log like `SqliteAcceptorLog.open`. `rng` generates a new disk's storage id.

        Raises:
            WrongNode: If the log belongs to another node.
            StorageError: If the log is corrupt.
        """
        if disk.meta is None and disk.high_water.mark is None:
            disk.meta = LogMetadata.of_new_log(node_id, storage_id=rng.randbytes(STORAGE_ID_BYTES))

        meta = verify_files_present(disk.meta, disk.high_water.mark, mark_name_in_errors="the high-water mark")
        if meta.identity.node_id != node_id:
            raise WrongNode("a memory disk", stored=meta.identity.node_id, given=node_id)
        mark = disk.high_water.mark or LogIndex(meta.truncated_prefix).high_water_mark(meta.identity)
        verify_identity_against_mark(meta.identity, mark)
        index = verify_log(disk.records.values(), truncated_prefix=meta.truncated_prefix, mark=mark)

        identity = replace(meta.identity, incarnation=meta.identity.incarnation + 1)
        disk.meta = replace(meta, identity=identity)
        disk.unsynced.clear()  # like the real log, sync any commits that a killed process left unsynced
        disk.high_water.write_durably(index.high_water_mark(identity))
        return cls(disk, disk.meta, index)

    def __init__(self, disk: MemoryDisk, meta: LogMetadata, index: LogIndex) -> None:
        super().__init__(meta, index)
        self._disk = disk

    def sync(self) -> None:
        """Make all commits survive `MemoryDisk.lose_power`."""
        self._disk.unsynced.clear()

    def _commit_rows(self, rows: list[LogRow]) -> None:
        commit = self._begin_commit()
        commit.added.extend(rows)
        self._disk.records.update({row.sequence: row for row in rows})
        self._end_commit()

    def _commit_truncation(self, first_slot: Slot) -> None:
        old_prefix = self._index.truncated_prefix
        end = self._index.last_deletable_sequence(
            first_slot=first_slot, durable_mark_sequence=self._disk.high_water.durable_sequence
        )
        commit = self._begin_commit()
        chain_hash = self._disk.records[end].chain_hash if end > old_prefix.sequence else old_prefix.chain_hash
        for sequence in range(old_prefix.sequence + 1, end + 1):
            commit.deleted.append(self._disk.records.pop(sequence))

        truncated_prefix = self._index.summarize_records_through(end, chain_hash=chain_hash, first_slot=first_slot)
        self._index.truncate(truncated_prefix)
        self._store(replace(self._meta, truncated_prefix=self._index.truncated_prefix))
        self._end_commit()

    def stats(self) -> LogStats:
        """Return size and commit counters. The size covers only the values."""
        size = sum(len(row.value) for row in self._disk.records.values() if row.value is not None)
        return LogStats(commits=self._commits, records=self._index.records, bytes_on_disk=size)

    def close(self) -> None:
        """Store the peers' log sequence numbers, then sync and close the log. A second call has no effect."""
        if not self._closed:
            self._closed = True
            self._store_peer_sequences()
            self._sync_and_wait()

    def _read(self, sequence: int) -> LogRow | None:
        return self._disk.records.get(sequence)

    def _commit_cluster_info(self, meta: LogMetadata) -> None:
        self._begin_commit()
        self._store(meta)
        self._end_commit()

    def _begin_commit(self) -> UnsyncedCommit:
        """Start a commit, or raise `DiskFull`.

        Returns:
            The entry with which a simulated power loss can undo the commit. The caller adds to it the rows that it
            inserts or deletes.
        """
        assert not self._closed, "the log is closed"
        assert self._disk.meta is self._meta, f"incarnation {self.identity.incarnation} wrote after a restart"
        if self._disk.full:
            raise DiskFull("a memory disk", reason="simulated full disk")
        commit = UnsyncedCommit(self._meta, added=[], deleted=[])
        self._disk.unsynced.append(commit)
        return commit

    def _end_commit(self) -> None:
        self._store_peer_sequences()
        self._commits += 1

    def _write_high_water_mark(self) -> None:
        self._disk.high_water.write(self._index.high_water_mark(self._meta.identity))

    def _store(self, meta: LogMetadata) -> None:
        self._meta = meta
        self._disk.meta = meta

    def _store_peer_sequences(self) -> None:
        if self._has_unstored_peer_sequences:
            self._store(replace(self._meta, peer_log_sequences=dict(self._peer_log_sequences)))
