"""Which record is the newest of each slot, in memory: eight bytes a slot.

It is rebuilt from the verified records at every start. An index in the database would be one more thing on the disk
that a flipped bit can make wrong without a word (a vote that is not found is a vote forgotten), and one more page to
write per commit. Slots come in runs, but a replica that took a snapshot jumps: hence blocks.

What a log holds, in memory: all but the values. It follows from the anchor and the records behind that.

Who appends needs to know where the log ends, who reads, which record is the newest of a slot, and the witness beside
the log is told what it amounts to. A start finds it all out by reading every record (``kvstore.storage.recovery``).
"""

from array import array
from collections.abc import Callable, Iterator
from typing import TypeAlias

from kvstore.paxos.durability import AcceptedValue
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import Slot
from kvstore.storage.errors import MissingRecord
from kvstore.storage.high_water import HighWaterMark
from kvstore.storage.interface import Identity, RecoveredLog
from kvstore.storage.records import LEARN, RECOVERY_DONE, Anchor, Row, decode_value, verify_checksum

__all__ = ["LogIndex", "RowReader", "SlotIndex"]

_BLOCK_SLOTS = 1024
_EMPTY_BLOCK = array("q", [0]) * _BLOCK_SLOTS


class SlotIndex:
    def __init__(self, first_slot: Slot = Slot(0)) -> None:
        self._blocks: dict[int, array[int]] = {}
        self.end = first_slot
        """One past the highest slot that has a record; where the log begins, if there is none behind that."""

    def set(self, slot: int, sequence: int) -> None:
        assert sequence > 0, "sequences begin at 1; 0 means none"
        number, offset = divmod(slot, _BLOCK_SLOTS)
        block = self._blocks.get(number)
        if block is None:
            block = self._blocks[number] = _EMPTY_BLOCK[:]
        assert block[offset] < sequence, f"slot {slot}: record {sequence} is older than {block[offset]}"
        block[offset] = sequence
        if slot >= self.end:
            self.end = Slot(slot + 1)

    def get(self, slot: int) -> int:
        """The sequence of the newest record of ``slot``, 0 where there is none."""
        number, offset = divmod(slot, _BLOCK_SLOTS)
        block = self._blocks.get(number)
        return 0 if block is None else block[offset]

    def truncate(self, first_slot: Slot) -> None:
        """The log begins at ``first_slot`` now."""
        self.end = max(self.end, first_slot)
        first_block, offset = divmod(first_slot, _BLOCK_SLOTS)
        for number in [number for number in self._blocks if number < first_block]:
            del self._blocks[number]
        if first_block in self._blocks:
            self._blocks[first_block][:offset] = _EMPTY_BLOCK[:offset]

    def oldest_sequence(self, *, from_slot: Slot) -> int | None:
        """The lowest sequence among the newest records of the slots from there on; None where there are none."""
        return min((sequence for _, sequence in self.items(from_slot=from_slot)), default=None)

    def items(self, *, from_slot: int) -> Iterator[tuple[Slot, int]]:
        """All (slot, sequence) from there on, in slot order."""
        for number in sorted(n for n in self._blocks if n >= from_slot // _BLOCK_SLOTS):
            first = number * _BLOCK_SLOTS
            for offset, sequence in enumerate(self._blocks[number]):
                if sequence and first + offset >= from_slot:
                    yield Slot(first + offset), sequence


RowReader: TypeAlias = Callable[[int], Row | None]
"""The row of a sequence, as it lies there; None where there is none."""


class LogIndex:
    def __init__(self, anchor: Anchor) -> None:
        """Those of a log without records."""
        self.anchor = anchor
        self.sequence = anchor.sequence
        self.chain = anchor.chain
        self.promised = anchor.promised
        self.slots = SlotIndex(anchor.first_slot)
        self.is_recovering = anchor.is_recovering

    def add(self, row: Row) -> None:
        """The next record: just written, or read and verified."""
        self.sequence, self.chain = row.sequence, row.chain
        if row.slot is not None:
            self.slots.set(row.slot, row.sequence)
        elif row.kind == RECOVERY_DONE:
            self.is_recovering = False
        if row.implies_promise and row[3:5] > self.promised:
            self.promised = row.ballot

    @property
    def records(self) -> int:
        return self.sequence - self.anchor.sequence

    def high_water_mark(self, identity: Identity) -> HighWaterMark:
        """What the witness is told of the log of ``identity``."""
        return HighWaterMark(
            node_id=identity.node_id,
            storage_id=identity.storage_id,
            incarnation=identity.incarnation,
            cluster_id=identity.cluster_id,
            sequence=self.sequence,
            chain=self.chain,
            promised=self.promised,
            highest_accepted=self.slots.end - 1,
            first_slot=self.anchor.first_slot,
        )

    # Reading

    def recover(self, *, from_slot: Slot, read: RowReader) -> RecoveredLog:
        """As ``AcceptorLog.recover``. Raises Lost- or CorruptRecord."""
        accepted = {}
        for slot, sequence in self.slots.items(from_slot=from_slot):
            row, value = _verify_slot_record(read(sequence), sequence, slot)
            accepted[slot] = AcceptedValue(row.ballot, decode_value(value), learned=row.kind == LEARN)
        return RecoveredLog(
            promised=self.promised,
            accepted=accepted,
            first_slot=self.anchor.first_slot,
            log_end=self.slots.end,
            is_recovering=self.is_recovering,
        )

    def read_decided(self, start: Slot, end: Slot, *, bytes_max: int, read: RowReader) -> tuple[DecidedEntry, ...]:
        """As ``AcceptorLog.read_decided``. Raises Lost- or CorruptRecord."""
        entries: list[DecidedEntry] = []
        size = 0
        for slot in map(Slot, range(start, end)):
            sequence = self.slots.get(slot)
            if not sequence:
                break
            row, value = _verify_slot_record(read(sequence), sequence, slot)
            size += len(value)
            if entries and size > bytes_max:
                break
            entries.append(DecidedEntry(slot, row.ballot, decode_value(value)))
        return tuple(entries)

    # Cutting

    def truncation_point(self, *, first_slot: Slot, durable_mark_sequence: int) -> int:
        """The last sequence that can go where the log shall begin at ``first_slot``: a prefix of the append order goes.

        What a slot from there on still needs may keep older records. So does the witness: a loss of power may take it
        back to its mark at the sequence ``witnessed``, and the log must reach back to that.
        """
        assert first_slot >= self.anchor.first_slot, f"the log begins at {self.anchor.first_slot}, not at {first_slot}"
        oldest = self.slots.oldest_sequence(from_slot=first_slot)
        end = self.sequence if oldest is None else oldest - 1
        return max(self.anchor.sequence, min(end, durable_mark_sequence))

    def anchor_at(self, sequence: int, *, chain: bytes, first_slot: Slot) -> Anchor:
        """What takes the place of the records up to ``sequence``, the last of which has the hash ``chain``."""
        return Anchor(
            sequence=sequence,
            chain=chain,
            promised=self.promised,
            first_slot=first_slot,
            is_recovering=self.is_recovering,
        )

    def truncate(self, anchor: Anchor) -> None:
        """The log begins behind ``anchor`` now."""
        self.anchor = anchor
        self.slots.truncate(anchor.first_slot)


def _verify_slot_record(row: Row | None, sequence: int, slot: Slot) -> tuple[Row, bytes]:
    """The record ``sequence``, which is the newest of ``slot``, and its value."""
    if row is None:
        raise MissingRecord(sequence, found=None)
    verify_checksum(row)
    assert row.slot == slot, f"record {sequence} is of slot {row.slot}, the index says {slot}"
    assert row.value is not None, f"record {sequence} of slot {slot} has no value"
    return row, row.value
