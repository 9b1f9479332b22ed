"""Reads and writes JSON Lines, the export format that can hold any keys and values.

Each line has one key and its value. Bytes that are not UTF-8 go into a field with the suffix `_base64`:

    {"key": "app/name", "value": "shop"}
    {"key": "app/salt", "value_base64": "/w=="}
"""

import base64
import json
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

from kvclient.cli.common import preview
from kvclient.cli.formats.tree import FormatError
from kvclient.cli.output.render import json_line, text_field

# Ends the output of a failed export, so that an import rejects that output.
INCOMPLETE_LINE: Final = b'{"error": "the export failed here, so it is incomplete"}\n'


def encode_line(key: bytes, value: bytes) -> bytes:
    """Encode a key and its value as one line of JSON."""
    return json_line(text_field("key", key) | text_field("value", value))


def parse_lines(lines: Iterable[bytes], prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key and value of each non-blank line.

    Raises:
        FormatError: If a line is malformed, or its key does not begin with `prefix`.
    """
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        document = None
        try:
            document = json.loads(line.rstrip())
            key = _decode_field(document, "key")
            value = _decode_field(document, "value")
        except (ValueError, TypeError, RecursionError) as error:
            if isinstance(document, dict) and isinstance(document.get("header"), dict):
                refuse_output_of_get(document, document["header"])
            reason = describe_json_error(error) if isinstance(error, json.JSONDecodeError) else error
            hint = "; if this is not JSON Lines, pass --format" if number == 1 else ""
            raise FormatError(f"line {number}: {reason}{hint}") from None
        if not key:
            raise FormatError(f"line {number}: the key is empty")
        if not key.startswith(prefix):
            raise FormatError(
                f"line {number}: {preview(key)} is not under {preview(prefix)}; --prefix is not added to the keys in "
                "JSON Lines, so each key must already begin with the prefix"
            )
        yield key, value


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
    """Return the bytes in the field `name`, or in its base64 variant, such as `value_base64` for `value`.

    Raise ValueError if both fields are missing. A failed export ends with a line that has only an `error` field
    (`INCOMPLETE_LINE`). For such a line, the ValueError has that field's text.
    """
    if not isinstance(document, dict):
        raise TypeError('expected an object such as {"key": "a", "value": "b"}')
    text = document.get(name)
    if isinstance(text, str):
        return text.encode()
    encoded = document.get(f"{name}_base64")
    if isinstance(encoded, str):
        return base64.b64decode(encoded, validate=True)
    raise ValueError(document.get("error") or f'missing string field "{name}" or "{name}_base64"')


def describe_json_error(error: json.JSONDecodeError) -> str:
    """Say what is wrong, and in which column."""
    # Some of `json`'s messages already end with "at", such as "Unterminated string starting at".
    return f"{error.msg.removesuffix(' at')} at column {error.colno}"
