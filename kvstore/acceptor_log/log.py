"""The base class of the acceptor log. Its subclasses `SqliteAcceptorLog` and `MemoryAcceptorLog` store the records.

The log stores promises, votes and learned values in append order. Each record has a *sequence* number, which is
distinct from its slot: a slot can have several records, and a promise has no slot. A *learned* value is one that a peer
reported as decided, so storing it is not a vote.

A *commit* is one atomic write to the operating system's cache, which survives a crash of the process. A *sync* makes
all earlier commits survive a power loss. By default, a method that changes the log commits and then syncs. With
`sync=False` it only commits, and the caller must then run `sync`, on a thread of its choice, followed by `on_synced`.
"""

from abc import ABC, abstractmethod
from dataclasses import replace

from kvstore.acceptor_log.errors import MissingRecord, WrongCluster
from kvstore.acceptor_log.index import LogIndex
from kvstore.acceptor_log.meta import LogMetadata
from kvstore.acceptor_log.records import LEARN, LogRow, build_rows, decode_value, verify_checksum
from kvstore.acceptor_log.types import ClusterInfo, Identity, LogStats, RecoveredLog, ReplacedLog
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptedValue, LogWrite
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import (
    AcceptorId,
    Slot,
    make_acceptor_id,
)


class AcceptorLog(ABC):
    """One node's open, verified acceptor log."""

    def __init__(self, meta: LogMetadata, index: LogIndex) -> None:
        self._meta = meta  # the metadata of the last commit
        self._index = index
        self._peer_log_sequences = dict(meta.peer_log_sequences)  # may be newer than the copy in `_meta`
        self._commits = 0
        # All existing records are durable, because opening the log syncs any commits that an earlier process left
        # unsynced.
        self._synced_sequence = index.sequence
        self._closed = False

    @property
    def identity(self) -> Identity:
        """The ids of the node, data directory and cluster that this log belongs to."""
        return self._meta.identity

    @property
    def cluster_info(self) -> ClusterInfo | None:
        """The node's cluster, or None until it has bootstrapped or joined one."""
        return self._meta.cluster_info

    @property
    def acceptor_id(self) -> AcceptorId:
        """The id under which the node votes. It is final once `cluster_info` is stored."""
        generation = self.cluster_info.generation if self.cluster_info else 0
        return make_acceptor_id(self.identity.node_id, generation)

    @property
    def replaced_log(self) -> ReplacedLog | None:
        """If this log replaces a corrupt log, the ids and addresses that were saved from the corrupt log.

        Otherwise this is None. It also becomes None once `cluster_info` is stored.
        """
        return None if self.cluster_info else self._meta.replaced_log

    @property
    def sequence(self) -> int:
        """Sequence number of the last durable record; 0 in a new log."""
        return self._synced_sequence

    @property
    def slot_range(self) -> tuple[Slot, Slot]:
        """The start of the log, and one past its highest recorded slot."""
        return self._index.truncated_prefix.first_slot, self._index.slots.end

    def append(self, write: LogWrite, *, sync: bool = True) -> None:
        """Append the records atomically.

        Raises:
            DiskFull: Nothing was written, and the log remains usable.
            LogWriteFailed: The outcome is unknown, and the process must exit.
        """
        rows = build_rows(write.records, sequence=self._index.sequence, chain_hash=self._index.chain_hash)
        assert rows, f"write {write.write_id} has no records"
        self._commit_rows(rows)
        for row in rows:
            self._index.add(row)
        if sync:
            self._sync_and_wait()

    @abstractmethod
    def sync(self) -> None:
        """Make all commits durable, or raise `LogWriteFailed`. Any thread may call this.

        From the start of the sync until `on_synced` has been called, no records may be written or read.
        """

    def on_synced(self) -> None:
        """Advance `sequence` and the high-water mark. Call this after `sync`. May raise `LogWriteFailed`."""
        self._synced_sequence = self._index.sequence
        self._write_high_water_mark()

    def _sync_and_wait(self) -> None:
        self.sync()
        self.on_synced()

    def recover(self, *, from_slot: Slot) -> RecoveredLog:
        """Return the acceptor state, with the values of the slots ≥ `from_slot`."""
        accepted = {}
        for slot, sequence in self._index.slots.items(from_slot=from_slot):
            row, value = self._read_verified(sequence, slot)
            accepted[slot] = AcceptedValue(row.ballot, decode_value(value), learned=row.kind == LEARN)
        return RecoveredLog(
            promised=self._index.promised,
            accepted=accepted,
            first_slot=self._index.truncated_prefix.first_slot,
            log_end=self._index.slots.end,
        )

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int) -> tuple[DecidedEntry, ...]:
        """Return the latest record of each slot in [start, end), which the caller must know to be decided.

        Reading stops at a slot without a record, or before the values would exceed `bytes_max`. The first entry is
        returned regardless of its size.
        """
        entries: list[DecidedEntry] = []
        size = 0
        for slot in map(Slot, range(start, end)):
            sequence = self._index.slots.get(slot)
            if not sequence:
                break
            row, value = self._read_verified(sequence, slot)
            size += len(value)
            if entries and size > bytes_max:
                break
            entries.append(DecidedEntry(slot, row.ballot, decode_value(value)))
        return tuple(entries)

    def truncate(self, *, first_slot: Slot, sync: bool = True) -> None:
        """Discard the slots below `first_slot`, keeping the promised ballot. This raises the same errors as `append`.

        The state machine must already contain those slots durably, since they cannot be replayed afterwards.
        """
        self._commit_truncation(first_slot)
        if sync:
            self._sync_and_wait()

    def store_cluster_info(self, cluster_info: ClusterInfo) -> None:
        """Durably store the details of the cluster that the node has formed or joined.

        Storing the same details again has no effect.

        Raises:
            WrongCluster: If different details are already stored, or the cluster knows this node by another storage id.
        """
        assert cluster_info.reconfig_delay_slots > 0, "reconfig_delay_slots must be positive"
        assert cluster_info.cluster_id, "the cluster id is empty"
        stored = self.cluster_info
        if stored is None:
            _check_storage_id(cluster_info, self.identity)
            identity = replace(self.identity, cluster_id=cluster_info.cluster_id)
            self._commit_cluster_info(replace(self._meta, identity=identity, cluster_info=cluster_info))
            self._sync_and_wait()
        elif stored.cluster_id != cluster_info.cluster_id:
            raise WrongCluster("cluster id", stored=stored.cluster_id.hex(), given=cluster_info.cluster_id.hex())
        elif stored != cluster_info:
            raise WrongCluster("bootstrap configuration", stored=str(stored), given=str(cluster_info))

    def store_configuration(self, configuration: ClusterConfiguration, *, sync: bool = True) -> None:
        """Store a decided configuration if it is newer than the configuration in `cluster_info`.

        This raises the same errors as `append`.
        """
        assert self.cluster_info is not None, "the node has not joined a cluster"
        if configuration.epoch > self.cluster_info.configuration.epoch:
            cluster_info = replace(self.cluster_info, latest_configuration=configuration)
            self._commit_cluster_info(replace(self._meta, cluster_info=cluster_info))
            if sync:
                self._sync_and_wait()

    def record_peer_log_sequence(self, peer: AcceptorId, *, log_sequence: int) -> None:
        """Remember the sequence number of a peer's last durable record. A later commit or `close` stores the number."""
        if log_sequence > self.peer_log_sequence(peer):
            self._peer_log_sequences[peer] = log_sequence

    def peer_log_sequence(self, peer: AcceptorId) -> int:
        """Return the highest sequence number that `peer` has reported for its own log, or 0.

        A peer that later reports a lower number has lost data.
        """
        return self._peer_log_sequences.get(peer, 0)

    @abstractmethod
    def stats(self) -> LogStats:
        """Return size and commit counters."""

    @abstractmethod
    def close(self) -> None:
        """Close the log. Idempotent."""

    def _read_verified(self, sequence: int, slot: Slot) -> tuple[LogRow, bytes]:
        """Return the record numbered `sequence` and its encoded value. May raise `CorruptLog`.

        `slot` is the slot to which the record belongs.
        """
        row = self._read(sequence)
        if row is None:
            raise MissingRecord(sequence, found=None)
        verify_checksum(row)
        assert row.slot == slot, f"record {sequence} has slot {row.slot} but is indexed under slot {slot}"
        assert row.value is not None, f"record {sequence} of slot {slot} has no value"
        return row, row.value

    @abstractmethod
    def _read(self, sequence: int) -> LogRow | None:
        """Return a record without verifying it, or None if it is missing."""

    @abstractmethod
    def _commit_rows(self, rows: list[LogRow]) -> None:
        """Store the next records."""

    @abstractmethod
    def _commit_truncation(self, first_slot: Slot) -> None:
        """Delete records from the start of the log, stopping before any record that a slot ≥ `first_slot` needs.

        Also store the `TruncatedPrefix` that summarizes the deleted records, and update the index.
        """

    @abstractmethod
    def _commit_cluster_info(self, meta: LogMetadata) -> None:
        """Store `meta` as the metadata. It differs from the old metadata only in the cluster's id and info."""

    @abstractmethod
    def _write_high_water_mark(self) -> None:
        """Record where the log ends, so that the next start can detect lost records.

        Call this only after a sync. A power loss may remove unsynced records. If the mark included those records, the
        next start would find them missing and report the log as corrupt.
        """

    @property
    def _has_unstored_peer_sequences(self) -> bool:
        return self._peer_log_sequences != self._meta.peer_log_sequences


def _check_storage_id(cluster_info: ClusterInfo, identity: Identity) -> None:
    """Raise `WrongCluster` unless the storage id that the cluster lists for this node is the one in `identity`."""
    acceptor_id = make_acceptor_id(identity.node_id, cluster_info.generation)
    storage_id = cluster_info.configuration.storage_ids.get(acceptor_id)
    if storage_id != identity.storage_id:
        raise WrongCluster(
            f"storage id of node {identity.node_id}",
            stored=identity.storage_id.hex(),
            given=storage_id.hex() if storage_id is not None else "missing",
        )
