"""One attempt of a client at one node, and how it may end.

What the checkers' model has an action for, clients ask by that; about leases and locks they ask in the API's own
messages.

What happens in a run, as typed events: a trace is made of these, and diagrams, stories and counters of traces.

Every event has ``at``, the virtual time in seconds. A message has a number for its whole way; a copy that the network
makes has a number of its own. ``causes`` are the numbers of the messages that the sender had taken in the turn in which
it sent this one: none where a timer, a client or a disk was the reason.

Events on their way to whoever listens: counters, a memory of the last ones, and any subscriber.

Without a subscriber an event costs its construction and no more: text is made only where it is wanted
(``kvstore.sim.engine.event_text``).
"""

import enum
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvproto.command_pb2 import Entry
from kvproto.etcd.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    RangeRequest,
    RangeResponse,
)

from kvstore.paxos.durability import Write
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Message
from kvstore.paxos.types import Ballot, NodeId, Slot, Value
from kvstore.replica.messages import ReplicaMessage
from kvstore.sim.linearizability.history import Failed, Outcome, Unknown
from kvstore.sim.linearizability.model import Action
from kvstore.state.results import Result

__all__ = [
    "LOCK_NAME",
    "AnyMessage",
    "Call",
    "ClientCalled",
    "ClientReturned",
    "CommitLost",
    "CommitPersisted",
    "CommitStarted",
    "Consistency",
    "Decided",
    "DropCause",
    "Event",
    "FaultBegan",
    "FaultEnded",
    "LeadershipChanged",
    "LeaseOrLockRequest",
    "LinkLost",
    "LinkUp",
    "LogReset",
    "MessageDelivered",
    "MessageDropped",
    "MessageDuplicated",
    "MessageSent",
    "PhaseBegan",
    "ProcessCrashed",
    "ProcessPaused",
    "ProcessResumed",
    "ProcessStarted",
    "Reply",
    "SlotsApplied",
    "SnapshotInstalled",
    "TimerFired",
    "Trace",
]

LOCK_NAME: Final = b"lock"
"""The name of the one lock that clients compete for."""

LeaseOrLockRequest = LeaseGrantRequest | LeaseKeepAliveRequest | LeaseRevokeRequest | LockRequest | UnlockRequest

Reply = Result | RangeResponse | LeaseKeepAliveResponse | LockResponse | UnlockResponse | Failed | Unknown
"""``Failed``: certainly not applied and never will be. ``Unknown``: whatever was asked may yet happen."""


@dataclass(eq=False, slots=True)
class Call:
    """``request`` is an entry to be decided, or one for the replica or a service. ``answer`` is called once at most."""

    number: int
    client: str
    node: NodeId
    request: Entry | RangeRequest | LeaseKeepAliveRequest | LockRequest | UnlockRequest
    respond: Callable[[Reply], None]


AnyMessage = Message | ReplicaMessage


class DropCause(enum.Enum):
    LOSS = "lost"
    CUT = "the link is cut"
    RESET = "the connection broke"
    NOT_CONNECTED = "not connected"
    NODE_DOWN = "the receiver is down"
    QUEUE_FULL = "the receiver's queue is full"


class Consistency(enum.Enum):
    LINEARIZABLE = "linearizable"
    SERIALIZABLE = "serializable"


@dataclass(frozen=True, slots=True)
class MessageSent:
    at: float
    number: int
    sender: NodeId
    to: NodeId
    message: AnyMessage
    causes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MessageDelivered:
    """It reached the receiver's inbox; ``sent_at`` is when it left."""

    at: float
    number: int
    sender: NodeId
    to: NodeId
    message: AnyMessage
    sent_at: float


@dataclass(frozen=True, slots=True)
class MessageDropped:
    at: float
    number: int
    sender: NodeId
    to: NodeId
    message: AnyMessage
    sent_at: float
    cause: DropCause


@dataclass(frozen=True, slots=True)
class MessageDuplicated:
    """The network will also deliver a copy, under the number ``copy``."""

    at: float
    number: int
    copy: int
    sender: NodeId
    to: NodeId
    message: AnyMessage


@dataclass(frozen=True, slots=True)
class CommitStarted:
    at: float
    node: NodeId
    write: Write


@dataclass(frozen=True, slots=True)
class CommitPersisted:
    """All of ``write`` is durable. ``reported``: the process lives to hear of it."""

    at: float
    node: NodeId
    write: Write
    reported: bool


@dataclass(frozen=True, slots=True)
class CommitLost:
    """The process ended and nothing of ``write`` is in the log. ``is_whole``: all of it had reached the disk, but not
    all that came before it."""

    at: float
    node: NodeId
    write: Write
    reached_disk: bool


@dataclass(frozen=True, slots=True)
class LogReset:
    """What the node found of its log cannot be vouched for, for the reason ``why``: it begins another one (L11)."""

    at: float
    node: NodeId
    reason: str


@dataclass(frozen=True, slots=True)
class TimerFired:
    at: float
    node: NodeId


@dataclass(frozen=True, slots=True)
class Decided:
    """The node knows that ``value`` is chosen in ``slot``."""

    at: float
    node: NodeId
    slot: Slot
    value: Value


@dataclass(frozen=True, slots=True)
class SlotsApplied:
    """The slots [start, end) are in the node's state, in one transaction; ``state_hash`` is that at ``end``."""

    at: float
    node: NodeId
    start: Slot
    end: Slot
    state_hash: bytes


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """The node has the state of ``source`` in place of its own, with all slots below ``end``."""

    at: float
    node: NodeId
    source: NodeId
    end: Slot


@dataclass(frozen=True, slots=True)
class LeadershipChanged:
    """Whom the node now believes to lead, and in which role it is itself."""

    at: float
    node: NodeId
    role: Role
    leader: NodeId | None
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class ProcessStarted:
    """``promised`` and ``decided_end`` as recovered from the disk."""

    at: float
    node: NodeId
    incarnation: int
    promised: Ballot
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class ProcessCrashed:
    """``applied_end`` is that of the state that the disk keeps: after a power loss an older one may be found."""

    at: float
    node: NodeId
    reason: str
    applied_end: Slot


@dataclass(frozen=True, slots=True)
class ProcessPaused:
    at: float
    node: NodeId


@dataclass(frozen=True, slots=True)
class ProcessResumed:
    at: float
    node: NodeId


@dataclass(frozen=True, slots=True)
class LinkUp:
    """``node`` was told that it is connected to ``peer``."""

    at: float
    node: NodeId
    peer: NodeId


@dataclass(frozen=True, slots=True)
class LinkLost:
    at: float
    node: NodeId
    peer: NodeId


@dataclass(frozen=True, slots=True)
class FaultBegan:
    """``number`` is its place in the run's plan; ``kind`` and ``text`` say what it does, until a ``FaultEnded``."""

    at: float
    number: int
    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class FaultEnded:
    at: float
    number: int
    kind: str


@dataclass(frozen=True, slots=True)
class ClientCalled:
    """One attempt, to one node. ``action`` is None for the opening of a session."""

    at: float
    client: str
    call: int
    node: NodeId
    action: Action | LeaseOrLockRequest | None
    consistency: Consistency
    session: int
    sequence: int


@dataclass(frozen=True, slots=True)
class ClientReturned:
    """How the attempt ended for the client. What is no ``Outcome`` opened a session, or is about a lease."""

    at: float
    client: str
    call: int
    node: NodeId
    outcome: Outcome | Reply


@dataclass(frozen=True, slots=True)
class PhaseBegan:
    """``safety``, then ``liveness``."""

    at: float
    phase: str


Event = (
    MessageSent
    | MessageDelivered
    | MessageDropped
    | MessageDuplicated
    | CommitStarted
    | CommitPersisted
    | CommitLost
    | LogReset
    | TimerFired
    | Decided
    | SlotsApplied
    | SnapshotInstalled
    | LeadershipChanged
    | ProcessStarted
    | ProcessCrashed
    | ProcessPaused
    | ProcessResumed
    | LinkUp
    | LinkLost
    | FaultBegan
    | FaultEnded
    | ClientCalled
    | ClientReturned
    | PhaseBegan
)


_RECENT_EVENTS_MAX = 60


class Trace:
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        """Events so far, by the name of their type."""
        self.recent: deque[Event] = deque(maxlen=_RECENT_EVENTS_MAX)
        self._subscribers: list[Callable[[Event], None]] = []

    def subscribe(self, listener: Callable[[Event], None]) -> None:
        """``listener`` is called with every event from now on, in order, when it happens. It must not touch the run."""
        self._subscribers.append(listener)

    def emit(self, event: Event) -> None:
        name = type(event).__name__
        self.counts[name] = self.counts.get(name, 0) + 1
        self.recent.append(event)
        for listener in self._subscribers:
            listener(event)
