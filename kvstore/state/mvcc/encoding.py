"""Records: key-value pairs in the form in which they are both stored and sent.

A *record* is etcd's `KeyValue` message, encoded as field 2 of an enclosing message. That is the field number of
`RangeResponse.kvs`, `Event.kv` and `PutResponse.prev_kv`, and protobuf parsers merge concatenated messages, so a
response is built by joining records. Records are encoded by hand to put the value last, where Python and SQL can slice
it off without parsing. protobuf would put the lease last, and does not promise the same bytes in every release, which
the state hash needs. It also made applying a put about 9 % slower.
See https://protobuf.dev/programming-guides/encoding/.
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
    # Each field is preceded by its tag byte, `field number << 3 | wire type`. 0x12 is the tag of the whole record.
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
    # With protobuf, applying a transaction took 12 % more CPU time for one put, and 5 % more for ten.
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
