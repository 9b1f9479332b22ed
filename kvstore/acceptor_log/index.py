"""The in-memory index of the acceptor log (a node's Paxos promises and votes), for SQLite and in-memory logs alike.

The index is rebuilt from verified records at every start. An index on disk would cost an extra page write per append,
and a flipped bit in it could silently hide a vote.

A record's `sequence` is its number in append order, and its `chain_hash` is a hash of that record and all earlier ones.
A slot can have several records. A `LEARN` record holds a value that a peer reported as decided.
"""

from array import array
from collections.abc import Iterator

from kvstore.acceptor_log.high_water import HighWaterMark
from kvstore.acceptor_log.records import LogRow, TruncatedPrefix
from kvstore.acceptor_log.types import Identity
from kvstore.paxos.types import Slot

_BLOCK_SLOTS = 1024
_EMPTY_BLOCK = array("q", [0]) * _BLOCK_SLOTS


class SlotIndex:
    """Maps each slot to the sequence number of its latest record, using eight bytes per slot.

    Slot numbers are consecutive, except that installing a snapshot skips many. The map is therefore an array split into
    fixed-size blocks, and a block is allocated only when one of its slots has a record.
    """

    def __init__(self, first_slot: Slot = Slot(0)) -> None:
        self._blocks: dict[int, array[int]] = {}
        self.end = first_slot  # one past the highest recorded slot, but never below the log's first slot

    def set(self, slot: int, sequence: int) -> None:
        """Make `sequence` the latest record of `slot`."""
        assert sequence > 0, "sequences begin at 1; 0 means none"
        block_number, offset = divmod(slot, _BLOCK_SLOTS)
        block = self._blocks.get(block_number)
        if block is None:
            block = _EMPTY_BLOCK[:]
            self._blocks[block_number] = block
        assert block[offset] < sequence, f"slot {slot}: record {sequence} is older than {block[offset]}"
        block[offset] = sequence
        if slot >= self.end:
            self.end = Slot(slot + 1)

    def get(self, slot: int) -> int:
        """Return the sequence of the latest record of `slot`, or 0 if it has none."""
        block_number, offset = divmod(slot, _BLOCK_SLOTS)
        block = self._blocks.get(block_number)
        return 0 if block is None else block[offset]

    def truncate(self, first_slot: Slot) -> None:
        """Drop the slots below `first_slot`."""
        self.end = max(self.end, first_slot)
        first_block, offset = divmod(first_slot, _BLOCK_SLOTS)
        dropped = [block_number for block_number in self._blocks if block_number < first_block]
        for block_number in dropped:
            del self._blocks[block_number]
        if first_block in self._blocks:
            self._blocks[first_block][:offset] = _EMPTY_BLOCK[:offset]

    def oldest_sequence(self, *, from_slot: Slot) -> int | None:
        """Return the lowest sequence number among the latest records of the slots ≥ `from_slot`, or None."""
        return min((sequence for _, sequence in self.items(from_slot=from_slot)), default=None)

    def items(self, *, from_slot: int) -> Iterator[tuple[Slot, int]]:
        """Yield (slot, sequence) for each recorded slot ≥ `from_slot`, in slot order."""
        for block_number in sorted(n for n in self._blocks if n >= from_slot // _BLOCK_SLOTS):
            block_start = block_number * _BLOCK_SLOTS
            for offset, sequence in enumerate(self._blocks[block_number]):
                if sequence and block_start + offset >= from_slot:
                    yield Slot(block_start + offset), sequence


class LogIndex:
    """A log's last sequence number and chain hash, its promised ballot, and the latest record of each slot."""

    def __init__(self, truncated_prefix: TruncatedPrefix) -> None:
        self.truncated_prefix = truncated_prefix
        self.sequence = truncated_prefix.sequence
        self.chain_hash = truncated_prefix.chain_hash
        self.promised = truncated_prefix.promised
        self.slots = SlotIndex(truncated_prefix.first_slot)

    def add(self, row: LogRow) -> None:
        """Add the next record, which was just written or verified."""
        self.sequence = row.sequence
        self.chain_hash = row.chain_hash
        if row.slot is not None:
            self.slots.set(row.slot, row.sequence)
        # Promises and votes both imply a promise of their ballot, but `LEARN` records do not. The tuple (round,
        # acceptor id) is the row's ballot.
        if (row.round, row.acceptor_id) > self.promised and row.implies_promise:
            self.promised = row.ballot

    @property
    def records(self) -> int:
        """Number of records in the log."""
        return self.sequence - self.truncated_prefix.sequence

    def high_water_mark(self, identity: Identity) -> HighWaterMark:
        """Return the mark for the current end of the log."""
        return HighWaterMark(
            node_id=identity.node_id,
            storage_id=identity.storage_id,
            incarnation=identity.incarnation,  # the number of times that the node has started
            cluster_id=identity.cluster_id,
            sequence=self.sequence,
            chain_hash=self.chain_hash,
            promised=self.promised,
            highest_slot=self.slots.end - 1,
            first_slot=self.truncated_prefix.first_slot,
        )

    # Truncation

    def last_deletable_sequence(self, *, first_slot: Slot, durable_mark_sequence: int) -> int:
        """Return the sequence number of the last record that can be deleted to truncate the log to `first_slot`.

        Each record's chain hash depends on the record before it, so records can be deleted only from the start of the
        log, in append order. The deletion has two limits:

        - It must stop before the latest record of any slot that is kept.
        - It must not go beyond `durable_mark_sequence`, the record number in the last high-water mark that was synced.
          A restart needs the log's chain hash at that record, to compare it with the hash in the mark.
        """
        assert first_slot >= self.truncated_prefix.first_slot, (
            f"the log begins at {self.truncated_prefix.first_slot}, not at {first_slot}"
        )
        oldest = self.slots.oldest_sequence(from_slot=first_slot)
        end = self.sequence if oldest is None else oldest - 1
        return max(self.truncated_prefix.sequence, min(end, durable_mark_sequence))

    def summarize_records_through(self, sequence: int, *, chain_hash: bytes, first_slot: Slot) -> TruncatedPrefix:
        """Return the summary that replaces the records up to `sequence` when truncation deletes them.

        `chain_hash` is the chain hash of the last of those records.
        """
        return TruncatedPrefix(
            sequence=sequence,
            chain_hash=chain_hash,
            promised=self.promised,
            first_slot=first_slot,
        )

    def truncate(self, truncated_prefix: TruncatedPrefix) -> None:
        """Make the log start after `truncated_prefix`."""
        self.truncated_prefix = truncated_prefix
        self.slots.truncate(truncated_prefix.first_slot)
