"""Conversion between a dataclass and its protobuf, field by field. `codec` and `paxos_codec` are built on it.

A dataclass and its protobuf have the same field names, so `by_fields` can derive a codec from the type hints. For
example, `by_fields(Accept, slot=VALUE_SLOT)` converts `slot` with `VALUE_SLOT`, and every other field with the
converter that `_FIELD_TYPES` lists for its type. Messages are typed as `Any` because their fields are accessed by name.

Decoding checks required fields and number ranges. Encoding fills protobufs in place, because protobuf constructors copy
submessages and an Accept can be large.

Throughout, `out` is the protobuf being filled, `wire` is a received protobuf, and `name` is the name of a field.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any, Final, NamedTuple, assert_never, get_type_hints

from kvproto import paxos_pb2 as pb

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, Noop, Payload, Slot, Value
from kvstore.peers.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage


class Codec(NamedTuple):
    """Converts one message: `encode(out, message)` and `decode(wire)`."""

    encode: Callable[[Any, Any], None]
    decode: Callable[[Any], Any]


class Field(NamedTuple):
    """Converts one field of a message: `encode(out, name, value)` and `decode(wire, name)`."""

    encode: Callable[[Any, str, Any], None]
    decode: Callable[[Any, str], Any]


def by_fields(message_class: type, *, check: Callable[[Any], None] | None = None, **special: Field) -> Codec:
    """Build the codec of a dataclass from the types of its fields.

    Args:
        check: Raises `MalformedMessage` if a decoded message breaks a rule that involves several fields.
        **special: Converters by field name, for fields that cannot be converted by their type alone.
    """
    converters = {name: special.get(name) or _FIELD_TYPES[hint] for name, hint in get_type_hints(message_class).items()}
    encoders = [(name, field.encode) for name, field in converters.items()]
    decoders = [(name, field.decode) for name, field in converters.items()]

    def encode_fields(out: Any, message: Any) -> None:
        out.SetInParent()  # a message without fields would otherwise be absent
        for name, encode in encoders:
            encode(out, name, getattr(message, name))

    def decode_fields(wire: Any) -> Any:
        values = [decode(wire, name) for name, decode in decoders]
        message = message_class(*values)
        if check is not None:
            check(message)
        return message

    return Codec(encode_fields, decode_fields)


def repeated(codec: Codec) -> Field:
    """Return a converter for a repeated field, whose items `codec` converts. It decodes to a tuple."""

    def encode_items(out: Any, name: str, items: tuple[Any, ...]) -> None:
        for item in items:
            codec.encode(getattr(out, name).add(), item)

    def decode_items(wire: Any, name: str) -> tuple[Any, ...]:
        return tuple(map(codec.decode, getattr(wire, name)))

    return Field(encode_items, decode_items)


def _optional(field: Field) -> Field:
    """Extend a converter so that None corresponds to an unset protobuf field."""

    def encode_if_set(out: Any, name: str, value: Any) -> None:
        if value is not None:
            field.encode(out, name, value)

    def decode_if_set(wire: Any, name: str) -> Any:
        return field.decode(wire, name) if wire.HasField(name) else None

    return Field(encode_if_set, decode_if_set)


def _encode_integers(out: Any, name: str, items: tuple[int, ...]) -> None:
    getattr(out, name).extend(items)


def _decode_integers(wire: Any, name: str) -> tuple[int, ...]:
    return tuple(getattr(wire, name))


def fields_of(source: Any, dataclass_type: Any = None) -> dict[str, Any]:
    """Return the attributes of `source` that are fields of `dataclass_type`, as a dict by name.

    By default, `dataclass_type` is the class of `source`.
    """
    return {field.name: getattr(source, field.name) for field in fields(dataclass_type or source)}


class MessageTable:
    """Converts messages to and from `pb.PeerMessage`, which has one field for each message type in `codecs`."""

    def __init__(self, codecs: Mapping[type, Codec]) -> None:
        wire_fields = pb.PeerMessage.DESCRIPTOR.fields
        # A dataclass is matched with the field whose protobuf message type has the same name.
        field_names = {field.message_type.name: field.name for field in wire_fields if field.message_type}
        self._by_type = {kind: (field_names[kind.__name__], codec) for kind, codec in codecs.items()}
        self._by_name = dict(self._by_type.values())

    def to_wire(self, message: object) -> pb.PeerMessage:
        """Convert a message. Raises `ValueError` if a number does not fit its field."""
        name, codec = self._by_type[type(message)]
        out = pb.PeerMessage()
        codec.encode(getattr(out, name), message)
        return out

    def from_wire(self, wire: pb.PeerMessage) -> Any:
        """Validate and convert a message. Raises `MalformedMessage`."""
        name = wire.WhichOneof("kind")
        if name is None or name not in self._by_name:
            raise MalformedMessage("unknown message kind")
        return self._by_name[name].decode(getattr(wire, name))


# The types of Paxos


def encode_ballot(out: Any, name: str, ballot: Ballot) -> None:
    """Store `ballot` in the field `name` of `out`."""
    field = getattr(out, name)
    field.round, field.acceptor_id = ballot


def _encode_value(message: Any, name: str, value: Value) -> None:
    out: pb.Value = getattr(message, name)
    match value:
        case Payload():
            out.payload = value.data
        case Noop():
            out.noop.SetInParent()
        case Configuration():
            out.configuration.CopyFrom(configuration_to_wire(ClusterConfiguration.of(value)))
        case _:
            assert_never(value)


def _decode_slot(wire: Any, name: str) -> Slot:
    number = getattr(wire, name)
    if number > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"{name} {number} exceeds {SQLITE_INTEGER_MAX}")
    return Slot(number)


def _decode_value_slot(wire: Any, name: str) -> Slot:
    """Decode the number of a slot that holds a value.

    Other slot numbers may be as high as `SQLITE_INTEGER_MAX`, but this number must be lower. Once the slot is decided,
    `decided_end` becomes `slot + 1`, which must fit an SQLite integer too.
    """
    number = getattr(wire, name)
    if number >= SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"slot {number} exceeds {SQLITE_INTEGER_MAX - 1}")
    return Slot(number)


def _decode_seconds(wire: Any, name: str) -> float:
    seconds: float = getattr(wire, name)
    if not math.isfinite(seconds):
        raise MalformedMessage(f"{name} is {seconds}")
    return seconds


def decode_ballot(wire: Any, name: str) -> Ballot:
    """Return the ballot in the field `name`. Raises `MalformedMessage` if it is invalid or zero."""
    ballot = getattr(wire, name)
    ballot_round = ballot.round
    acceptor_id = ballot.acceptor_id
    if 0 < ballot_round <= SQLITE_INTEGER_MAX and 0 < acceptor_id <= SQLITE_INTEGER_MAX:
        return Ballot(ballot_round, acceptor_id)
    raise MalformedMessage(f"{wire.DESCRIPTOR.name} has the zero ballot {_decode_ballot_or_zero(wire, name)}")


def _decode_ballot_or_zero(wire: Any, name: str) -> Ballot:
    """Decode a promised ballot, which is zero on a node that has never promised."""
    if not wire.HasField(name):
        raise MalformedMessage(f"{wire.DESCRIPTOR.name} without {name}")
    ballot = getattr(wire, name)
    if ballot.round > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"round {ballot.round} exceeds {SQLITE_INTEGER_MAX}")
    is_partly_zero = (ballot.round == 0) != (ballot.acceptor_id == 0)
    if is_partly_zero or ballot.acceptor_id > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"invalid ballot {ballot.round}.{ballot.acceptor_id}")
    return Ballot(ballot.round, AcceptorId(ballot.acceptor_id))


def _decode_value(wire: Any, name: str) -> Value:
    value: pb.Value = getattr(wire, name)
    match value.WhichOneof("kind"):
        case "payload":
            return Payload(value.payload)
        case "noop":
            return Noop()
        case "configuration":
            return configuration_from_wire(value.configuration)
        case _:
            raise MalformedMessage(f"{wire.DESCRIPTOR.name} in slot {wire.slot} without a value")


def configuration_to_wire(configuration: ClusterConfiguration) -> pb.Configuration:
    """Convert a configuration to its protobuf form."""
    return pb.Configuration(**fields_of(configuration))


def configuration_from_wire(wire: pb.Configuration) -> ClusterConfiguration:
    """Validate and convert a configuration. Raises `MalformedMessage`."""
    voters = tuple(wire.voters)
    learners = tuple(wire.learners)
    if not voters or list(voters) != sorted(set(voters)):
        raise MalformedMessage(f"voters must be non-empty, sorted and distinct: {voters}")
    if len(set(learners)) != len(learners) or set(voters) & set(learners):
        raise MalformedMessage(f"learners must be distinct and not voters: learners {learners}, voters {voters}")
    if 0 in voters or 0 in learners or 0 in wire.addresses:
        raise MalformedMessage("configuration contains the invalid node id 0")
    if max((*voters, *learners, *wire.removed)) > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"configuration contains a node id above {SQLITE_INTEGER_MAX}")
    if not {*wire.promoting, *wire.leaving} <= set(learners):
        raise MalformedMessage(f"promoting and leaving members must be among the learners {learners}")
    if wire.epoch > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"epoch {wire.epoch} exceeds {SQLITE_INTEGER_MAX}")

    return ClusterConfiguration(
        epoch=wire.epoch,
        voters=tuple(AcceptorId(voter) for voter in voters),
        learners=tuple(AcceptorId(learner) for learner in learners),
        # Sort the maps. Protobuf maps are unordered, but every replica must store the same bytes for a configuration.
        addresses={AcceptorId(acceptor_id): wire.addresses[acceptor_id] for acceptor_id in sorted(wire.addresses)},
        storage_ids={
            AcceptorId(acceptor_id): wire.storage_ids[acceptor_id] for acceptor_id in sorted(wire.storage_ids)
        },
        promoting=tuple(map(AcceptorId, wire.promoting)),
        leaving=tuple(map(AcceptorId, wire.leaving)),
        removed=tuple(map(AcceptorId, wire.removed)),
        version=wire.version,
        change_ids=tuple(wire.change_ids),
    )


# Converters that must be passed to `by_fields` explicitly, because a field's type hint does not select them.
BALLOT_OR_ZERO: Final = Field(encode_ballot, _decode_ballot_or_zero)
VALUE_SLOT: Final = Field(setattr, _decode_value_slot)
_SLOT: Final = Field(setattr, _decode_slot)
# The default converter for each type hint.
_FIELD_TYPES: Final[dict[object, Field]] = {
    **dict.fromkeys((bool, int, bytes, str), Field(setattr, getattr)),
    int | None: _optional(Field(setattr, getattr)),
    float: Field(setattr, _decode_seconds),
    Slot: _SLOT,
    Slot | None: _optional(_SLOT),
    Ballot: Field(encode_ballot, decode_ballot),
    Value: Field(_encode_value, _decode_value),
    tuple[int, ...]: Field(_encode_integers, _decode_integers),
}
