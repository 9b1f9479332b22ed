"""The interface between the API handlers and the replica. `kvstore.server.node.node.Node` implements it.

All methods are called on the event loop that owns the store, between two iterations of the node's main loop.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.log_pb2 import LogReadResponse
from kvproto.session_pb2 import Leader

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.replica.membership.changes import Change, ChangeOutcome
from kvstore.state.limits.state_limits import REQUEST_BYTES_MAX, TXN_OPERATIONS_MAX
from kvstore.state.reader import StoreReader
from kvstore.state.results import Result
from kvstore.state.store import StoreMaintainer

SessionResultsCallback = Callable[[Sequence[tuple[int, Result]]], None]
"""Receives a session's (sequence, result) pairs, once per loop iteration. The callback must not raise or block."""


class HeaderFields(NamedTuple):
    """The response header fields that come from the node. The state machine fills in the revision."""

    cluster_id: int
    member_id: int
    raft_term: int
    """The round of the ballot that this node has promised and synced to disk. It never decreases."""


class NodeLimits(NamedTuple):
    """The values of `--max-request-bytes`, `--max-txn-ops` and the two quotas. They may differ by node."""

    request_bytes_max: int = REQUEST_BYTES_MAX
    txn_operations_max: int = TXN_OPERATIONS_MAX
    quota_bytes: int | None = None
    index_quota_bytes: int | None = None

    @property
    def folders_bytes_max(self) -> int:
        """The sum below which the quotas of folders cannot exhaust either of the node's quotas, or 0 for no limit."""
        return min(filter(None, (self.quota_bytes, self.index_quota_bytes)), default=0)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStatus:
    """A node's view of consensus. `leader` is a member id, or None if no leader is known.

    `pending_voters` and `connected` hold acceptor ids.
    """

    leader: int | None
    decided_end: int
    is_learner: bool
    pending_voters: tuple[int, ...] = ()
    """Members whose promotion is decided but not yet in effect. They do not count toward a quorum yet."""
    connected: frozenset[int] = frozenset()
    """This node and the peers to which it has working connections."""
    peer_releases: Mapping[int, str] = field(default_factory=dict)
    """The release that each peer ran when it last connected, by acceptor id."""
    election_grace_s: float = 0.0
    """While there is no leader, the seconds for which the node still assumes that an ordinary election is under way.

    After that time, the node assumes an outage.
    """
    round_trip_timeout_s: float = 0.0
    """The retransmission timeout for a round trip from the leader to a quorum; 0 until it is measured."""
    step_aside_reason: str = ""
    """Why the node has stepped aside (for example, its disk is full), or empty if it has not."""
    is_quorum_stalled: bool = False
    """Whether the cluster cannot commit writes, because too many disks have stalled. Reads may still work."""


class Listeners:
    """Callbacks, which are notified in the order in which they were added."""

    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[[], None]] = {}

    def add(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Subscribe, and return a function that unsubscribes."""
        key = object()
        self._callbacks[key] = callback

        def unsubscribe() -> None:
            self._callbacks.pop(key, None)

        return unsubscribe

    def notify(self) -> None:
        """Call the subscribers."""
        for callback in list(self._callbacks.values()):
            callback()


class StateBackend(Protocol):
    """The read-only part of `Backend`, which is all that watch delivery needs."""

    @property
    def store(self) -> StoreReader:
        """The local state machine. Reads see every applied slot, even before SQLite has committed it."""

    def header_fields(self) -> HeaderFields:
        """Return the current values for response headers."""


class Backend(StateBackend, Protocol):
    """The node operations that handlers use.

    The coroutines report failures by raising `ApiError`. They have no timeout, so the handler must apply a deadline.
    """

    limits: NodeLimits
    store_maintainer: StoreMaintainer
    """The store's maintenance interface, for the few calls that delete rows or check for a partly applied slot."""
    has_caught_up: bool
    """Whether `wait_for_read_index` has succeeded since the node started."""
    cannot_apply: str
    """Why this node cannot apply the log, or empty if it can. `CannotApply` errors report this text to clients."""
    cannot_apply_listeners: Listeners
    """Notified when the node becomes unable to apply the log."""
    progress_listeners: Listeners
    """Notified when this node, as leader, applies slots or makes progress in sending a large message to a peer."""

    async def write(self, entry: Entry) -> Message:
        """Propose `entry` and wait until this node has applied it.

        If the call is cancelled, the entry may still be applied.

        Returns:
            The state machine's response, which the caller may modify.

        Raises:
            ApiError: If the proposal fails or the state machine rejects the entry.
        """

    async def write_all(self, entries: Sequence[Entry]) -> Sequence[Result]:
        """Write several entries like `write`, but return rejections among the results instead of raising them."""

    def after_abandoned_writes(self, callback: Callable[[], None]) -> None:
        """Call `callback` once every write that has been abandoned so far has been applied or lost.

        A write is *abandoned* when nobody waits for its result any more, because its call was cancelled or its session
        was detached.
        """

    async def wait_for_read_index(self) -> None:
        """Wait until `store` reflects all writes completed before this call, so that a read of it is linearizable."""

    def keep_alive(self, lease_ids: Sequence[int], *, is_urgent: bool = False) -> Awaitable[Mapping[int, int]]:
        """Renew leases through the leader. Each lease then lasts at least its TTL from the start of this call.

        Unless `is_urgent` is set, the renewal may wait briefly to share a slot with other renewals.

        Returns:
            The TTL in seconds by lease id, or -1 for a lease that does not exist. The result has at least one lease. It
            omits a lease whose outcome is not known yet, for example because a revocation may be waiting to be applied.
            Call this method again for the omitted leases.
        """

    async def open_session(self, token_hash: bytes, *, is_transient: bool = False, replaces: int = 0) -> int:
        """Open a session and return its id. The arguments are those of the command `OpenRetrySession`."""

    def attach_session(self, session: int, callback: SessionResultsCallback) -> None:
        """Deliver the session's results to `callback`, replacing any previous callback."""

    def detach_session(self, session: int, callback: SessionResultsCallback) -> None:
        """Stop delivering results to `callback`. Does nothing if another callback has replaced it."""

    async def submit_writes(self, session: int, entries: Sequence[Entry]) -> None:
        """Queue writes of an attached session, waiting while the replica is overloaded."""

    def withdraw_write(self, session: int, sequence: int) -> bool:
        """Withdraw a submitted write unless it may have been proposed, and return whether it was withdrawn.

        A write that is not withdrawn stays pending, and gets its result once the node has a leader again.
        """

    def leader(self) -> Leader:
        """Return the known leader, with its client URLs if it has published them."""

    def add_leader_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` whenever the leader may have changed. Return a function that unsubscribes."""

    def add_apply_listener(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each loop iteration that applied a slot. Return a function that unsubscribes.

        The callback runs before responses are sent and before compacted rows are deleted. It must not block.
        """

    def report_watches(self, *, has_watches: bool) -> None:
        """Say whether anyone watches on this node. While someone does, the leader tells it of each decision at once."""

    async def move_leader(self, target: int) -> None:
        """Transfer leadership from this node to the voter `target`, and wait until `target` is the leader."""

    def status(self) -> NodeStatus:
        """Return this node's current view of consensus."""

    def configuration(self) -> ClusterConfiguration:
        """Return the newest configuration that this node knows to be decided."""

    def cluster_version(self) -> int:
        """Return the cluster version in effect. A command that needs a newer version must not be proposed."""

    async def change_members(self, change: Change) -> ChangeOutcome:
        """Send `change` to the leader and wait until it is in effect or refused.

        The change may still take effect if the call is cancelled.
        """

    def lease_remaining_s(self, lease_id: int) -> int:
        """Return the whole seconds that are left of an existing lease's TTL.

        For a delegated lease, which the leader renews in its memory, the result is only a lower bound.
        """

    async def lease_age_ms(self, lease_id: int) -> int | None:
        """Ask the leader how long ago it last renewed a *delegated* lease, that is, a lease that it renews in memory.

        Return 0 if a new leader is about to take over (*inherit*) the lease, because the lease then gets a full TTL.
        Return None if the lease is no longer delegated, because it has been revoked or has a deadline in the log again.
        """

    def time_ms(self) -> int:
        """Return the cluster's Unix time (see `kvstore.replica.requests.cluster_clock`)."""

    async def read_log(self, first_slot: int) -> LogReadResponse:
        """Return a page of applied slots from `first_slot` on. The response's header contains only the revision."""

    def snapshot(self) -> AsyncGenerator[bytes, None]:
        """Stream a snapshot that includes at least the slots applied so far. Each chunk has at most 256 KiB."""
