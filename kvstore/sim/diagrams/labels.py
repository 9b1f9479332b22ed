"""Messages and values in the few words that fit on a line or on an arrow, and the kinds that they are coloured by."""

import enum
from collections.abc import Iterable
from typing import assert_never

from kvproto.command_pb2 import CommandBatch, Entry
from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest

from kvstore.paxos.messages import (
    Accept,
    Accepted,
    AcceptedEntry,
    CatchUp,
    Decided,
    DecidedEntry,
    Heartbeat,
    HeartbeatReply,
    Nack,
    Prepare,
    PreVote,
    PreVoteReply,
    Promise,
    SnapshotOffer,
    Transfer,
)
from kvstore.paxos.types import Configuration, Noop, Payload, Slot, Value
from kvstore.replica.messages import (
    Forward,
    ForwardRejected,
    LeaseTtl,
    LeaseTtlReply,
    ReadIndex,
    ReadIndexReply,
    StateDigest,
)
from kvstore.sim.engine.events import AnyMessage, LeaseOrLockRequest, Reply
from kvstore.sim.linearizability.history import Failed, Outcome, Unknown
from kvstore.sim.linearizability.model import Action, CompareAndSwap, Delete, Put, Range, Response

__all__ = [
    "MessageKind",
    "classify_message",
    "format_action",
    "format_message",
    "format_outcome",
    "format_slots",
    "format_value",
]


class MessageKind(enum.Enum):
    """What a message is for. The value is how legends name it."""

    PREPARE = "Prepare"
    PROMISE = "Promise"
    ACCEPT = "Accept"
    ACCEPTED = "Accepted"
    NACK = "Nack"
    PRE_VOTE = "PreVote, PreVoteReply"
    HEARTBEAT = "Heartbeat, HeartbeatReply"
    CATCH_UP = "CatchUp, Decided"
    FORWARD = "Forward, ReadIndex"
    TRANSFER = "Transfer"
    CLIENT = "clients"


def classify_message(message: AnyMessage) -> MessageKind:
    match message:
        case Prepare():
            return MessageKind.PREPARE
        case Promise():
            return MessageKind.PROMISE
        case Accept():
            return MessageKind.ACCEPT
        case Accepted():
            return MessageKind.ACCEPTED
        case Nack():
            return MessageKind.NACK
        case PreVote() | PreVoteReply():
            return MessageKind.PRE_VOTE
        case Heartbeat() | HeartbeatReply():
            return MessageKind.HEARTBEAT
        case CatchUp() | Decided() | SnapshotOffer() | StateDigest():
            return MessageKind.CATCH_UP
        case Forward() | ForwardRejected() | ReadIndex() | ReadIndexReply() | LeaseTtl() | LeaseTtlReply():
            return MessageKind.FORWARD
        case Transfer():
            return MessageKind.TRANSFER
        case _:
            assert_never(message)


def format_message(message: AnyMessage) -> str:
    match message:
        case PreVote():
            return "Suspect: I hear no leader, do you?"
        case PreVoteReply():
            return "SuspectReply: " + ("I hear a leader" if message.has_live_leader else "neither do I")
        case Prepare(ballot, from_slot):
            return f"Prepare {ballot} from slot {from_slot}"
        case Promise():
            more = "" if message.next_slot is None else ", and more"
            return f"Promise {message.ballot}: accepted {_format_entries(message.accepted)}{more}"
        case Accept():
            return f"Accept {message.ballot} slot {message.slot}: {format_value(message.value)}"
        case Accepted(ballot, start, end):
            return f"Accepted {ballot} {format_slots(start, end)}"
        case Nack(promised):
            return f"Nack: promised {promised}"
        case Heartbeat():
            return f"Heartbeat {message.ballot}: decided below {message.decided_end}"
        case HeartbeatReply():
            return f"HeartbeatReply {message.ballot}: decided below {message.decided_end}"
        case CatchUp(from_slot):
            return f"CatchUp from slot {from_slot}"
        case Decided(entries):
            return f"Decided: {_format_entries(entries)}"
        case SnapshotOffer(first_slot):
            return f"SnapshotOffer from slot {first_slot}"
        case Transfer(ballot):
            return f"Transfer {ballot}: lead, please"
        case Forward():
            return f"Forward: {_format_batch(message.batch)}"
        case ForwardRejected():
            return "ForwardRefused: nothing of it was proposed"
        case StateDigest():
            return f"StateDigest: my state at slot {message.end}"
        case ReadIndex():
            return "ReadIndex"
        case ReadIndexReply():
            return "ReadIndexReply: " + (f"read at {message.index}" if message.confirmed else "not confirmed")
        case LeaseTtl():
            return f"LeaseTimes: {'renew' if message.renew else 'look at'} {' '.join(map(str, message.lease_ids))}"
        case LeaseTtlReply():
            times = ", ".join(f"{lease_id} has {left_s} s" for lease_id, left_s in message.remaining_s.items())
            return f"LeaseTimesReply: {times or 'refused'}"
        case _:
            assert_never(message)


def format_value(value: Value) -> str:
    match value:
        case Noop():
            return "no-op"
        case Configuration():
            return f"configuration {value.epoch}"
        case Payload(data):
            return _format_batch(CommandBatch.FromString(data))
        case _:
            assert_never(value)


def format_action(action: Action | LeaseOrLockRequest | None) -> str:
    match action:
        case None:
            return "open a session"
        case Put(key, value):
            return f"put {_text(key)}={_text(value)}"
        case Range(key):
            return f"read {_text(key)}"
        case Delete(key):
            return f"delete {_text(key)}"
        case CompareAndSwap():
            return f"compare and swap {_text(action.key)}"
        case LeaseGrantRequest():
            return f"grant lease {action.ID} for {action.TTL} s"
        case LeaseKeepAliveRequest():
            return f"renew lease {action.ID}"
        case LeaseRevokeRequest():
            return f"revoke lease {action.ID}"
        case LockRequest():
            return f"lock {_text(action.name)}"
        case UnlockRequest():
            return f"unlock {_text(action.key)}"
        case _:
            assert_never(action)


def format_outcome(outcome: Outcome | Reply) -> str:
    match outcome:
        case Response():
            return f"done, revision {outcome.revision}"
        case Failed(reason):
            return f"certainly not done: {reason}"
        case Unknown(reason):
            return f"nobody knows: {reason}"
        case LeaseKeepAliveResponse():
            return f"it has {outcome.TTL} s" if outcome.TTL else "it is gone"
        case _:
            return type(outcome).__name__


def format_slots(start: Slot, end: Slot) -> str:
    """Of the slots [start, end)."""
    return f"slot {start}" if end - start == 1 else f"slots {start} to {end - 1}"


def _format_entries(entries: Iterable[AcceptedEntry | DecidedEntry]) -> str:
    labels = [f"slot {e.slot} at {e.ballot} {format_value(e.value)}" for e in entries]
    return ", ".join(labels) or "nothing"


def _format_batch(batch: CommandBatch) -> str:
    return ", ".join(map(_format_command, batch.entries))


def _format_command(entry: Entry) -> str:
    match entry.WhichOneof("command"):
        case "put":
            return f"put {_text(entry.put.key)}={_text(entry.put.value)}"
        case "delete_range":
            return f"delete {_text(entry.delete_range.key)}"
        case "txn":
            return f"compare and swap {_text(entry.txn.compare[0].key)}" if entry.txn.compare else "transaction"
        case "lease_grant":
            return format_action(entry.lease_grant)
        case "lease_revoke":
            return format_action(entry.lease_revoke)
        case "expire_leases":
            return f"end leases {' '.join(map(str, entry.expire_leases.ids)) or 'of nobody'}"
        case other:
            return str(other).replace("_", " ")


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")
