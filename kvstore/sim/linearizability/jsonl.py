"""JSON Lines file format for histories.

Bytes are stored as Latin-1 strings, which keeps ASCII keys readable. An entry is the array `[key, value,
create_revision, mod_revision, version]`, with the lease id appended if there is one.

The first line is a header with the store's state before the first operation:

    {"format": "kvstore-history", "version": 1, "revision": 1, "entries": []}

Every other non-empty line is an object describing one operation, in any order. Fields in brackets are optional:

    client         client name
    invoked_at     seconds on the recorder's monotonic clock
    returned_at    likewise; null if the operation never returned
    [session, sequence]   positive integers that identify a retryable write
    op             "put":    key, value, [lease]
                   "range":  key, [range_end], [limit]      a get is a range of one key
                   "delete": key, [range_end]
                   "cas":    key, compare ("value", "version", "create_revision" or "mod_revision"),
                             expected (a string for a value, else a number), value (null: delete)
    outcome        "ok":      revision, [entries], [count], [succeeded]
                   "failed":  [reason]      not applied
                   "unknown": [reason]      may have been applied

A successful delete requires `count` and a successful cas requires `succeeded`. See `Response` for their meaning.
"""

import json
from collections.abc import Iterable
from typing import IO, Any

from kvstore.sim.linearizability.history import Failed, History, Operation, Outcome, Unknown
from kvstore.sim.linearizability.model import Action, CompareAndSwap, Delete, KeyValue, Put, Range, Response

_FORMAT = "kvstore-history"
_VERSION = 1


class HistoryInvalid(Exception):
    """A line of a history file is malformed. `line` counts from 1."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


def write_history(history: History, file: IO[str]) -> None:
    """Write `history` to an open text file."""
    entries = _encode_entries(history.entries)
    header = {"format": _FORMAT, "version": _VERSION, "revision": history.revision, "entries": entries}
    file.write(json.dumps(header) + "\n")
    file.writelines(json.dumps(_encode_operation(operation)) + "\n" for operation in history.operations)


def read_history(file: Iterable[str]) -> History:
    """Parse a history file.

    Returns:
        The history, with its operations in file order.

    Raises:
        HistoryInvalid: If a line is malformed or truncated, or the header is missing.
    """
    history = None
    for number, line in enumerate(file, start=1):
        if not line.strip():
            continue
        try:
            fields = _parse_object(line)
            if history is None:
                history = _decode_header(fields)
            else:
                history.operations.append(_decode_operation(fields))
        except KeyError as error:
            raise HistoryInvalid(number, f"{error} is missing") from error
        except (TypeError, ValueError) as error:
            raise HistoryInvalid(number, str(error)) from error
    if history is None:
        raise HistoryInvalid(1, f"expected a header with format {_FORMAT!r}")
    return history


def _encode_operation(operation: Operation) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "client": operation.client,
        "invoked_at": operation.invoked_at,
        "returned_at": operation.returned_at,
    }
    if operation.session:
        fields |= {"session": operation.session, "sequence": operation.sequence}
    return fields | _encode_action(operation.action) | _encode_outcome(operation.outcome)


def _encode_action(action: Action) -> dict[str, Any]:
    fields: dict[str, Any] = {"key": _text(action.key)}
    match action:
        case Put():
            if action.lease:
                fields["lease"] = action.lease
            return {"op": "put"} | fields | {"value": _text(action.value)}
        case Range():
            if action.limit:
                fields["limit"] = action.limit
            return {"op": "range"} | fields | {"range_end": _text(action.range_end)}
        case Delete():
            return {"op": "delete"} | fields | {"range_end": _text(action.range_end)}
        case CompareAndSwap():
            expected = _text(action.expected) if isinstance(action.expected, bytes) else action.expected
            value = None if action.value is None else _text(action.value)
            return {"op": "cas"} | fields | {"compare": action.compare, "expected": expected, "value": value}


def _encode_outcome(outcome: Outcome) -> dict[str, Any]:
    match outcome:
        case Failed():
            return {"outcome": "failed", "reason": outcome.reason}
        case Unknown():
            return {"outcome": "unknown", "reason": outcome.reason}
        case Response():
            fields: dict[str, Any] = {"outcome": "ok", "revision": outcome.revision}
            if outcome.entries is not None:
                fields["entries"] = _encode_entries(outcome.entries)
            if outcome.count is not None:
                fields["count"] = outcome.count
            if outcome.succeeded is not None:
                fields["succeeded"] = outcome.succeeded
            return fields


def _parse_object(line: str) -> dict[str, Any]:
    try:
        fields = json.loads(line)
    except ValueError as error:
        raise ValueError(f"not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise TypeError("not an object")
    return fields


def _decode_header(fields: dict[str, Any]) -> History:
    if fields.get("format") != _FORMAT:
        raise ValueError(f"expected a header with format {_FORMAT!r}")
    if fields.get("version") != _VERSION:
        raise ValueError(f"unsupported version {fields.get('version')}; expected {_VERSION}")
    return History([], int(fields["revision"]), _decode_entries(fields["entries"]))


def _decode_operation(fields: dict[str, Any]) -> Operation:
    returned_at = fields["returned_at"]
    return Operation(
        client=str(fields["client"]),
        invoked_at=float(fields["invoked_at"]),
        returned_at=None if returned_at is None else float(returned_at),
        action=_decode_action(fields),
        outcome=_decode_outcome(fields),
        session=int(fields.get("session", 0)),
        sequence=int(fields.get("sequence", 0)),
    )


def _decode_action(fields: dict[str, Any]) -> Action:
    key = _bytes(fields["key"])
    match fields["op"]:
        case "put":
            return Put(key, _bytes(fields["value"]), int(fields.get("lease", 0)))
        case "range":
            return Range(key, _bytes(fields.get("range_end", "")), int(fields.get("limit", 0)))
        case "delete":
            return Delete(key, _bytes(fields.get("range_end", "")))
        case "cas":
            compare = fields["compare"]
            if compare not in ("value", "version", "create_revision", "mod_revision"):
                raise ValueError(f"invalid compare {compare!r}")
            expected = _bytes(fields["expected"]) if compare == "value" else int(fields["expected"])
            value = None if fields["value"] is None else _bytes(fields["value"])
            return CompareAndSwap(key, compare, expected, value)
        case other:
            raise ValueError(f"invalid op {other!r}")


def _decode_outcome(fields: dict[str, Any]) -> Outcome:
    match fields["outcome"]:
        case "ok":
            entries, count = fields.get("entries"), fields.get("count")
            return Response(
                revision=int(fields["revision"]),
                entries=None if entries is None else _decode_entries(entries),
                count=None if count is None else int(count),
                succeeded=fields.get("succeeded"),
            )
        case "failed":
            return Failed(str(fields.get("reason", "")))
        case "unknown":
            return Unknown(str(fields.get("reason", "")))
        case other:
            raise ValueError(f"invalid outcome {other!r}")


def _encode_entries(entries: Iterable[KeyValue]) -> list[list[str | int]]:
    return [
        [_text(key), _text(value), create, mod, version, *([lease] if lease else [])]
        for key, value, create, mod, version, lease in entries
    ]


def _decode_entries(entries: list[list[Any]]) -> tuple[KeyValue, ...]:
    return tuple(
        KeyValue(_bytes(key), _bytes(value), int(create), int(mod), int(version), *map(int, lease))
        for key, value, create, mod, version, *lease in entries
    )


def _text(data: bytes) -> str:
    return data.decode("latin-1")


def _bytes(text: str) -> bytes:
    if not isinstance(text, str):
        raise TypeError(f"{text!r} is not a string")
    return text.encode("latin-1")
