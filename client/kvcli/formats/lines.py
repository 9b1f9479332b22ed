"""Reads and writes JSON Lines, the export format that can hold any keys and values.

Each line has one key and its value. Bytes that are not UTF-8 go into a field with the suffix `_base64`:

    {"key": "app/name", "value": "shop"}
    {"key": "app/salt", "value_base64": "/w=="}
"""

import base64
import json
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import IO, Any, Final

from kvcommon.characters import decode
from kvcommon.errors import FormatError, LimitExceeded
from kvcommon.limits import too_deep

from kvcli.common import preview
from kvcli.formats.limits import FILE_BYTES_MAX
from kvcli.formats.parsers import check_json_limits, describe_json_error
from kvcli.output.render import json_line, text_field

_LINE_END: Final = b"}\n"
_ATOMIC_WRITE_BYTES: Final = 4096  # Linux writes this much to a pipe either whole or not at all (PIPE_BUF)


def encode_line(key: bytes, value: bytes) -> bytes:
    """Encode a key and its value as one line of JSON."""
    return json_line(text_field("key", key) | text_field("value", value))


def write_lines(lines: Iterable[bytes], output: IO[bytes]) -> None:
    """Write lines from `encode_line`, so that the output is malformed until it is complete.

    JSON Lines has no end marker, so a reader would accept the first half of an export that failed or was killed. Each
    write except the last therefore stops before a line's closing brace.
    """
    pending = b""
    for line in lines:
        if pending and len(pending) + len(line) > _ATOMIC_WRITE_BYTES:
            output.write(pending.removesuffix(_LINE_END))
            output.flush()
            pending = _LINE_END
        pending += line
    output.write(pending)
    output.flush()


def read_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the lines of a file. A line over the limit is cut one byte past it, so that `parse_lines` refuses it."""
    return iter(partial(file.readline, FILE_BYTES_MAX + 1), b"")


def parse_lines(lines: Iterable[bytes], prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and value of each non-blank line.

    Raises:
        FormatError: If a line is malformed, or its key does not begin with `prefix`.
    """
    for number, line in enumerate(lines, start=1):
        if len(line) > FILE_BYTES_MAX:
            raise LimitExceeded(f"line {number} is longer than the limit of {FILE_BYTES_MAX >> 20} MiB")
        text = decode(line, first_line=number).rstrip()
        if not text:
            continue
        document = None
        try:
            check_json_limits(text)
            document = json.loads(text)
            key = _decode_field(document, "key")
            value = _decode_field(document, "value")
        except RecursionError:
            raise too_deep(number) from None
        except (ValueError, TypeError) as error:
            if isinstance(document, dict) and isinstance(document.get("header"), dict):
                refuse_output_of_get(document, document["header"])
            reason = describe_json_error(error) if isinstance(error, json.JSONDecodeError) else error
            hint = "; if this is not JSON Lines, pass --format" if number == 1 else ""
            if text.startswith('{"key') and document is None and not line.endswith((b"\n", b"}")):
                hint = "; the input ends in the middle of this line, so the export that wrote it may have failed"
            raise FormatError(f"line {number}: {reason}{hint}") from None
        require_under(prefix, key, place=f"line {number}")
        yield key, value


def require_under(prefix: bytes, key: bytes, *, place: str) -> None:
    """Raise `FormatError` unless a full key from a file begins with `prefix`. `place` says where the key stands."""
    if not key:
        raise FormatError(f"{place}: the key is empty")
    if not key.startswith(prefix):
        raise FormatError(
            f"{place}: {preview(key)} is not under {preview(prefix)}; --prefix is not added to the keys in this "
            "format, so each key must already begin with the prefix"
        )


def refuse_output_of_get(names: Collection[str], header_names: Collection[str]) -> None:
    """Raise `FormatError` for a document that `kv-client get -o json` or `etcdctl get -w json` has printed.

    `names` are the document's fields, and `header_names` are the fields of its `header`.
    """
    has_only_its_fields = set(names) <= {"header", "kvs", "more", "count"} and "revision" in header_names
    # If etcdctl finds no key, it leaves out `kvs`. Its output is then recognized by the `cluster_id` in the header.
    if has_only_its_fields and ("kvs" in names or "cluster_id" in header_names):
        raise FormatError(
            "this is the JSON output of a `get` command, which cannot be imported; "
            "save the keys with `kv-client export PREFIX FILE` instead, which also works with etcd"
        )


def _decode_field(document: Any, name: str) -> bytes:
    """Return the bytes in the field `name`, or in its base64 variant, such as `value_base64` for `value`."""
    if not isinstance(document, dict):
        raise TypeError('expected an object such as {"key": "a", "value": "b"}')
    text = document.get(name)
    if isinstance(text, str):
        return text.encode()
    encoded = document.get(f"{name}_base64")
    if isinstance(encoded, str):
        return base64.b64decode(encoded, validate=True)
    raise ValueError(f'missing string field "{name}" or "{name}_base64"')
