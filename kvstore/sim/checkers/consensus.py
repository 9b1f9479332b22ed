"""What acceptors told a candidate, as a judge writes it down.

The judge of those whose logs were damaged: they answer nobody before everybody has told them everything (L11).

It is told of all damage when that is done, and by nobody what a node made of it.

The judge of consensus: keeps its own books and never asks a core what it believes.

It knows what became durable on which disk, which messages left which node and which promises reached whom. From these
it computes what is chosen, and holds against it everything that a node lets out (L1 to L7, L13). Reads by a lease are
the business of ``lease_judge`` (L14), lost logs that of ``amnesia_judge`` (L11).
"""

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from dataclasses import dataclass, field

from kvstore.paxos.durability import (
    AcceptRecord,
    EffectiveConfiguration,
    LearnRecord,
    PromiseRecord,
    RecoveryDoneRecord,
    Write,
)
from kvstore.paxos.effects import DecidedValue, ReadReady
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    AcceptedEntry,
    Decided,
    Heartbeat,
    HeartbeatReply,
    Prepare,
    PreVoteReply,
    Promise,
)
from kvstore.paxos.types import ZERO_BALLOT, Ballot, Configuration, NodeId, ReadId, Slot, Value
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.checkers.read_leases import ReadLeaseChecker
from kvstore.sim.engine.event_text import describe_value
from kvstore.sim.engine.events import AnyMessage

__all__ = ["ConsensusChecker", "RecoveryChecker", "_PromisePages"]


@dataclass(slots=True)
class _PromisePages:
    """What one acceptor's promise of one ballot has told its candidate so far, page by page."""

    next_slot: Slot | None
    accepted: dict[Slot, AcceptedEntry] = field(default_factory=dict)
    start_slot: Slot = Slot(0)
    """Below it, so the acceptor says, the proposer has nothing to propose."""

    @property
    def is_complete(self) -> bool:
        return self.next_slot is None

    def add_page(self, page: Promise) -> bool:
        """Repeated and unasked pages count for nothing; True with the last one."""
        if self.next_slot != page.from_slot:
            return False
        self.next_slot = page.next_slot
        self.accepted.update({entry.slot: entry for entry in page.accepted})
        self.start_slot = max(self.start_slot, page.decided_end, page.first_slot)
        return self.is_complete


class RecoveryChecker:
    def __init__(self, tracker: InvariantTracker) -> None:
        self._tracker = tracker
        self._recovering: dict[NodeId, None] = {}
        self._undetected: dict[NodeId, None] = {}

    def on_corruption(self, node_id: NodeId) -> None:
        """What lies on its disk is not all that it promised and voted."""
        self._recovering[node_id] = self._undetected[node_id] = None

    def on_log_reset(self, node_id: NodeId) -> None:
        """It has noticed."""
        del self._undetected[node_id]

    def has_undetected_corruption(self, node_id: NodeId) -> bool:
        """Whether its log was damaged, and it has not given that up yet."""
        return node_id in self._undetected

    @property
    def recovering(self) -> tuple[NodeId, ...]:
        """Who may not vote."""
        return tuple(self._recovering)

    def on_send(self, node_id: NodeId, message: AnyMessage) -> None:
        if node_id not in self._recovering:
            return
        self._tracker.checks["Log integrity"] += 1
        if isinstance(message, Promise | Accepted | HeartbeatReply):
            self._tracker.fail("Log integrity", f"node {node_id} has forgotten its promises and says {message}")

    def on_durable(
        self,
        node_id: NodeId,
        write: Write,
        *,
        promises: Mapping[Ballot, Mapping[NodeId, _PromisePages]],
        others: tuple[NodeId, ...],
        decided_end: Slot,
        logged_slots: Container[Slot],
    ) -> None:
        """``reports``: what was promised to whom; ``others``: all other voters; ``known``: what it has learned."""
        if node_id not in self._recovering:
            return
        votes = {record.slot: record for record in write.records if isinstance(record, AcceptRecord)}
        recovery = next((record for record in write.records if isinstance(record, RecoveryDoneRecord)), None)
        if recovery is None:
            if votes:
                self._tracker.fail("Log integrity", f"node {node_id} has forgotten its promises and votes: {votes}")
            return
        self._tracker.checks["Log integrity"] += 1
        for other in others:
            promise = promises.get(recovery.ballot, {}).get(other)
            if promise is None or not promise.is_complete:
                self._tracker.fail(
                    "Log integrity", f"node {node_id} votes again, and {other} has not promised {recovery.ballot}"
                )
            if promise.start_slot > decided_end:
                self._tracker.fail(
                    "Log integrity",
                    f"node {node_id} recovered at decided_end {decided_end}; {other} reported {promise.start_slot}",
                )
            for slot in promise.accepted:
                if slot >= decided_end and slot not in votes and slot not in logged_slots:
                    self._tracker.fail(
                        "Log integrity", f"node {node_id} votes again, and not in slot {slot} as {other} did"
                    )
        del self._recovering[node_id]


def _is_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    """The judge's own arithmetic: more than half of the voters."""
    return 2 * sum(voter in nodes for voter in configuration.voters) > len(configuration.voters)


def _describe(value: Value | None) -> str:
    return "nothing" if value is None else describe_value(value)


@dataclass(slots=True)
class _Node:
    """``promised``, ``votes``, ``newest`` and ``learned`` are durable; the rest is what one process let out."""

    promised: Ballot = ZERO_BALLOT
    votes: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    records: dict[Slot, AcceptRecord | LearnRecord] = field(default_factory=dict)
    learned: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    recovered_ballot: Ballot = ZERO_BALLOT
    decided_end: Slot = Slot(0)
    acked_rounds: dict[NodeId, tuple[Ballot, int]] = field(default_factory=dict)
    """The newest read round of this node that each other has answered to it."""
    reads: dict[ReadId, tuple[tuple[Ballot, int], Slot]] = field(default_factory=dict)
    """Pending reads: the newest heartbeat round and the cluster-wide decided end when each arrived."""
    newest_round: tuple[Ballot, int] = (ZERO_BALLOT, 0)
    """Of the heartbeats that left this node."""


class ConsensusChecker:
    def __init__(
        self,
        tracker: InvariantTracker,
        nodes: Iterable[NodeId],
        initial: Configuration,
        *,
        alpha: int,
        inflight_slots_max: int,
        elapsed_s: Callable[[NodeId], float],
    ) -> None:
        """``ran_s``: how long a node's clock has run, as the node itself counts seconds."""
        self._tracker = tracker
        self._checks = tracker.checks
        self._alpha = alpha
        self._inflight_slots_max = inflight_slots_max
        self._nodes = {node_id: _Node() for node_id in nodes}
        self.proposals: dict[tuple[Slot, Ballot], Value] = {}
        self._ballots_of: dict[Slot, list[Ballot]] = {}
        self._voters: dict[tuple[Slot, Ballot], dict[NodeId, None]] = {}
        self._promises: dict[Ballot, dict[NodeId, _PromisePages]] = {}
        self._promised_by: dict[Ballot, list[NodeId]] = {}
        """Whose promise of a ballot has come whole, in that order."""
        self.configurations = [EffectiveConfiguration(Slot(0), initial)]
        self.chosen: dict[Slot, Value] = {}
        self.chosen_end = Slot(0)
        """Every slot below is chosen."""
        self.decided: dict[Slot, Value] = {}
        self.decided_end = Slot(0)
        """The furthest that any node ever decided."""
        self.logs: dict[NodeId, dict[Slot, Value]] = {node_id: {} for node_id in self._nodes}
        """What each node ever gave out as decided."""
        self.leases = ReadLeaseChecker(tracker, elapsed_s=elapsed_s)
        self.recovery = RecoveryChecker(tracker)

    def decided_end_of(self, node_id: NodeId) -> Slot:
        return self._nodes[node_id].decided_end

    def durable_promise(self, node_id: NodeId) -> Ballot:
        """Return the highest ballot that the node has promised on disk."""
        return self._nodes[node_id].promised

    def configuration_at(self, slot: Slot) -> Configuration:
        return next(g.configuration for g in reversed(self.configurations) if g.from_slot <= slot)

    def members(self) -> tuple[NodeId, ...]:
        """Everyone in a configuration that governs a slot in which nothing is chosen yet, or will."""
        end = self.chosen_end
        later = (g.configuration for g in self.configurations if g.from_slot > end)
        return tuple(sorted(dict.fromkeys(m for c in (self.configuration_at(end), *later) for m in c.members)))

    # What happens to a node

    def on_start(self, node_id: NodeId, *, promised: Ballot, decided_end: Slot) -> None:
        """A process recovered this from its disk."""
        node = self._nodes[node_id]
        self._checks["Persist before send"] += 1
        if promised != node.promised and not self.recovery.has_undetected_corruption(node_id):
            self._fail(
                "Persist before send", f"node {node_id} recovered the promise {promised}; {node.promised} was durable"
            )
        node.recovered_ballot = promised
        node.decided_end = decided_end
        node.acked_rounds.clear()
        node.reads.clear()
        lease_ms = self.configuration_at(decided_end).lease_ms
        if any(g.configuration.lease_ms > lease_ms for g in self.configurations if g.from_slot <= decided_end):
            self.leases.shorten_grants(node_id, lease_s=lease_ms / 1000)

    def on_log_reset(self, node_id: NodeId) -> None:
        """A node gives up what it found. The votes that were in there count all the same: others rely on them."""
        self._checks["Persist before send"] += 1
        if not self.recovery.has_undetected_corruption(node_id):
            self._fail("Persist before send", f"node {node_id} gives up its log, and all that was durable is in there")
        self.recovery.on_log_reset(node_id)
        node = self._nodes[node_id]
        node.promised = ZERO_BALLOT
        for table in (node.votes, node.records, node.learned):
            table.clear()

    def on_durable(self, node_id: NodeId, write: Write) -> None:
        """``write`` is on the disk: its votes count from now on, whether or not anyone hears of them."""
        node = self._nodes[node_id]
        self.recovery.on_durable(
            node_id,
            write,
            promises=self._promises,
            others=tuple(v for v in self.configuration_at(node.decided_end).voters if v != node_id),
            decided_end=node.decided_end,
            logged_slots=node.records,
        )
        for record in write.records:
            self._checks["Promise"] += 1
            match record:
                case PromiseRecord(ballot):
                    if ballot <= node.promised:
                        self._fail("Promise", f"node {node_id} promised {ballot} after {node.promised}")
                    node.promised = ballot
                case AcceptRecord(slot, ballot, value):
                    if ballot < node.promised:
                        self._fail("Promise", f"node {node_id} accepted at {ballot} below its promise {node.promised}")
                    if node.votes.setdefault((slot, ballot), value) != value:
                        self._fail("Unique ballots", f"node {node_id} voted twice in slot {slot} at {ballot}")
                    node.promised = ballot
                    node.records[slot] = record
                    self._count_vote(node_id, record)
                    self._check_overwrite(node_id, node, slot, value)
                case LearnRecord(slot, ballot, value):
                    node.learned[slot, ballot] = value
                    node.records[slot] = record
                    chosen = self.chosen.get(slot, value)
                    if chosen != value:
                        self._fail(
                            "Agreement",
                            f"node {node_id} learned {_describe(value)} in slot {slot}; chosen is {_describe(chosen)}",
                        )
                    self._check_overwrite(node_id, node, slot, value)
                case RecoveryDoneRecord():
                    pass

    def _check_overwrite(self, node_id: NodeId, node: _Node, slot: Slot, value: Value) -> None:
        decided = self.decided.get(slot, value)
        if slot < node.decided_end and decided != value:
            self._fail(
                "Agreement",
                f"node {node_id} overwrites {_describe(decided)}, decided in slot {slot}, with {_describe(value)}",
            )

    def on_decide(self, node_id: NodeId, decided: DecidedValue) -> None:
        """A node gave ``decided`` out."""
        node = self._nodes[node_id]
        slot, value = decided.slot, decided.value
        self._checks["Apply order"] += 1
        self._checks["Agreement"] += 1
        if slot != node.decided_end:
            self._fail("Apply order", f"node {node_id} decides slot {slot} instead of {node.decided_end}")
        if slot not in self.chosen:
            self._fail(
                "Agreement", f"node {node_id} decides slot {slot}, in which nothing is chosen: {_describe(value)}"
            )
        if self.chosen[slot] != value:
            self._fail(
                "Agreement",
                f"node {node_id} decides {_describe(value)} in slot {slot}, not {_describe(self.chosen[slot])}",
            )
        if self.decided.setdefault(slot, value) != value:
            self._fail(
                "Agreement",
                f"slot {slot} is decided twice: {_describe(self.decided[slot])} and {_describe(value)}",
            )
        record = node.records.get(slot)
        if record is not None and record.value != value:
            self._fail(
                "Agreement",
                f"node {node_id} decides {_describe(value)} in slot {slot}; its log has {_describe(record.value)}",
            )
        before = self.logs[node_id].setdefault(slot, value)
        if before != value:
            self._fail(
                "Agreement",
                f"node {node_id} decides {_describe(value)} in slot {slot}, and before it {_describe(before)}",
            )
        node.decided_end = Slot(slot + 1)
        self.decided_end = max(self.decided_end, node.decided_end)

    def on_snapshot_installed(self, node_id: NodeId, end: Slot) -> None:
        """The state of another node took the place of this one's: all that is decided below ``end`` is in it."""
        node = self._nodes[node_id]
        for slot in map(Slot, range(node.decided_end, end)):
            self.logs[node_id].setdefault(slot, self.decided[slot])
        node.decided_end = end

    def on_confirm_requested(self, node_id: NodeId, read_id: ReadId) -> None:
        """A linearizable read reached the leader."""
        node = self._nodes[node_id]
        node.reads[read_id] = (node.newest_round, self.decided_end)

    def on_read_ready(self, node_id: NodeId, ready: ReadReady, *, decided_before: Slot) -> None:
        """The leader says that it led after the read came: a quorum answered a round begun after that (L7), or a
        quorum's lease runs (L14).

        A quorum where the node stands, at any moment since it had decided below ``decided_before`` only. Its own
        acceptor counts as long as it has promised nobody else.
        """
        node = self._nodes[node_id]
        arrival_round, required = node.reads.pop(ready.read_id)
        self._checks["Linearizable reads"] += 1
        if ready.index < required:
            self._fail(
                "Linearizable reads",
                f"node {node_id} returns read index {ready.index}; slots below {required} were decided",
            )
        intermediate = (
            g.configuration for g in self.configurations if decided_before < g.from_slot <= node.decided_end
        )
        configurations = (self.configuration_at(decided_before), *intermediate)
        confirmed_by = dict.fromkeys(n for n, acked_round in node.acked_rounds.items() if acked_round > arrival_round)
        if node.promised.node_id == node_id:
            confirmed_by[node_id] = None

        def is_quorum(nodes: Collection[NodeId]) -> bool:
            return any(_is_quorum(configuration, nodes) for configuration in configurations)

        if is_quorum(confirmed_by):
            return
        ballot, _ = node.newest_round
        if not self.leases.has_grants(ballot):
            self._fail(
                "Linearizable reads",
                f"node {node_id} confirms a read that came after round {arrival_round} by {sorted(confirmed_by)} only",
            )
        self.leases.on_read_ready(node_id, ballot, is_quorum=is_quorum)

    def on_receive(self, node_id: NodeId, sender: NodeId, message: AnyMessage) -> None:
        """A node takes ``message`` out of its inbox. Repeated and unasked pages of a promise count for nothing."""
        if isinstance(message, HeartbeatReply):
            node = self._nodes[node_id]
            acked_round = (message.ballot, message.read_round)
            node.acked_rounds[sender] = max(acked_round, node.acked_rounds.get(sender, acked_round))
            self.leases.on_receive(sender, message)
            return
        if not isinstance(message, Promise) or message.ballot.node_id != node_id:
            return
        promise = self._promises.setdefault(message.ballot, {}).setdefault(sender, _PromisePages(message.from_slot))
        if promise.add_page(message):
            self._promised_by.setdefault(message.ballot, []).append(sender)

    def on_send(self, node_id: NodeId, message: AnyMessage) -> None:
        """``message`` leaves the node."""
        node = self._nodes[node_id]
        self.leases.on_send(node_id, message)
        self.recovery.on_send(node_id, message)
        match message:
            case Accept():
                self._check_accept(node_id, node, message)
            case Accepted(ballot, start, end):
                self._checks["Persist before send"] += 1
                for slot in range(start, end):
                    if (Slot(slot), ballot) not in node.votes:
                        self._fail(
                            "Persist before send",
                            f"node {node_id} says it accepted slot {slot} at {ballot}; it is not durable",
                        )
            case Heartbeat(ballot=ballot):
                self._check_ballot(node_id, node, ballot)
                self._check_decided_end(node_id, message.decided_end)
                node.newest_round = max(node.newest_round, (ballot, message.read_round))
            case HeartbeatReply() | PreVoteReply():
                self._check_decided_end(node_id, message.decided_end)
            case Prepare(ballot=ballot):
                self._check_ballot(node_id, node, ballot)
            case Promise():
                self._check_promise(node_id, node, message)
            case Decided(entries, decided_end):
                self._check_decided_end(node_id, decided_end)
                for entry in entries:
                    self._checks["Agreement"] += 1
                    chosen = self.chosen.get(entry.slot)
                    if chosen != entry.value:
                        self._fail(
                            "Agreement",
                            f"node {node_id} sends {_describe(entry.value)} as decided in slot {entry.slot}; "
                            f"chosen is {_describe(chosen)}",
                        )
            case _:
                pass

    def _check_ballot(self, node_id: NodeId, node: _Node, ballot: Ballot) -> None:
        self._checks["Unique ballots"] += 1
        if ballot.node_id != node_id:
            self._fail("Unique ballots", f"node {node_id} speaks in the ballot {ballot} of another")
        if ballot <= node.recovered_ballot:
            self._fail(
                "Unique ballots", f"node {node_id} speaks in the ballot {ballot}; it recovered {node.recovered_ballot}"
            )
        self._checks["Persist before send"] += 1
        if node.promised < ballot:
            self._fail(
                "Persist before send", f"node {node_id} speaks in the ballot {ballot}; durable is {node.promised}"
            )

    def _check_decided_end(self, node_id: NodeId, decided_end: Slot) -> None:
        self._checks["Agreement"] += 1
        if decided_end > self.chosen_end:
            self._fail(
                "Agreement", f"node {node_id} says all below {decided_end} is decided; chosen is {self.chosen_end}"
            )

    def _check_promise(self, node_id: NodeId, node: _Node, promise: Promise) -> None:
        self._checks["Persist before send"] += 1
        if node.promised < promise.ballot:
            self._fail("Persist before send", f"node {node_id} promises {promise.ballot}; durable is {node.promised}")
        for entry in promise.accepted:
            if (
                node.votes.get((entry.slot, entry.ballot)) != entry.value
                and node.learned.get((entry.slot, entry.ballot)) != entry.value
            ):
                self._fail(
                    "Persist before send",
                    f"node {node_id} reports {_describe(entry.value)} in slot {entry.slot} at {entry.ballot}; "
                    "it is not durable",
                )
        self._check_decided_end(node_id, promise.decided_end)

    def _check_accept(self, node_id: NodeId, node: _Node, accept: Accept) -> None:
        slot, ballot, value = accept.slot, accept.ballot, accept.value
        self._check_ballot(node_id, node, ballot)
        self._check_decided_end(node_id, accept.decided_end)
        proposed = self.proposals.get((slot, ballot))
        if proposed is not None:
            if proposed != value:
                self._fail(
                    "Unique ballots",
                    f"two values in slot {slot} at {ballot}: {_describe(proposed)} and {_describe(value)}",
                )
            return
        self._checks["Bounded resources"] += 1
        if slot >= node.decided_end + self._inflight_slots_max:
            self._fail(
                "Bounded resources", f"node {node_id} proposes in slot {slot}, and has decided below {node.decided_end}"
            )
        self._check_value_selection(node_id, node, accept)
        self.proposals[slot, ballot] = value
        self._check_lower_ballots(accept)

    # What it computes

    def _check_value_selection(self, node_id: NodeId, node: _Node, accept: Accept) -> None:
        """Some quorum's whole promises allow it: nothing below their ends, the value of the highest ballot (L4).

        Promises count in the order in which they became whole: the leader may have proposed before the last of them.
        """
        self._checks["Value selection"] += 1
        slot, ballot, value = accept.slot, accept.ballot, accept.value
        own = node.records.get(slot)
        if isinstance(own, LearnRecord):
            return  # it may know by now that another value is chosen; this ballot has lost then
        highest = AcceptedEntry(slot, own.ballot, own.value) if own is not None and own.ballot < ballot else None
        start_slot = Slot(0)
        promised_by = self._promised_by.get(ballot, [])
        for count in range(len(promised_by) + 1):
            if count > 0:
                promise = self._promises[ballot][promised_by[count - 1]]
                start_slot = max(start_slot, promise.start_slot)
                entry = promise.accepted.get(slot)
                if entry is not None and (highest is None or entry.ballot > highest.ballot):
                    highest = entry
            if not _is_quorum(self.configuration_at(slot), (node_id, *promised_by[:count])):
                continue
            if slot >= start_slot and (highest is None or highest.value == value):
                return
        reported = "nothing" if highest is None else f"{_describe(highest.value)} at {highest.ballot}"
        self._fail(
            "Value selection",
            f"{ballot} proposes {_describe(value)} in slot {slot}; it has whole promises of {promised_by} and its own, "
            f"was told that all below {start_slot} is over, and in this slot of {reported}",
        )

    def _check_lower_ballots(self, accept: Accept) -> None:
        """No other value can be or become chosen in a lower ballot ("Paxos Made Simple", P2b)."""
        slot, ballot = accept.slot, accept.ballot
        ballots = self._ballots_of.setdefault(slot, [])
        for other in ballots:
            if self.proposals[slot, other] == accept.value:
                continue
            low, high = sorted((other, ballot))
            low_voters = self._voters.get((slot, low), {})
            possible_voters = {
                node_id: None
                for node_id, node in self._nodes.items()
                if node_id in low_voters or (node.promised <= low and node_id not in self.recovery.recovering)
            }
            if _is_quorum(self.configuration_at(slot), possible_voters):
                self._fail(
                    "Value selection",
                    f"slot {slot}: {_describe(self.proposals[slot, low])} at {low} may yet be chosen, "
                    f"and {high} proposes {_describe(self.proposals[slot, high])}",
                )
        ballots.append(ballot)

    def _count_vote(self, node_id: NodeId, vote: AcceptRecord) -> None:
        slot, ballot, value = vote.slot, vote.ballot, vote.value
        if vote.ballot.node_id != node_id or (slot, ballot) in self.proposals:
            proposed = self.proposals.get((slot, ballot))
            if proposed is None or proposed != value:
                self._fail(
                    "Unique ballots",
                    f"node {node_id} accepted {_describe(value)} in slot {slot} at {ballot}; "
                    f"proposed was {_describe(proposed)}",
                )
        voters = self._voters.setdefault((slot, ballot), {})
        voters[node_id] = None
        if not _is_quorum(self.configuration_at(slot), voters):
            return
        self._checks["Agreement"] += 1
        known = self.chosen.setdefault(slot, value)
        if known != value:
            self._fail("Agreement", f"slot {slot}: both {_describe(known)} and {_describe(value)} are chosen")
        if slot == self.chosen_end:
            while self.chosen_end in self.chosen:
                self.chosen_end = Slot(self.chosen_end + 1)
        if isinstance(value, Configuration):
            effective = EffectiveConfiguration(Slot(slot + self._alpha), value)
            if effective not in self.configurations:
                self.configurations.append(effective)
                self.configurations.sort(key=lambda g: g.from_slot)

    def _fail(self, invariant: str, detail: str) -> None:
        self._tracker.fail(invariant, detail)
