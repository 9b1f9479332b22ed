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
    ForwardRefused,
    LeaseTimes,
    LeaseTimesReply,
    ReadIndex,
    ReadIndexReply,
    ReplicaMessage,
    StateDigest,
)
from kvstore.transport.wire import (
    MalformedMessage,
    accepted_in,
    ballot_in,
    ballot_or_none_yet,
    decided_in,
    finite,
    put_ballot,
    put_entry,
    put_value,
    slot_in,
    value_in,
    value_slot_in,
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
    put_ballot(out.ballot, message.ballot)
    out.slot = message.slot
    put_value(out.value, message.value)
    out.decided_end = message.decided_end


def _accept(wire: pb.Accept) -> Accept:
    return Accept(ballot_in(wire), value_slot_in(wire), value_in(wire), slot_in(wire, "decided_end"))


def _put_accepted(out: pb.Accepted, message: Accepted) -> None:
    put_ballot(out.ballot, message.ballot)
    out.start = message.start
    out.end = message.end


def _accepted(wire: pb.Accepted) -> Accepted:
    start, end = slot_in(wire, "start"), slot_in(wire, "end")
    if start >= end:
        raise MalformedMessage(f"a run of accepted slots that is empty: [{start}, {end})")
    return Accepted(ballot_in(wire), start, end)


def _put_nack(out: pb.Nack, message: Nack) -> None:
    put_ballot(out.promised, message.promised)


def _nack(wire: pb.Nack) -> Nack:
    return Nack(ballot_in(wire, "promised"))


def _put_heartbeat(out: pb.Heartbeat, message: Heartbeat) -> None:
    put_ballot(out.ballot, message.ballot)
    out.decided_end = message.decided_end
    out.read_round = message.read_round
    out.sent_at = message.sent_at
    out.answer_s = message.quorum_rto_s


def _heartbeat(wire: pb.Heartbeat) -> Heartbeat:
    return Heartbeat(
        ballot_in(wire),
        slot_in(wire, "decided_end"),
        wire.read_round,
        finite(wire, "sent_at"),
        finite(wire, "answer_s"),
    )


def _put_heartbeat_reply(out: pb.HeartbeatReply, message: HeartbeatReply) -> None:
    put_ballot(out.ballot, message.ballot)
    out.read_round = message.read_round
    out.sent_at = message.sent_at
    out.decided_end = message.decided_end
    out.lease_s = message.lease_s


def _heartbeat_reply(wire: pb.HeartbeatReply) -> HeartbeatReply:
    return HeartbeatReply(
        ballot_in(wire),
        wire.read_round,
        finite(wire, "sent_at"),
        slot_in(wire, "decided_end"),
        finite(wire, "lease_s"),
    )


# Elections


def _put_suspect(out: pb.Suspect, message: PreVote) -> None:
    out.suspicion = message.pre_vote_id


def _suspect(wire: pb.Suspect) -> PreVote:
    return PreVote(wire.suspicion)


def _put_suspect_reply(out: pb.SuspectReply, message: PreVoteReply) -> None:
    out.suspicion = message.pre_vote_id
    out.hears_leader = message.has_live_leader
    put_ballot(out.promised, message.promised)
    out.decided_end = message.decided_end


def _suspect_reply(wire: pb.SuspectReply) -> PreVoteReply:
    promised = ballot_or_none_yet(wire, "promised")
    return PreVoteReply(wire.suspicion, wire.hears_leader, promised, slot_in(wire, "decided_end"))


def _put_prepare(out: pb.Prepare, message: Prepare) -> None:
    put_ballot(out.ballot, message.ballot)
    out.from_slot = message.from_slot
    if message.transferred_from is not None:
        put_ballot(out.released, message.transferred_from)


def _prepare(wire: pb.Prepare) -> Prepare:
    released = ballot_in(wire, "released") if wire.HasField("released") else None
    return Prepare(ballot_in(wire), slot_in(wire, "from_slot"), released)


def _put_promise(out: pb.Promise, message: Promise) -> None:
    put_ballot(out.ballot, message.ballot)
    out.from_slot = message.from_slot
    for entry in message.accepted:
        put_entry(out.accepted.add(), entry)
    out.last_page = message.next_slot is None
    out.next_slot = message.next_slot or 0
    out.decided_end = message.decided_end
    out.first_slot = message.first_slot


def _promise(wire: pb.Promise) -> Promise:
    from_slot = slot_in(wire, "from_slot")
    next_slot = None if wire.last_page else slot_in(wire, "next_slot")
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
        ballot=ballot_in(wire),
        from_slot=from_slot,
        accepted=entries,
        next_slot=next_slot,
        decided_end=slot_in(wire, "decided_end"),
        first_slot=slot_in(wire, "first_slot"),
    )


def _put_transfer(out: pb.Transfer, message: Transfer) -> None:
    put_ballot(out.ballot, message.ballot)


def _transfer(wire: pb.Transfer) -> Transfer:
    return Transfer(ballot_in(wire))


# Who is behind


def _put_catch_up(out: pb.CatchUp, message: CatchUp) -> None:
    out.from_slot = message.from_slot


def _catch_up(wire: pb.CatchUp) -> CatchUp:
    return CatchUp(slot_in(wire, "from_slot"))


def _put_decided(out: pb.Decided, message: Decided) -> None:
    for entry in message.entries:
        put_entry(out.values.add(), entry)
    out.decided_end = message.decided_end


def _decided(wire: pb.Decided) -> Decided:
    entries = decided_in(wire.values)
    decided_end = slot_in(wire, "decided_end")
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
    return SnapshotOffer(slot_in(wire, "first_slot"), slot_in(wire, "decided_end"))


# Between replicas


def _put_forward(out: pb.Forward, message: Forward) -> None:
    out.number = message.number
    out.batch.CopyFrom(message.batch)


def _forward(wire: pb.Forward) -> Forward:
    return Forward(wire.number, wire.batch)


def _put_forward_refused(out: pb.ForwardRefused, message: ForwardRefused) -> None:
    out.number = message.number


def _forward_refused(wire: pb.ForwardRefused) -> ForwardRefused:
    return ForwardRefused(wire.number)


def _put_read_index(out: pb.ReadIndex, message: ReadIndex) -> None:
    out.request = message.request


def _read_index(wire: pb.ReadIndex) -> ReadIndex:
    return ReadIndex(wire.request)


def _put_read_index_reply(out: pb.ReadIndexReply, message: ReadIndexReply) -> None:
    out.request = message.request
    out.confirmed = message.confirmed
    out.index = message.index


def _read_index_reply(wire: pb.ReadIndexReply) -> ReadIndexReply:
    return ReadIndexReply(wire.request, wire.confirmed, slot_in(wire, "index"))


def _put_lease_times(out: pb.LeaseTimes, message: LeaseTimes) -> None:
    out.request = message.request
    out.renew = message.renew
    out.lease_ids.extend(message.lease_ids)


def _lease_times(wire: pb.LeaseTimes) -> LeaseTimes:
    return LeaseTimes(wire.request, wire.renew, tuple(wire.lease_ids))


def _put_lease_times_reply(out: pb.LeaseTimesReply, message: LeaseTimesReply) -> None:
    out.request = message.request
    out.lease_ids.extend(message.left_s)
    out.left_s.extend(message.left_s.values())


def _lease_times_reply(wire: pb.LeaseTimesReply) -> LeaseTimesReply:
    if len(wire.lease_ids) != len(wire.left_s):
        raise MalformedMessage(f"{len(wire.left_s)} times for {len(wire.lease_ids)} leases")
    return LeaseTimesReply(wire.request, dict(zip(wire.lease_ids, wire.left_s, strict=True)))


def _put_state_digest(out: pb.StateDigest, message: StateDigest) -> None:
    out.end = message.end
    out.digest = message.digest
    out.version = message.version
    out.begun_at = message.begun_at


def _state_digest(wire: pb.StateDigest) -> StateDigest:
    return StateDigest(slot_in(wire, "end"), wire.digest, wire.version, slot_in(wire, "begun_at"))


_KINDS: Final[tuple[tuple[type[PeerMessage], str, Callable[[Any, Any], None], Callable[[Any], PeerMessage]], ...]] = (
    (Accept, "accept", _put_accept, _accept),
    (Accepted, "accepted", _put_accepted, _accepted),
    (Nack, "nack", _put_nack, _nack),
    (Heartbeat, "heartbeat", _put_heartbeat, _heartbeat),
    (HeartbeatReply, "heartbeat_reply", _put_heartbeat_reply, _heartbeat_reply),
    (PreVote, "suspect", _put_suspect, _suspect),
    (PreVoteReply, "suspect_reply", _put_suspect_reply, _suspect_reply),
    (Prepare, "prepare", _put_prepare, _prepare),
    (Promise, "promise", _put_promise, _promise),
    (Transfer, "transfer", _put_transfer, _transfer),
    (CatchUp, "catch_up", _put_catch_up, _catch_up),
    (Decided, "decided", _put_decided, _decided),
    (SnapshotOffer, "snapshot_offer", _put_snapshot_offer, _snapshot_offer),
    (Forward, "forward", _put_forward, _forward),
    (ForwardRefused, "forward_refused", _put_forward_refused, _forward_refused),
    (ReadIndex, "read_index", _put_read_index, _read_index),
    (ReadIndexReply, "read_index_reply", _put_read_index_reply, _read_index_reply),
    (LeaseTimes, "lease_times", _put_lease_times, _lease_times),
    (LeaseTimesReply, "lease_times_reply", _put_lease_times_reply, _lease_times_reply),
    (StateDigest, "state_digest", _put_state_digest, _state_digest),
)
_TO_WIRE: Final = {message: (field, put) for message, field, put, _ in _KINDS}
_FROM_WIRE: Final = {field: take for _, field, _, take in _KINDS}
assert set(_TO_WIRE) == set(get_args(PeerMessage)), "every kind can be encoded"
assert set(_FROM_WIRE) == {field.name for field in pb.PeerMessage.DESCRIPTOR.fields}, "every kind can be decoded"
