"""Decodes the acceptor log into JSON-compatible records, for `kv-admin dump-log`.

A corrupt log is dumped as far as it is readable. Each record is verified against its own checksum, and against the
*chain hash* of the preceding record, which is a running hash of all records up to that point. The second check is
skipped for the record after a corrupt record, so that each error is reported only once.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from kvstore.acceptor_log.errors import CorruptLog, MissingRecord, StorageError
from kvstore.acceptor_log.opening import try_read_meta
from kvstore.acceptor_log.records import (
    ACCEPT,
    LEARN,
    PROMISE,
    LogRow,
    TruncatedPrefix,
    decode_value,
    verify_checksum,
    verify_row,
)
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS, format_sqlite_error
from kvstore.paxos.types import Configuration, Noop, Payload, Value
from kvstore.state.apply import decode_batch

_KINDS: Final = {PROMISE: "promise", ACCEPT: "accept", LEARN: "learn"}
_SELECT: Final = "SELECT * FROM records WHERE sequence"
_NEXT: Final = f"{_SELECT} > ? ORDER BY sequence LIMIT 1"
_PREVIOUS: Final = f"{_SELECT} < ? ORDER BY sequence DESC LIMIT 1"
_SEQUENCE_MAX: Final = (1 << 63) - 1


def dump_records(log: Path, *, from_slot: int | None, to_slot: int | None) -> Iterator[dict[str, Any]]:
    """Yield the log's records in write order, optionally only the records for the slots in [from_slot, to_slot).

    A corrupt record is yielded even if it is outside these bounds, and has a `corruption` field that describes the
    error. For a missing or unreadable record, a dictionary with only that field is yielded.
    """
    meta = try_read_meta(log)
    # The preceding record, against which the next row is verified, or None if that record is corrupt or unknown. The
    # first row's predecessor may have been deleted by truncation, so `TruncatedPrefix` supplies its sequence number and
    # chain hash.
    previous: LogRow | TruncatedPrefix | None = None if meta is None else meta.truncated_prefix
    for row in _read_rows(log):
        if isinstance(row, str):
            yield {"corruption": row}
            previous = None
            continue
        if previous is not None and row.sequence != previous.sequence + 1:
            yield {"corruption": MissingRecord(previous.sequence + 1, found=row.sequence).problem}
            previous = None
        try:
            if previous is None:
                verify_checksum(row)
            else:
                verify_row(row, sequence=previous.sequence, chain_hash=previous.chain_hash)
        except StorageError as error:
            problem = error.problem if isinstance(error, CorruptLog) else str(error)
            yield _format_header(row) | _format_corrupt_value(row) | {"corruption": problem}
            previous = None
            continue
        previous = row
        yield from _format_if_selected(row, from_slot=from_slot, to_slot=to_slot)


def _format_if_selected(row: LogRow, *, from_slot: int | None, to_slot: int | None) -> Iterator[dict[str, Any]]:
    """Yield the formatted record if its slot is within the bounds, and otherwise nothing."""
    if row.slot is None or row.value is None:  # a promise has no slot, so it is shown only if no bounds are given
        if from_slot is None and to_slot is None:
            yield _format_header(row)
        return
    is_too_early = from_slot is not None and row.slot < from_slot
    is_too_late = to_slot is not None and row.slot >= to_slot
    if not (is_too_early or is_too_late):
        yield _format_header(row) | {"slot": row.slot} | _format_value(decode_value(row.value))


def _read_rows(log: Path) -> Iterator[LogRow | str]:
    """Yield all readable rows, and an error message for each unreadable range.

    Each row is fetched by a separate query. With a single query, `sqlite3` would read one row ahead, and an error in
    that row would also lose the good row before it.
    """
    last_sequence = -1  # no row has been read yet
    with closing(sqlite3.connect(log)) as connection:
        while True:
            try:
                row = _fetch_row(connection, _NEXT, last_sequence)
                if row is not None and row.sequence <= last_sequence:
                    raise sqlite3.DatabaseError(f"record {row.sequence} is out of order")
            except SQLITE_READ_ERRORS as error:
                position = f"after record {last_sequence}" if last_sequence >= 0 else "at its start"
                yield f"the acceptor log is unreadable {position}: {format_sqlite_error(error)}"
                row = _find_row_after_corruption(connection, last_sequence)
            if row is None:
                return
            yield row
            last_sequence = row.sequence


def _find_row_after_corruption(connection: sqlite3.Connection, last: int) -> LogRow | None:
    """Return the first readable row after a corrupt range, or None. `last` is the sequence number before that range.

    The scan runs backwards from the end of the log, until it reaches an unreadable row or `last`.
    """
    earliest_row = None
    sequence = _SEQUENCE_MAX
    with suppress(*SQLITE_READ_ERRORS):
        while row := _fetch_row(connection, _PREVIOUS, sequence):
            if not last < row.sequence < sequence:
                break
            earliest_row = row
            sequence = row.sequence
    return earliest_row


def _fetch_row(connection: sqlite3.Connection, query: str, sequence: int) -> LogRow | None:
    columns = connection.execute(query, (sequence,)).fetchone()
    if columns is None:
        return None
    if len(columns) != len(LogRow._fields):  # SQLite accepts a damaged table definition as long as it still parses.
        raise sqlite3.DatabaseError(f"its table has {len(columns)} columns instead of {len(LogRow._fields)}")
    return LogRow._make(columns)


def _format_header(row: LogRow) -> dict[str, Any]:
    # The columns of a corrupt row can have any type.
    ballot = str(row.ballot) if isinstance(row.acceptor_id, int) else f"{row.round}.{_to_json(row.acceptor_id)}"
    return {"sequence": row.sequence, "kind": _KINDS.get(row.kind, str(row.kind)), "ballot": ballot}


def _format_corrupt_value(row: LogRow) -> dict[str, Any]:
    """Format a corrupt record's slot and value. The value is shown as raw data if it cannot be decoded."""
    if row.value is None:
        return {}
    slot = {} if row.slot is None else {"slot": _to_json(row.slot)}
    try:
        return slot | _format_value(decode_value(row.value))
    except Exception:  # the decoders assume valid input, so corrupt input can raise anything
        return slot | {"value": _to_json(row.value)}


def _format_value(value: Value) -> dict[str, Any]:
    match value:
        case Payload(data):
            return _format_payload(data)
        case Configuration():
            return {"configuration": {"epoch": value.epoch, "voters": value.voters, "learners": value.learners}}
        case Noop():
            return {"noop": True}


def _format_payload(data: bytes) -> dict[str, Any]:
    """Decode a batch of the server's commands. Show any other payload, such as that of another application, as is."""
    with suppress(DecodeError):
        batch = decode_batch(data)
        # Protobuf may parse unrelated bytes as unknown fields, so look for a field that a real batch has.
        if batch.origin.batch_number or any(entry.WhichOneof("command") for entry in batch.entries):
            return {"commands": [_to_json(entry) for entry in batch.entries]}
    return {"value": _to_json(data)}


def _to_json(content: Any) -> Any:
    """Convert a protobuf value to JSON data. Passwords are redacted, and unprintable bytes become hexadecimal."""
    if isinstance(content, Message):
        fields = {}
        for field, value in content.ListFields():
            is_password = "password" in field.name.lower() and isinstance(value, str)
            fields[field.name] = "redacted" if is_password else _to_json(value)
        return fields
    if isinstance(content, bytes):
        text = content.decode("utf-8", errors="replace")
        is_text = text.isprintable() and "\ufffd" not in text
        return text if is_text else f"0x{content.hex()}"
    if isinstance(content, int | str | float | None):
        return content
    return [_to_json(item) for item in content]
