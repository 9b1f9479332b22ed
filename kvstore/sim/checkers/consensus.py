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
from kvstore.sim.checkers.invariants import Ledger
from kvstore.sim.checkers.read_leases import LeaseJudge
from kvstore.sim.engine.event_text import describe_value
from kvstore.sim.engine.events import AnyMessage

__all__ = ["AmnesiaJudge", "ConsensusJudge", "Report"]


@dataclass(slots=True)
class Report:
    """What one acceptor's promise of one ballot has told its candidate so far, page by page."""

    next_slot: Slot | None
    newest: dict[Slot, AcceptedEntry] = field(default_factory=dict)
    start_slot: Slot = Slot(0)
    """Below it, so the acceptor says, the proposer has nothing to propose."""

    @property
    def is_whole(self) -> bool:
        return self.next_slot is None

    def takes(self, page: Promise) -> bool:
        """Repeated and unasked pages count for nothing; True with the last one."""
        if self.next_slot != page.from_slot:
            return False
        self.next_slot = page.next_slot
        self.newest.update({entry.slot: entry for entry in page.accepted})
        self.start_slot = max(self.start_slot, page.decided_end, page.first_slot)
        return self.is_whole


class AmnesiaJudge:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._forgetful: dict[NodeId, None] = {}
        self._unaware: dict[NodeId, None] = {}

    def is_damaged(self, node_id: NodeId) -> None:
        """What lies on its disk is not all that it promised and voted."""
        self._forgetful[node_id] = self._unaware[node_id] = None

    def begins_log_anew(self, node_id: NodeId) -> None:
        """It has noticed."""
        del self._unaware[node_id]

    def is_unaware(self, node_id: NodeId) -> bool:
        """Whether its log was damaged, and it has not given that up yet."""
        return node_id in self._unaware

    @property
    def forgetful(self) -> tuple[NodeId, ...]:
        """Who may not vote."""
        return tuple(self._forgetful)

    def lets_out(self, node_id: NodeId, message: AnyMessage) -> None:
        if node_id not in self._forgetful:
            return
        self._ledger.checked["L11"] += 1
        if isinstance(message, Promise | Accepted | HeartbeatReply):
            self._ledger.broken("L11", f"node {node_id} has forgotten its promises and says {message}")

    def durable(
        self,
        node_id: NodeId,
        write: Write,
        *,
        reports: Mapping[Ballot, Mapping[NodeId, Report]],
        others: tuple[NodeId, ...],
        decided_end: Slot,
        known: Container[Slot],
    ) -> None:
        """``reports``: what was promised to whom; ``others``: all other voters; ``known``: what it has learned."""
        if node_id not in self._forgetful:
            return
        votes = {record.slot: record for record in write.records if isinstance(record, AcceptRecord)}
        healed = next((record for record in write.records if isinstance(record, RecoveryDoneRecord)), None)
        if healed is None:
            if votes:
                self._ledger.broken("L11", f"node {node_id} has forgotten its promises and votes: {votes}")
            return
        self._ledger.checked["L11"] += 1
        for other in others:
            report = reports.get(healed.ballot, {}).get(other)
            if report is None or not report.is_whole:
                self._ledger.broken("L11", f"node {node_id} votes again, and {other} has not promised {healed.ballot}")
            if report.start_slot > decided_end:
                self._ledger.broken(
                    "L11",
                    f"node {node_id} votes again and has decided below {decided_end}; {other} says {report.start_slot}",
                )
            for slot in report.newest:
                if slot >= decided_end and slot not in votes and slot not in known:
                    self._ledger.broken("L11", f"node {node_id} votes again, and not in slot {slot} as {other} did")
        del self._forgetful[node_id]


def _is_quorum(configuration: Configuration, nodes: Collection[NodeId]) -> bool:
    """The judge's own arithmetic: more than half of the voters."""
    return 2 * sum(voter in nodes for voter in configuration.voters) > len(configuration.voters)


def _words(value: Value | None) -> str:
    return "nothing" if value is None else describe_value(value)


@dataclass(slots=True)
class _Node:
    """``promised``, ``votes``, ``newest`` and ``learned`` are durable; the rest is what one process let out."""

    promised: Ballot = ZERO_BALLOT
    votes: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    newest: dict[Slot, AcceptRecord | LearnRecord] = field(default_factory=dict)
    learned: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    recovered: Ballot = ZERO_BALLOT
    decided_end: Slot = Slot(0)
    answered: dict[NodeId, tuple[Ballot, int]] = field(default_factory=dict)
    """The newest read round of this node that each other has answered to it."""
    reads: dict[ReadId, tuple[tuple[Ballot, int], Slot]] = field(default_factory=dict)
    """Pending reads: the newest heartbeat round and the cluster-wide decided end when each arrived."""
    newest_round: tuple[Ballot, int] = (ZERO_BALLOT, 0)
    """Of the heartbeats that left this node."""


class ConsensusJudge:
    def __init__(
        self,
        ledger: Ledger,
        nodes: Iterable[NodeId],
        first: Configuration,
        *,
        alpha: int,
        inflight_slots_max: int,
        ran_s: Callable[[NodeId], float],
    ) -> None:
        """``ran_s``: how long a node's clock has run, as the node itself counts seconds."""
        self._ledger = ledger
        self._checked = ledger.checked
        self._alpha = alpha
        self._inflight_slots_max = inflight_slots_max
        self._nodes = {node_id: _Node() for node_id in nodes}
        self.proposals: dict[tuple[Slot, Ballot], Value] = {}
        self._ballots_of: dict[Slot, list[Ballot]] = {}
        self._voted: dict[tuple[Slot, Ballot], dict[NodeId, None]] = {}
        self._reports: dict[Ballot, dict[NodeId, Report]] = {}
        self._whole: dict[Ballot, list[NodeId]] = {}
        """Whose promise of a ballot has come whole, in that order."""
        self.configurations = [EffectiveConfiguration(Slot(0), first)]
        self.chosen: dict[Slot, Value] = {}
        self.chosen_end = Slot(0)
        """Every slot below is chosen."""
        self.decided: dict[Slot, Value] = {}
        self.decided_end = Slot(0)
        """The furthest that any node ever decided."""
        self.logs: dict[NodeId, dict[Slot, Value]] = {node_id: {} for node_id in self._nodes}
        """What each node ever gave out as decided."""
        self.leases = LeaseJudge(ledger, ran_s=ran_s)
        self.amnesia = AmnesiaJudge(ledger)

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

    def process_started(self, node_id: NodeId, *, promised: Ballot, decided_end: Slot) -> None:
        """A process recovered this from its disk."""
        node = self._nodes[node_id]
        self._checked["L2"] += 1
        if promised != node.promised and not self.amnesia.is_unaware(node_id):
            self._broken("L2", f"node {node_id} recovered the promise {promised}; {node.promised} was durable")
        node.recovered = promised
        node.decided_end = decided_end
        node.answered.clear()
        node.reads.clear()
        lease_ms = self.configuration_at(decided_end).lease_ms
        if any(g.configuration.lease_ms > lease_ms for g in self.configurations if g.from_slot <= decided_end):
            self.leases.shorten_grants(node_id, lease_s=lease_ms / 1000)

    def begins_log_anew(self, node_id: NodeId) -> None:
        """A node gives up what it found. The votes that were in there count all the same: others rely on them."""
        self._checked["L2"] += 1
        if not self.amnesia.is_unaware(node_id):
            self._broken("L2", f"node {node_id} gives up its log, and all that was durable is in there")
        self.amnesia.begins_log_anew(node_id)
        node = self._nodes[node_id]
        node.promised = ZERO_BALLOT
        for book in (node.votes, node.newest, node.learned):
            book.clear()

    def durable(self, node_id: NodeId, write: Write) -> None:
        """``write`` is on the disk: its votes count from now on, whether or not anyone hears of them."""
        node = self._nodes[node_id]
        self.amnesia.durable(
            node_id,
            write,
            reports=self._reports,
            others=tuple(v for v in self.configuration_at(node.decided_end).voters if v != node_id),
            decided_end=node.decided_end,
            known=node.newest,
        )
        for record in write.records:
            self._checked["L1"] += 1
            match record:
                case PromiseRecord(ballot):
                    if ballot <= node.promised:
                        self._broken("L1", f"node {node_id} promised {ballot} after {node.promised}")
                    node.promised = ballot
                case AcceptRecord(slot, ballot, value):
                    if ballot < node.promised:
                        self._broken("L1", f"node {node_id} accepted at {ballot} below its promise {node.promised}")
                    if node.votes.setdefault((slot, ballot), value) != value:
                        self._broken("L3", f"node {node_id} voted twice in slot {slot} at {ballot}")
                    node.promised = ballot
                    node.newest[slot] = record
                    self._count_vote(node_id, record)
                    self._overwrites(node_id, node, slot, value)
                case LearnRecord(slot, ballot, value):
                    node.learned[slot, ballot] = value
                    node.newest[slot] = record
                    chosen = self.chosen.get(slot, value)
                    if chosen != value:
                        self._broken(
                            "L5", f"node {node_id} learned {_words(value)} in slot {slot}; chosen is {_words(chosen)}"
                        )
                    self._overwrites(node_id, node, slot, value)
                case RecoveryDoneRecord():
                    pass

    def _overwrites(self, node_id: NodeId, node: _Node, slot: Slot, value: Value) -> None:
        decided = self.decided.get(slot, value)
        if slot < node.decided_end and decided != value:
            self._broken(
                "L5", f"node {node_id} overwrites {_words(decided)}, decided in slot {slot}, with {_words(value)}"
            )

    def decides(self, node_id: NodeId, decided: DecidedValue) -> None:
        """A node gave ``decided`` out."""
        node = self._nodes[node_id]
        slot, value = decided.slot, decided.value
        self._checked["L6"] += 1
        self._checked["L5"] += 1
        if slot != node.decided_end:
            self._broken("L6", f"node {node_id} decides slot {slot} instead of {node.decided_end}")
        if slot not in self.chosen:
            self._broken("L5", f"node {node_id} decides slot {slot}, in which nothing is chosen: {_words(value)}")
        if self.chosen[slot] != value:
            self._broken(
                "L5", f"node {node_id} decides {_words(value)} in slot {slot}; chosen is {_words(self.chosen[slot])}"
            )
        if self.decided.setdefault(slot, value) != value:
            self._broken(
                "L5",
                f"slot {slot} is decided twice: {_words(self.decided[slot])} and, by node {node_id}, {_words(value)}",
            )
        record = node.newest.get(slot)
        if record is not None and record.value != value:
            self._broken(
                "L5", f"node {node_id} decides {_words(value)} in slot {slot} while its log says {_words(record.value)}"
            )
        before = self.logs[node_id].setdefault(slot, value)
        if before != value:
            self._broken("L5", f"node {node_id} decides {_words(value)} in slot {slot}, and before it {_words(before)}")
        node.decided_end = Slot(slot + 1)
        self.decided_end = max(self.decided_end, node.decided_end)

    def installs(self, node_id: NodeId, end: Slot) -> None:
        """The state of another node took the place of this one's: all that is decided below ``end`` is in it."""
        node = self._nodes[node_id]
        for slot in map(Slot, range(node.decided_end, end)):
            self.logs[node_id].setdefault(slot, self.decided[slot])
        node.decided_end = end

    def asks_to_confirm(self, node_id: NodeId, read_id: ReadId) -> None:
        """A linearizable read reached the leader."""
        node = self._nodes[node_id]
        node.reads[read_id] = (node.newest_round, self.decided_end)

    def read_is_ready(self, node_id: NodeId, ready: ReadReady, *, decided_before: Slot) -> None:
        """The leader says that it led after the read came: a quorum answered a round begun after that (L7), or a
        quorum's lease runs (L14).

        A quorum where the node stands, at any moment since it had decided below ``decided_before`` only. Its own
        acceptor counts as long as it has promised nobody else.
        """
        node = self._nodes[node_id]
        begun_before, required = node.reads.pop(ready.read_id)
        self._checked["L7"] += 1
        if ready.index < required:
            self._broken("L7", f"node {node_id} returns read index {ready.index}; slots below {required} were decided")
        passed = (g.configuration for g in self.configurations if decided_before < g.from_slot <= node.decided_end)
        configurations = (self.configuration_at(decided_before), *passed)
        after = dict.fromkeys(n for n, answered in node.answered.items() if answered > begun_before)
        if node.promised.node_id == node_id:
            after[node_id] = None

        def is_enough(nodes: Collection[NodeId]) -> bool:
            return any(_is_quorum(configuration, nodes) for configuration in configurations)

        if is_enough(after):
            return
        ballot, _ = node.newest_round
        if not self.leases.were_granted(ballot):
            self._broken(
                "L7", f"node {node_id} confirms a read that came after round {begun_before} by {sorted(after)} only"
            )
        self.leases.read_is_ready(node_id, ballot, is_enough=is_enough)

    def takes(self, node_id: NodeId, sender: NodeId, message: AnyMessage) -> None:
        """A node takes ``message`` out of its inbox. Repeated and unasked pages of a promise count for nothing."""
        if isinstance(message, HeartbeatReply):
            node = self._nodes[node_id]
            answered = (message.ballot, message.read_round)
            node.answered[sender] = max(answered, node.answered.get(sender, answered))
            self.leases.takes(sender, message)
            return
        if not isinstance(message, Promise) or message.ballot.node_id != node_id:
            return
        report = self._reports.setdefault(message.ballot, {}).setdefault(sender, Report(message.from_slot))
        if report.takes(message):
            self._whole.setdefault(message.ballot, []).append(sender)

    def lets_out(self, node_id: NodeId, message: AnyMessage) -> None:
        """``message`` leaves the node."""
        node = self._nodes[node_id]
        self.leases.lets_out(node_id, message)
        self.amnesia.lets_out(node_id, message)
        match message:
            case Accept():
                self._lets_out_accept(node_id, node, message)
            case Accepted(ballot, start, end):
                self._checked["L2"] += 1
                for slot in range(start, end):
                    if (Slot(slot), ballot) not in node.votes:
                        self._broken(
                            "L2", f"node {node_id} says it accepted slot {slot} at {ballot}; it is not durable"
                        )
            case Heartbeat(ballot=ballot):
                self._own_ballot(node_id, node, ballot)
                self._claims(node_id, message.decided_end)
                node.newest_round = max(node.newest_round, (ballot, message.read_round))
            case HeartbeatReply() | PreVoteReply():
                self._claims(node_id, message.decided_end)
            case Prepare(ballot=ballot):
                self._own_ballot(node_id, node, ballot)
            case Promise():
                self._lets_out_promise(node_id, node, message)
            case Decided(entries, decided_end):
                self._claims(node_id, decided_end)
                for entry in entries:
                    self._checked["L5"] += 1
                    chosen = self.chosen.get(entry.slot)
                    if chosen != entry.value:
                        self._broken(
                            "L5",
                            f"node {node_id} sends {_words(entry.value)} as decided in slot {entry.slot}; "
                            f"chosen is {_words(chosen)}",
                        )
            case _:
                pass

    def _own_ballot(self, node_id: NodeId, node: _Node, ballot: Ballot) -> None:
        self._checked["L3"] += 1
        if ballot.node_id != node_id:
            self._broken("L3", f"node {node_id} speaks in the ballot {ballot} of another")
        if ballot <= node.recovered:
            self._broken("L3", f"node {node_id} speaks in the ballot {ballot}; it recovered {node.recovered}")
        self._checked["L2"] += 1
        if node.promised < ballot:
            self._broken("L2", f"node {node_id} speaks in the ballot {ballot}; durable is {node.promised}")

    def _claims(self, node_id: NodeId, decided_end: Slot) -> None:
        self._checked["L5"] += 1
        if decided_end > self.chosen_end:
            self._broken("L5", f"node {node_id} says all below {decided_end} is decided; chosen is {self.chosen_end}")

    def _lets_out_promise(self, node_id: NodeId, node: _Node, promise: Promise) -> None:
        self._checked["L2"] += 1
        if node.promised < promise.ballot:
            self._broken("L2", f"node {node_id} promises {promise.ballot}; durable is {node.promised}")
        for entry in promise.accepted:
            if (
                node.votes.get((entry.slot, entry.ballot)) != entry.value
                and node.learned.get((entry.slot, entry.ballot)) != entry.value
            ):
                self._broken(
                    "L2",
                    f"node {node_id} reports {_words(entry.value)} in slot {entry.slot} at {entry.ballot}; "
                    "it is not durable",
                )
        self._claims(node_id, promise.decided_end)

    def _lets_out_accept(self, node_id: NodeId, node: _Node, accept: Accept) -> None:
        slot, ballot, value = accept.slot, accept.ballot, accept.value
        self._own_ballot(node_id, node, ballot)
        self._claims(node_id, accept.decided_end)
        proposed = self.proposals.get((slot, ballot))
        if proposed is not None:
            if proposed != value:
                self._broken("L3", f"two values in slot {slot} at {ballot}: {_words(proposed)} and {_words(value)}")
            return
        self._checked["L13"] += 1
        if slot >= node.decided_end + self._inflight_slots_max:
            self._broken("L13", f"node {node_id} proposes in slot {slot}, and has decided below {node.decided_end}")
        self._may_propose(node_id, node, accept)
        self.proposals[slot, ballot] = value
        self._cannot_be_chosen_below(accept)

    # What it computes

    def _may_propose(self, node_id: NodeId, node: _Node, accept: Accept) -> None:
        """Some quorum's whole promises allow it: nothing below their ends, the value of the highest ballot (L4).

        Promises count in the order in which they became whole: the leader may have proposed before the last of them.
        """
        self._checked["L4"] += 1
        slot, ballot, value = accept.slot, accept.ballot, accept.value
        own = node.newest.get(slot)
        if isinstance(own, LearnRecord):
            return  # it may know by now that another value is chosen; this ballot has lost then
        highest = AcceptedEntry(slot, own.ballot, own.value) if own is not None and own.ballot < ballot else None
        start_slot = Slot(0)
        whole = self._whole.get(ballot, [])
        for count in range(len(whole) + 1):
            if count > 0:
                report = self._reports[ballot][whole[count - 1]]
                start_slot = max(start_slot, report.start_slot)
                entry = report.newest.get(slot)
                if entry is not None and (highest is None or entry.ballot > highest.ballot):
                    highest = entry
            if not _is_quorum(self.configuration_at(slot), (node_id, *whole[:count])):
                continue
            if slot >= start_slot and (highest is None or highest.value == value):
                return
        reported = "nothing" if highest is None else f"{_words(highest.value)} at {highest.ballot}"
        self._broken(
            "L4",
            f"{ballot} proposes {_words(value)} in slot {slot}; it has whole promises of {whole} and its own, "
            f"was told that all below {start_slot} is over, and in this slot of {reported}",
        )

    def _cannot_be_chosen_below(self, accept: Accept) -> None:
        """No other value can be or become chosen in a lower ballot ("Paxos Made Simple", P2b)."""
        slot, ballot = accept.slot, accept.ballot
        ballots = self._ballots_of.setdefault(slot, [])
        for other in ballots:
            if self.proposals[slot, other] == accept.value:
                continue
            low, high = sorted((other, ballot))
            low_voters = self._voted.get((slot, low), {})
            could = {
                node_id: None
                for node_id, node in self._nodes.items()
                if node_id in low_voters or (node.promised <= low and node_id not in self.amnesia.forgetful)
            }
            if _is_quorum(self.configuration_at(slot), could):
                self._broken(
                    "L4",
                    f"slot {slot}: {_words(self.proposals[slot, low])} at {low} may yet be chosen, "
                    f"and {high} proposes {_words(self.proposals[slot, high])}",
                )
        ballots.append(ballot)

    def _count_vote(self, node_id: NodeId, vote: AcceptRecord) -> None:
        slot, ballot, value = vote.slot, vote.ballot, vote.value
        if vote.ballot.node_id != node_id or (slot, ballot) in self.proposals:
            proposed = self.proposals.get((slot, ballot))
            if proposed is None or proposed != value:
                self._broken(
                    "L3",
                    f"node {node_id} accepted {_words(value)} in slot {slot} at {ballot}; "
                    f"proposed was {_words(proposed)}",
                )
        voters = self._voted.setdefault((slot, ballot), {})
        voters[node_id] = None
        if not _is_quorum(self.configuration_at(slot), voters):
            return
        self._checked["L5"] += 1
        known = self.chosen.setdefault(slot, value)
        if known != value:
            self._broken("L5", f"slot {slot}: both {_words(known)} and {_words(value)} are chosen")
        if slot == self.chosen_end:
            while self.chosen_end in self.chosen:
                self.chosen_end = Slot(self.chosen_end + 1)
        if isinstance(value, Configuration):
            governing = EffectiveConfiguration(Slot(slot + self._alpha), value)
            if governing not in self.configurations:
                self.configurations.append(governing)
                self.configurations.sort(key=lambda g: g.from_slot)

    def _broken(self, law: str, detail: str) -> None:
        self._ledger.broken(law, detail)
