"""Reads the output of `consul kv export`, which is a JSON list of full keys with their values in base64.

[{"key": "app/name", "flags": 0, "value": "c2hvcA=="}]
"""

import base64
from typing import TypeGuard

from kvcommon.errors import FormatError

from kvcli.common import preview
from kvcli.formats.lines import require_under
from kvcli.formats.tree import NULL, Array, Node, Table, to_text


def is_consul_export(root: Node) -> TypeGuard[Array]:
    """Return whether `root` is a list whose items all have Consul's fields."""
    fields = {"key", "flags", "value"}
    return isinstance(root, Array) and all(
        isinstance(item.value, Table) and fields <= item.value.entries.keys() for item in root.written
    )


def read_consul_export(root: Array, prefix: bytes) -> dict[bytes, bytes]:
    """Return the keys and their values. The flags are dropped, because a key has no place for them.

    Raises:
        FormatError: If a value is not base64, or a key is repeated or does not begin with `prefix`.
    """
    values: dict[bytes, bytes] = {}
    for number, item in enumerate(root.written, start=1):
        assert isinstance(item.value, Table)
        encoded = item.value.entries["value"].value
        try:
            key = to_text(item.value.entries["key"].value).encode()
            value = b"" if encoded is NULL else base64.b64decode(to_text(encoded), validate=True)
        except ValueError:
            raise FormatError(f"item {number}: in Consul's format, the key is text and the value is base64") from None
        if key.endswith(b"/") and not value:
            continue  # Consul's web interface creates such a key for each folder, but here a folder needs none
        require_under(prefix, key, place=f"item {number}")
        if key in values:
            raise FormatError(f"item {number}: {preview(key)} is repeated")
        values[key] = value
    return values
