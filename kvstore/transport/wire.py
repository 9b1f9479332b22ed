"""What both ends of a peer connection must agree on: method paths, sizes, and how a dead connection is noticed.

What messages between nodes are made of, to the wire and back: ballots, slots, values, configurations.

What comes from the wire is *well formed* or raises ``MalformedMessage``: every required part is there, and numbers are
in the range that the rooms inside can hold.

What goes over a stream at once: messages that are encoded already, and sometimes a handshake before them.

In protobuf's format the concatenation of fields is the message. So a frame is put together from what ``codec.encode``
made, and a message to several peers is encoded once.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any, Final, assert_never

import grpc.aio
from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.paxos.messages import AcceptedEntry, DecidedEntry
from kvstore.paxos.types import Ballot, Configuration, NodeId, Noop, Payload, Slot, Value

__all__ = [
    "EOF",
    "FRAME_BYTES_MAX",
    "GRPC_OPTIONS",
    "HELLO_METHOD",
    "IDLE_TIMEOUT_S",
    "KEEPALIVE_S",
    "LINK_METHOD",
    "NUMBER_MAX",
    "SERVICE",
    "SNAPSHOT_METHOD",
    "MalformedMessage",
    "accepted_in",
    "decided_in",
    "decode_ballot",
    "decode_ballot_or_zero",
    "decode_seconds",
    "decode_slot",
    "decode_value",
    "decode_value_slot",
    "encode_ballot",
    "encode_entry",
    "encode_frame",
    "encode_value",
    "parse_frame",
]

SERVICE: Final = "kvstore.paxos.v1.Peer"
LINK_METHOD: Final = f"/{SERVICE}/Link"
HELLO_METHOD: Final = f"/{SERVICE}/Hello"
SNAPSHOT_METHOD: Final = f"/{SERVICE}/Snapshot"

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # the stubs lack it
"""What a read gives once the other side has said all it had to say."""

FRAME_BYTES_MAX: Final = 64 << 20
"""No frame is larger, and so no message either."""

IDLE_TIMEOUT_S: Final = 8
"""A connection is closed after this much silence even if nothing shows that a new one would work."""

KEEPALIVE_S: Final = 0.2
"""Interval of keepalives. gRPC's own pings are not used: they queue behind data, and so time out on a slow link."""

GRPC_OPTIONS: Final = (
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    # A connection per channel: without this, two channels to one address share one and bulk delays heartbeats.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
)


NUMBER_MAX = 2**63 - 1
"""Slots, rounds and epochs end up in SQLite, whose integers have a sign."""


class MalformedMessage(Exception):
    """A peer sent what no correct node of this protocol version sends."""


# To the wire


def encode_ballot(out: pb.Ballot, ballot: Ballot) -> None:
    out.round, out.node_id = ballot


def encode_entry(out: pb.AcceptedValue | pb.DecidedValue, entry: AcceptedEntry | DecidedEntry) -> None:
    out.slot = entry.slot
    encode_ballot(out.ballot, entry.ballot)
    encode_value(out.value, entry.value)


def encode_value(out: pb.Value, value: Value) -> None:
    match value:
        case Payload(data):
            out.payload = data
        case Noop():
            out.noop.SetInParent()
        case Configuration():
            configuration = out.configuration
            configuration.epoch = value.epoch
            configuration.voters.extend(value.voters)
            configuration.learners.extend(value.learners)
            for node_id, address in value.addresses.items():
                configuration.addresses[node_id] = address
            configuration.lease_ms = value.lease_ms
        case _:
            assert_never(value)


# From the wire


def decode_slot(wire: Any, name: str) -> Slot:
    """The watermark that is field ``name`` of ``wire``."""
    number = getattr(wire, name)
    if number > NUMBER_MAX:
        raise MalformedMessage(f"{name} {number} exceeds {NUMBER_MAX}")
    return Slot(number)


def decode_value_slot(wire: Any) -> Slot:
    """The slot of a value: the watermark behind it must be a number too."""
    number = wire.slot
    if number >= NUMBER_MAX:
        raise MalformedMessage(f"slot {number} exceeds {NUMBER_MAX - 1}")
    return Slot(number)


def decode_seconds(wire: Any, name: str) -> float:
    """The seconds that are field ``name`` of ``wire``."""
    seconds: float = getattr(wire, name)
    if not math.isfinite(seconds):
        raise MalformedMessage(f"{name} is {seconds}")
    return seconds


def decode_ballot(wire: Any, name: str = "ballot") -> Ballot:
    """One in which somebody proposes."""
    ballot = getattr(wire, name)
    ballot_round, node_id = ballot.round, ballot.node_id
    if 0 < ballot_round <= NUMBER_MAX and node_id:
        return Ballot(ballot_round, node_id)
    zero = decode_ballot_or_zero(wire, name)
    raise MalformedMessage(f"{wire.DESCRIPTOR.name} at ballot {zero}, in which nobody proposes")


def decode_ballot_or_zero(wire: Any, name: str) -> Ballot:
    """Of a node that may never have promised."""
    if not wire.HasField(name):
        raise MalformedMessage(f"{wire.DESCRIPTOR.name} without {name}")
    ballot = getattr(wire, name)
    if ballot.round > NUMBER_MAX:
        raise MalformedMessage(f"round {ballot.round} exceeds {NUMBER_MAX}")
    if (ballot.round == 0) != (ballot.node_id == 0):
        raise MalformedMessage(f"no node can hold ballot {ballot.round}.{ballot.node_id}")
    return Ballot(ballot.round, NodeId(ballot.node_id))


def accepted_in(wires: Sequence[pb.AcceptedValue]) -> tuple[AcceptedEntry, ...]:
    return tuple(AcceptedEntry(decode_value_slot(wire), decode_ballot(wire), decode_value(wire)) for wire in wires)


def decided_in(wires: Sequence[pb.DecidedValue]) -> tuple[DecidedEntry, ...]:
    return tuple(DecidedEntry(decode_value_slot(wire), decode_ballot(wire), decode_value(wire)) for wire in wires)


def decode_value(wire: Any) -> Value:
    """The field ``value`` of ``wire``: an Accept, an AcceptedValue or a DecidedValue."""
    value: pb.Value = wire.value
    match value.WhichOneof("kind"):
        case "payload":
            return Payload(value.payload)
        case "noop":
            return Noop()
        case "configuration":
            return _decode_configuration(value.configuration)
        case _:
            raise MalformedMessage(f"{wire.DESCRIPTOR.name} in slot {wire.slot} without a value")


def _decode_configuration(wire: pb.Configuration) -> Configuration:
    voters, learners = tuple(wire.voters), tuple(wire.learners)
    if not voters or list(voters) != sorted(set(voters)):
        raise MalformedMessage(f"voters must be some, sorted and distinct: {voters}")
    if len(set(learners)) != len(learners) or set(voters) & set(learners):
        raise MalformedMessage(f"learners must be distinct and not vote: {learners} beside {voters}")
    if 0 in voters or 0 in learners or 0 in wire.addresses:
        raise MalformedMessage("a configuration with node 0, which is nobody")
    if wire.epoch > NUMBER_MAX:
        raise MalformedMessage(f"epoch {wire.epoch} exceeds {NUMBER_MAX}")
    return Configuration(
        epoch=wire.epoch,
        voters=tuple(NodeId(voter) for voter in voters),
        learners=tuple(NodeId(learner) for learner in learners),
        # Sorted: a map arrives in no order, and whoever encodes this again must get one answer (L8).
        addresses={NodeId(node_id): wire.addresses[node_id] for node_id in sorted(wire.addresses)},
        lease_ms=wire.lease_ms,
    )


_MESSAGES_TAG = bytes([pb.Frame.MESSAGES_FIELD_NUMBER << 3 | 2])  # wire type 2: length, then bytes


def encode_frame(encoded: Iterable[bytes], *, handshake: pb.Handshake | None = None) -> bytes:
    """One serialized ``Frame`` of messages that ``codec.encode`` made, in their order."""
    parts = [] if handshake is None else [pb.Frame(handshake=handshake).SerializeToString()]
    for message in encoded:
        parts += (_MESSAGES_TAG, _varint(len(message)), message)
    return b"".join(parts)


def parse_frame(raw: bytes) -> pb.Frame:
    """The frame that ``raw`` is; its messages are not looked at yet. Raises MalformedMessage."""
    try:
        return pb.Frame.FromString(raw)
    except DecodeError as error:
        raise MalformedMessage(f"{len(raw)} bytes are not a frame: {error}") from error


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)
