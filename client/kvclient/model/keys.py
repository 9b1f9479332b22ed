"""Conversion of keys, values and key ranges to etcd's wire format."""

from collections.abc import Iterable
from typing import NamedTuple

__all__ = ["Text"]

Text = str | bytes

NO_END = b"\0"  # as a range end: no upper bound
_SMALLEST_KEY = b"\0"  # keys cannot be empty


class KeyRange(NamedTuple):
    """An etcd key range. An empty `range_end` selects only `key`; a single zero byte selects all keys from `key` on."""

    key: bytes
    range_end: bytes


def to_bytes(text: Text) -> bytes:
    """Encode a str as UTF-8 and pass bytes through. Surrogate escapes, as in `sys.argv`, become the original bytes.

    Raises:
        TypeError: If `text` is neither a string nor bytes.
    """
    if isinstance(text, bytes):
        return text
    if isinstance(text, str):
        return text.encode("utf-8", "surrogateescape")
    if isinstance(text, bytearray | memoryview):
        return bytes(text)
    raise TypeError(f"keys and values must be str or bytes, not {type(text).__name__}")


def single_key(key: Text) -> KeyRange:
    """Return the range that contains only `key`."""
    return KeyRange(to_bytes(key), b"")


def bounded_range(start: Text, end: Text | None, namespace: bytes = b"") -> KeyRange:
    """Return the range [start, end) within `namespace`. If `end` is None, it extends to the end of the namespace.

    Raises:
        ValueError: If `end` is empty or a single zero byte. Taken literally, such a range contains no keys. But the
            server would read an empty `end` as "only the key `start`", and a zero byte as "no upper bound".
    """
    first_key = (namespace + to_bytes(start)) or _SMALLEST_KEY
    if end is None:
        return KeyRange(first_key, prefix_range(namespace).range_end)
    range_end = to_bytes(end)
    if range_end in (b"", b"\0"):
        raise ValueError(f"invalid range end {range_end!r}; for a range without an upper bound pass None")
    return KeyRange(first_key, namespace + range_end)


def prefix_range(prefix: Text) -> KeyRange:
    """Return the range of keys that start with `prefix`. An empty prefix selects all keys."""
    first_key = to_bytes(prefix)
    stem = first_key.rstrip(b"\xff")  # To get the range end, increment the last byte that is below 0xff.
    end = stem[:-1] + bytes([stem[-1] + 1]) if stem else NO_END
    return KeyRange(first_key or _SMALLEST_KEY, end)


def key_or_prefix(key: Text, *, prefix: bool) -> KeyRange:
    """Return the range of all keys that start with `key` if `prefix` is True, or else the range of just `key`."""
    if prefix not in (True, False):  # otherwise `delete("", prefix="user/")` would delete every key
        raise TypeError(f"prefix must be True or False; pass the prefix as the key: ({prefix!r}, prefix=True)")
    return prefix_range(key) if prefix else single_key(key)


def to_printable(raw: bytes) -> str:
    """Decode bytes for display, escaping control characters and invalid UTF-8."""
    text = raw.decode("utf-8", "backslashreplace")
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def contains(keys: KeyRange, key: bytes) -> bool:
    """Return whether `key` is in `keys`, which must have a `range_end`."""
    return keys.key <= key and (keys.range_end == NO_END or key < keys.range_end)


def parts_within(wanted: KeyRange, ranges: Iterable[KeyRange]) -> list[KeyRange]:
    """Return the parts of `wanted` that `ranges` cover, in key order and without overlaps."""
    parts: list[KeyRange] = []
    for keys in sorted(filter(None, (intersect(wanted, keys) for keys in ranges))):
        if not parts or (parts[-1].range_end != NO_END and parts[-1].range_end < keys.key):
            parts.append(keys)
        else:
            ends = (parts[-1].range_end, keys.range_end)
            parts[-1] = KeyRange(parts[-1].key, NO_END if NO_END in ends else max(ends))
    return parts


def intersect(first: KeyRange, second: KeyRange) -> KeyRange | None:
    """Return the keys that are in both ranges, or None if there are none."""
    start = max(first.key, second.key)
    end = min((keys.range_end for keys in (first, second) if keys.range_end != NO_END), default=NO_END)
    return KeyRange(start, end) if end == NO_END or start < end else None
