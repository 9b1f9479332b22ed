"""The I/O actions (*steps*) that `Replica.run_loop_iteration` yields for its driver to perform.

One step, `Respond`, carries the responses to clients, which are also defined here.

The classes that are created for every request are not frozen, because frozen dataclasses are much slower to create.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import LogWrite
from kvstore.paxos.effects import LeadershipChanged
from kvstore.paxos.messages import DecidedEntry, Envelope, Message
from kvstore.paxos.types import AcceptorId, Slot
from kvstore.replica.membership.changes import ChangeOutcome
from kvstore.replica.messages import ReplicaMessage
from kvstore.replica.requests.write_queue import Write
from kvstore.state.errors import StateCorrupt
from kvstore.state.results import Result


@dataclass(slots=True)
class Send:
    """Send these messages. Losing them affects only liveness."""

    messages: Sequence[Envelope[Message | ReplicaMessage]]


@dataclass(slots=True)
class AppendLog:
    """Append `write` to the log, without a sync."""

    write: LogWrite


@dataclass(slots=True)
class SyncLog:
    """Start a sync of the log, and call `Replica.on_log_synced` when the sync has ended.

    Until that call, the replica yields no step that uses the log.
    """


@dataclass(frozen=True, slots=True)
class CheckpointState:
    """Run `job` outside the loop, because it waits for the disk. Then call `Replica.on_state_checkpointed`."""

    job: Callable[[], None]


@dataclass(frozen=True, slots=True)
class ReadLog:
    """Call `AcceptorLog.read_decided` with the first three fields, and pass the entries to `deliver`.

    If the disk fails to read the log, pass the error to `on_read_error` instead. Without that callback, the node fails.
    """

    start: Slot
    end: Slot
    bytes_max: int
    deliver: Callable[[tuple[DecidedEntry, ...]], None]
    on_read_error: Callable[[Exception], None] | None = None


@dataclass(frozen=True, slots=True)
class TruncateLog:
    """Delete the slots below `first_slot`, without a sync. The state on disk already includes their effects."""

    first_slot: Slot


@dataclass(frozen=True, slots=True)
class FetchSnapshot:
    """Fetch a snapshot from `source`, which has truncated slots this replica needs.

    The step is yielded repeatedly until a snapshot is installed.
    """

    source: AcceptorId


@dataclass(frozen=True, slots=True)
class StateQuarantined:
    """Stop serving clients and restart to rebuild the corrupt state machine.

    The replica also proposes a CORRUPT alarm. Once the alarm is decided, the step is yielded again with `alarm_decided`
    set.
    """

    reason: StateCorrupt
    alarm_decided: bool


@dataclass(frozen=True, slots=True)
class ReportLeadership:
    """A notification that the leader, its ballot or this node's role has changed. It requires no action."""

    change: LeadershipChanged


@dataclass(frozen=True, slots=True)
class MembershipChanged:
    """Store `configuration` with the log, without a sync, and connect to its members.

    A configuration holds the member list and the cluster version. The driver must exit if the configuration shows that
    this node was removed or replaced, or if this node does not support the cluster version.
    """

    configuration: ClusterConfiguration


# Responses to clients, and the step that delivers them


@dataclass(slots=True)
class WriteApplied:
    """This node applied a write from a client that opens no session, such as etcdctl.

    `result` may be a `Rejection`. If its `outcome_unknown` is set, an earlier copy of the write may have succeeded.
    """

    write: Write
    result: Result


@dataclass(slots=True)
class ReadAllowed:
    """The local state is now recent enough to serve this linearizable read."""

    request_id: int


@dataclass(frozen=True, slots=True)
class LeasesRenewed:
    """The TTLs of renewed leases by id, with -1 for an unknown lease. Leases with no answer yet are omitted."""

    request_id: int
    ttls_s: Mapping[int, int]


@dataclass(frozen=True, slots=True)
class LeaseAgeResult:
    """The time since a delegated lease was renewed, or None if the leader no longer renews it in memory."""

    request_id: int
    age_ms: int | None


@dataclass(frozen=True, slots=True)
class SessionReady:
    """A session was opened. `request_id` is the value that `WriteTracker.open_session` returned."""

    request_id: int
    session: int


@dataclass(slots=True)
class SessionResults:
    """The (sequence, result) pairs of newly applied writes, for a session whose client this node serves."""

    session: int
    results: Sequence[tuple[int, Result]]


@dataclass(frozen=True, slots=True)
class MembershipResult:
    """A change started with `Membership.request` is in effect or was refused."""

    request_id: int
    outcome: ChangeOutcome


ClientResponse = (
    WriteApplied | ReadAllowed | LeasesRenewed | LeaseAgeResult | SessionReady | SessionResults | MembershipResult
)


@dataclass(slots=True)
class Respond:
    """Deliver these responses to clients, in order."""

    responses: Sequence[ClientResponse]


# The steps that an ordinary client request does not need.
RareStep = (
    ReadLog | ReportLeadership | TruncateLog | CheckpointState | FetchSnapshot | StateQuarantined | MembershipChanged
)
Step = Send | AppendLog | SyncLog | Respond | RareStep
