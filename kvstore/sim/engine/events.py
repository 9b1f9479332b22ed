"""Trace events, the `Trace` that publishes them, and the client calls that they describe.

Events name a node by the id of its machine. They are formatted only on demand, by `event_text`. An *iteration* is one
pass of a node's main loop, which handles everything in its inbox.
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

from kvstore.paxos.durability import LogWrite
from kvstore.paxos.effects import Role
from kvstore.paxos.membership import Change, ChangeOutcome
from kvstore.paxos.messages import Message
from kvstore.paxos.types import AcceptorId, Ballot, Slot, Value
from kvstore.replica.messages import ReplicaMessage
from kvstore.sim.linearizability.history import Failed, Outcome, Unknown
from kvstore.sim.linearizability.model import Action
from kvstore.state.results import Result

LOCK_NAME: Final = b"lock"
"""The one lock that simulated clients compete for."""

_RECENT_EVENTS_MAX: Final = 60

MachineId = int
"""Numbers the simulated machines, starting at 1.

An initial member's node id and acceptor id equal the id of its machine. A node that joins later can have any node id,
so that an old node and its replacement can run at the same time.
"""

AnyMessage = Message | ReplicaMessage
LeaseOrLockRequest = LeaseGrantRequest | LeaseKeepAliveRequest | LeaseRevokeRequest | LockRequest | UnlockRequest

Reply = Result | RangeResponse | LeaseKeepAliveResponse | LockResponse | UnlockResponse | Failed | Unknown
"""`Failed` means that the request will never take effect; `Unknown` that it may have, or still may."""


@dataclass(eq=False, slots=True)
class Call:
    """One attempt of a client request at one node. `respond` is called at most once."""

    id: int
    client: str
    node: MachineId
    request: Entry | RangeRequest | LeaseKeepAliveRequest | LockRequest | UnlockRequest
    respond: Callable[[Reply], None]


class DropCause(enum.Enum):
    """The reason why a message was not delivered."""

    LOSS = "lost"
    CUT = "the link is cut"
    RESET = "the connection broke"
    NOT_CONNECTED = "not connected"
    NODE_DOWN = "the receiver is down"
    QUEUE_FULL = "the receiver's queue is full"


class Consistency(enum.Enum):
    """The consistency level of a read, as in etcd."""

    LINEARIZABLE = "linearizable"
    SERIALIZABLE = "serializable"


@dataclass(frozen=True, slots=True)
class MessageSent:
    """A message left a node. `causes` lists the messages that the node received in the same iteration."""

    at: float
    message_id: int
    sender: MachineId
    to: MachineId
    message: AnyMessage
    causes: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class MessageDelivered:
    """A message reached the receiver's inbox."""

    at: float
    message_id: int
    sender: MachineId
    to: MachineId
    message: AnyMessage
    sent_at: float


@dataclass(frozen=True, slots=True)
class MessageDropped:
    """A message was lost."""

    at: float
    message_id: int
    sender: MachineId
    to: MachineId
    message: AnyMessage
    sent_at: float
    cause: DropCause


@dataclass(frozen=True, slots=True)
class MessageDuplicated:
    """The network will also deliver a copy of a message, under the id `copy_id`."""

    at: float
    message_id: int
    copy_id: int
    sender: MachineId
    to: MachineId
    message: AnyMessage


@dataclass(frozen=True, slots=True)
class LogWriteStarted:
    """A node began a write to its acceptor log."""

    at: float
    node: MachineId
    write: LogWrite


@dataclass(frozen=True, slots=True)
class LogWritePersisted:
    """A write became durable. With `during_crash`, the process crashed before it could find that out."""

    at: float
    node: MachineId
    write: LogWrite
    during_crash: bool


@dataclass(frozen=True, slots=True)
class LogWriteLost:
    """A crash lost a write. With `reached_disk`, the write was complete but an earlier one was not."""

    at: float
    node: MachineId
    write: LogWrite
    reached_disk: bool


@dataclass(frozen=True, slots=True)
class LogReset:
    """A node discarded a corrupt or stale acceptor log."""

    at: float
    node: MachineId
    reason: str


@dataclass(frozen=True, slots=True)
class TimerFired:
    """A node ran an iteration with an empty inbox."""

    at: float
    node: MachineId


@dataclass(frozen=True, slots=True)
class Decided:
    """A node learned that `value` is chosen in `slot`."""

    at: float
    node: MachineId
    slot: Slot
    value: Value


@dataclass(frozen=True, slots=True)
class SlotsApplied:
    """A node applied the slots [start, end), resulting in `state_hash`."""

    at: float
    node: MachineId
    start: Slot
    end: Slot
    state_hash: bytes


@dataclass(frozen=True, slots=True)
class SnapshotInstalled:
    """A node installed a snapshot from `source` that contains all slots below `end`."""

    at: float
    node: MachineId
    source: MachineId
    end: Slot


@dataclass(frozen=True, slots=True)
class LeadershipChanged:
    """A node's role or its view of the leader changed."""

    at: float
    node: MachineId
    role: Role
    leader: MachineId | None
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class ProcessStarted:
    """A process started.

    Attributes:
        incarnation: How often the node has started, including this time.
        promised: The promise recovered from disk.
        decided_end: The first slot that the node does not know to be decided.
    """

    at: float
    node: MachineId
    acceptor: AcceptorId
    incarnation: int
    promised: Ballot
    decided_end: Slot


@dataclass(frozen=True, slots=True)
class ProcessCrashed:
    """A process crashed. The database that survived on disk contains the slots below `applied_end`."""

    at: float
    node: MachineId
    reason: str
    applied_end: Slot


@dataclass(frozen=True, slots=True)
class ProcessExited:
    """A process stopped for good, because it was removed or replaced, or the cluster refused to admit it."""

    at: float
    node: MachineId
    reason: str


@dataclass(frozen=True, slots=True)
class StateCheckpointed:
    """A node's state below the slot `end` will survive a power loss."""

    at: float
    node: MachineId
    acceptor: AcceptorId
    end: Slot


@dataclass(frozen=True, slots=True)
class MembershipChangeRequested:
    """A node received a membership request from the administrator or from a joining node."""

    at: float
    node: MachineId
    change: Change


@dataclass(frozen=True, slots=True)
class MembershipChangeAnswered:
    """A node acknowledged or refused a membership request."""

    at: float
    node: MachineId
    acceptor: AcceptorId
    change: Change
    outcome: ChangeOutcome


@dataclass(frozen=True, slots=True)
class ProcessPaused:
    """A process was suspended."""

    at: float
    node: MachineId


@dataclass(frozen=True, slots=True)
class ProcessResumed:
    """A suspended process continued."""

    at: float
    node: MachineId


@dataclass(frozen=True, slots=True)
class LinkUp:
    """A node was notified that it is connected to `peer`."""

    at: float
    node: MachineId
    peer: MachineId


@dataclass(frozen=True, slots=True)
class LinkLost:
    """A node was notified that its connection to `peer` broke."""

    at: float
    node: MachineId
    peer: MachineId


@dataclass(frozen=True, slots=True)
class FaultBegan:
    """An injected fault took effect."""

    at: float
    fault_id: int
    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class FaultEnded:
    """A fault was reverted."""

    at: float
    fault_id: int
    kind: str


@dataclass(frozen=True, slots=True)
class ClientCalled:
    """A client sent a request.

    `session` and `sequence` identify a write across its retries, or are 0. An `action` of None asks for a new session
    id.
    """

    at: float
    client: str
    call_id: int
    node: MachineId
    action: Action | LeaseOrLockRequest | None
    consistency: Consistency
    session: int
    sequence: int


@dataclass(frozen=True, slots=True)
class ClientReturned:
    """A call completed or timed out. Session, lease and lock calls carry the raw reply."""

    at: float
    client: str
    call_id: int
    node: MachineId
    outcome: Outcome | Reply


@dataclass(frozen=True, slots=True)
class PhaseBegan:
    """The "safety" phase (with faults) or the "liveness" phase (without) of a simulation began."""

    at: float
    phase: str


Event = (
    MessageSent
    | MessageDelivered
    | MessageDropped
    | MessageDuplicated
    | LogWriteStarted
    | LogWritePersisted
    | LogWriteLost
    | LogReset
    | TimerFired
    | Decided
    | SlotsApplied
    | SnapshotInstalled
    | LeadershipChanged
    | ProcessStarted
    | ProcessCrashed
    | ProcessExited
    | StateCheckpointed
    | MembershipChangeRequested
    | MembershipChangeAnswered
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


class Trace:
    """Publishes events, counts them by type name and keeps the most recent ones."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.recent: deque[Event] = deque(maxlen=_RECENT_EVENTS_MAX)
        self._subscribers: list[Callable[[Event], None]] = []

    def subscribe(self, listener: Callable[[Event], None]) -> None:
        """Call `listener` synchronously with every later event. It must not modify the simulation."""
        self._subscribers.append(listener)

    def emit(self, event: Event) -> None:
        """Publish an event."""
        name = type(event).__name__
        self.counts[name] = self.counts.get(name, 0) + 1
        self.recent.append(event)
        for listener in self._subscribers:
            listener(event)
