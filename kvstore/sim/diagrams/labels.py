"""Short labels for messages, log values and client calls, shared by the text trace and the diagrams."""

import enum
from collections.abc import Iterable
from typing import assert_never

from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.configuration.changes import format_nodes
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
    Receiving,
    SnapshotOffer,
    Transfer,
)
from kvstore.paxos.types import Configuration, Noop, Payload, Slot, Value, node_id_of
from kvstore.replica.messages import (
    ChangeReply,
    ChangeRequest,
    Forward,
    ForwardRejected,
    ReadIndex,
    ReadIndexReply,
    RenewLeases,
    RenewLeasesReply,
    StateDigest,
)
from kvstore.sim.engine.event_text import describe_message
from kvstore.sim.engine.events import AnyMessage, Reply
from kvstore.sim.linearizability.history import Failed, Outcome, Unknown
from kvstore.sim.linearizability.model import Put, Response


class MessageKind(enum.Enum):
    """A group of message types drawn in one color. The value is the legend text."""

    PREPARE = "Prepare"
    PROMISE = "Promise"
    ACCEPT = "Accept"
    ACCEPTED = "Accepted"
    NACK = "Nack"
    PRE_VOTE = "PreVote, PreVoteReply"
    HEARTBEAT = "Heartbeat, HeartbeatReply"
    CATCH_UP = "CatchUp, Decided"
    FORWARD = "Forward, ReadIndex"
    TRANSFER = "Transfer"  # leadership transfer
    CLIENT = "clients"


def classify_message(message: AnyMessage) -> MessageKind:
    """Return the color group of `message`."""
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
        case CatchUp() | Decided() | SnapshotOffer() | StateDigest():  # nodes compare digests to detect divergence
            return MessageKind.CATCH_UP
        case Forward() | ForwardRejected() | ReadIndex() | ReadIndexReply() | RenewLeases() | RenewLeasesReply():
            return MessageKind.FORWARD
        case Receiving() | ChangeRequest() | ChangeReply():
            return MessageKind.FORWARD
        case Transfer():
            return MessageKind.TRANSFER
        case _:
            assert_never(message)


def format_message(message: AnyMessage) -> str:
    """Return a label for `message`, omitting the fields that are not needed to follow the protocol."""
    match message:
        case PreVote():
            return "PreVote"
        case PreVoteReply():
            return "PreVoteReply: " + ("rejected" if message.has_live_leader else "granted")
        case Promise():
            # A promise with many accepted entries is split into several messages.
            more = "" if message.next_page_start is None else ", and more"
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
        case Decided(entries):
            return f"Decided: {_format_entries(entries)}"
        case Forward():
            return f"Forward: {_format_batch(message.batch)}"
        case _:
            return describe_message(message)


def format_value(value: Value) -> str:
    """Return a label for the value of a slot. In a configuration, + marks a non-voting member."""
    match value:
        case Noop():
            return "no-op"
        case Configuration():
            return f"voters {format_nodes(value.voters).replace(',', '')}" + "".join(
                f" +{node_id_of(learner)}" for learner in value.learners
            )
        case Payload(data):
            return _format_batch(CommandBatch.FromString(data))
        case _:
            assert_never(value)


def format_action(action: object) -> str:
    """Return a label for a client request. `kv-sim run` only issues puts, so other requests show just their type."""
    return _format_put(action.key, action.value) if isinstance(action, Put) else type(action).__name__


def format_outcome(outcome: Outcome | Reply) -> str:
    """Return a label for the outcome of a client request."""
    match outcome:
        case Response():
            return f"OK, revision {outcome.revision}"
        case Failed(reason):
            return f"failed: {reason}"
        case Unknown(reason):
            return f"outcome unknown: {reason}"
        case _:
            return type(outcome).__name__


def format_slots(start: Slot, end: Slot) -> str:
    """Return a label for the slots in [start, end)."""
    return f"slot {start}" if end - start == 1 else f"slots {start} to {end - 1}"


def _format_entries(entries: Iterable[AcceptedEntry | DecidedEntry]) -> str:
    labels = [f"slot {e.slot} at {e.ballot} {format_value(e.value)}" for e in entries]
    return ", ".join(labels) or "nothing"


def _format_batch(batch: CommandBatch) -> str:
    return ", ".join(map(_format_command, batch.entries)) or "clock tick"


def _format_command(entry: Entry) -> str:
    if entry.HasField("put"):
        return _format_put(entry.put.key, entry.put.value)
    return str(entry.WhichOneof("command")).replace("_", " ")


def _format_put(key: bytes, value: bytes) -> str:
    return (b"put %s=%s" % (key, value)).decode(errors="backslashreplace")
