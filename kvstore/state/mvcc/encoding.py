"""Records: key-value pairs in the form in which they are both stored and sent.

A *record* is etcd's `KeyValue` message, encoded as field 2 of an enclosing message. `RangeResponse.kvs`, `Event.kv` and
`PutResponse.prev_kv` all have the field number 2. Protobuf parsers merge concatenated messages, so a response can be
built by concatenating records.

Records are encoded by hand, for three reasons. The value must come last, so that Python and SQL can slice it off
without parsing, but the protobuf library would put the lease last. The state hash needs the same bytes in every
release, which the library does not promise. And the library made applying a put about 9 % slower.

Each field starts with a tag byte, `field number << 3 | wire type` (https://protobuf.dev/programming-guides/encoding/):

    0x12 length           the whole record
      0x0a length bytes   key
      0x10 varint         create_revision
      0x18 varint         mod_revision
      0x20 varint         version
      0x30 varint         lease, omitted if 0
      0x2a length bytes   value, omitted if empty

A *tombstone* records the deletion of a key, and has only `key` and `mod_revision`.
"""

from functools import lru_cache

from kvstore.system.varint import VARINTS, varint


def encode_record(  # noqa: PLR0917 - hot path; keyword arguments are slower
    key: bytes, value: bytes, create_revision: int, revision: int, version: int, lease: int
) -> bytes:
    """Encode a key-value pair, or a tombstone if `version` is 0."""
    if not version:
        encoded = b"".join((b"\x0a", VARINTS[len(key)], key, b"\x18", varint(revision)))
        return b"\x12" + VARINTS[len(encoded)] + encoded
    encoded_revision = varint(revision)
    fields = (
        b"\x0a",
        VARINTS[len(key)],
        key,
        b"\x10",
        encoded_revision if create_revision == revision else varint(create_revision),
        b"\x18",
        encoded_revision,
        b"\x20",
        VARINTS[version],
        _encode_lease(lease) if lease else b"",
        b"\x2a" + VARINTS[len(value)] if value else b"",
    )
    encoded = b"".join(fields)
    return b"".join((b"\x12", VARINTS[len(encoded) + len(value)], encoded, value))


@lru_cache(maxsize=1024)  # cached, because lease ids are long and many keys share the same lease
def _encode_lease(lease: int) -> bytes:
    """Encode the lease field. protobuf encodes a negative int64 as its two's complement."""
    return b"\x30" + varint(lease % (1 << 64))


def encode_tombstones(keys: list[bytes], revision: int) -> list[bytes]:
    """Encode the deletion of keys. As in etcd's events, only the key and the revision are set."""
    suffix = b"\x18" + varint(revision)
    prefixes = {}  # the bytes before the key, which depend only on the key's length
    for length in set(map(len, keys)):
        key_header = b"\x0a" + varint(length)
        prefixes[length] = b"\x12" + varint(len(key_header) + length + len(suffix)) + key_header
    return [prefixes[len(key)] + key + suffix for key in keys]


def encode_txn_response(revision: int, puts: int, *, succeeded: bool) -> bytes:
    """Encode the `TxnResponse` of a branch that consists of `puts` puts without `prev_kv`."""
    # This is encoded by hand for speed. With the protobuf library, applying a transaction took 12 % more CPU time for
    # one put, and 5 % more for ten puts.
    encoded_revision = varint(revision)
    header = b"\x0a%c\x18%b" % (len(encoded_revision) + 1, encoded_revision)  # header { revision }
    put = b"\x1a%c\x12%c%b" % (len(header) + 2, len(header), header)  # responses { response_put { header } }
    return header + (b"\x10\x01" if succeeded else b"") + put * puts


def value_of(record: bytes, value_length: int) -> bytes:
    """Return the value at the end of a record."""
    return record[len(record) - value_length :]


def as_prev_kv(record: bytes) -> bytes:
    """Renumber a record as field 3, which is `Event.prev_kv` and `DeleteRangeResponse.prev_kvs`."""
    return b"\x1a" + record[1:]
