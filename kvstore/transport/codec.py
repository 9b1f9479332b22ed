"""The messages of ``kvstore.paxos`` and ``kvstore.replica`` as bytes, and back: each kind's two ways side by side.

The rooms inside speak frozen dataclasses, the wire speaks ``kvproto.paxos_pb2``; nobody else knows both. What comes in
is *well formed*: beside what ``parts`` sees to, lists are ordered as the core may assume. So an assertion in the core
means a wrong core, never a strange peer. Whether a message is *right* (its ballot, its sender) is the core's to judge.

Protobufs are filled in place: handing a finished message to another's constructor copies it, and an Accept may hold
hundreds of kilobytes.
"""

import itertools
from collections.abc import Callable
from typing import Any, Final, get_args

from google.protobuf.message import DecodeError
from kvproto import paxos_pb2 as pb

from kvstore.paxos.messages import (
    Accept,
    Accepted,
    CatchUp,
    Decided,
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
from kvstore.replica.messages import (
    Forward,
    ForwardRejected,
    LeaseTtl,
    LeaseTtlReply,
    ReadIndex,
    ReadIndexReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.transport.wire import (
    MalformedMessage,
    accepted_in,
    decided_in,
    decode_ballot,
    decode_ballot_or_zero,
    decode_seconds,
    decode_slot,
    decode_value,
    decode_value_slot,
    encode_ballot,
    encode_entry,
    encode_value,
)

__all__ = ["PeerMessage", "decode", "decode_messages", "encode"]

PeerMessage = Message | ReplicaMessage


def encode(message: PeerMessage) -> bytes:
    """A serialized ``PeerMessage``. A number that its field cannot hold is a fault of ours: ValueError."""
    field, put = _TO_WIRE[type(message)]
    out = pb.PeerMessage()
    put(getattr(out, field), message)
    return out.SerializeToString()


def decode(raw: bytes) -> PeerMessage:
    """What ``encode`` encoded; MalformedMessage for anything that it cannot have made."""
    try:
        message = pb.PeerMessage.FromString(raw)
    except DecodeError as error:
        raise MalformedMessage(f"{len(raw)} bytes are not a message: {error}") from error
    return _from_wire(message)


def decode_messages(frame: pb.Frame) -> list[PeerMessage]:
    """The frame's messages, in their order; MalformedMessage if any of them is malformed."""
    return [_from_wire(message) for message in frame.messages[:]]  # a copy of the list is read faster than itself


def _from_wire(message: pb.PeerMessage) -> PeerMessage:
    kind = message.WhichOneof("kind")
    if kind is None:
        raise MalformedMessage("a message of no known kind")
    return _FROM_WIRE[kind](getattr(message, kind))


# Each round


def _put_accept(out: pb.Accept, message: Accept) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.slot = message.slot
    encode_value(out.value, message.value)
    out.decided_end = message.decided_end


def _accept(wire: pb.Accept) -> Accept:
    return Accept(decode_ballot(wire), decode_value_slot(wire), decode_value(wire), decode_slot(wire, "decided_end"))


def _put_accepted(out: pb.Accepted, message: Accepted) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.start = message.start
    out.end = message.end


def _accepted(wire: pb.Accepted) -> Accepted:
    start, end = decode_slot(wire, "start"), decode_slot(wire, "end")
    if start >= end:
        raise MalformedMessage(f"a run of accepted slots that is empty: [{start}, {end})")
    return Accepted(decode_ballot(wire), start, end)


def _put_nack(out: pb.Nack, message: Nack) -> None:
    encode_ballot(out.promised, message.promised)


def _nack(wire: pb.Nack) -> Nack:
    return Nack(decode_ballot(wire, "promised"))


def _put_heartbeat(out: pb.Heartbeat, message: Heartbeat) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.decided_end = message.decided_end
    out.read_round = message.read_round
    out.sent_at = message.sent_at
    out.quorum_rto_s = message.quorum_rto_s


def _heartbeat(wire: pb.Heartbeat) -> Heartbeat:
    return Heartbeat(
        decode_ballot(wire),
        decode_slot(wire, "decided_end"),
        wire.read_round,
        decode_seconds(wire, "sent_at"),
        decode_seconds(wire, "quorum_rto_s"),
    )


def _put_heartbeat_reply(out: pb.HeartbeatReply, message: HeartbeatReply) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.read_round = message.read_round
    out.sent_at = message.sent_at
    out.decided_end = message.decided_end
    out.lease_s = message.lease_s


def _heartbeat_reply(wire: pb.HeartbeatReply) -> HeartbeatReply:
    return HeartbeatReply(
        decode_ballot(wire),
        wire.read_round,
        decode_seconds(wire, "sent_at"),
        decode_slot(wire, "decided_end"),
        decode_seconds(wire, "lease_s"),
    )


# Elections


def _put_pre_vote(out: pb.PreVote, message: PreVote) -> None:
    out.pre_vote_id = message.pre_vote_id


def _pre_vote(wire: pb.PreVote) -> PreVote:
    return PreVote(wire.pre_vote_id)


def _put_pre_vote_reply(out: pb.PreVoteReply, message: PreVoteReply) -> None:
    out.pre_vote_id = message.pre_vote_id
    out.has_live_leader = message.has_live_leader
    encode_ballot(out.promised, message.promised)
    out.decided_end = message.decided_end


def _pre_vote_reply(wire: pb.PreVoteReply) -> PreVoteReply:
    promised = decode_ballot_or_zero(wire, "promised")
    return PreVoteReply(wire.pre_vote_id, wire.has_live_leader, promised, decode_slot(wire, "decided_end"))


def _put_prepare(out: pb.Prepare, message: Prepare) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.from_slot = message.from_slot
    if message.transferred_from is not None:
        encode_ballot(out.transferred_from, message.transferred_from)


def _prepare(wire: pb.Prepare) -> Prepare:
    transferred_from = decode_ballot(wire, "transferred_from") if wire.HasField("transferred_from") else None
    return Prepare(decode_ballot(wire), decode_slot(wire, "from_slot"), transferred_from)


def _put_promise(out: pb.Promise, message: Promise) -> None:
    encode_ballot(out.ballot, message.ballot)
    out.from_slot = message.from_slot
    for entry in message.accepted:
        encode_entry(out.accepted.add(), entry)
    out.last_page = message.next_slot is None
    out.next_slot = message.next_slot or 0
    out.decided_end = message.decided_end
    out.first_slot = message.first_slot


def _promise(wire: pb.Promise) -> Promise:
    from_slot = decode_slot(wire, "from_slot")
    next_slot = None if wire.last_page else decode_slot(wire, "next_slot")
    if next_slot is None and wire.next_slot:
        raise MalformedMessage(f"a last page of a promise that goes on at slot {wire.next_slot}")
    if next_slot is not None and next_slot <= from_slot:
        raise MalformedMessage(f"a page of a promise from slot {from_slot} goes on at slot {next_slot}")
    entries = accepted_in(wire.accepted)
    expected = int(from_slot)
    for entry in entries:
        if entry.slot < expected or (next_slot is not None and entry.slot >= next_slot):
            raise MalformedMessage(f"slot {entry.slot} is out of order in the page [{from_slot}, {next_slot})")
        expected = entry.slot + 1
    return Promise(
        ballot=decode_ballot(wire),
        from_slot=from_slot,
        accepted=entries,
        next_slot=next_slot,
        decided_end=decode_slot(wire, "decided_end"),
        first_slot=decode_slot(wire, "first_slot"),
    )


def _put_transfer(out: pb.Transfer, message: Transfer) -> None:
    encode_ballot(out.ballot, message.ballot)


def _transfer(wire: pb.Transfer) -> Transfer:
    return Transfer(decode_ballot(wire))


# Who is behind


def _put_catch_up(out: pb.CatchUp, message: CatchUp) -> None:
    out.from_slot = message.from_slot


def _catch_up(wire: pb.CatchUp) -> CatchUp:
    return CatchUp(decode_slot(wire, "from_slot"))


def _put_decided(out: pb.Decided, message: Decided) -> None:
    for entry in message.entries:
        encode_entry(out.values.add(), entry)
    out.decided_end = message.decided_end


def _decided(wire: pb.Decided) -> Decided:
    entries = decided_in(wire.values)
    decided_end = decode_slot(wire, "decided_end")
    for before, entry in itertools.pairwise(entries):
        if entry.slot != before.slot + 1:
            raise MalformedMessage(f"a gap between the decided slots {before.slot} and {entry.slot}")
    if entries and entries[-1].slot >= decided_end:
        raise MalformedMessage(f"slot {entries[-1].slot} is sent as decided by a peer that decided up to {decided_end}")
    return Decided(entries, decided_end)


def _put_snapshot_offer(out: pb.SnapshotOffer, message: SnapshotOffer) -> None:
    out.first_slot = message.first_slot
    out.decided_end = message.decided_end


def _snapshot_offer(wire: pb.SnapshotOffer) -> SnapshotOffer:
    return SnapshotOffer(decode_slot(wire, "first_slot"), decode_slot(wire, "decided_end"))


# Between replicas


def _put_forward(out: pb.Forward, message: Forward) -> None:
    out.number = message.number
    out.batch.CopyFrom(message.batch)


def _forward(wire: pb.Forward) -> Forward:
    return Forward(wire.number, wire.batch)


def _put_forward_rejected(out: pb.ForwardRejected, message: ForwardRejected) -> None:
    out.number = message.number


def _forward_rejected(wire: pb.ForwardRejected) -> ForwardRejected:
    return ForwardRejected(wire.number)


def _put_read_index(out: pb.ReadIndex, message: ReadIndex) -> None:
    out.request = message.request


def _read_index(wire: pb.ReadIndex) -> ReadIndex:
    return ReadIndex(wire.request)


def _put_read_index_reply(out: pb.ReadIndexReply, message: ReadIndexReply) -> None:
    out.request = message.request
    out.confirmed = message.confirmed
    out.index = message.index


def _read_index_reply(wire: pb.ReadIndexReply) -> ReadIndexReply:
    return ReadIndexReply(wire.request, wire.confirmed, decode_slot(wire, "index"))


def _put_lease_ttl(out: pb.LeaseTtl, message: LeaseTtl) -> None:
    out.request = message.request
    out.renew = message.renew
    out.lease_ids.extend(message.lease_ids)


def _lease_ttl(wire: pb.LeaseTtl) -> LeaseTtl:
    return LeaseTtl(wire.request, wire.renew, tuple(wire.lease_ids))


def _put_lease_ttl_reply(out: pb.LeaseTtlReply, message: LeaseTtlReply) -> None:
    out.request = message.request
    out.lease_ids.extend(message.remaining_s)
    out.remaining_s.extend(message.remaining_s.values())


def _lease_ttl_reply(wire: pb.LeaseTtlReply) -> LeaseTtlReply:
    if len(wire.lease_ids) != len(wire.remaining_s):
        raise MalformedMessage(f"{len(wire.remaining_s)} times for {len(wire.lease_ids)} leases")
    return LeaseTtlReply(wire.request, dict(zip(wire.lease_ids, wire.remaining_s, strict=True)))


def _put_state_digest(out: pb.StateDigest, message: StateDigest) -> None:
    out.end = message.end
    out.digest = message.digest
    out.version = message.version
    out.start_slot = message.start_slot


def _state_digest(wire: pb.StateDigest) -> StateDigest:
    return StateDigest(decode_slot(wire, "end"), wire.digest, wire.version, decode_slot(wire, "start_slot"))


_KINDS: Final[tuple[tuple[type[PeerMessage], str, Callable[[Any, Any], None], Callable[[Any], PeerMessage]], ...]] = (
    (Accept, "accept", _put_accept, _accept),
    (Accepted, "accepted", _put_accepted, _accepted),
    (Nack, "nack", _put_nack, _nack),
    (Heartbeat, "heartbeat", _put_heartbeat, _heartbeat),
    (HeartbeatReply, "heartbeat_reply", _put_heartbeat_reply, _heartbeat_reply),
    (PreVote, "pre_vote", _put_pre_vote, _pre_vote),
    (PreVoteReply, "pre_vote_reply", _put_pre_vote_reply, _pre_vote_reply),
    (Prepare, "prepare", _put_prepare, _prepare),
    (Promise, "promise", _put_promise, _promise),
    (Transfer, "transfer", _put_transfer, _transfer),
    (CatchUp, "catch_up", _put_catch_up, _catch_up),
    (Decided, "decided", _put_decided, _decided),
    (SnapshotOffer, "snapshot_offer", _put_snapshot_offer, _snapshot_offer),
    (Forward, "forward", _put_forward, _forward),
    (ForwardRejected, "forward_rejected", _put_forward_rejected, _forward_rejected),
    (ReadIndex, "read_index", _put_read_index, _read_index),
    (ReadIndexReply, "read_index_reply", _put_read_index_reply, _read_index_reply),
    (LeaseTtl, "lease_ttl", _put_lease_ttl, _lease_ttl),
    (LeaseTtlReply, "lease_ttl_reply", _put_lease_ttl_reply, _lease_ttl_reply),
    (StateDigest, "state_digest", _put_state_digest, _state_digest),
)
_TO_WIRE: Final = {message: (field, put) for message, field, put, _ in _KINDS}
_FROM_WIRE: Final = {field: take for _, field, _, take in _KINDS}
assert set(_TO_WIRE) == set(get_args(PeerMessage)), "every kind can be encoded"
assert set(_FROM_WIRE) == {field.name for field in pb.PeerMessage.DESCRIPTOR.fields}, "every kind can be decoded"
