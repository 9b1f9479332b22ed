"""Conversion between the messages of `kvstore.paxos` and their protobuf form, for any driver of the core.

Decoding checks required fields, number ranges and the order of lists, so that a peer cannot trigger an assertion in the
algorithm. Stale ballots and unexpected senders are left for the algorithm to handle.
"""

import itertools
from typing import Final

from kvproto import paxos_pb2 as pb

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
    Receiving,
    SnapshotOffer,
    Transfer,
)
from kvstore.peers.transport.fields import BALLOT_OR_ZERO, VALUE_SLOT, Codec, MessageTable, by_fields, repeated
from kvstore.peers.transport.wire import MalformedMessage


def to_wire(message: Message) -> pb.PeerMessage:
    """Convert a Paxos message. Raises `ValueError` if a number does not fit its field."""
    return _TABLE.to_wire(message)


def from_wire(wire: pb.PeerMessage) -> Message:
    """Validate and convert a Paxos message. Raise `MalformedMessage` if it is invalid or is not a Paxos message."""
    message: Message = _TABLE.from_wire(wire)
    return message


def _check_accepted(message: Accepted) -> None:
    if message.start >= message.end:
        raise MalformedMessage(f"Accepted has the empty slot range [{message.start}, {message.end})")


def _check_promise(message: Promise) -> None:
    """Check that the entries ascend and lie within the *page*, the range of slots that this message covers."""
    start = message.page_start
    end = message.next_page_start
    if end is not None and end <= start:
        raise MalformedMessage(f"Promise page from slot {start} has next_page_start {end}")
    lowest_allowed_slot = int(start)
    for entry in message.accepted:
        is_past_page = end is not None and entry.slot >= end
        if entry.slot < lowest_allowed_slot or is_past_page:
            raise MalformedMessage(f"slot {entry.slot} is out of order in the page [{start}, {end})")
        lowest_allowed_slot = entry.slot + 1


def _check_decided(message: Decided) -> None:
    """Check that the entries are for consecutive slots below `decided_end`."""
    if not message.entries:
        return
    for previous, entry in itertools.pairwise(message.entries):
        if entry.slot != previous.slot + 1:
            raise MalformedMessage(f"gap between decided slots {previous.slot} and {entry.slot}")
    last_slot = message.entries[-1].slot
    if last_slot >= message.decided_end:
        raise MalformedMessage(f"decided slot {last_slot} is not below decided_end {message.decided_end}")


_ACCEPTED_ENTRIES: Final = repeated(by_fields(AcceptedEntry, slot=VALUE_SLOT))
_DECIDED_ENTRIES: Final = repeated(by_fields(DecidedEntry, slot=VALUE_SLOT))

# The codec of each message. Each keyword argument of `by_fields`, except `check`, gives a special converter for the
# field of that name.
CODECS: Final[dict[type, Codec]] = {
    PreVote: by_fields(PreVote),
    PreVoteReply: by_fields(PreVoteReply, promised=BALLOT_OR_ZERO),
    Prepare: by_fields(Prepare),
    Promise: by_fields(Promise, check=_check_promise, accepted=_ACCEPTED_ENTRIES),
    Accept: by_fields(Accept, slot=VALUE_SLOT),
    Accepted: by_fields(Accepted, check=_check_accepted),
    Nack: by_fields(Nack),
    Heartbeat: by_fields(Heartbeat),
    HeartbeatReply: by_fields(HeartbeatReply),
    Receiving: by_fields(Receiving),
    CatchUp: by_fields(CatchUp),
    Decided: by_fields(Decided, check=_check_decided, entries=_DECIDED_ENTRIES),
    SnapshotOffer: by_fields(SnapshotOffer),
    Transfer: by_fields(Transfer),
}
_TABLE: Final = MessageTable(CODECS)
