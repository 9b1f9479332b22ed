"""The stored format of log records: value encoding, checksums and the hash chain.

Each row has a CRC-32 over its content and sequence number, which detects corrupt and misplaced rows. The CRC guards
against faulty disks, not attackers, and is about four times faster than BLAKE2b on large values.

A checksum cannot detect missing rows, so each row also has a *chain hash*: a hash of the row, keyed with the previous
row's chain hash. If two logs have the same chain hash in some row, they are equal up to that row. The chain hash is
computed from the row's checksum instead of the row's value, so that a large value need not be hashed a second time.

The last chain hash is also kept in the high-water file. Comparing the log with that file reveals whether the log has
lost its last rows, or was replaced by an older copy or by another node's log.
"""

import hashlib
import json
import struct
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple, assert_never

from kvstore.acceptor_log.errors import BrokenChain, CorruptRecord, MissingRecord, UnknownFormat
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptRecord, LearnRecord, PromiseRecord, Record
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, Configuration, NodeId, Noop, Payload, Slot, Value

# Kinds of row. LEARN stores a decided value without voting for it.
PROMISE = 1
ACCEPT = 2
LEARN = 3

CHAIN_HASH_BYTES = 16

_CHECKSUM_INPUT = struct.Struct("<QBqQQq")  # sequence, kind, slot or -1, round, acceptor id, value length or -1
_CHAIN_INPUT = struct.Struct("<QBqQQI")  # sequence, kind, slot or -1, round, acceptor id, checksum

# An encoded value starts with two bytes: the format version, and one of these three kinds of value.
_VERSION = 1
_NOOP = 0
_PAYLOAD = 1
_CONFIGURATION = 2
_NOOP_BYTES = bytes((_VERSION, _NOOP))
_PAYLOAD_HEADER = bytes((_VERSION, _PAYLOAD))
_CONFIGURATION_HEADER = bytes((_VERSION, _CONFIGURATION))


def encode_value(value: Value) -> bytes:
    """Encode `value` for storage: a version byte, a byte for the kind of value, and then the content.

    Equal values always give the same bytes. The encoding is independent of the format that is used between nodes.
    """
    match value:
        case Payload():
            return _PAYLOAD_HEADER + value.data
        case Noop():
            return _NOOP_BYTES
        case Configuration():
            fields = configuration_to_json(ClusterConfiguration.of(value))
            text = json.dumps(fields, sort_keys=True, separators=(",", ":"))
            return _CONFIGURATION_HEADER + text.encode()
        case _:
            assert_never(value)


def decode_value(encoded: bytes) -> Value:
    """Decode a value whose checksum has been verified. Raise `UnknownFormat` for an unsupported version."""
    version = encoded[0]
    kind = encoded[1]
    if version != _VERSION:
        raise UnknownFormat("a value in the acceptor log", found=version, supported=_VERSION)
    if kind == _PAYLOAD:
        return Payload(encoded[2:])
    if kind == _NOOP:
        assert len(encoded) == len(_NOOP_BYTES), f"a no-op has no payload, not {len(encoded) - 2} bytes"
        return Noop()
    assert kind == _CONFIGURATION, f"unknown value kind {kind}"
    return configuration_from_json(json.loads(encoded[2:]))


def configuration_to_json(configuration: ClusterConfiguration) -> dict[str, Any]:
    """Return the stored form of a configuration.

    This form is part of the state hash, which must be equal on all replicas. Any change to the form therefore needs a
    new cluster version. A configuration whose `version` field is lower than that new version must keep the old form.
    """
    return {
        "epoch": configuration.epoch,  # increases with each configuration change
        "voters": configuration.voters,
        "learners": configuration.learners,
        "addresses": {str(member): address for member, address in configuration.addresses.items()},
        "read_lease_ms": 0,  # unused, but removing the field would change the state hash
        # The unique id of each member's log.
        "storage_ids": {str(member): storage_id.hex() for member, storage_id in configuration.storage_ids.items()},
        "promoting": configuration.promoting,  # learners that become voters once they have caught up
        "leaving": configuration.leaving,  # former voters that are being removed
        "removed": configuration.removed,  # former members
        "version": configuration.version,  # the cluster version
        "change_ids": configuration.change_ids,  # request ids of the most recent configuration changes
    }


def configuration_from_json(fields: dict[str, Any]) -> ClusterConfiguration:
    """Read a stored configuration."""
    return ClusterConfiguration(
        epoch=fields["epoch"],
        voters=tuple(AcceptorId(n) for n in fields["voters"]),
        learners=tuple(AcceptorId(n) for n in fields["learners"]),
        addresses={AcceptorId(n): fields["addresses"][str(n)] for n in sorted(map(int, fields["addresses"]))},
        storage_ids={AcceptorId(int(n)): bytes.fromhex(text) for n, text in fields["storage_ids"].items()},
        promoting=tuple(fields["promoting"]),
        leaving=tuple(fields["leaving"]),
        removed=tuple(fields["removed"]),
        version=fields["version"],
        change_ids=tuple(fields["change_ids"]),
    )


class LogRow(NamedTuple):
    """A row of the `records` table, in column order. Only ACCEPT and LEARN rows have a `slot` and a `value`."""

    sequence: int
    kind: int
    slot: int | None
    round: int
    acceptor_id: int
    value: bytes | None
    checksum: int
    chain_hash: bytes

    @property
    def ballot(self) -> Ballot:
        """The row's ballot."""
        return Ballot(self.round, AcceptorId(self.acceptor_id))

    @property
    def implies_promise(self) -> bool:
        """Whether this record implies a promise of its ballot. Promises and votes do, and learned values do not."""
        return self.kind != LEARN


def _record_fields(record: Record) -> tuple[int, int | None, Ballot, bytes | None]:
    """Return the kind, slot, ballot and encoded value of `record`. A promise has neither a slot nor a value."""
    match record:
        # This is the most common record. Its fields are not captured in the pattern, because that is slower.
        case AcceptRecord():
            return ACCEPT, record.slot, record.ballot, encode_value(record.value)
        case PromiseRecord(ballot):
            return PROMISE, None, ballot, None
        case LearnRecord(slot, ballot, value):
            return LEARN, slot, ballot, encode_value(value)
        case _:
            assert_never(record)


def compute_checksum(sequence: int, kind: int, slot: int | None, ballot: Ballot, value: bytes | None) -> int:
    """Return the CRC-32 of a record."""
    length = -1 if value is None else len(value)
    stored_slot = -1 if slot is None else slot
    header = _CHECKSUM_INPUT.pack(sequence, kind, stored_slot, ballot.round, ballot.acceptor_id, length)
    return zlib.crc32(header) if value is None else zlib.crc32(value, zlib.crc32(header))


def verify_checksum(row: LogRow) -> None:
    """Raise `CorruptRecord` on a checksum mismatch, or `UnknownFormat` for an intact record of an unknown kind."""
    try:
        computed = compute_checksum(row.sequence, row.kind, row.slot, row.ballot, row.value)
    except (struct.error, TypeError):  # a flipped bit in SQLite's row header can change the types of the columns
        raise CorruptRecord(row.sequence, stored=row.checksum, computed=None) from None
    if computed != row.checksum:
        raise CorruptRecord(row.sequence, stored=row.checksum, computed=computed)
    if row.kind not in (PROMISE, ACCEPT, LEARN):
        raise UnknownFormat(f"record {row.sequence} of the acceptor log", found=row.kind, supported=LEARN)
    is_slotless = row.kind == PROMISE
    if (row.slot is None) != is_slotless:  # the checksum cannot tell a slot of -1 from none
        raise CorruptRecord(row.sequence, stored=row.checksum, computed=None)
    assert (row.value is None) == is_slotless, f"record {row.sequence}: a value in kind {row.kind}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TruncatedPrefix:
    """A summary of the records that truncation has deleted from the start of a log.

    Attributes:
        sequence: The number of the last deleted record, or 0 if no record has been deleted.
        chain_hash: The hash from which the chain of the remaining records continues.
        promised: The promised ballot at the time of the truncation. It is kept here because the record of that promise
            may be among the deleted records.
        first_slot: The oldest slot that the log still covers.
    """

    sequence: int
    chain_hash: bytes
    promised: Ballot
    first_slot: Slot


def empty_prefix(*, node_id: NodeId, storage_id: bytes) -> TruncatedPrefix:
    """Return the truncated prefix of a new log.

    Its hash covers `storage_id`, the unique id generated for this log, so no two logs share a chain hash.
    """
    chain_hash = hashlib.blake2b(
        storage_id + node_id.to_bytes(8, "little"), digest_size=CHAIN_HASH_BYTES, person=b"kv-acceptor-log"
    )
    return TruncatedPrefix(sequence=0, chain_hash=chain_hash.digest(), promised=ZERO_BALLOT, first_slot=Slot(0))


def build_rows(records: Iterable[Record], *, sequence: int, chain_hash: bytes) -> list[LogRow]:
    """Return the rows that append `records` to a log that ends at `sequence` with `chain_hash`."""
    assert len(chain_hash) == CHAIN_HASH_BYTES, f"a chain hash has {CHAIN_HASH_BYTES} bytes, not {len(chain_hash)}"
    rows = []
    for record in records:
        sequence += 1
        kind, slot, ballot, value = _record_fields(record)
        assert slot is None or slot >= 0, f"slot {slot} is negative"
        checksum = compute_checksum(sequence, kind, slot, ballot, value)
        chain_hash = _next_chain_hash(chain_hash, sequence, kind, slot, ballot, checksum)
        rows.append(LogRow(sequence, kind, slot, ballot.round, ballot.acceptor_id, value, checksum, chain_hash))
    return rows


def verify_row(row: LogRow, *, sequence: int, chain_hash: bytes) -> None:
    """Verify that `row` is intact and directly follows the record with `sequence` and `chain_hash`.

    Raises:
        MissingRecord: If the row's sequence is not the next one.
        CorruptRecord: If its checksum is wrong.
        UnknownFormat: If this release cannot read it.
        BrokenChain: If its hash does not continue `chain_hash`.
    """
    if row.sequence != sequence + 1:
        raise MissingRecord(sequence + 1, found=row.sequence)
    verify_checksum(row)
    computed = _next_chain_hash(chain_hash, row.sequence, row.kind, row.slot, row.ballot, row.checksum)
    if computed != row.chain_hash:
        stored = row.chain_hash.hex() if isinstance(row.chain_hash, bytes) else repr(row.chain_hash)
        raise BrokenChain(row.sequence, stored=stored, computed=computed.hex())


def _next_chain_hash(  # noqa: PLR0917 - positional arguments are faster, and this runs for every record
    previous: bytes, sequence: int, kind: int, slot: int | None, ballot: Ballot, checksum: int
) -> bytes:
    stored_slot = -1 if slot is None else slot
    content = _CHAIN_INPUT.pack(sequence, kind, stored_slot, ballot.round, ballot.acceptor_id, checksum)
    return hashlib.blake2b(content, digest_size=CHAIN_HASH_BYTES, key=previous).digest()
