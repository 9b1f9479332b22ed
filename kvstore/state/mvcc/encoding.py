"""Records: key-value pairs in the form in which they are both stored and sent.

A *record* is etcd's `KeyValue` message, encoded as field 2 of an enclosing message. That is the field number of
`RangeResponse.kvs`, `Event.kv` and `PutResponse.prev_kv`, and protobuf parsers merge concatenated messages, so a
response is built by joining records. Records are encoded by hand to put the value last, where Python and SQL can slice
it off without parsing. See https://protobuf.dev/programming-guides/encoding/.
"""

from functools import lru_cache
from typing import Final

# Varints are looked up 14 bits at a time, which is several times faster than a loop.
_FINAL_BYTES: Final = [b"%c" % n if n < 128 else b"%c%c" % (n & 127 | 128, n >> 7) for n in range(1 << 14)]
_CONTINUATION_BYTES: Final = [b"%c%c" % (n & 127 | 128, n >> 7 | 128) for n in range(1 << 14)]


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number < 1 << 14:
        return _FINAL_BYTES[number]
    if number < 1 << 28:
        return _CONTINUATION_BYTES[number & 0x3FFF] + _FINAL_BYTES[number >> 14]
    return _CONTINUATION_BYTES[number & 0x3FFF] + varint(number >> 14)


class _Varints(dict[int, bytes]):
    """`varint` as a lookup, which saves the call for numbers that are usually small."""

    def __missing__(self, number: int) -> bytes:
        return varint(number)


_VARINTS: Final = _Varints(enumerate(_FINAL_BYTES[: 1 << 12]))


def encode_record(  # noqa: PLR0917 - hot path; keyword arguments are slower
    key: bytes, value: bytes, create_revision: int, revision: int, version: int, lease: int
) -> bytes:
    """Encode a key-value pair, or a tombstone if `version` is 0."""
    if not version:
        encoded = b"".join((b"\x0a", _VARINTS[len(key)], key, b"\x18", varint(revision)))
        return b"\x12" + _VARINTS[len(encoded)] + encoded
    encoded_revision = varint(revision)
    # Each field is preceded by its tag byte, `field number << 3 | wire type`. 0x12 is the tag of the whole record.
    fields = (
        b"\x0a",
        _VARINTS[len(key)],
        key,
        b"\x10",
        encoded_revision if create_revision == revision else varint(create_revision),
        b"\x18",
        encoded_revision,
        b"\x20",
        _VARINTS[version],
        _encode_lease(lease) if lease else b"",
        b"\x2a" + _VARINTS[len(value)] if value else b"",
    )
    encoded = b"".join(fields)
    return b"".join((b"\x12", _VARINTS[len(encoded) + len(value)], encoded, value))


@lru_cache(maxsize=1024)  # lease ids are long, and many keys share one
def _encode_lease(lease: int) -> bytes:
    return b"\x30" + varint(lease % (1 << 64))


def encode_tombstones(keys: list[bytes], revision: int) -> list[bytes]:
    """Encode the deletion of keys. As in etcd's events, only the key and the revision are set."""
    suffix = b"\x18" + varint(revision)
    prefixes = {}
    for length in set(map(len, keys)):
        key_header = b"\x0a" + varint(length)
        prefixes[length] = b"\x12" + varint(len(key_header) + length + len(suffix)) + key_header
    return [prefixes[len(key)] + key + suffix for key in keys]


def encode_txn_response(revision: int, puts: int, *, succeeded: bool) -> bytes:
    """Encode the `TxnResponse` of a branch that consists of `puts` puts without `prev_kv`."""
    number = varint(revision)
    header = b"\x0a%c\x18%b" % (len(number) + 1, number)  # header { revision }
    put = b"\x1a%c\x12%c%b" % (len(header) + 2, len(header), header)  # responses { response_put { header } }
    return header + (b"\x10\x01" if succeeded else b"") + put * puts


def value_of(record: bytes, value_length: int) -> bytes:
    """Return the value at the end of a record."""
    return record[len(record) - value_length :]


def as_prev_kv(record: bytes) -> bytes:
    """Renumber a record as field 3, which is `Event.prev_kv` and `DeleteRangeResponse.prev_kvs`."""
    return b"\x1a" + record[1:]
