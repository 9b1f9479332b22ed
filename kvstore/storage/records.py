"""A value as bytes: a version byte, a kind byte, the payload.

Equal values have equal bytes. The format is storage's own: what is on the wire may change without the disk.

One row of the append-only log: what happened, in which order, and a checksum over all of it.

The checksum is CRC-32 (zlib's): over a 30 kB value it takes 7 µs where an 8-byte BLAKE2b takes 32 µs, and it finds
every burst of up to 32 flipped bits and all but one in four billion other damages. It guards against disks, not against
people. It covers the sequence, so that a record read from another's place does not pass either. A CRC says nothing
about what is missing: that is the chain's part (``kvstore.storage.records``).

The chain of hashes through the log: each record's hash is keyed by that of the record before it.

Two logs whose hashes at some sequence are equal are equal up to there. So the sixteen bytes in the high-water file
vouch for the whole log, and a tail that SQLite dropped in silence, a database put back from a copy, or rows exchanged
between nodes all show (L11). The chain begins at an anchor: at first a hash of who the node is, later whatever record
was the last of a prefix that was cut off.

A record's value enters the chain by its checksum, so each byte of it is read once.
"""

import hashlib
import json
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple, assert_never

from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record, RecoveryDoneRecord
from kvstore.paxos.types import ZERO_BALLOT, Ballot, Configuration, NodeId, Noop, Payload, Slot, Value
from kvstore.storage.errors import BrokenChain, CorruptRecord, MissingRecord, UnknownFormat

__all__ = [
    "ACCEPT",
    "CHAIN_BYTES",
    "LEARN",
    "PROMISE",
    "RECOVERY_DONE",
    "Anchor",
    "Row",
    "_record_fields",
    "build_rows",
    "compute_checksum",
    "decode_value",
    "encode_value",
    "initial_anchor",
    "verify_checksum",
    "verify_row",
]

_VERSION = 1
_NOOP, _PAYLOAD, _CONFIGURATION = 0, 1, 2
_NOOP_BYTES = bytes((_VERSION, _NOOP))
_PAYLOAD_HEADER = bytes((_VERSION, _PAYLOAD))
_CONFIGURATION_HEADER = bytes((_VERSION, _CONFIGURATION))


def encode_value(value: Value) -> bytes:
    match value:
        case Payload(data):
            return _PAYLOAD_HEADER + data
        case Noop():
            return _NOOP_BYTES
        case Configuration():
            return _CONFIGURATION_HEADER + _encode_configuration(value)
        case _:
            assert_never(value)


def decode_value(encoded: bytes) -> Value:
    """The inverse. The bytes are trusted: their checksum was compared. Raises UnknownFormat."""
    version, kind = encoded[0], encoded[1]
    if version != _VERSION:
        raise UnknownFormat("a value in the acceptor log", found=version, supported=_VERSION)
    if kind == _PAYLOAD:
        return Payload(encoded[2:])
    if kind == _NOOP:
        assert len(encoded) == len(_NOOP_BYTES), f"a no-op has no payload, not {len(encoded) - 2} bytes"
        return Noop()
    assert kind == _CONFIGURATION, f"a value of version {_VERSION} has no kind {kind}"
    return _decode_configuration(encoded[2:])


def _encode_configuration(configuration: Configuration) -> bytes:
    fields = {
        "epoch": configuration.epoch,
        "voters": configuration.voters,
        "learners": configuration.learners,
        "addresses": {str(node_id): address for node_id, address in configuration.addresses.items()},
        "lease_ms": configuration.lease_ms,
    }
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()


def _decode_configuration(payload: bytes) -> Configuration:
    fields = json.loads(payload)
    return Configuration(
        epoch=fields["epoch"],
        voters=tuple(NodeId(n) for n in fields["voters"]),
        learners=tuple(NodeId(n) for n in fields["learners"]),
        addresses={NodeId(n): fields["addresses"][str(n)] for n in sorted(map(int, fields["addresses"]))},
        lease_ms=fields["lease_ms"],
    )


PROMISE, ACCEPT, LEARN, RECOVERY_DONE = 1, 2, 3, 4
CHAIN_BYTES = 16

_CHECKSUM_INPUT = struct.Struct("<QBqQQq")  # sequence, kind, slot or -1, round, node, length of the value or -1


class Row(NamedTuple):
    """As it lies in the table, the columns in their order. ``slot`` and ``value`` are None where it speaks of all."""

    sequence: int
    kind: int
    slot: int | None
    round: int
    node: int
    value: bytes | None
    checksum: int
    chain: bytes

    @property
    def ballot(self) -> Ballot:
        return Ballot(self.round, NodeId(self.node))

    @property
    def implies_promise(self) -> bool:
        """A promise or an accept binds this acceptor to the ballot; a learned value does not."""
        return self.kind != LEARN


def _record_fields(record: Record) -> tuple[int, int | None, Ballot, bytes | None]:
    """Kind, slot, ballot and encoded value."""
    match record:
        case AcceptRecord(slot, ballot, value):
            return ACCEPT, slot, ballot, encode_value(value)
        case PromiseRecord(ballot):
            return PROMISE, None, ballot, None
        case LearnRecord(slot, ballot, value):
            return LEARN, slot, ballot, encode_value(value)
        case RecoveryDoneRecord(ballot):
            return RECOVERY_DONE, None, ballot, None
        case _:
            assert_never(record)


def compute_checksum(sequence: int, kind: int, slot: int | None, ballot: Ballot, value: bytes | None) -> int:
    """Positional, being called for every record."""
    header = _CHECKSUM_INPUT.pack(
        sequence,
        kind,
        -1 if slot is None else slot,
        ballot[0],
        ballot[1],
        -1 if value is None else len(value),
    )
    return zlib.crc32(header) if value is None else zlib.crc32(value, zlib.crc32(header))


def verify_checksum(row: Row) -> None:
    """Raises CorruptRecord, or UnknownFormat for an intact record of a kind that only a newer program writes."""
    try:
        computed = compute_checksum(row.sequence, row.kind, row.slot, row.ballot, row.value)
    except (struct.error, TypeError):  # a flipped bit in a row's header changes the types of its columns
        raise CorruptRecord(row.sequence, stored=row.checksum, computed=None) from None
    if computed != row.checksum:
        raise CorruptRecord(row.sequence, stored=row.checksum, computed=computed)
    if row.kind not in (PROMISE, ACCEPT, LEARN, RECOVERY_DONE):
        raise UnknownFormat(f"record {row.sequence} of the acceptor log", found=row.kind, supported=RECOVERY_DONE)
    is_slotless = row.kind in (PROMISE, RECOVERY_DONE)
    assert (row.slot is None) == is_slotless, f"record {row.sequence}: slot {row.slot} in kind {row.kind}"
    assert (row.value is None) == is_slotless, f"record {row.sequence}: a value in kind {row.kind}"


_CHAIN_INPUT = struct.Struct("<QBqQQI")  # sequence, kind, slot or -1, round, node, checksum


@dataclass(frozen=True, slots=True, kw_only=True)
class Anchor:
    """What the log's lost prefix amounts to: the records after ``sequence`` continue it. At birth nothing is lost.

    ``is_amnesiac``: nobody knows what it amounted to, and no record before ``sequence`` says that it matters no more.
    """

    sequence: int
    chain: bytes
    promised: Ballot
    first_slot: Slot
    is_recovering: bool = False


def initial_anchor(*, node_id: NodeId, storage_id: bytes, reset_sequence: int | None = None) -> Anchor:
    """The anchor of a log without records; ``amnesiac_from``: after which sequence one begins whose past was lost."""
    chain = hashlib.blake2b(
        storage_id + node_id.to_bytes(8, "little"), digest_size=CHAIN_BYTES, person=b"kv-acceptor-log"
    )
    return Anchor(
        sequence=reset_sequence or 0,
        chain=chain.digest(),
        promised=ZERO_BALLOT,
        first_slot=Slot(0),
        is_recovering=reset_sequence is not None,
    )


def build_rows(records: Iterable[Record], *, sequence: int, chain: bytes) -> list[Row]:
    """The rows that append ``records`` to a log that ends with ``sequence`` and ``chain``."""
    assert len(chain) == CHAIN_BYTES, f"a chain hash has {CHAIN_BYTES} bytes, not {len(chain)}"
    rows = []
    for record in records:
        sequence += 1
        kind, slot, ballot, value = _record_fields(record)
        assert slot is None or slot >= 0, f"slot {slot} is negative"
        checksum = compute_checksum(sequence, kind, slot, ballot, value)
        chain = _chain_hash(chain, sequence, kind, slot, ballot, checksum)
        rows.append(Row(sequence, kind, slot, ballot[0], ballot[1], value, checksum, chain))
    return rows


def verify_row(row: Row, *, sequence: int, chain: bytes) -> None:
    """That ``row`` is intact and follows the record ``sequence``. Raises CorruptRecord, LostRecord or BrokenChain."""
    if row.sequence != sequence + 1:
        raise MissingRecord(sequence + 1, found=row.sequence)
    verify_checksum(row)
    computed = _chain_hash(chain, row.sequence, row.kind, row.slot, row.ballot, row.checksum)
    if computed != row.chain:
        stored = row.chain.hex() if isinstance(row.chain, bytes) else repr(row.chain)
        raise BrokenChain(row.sequence, stored=stored, computed=computed.hex())


def _chain_hash(  # noqa: PLR0917  called for every record
    previous: bytes, sequence: int, kind: int, slot: int | None, ballot: Ballot, checksum: int
) -> bytes:
    content = _CHAIN_INPUT.pack(sequence, kind, -1 if slot is None else slot, ballot[0], ballot[1], checksum)
    return hashlib.blake2b(content, digest_size=CHAIN_BYTES, key=previous).digest()
