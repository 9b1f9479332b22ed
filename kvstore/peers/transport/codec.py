"""Conversion between the message dataclasses of `kvstore.paxos` and `kvstore.replica` and their protobuf form.

Decoding checks required fields, number ranges and the order of lists, so that a peer cannot trigger an assertion in the
Paxos algorithm (`kvstore.paxos`). Stale ballots and unexpected senders are left for the algorithm to handle.

Encoding fills protobufs in place, because constructors copy submessages and an Accept can be large.

A dataclass and its protobuf have the same field names, so most messages are converted by a table of field types.
"""

import itertools
import math
from collections.abc import Callable
from dataclasses import fields, replace
from functools import lru_cache
from operator import call
from typing import Any, Final, NamedTuple, assert_never, get_args, get_type_hints

from kvproto import paxos_pb2 as pb
from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.messages import (
    Accept,
    Accepted,
    AcceptedEntry,
    Decided,
    DecidedEntry,
    Message,
    PreVoteReply,
    Promise,
)
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, Noop, Payload, Slot, Value
from kvstore.peers.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage
from kvstore.replica.membership.changes import (
    AddMember,
    Change,
    ChangeOutcome,
    Join,
    ListMembers,
    MemberProgress,
    PromoteMember,
    Refusal,
    RefusalReason,
    RemoveMember,
    UpdateMember,
)
from kvstore.replica.membership.member_state import Impairment
from kvstore.replica.messages import (
    ChangeReply,
    ChangeRequest,
    ReadIndex,
    RenewLeasesReply,
    ReplicaMessage,
)
from kvstore.system.varint import field_prefix

PeerMessage = Message | ReplicaMessage

_IMPAIRMENTS: Final = {impairment.value: impairment for impairment in Impairment}  # calling the enum is slow
_ballot: Final = lru_cache(maxsize=1)(Ballot)  # nearly every message has the ballot of the one before
_LARGE_PAYLOAD_BYTES: Final = 32 << 10
# The path to the nested field `PeerMessage.accept.value.payload`.
_PAYLOAD_FIELD_NUMBERS: Final = (
    pb.PeerMessage.ACCEPT_FIELD_NUMBER,
    pb.Accept.VALUE_FIELD_NUMBER,
    pb.Value.PAYLOAD_FIELD_NUMBER,
)


def encode(message: PeerMessage) -> bytes:
    """Serialize a message. Raises `ValueError` if a number does not fit its field."""
    if (
        type(message) is Accept
        and type(message.value) is Payload
        and len(data := message.value.data) > _LARGE_PAYLOAD_BYTES
    ):
        # Protobuf merges concatenated messages. Appending the payload copies it once instead of three times.
        return encode(replace(message, value=Payload(b""))) + field_prefix(_PAYLOAD_FIELD_NUMBERS, len(data)) + data
    field, codec = _TO_WIRE[type(message)]
    out = pb.PeerMessage()
    codec.encode(getattr(out, field), message)
    return out.SerializeToString()


def decode_messages(frame: pb.Frame) -> list[PeerMessage]:
    """Validate and return a frame's messages. Raises `MalformedMessage` if any is invalid."""
    decoded = []
    for message in frame.messages[:]:  # a slice iterates faster than the container
        if (kind := message.WhichOneof("kind")) is None:
            raise MalformedMessage("unknown message kind")
        decoded.append(_FROM_WIRE[kind].decode(getattr(message, kind)))
    return decoded


class _Codec(NamedTuple):
    """Converts one message: `encode(out, message)` and `decode(wire)`."""

    encode: Callable[[Any, Any], None]
    decode: Callable[[Any], Any]


class _Field(NamedTuple):
    """Converts one field of a message: `encode(out, name, value)` and `decode(wire, name)`."""

    encode: Callable[[Any, str, Any], None]
    decode: Callable[[Any, str], Any]


def _by_fields(kind: type) -> _Codec:
    """Build the codec of a dataclass from the types of its fields."""
    table = [
        (name, *(_SPECIAL_FIELDS.get((kind, name)) or _FIELD_TYPES[annotation]))
        for name, annotation in get_type_hints(kind).items()
    ]
    names, decoders = [name for name, _, _ in table], [decode_field for _, _, decode_field in table]
    check = _CHECKS.get(kind)

    def encode_fields(out: Any, message: Any) -> None:
        out.SetInParent()  # a message without fields would otherwise be absent
        for name, encode_field, _ in table:
            encode_field(out, name, getattr(message, name))

    def decode_fields(wire: Any) -> Any:
        message = kind(*map(call, decoders, itertools.repeat(wire), names))
        if check is not None:
            check(message)
        return message

    return _Codec(encode_fields, decode_fields)


def _optional(field: _Field) -> _Field:
    return _Field(
        lambda out, name, value: None if value is None else field.encode(out, name, value),
        lambda wire, name: field.decode(wire, name) if wire.HasField(name) else None,
    )


def _repeated(codec: _Codec) -> _Field:
    def encode_items(out: Any, name: str, items: tuple[Any, ...]) -> None:
        for item in items:
            codec.encode(getattr(out, name).add(), item)

    return _Field(encode_items, lambda wire, name: tuple(map(codec.decode, getattr(wire, name))))


# Rules that involve several fields


def _decode_accepted(wire: pb.Accepted) -> Accepted:
    start, end = wire.start, _decode_slot(wire, "end")
    if start >= end:
        raise MalformedMessage(f"Accepted has the empty slot range [{start}, {end})")
    return Accepted(_decode_ballot(wire, "ballot"), Slot(start), end)


def _check_promise(message: Promise) -> None:
    start, end = message.page_start, message.next_page_start
    if end is not None and end <= start:
        raise MalformedMessage(f"Promise page from slot {start} has next_page_start {end}")
    expected = int(start)
    for entry in message.accepted:
        if entry.slot < expected or (end is not None and entry.slot >= end):
            raise MalformedMessage(f"slot {entry.slot} is out of order in the page [{start}, {end})")
        expected = entry.slot + 1


def _check_decided(message: Decided) -> None:
    for previous, entry in itertools.pairwise(message.entries):
        if entry.slot != previous.slot + 1:
            raise MalformedMessage(f"gap between decided slots {previous.slot} and {entry.slot}")
    if message.entries and (last := message.entries[-1].slot) >= message.decided_end:
        raise MalformedMessage(f"decided slot {last} is not below decided_end {message.decided_end}")


# Messages whose two forms differ


def _encode_renew_leases_reply(out: pb.RenewLeasesReply, message: RenewLeasesReply) -> None:
    out.message_id = message.message_id
    out.lease_ids.extend(message.ttls_s)  # `ttls_s` is keyed by lease id
    out.ttls_s.extend(message.ttls_s.values())


def _decode_renew_leases_reply(wire: pb.RenewLeasesReply) -> RenewLeasesReply:
    if len(wire.lease_ids) != len(wire.ttls_s):
        raise MalformedMessage(f"{len(wire.ttls_s)} TTLs for {len(wire.lease_ids)} leases")
    return RenewLeasesReply(wire.message_id, dict(zip(wire.lease_ids, wire.ttls_s, strict=True)))


# Membership changes. These are rare, so their fields are copied by name.

_CHANGES: Final[dict[str, type[Change]]] = {
    "add": AddMember,
    "join": Join,
    "promote": PromoteMember,
    "remove": RemoveMember,
    "update": UpdateMember,
    "list_members": ListMembers,
}


def _fields_of(source: Any, kind: Any = None) -> dict[str, Any]:
    """Read each field of the dataclass `kind` from `source`. By default, `kind` is the class of `source`."""
    return {field.name: getattr(source, field.name) for field in fields(kind or source)}


def _encode_change_request(out: pb.ChangeRequest, message: ChangeRequest) -> None:
    change = {name: _fields_of(message.change) for name, kind in _CHANGES.items() if isinstance(message.change, kind)}
    out.CopyFrom(
        pb.ChangeRequest(change_id=message.change_id, epoch=message.epoch, is_inherited=message.is_inherited, **change)
    )
    _encode_ballot(out, "ballot", message.ballot)


def _decode_change_request(wire: pb.ChangeRequest) -> ChangeRequest:
    name = wire.WhichOneof("change")
    if name is None or not wire.change_id:
        raise MalformedMessage("ChangeRequest without a change or its id")
    kind = _CHANGES[name]
    change = join_from_wire(wire.join) if kind is Join else kind(**_fields_of(getattr(wire, name), kind))
    return ChangeRequest(wire.change_id, wire.epoch, change, _decode_ballot(wire, "ballot"), wire.is_inherited)


def _encode_change_reply(out: pb.ChangeReply, message: ChangeReply) -> None:
    out.change_id = message.change_id
    _encode_ballot(out, "ballot", message.ballot)
    out.configuration.CopyFrom(configuration_to_wire(message.outcome.configuration))
    if message.outcome.refusal is not None:
        out.refusal.CopyFrom(refusal_to_wire(message.outcome.refusal))
    for member in message.outcome.progress:  # how far each member has replicated the log
        out.progress.add(**_fields_of(member))


def _decode_change_reply(wire: pb.ChangeReply) -> ChangeReply:
    refusal = refusal_from_wire(wire.refusal) if wire.HasField("refusal") else None
    progress = tuple(
        MemberProgress(
            AcceptorId(member.acceptor_id),
            member.is_reachable,
            member.lag_slots,
            _decode_impairment(member, "impairment"),
        )
        for member in wire.progress
    )
    outcome = ChangeOutcome(configuration_from_wire(wire.configuration), refusal, progress)
    return ChangeReply(wire.change_id, outcome, _decode_ballot(wire, "ballot"))


def join_to_wire(join: Join) -> pb.JoinMember:
    """Convert a `Join` to its protobuf form."""
    return pb.JoinMember(**_fields_of(join))


def join_from_wire(wire: pb.JoinMember) -> Join:
    """Convert a `Join` from its protobuf form, without validating it."""
    return replace(Join(**_fields_of(wire, Join)), replaced_storage_ids=tuple(wire.replaced_storage_ids))


def refusal_to_wire(refusal: Refusal) -> pb.Refusal:
    """Convert a refusal to its protobuf form."""
    return pb.Refusal(reason=refusal.reason.value, message=refusal.message)


def refusal_from_wire(wire: pb.Refusal) -> Refusal:
    """Convert a refusal from its protobuf form. A reason that only a newer release knows becomes `INVALID`."""
    return Refusal(
        next((reason for reason in RefusalReason if reason.value == wire.reason), RefusalReason.INVALID), wire.message
    )


# Fields


def _encode_ballot(out: Any, name: str, ballot: Ballot) -> None:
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
            out.configuration.CopyFrom(configuration_to_wire(value))
        case _:
            assert_never(value)


def _decode_impairment(wire: Any, name: str) -> Impairment:
    number = getattr(wire, name)
    if number not in _IMPAIRMENTS:
        raise MalformedMessage(f"{number} is not a valid Impairment")
    return _IMPAIRMENTS[number]


def _decode_slot(wire: Any, name: str) -> Slot:
    number = getattr(wire, name)
    if number > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"{name} {number} exceeds {SQLITE_INTEGER_MAX}")
    return Slot(number)


def _decode_value_slot(wire: Any, name: str) -> Slot:
    """Decode the slot of a value. `slot + 1` must fit an SQLite integer too, since `decided_end` will reach it."""
    number = getattr(wire, name)
    if number >= SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"slot {number} exceeds {SQLITE_INTEGER_MAX - 1}")
    return Slot(number)


def _decode_seconds(wire: Any, name: str) -> float:
    seconds: float = getattr(wire, name)
    if not math.isfinite(seconds):
        raise MalformedMessage(f"{name} is {seconds}")
    return seconds


def _decode_ballot(wire: Any, name: str) -> Ballot:
    ballot = getattr(wire, name)
    ballot_round, acceptor_id = ballot.round, ballot.acceptor_id
    if 0 < ballot_round <= SQLITE_INTEGER_MAX and 0 < acceptor_id <= SQLITE_INTEGER_MAX:
        return _ballot(ballot_round, acceptor_id)
    raise MalformedMessage(f"{wire.DESCRIPTOR.name} has the zero ballot {_decode_ballot_or_zero(wire, name)}")


def _decode_ballot_or_zero(wire: Any, name: str) -> Ballot:
    """Decode a promised ballot, which is zero on a node that has never promised."""
    if not wire.HasField(name):
        raise MalformedMessage(f"{wire.DESCRIPTOR.name} without {name}")
    ballot = getattr(wire, name)
    if ballot.round > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"round {ballot.round} exceeds {SQLITE_INTEGER_MAX}")
    if (ballot.round == 0) != (ballot.acceptor_id == 0) or ballot.acceptor_id > SQLITE_INTEGER_MAX:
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


def configuration_to_wire(configuration: Configuration) -> pb.Configuration:
    """Convert a configuration to its protobuf form."""
    return pb.Configuration(**_fields_of(configuration))


def configuration_from_wire(wire: pb.Configuration) -> Configuration:
    """Validate and convert a configuration. Raises `MalformedMessage`."""
    voters, learners = tuple(wire.voters), tuple(wire.learners)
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
    return Configuration(
        epoch=wire.epoch,
        voters=tuple(AcceptorId(voter) for voter in voters),
        learners=tuple(AcceptorId(learner) for learner in learners),
        # Protobuf maps are unordered, but every replica must store the same bytes for a configuration.
        addresses={AcceptorId(acceptor_id): wire.addresses[acceptor_id] for acceptor_id in sorted(wire.addresses)},
        storage_ids={
            AcceptorId(acceptor_id): wire.storage_ids[acceptor_id] for acceptor_id in sorted(wire.storage_ids)
        },
        promoting=tuple(map(AcceptorId, wire.promoting)),
        leaving=tuple(map(AcceptorId, wire.leaving)),
        removed=tuple(map(AcceptorId, wire.removed)),
        version=wire.version,
        change_ids=tuple(wire.change_ids),
        unused=wire.unused,
    )


_CHECKS: Final[dict[type, Callable[[Any], None]]] = {
    Promise: _check_promise,
    Decided: _check_decided,
}
_SPECIAL_FIELDS: Final[dict[tuple[type, str], _Field]] = {
    **{(kind, "promised"): _Field(_encode_ballot, _decode_ballot_or_zero) for kind in (PreVoteReply, ReadIndex)},
    **{(kind, "slot"): _Field(setattr, _decode_value_slot) for kind in (Accept, AcceptedEntry, DecidedEntry)},
}
_FIELD_TYPES: Final[dict[object, _Field]] = {
    **dict.fromkeys((bool, int, bytes, str), _Field(setattr, getattr)),
    float: _Field(setattr, _decode_seconds),
    Slot: _Field(setattr, _decode_slot),
    Ballot: _Field(_encode_ballot, _decode_ballot),
    Value: _Field(_encode_value, _decode_value),
    CommandBatch: _Field(lambda out, name, batch: getattr(out, name).CopyFrom(batch), getattr),
    tuple[int, ...]: _Field(
        lambda out, name, items: getattr(out, name).extend(items), lambda wire, name: tuple(getattr(wire, name))
    ),
}
_FIELD_TYPES[Slot | None] = _optional(_FIELD_TYPES[Slot])
_FIELD_TYPES[tuple[AcceptedEntry, ...]] = _repeated(_by_fields(AcceptedEntry))
_FIELD_TYPES[tuple[DecidedEntry, ...]] = _repeated(_by_fields(DecidedEntry))
_HANDWRITTEN: Final[dict[type, _Codec]] = {
    Accepted: _Codec(_by_fields(Accepted).encode, _decode_accepted),
    RenewLeasesReply: _Codec(_encode_renew_leases_reply, _decode_renew_leases_reply),
    ChangeRequest: _Codec(_encode_change_request, _decode_change_request),
    ChangeReply: _Codec(_encode_change_reply, _decode_change_reply),
}

_FIELD_NAMES: Final = {
    field.message_type.name: field.name for field in pb.PeerMessage.DESCRIPTOR.fields if field.message_type
}
_TO_WIRE: Final = {
    kind: (_FIELD_NAMES[kind.__name__], _HANDWRITTEN.get(kind) or _by_fields(kind)) for kind in get_args(PeerMessage)
}
_FROM_WIRE: Final = dict(_TO_WIRE.values())
assert len(_FROM_WIRE) == len(_FIELD_NAMES), "a kind of `pb.PeerMessage` has no dataclass"
