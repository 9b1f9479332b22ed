"""What the acceptor log says, record by record, with its commands in readable form.

A damaged log is told as well, as far as it can be read: whoever looks into one wants to know what is left. A record is
proved by itself and against the one before it, unless that one is damaged: then it brings no other into disrepute.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message

from kvstore.paxos.types import Configuration, Noop, Payload, Value
from kvstore.state.apply import decode_batch
from kvstore.storage.errors import MissingRecord, StorageError
from kvstore.storage.records import (
    ACCEPT,
    LEARN,
    PROMISE,
    RECOVERY_DONE,
    Row,
    decode_value,
    verify_checksum,
    verify_row,
)
from kvstore.storage.recovery import try_read_meta
from kvstore.storage.schema import SQLITE_READ_ERRORS, format_sqlite_error

__all__ = ["dump"]

_KINDS: Final = {PROMISE: "promise", ACCEPT: "accept", LEARN: "learn", RECOVERY_DONE: "healed"}
_SELECT: Final = "SELECT sequence, kind, slot, round, node, value, checksum, chain FROM records WHERE sequence"
_NEXT: Final = f"{_SELECT} > ? ORDER BY sequence LIMIT 1"
_PREVIOUS: Final = f"{_SELECT} < ? ORDER BY sequence DESC LIMIT 1"
_SEQUENCE_MAX: Final = (1 << 63) - 1


def dump(log: Path, *, from_slot: int | None, to_slot: int | None) -> Iterator[dict[str, Any]]:
    """The records in the order in which they were written; with a bound, those of the slots [from_slot, to_slot).

    What is wrong comes in any case, as ``damage``: with the record that has it, or alone where there is none.
    """
    meta = try_read_meta(log)
    previous = None if meta is None else (meta.anchor.sequence, meta.anchor.chain)
    for row in _read_rows(log):
        if isinstance(row, str):
            yield {"damage": row}
            previous = None
            continue
        if previous is not None and row.sequence != previous[0] + 1:
            yield {"damage": _summarize(MissingRecord(previous[0] + 1, found=row.sequence))}
            previous = None
        try:
            if previous is None:
                verify_checksum(row)
            else:
                verify_row(row, sequence=previous[0], chain=previous[1])
        except StorageError as error:
            yield _format_header(row) | _format_corrupt_value(row) | {"damage": _summarize(error)}
            previous = None
            continue
        previous = row.sequence, row.chain
        if row.slot is None or row.value is None:
            if from_slot is None and to_slot is None:
                yield _format_header(row)
        elif (from_slot is None or row.slot >= from_slot) and (to_slot is None or row.slot < to_slot):
            yield _format_header(row) | {"slot": row.slot} | _format_value(decode_value(row.value))


def _read_rows(log: Path) -> Iterator[Row | str]:
    """All that SQLite finds. Where it gives up, why, and then what can be reached from the other end.

    One by one: Python's module is a row ahead of what it returns, and loses that with the next.
    """
    last = -1
    with closing(sqlite3.connect(log)) as connection:
        while True:
            try:
                columns = connection.execute(_NEXT, (last,)).fetchone()
                if columns is not None and columns[0] <= last:
                    raise sqlite3.DatabaseError(f"record {columns[0]} comes next")
            except SQLITE_READ_ERRORS as error:
                what = f"what follows record {last}" if last >= 0 else "the beginning"
                yield f"{what} of the acceptor log cannot be read: {format_sqlite_error(error)}"
                columns = _find_row_after_corruption(connection, last)
            if columns is None:
                return
            yield (row := Row._make(columns))
            last = row.sequence


def _find_row_after_corruption(connection: sqlite3.Connection, last: int) -> tuple[Any, ...] | None:
    """The first row behind a damage that follows the record ``last``."""
    first, sequence = None, _SEQUENCE_MAX
    with suppress(*SQLITE_READ_ERRORS):
        while (row := connection.execute(_PREVIOUS, (sequence,)).fetchone()) and last < row[0] < sequence:
            first, sequence = row, row[0]
    return first


def _summarize(error: StorageError) -> str:
    """What is wrong, without what follows for the node."""
    return str(error).partition("; ")[0]


def _format_header(row: Row) -> dict[str, Any]:
    return {"sequence": row.sequence, "kind": _KINDS.get(row.kind, str(row.kind)), "ballot": str(row.ballot)}


def _format_corrupt_value(row: Row) -> dict[str, Any]:
    """Of a damaged record: its words, if it still has any, or else its bytes."""
    if row.value is None:
        return {}
    slot = {} if row.slot is None else {"slot": _to_json(row.slot)}
    try:
        return slot | _format_value(decode_value(row.value))
    except Exception:  # the decoders trust what they are given: it may be any
        return slot | {"value": _to_json(row.value)}


def _format_value(value: Value) -> dict[str, Any]:
    match value:
        case Payload(data):
            return {"commands": [_readable(entry) for entry in decode_batch(data).entries]}
        case Configuration():
            return {"configuration": {"epoch": value.epoch, "voters": value.voters, "learners": value.learners}}
        case Noop():
            return {"noop": True}


def _readable(message: Message) -> dict[str, Any]:
    """Its fields by name; bytes as text where they are printable, else in hex."""
    return {field.name: _to_json(content) for field, content in message.ListFields()}


def _to_json(content: Any) -> Any:
    if isinstance(content, Message):
        return _readable(content)
    if isinstance(content, bytes):
        text = content.decode("utf-8", errors="replace")
        return text if text.isprintable() and "\ufffd" not in text else f"0x{content.hex()}"
    if isinstance(content, int | str | float):
        return content
    return [_to_json(one) for one in content]
