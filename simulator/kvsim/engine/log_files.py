"""The files of a simulated acceptor log, and the ways in which they can be corrupted.

`SimulatedDisk` keeps its log in these files, which are modeled on SQLite. Recent transactions stay in the write-ahead
log (WAL) until a checkpoint moves them to the database. Corruption in the WAL silently loses all later transactions,
while corruption in the database affects only the damaged record. Detecting corruption is left to the production code
that opens the log. The records are numbered in order, and a record's number is called its *sequence*.

The node detects lost records by comparing the end of the log with the high-water mark, which a separate file stores. It
cannot detect the loss of records that are newer than the mark, so the corruption faults never choose those records. A
real node cannot detect such a loss either. It syncs the mark a few milliseconds after the log, so it would not notice
if the drive lost both the latest synced transactions and the marks that cover them.
"""

from collections import deque
from random import Random
from typing import Final, NamedTuple

from kvsim.engine.scheduler import Scheduler
from kvstore.acceptor_log.high_water import HighWaterMark
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog, MemoryDisk, MemoryHighWater
from kvstore.acceptor_log.meta import LogMetadata
from kvstore.acceptor_log.records import LogRow, empty_prefix
from kvstore.acceptor_log.types import ClusterInfo, Identity
from kvstore.paxos.durability import LogWrite
from kvstore.paxos.types import AcceptorId, NodeId, Slot

# The WAL counts as full when it holds this many commits.
_CHECKPOINT_COMMITS: Final = 64
_BACKUPS_MAX: Final = 4
_MARKS_SYNCED_WITHIN_S: Final = 0.01


class _WrittenMark(NamedTuple):
    at: float
    mark: HighWaterMark


class _HighWaterFile(MemoryHighWater):
    """A high-water mark that becomes durable after a delay. Until then a power loss may restore an older mark."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._marks: deque[_WrittenMark] = deque()
        """The high-water marks that could be on disk after a power loss, each with the time at which it was written.

        The first item is the latest durable mark. The other items are newer, and are not durable yet.
        """

    @property
    def durable_sequence(self) -> int:
        self._sync()
        return self._marks[0].mark.sequence

    def write_durably(self, mark: HighWaterMark) -> None:
        self._marks.clear()
        self.write(mark)

    def write(self, mark: HighWaterMark) -> None:
        self.mark = mark
        self._marks.append(_WrittenMark(self._scheduler.now, mark))
        self._sync()

    def lose_power(self, rng: Random) -> None:
        self._sync()
        self.mark = rng.choice(self._marks).mark

    def _sync(self) -> None:
        """Forget the marks that are older than the latest durable mark."""
        until = self._scheduler.now - _MARKS_SYNCED_WITHIN_S
        while len(self._marks) > 1 and self._marks[1].at <= until:
            self._marks.popleft()


class _Backup(NamedTuple):
    """A copy of the log's database and of its high-water mark."""

    meta: LogMetadata
    records: dict[int, LogRow]
    mark: HighWaterMark

    @property
    def version(self) -> tuple[int, int]:
        """A key that orders backups from oldest to newest."""
        return self.mark.incarnation, self.mark.sequence


class LogFiles:
    """The files of one acceptor log.

    The corruption methods require the log to be closed, and return False if there is nothing to corrupt.
    """

    def __init__(self, node_id: NodeId, scheduler: Scheduler) -> None:
        self.node_id = node_id
        self._scheduler = scheduler
        self._high_water = _HighWaterFile(scheduler)
        self._disk = MemoryDisk(high_water=self._high_water)
        self._wal: list[int] = []
        """For each commit since the last checkpoint, the number of the commit's first record."""
        self._backups: deque[_Backup] = deque(maxlen=_BACKUPS_MAX)
        """Old copies of the log, from which `roll_back_log` and `roll_back_directory` restore.

        Each call of `open` adds a copy, if the node has joined a cluster.
        """

    @property
    def first_slot(self) -> Slot:
        """The first slot that the log retains."""
        return self._meta.truncated_prefix.first_slot

    def last_record_number_reported_by(self, peer: AcceptorId) -> int:
        """Return the highest record number (sequence) that `peer` has reported for the peer's own log.

        The result is 0 if this node has stored no number for the peer. A peer that later reports a lower number has
        lost records, for example because its log was restored from an old copy.
        """
        return 0 if self._disk.meta is None else self._meta.peer_log_sequences.get(peer, 0)

    def bootstrap(self, cluster: ClusterInfo) -> None:
        """Create the log of one of the cluster's initial members, with the storage id that `cluster` lists for it."""
        node_id = self.node_id
        storage_id = cluster.storage_ids[self.node_id]
        self._disk.meta = LogMetadata(
            identity=Identity(node_id=node_id, storage_id=storage_id, incarnation=0, cluster_id=cluster.cluster_id),
            truncated_prefix=empty_prefix(node_id=node_id, storage_id=storage_id),
            cluster_info=cluster,
            peer_log_sequences={},
        )

    def open(self, rng: Random) -> MemoryAcceptorLog:
        """Open the log. Raises `StorageError` if verification fails."""
        log = MemoryAcceptorLog.open(self._disk, node_id=self.node_id, rng=rng)
        self._wal.clear()
        if log.cluster_info is not None:
            self._backups.append(self._back_up())
        return log

    def reset(self, rng: Random) -> None:
        """Replace the log with an empty one that has a new `storage_id`, so that peers can tell the two apart."""
        self._disk.reset_log(self.node_id, rng=rng)
        self._backups.clear()

    def append(self, log: MemoryAcceptorLog, write: LogWrite) -> None:
        """Commit a write to the WAL."""
        last = next(reversed(self._disk.records.values()), self._meta.truncated_prefix)
        self._wal.append(last.sequence + 1)
        log.append(write, sync=False)

    def sync(self, log: MemoryAcceptorLog) -> None:
        """Make the commits durable, and checkpoint if the WAL is full."""
        log.sync()
        if len(self._wal) >= _CHECKPOINT_COMMITS:
            self._wal.clear()

    @property
    def unsynced_commits(self) -> int:
        """The number of commits since the last sync."""
        return len(self._disk.unsynced)

    def lose_unsynced_commits(self, *, keep: int) -> None:
        """Undo all but the first `keep` commits since the last sync."""
        self._disk.lose_power(surviving_commits=keep)

    def lose_unsynced_marks(self, rng: Random) -> None:
        """Simulate a power loss for the high-water mark: revert to the last synced mark or to any later mark."""
        self._high_water.lose_power(rng)

    # Corruption

    def lose_file(self, rng: Random) -> bool:
        """Delete the database or the high-water mark file."""
        if rng.random() < 0.5:
            self._high_water.mark = None
        else:
            self._disk.meta = None
            self._disk.records = {}
        return True

    def flip_bit(self, rng: Random) -> bool:
        """Flip one bit of a record."""
        sequences = self._sequences_up_to_mark()
        if not sequences:
            return False
        sequence = rng.choice(sequences)
        if self._is_in_wal(sequence):
            self._lose_from(sequence)
        else:
            self._disk.records[sequence] = _flip_bit(self._disk.records[sequence], rng)
        return True

    def lose_tail(self, rng: Random) -> bool:
        """Drop the end of the log."""
        sequences = self._sequences_up_to_mark()
        if not sequences:
            return False
        self._lose_from(rng.choice(sequences))
        return True

    def lose_synced_records(self, rng: Random) -> bool:
        """Drop some records that the drive had reported as synced. Records after the dropped ones may survive."""
        sequences = self._sequences_up_to_mark()
        if not sequences:
            return False
        start = rng.randrange(len(sequences))
        if self._is_in_wal(sequences[start]):
            self._lose_from(sequences[start])
        else:
            for sequence in sequences[start : start + rng.randint(1, 8)]:
                del self._disk.records[sequence]
        return True

    def roll_back_log(self, rng: Random) -> bool:
        """Restore the database from an older backup, keeping the current high-water mark."""
        current_version = self._back_up().version
        older_backups = [backup for backup in self._backups if backup.version < current_version]
        if not older_backups:
            return False
        self._restore(rng.choice(older_backups))
        return True

    def roll_back_directory(self, rng: Random, *, last_record_known_to_peers: int) -> bool:
        """Restore both the database and the high-water mark from an older backup.

        Only backups that end before the record number `last_record_known_to_peers` are used.
        """
        # Every peer knows that this log once reached the record `last_record_known_to_peers`. If the restored log ends
        # before that record, every peer can therefore detect the rollback.
        older_backups = [backup for backup in self._backups if backup.mark.sequence < last_record_known_to_peers]
        if not older_backups:
            return False
        backup = rng.choice(older_backups)
        self._restore(backup)
        self._high_water.write_durably(backup.mark)
        return True

    def _restore(self, backup: _Backup) -> None:
        self._disk.meta = backup.meta
        self._disk.records = dict(backup.records)

    def _back_up(self) -> _Backup:
        assert self._high_water.mark is not None, f"node {self.node_id} has no high-water mark"
        return _Backup(self._meta, dict(self._disk.records), self._high_water.mark)

    def _is_in_wal(self, sequence: int) -> bool:
        return bool(self._wal) and sequence >= self._wal[0]

    def _lose_from(self, sequence: int) -> None:
        """Drop the commit that contains the record `sequence`, and all later commits."""
        first = max((begin for begin in self._wal if begin <= sequence), default=sequence)
        for lost in [stored for stored in self._disk.records if stored >= first]:
            del self._disk.records[lost]

    def _sequences_up_to_mark(self) -> list[int]:
        """Return the numbers of the records up to the high-water mark.

        These are the records whose loss the node can detect.
        """
        mark = self._high_water.mark
        return [] if mark is None else [sequence for sequence in self._disk.records if sequence <= mark.sequence]

    @property
    def _meta(self) -> LogMetadata:
        assert self._disk.meta is not None, f"node {self.node_id} has no log"
        return self._disk.meta


def _flip_bit(row: LogRow, rng: Random) -> LogRow:
    """Flip a bit in any column except the sequence, which is the row's key."""
    columns = [number for number, value in enumerate(row) if value is not None][1:]
    # Half of the flips hit the last column, `chain_hash`, which is a hash of this record and all earlier records.
    candidates = columns[-1:] if rng.random() < 0.5 else columns[:-1]
    column = rng.choice(candidates)

    value = row[column]
    assert value is not None
    if isinstance(value, bytes):
        offset = rng.randrange(len(value))
        flipped = value[offset] ^ (1 << rng.randrange(8))
        changed: object = value[:offset] + bytes([flipped]) + value[offset + 1 :]
    else:
        bit = rng.randrange(max(1, value.bit_length()))
        changed = value ^ (1 << bit)
    return LogRow._make([*row[:column], changed, *row[column + 1 :]])
