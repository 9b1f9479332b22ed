"""What lies on a node's disk of its log, and how that comes to be something else than was written.

Records lie in a database, the newest commits in its WAL until a checkpoint, and the witness's marks in a file of their
own. SQLite reads a WAL up to the first commit that is not whole, and says nothing of the rest: damage in there costs
all commits behind it, damage in the database itself stays where it is. Nothing here judges what can still be vouched
for: that is what production code does when a process starts.

**What nobody on that machine could notice** is left out: losses that the witness has not heard of. Its marks are synced
some milliseconds late, so a drive that lied about the newest commits and lost these marks too would get away with it.

A node's disk as its processes know it: how long a write takes, and whether it was heard of.

Writes become durable one after the other, after a delay. A process that starts gets what production code makes of what
lies there (``kvstore.sim.engine.disk``): the log, or another one where that is damaged (L11). It hears of a write
only after it became durable, if it still lives.
"""

from collections import deque
from collections.abc import Callable, Mapping
from random import Random
from typing import Final, NamedTuple

from kvstore.paxos.durability import Write
from kvstore.paxos.types import NodeId, Slot
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.engine.events import CommitLost, CommitPersisted, CommitStarted, LogReset, Trace
from kvstore.sim.engine.scheduler import Scheduler
from kvstore.storage.errors import LogRollbackDetected, StorageError
from kvstore.storage.high_water import HighWaterMark
from kvstore.storage.interface import ClusterInfo
from kvstore.storage.memory_log import MemoryAcceptorLog, MemoryDisk, MemoryHighWater
from kvstore.storage.meta import Meta
from kvstore.storage.records import Row, build_rows

__all__ = ["LogFiles", "SimulatedDisk"]

_CHECKPOINT_COMMITS: Final = 64
_BACKUPS_MAX: Final = 4
_MARKS_SYNCED_WITHIN_S: Final = 0.01


class _HighWaterFile(MemoryHighWater):
    """A mark is written at once and durable a little later: until then a loss of power may leave an older one."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._marks: deque[tuple[float, HighWaterMark]] = deque()
        """The newest durable mark and those behind it, with their times."""

    @property
    def durable_sequence(self) -> int:
        self._sync()
        return self._marks[0][1].sequence

    def write_durably(self, mark: HighWaterMark) -> None:
        self._marks.clear()
        self.write(mark)

    def write(self, mark: HighWaterMark) -> None:
        self.mark = mark
        self._marks.append((self._scheduler.now, mark))
        self._sync()

    def lose_power(self, rng: Random) -> None:
        self._sync()
        self.mark = rng.choice(self._marks)[1]

    def _sync(self) -> None:
        until = self._scheduler.now - _MARKS_SYNCED_WITHIN_S
        while len(self._marks) > 1 and self._marks[1][0] <= until:
            self._marks.popleft()


class _Backup(NamedTuple):
    meta: Meta
    records: dict[int, Row]
    mark: HighWaterMark

    @property
    def version(self) -> tuple[int, int]:
        """Its incarnation and its last sequence: an older one has less."""
        return self.mark.incarnation, self.mark.sequence


class LogFiles:
    """Damage is done while no process has the log. Each kind returns False where it finds nothing to strike."""

    def __init__(self, node_id: NodeId, scheduler: Scheduler) -> None:
        self._node_id = node_id
        self._scheduler = scheduler
        self._high_water = _HighWaterFile(scheduler)
        self._disk = MemoryDisk(high_water=self._high_water)
        self._wal: list[int] = []
        """Where each commit since the last checkpoint begins."""
        self._backups: deque[_Backup] = deque(maxlen=_BACKUPS_MAX)
        """One was made whenever a process had started."""

    @property
    def first_slot(self) -> Slot:
        """Where the log begins."""
        return self._meta.anchor.first_slot

    def peer_sequence(self, node_id: NodeId) -> int:
        """The highest that another node has shown, as far as that is durable."""
        return self._meta.peer_sequences.get(node_id, 0)

    # What processes do

    def open(self, rng: Random) -> MemoryAcceptorLog:
        """Raises StorageError where what lies here cannot be vouched for (L11)."""
        log = MemoryAcceptorLog.open(self._disk, node_id=self._node_id, rng=rng)
        self._wal.clear()
        self._backups.append(self._back_up())
        return log

    def reset(self) -> None:
        """Nodes live fast here: what is a second elsewhere is a millisecond."""
        self._disk.reset_log(self._node_id, now_s=int(1000 * self._scheduler.now))

    def append(self, log: MemoryAcceptorLog, write: Write) -> None:
        self._wal.append(log.sequence + 1)
        log.append(write)
        if len(self._wal) >= _CHECKPOINT_COMMITS:
            self._wal.clear()

    def truncate(self, log: MemoryAcceptorLog, first_slot: Slot) -> None:
        log.truncate(first_slot=first_slot)
        self._wal.clear()

    def append_without_mark(self, write: Write) -> None:
        """The process has died, and its witness has not heard of this one."""
        end = next(reversed(self._disk.records.values()), self._meta.anchor)
        self._wal.append(end.sequence + 1)
        rows = build_rows(write.records, sequence=end.sequence, chain=end.chain)
        self._disk.records.update({row.sequence: row for row in rows})

    def lose_power(self, rng: Random) -> None:
        self._high_water.lose_power(rng)

    # Damage

    def lose_file(self, rng: Random) -> bool:
        """The database or the witness is gone."""
        if rng.random() < 0.5:
            self._high_water.mark = None
        else:
            self._disk.meta = None
            self._disk.records = {}
        return True

    def flip_bit(self, rng: Random) -> bool:
        """Of a record."""
        if not (sequences := self._marked_sequences()):
            return False
        sequence = rng.choice(sequences)
        if self._is_in_wal(sequence):
            self._lose_from(sequence)
        else:
            self._disk.records[sequence] = _flip_bit(self._disk.records[sequence], rng)
        return True

    def lose_tail(self, rng: Random) -> bool:
        """The log's file is shorter than it was."""
        if not (sequences := self._marked_sequences()):
            return False
        self._lose_from(rng.choice(sequences))
        return True

    def lose_synced(self, rng: Random) -> bool:
        """The drive had said that something was durable, and it is not, though what came later may be."""
        if not (sequences := self._marked_sequences()):
            return False
        start = rng.randrange(len(sequences))
        if self._is_in_wal(sequences[start]):
            self._lose_from(sequences[start])
        else:
            for sequence in sequences[start : start + rng.randint(1, 8)]:
                del self._disk.records[sequence]
        return True

    def roll_back_log(self, rng: Random) -> bool:
        """An older copy takes the place of the database; the witness is the newest."""
        now = self._back_up().version
        if not (older := [backup for backup in self._backups if backup.version < now]):
            return False
        self._restore(rng.choice(older))
        return True

    def roll_back_directory(self, rng: Random, *, peer_sequence: int) -> bool:
        """An older copy takes the place of database and witness. All others remember the sequence ``seen``: where one
        does not remember more than the copy has, nobody can tell."""
        if not (older := [backup for backup in self._backups if backup.mark.sequence < peer_sequence]):
            return False
        backup = rng.choice(older)
        self._restore(backup)
        self._high_water.write_durably(backup.mark)
        return True

    def _restore(self, backup: _Backup) -> None:
        self._disk.meta, self._disk.records = backup.meta, dict(backup.records)

    def _back_up(self) -> _Backup:
        assert self._high_water.mark is not None, f"node {self._node_id} has no witness"
        return _Backup(self._meta, dict(self._disk.records), self._high_water.mark)

    def _is_in_wal(self, sequence: int) -> bool:
        return bool(self._wal) and sequence >= self._wal[0]

    def _lose_from(self, sequence: int) -> None:
        """Nobody reads the record any more, nor the rest of its commit, nor what is behind that."""
        first = max((begin for begin in self._wal if begin <= sequence), default=sequence)
        for lost in [known for known in self._disk.records if known >= first]:
            del self._disk.records[lost]

    def _marked_sequences(self) -> list[int]:
        """The records whose loss somebody could notice."""
        mark = self._high_water.mark
        return [] if mark is None else [sequence for sequence in self._disk.records if sequence <= mark.sequence]

    @property
    def _meta(self) -> Meta:
        assert self._disk.meta is not None, f"node {self._node_id} has no log"
        return self._disk.meta


def _flip_bit(row: Row, rng: Random) -> Row:
    """One bit of what the checksum covers, or of the hash; not of the sequence, by which the row is found."""
    columns = [number for number, value in enumerate(row) if value is not None][1:]
    column = rng.choice(columns[-1:] if rng.random() < 0.5 else columns[:-1])
    value = row[column]
    assert value is not None
    if isinstance(value, bytes):
        offset = rng.randrange(len(value))
        changed: object = value[:offset] + bytes([value[offset] ^ 1 << rng.randrange(8)]) + value[offset + 1 :]
    else:
        changed = value ^ 1 << rng.randrange(max(1, value.bit_length()))
    return Row._make([*row[:column], changed, *row[column + 1 :]])


_CLUSTER_ID = b"simulated clust."


class SimulatedDisk:
    """``judge`` hears of every write that becomes durable, whether or not the process lives to hear of it."""

    def __init__(
        self,
        node_id: NodeId,
        *,
        alpha: int,
        peers: Mapping[NodeId, str],
        scheduler: Scheduler,
        rng: Random,
        trace: Trace,
        checker: ConsensusChecker,
        commit_s: float,
    ) -> None:
        self._node_id = node_id
        self._alpha = alpha
        self._peers = dict(peers)
        self._scheduler = scheduler
        self._rng = rng
        self._trace = trace
        self._checker = checker
        self._commit_s = commit_s
        self._files = LogFiles(node_id, scheduler)
        self._log: MemoryAcceptorLog | None = None
        self._pending: deque[tuple[Write, Callable[[], None]]] = deque()
        self._busy_until = 0.0
        self.slowdowns: dict[int, float] = {}
        """Faults at work, and by which factor each slows every write down; the strongest counts."""
        self.next_write_fails = False
        self.next_write_stalls_s = 0.0
        self._stale_reason = ""

    def open(self) -> MemoryAcceptorLog:
        """What a process finds when it starts, as the server opens it (``kvstore.bootstrap``)."""
        assert self._log is None, "the last process still has the log"
        stale_reason, self._stale_reason = self._stale_reason, ""
        try:
            if stale_reason:
                raise LogRollbackDetected(stale_reason)
            log = self._files.open(self._rng)
        except StorageError as error:
            if not error.is_corruption:
                raise
            self._trace.emit(LogReset(self._scheduler.now, self._node_id, str(error)))
            self._checker.on_log_reset(self._node_id)
            self._files.reset()
            log = self._files.open(self._rng)
        storage_ids = {node_id: bytes([node_id]) * 16 for node_id in self._peers} | {
            self._node_id: log.identity.storage_id
        }
        log.store_cluster_info(
            ClusterInfo(cluster_id=_CLUSTER_ID, storage_ids=storage_ids, peers=self._peers, alpha=self._alpha)
        )
        self._log = log
        return log

    def commit(self, write: Write, *, then: Callable[[], None]) -> bool:
        """Begins to make ``write`` durable; ``then`` is called when it is. False where the disk refuses with an error:
        nobody knows what it holds then, and the process must end."""
        now = self._scheduler.now
        self._trace.emit(CommitStarted(now, self._node_id, write))
        self._pending.append((write, then))
        if self.next_write_fails:
            self.next_write_fails = False
            return False
        slowdown = max(self.slowdowns.values(), default=1.0)
        delay_s = self._commit_s * self._rng.uniform(0.5, 1.5) * slowdown + self.next_write_stalls_s
        self.next_write_stalls_s = 0.0
        self._busy_until = max(self._busy_until, now) + delay_s
        log = self._log
        self._scheduler.at(self._busy_until, lambda: self._finish(log, write))
        return True

    @property
    def first_slot(self) -> Slot:
        """Where the log begins."""
        return self._files.first_slot

    def truncate(self, first_slot: Slot) -> None:
        """The log begins at ``first_slot`` now, durably."""
        assert self._log is not None, "no process has the log"
        self._files.truncate(self._log, first_slot)

    @property
    def pending(self) -> list[Write]:
        """The writes that have begun and are not durable yet."""
        return [write for write, _ in self._pending]

    def drop_pending(self) -> None:
        """Discard all pending writes, so that none survives the crash that follows."""
        self._pending.clear()

    def crash(self, *, power_lost: bool = False) -> None:
        """The process ends. Of the writes under way any part may have reached the disk, in any order: those before the
        first that is not whole are in the log."""
        now, has_gap = self._scheduler.now, False
        for write, _ in self._pending:
            reached_disk = self._rng.random() < 0.5
            has_gap = has_gap or not reached_disk
            if has_gap:
                self._trace.emit(CommitLost(now, self._node_id, write, reached_disk))
                continue
            self._files.append_without_mark(write)
            self._trace.emit(CommitPersisted(now, self._node_id, write, reported=False))
            self._checker.on_durable(self._node_id, write)
        if power_lost:
            self._files.lose_power(self._rng)
        self._pending.clear()
        self._busy_until = 0.0
        self._log = None

    def corrupt(self, corruptor: Callable[[LogFiles, Random], bool], rng: Random) -> bool:
        """No process has the log, and what lies here is no longer what was written. False where that did not happen."""
        assert self._log is None, "a process has the log"
        corrupted = corruptor(self._files, rng)
        if corrupted:
            self._checker.recovery.on_corruption(self._node_id)
        return corrupted

    def mark_stale(self, reason: str) -> None:
        """Other nodes have seen more of the log than is here: the next process begins another one."""
        self._stale_reason = reason

    def peer_sequence(self, node_id: NodeId) -> int:
        """The highest that another node has shown, as far as that is durable."""
        return self._files.peer_sequence(node_id)

    def _finish(self, log: MemoryAcceptorLog | None, write: Write) -> None:
        if log is not self._log or not self._pending:
            return  # that process is gone
        assert log is not None
        durable, then = self._pending.popleft()
        assert durable is write, "writes become durable in their order"
        self._files.append(log, write)
        self._trace.emit(CommitPersisted(self._scheduler.now, self._node_id, write, reported=True))
        self._checker.on_durable(self._node_id, write)
        then()
