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
from kvstore.storage.high_water import Mark
from kvstore.storage.index import Contents
from kvstore.storage.interface import BIRTH_ID_BYTES, Formation, Identity, LogStats, RecoveredLog, agree
from kvstore.storage.meta import Meta
from kvstore.storage.records import Row, genesis, link
from kvstore.storage.recovery import prove_both, prove_identity, prove_whole, without_past

__all__ = ["MemoryAcceptorLog", "MemoryDisk", "MemoryWitness"]


class MemoryWitness:
    """In the place of the high-water file. ``mark`` is None where there is none."""

    def __init__(self) -> None:
        self.mark: Mark | None = None

    @property
    def durable_sequence(self) -> int:
        """Of the oldest mark that a loss of power may leave."""
        assert self.mark is not None, "nothing was written yet"
        return self.mark.sequence

    def settle(self, mark: Mark) -> None:
        """Durable at once, and no older one is left."""
        self.mark = mark

    def write(self, mark: Mark) -> None:
        """Durable soon, as everywhere; here that is now."""
        self.settle(mark)


@dataclass(slots=True)
class MemoryDisk:
    """What is durable; ``records`` are in the order of their sequences. ``full``: it refuses every write."""

    meta: Meta | None = None
    records: dict[int, Row] = field(default_factory=dict)
    witness: MemoryWitness = field(default_factory=MemoryWitness)
    full: bool = False

    def begin_anew(self, node_id: NodeId, *, now_s: int) -> None:
        """An amnesiac log takes the place of one that cannot be vouched for (``kvstore.storage.recovery``)."""
        meta = without_past(self.witness.mark, self.meta, node_id=node_id, now_s=now_s)
        assert meta is not None, f"nothing says that this was node {node_id}"
        self.meta = meta
        self.records = {}
        self.witness.settle(Contents(meta.anchor).mark(meta.identity))


class MemoryAcceptorLog:
    """An ``AcceptorLog``."""

    @classmethod
    def open(cls, disk: MemoryDisk, *, node_id: NodeId, rng: Random) -> "MemoryAcceptorLog":
        """``rng`` makes the birth id. Raises StorageError where this is not provably the whole log of ``node_id``."""
        if disk.meta is None and disk.witness.mark is None:
            birth_id = rng.randbytes(BIRTH_ID_BYTES)
            disk.meta = Meta(
                identity=Identity(node_id=node_id, birth_id=birth_id, incarnation=0),
                anchor=genesis(node_id=node_id, birth_id=birth_id),
                formation=None,
                peer_sequences={},
            )
        meta = prove_both(disk.meta, disk.witness.mark, witness="the witness")
        if meta.identity.node_id != node_id:
            raise WrongNode("a memory disk", stored=meta.identity.node_id, given=node_id)
        mark = disk.witness.mark or Contents(meta.anchor).mark(meta.identity)
        prove_identity(meta.identity, mark)
        contents = prove_whole(disk.records.values(), anchor=meta.anchor, mark=mark)
        identity = replace(meta.identity, incarnation=meta.identity.incarnation + 1)
        disk.meta = replace(meta, identity=identity)
        disk.witness.settle(contents.mark(identity))
        return cls(disk, disk.meta, contents)

    def __init__(self, disk: MemoryDisk, meta: Meta, contents: Contents) -> None:
        """Use ``open``."""
        self._disk = disk
        self._meta = meta
        self._contents = contents
        self._peer_sequences = dict(meta.peer_sequences)
        self._commits = 0
        self._closed = False

    @property
    def identity(self) -> Identity:
        return self._meta.identity

    @property
    def formation(self) -> Formation | None:
        return self._meta.formation

    @property
    def sequence(self) -> int:
        return self._contents.sequence

    def append(self, write: Write) -> None:
        rows = link(write.records, sequence=self._contents.sequence, chain=self._contents.chain)
        assert rows, f"write {write.write_id} has no records"
        self._begin_commit()
        for row in rows:
            self._disk.records[row.sequence] = row
            self._contents.add(row)
        self._end_commit()

    def recover(self, *, from_slot: Slot) -> RecoveredLog:
        return self._contents.recover(from_slot=from_slot, read=self._disk.records.get)

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int) -> tuple[DecidedEntry, ...]:
        return self._contents.read_decided(start, end, bytes_max=bytes_max, read=self._disk.records.get)

    def cut(self, *, first_slot: Slot) -> None:
        before = self._contents.anchor
        end = self._contents.cut_end(first_slot=first_slot, witnessed=self._disk.witness.durable_sequence)
        self._begin_commit()
        chain = self._disk.records[end].chain if end > before.sequence else before.chain
        for sequence in range(before.sequence + 1, end + 1):
            del self._disk.records[sequence]
        self._contents.cut(self._contents.anchor_at(end, chain=chain, first_slot=first_slot))
        self._store(replace(self._meta, anchor=self._contents.anchor))
        self._end_commit()

    def form(
        self,
        *,
        cluster_id: bytes,
        births: Mapping[NodeId, bytes],
        peers: Mapping[NodeId, str],
        alpha: int,
        lease_ms: int = 0,
    ) -> None:
        formation = Formation(
            cluster_id=cluster_id, births=dict(births), peers=dict(peers), alpha=alpha, lease_ms=lease_ms
        )
        if not agree(self._meta.formation, formation, self._meta.identity):
            return
        self._begin_commit()
        identity = replace(self._meta.identity, cluster_id=cluster_id)
        self._store(replace(self._meta, identity=identity, formation=formation))
        self._end_commit()

    def remember_peer(self, node_id: NodeId, *, log_sequence: int) -> None:
        self._peer_sequences[node_id] = max(log_sequence, self.peer_sequence(node_id))

    def peer_sequence(self, node_id: NodeId) -> int:
        return self._peer_sequences.get(node_id, 0)

    def stats(self) -> LogStats:
        size = sum(len(row.value) for row in self._disk.records.values() if row.value is not None)
        return LogStats(commits=self._commits, records=self._contents.records, bytes_on_disk=size)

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
            raise DiskFull("a memory disk", why="it was told to be full")

    def _end_commit(self) -> None:
        self._store_peers()
        self._disk.witness.write(self._contents.mark(self._meta.identity))
        self._commits += 1

    def _store(self, meta: Meta) -> None:
        self._meta = self._disk.meta = meta

    def _store_peers(self) -> None:
        if self._peer_sequences != self._meta.peer_sequences:
            self._store(replace(self._meta, peer_sequences=dict(self._peer_sequences)))
