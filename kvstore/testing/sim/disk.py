"""A node's disk as its processes know it: how long a write takes, and whether it was heard of.

Writes become durable one after the other, after a delay. A process that starts gets what production code makes of what
lies there (``kvstore.testing.sim.medium``): the log, or another one where that is damaged (L11). It hears of a write
only after it became durable, if it still lives.
"""

from collections import deque
from collections.abc import Callable, Mapping
from random import Random

from kvstore.paxos.durable import Write
from kvstore.paxos.types import NodeId, Slot
from kvstore.storage.errors import LogPutBack, StorageError
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.testing.sim.consensus_judge import ConsensusJudge
from kvstore.testing.sim.events import CommitLost, CommitPersisted, CommitStarted, LogBegunAnew
from kvstore.testing.sim.medium import Medium
from kvstore.testing.sim.scheduler import Scheduler
from kvstore.testing.sim.trace import Trace

__all__ = ["SimulatedDisk"]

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
        judge: ConsensusJudge,
        commit_s: float,
    ) -> None:
        self._node_id = node_id
        self._alpha = alpha
        self._peers = dict(peers)
        self._scheduler = scheduler
        self._rng = rng
        self._trace = trace
        self._judge = judge
        self._commit_s = commit_s
        self._medium = Medium(node_id, scheduler)
        self._log: MemoryAcceptorLog | None = None
        self._under_way: deque[tuple[Write, Callable[[], None]]] = deque()
        self._busy_until = 0.0
        self.slowness: dict[int, float] = {}
        """Faults at work, and by which factor each slows every write down; the strongest counts."""
        self.next_write_fails = False
        self.next_write_stalls_s = 0.0
        self._refused = ""

    def open(self) -> MemoryAcceptorLog:
        """What a process finds when it starts, as the server opens it (``kvstore.bootstrap``)."""
        assert self._log is None, "the last process still has the log"
        refused, self._refused = self._refused, ""
        try:
            if refused:
                raise LogPutBack(refused)
            log = self._medium.open(self._rng)
        except StorageError as error:
            if not error.damaged:
                raise
            self._trace.emit(LogBegunAnew(self._scheduler.now, self._node_id, str(error)))
            self._judge.begins_log_anew(self._node_id)
            self._medium.begin_anew()
            log = self._medium.open(self._rng)
        births = {node_id: bytes([node_id]) * 16 for node_id in self._peers} | {self._node_id: log.identity.birth_id}
        log.form(cluster_id=_CLUSTER_ID, births=births, peers=self._peers, alpha=self._alpha)
        self._log = log
        return log

    def commit(self, write: Write, *, then: Callable[[], None]) -> bool:
        """Begins to make ``write`` durable; ``then`` is called when it is. False where the disk refuses with an error:
        nobody knows what it holds then, and the process must end."""
        now = self._scheduler.now
        self._trace.emit(CommitStarted(now, self._node_id, write))
        self._under_way.append((write, then))
        if self.next_write_fails:
            self.next_write_fails = False
            return False
        slowness = max(self.slowness.values(), default=1.0)
        delay_s = self._commit_s * self._rng.uniform(0.5, 1.5) * slowness + self.next_write_stalls_s
        self.next_write_stalls_s = 0.0
        self._busy_until = max(self._busy_until, now) + delay_s
        log = self._log
        self._scheduler.at(self._busy_until, lambda: self._finish(log, write))
        return True

    @property
    def first_slot(self) -> Slot:
        """Where the log begins."""
        return self._medium.first_slot

    def cut(self, first_slot: Slot) -> None:
        """The log begins at ``first_slot`` now, durably."""
        assert self._log is not None, "no process has the log"
        self._medium.cut(self._log, first_slot)

    @property
    def pending(self) -> list[Write]:
        """The writes that have begun and are not durable yet."""
        return [write for write, _ in self._under_way]

    def drop_pending(self) -> None:
        """Discard all pending writes, so that none survives the crash that follows."""
        self._under_way.clear()

    def lose_process(self, *, power_lost: bool = False) -> None:
        """The process ends. Of the writes under way any part may have reached the disk, in any order: those before the
        first that is not whole are in the log."""
        now, has_gap = self._scheduler.now, False
        for write, _ in self._under_way:
            is_whole = self._rng.random() < 0.5
            has_gap = has_gap or not is_whole
            if has_gap:
                self._trace.emit(CommitLost(now, self._node_id, write, is_whole))
                continue
            self._medium.append_untold(write)
            self._trace.emit(CommitPersisted(now, self._node_id, write, reported=False))
            self._judge.durable(self._node_id, write)
        if power_lost:
            self._medium.lose_power(self._rng)
        self._under_way.clear()
        self._busy_until = 0.0
        self._log = None

    def damage(self, strike: Callable[[Medium, Random], bool], rng: Random) -> bool:
        """No process has the log, and what lies here is no longer what was written. False where that did not happen."""
        assert self._log is None, "a process has the log"
        is_hit = strike(self._medium, rng)
        if is_hit:
            self._judge.amnesia.is_damaged(self._node_id)
        return is_hit

    def is_refused(self, why: str) -> None:
        """Other nodes have seen more of the log than is here: the next process begins another one."""
        self._refused = why

    def peer_sequence(self, node_id: NodeId) -> int:
        """The highest that another node has shown, as far as that is durable."""
        return self._medium.peer_sequence(node_id)

    def _finish(self, log: MemoryAcceptorLog | None, write: Write) -> None:
        if log is not self._log or not self._under_way:
            return  # that process is gone
        assert log is not None
        durable, then = self._under_way.popleft()
        assert durable is write, "writes become durable in their order"
        self._medium.append(log, write)
        self._trace.emit(CommitPersisted(self._scheduler.now, self._node_id, write, reported=True))
        self._judge.durable(self._node_id, write)
        then()
