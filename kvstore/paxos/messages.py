"""Messages between consensus nodes. Phase numbers follow "Paxos Made Simple", §2.2.

A `decided_end` field is always the first slot that the message's sender has not decided.

Four messages are sent only once the sender's log is on disk: Prepare, Promise, Accepted, and a Nack that answers a
Prepare. All other messages are sent immediately.
"""

from typing import Generic, TypeVar

from kvstore.paxos.types import AcceptorId, Ballot, Slot, Value, immutable


@immutable
class PreVote:
    """Checks, before a campaign, whether the receiver has a live leader (Raft thesis, §9.6)."""

    pre_vote_id: int


@immutable
class PreVoteReply:
    """Reply to PreVote, which grants the pre-vote unless `has_live_leader` is set.

    `promised` is the sender's promised ballot. It lets the receiver choose a ballot that is high enough to win.
    """

    pre_vote_id: int
    has_live_leader: bool
    promised: Ballot
    decided_end: Slot


@immutable
class Prepare:
    """Phase 1a: a candidate asks the receiver to promise `ballot` and to report its votes.

    One Prepare covers all slots from `page_start` on. If the votes do not fit in one Promise, the candidate sends
    another Prepare with a higher `page_start` to get the next page of votes.
    """

    ballot: Ballot
    page_start: Slot


@immutable
class AcceptedEntry:
    """An acceptor's latest vote in one slot."""

    slot: Slot
    ballot: Ballot
    value: Value


@immutable
class Promise:
    """Phase 1b: the sender will accept nothing below `ballot`, and reports the votes that it has cast so far.

    An acceptor with many votes reports them in several pages, each requested by its own Prepare.

    Attributes:
        accepted: The sender's votes in the undecided slots from `page_start` on.
        next_page_start: Where the next page begins, or None if this is the last one.
    """

    ballot: Ballot
    page_start: Slot
    accepted: tuple[AcceptedEntry, ...]
    next_page_start: Slot | None
    decided_end: Slot
    first_slot: Slot


@immutable
class Accept:
    """Phase 2a: the leader proposes `value` in `slot`."""

    ballot: Ballot
    slot: Slot
    value: Value
    decided_end: Slot


@immutable
class Accepted:
    """Phase 2b: the sender durably accepted every slot in [start, end) in exactly this ballot.

    Followers send this message to the leader. If the leader and one follower together form a quorum, the leader may
    also send this message to that follower, to *share* its own vote (see `shared_votes`).
    """

    ballot: Ballot
    start: Slot
    end: Slot


@immutable
class Nack:
    """Rejects a Prepare, Accept or Heartbeat whose ballot is below `promised`."""

    promised: Ballot


@immutable
class Heartbeat:
    """Shows that the leader is alive and requests confirmation of its leadership.

    The reply echoes `heartbeat_number` and `sent_at`. `sent_at` is a time on the leader's clock, from which the leader
    computes the round-trip time. `round_trip_timeout_s` is the leader's retransmission timeout for a round trip to a
    quorum, or 0 until measured.
    """

    ballot: Ballot
    decided_end: Slot
    heartbeat_number: int
    sent_at: float
    round_trip_timeout_s: float = 0.0
    context: bytes = b""  # the sender's `Paxos.context`


@immutable
class HeartbeatReply:
    """Confirms that the sender has promised no ballot above the leader's.

    `is_syncing` says that some of the sender's log records are not durable yet. A vote that the leader has not received
    may then just be waiting for the sender's disk.
    """

    ballot: Ballot
    heartbeat_number: int
    sent_at: float
    decided_end: Slot
    context: bytes = b""  # the sender's `Paxos.context`
    is_syncing: bool = False


@immutable
class Receiving:
    """Tells a peer that this node is in the middle of receiving a large message from that peer.

    The peer learns from it that this node is alive. Unlike a HeartbeatReply, it does not confirm the peer's leadership.
    """


@immutable
class CatchUp:
    """Requests the decided slots from `page_start` on: at most `entries_max` slots and `bytes_max` bytes.

    The reply includes the first slot even if that slot alone exceeds `bytes_max`.
    """

    page_start: Slot
    entries_max: int = 1
    bytes_max: int = 0


@immutable
class DecidedEntry:
    """A decided value and a ballot in which it was accepted. Learning it does not raise the receiver's promise."""

    slot: Slot
    ballot: Ballot
    value: Value


@immutable
class Decided:
    """Reply to CatchUp: one page of consecutive decided slots."""

    entries: tuple[DecidedEntry, ...]
    decided_end: Slot


@immutable
class SnapshotOffer:
    """Reply to CatchUp: the slots below `first_slot` are available only as a snapshot."""

    first_slot: Slot
    decided_end: Slot


@immutable
class Transfer:
    """The leader has stopped proposing, and the receiver should campaign now (TimeoutNow in the Raft thesis, §3.10)."""

    ballot: Ballot


Message = (
    PreVote
    | PreVoteReply
    | Prepare
    | Promise
    | Accept
    | Accepted
    | Nack
    | Heartbeat
    | HeartbeatReply
    | Receiving
    | CatchUp
    | Decided
    | SnapshotOffer
    | Transfer
)


Content_co = TypeVar("Content_co", covariant=True)


@immutable
class Envelope(Generic[Content_co]):
    """A message and its destination. It is generic so that a driver can also use it for messages of its own."""

    to: AcceptorId
    message: Content_co
