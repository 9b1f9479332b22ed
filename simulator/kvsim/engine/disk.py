"""The simulated disk under a node's acceptor log: capacity, latency, I/O errors, and writes that a crash interrupts.

Each `Machine` has one disk, which outlives the machine's processes. A write takes two steps: a *commit*, after which it
survives a crash of the process, and a *sync*, after which it also survives a power loss.
"""

from collections.abc import Callable
from math import inf
from random import Random
from typing import Final

from kvsim.checkers.consensus import ConsensusChecker
from kvsim.engine.log_files import LogFiles
from kvsim.engine.scheduler import Scheduler
from kvsim.events import LogReset, LogWriteLost, LogWritePersisted, LogWriteStarted, MachineId, Trace
from kvstore.acceptor_log.errors import LogRollbackDetected, StorageError
from kvstore.acceptor_log.memory_log import MemoryAcceptorLog
from kvstore.acceptor_log.space import DiskSpace, Usage
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.paxos.acceptor import size_of
from kvstore.paxos.durability import LogWrite, PromiseRecord
from kvstore.paxos.types import AcceptorId, NodeId

FREE_MIN_BYTES: Final = 8 << 20
"""The value of `--disk-free-min-mib` on the simulated nodes, in bytes."""
_CAPACITY_BYTES: Final = 1 << 40
# The overhead of each log write, in bytes of disk space. On a real disk, even a small write takes a page of the log,
# and later a page of the state database.
_COMMIT_BYTES: Final = 32 << 10


class SimulatedVolume:
    """The free space of a simulated disk. Truncating the log frees no space.

    This class implements `kvstore.acceptor_log.space.Volume`.
    """

    def __init__(self) -> None:
        self._free_bytes = _CAPACITY_BYTES
        self._reserve_bytes = 0

    def usage(self) -> Usage:
        """Return the free space and the size of the reserve file."""
        return Usage(self._free_bytes, inf, self._reserve_bytes)

    def set_reserve(self, size_bytes: int) -> None:
        """Set the size of the reserve file, which holds disk space that the node can release when the disk is full."""
        self._free_bytes += self._reserve_bytes - size_bytes
        self._reserve_bytes = size_bytes

    def fill(self, *, leave_bytes: int) -> None:
        """Let another program take all but `leave_bytes` of the free space."""
        self._free_bytes = min(self._free_bytes, leave_bytes)

    def clear(self) -> None:
        """Give the node ample space again."""
        self._free_bytes = _CAPACITY_BYTES

    def take_space(self, write: LogWrite) -> bool:
        """Subtract the size of `write` from the free space, and return True. Return False if the write does not fit."""
        values = (record.value for record in write.records if not isinstance(record, PromiseRecord))
        size_bytes = _COMMIT_BYTES + 2 * sum(map(size_of, values))
        if size_bytes > self._free_bytes:
            return False
        self._free_bytes -= size_bytes
        return True


class SimulatedDisk:
    """A disk on which commits take no time, and syncs run one by one, each for `log_write_s` seconds on average.

    `checker` is notified of every write that becomes durable. That includes a write whose sync is interrupted by a
    crash, if the write survives the crash.

    If the machine `machine_id` is an initial member of `cluster`, the disk starts with that member's log. Otherwise it
    starts empty.

    Attributes:
        acceptor_id: The id under which the node votes, or None if it has not yet run with its current log.
        is_rolled_back: Whether the data directory was replaced with an older copy. Only the node's peers can detect
            such a rollback.
        rollback_reason: The reason that a peer gave when it detected the rollback, or an empty string. If it is set,
            the next start resets the log.
    """

    def __init__(
        self,
        machine_id: MachineId,
        *,
        cluster: ClusterInfo,
        scheduler: Scheduler,
        rng: Random,
        trace: Trace,
        checker: ConsensusChecker,
        log_write_s: float,
    ) -> None:
        self._machine_id = machine_id
        self._scheduler = scheduler
        self._rng = rng
        self._trace = trace
        self._checker = checker
        self._log_write_s = log_write_s

        self.files = LogFiles(NodeId(machine_id), scheduler)
        if machine_id in cluster.peers:
            self.files.bootstrap(cluster)
        self._log_generation = 1  # counts the logs that this disk has held
        self.acceptor_id: AcceptorId | None = None
        self.is_rolled_back = False
        self._log: MemoryAcceptorLog | None = None
        # The write that awaits a sync, if there is one. It is always the first commit since the last sync, so
        # `lose_unsynced_commits` treats it as lost only if `keep` is 0.
        self._unsynced_write: LogWrite | None = None
        # The time at which all syncs that were started so far will have ended.
        self.busy_until = 0.0

        self.slowdowns: dict[int, float] = {}
        """The factor by which each active fault slows down syncs, by fault id. Only the largest factor applies."""
        self.next_write_fails = False
        self.next_write_stalls_s = 0.0
        self.volume = SimulatedVolume()
        self.space = DiskSpace(self.volume, free_min_bytes=FREE_MIN_BYTES)
        self.rollback_reason = ""

    def open(self) -> MemoryAcceptorLog:
        """Open the log for a starting process.

        If the log is corrupt or was found to be an old copy, replace it with an empty log, as the server does.
        """
        assert self._log is None, "the log is already open"
        rollback_reason, self.rollback_reason = self.rollback_reason, ""
        try:
            if rollback_reason:
                raise LogRollbackDetected(rollback_reason)
            log = self.files.open(self._rng)
        except StorageError as error:
            if not error.is_corruption:
                raise
            self._trace.emit(LogReset(self._scheduler.now, self._machine_id, str(error)))
            # The checker verifies that an injected fault really damaged this log.
            self._checker.acceptor_log_checker.on_log_reset(self.acceptor_id)
            self._forget_log()
            self.files.reset(self._rng)
            log = self.files.open(self._rng)
        self._log = log
        return log

    @property
    def log(self) -> MemoryAcceptorLog:
        """The log, which must be open."""
        assert self._log is not None, "the log is closed"
        return self._log

    def on_acceptor_started(self, acceptor_id: AcceptorId) -> None:
        """Record the id under which the node votes with this log. A node gets a new acceptor id if it loses its log."""
        self.acceptor_id = acceptor_id
        # The checker verifies that an acceptor id is never used with two different logs.
        self._checker.acceptor_log_checker.on_start(
            acceptor_id, machine_id=self._machine_id, log_generation=self._log_generation
        )

    def erase(self, node_id: NodeId) -> None:
        """Replace the closed log with an empty directory for the node `node_id`."""
        assert self._log is None, "the log is open"
        self._forget_log()
        self.files = LogFiles(node_id, self._scheduler)

    def _forget_log(self) -> None:
        """Report the current log as lost, and reset the fields that describe it."""
        self._report_log_lost()
        self._log_generation += 1
        self.acceptor_id = None
        self.is_rolled_back = False

    def _report_log_lost(self) -> None:
        if self.acceptor_id is not None:
            self._checker.acceptor_log_checker.acceptors_with_lost_log.add(self.acceptor_id)

    def append(self, write: LogWrite) -> None:
        """Commit a write, which a power loss can undo until the next sync has ended."""
        assert self._log is not None, "the log is closed"
        assert self._unsynced_write is None, "the log was written to before its sync had ended"
        self._trace.emit(LogWriteStarted(self._scheduler.now, self._machine_id, write))
        self._unsynced_write = write
        self.files.append(self._log, write)

    def start_log_sync(self, on_durable: Callable[[], None]) -> bool:
        """Start to sync the log, and call `on_durable` when the sync ends.

        Return False on an I/O error. The caller must then crash the process.
        """
        log = self._log
        assert log is not None, "the log is closed"
        if self.next_write_fails:
            self.next_write_fails = False
            return False

        def finish() -> None:
            self.files.sync(log)
            self._on_write_durable(during_crash=False)
            on_durable()

        self.start_sync(finish)
        return True

    def start_sync(self, on_done: Callable[[], None]) -> None:
        """Keep the disk busy for one sync, and then call `on_done` unless the process has crashed."""
        slowdown = max(self.slowdowns.values(), default=1.0)
        jitter = 1.0 if self._unsynced_write is None else self._rng.uniform(0.5, 1.5)
        delay_s = self._log_write_s * jitter * slowdown + self.next_write_stalls_s
        self.next_write_stalls_s = 0.0
        self.busy_until = max(self.busy_until, self._scheduler.now) + delay_s
        log = self._log

        def finish() -> None:
            if log is self._log:  # a crash closes the log, so a different value means that the process has crashed
                on_done()

        self._scheduler.at(self.busy_until, finish)

    def _on_write_durable(self, *, during_crash: bool) -> None:
        """Report the unsynced write, if there is one, as durable to the trace and the checker."""
        write = self._unsynced_write
        if write is not None:
            self._unsynced_write = None
            self._trace.emit(LogWritePersisted(self._scheduler.now, self._machine_id, write, during_crash=during_crash))
            assert self.acceptor_id is not None
            self._checker.on_durable(self.acceptor_id, write)

    @property
    def unsynced_write(self) -> LogWrite | None:
        """The write that is committed and not durable yet."""
        return self._unsynced_write

    def lose_unsynced_commits(self, *, keep: int = 0) -> None:
        """Undo all but the first `keep` commits since the last sync. The caller must crash the process next."""
        self.files.lose_unsynced_commits(keep=keep)
        write = self._unsynced_write
        if keep == 0 and write is not None:
            self._unsynced_write = None
            self._trace.emit(LogWriteLost(self._scheduler.now, self._machine_id, write))

    def crash(self, *, power_lost: bool = False) -> None:
        """Close the log as a crash would. All commits survive, except that a power loss may undo unsynced commits."""
        if power_lost:
            self.lose_unsynced_commits(keep=self._rng.randint(0, self.files.unsynced_commits))
            self.files.lose_unsynced_marks(self._rng)
        # A write that survived the crash counts as durable, because the next process syncs it before sending anything.
        self._on_write_durable(during_crash=True)
        self.busy_until = 0.0
        self._log = None

    def corrupt(self, corruptor: Callable[[LogFiles, Random], bool], rng: Random) -> bool:
        """Apply a `LogFiles` corruption method to the closed log, and return whether it had an effect."""
        assert self._log is None, "the log is open"
        corrupted = corruptor(self.files, rng)
        if corrupted:
            self._report_log_lost()
        return corrupted
