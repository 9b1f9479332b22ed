"""Generators of hostile input for the fuzz tests."""

from contextlib import suppress
from random import Random

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

# 4097 is just above several of the server's limits, such as the number of requests in flight.
NUMBERS = (0, 1, 2, 3, 4, 5, 4097, -1, 2**31 - 1, -(2**63), 2**63 - 2, 2**63 - 1, 2**63, 2**64 - 2, 2**64 - 1)
KEYS = (b"a", b"a", b"b", b"c", b"\0", b"\xff", b"")  # b"a" is listed twice to make it likelier
TEXTS = ("", "a", "alice", "\0", "é\n", "x" * 300, "127.0.0.1:1", "a:²", "a..b:1", "[:1", "http://[", "http://a:99999")
_VALUES = {FieldDescriptor.TYPE_BYTES: KEYS, FieldDescriptor.TYPE_STRING: TEXTS}


def randomize(message: Message, rng: Random, depth: int = 4) -> None:
    """Set random fields to boundary values, and sometimes add deeply nested unknown fields."""
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if field.name != "key" and rng.random() < 0.6:  # always set the key, since most requests need one
            continue
        current = getattr(message, field.name)
        repeated = hasattr(current, "append")
        if field.message_type is not None:
            if depth and not field.message_type.GetOptions().map_entry:
                randomize(current.add() if repeated else current, rng, depth - 1)
            continue
        value = rng.choice(_VALUES.get(field.type, NUMBERS))
        with suppress(TypeError, ValueError):  # the value does not fit the field
            if repeated:
                current.append(value)
            else:
                setattr(message, field.name, bool(value) if isinstance(current, bool) else value)
    if rng.random() < 0.03:
        groups = rng.randrange(94, 100)  # protobuf stops parsing at 100 levels
        message.MergeFromString(b"\xa3\x06" * groups + b"\xa4\x06" * groups)  # tags that start and end a group field


def mutate(data: bytes, rng: Random) -> bytes:
    """Truncate `data`, or insert, delete or replace a few bytes."""
    start = rng.randrange(len(data) + 1)
    return data[:start] + rng.randbytes(rng.randrange(3)) + data[start + rng.choice([0, 1, 1, 2, len(data)]) :]
