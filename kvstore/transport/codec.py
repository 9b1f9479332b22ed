"""Conversion between the message dataclasses of `kvstore.paxos` and `kvstore.replica` and their protobuf form.

Decoding checks required fields, number ranges and the order of lists, so that a peer cannot trigger an assertion in the
Paxos algorithm (`kvstore.paxos`). Stale ballots and unexpected senders are left for the algorithm to handle.

Encoding fills protobufs in place, because constructors copy submessages and an Accept can be large.

`decided_end` is the sender's first undecided slot, and `first_slot` is the oldest slot in its log. A long list of slots
is sent in *pages*, one per message, each starting at slot `page_start`. A *configuration* holds the member list and
the cluster-wide settings, and its `epoch` is its sequence number.
"""

import itertools
import math
from collections.abc import Callable
from dataclasses import fields, replace
from typing import Any, Final, assert_never, get_args

from kvproto import paxos_pb2 as pb

from kvstore.paxos.membership import (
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
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    AcceptedEntry,
    CatchUp,
    Decided,
    DecidedEntry,
    Heartbeat,
    HeartbeatReply,
    Message,
    Nack,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
    SnapshotOffer,
    Transfer,
)
from kvstore.paxos.types import AcceptorId, Ballot, Configuration, Noop, Payload, Slot, Value
from kvstore.replica.messages import (
    ChangeReply,
    ChangeRequest,
    Forward,
    ForwardRejected,
    LeaseTtl,
    LeaseTtlReply,
    ReadIndex,
    ReadIndexReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.transport.wire import SQLITE_INTEGER_MAX, MalformedMessage, field_prefix

PeerMessage = Message | ReplicaMessage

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
    field, fill = _TO_WIRE[type(message)]
    out = pb.PeerMessage()
    fill(getattr(out, field), message)
    return out.SerializeToString()


def decode_messages(frame: pb.Frame) -> list[PeerMessage]:
    """Validate and return a frame's messages. Raises `MalformedMessage` if any is invalid."""
    return [_from_wire(message) for message in frame.messages[:]]  # a slice iterates faster than the container


def _from_wire(message: pb.PeerMessage) -> PeerMessage:
    kind = message.WhichOneof("kind")
    if kind is None:
        raise MalformedMessage("unknown message kind")
    return _FROM_WIRE[kind](getattr(message, kind))


# Replication


def _encode_accept(out: pb.Accept, message: Accept) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.slot = message.slot
    _encode_value(out.value, message.value)
    out.decided_end = message.decided_end


def _decode_accept(wire: pb.Accept) -> Accept:
    return Accept(
        _decode_ballot(wire), _decode_value_slot(wire), _decode_value(wire), _decode_slot(wire, "decided_end")
    )


def _encode_accepted(out: pb.Accepted, message: Accepted) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.start = message.start
    out.end = message.end


def _decode_accepted(wire: pb.Accepted) -> Accepted:
    start, end = _decode_slot(wire, "start"), _decode_slot(wire, "end")
    if start >= end:
        raise MalformedMessage(f"Accepted has the empty slot range [{start}, {end})")
    return Accepted(_decode_ballot(wire), start, end)


def _encode_nack(out: pb.Nack, message: Nack) -> None:
    _encode_ballot(out.promised, message.promised)


def _decode_nack(wire: pb.Nack) -> Nack:
    return Nack(_decode_ballot(wire, "promised"))


def _encode_heartbeat(out: pb.Heartbeat, message: Heartbeat) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.decided_end = message.decided_end
    out.heartbeat_number = message.heartbeat_number
    out.sent_at = message.sent_at
    out.round_trip_timeout_s = message.round_trip_timeout_s


def _decode_heartbeat(wire: pb.Heartbeat) -> Heartbeat:
    return Heartbeat(
        _decode_ballot(wire),
        _decode_slot(wire, "decided_end"),
        wire.heartbeat_number,
        _decode_seconds(wire, "sent_at"),
        _decode_seconds(wire, "round_trip_timeout_s"),
    )


def _encode_heartbeat_reply(out: pb.HeartbeatReply, message: HeartbeatReply) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.heartbeat_number = message.heartbeat_number
    out.sent_at = message.sent_at
    out.decided_end = message.decided_end
    out.lease_s = message.lease_s  # how long the sender will ignore other candidates
    out.durable_epoch = message.durable_epoch  # the epoch that the sender has put into effect and saved on disk
    out.version = message.version  # the newest protocol version that the sender supports


def _decode_heartbeat_reply(wire: pb.HeartbeatReply) -> HeartbeatReply:
    return HeartbeatReply(
        _decode_ballot(wire),
        wire.heartbeat_number,
        _decode_seconds(wire, "sent_at"),
        _decode_slot(wire, "decided_end"),
        _decode_seconds(wire, "lease_s"),
        wire.durable_epoch,
        wire.version,
    )


# Elections


def _encode_pre_vote(out: pb.PreVote, message: PreVote) -> None:
    out.pre_vote_id = message.pre_vote_id


def _decode_pre_vote(wire: pb.PreVote) -> PreVote:
    return PreVote(wire.pre_vote_id)


def _encode_pre_vote_reply(out: pb.PreVoteReply, message: PreVoteReply) -> None:
    out.pre_vote_id = message.pre_vote_id
    out.has_live_leader = message.has_live_leader
    _encode_ballot(out.promised, message.promised)
    out.decided_end = message.decided_end


def _decode_pre_vote_reply(wire: pb.PreVoteReply) -> PreVoteReply:
    promised = _decode_ballot_or_zero(wire, "promised")
    return PreVoteReply(wire.pre_vote_id, wire.has_live_leader, promised, _decode_slot(wire, "decided_end"))


def _encode_prepare(out: pb.Prepare, message: Prepare) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.page_start = message.page_start
    if message.transferred_from is not None:  # the old leader's ballot, in a leadership transfer
        _encode_ballot(out.transferred_from, message.transferred_from)


def _decode_prepare(wire: pb.Prepare) -> Prepare:
    transferred_from = _decode_ballot(wire, "transferred_from") if wire.HasField("transferred_from") else None
    return Prepare(_decode_ballot(wire), _decode_slot(wire, "page_start"), transferred_from)


def _encode_promise(out: pb.Promise, message: Promise) -> None:
    _encode_ballot(out.ballot, message.ballot)
    out.page_start = message.page_start
    for entry in message.accepted:
        _encode_entry(out.accepted.add(), entry)
    out.last_page = message.next_page_start is None
    out.next_page_start = message.next_page_start or 0
    out.decided_end = message.decided_end
    out.first_slot = message.first_slot


def _decode_promise(wire: pb.Promise) -> Promise:
    page_start = _decode_slot(wire, "page_start")
    next_page_start = None if wire.last_page else _decode_slot(wire, "next_page_start")
    if next_page_start is None and wire.next_page_start:
        raise MalformedMessage(f"last Promise page has next_page_start {wire.next_page_start}")
    if next_page_start is not None and next_page_start <= page_start:
        raise MalformedMessage(f"Promise page from slot {page_start} has next_page_start {next_page_start}")
    entries = tuple(AcceptedEntry(*_decode_entry(entry)) for entry in wire.accepted)
    expected = int(page_start)
    for entry in entries:
        if entry.slot < expected or (next_page_start is not None and entry.slot >= next_page_start):
            raise MalformedMessage(f"slot {entry.slot} is out of order in the page [{page_start}, {next_page_start})")
        expected = entry.slot + 1
    return Promise(
        ballot=_decode_ballot(wire),
        page_start=page_start,
        accepted=entries,
        next_page_start=next_page_start,
        decided_end=_decode_slot(wire, "decided_end"),
        first_slot=_decode_slot(wire, "first_slot"),
    )


def _encode_transfer(out: pb.Transfer, message: Transfer) -> None:
    _encode_ballot(out.ballot, message.ballot)


def _decode_transfer(wire: pb.Transfer) -> Transfer:
    return Transfer(_decode_ballot(wire))


# Catch-up


def _encode_catch_up(out: pb.CatchUp, message: CatchUp) -> None:
    out.page_start = message.page_start


def _decode_catch_up(wire: pb.CatchUp) -> CatchUp:
    return CatchUp(_decode_slot(wire, "page_start"))


def _encode_decided(out: pb.Decided, message: Decided) -> None:
    for entry in message.entries:
        _encode_entry(out.values.add(), entry)
    out.decided_end = message.decided_end


def _decode_decided(wire: pb.Decided) -> Decided:
    entries = tuple(DecidedEntry(*_decode_entry(entry)) for entry in wire.values)
    decided_end = _decode_slot(wire, "decided_end")
    for previous, entry in itertools.pairwise(entries):
        if entry.slot != previous.slot + 1:
            raise MalformedMessage(f"gap between decided slots {previous.slot} and {entry.slot}")
    if entries and entries[-1].slot >= decided_end:
        raise MalformedMessage(f"decided slot {entries[-1].slot} is not below decided_end {decided_end}")
    return Decided(entries, decided_end)


def _encode_snapshot_offer(out: pb.SnapshotOffer, message: SnapshotOffer) -> None:
    out.first_slot = message.first_slot
    out.decided_end = message.decided_end


def _decode_snapshot_offer(wire: pb.SnapshotOffer) -> SnapshotOffer:
    return SnapshotOffer(_decode_slot(wire, "first_slot"), _decode_slot(wire, "decided_end"))


# Replica messages


def _encode_forward(out: pb.Forward, message: Forward) -> None:
    out.message_id = message.message_id
    out.batch.CopyFrom(message.batch)


def _decode_forward(wire: pb.Forward) -> Forward:
    return Forward(wire.message_id, wire.batch)


def _encode_forward_rejected(out: pb.ForwardRejected, message: ForwardRejected) -> None:
    out.message_id = message.message_id


def _decode_forward_rejected(wire: pb.ForwardRejected) -> ForwardRejected:
    return ForwardRejected(wire.message_id)


def _encode_read_index(out: pb.ReadIndex, message: ReadIndex) -> None:
    out.message_id = message.message_id


def _decode_read_index(wire: pb.ReadIndex) -> ReadIndex:
    return ReadIndex(wire.message_id)


def _encode_read_index_reply(out: pb.ReadIndexReply, message: ReadIndexReply) -> None:
    out.message_id = message.message_id
    out.confirmed = message.confirmed  # whether the leader could confirm its leadership
    out.index = message.index


def _decode_read_index_reply(wire: pb.ReadIndexReply) -> ReadIndexReply:
    return ReadIndexReply(wire.message_id, wire.confirmed, _decode_slot(wire, "index"))


def _encode_lease_ttl(out: pb.LeaseTtl, message: LeaseTtl) -> None:
    out.message_id = message.message_id
    out.renew = message.renew
    out.lease_ids.extend(message.lease_ids)


def _decode_lease_ttl(wire: pb.LeaseTtl) -> LeaseTtl:
    return LeaseTtl(wire.message_id, wire.renew, tuple(wire.lease_ids))


def _encode_lease_ttl_reply(out: pb.LeaseTtlReply, message: LeaseTtlReply) -> None:
    out.message_id = message.message_id
    out.lease_ids.extend(message.remaining_s)  # `remaining_s` is keyed by lease id
    out.remaining_s.extend(message.remaining_s.values())


def _decode_lease_ttl_reply(wire: pb.LeaseTtlReply) -> LeaseTtlReply:
    if len(wire.lease_ids) != len(wire.remaining_s):
        raise MalformedMessage(f"{len(wire.remaining_s)} TTLs for {len(wire.lease_ids)} leases")
    return LeaseTtlReply(wire.message_id, dict(zip(wire.lease_ids, wire.remaining_s, strict=True)))


def _encode_state_digest(out: pb.StateDigest, message: StateDigest) -> None:
    """Encode a hash of the state changes in slots [start_slot, end). `version` identifies the hash algorithm."""
    out.end = message.end
    out.digest = message.digest
    out.version = message.version
    out.start_slot = message.start_slot


def _decode_state_digest(wire: pb.StateDigest) -> StateDigest:
    return StateDigest(_decode_slot(wire, "end"), wire.digest, wire.version, _decode_slot(wire, "start_slot"))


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
    out.CopyFrom(pb.ChangeRequest(change_id=message.change_id, epoch=message.epoch, **change))


def _decode_change_request(wire: pb.ChangeRequest) -> ChangeRequest:
    name = wire.WhichOneof("change")
    if name is None or not wire.change_id:
        raise MalformedMessage("ChangeRequest without a change or its id")
    kind = _CHANGES[name]
    change = join_from_wire(wire.join) if kind is Join else kind(**_fields_of(getattr(wire, name), kind))
    return ChangeRequest(wire.change_id, wire.epoch, change)


def _encode_change_reply(out: pb.ChangeReply, message: ChangeReply) -> None:
    out.change_id = message.change_id
    out.configuration.CopyFrom(configuration_to_wire(message.outcome.configuration))
    if message.outcome.refusal is not None:
        out.refusal.CopyFrom(refusal_to_wire(message.outcome.refusal))
    for member in message.outcome.progress:  # how far each member has replicated the log
        out.progress.add(**_fields_of(member))


def _decode_change_reply(wire: pb.ChangeReply) -> ChangeReply:
    refusal = refusal_from_wire(wire.refusal) if wire.HasField("refusal") else None
    progress = tuple(MemberProgress(**_fields_of(member, MemberProgress)) for member in wire.progress)
    return ChangeReply(wire.change_id, ChangeOutcome(configuration_from_wire(wire.configuration), refusal, progress))


def join_to_wire(join: Join) -> pb.JoinMember:
    """Convert a `Join` to its protobuf form."""
    return pb.JoinMember(**_fields_of(join))


def join_from_wire(wire: pb.JoinMember) -> Join:
    """Convert a `Join` from its protobuf form, without validating it."""
    # A storage id identifies a node's log on disk. The replaced ones are logs that the node discarded as corrupt.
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


def _encode_ballot(out: pb.Ballot, ballot: Ballot) -> None:
    out.round, out.acceptor_id = ballot


def _encode_entry(out: pb.AcceptedValue | pb.DecidedValue, entry: AcceptedEntry | DecidedEntry) -> None:
    out.slot = entry.slot
    _encode_ballot(out.ballot, entry.ballot)
    _encode_value(out.value, entry.value)


def _encode_value(out: pb.Value, value: Value) -> None:
    match value:
        case Payload(data):
            out.payload = data
        case Noop():
            out.noop.SetInParent()
        case Configuration():
            out.configuration.CopyFrom(configuration_to_wire(value))
        case _:
            assert_never(value)


def _decode_slot(wire: Any, name: str) -> Slot:
    number = getattr(wire, name)
    if number > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"{name} {number} exceeds {SQLITE_INTEGER_MAX}")
    return Slot(number)


def _decode_value_slot(wire: Any) -> Slot:
    """Decode the slot of a value. `slot + 1` must fit an SQLite integer too, since `decided_end` will reach it."""
    number = wire.slot
    if number >= SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"slot {number} exceeds {SQLITE_INTEGER_MAX - 1}")
    return Slot(number)


def _decode_seconds(wire: Any, name: str) -> float:
    seconds: float = getattr(wire, name)
    if not math.isfinite(seconds):
        raise MalformedMessage(f"{name} is {seconds}")
    return seconds


def _decode_ballot(wire: Any, name: str = "ballot") -> Ballot:
    ballot = getattr(wire, name)
    ballot_round, acceptor_id = ballot.round, ballot.acceptor_id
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
    if (ballot.round == 0) != (ballot.acceptor_id == 0) or ballot.acceptor_id > SQLITE_INTEGER_MAX:
        raise MalformedMessage(f"invalid ballot {ballot.round}.{ballot.acceptor_id}")
    return Ballot(ballot.round, AcceptorId(ballot.acceptor_id))


def _decode_value(wire: Any) -> Value:
    value: pb.Value = wire.value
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
    # `promoting` members become voters once they have caught up. `leaving` ones are former voters being removed.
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
        read_lease_ms=wire.read_lease_ms,  # how long the leader may serve reads without asking a quorum
        storage_ids={
            AcceptorId(acceptor_id): wire.storage_ids[acceptor_id] for acceptor_id in sorted(wire.storage_ids)
        },
        promoting=tuple(map(AcceptorId, wire.promoting)),
        leaving=tuple(map(AcceptorId, wire.leaving)),
        removed=tuple(map(AcceptorId, wire.removed)),
        version=wire.version,  # the protocol version that every member supports
        change_ids=tuple(wire.change_ids),  # the ids of the latest membership changes, to recognize retries
    )


def _decode_entry(wire: pb.AcceptedValue | pb.DecidedValue) -> tuple[Slot, Ballot, Value]:
    return _decode_value_slot(wire), _decode_ballot(wire), _decode_value(wire)


# Each row has a message class, its field name in `pb.PeerMessage`, its encoder and its decoder.
_KINDS: Final[tuple[tuple[type[PeerMessage], str, Callable[[Any, Any], None], Callable[[Any], PeerMessage]], ...]] = (
    (Accept, "accept", _encode_accept, _decode_accept),
    (Accepted, "accepted", _encode_accepted, _decode_accepted),
    (Nack, "nack", _encode_nack, _decode_nack),
    (Heartbeat, "heartbeat", _encode_heartbeat, _decode_heartbeat),
    (HeartbeatReply, "heartbeat_reply", _encode_heartbeat_reply, _decode_heartbeat_reply),
    (PreVote, "pre_vote", _encode_pre_vote, _decode_pre_vote),
    (PreVoteReply, "pre_vote_reply", _encode_pre_vote_reply, _decode_pre_vote_reply),
    (Prepare, "prepare", _encode_prepare, _decode_prepare),
    (Promise, "promise", _encode_promise, _decode_promise),
    (Transfer, "transfer", _encode_transfer, _decode_transfer),
    (CatchUp, "catch_up", _encode_catch_up, _decode_catch_up),
    (Decided, "decided", _encode_decided, _decode_decided),
    (SnapshotOffer, "snapshot_offer", _encode_snapshot_offer, _decode_snapshot_offer),
    (Forward, "forward", _encode_forward, _decode_forward),
    (ForwardRejected, "forward_rejected", _encode_forward_rejected, _decode_forward_rejected),
    (ReadIndex, "read_index", _encode_read_index, _decode_read_index),
    (ReadIndexReply, "read_index_reply", _encode_read_index_reply, _decode_read_index_reply),
    (LeaseTtl, "lease_ttl", _encode_lease_ttl, _decode_lease_ttl),
    (LeaseTtlReply, "lease_ttl_reply", _encode_lease_ttl_reply, _decode_lease_ttl_reply),
    (StateDigest, "state_digest", _encode_state_digest, _decode_state_digest),
    (ChangeRequest, "change_request", _encode_change_request, _decode_change_request),
    (ChangeReply, "change_reply", _encode_change_reply, _decode_change_reply),
)
_TO_WIRE: Final = {message: (field, encoder) for message, field, encoder, _ in _KINDS}
_FROM_WIRE: Final = {field: decoder for _, field, _, decoder in _KINDS}
assert set(_TO_WIRE) == set(get_args(PeerMessage)), "a message type has no encoder"
assert set(_FROM_WIRE) == {field.name for field in pb.PeerMessage.DESCRIPTOR.fields}, "a message kind has no decoder"
