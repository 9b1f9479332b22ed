"""What a session must still know (L12): books of our own, kept from decided entries in slot order.

They share nothing with ``kvstore.state.sessions`` but the weight of an answer. A request that is new must be carried
out, one whose answer is still owed must get it, and only what the bounds allow to be forgotten may be refused (L13).

The judge of the state machine: order, one transaction, equal states, reads and sessions (L6 to L9, L12, L13).

It hears of every slot that a replica applies, of every commit of a state and of what a process finds when it starts;
from the decided values it knows what must have been applied.
"""

import enum
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.paxos.types import NodeId, Payload, ReadId, Slot, Value
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.checkers.leases import ClockReadings, LeaseChecker
from kvstore.sim.workloads.actions import expand_entries, expand_results
from kvstore.state.results import CommandResult, Rejection, Result, SessionOpened, SessionsExpired
from kvstore.state.sessions import encode_result, logical_size
from kvstore.state.validation import Limits

__all__ = ["SessionModel", "StateChecker"]


class _Outcome(enum.Enum):
    """What becomes of an entry that belongs to a session."""

    COMPLETED = "answered"
    EVICTED = "refused, as its answer may be forgotten"
    EXPIRED = "refused, as its session is gone"


@dataclass(slots=True)
class _Session:
    last_slot: int
    highest: int = 0
    floor: int = 0
    """Answers at or below need not be known any more, for whichever of the reasons."""
    size_floor: int = 0
    """Those at or below made the others too heavy to keep."""
    sizes: dict[int, int] = field(default_factory=dict)
    """Of the answers above the floor, by sequence."""


class SessionModel:
    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._sessions: dict[int, _Session] = {}
        self._newest = 0

    def apply(self, slot: int, entry: Entry, result: CommandResult) -> str | None:
        """The next decided request, and what came of it; says what is wrong with that, if anything is."""
        if entry.session:
            return self._request(slot, entry, result)
        if entry.HasField("open_session"):
            return self._open(slot, result)
        if entry.HasField("expire_sessions"):
            return self._expire(entry.expire_sessions.unused_since_slot, result)
        return None

    def must_respond(self, session: int, sequence: int) -> bool:
        """Whether the node that sent the request, and still waits, must be told what came of it.

        It keeps within the session's window, and says only of what nobody waits for that it needs no answer.
        """
        known = self._sessions.get(session)
        return known is not None and sequence > known.size_floor

    def _open(self, slot: int, result: CommandResult) -> str | None:
        if len(self._sessions) >= self._limits.sessions_max:
            del self._sessions[min(self._sessions, key=lambda id_: (self._sessions[id_].last_slot, id_))]
        if not isinstance(result, SessionOpened) or result.session <= self._newest:
            return f"a session was asked for; sessions up to {self._newest} were used"
        self._newest = result.session
        self._sessions[result.session] = _Session(slot)
        return None

    def _expire(self, unused_since: int, result: CommandResult) -> str | None:
        before = len(self._sessions)
        self._sessions = {id_: s for id_, s in self._sessions.items() if s.last_slot >= unused_since}
        dropped = before - len(self._sessions)
        if result == SessionsExpired(dropped):
            return None
        return f"{dropped} sessions were unused since slot {unused_since}"

    def _request(self, slot: int, entry: Entry, result: CommandResult) -> str | None:
        expected = self._expected_outcome(slot, entry, result)
        if expected is _actual_outcome(result):
            return None
        return f"request {entry.session, entry.sequence} must be {expected.value}: {self._sessions.get(entry.session)}"

    def _expected_outcome(self, slot: int, entry: Entry, result: CommandResult) -> _Outcome:
        session = self._sessions.get(entry.session)
        if session is None:
            return _Outcome.EXPIRED
        sequence = entry.sequence
        session.last_slot = slot
        session.floor = max(session.floor, min(entry.unanswered_from, sequence) - 1)
        if sequence <= session.floor:
            return _Outcome.EVICTED
        if sequence not in session.sizes:
            session.sizes[sequence] = logical_size(result)
            session.highest = max(session.highest, sequence)
            session.floor = max(session.floor, session.highest - self._limits.responses_per_session_max)
            self._evict_by_size(session)
        return _Outcome.COMPLETED

    def _evict_by_size(self, session: _Session) -> None:
        """The lowest of the answers that weigh something go first; the newest stays, whatever it weighs."""
        for sequence in sorted(session.sizes):
            total_bytes = sum(w for s, w in session.sizes.items() if s > session.floor)
            if total_bytes <= self._limits.response_bytes_per_session_max or sequence == session.highest:
                break
            if sequence > session.floor and session.sizes[sequence]:
                session.floor = session.size_floor = sequence
        session.sizes = {s: w for s, w in session.sizes.items() if s > session.floor}


def _actual_outcome(result: CommandResult) -> _Outcome:
    if isinstance(result, Rejection) and result.session_expired:
        return _Outcome.EXPIRED
    return _Outcome.EVICTED if isinstance(result, Rejection) and result.outcome_unknown else _Outcome.COMPLETED


_EncodedResponse = tuple[str, int, bytes]


@dataclass(slots=True)
class _Node:
    applied_end: int = 0
    committed: dict[int, bytes] = field(default_factory=dict)
    """Every state that was ever committed here: the hash by ``applied_end``."""
    committed_end: int = 0
    reads: dict[int, tuple[Slot, int]] = field(default_factory=dict)
    """Reads without an answer: what they must see at least, and how many confirmations had begun when they came."""
    confirming: dict[ReadId, int] = field(default_factory=dict)
    """Confirmations without an answer, numbered in the order in which they began anywhere."""


class StateChecker:
    def __init__(
        self,
        tracker: InvariantTracker,
        nodes: Iterable[NodeId],
        consensus: ConsensusChecker,
        limits: Limits = Limits(),  # noqa: B008 - frozen
        *,
        read_clocks: Callable[[], ClockReadings] = dict,
    ) -> None:
        """``read_clocks``: by which leases last (``kvstore.sim.checkers.leases``)."""
        self._tracker = tracker
        self._checks = tracker.checks
        self._consensus = consensus
        self._nodes = {node_id: _Node() for node_id in nodes}
        self._hashes: dict[int, tuple[bytes, NodeId]] = {}
        self._responses: dict[tuple[int, int], tuple[Slot, _EncodedResponse]] = {}
        self._cancelled: dict[tuple[int, int], NodeId] = {}
        """Requests of which a replica said that they are not and will not be proposed."""
        self._sessions = SessionModel(limits)
        self.leases = LeaseChecker(tracker, read_clocks)
        self._renewals: dict[int, int] = {}
        """Renewals without an answer, by call: how many confirmations had begun when they came."""
        self._confirmations = 0
        self._confirmed = 0
        """The newest confirmation of anybody's leadership that was answered."""
        self._node_sessions: dict[int, None] = {}
        self._client_sessions: dict[int, None] = {}
        self._first_positions: dict[tuple[int, int], tuple[Slot, int]] = {}
        self.results: dict[Slot, list[CommandResult]] = {}
        """What each request of each slot yielded, as the first replica that applied it says."""
        self._encoded: dict[Slot, list[_EncodedResponse]] = {}

    # The life of a process

    def on_start(
        self,
        node_id: NodeId,
        *,
        applied_end: int,
        state_hash: bytes,
        power_lost: bool,
        uncommitted_rows: list[str],
        exceeded_limits: Sequence[str] = (),
    ) -> None:
        """A process found this state on its disk; ``beyond`` lists rows that its progress does not know of,
        ``too_many`` what it keeps more of than it may."""
        node = self._nodes[node_id]
        self._checks["Atomic apply"] += 1
        if applied_end != 0 and applied_end not in node.committed:
            self._tracker.fail("Atomic apply", f"node {node_id} found a state at {applied_end} that it never committed")
        if applied_end in node.committed and node.committed[applied_end] != state_hash:
            self._tracker.fail("Atomic apply", f"node {node_id} found another state at {applied_end} than it committed")
        if not power_lost and applied_end != node.committed_end:
            self._tracker.fail(
                "Atomic apply",
                f"node {node_id} committed its state at {node.committed_end} and found it at {applied_end}",
            )
        if uncommitted_rows:
            self._tracker.fail(
                "Atomic apply", f"node {node_id} found a state at {applied_end} with rows beyond: {uncommitted_rows}"
            )
        self._checks["Bounded resources"] += 1
        if exceeded_limits:
            self._tracker.fail(
                "Bounded resources", f"node {node_id} found a state at {applied_end} with too many {exceeded_limits}"
            )
        node.applied_end = node.committed_end = applied_end
        node.reads.clear()
        node.confirming.clear()

    def check_log_start(self, node_id: NodeId, slot: Slot, *, applied_end: int) -> None:
        """What a process finds: its log from ``slot`` on, and a state with all below ``applied_end``."""
        self._checks["Safe truncation"] += 1
        if slot > applied_end:
            self._tracker.fail(
                "Safe truncation", f"the log of node {node_id} begins at {slot}, its state ends at {applied_end}"
            )

    def on_snapshot_installed(self, node_id: NodeId, *, applied_end: int, state_hash: bytes) -> None:
        """The state of another node took the place of this one's."""
        self._nodes[node_id].applied_end = applied_end
        self.on_commit(node_id, applied_end=applied_end, state_hash=state_hash)

    # Applying

    def on_apply(self, node_id: NodeId, slot: Slot, batch: CommandBatch | None, results: list[Result]) -> None:
        node = self._nodes[node_id]
        self._checks["Apply order"] += 1
        if slot != node.applied_end:
            self._tracker.fail("Apply order", f"node {node_id} applies slot {slot} instead of {node.applied_end}")
        node.applied_end = slot + 1
        decided = self._consensus.logs[node_id].get(slot)
        if not _is_same(decided, batch):
            self._tracker.fail(
                "Apply order", f"node {node_id} applies in slot {slot} what it did not decide there: {batch}"
            )
        if batch is not None:
            self._check_responses(node_id, slot, batch, results)

    def _check_responses(self, node_id: NodeId, slot: Slot, batch: CommandBatch, results: list[Result]) -> None:
        responses = list(expand_results(results))
        encoded = [encode_result(response) for response in responses]
        known = self._encoded.get(slot)
        self._checks["Determinism"] += 1
        if known is not None:
            if known != encoded:
                self._tracker.fail(
                    "Determinism", f"node {node_id} answers slot {slot} with {encoded}, others with {known}"
                )
            return
        self._encoded[slot] = encoded
        self.results[slot] = responses
        for index, (entry, result, response) in enumerate(
            zip(expand_entries(batch.entries), responses, encoded, strict=True)
        ):
            if isinstance(result, SessionOpened) and entry.open_session.node_id:
                self._node_sessions[result.session] = None
            if (entry.session, entry.sequence) not in self._responses:
                self.leases.on_apply(NodeId(batch.origin.node_id), entry, result)
            error = self._sessions.apply(slot, entry, result)
            if error is not None:
                self._tracker.fail("Exactly once", f"slot {slot}: {error}; node {node_id} says {response}")
            if not entry.session:
                continue
            identity = (entry.session, entry.sequence)
            self._first_positions.setdefault(identity, (slot, index))
            if identity in self._cancelled:
                self._tracker.fail(
                    "Exactly once",
                    f"node {self._cancelled[identity]} said that {identity} was never proposed: slot {slot}",
                )
            self._check_same_response(slot, entry, result, response)

    def is_node_session(self, session: int) -> bool:
        """Whether a node opened this session for the writes of clients that have none."""
        return session in self._node_sessions and session not in self._client_sessions

    def on_client_session(self, session: int) -> None:
        """A node opened this session because a client had asked it to."""
        self._client_sessions[session] = None

    def is_duplicate(self, slot: Slot, index: int, entry: Entry) -> bool:
        """Whether an earlier slot, or an earlier place in this one, has the same request."""
        return self._first_positions.get((entry.session, entry.sequence)) != (slot, index)

    def _check_same_response(self, slot: Slot, entry: Entry, result: CommandResult, response: _EncodedResponse) -> None:
        """The first answer, or none at all where the books allow that."""
        self._checks["Exactly once"] += 1
        if isinstance(result, Rejection) and (result.session_expired or result.outcome_unknown):
            return
        identity = (entry.session, entry.sequence)
        first_slot, first = self._responses.setdefault(identity, (slot, response))
        if first != response:
            self._tracker.fail(
                "Exactly once",
                f"request {identity} was answered {first} in slot {first_slot} and {response} in slot {slot}",
            )

    def on_iteration_end(self, node_id: NodeId, *, applied_end: int, state_hash: bytes) -> None:
        """All slots of a turn are applied."""
        self._checks["Determinism"] += 1
        known, other = self._hashes.setdefault(applied_end, (state_hash, node_id))
        if known != state_hash:
            self._tracker.fail(
                "Determinism",
                f"the states of nodes {other} and {node_id} differ at {applied_end}: {known.hex()}, {state_hash.hex()}",
            )

    def on_commit(self, node_id: NodeId, *, applied_end: int, state_hash: bytes) -> None:
        """The turns since the last commit are in the database."""
        node = self._nodes[node_id]
        self._checks["Atomic apply"] += 1
        if applied_end != node.applied_end:
            self._tracker.fail(
                "Atomic apply", f"node {node_id} applied up to {node.applied_end}, committed {applied_end}"
            )
        node.committed[applied_end] = state_hash
        node.committed_end = applied_end

    def applied_end(self, node_id: NodeId) -> int:
        return self._nodes[node_id].applied_end

    def committed_end(self, node_id: NodeId) -> int:
        """What a process finds that starts after the present one was killed."""
        return self._nodes[node_id].committed_end

    # Clients

    def on_read_request(self, node_id: NodeId, request_id: int) -> None:
        """A linearizable read reached the node: it must see all that anyone has decided by now (L7)."""
        self._nodes[node_id].reads[request_id] = (self._consensus.decided_end, self._confirmations)

    def on_confirm_requested(self, node_id: NodeId, read_id: ReadId) -> None:
        """A replica asks whether it still leads."""
        self._confirmations += 1
        self._nodes[node_id].confirming[read_id] = self._confirmations

    def on_confirmed(self, node_id: NodeId, read_id: ReadId) -> None:
        """It did lead after it had asked; whether that is so is for the judge of consensus to say."""
        self._confirmed = max(self._confirmed, self._nodes[node_id].confirming.pop(read_id))

    def on_read_allowed(self, node_id: NodeId, request_id: int, *, applied_end: int) -> None:
        read = self._nodes[node_id].reads.pop(request_id, None)
        self._checks["Linearizable reads"] += 1
        if read is None:
            self._tracker.fail(
                "Linearizable reads", f"node {node_id} allows the read {request_id}, which nobody asked for"
            )
        decided_end, confirmations = read
        if applied_end < decided_end:
            self._tracker.fail(
                "Linearizable reads",
                f"node {node_id} allows a read at {applied_end}; {decided_end} was decided when it came",
            )
        if self._confirmed <= confirmations:
            self._tracker.fail(
                "Linearizable reads", f"node {node_id} allows a read; nobody asked who leads after it came"
            )

    def on_renewal_request(self, call: int, lease_id: int) -> None:
        """A holder's wish that its lease goes on has reached a node."""
        self._renewals[call] = self._confirmations
        self.leases.on_request(call, lease_id)

    def on_renewal_response(self, node_id: NodeId, call: int, *, found: bool) -> None:
        """Whoever says anything about a lease led after it was asked (L7)."""
        if self._confirmed <= self._renewals.pop(call):
            self._tracker.fail(
                "Lease lifetime", f"node {node_id} answers a renewal; nobody asked who leads after it came"
            )
        if found:
            self.leases.on_success(call)
        else:
            self.leases.on_not_found(call)

    def on_unknown_outcome(self, node_id: NodeId, entry: Entry) -> None:
        """The replica told a client who waits for this write that nobody knows what came of it."""
        self._checks["Exactly once"] += 1
        if self._sessions.must_respond(entry.session, entry.sequence):
            self._tracker.fail(
                "Exactly once",
                f"node {node_id} does not know what came of {(entry.session, entry.sequence)}; the session does",
            )

    def on_write_cancelled(self, node_id: NodeId, entry: Entry) -> None:
        """The replica said that this write was certainly not proposed and never will be."""
        if entry.session:
            self._cancelled[entry.session, entry.sequence] = node_id


def _is_same(decided: Value | None, batch: CommandBatch | None) -> bool:
    if isinstance(decided, Payload):
        return batch is not None and batch.SerializeToString() == decided.data
    return decided is not None and batch is None
