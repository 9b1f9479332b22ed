"""Checks of the consensus invariants against an independent model of the cluster.

The checker observes durable writes and the messages that nodes send and receive. It computes which values are chosen
from these observations alone, and never looks at a node's internal state. It validates each message, decision and read
index against the chosen values.

The simulated processes and disks call the `on_*` methods of `ConsensusChecker`. Strings such as "Agreement" are keys of
`invariants.INVARIANTS`. A long promise is sent in several messages, called *pages*.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from kvsim.checkers.invariants import InvariantTracker
from kvsim.checkers.membership import AcceptorLogChecker
from kvsim.event_text import describe, distinct_labels, label
from kvsim.events import AnyMessage
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import AcceptRecord, EffectiveConfiguration, LearnRecord, LogWrite, PromiseRecord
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
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, Configuration, ReadId, Slot, Value
from kvstore.replica.messages import ReadIndex


@dataclass(slots=True)
class _PromisePages:
    """The pages (messages) of one acceptor's promise that the candidate has received so far."""

    # The first slot of the page that is expected next, or None once the promise is complete.
    next_page_start: Slot | None
    accepted: dict[Slot, AcceptedEntry] = field(default_factory=dict)
    start_slot: Slot = Slot(0)
    """According to the acceptor's promise, every slot below `start_slot` is decided or truncated from its log."""

    def add_page(self, page: Promise) -> bool:
        """Add `page` unless it is a duplicate or out of order, and return whether it completes the promise."""
        if self.next_page_start != page.page_start:
            return False
        self.next_page_start = page.next_page_start
        self.accepted.update({entry.slot: entry for entry in page.accepted})
        self.start_slot = max(self.start_slot, page.decided_end, page.first_slot)
        return self.next_page_start is None


def _is_quorum(configuration: Configuration, nodes: Collection[AcceptorId]) -> bool:
    """Return whether `nodes` include a majority of the voters.

    This deliberately does not call the production quorum code, because that code is under test.
    """
    voters = [voter for voter in configuration.voters if voter in nodes]
    return 2 * len(voters) > len(configuration.voters)


def _describe(value: Value | None) -> str:
    return "nothing" if value is None else describe(value)


class _HeartbeatRound(NamedTuple):
    """Identifies one broadcast of heartbeats by a leader. A later round compares greater."""

    ballot: Ballot
    heartbeat_number: int


class _PendingRead(NamedTuple):
    """A linearizable read for which the leader has not yet returned a read index."""

    arrival_round: _HeartbeatRound  # the leader's newest heartbeat round when the read arrived
    required: Slot  # the highest `decided_end` of any node when the read arrived
    # The follower that requested the read index. Its request counts as one confirmation that the leader still leads.
    # `voucher` is None if the read came from the leader's own client, or if the follower had promised a ballot above
    # the leader's.
    voucher: AcceptorId | None


@dataclass(slots=True)
class _Node:
    """The checker's model of one node. The fields from `promised` to `copied_from_peers` mirror the node's disk."""

    id: AcceptorId
    promised: Ballot = ZERO_BALLOT
    votes: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    # The latest durable record of each slot.
    records: dict[Slot, AcceptRecord | LearnRecord] = field(default_factory=dict)
    copied_from_peers: dict[tuple[Slot, Ballot], Value] = field(default_factory=dict)
    recovered_ballot: Ballot = ZERO_BALLOT
    """The promised ballot that the node read from its disk when it last started."""
    decided_end: Slot = Slot(0)
    acked_rounds: dict[AcceptorId, _HeartbeatRound] = field(default_factory=dict)
    """For each peer, the latest of this node's heartbeat rounds that the peer has acknowledged."""
    reads: dict[ReadId, _PendingRead] = field(default_factory=dict)
    requests_sent: dict[int, tuple[Ballot, Slot]] = field(default_factory=dict)
    """A pair (ballot, slot) for each ReadIndex message that this node has sent, by message id.

    The ballot is what this node had promised when it sent the message. The slot is the highest `decided_end` that any
    node had reached by then.
    """
    request_received: dict[AcceptorId, int] = field(default_factory=dict)
    """For each peer, the message id of the latest ReadIndex that this node has received from it."""
    newest_round: _HeartbeatRound = field(default=_HeartbeatRound(ZERO_BALLOT, heartbeat_number=0))
    """The latest heartbeat round that this node has sent."""

    def __str__(self) -> str:
        return f"node {self.id}"


class ConsensusChecker:
    """Models a cluster's consensus state. Each `on_*` method raises `CheckFailed` on a violation.

    Args:
        nodes: The acceptors that exist from the start. Others are added by `on_start`.
        initial: The configuration at slot 0.
    """

    def __init__(
        self,
        tracker: InvariantTracker,
        nodes: Iterable[AcceptorId],
        initial: Configuration,
        *,
        reconfig_delay_slots: int,
        inflight_slots_max: int,
    ) -> None:
        self._fail = tracker.fail
        self._checks = tracker.checks
        self._reconfig_delay_slots = reconfig_delay_slots
        self._inflight_slots_max = inflight_slots_max
        self._nodes = {acceptor_id: _Node(acceptor_id) for acceptor_id in nodes}
        self.checks_value_selection = True
        """Whether to check that each proposal has a value that Paxos permits.

        If False, a wrong proposal is reported only once it has caused a second value to be chosen in its slot.
        """

        self.proposals: dict[tuple[Slot, Ballot], Value] = {}
        # The ballots in which a value was proposed, by slot.
        self._ballots_of: dict[Slot, list[Ballot]] = {}
        self._accepted_by: dict[tuple[Slot, Ballot], set[AcceptorId]] = {}
        self._promises: dict[Ballot, dict[AcceptorId, _PromisePages]] = {}
        self._promised_by: dict[Ballot, list[AcceptorId]] = {}
        """The senders of complete promises for each ballot, in order of completion."""

        self.configurations = [EffectiveConfiguration(Slot(0), initial)]
        self.chosen: dict[Slot, Value] = {}
        self.chosen_end = Slot(0)
        """The first slot for which no value is chosen. All lower slots are chosen."""
        self.decided: dict[Slot, Value] = {}
        self.decided_end = Slot(0)
        """The highest `decided_end` that any node has reached."""
        self.logs: dict[AcceptorId, dict[Slot, Value]] = {acceptor_id: {} for acceptor_id in self._nodes}
        """The values that each node has decided, across restarts."""
        self.acceptor_log_checker = AcceptorLogChecker(tracker)
        """Checks that each acceptor id stays bound to one disk, and never votes after its log has lost data."""

    def decided_end_of(self, acceptor_id: AcceptorId) -> Slot:
        """Return the first slot that the node has not decided."""
        return self._nodes[acceptor_id].decided_end

    def configuration_at(self, slot: Slot) -> Configuration:
        """Return the configuration in effect for `slot`."""
        return next(entry.configuration for entry in reversed(self.configurations) if entry.from_slot <= slot)

    @property
    def newest_configuration(self) -> ClusterConfiguration:
        """The configuration chosen last, which may not be in effect yet."""
        return ClusterConfiguration.of(self.configurations[-1].configuration)

    def on_start(self, acceptor_id: AcceptorId, *, promised: Ballot, decided_end: Slot) -> None:
        """Check that a starting process recovered its durable promise."""
        node = self._nodes.setdefault(acceptor_id, _Node(acceptor_id))
        self._checks["Persist before send"] += 1
        if promised != node.promised and acceptor_id not in self.acceptor_log_checker.acceptors_with_lost_log:
            self._fail("Persist before send", f"{node} recovered promise {promised}, not {node.promised}")
        if acceptor_id not in self.logs:
            self.logs[acceptor_id] = {slot: value for slot, value in self.decided.items() if slot < decided_end}
        node.recovered_ballot = promised
        node.decided_end = decided_end
        node.acked_rounds.clear()
        node.reads.clear()

    def on_durable(self, acceptor_id: AcceptorId, write: LogWrite) -> None:
        """Check and record a log write that has become durable.

        The votes in the write count towards a quorum from now on, even if the node never sends them to the leader.
        """
        node = self._nodes[acceptor_id]
        for record in write.records:
            self._checks["Promise"] += 1
            match record:
                case PromiseRecord(ballot):
                    if ballot <= node.promised:
                        self._fail("Promise", f"{node} promised {ballot} after {node.promised}")
                    node.promised = ballot
                case AcceptRecord(slot, ballot, value):
                    if ballot < node.promised:
                        self._fail("Promise", f"{node} accepted at {ballot} below its promise {node.promised}")
                    first_vote = node.votes.setdefault((slot, ballot), value)
                    if first_vote != value:
                        self._fail("Unique ballots", f"{node} voted twice in slot {slot} at {ballot}")
                    node.promised = ballot
                    node.records[slot] = record
                    self._count_vote(node, record)
                    self._check_overwrite(node, slot, value)
                case LearnRecord(slot, ballot, value):
                    node.copied_from_peers[slot, ballot] = value
                    node.records[slot] = record
                    chosen = self.chosen.get(slot, value)
                    if chosen != value:
                        self._fail(
                            "Agreement",
                            f"{node} copied {_describe(value)} to slot {slot}; chosen: {_describe(chosen)}",
                        )
                    self._check_overwrite(node, slot, value)

    def _check_overwrite(self, node: _Node, slot: Slot, value: Value) -> None:
        """Check that a log record does not change the value of a slot that the node has decided."""
        decided = self.decided.get(slot, value)
        if slot < node.decided_end and decided != value:
            self._fail(
                "Agreement", f"{node} overwrites {_describe(decided)}, decided in slot {slot}, with {_describe(value)}"
            )

    def on_decide(self, acceptor_id: AcceptorId, decided: DecidedValue) -> None:
        """Check that a node decides the chosen value, in slot order."""
        node = self._nodes[acceptor_id]
        slot = decided.slot
        value = decided.value
        self._checks["Apply order"] += 1
        self._checks["Agreement"] += 1
        if slot != node.decided_end:
            self._fail("Apply order", f"{node} decides slot {slot} instead of {node.decided_end}")
        chosen = self.chosen.get(slot)
        if chosen != value:
            self._fail("Agreement", f"{node} decides {_describe(value)} in slot {slot}; chosen: {_describe(chosen)}")
        first_decision = self.decided.setdefault(slot, value)
        if first_decision != value:
            self._fail(
                "Agreement", f"slot {slot} is decided twice: {_describe(self.decided[slot])} and {_describe(value)}"
            )
        record = node.records.get(slot)
        if record is not None and record.value != value:
            self._fail(
                "Agreement", f"{node} decides {_describe(value)} in slot {slot}; its log has {_describe(record.value)}"
            )

        self.logs[acceptor_id][slot] = value
        node.decided_end = Slot(slot + 1)
        self.decided_end = max(self.decided_end, node.decided_end)

    def on_divergence_reported(self, acceptor_id: AcceptorId, peer: AcceptorId, slot: int) -> None:
        """Fail, because two nodes claim that their histories differ.

        If the histories really differed, another check would have failed earlier. The claim is therefore a false alarm,
        which is a bug too.
        """
        self._fail("Agreement", f"nodes {acceptor_id} and {peer} report different timelines at slot {slot}")

    def on_snapshot_installed(self, acceptor_id: AcceptorId, end: Slot) -> None:
        """Record that a snapshot gave the node all slots below `end`."""
        node = self._nodes[acceptor_id]
        for slot in map(Slot, range(node.decided_end, end)):
            self.logs[acceptor_id].setdefault(slot, self.decided[slot])
        node.decided_end = end

    def on_read_index_requested(
        self, acceptor_id: AcceptorId, read_id: ReadId, asker: AcceptorId | None = None
    ) -> None:
        """Record that the leader `acceptor_id` has been asked for a read index.

        If the read came from the leader's own client, `asker` is None, and the index must cover every slot that any
        node has decided by now. If the follower `asker` requested the index, the index need only cover the slots that
        were decided when that follower sent its ReadIndex message.
        """
        node = self._nodes[acceptor_id]
        required = self.decided_end
        voucher = None
        if asker is not None:
            promised, required = self._nodes[asker].requests_sent[node.request_received[asker]]
            voucher = asker if promised <= node.promised else None
        node.reads[read_id] = _PendingRead(node.newest_round, required, voucher)

    def on_ballot_check_requested(self, acceptor_id: AcceptorId, read_id: ReadId) -> None:
        """Record a call of `Paxos.confirm_ballot`, by which a leader checks that it still leads.

        Paxos reports the result in the same way as the result of a read, so `on_read_ready` later checks that a quorum
        has confirmed the leader. The result also contains a read index. No read uses that index, so `on_read_ready`
        accepts any value.
        """
        node = self._nodes[acceptor_id]
        node.reads[read_id] = _PendingRead(node.newest_round, Slot(0), None)

    def on_read_ready(
        self, acceptor_id: AcceptorId, ready: ReadReady, *, decided_end_before_paxos_output: Slot
    ) -> None:
        """Check that a read index covers all earlier decisions, and that the node has confirmed its leadership.

        The leadership is confirmed once a quorum has acknowledged the leader. Three kinds of acceptor count towards
        that quorum:

        - A peer counts if it has replied to a heartbeat round that began after the read arrived.
        - The follower that asked for the index counts, unless it had already promised a ballot above the leader's.
        - The leader's own acceptor counts, unless it has promised another node's ballot.

        One call of `Paxos.take_effects` can return both `ready` and decisions that change the voters. The read may then
        have been confirmed by either the old or the new voters. `decided_end_before_paxos_output` is the node's
        `decided_end` before those decisions. The check accepts a quorum of any configuration that is in effect between
        that slot and the node's current `decided_end`.
        """
        node = self._nodes[acceptor_id]
        arrival_round, required, voucher = node.reads.pop(ready.read_id)
        self._checks["Linearizable reads"] += 1
        if ready.index < required:
            self._fail("Linearizable reads", f"{node} returns read index {ready.index}, below {required}")

        intermediate = (
            entry.configuration
            for entry in self.configurations
            if decided_end_before_paxos_output < entry.from_slot <= node.decided_end
        )
        configurations = (self.configuration_at(decided_end_before_paxos_output), *intermediate)
        confirmed_by = {peer for peer, acked_round in node.acked_rounds.items() if acked_round > arrival_round}
        if node.promised.acceptor_id == acceptor_id:
            confirmed_by.add(acceptor_id)
        if voucher is not None:
            confirmed_by.add(voucher)
        if not any(_is_quorum(configuration, confirmed_by) for configuration in configurations):
            self._fail("Linearizable reads", f"{node} confirms a read with only {sorted(confirmed_by)}")

    def on_receive(self, acceptor_id: AcceptorId, sender: AcceptorId, message: AnyMessage) -> None:
        """Record a promise, heartbeat acknowledgement or ReadIndex that a node takes from its inbox."""
        if isinstance(message, ReadIndex):
            self._nodes[acceptor_id].request_received[sender] = message.message_id
        if isinstance(message, HeartbeatReply):
            node = self._nodes[acceptor_id]
            acked_round = _HeartbeatRound(message.ballot, message.heartbeat_number)
            node.acked_rounds[sender] = max(acked_round, node.acked_rounds.get(sender, acked_round))
            return
        if not isinstance(message, Promise) or message.ballot.acceptor_id != acceptor_id:
            return

        promises = self._promises.setdefault(message.ballot, {})
        promise = promises.setdefault(sender, _PromisePages(message.page_start))
        is_complete = promise.add_page(message)
        if is_complete:
            self._promised_by.setdefault(message.ballot, []).append(sender)

    def on_send(self, acceptor_id: AcceptorId, message: AnyMessage) -> None:
        """Check a message as it leaves a node."""
        node = self._nodes[acceptor_id]
        self.acceptor_log_checker.on_send(acceptor_id, message)
        match message:
            case Accept():
                self._check_accept(node, message)
            case Accepted(ballot, start, end):
                self._checks["Persist before send"] += 1
                for slot in range(start, end):
                    if (Slot(slot), ballot) not in node.votes:
                        self._fail("Persist before send", f"{node} sends an unsynced vote: slot {slot}, {ballot}")
            case Heartbeat(ballot=ballot):
                self._check_ballot(node, ballot)
                self._check_decided_end(node, message.decided_end)
                node.newest_round = max(node.newest_round, _HeartbeatRound(ballot, message.heartbeat_number))
            case HeartbeatReply() | PreVoteReply():
                self._check_decided_end(node, message.decided_end)
            case ReadIndex(message_id):
                node.requests_sent[message_id] = (node.promised, self.decided_end)
            case Prepare(ballot=ballot):
                self._check_ballot(node, ballot)
            case Promise():
                self._check_promise(node, message)
            case Decided(entries, decided_end):
                self._check_decided_end(node, decided_end)
                for entry in entries:
                    self._checks["Agreement"] += 1
                    chosen = self.chosen.get(entry.slot)
                    if chosen != entry.value:
                        self._fail(
                            "Agreement",
                            f"{node} sends {_describe(entry.value)} as decided in slot {entry.slot}; "
                            f"chosen is {_describe(chosen)}",
                        )

    def _check_ballot(self, node: _Node, ballot: Ballot) -> None:
        """Check a ballot that `node` sends as a proposer.

        The ballot must belong to that node, and must be higher than the ballot that the node had promised before its
        last restart. The node's promise of this ballot, or of a higher ballot, must be on disk.
        """
        self._checks["Unique ballots"] += 1
        if ballot.acceptor_id != node.id:
            self._fail("Unique ballots", f"{node} uses another node's ballot {ballot}")
        if ballot <= node.recovered_ballot:
            self._fail("Unique ballots", f"{node} uses ballot {ballot}; it recovered {node.recovered_ballot}")
        self._checks["Persist before send"] += 1
        if node.promised < ballot:
            self._fail("Persist before send", f"{node} uses ballot {ballot}; durable promise is {node.promised}")

    def _check_decided_end(self, node: _Node, decided_end: Slot) -> None:
        self._checks["Agreement"] += 1
        if decided_end > self.chosen_end:
            self._fail("Agreement", f"{node} claims decided_end {decided_end}; chosen_end is {self.chosen_end}")

    def _check_promise(self, node: _Node, promise: Promise) -> None:
        """Check that a promise, and every vote that it reports, is durable on the sender."""
        self._checks["Persist before send"] += 1
        if node.promised < promise.ballot:
            self._fail("Persist before send", f"{node} promises {promise.ballot}; durable promise is {node.promised}")
        for entry in promise.accepted:
            proposal = (entry.slot, entry.ballot)
            durable_values = (node.votes.get(proposal), node.copied_from_peers.get(proposal))
            if entry.value not in durable_values:
                self._fail(
                    "Persist before send",
                    f"{node} reports {_describe(entry.value)} in slot {entry.slot} at {entry.ballot}; "
                    "it is not durable",
                )
        self._check_decided_end(node, promise.decided_end)

    def _check_accept(self, node: _Node, accept: Accept) -> None:
        """Check and record a proposal. A repeated Accept must carry the same value as the first."""
        slot = accept.slot
        ballot = accept.ballot
        value = accept.value
        self._check_ballot(node, ballot)
        self._check_decided_end(node, accept.decided_end)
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
            self._fail("Bounded resources", f"{node} proposes in slot {slot} at decided_end {node.decided_end}")
        if self.checks_value_selection:
            self._check_value_selection(node, accept)
            self._check_lower_ballots(accept)
        self.proposals[slot, ballot] = value

    def _check_value_selection(self, node: _Node, accept: Accept) -> None:
        """Check that the promises of some quorum permit the leader to propose this value in this slot.

        The leader may select its value as soon as a quorum has promised. A promise that arrives later can report a
        different value, which does not make the proposal wrong. The check therefore adds the complete promises one by
        one, in order of arrival. It passes as soon as the promises added so far permit the proposal.
        """
        self._checks["Value selection"] += 1
        slot = accept.slot
        ballot = accept.ballot
        value = accept.value
        own_record = node.records.get(slot)
        if isinstance(own_record, LearnRecord):
            # The node has already copied the decided value of this slot from a peer, so skip the check. A correct
            # leader may still propose a different value here, but only if the decided value was chosen in a ballot
            # above the leader's. That proposal is harmless: a quorum has promised the higher ballot, so the proposal
            # cannot be chosen.
            return

        highest = (
            AcceptedEntry(slot, own_record.ballot, own_record.value)
            if own_record is not None and own_record.ballot < ballot
            else None
        )
        start_slot = Slot(0)
        promised_by = self._promised_by.get(ballot, [])
        for count in range(len(promised_by) + 1):
            if count > 0:
                promise = self._promises[ballot][promised_by[count - 1]]
                start_slot = max(start_slot, promise.start_slot)
                entry = promise.accepted.get(slot)
                if entry is not None and (highest is None or entry.ballot > highest.ballot):
                    highest = entry
            if not _is_quorum(self.configuration_at(slot), (node.id, *promised_by[:count])):
                continue
            if slot >= start_slot and (highest is None or highest.value == value):
                return

        proposed = label(value)
        if not _is_quorum(self.configuration_at(slot), (node.id, *promised_by)):
            objection = f"only nodes {[node.id, *promised_by]} have promised"
        elif slot < start_slot:
            objection = f"phase 1 reported the slots below {start_slot} as decided"
        else:
            assert highest is not None
            proposed, reported = distinct_labels(value, highest.value)
            objection = f"phase 1 reported {reported} at {highest.ballot}"
        self._fail(
            "Value selection", f"slot {slot}: {node} proposes {proposed} at {ballot}, but {objection}", slot=slot
        )

    def _check_lower_ballots(self, accept: Accept) -> None:
        """Check that a new proposal cannot lead to two different values being chosen in its slot.

        If two ballots propose different values in the slot, the lower ballot must no longer be able to get the votes of
        a quorum. This is property P2b of "Paxos Made Simple".
        """
        slot = accept.slot
        ballot = accept.ballot
        ballots = self._ballots_of.setdefault(slot, [])
        for other in ballots:
            if self.proposals[slot, other] == accept.value:
                continue
            low, high = sorted((other, ballot))
            if _is_quorum(self.configuration_at(slot), self._possible_voters(slot, low)):
                values = {other: self.proposals[slot, other], ballot: accept.value}
                older, newer = distinct_labels(values[low], values[high])
                detail = f"slot {slot}: {older} at {low} may yet be chosen, and {high} proposes {newer}"
                self._fail("Value selection", detail, slot=slot)
        ballots.append(ballot)

    def _possible_voters(self, slot: Slot, ballot: Ballot) -> set[AcceptorId]:
        """Return the acceptors that have voted in `slot` at `ballot`, or still could."""
        have_voted = self._accepted_by.get((slot, ballot), set())
        may_vote = {node.id for node in self._nodes.values() if node.promised <= ballot}
        return have_voted | (may_vote - self.acceptor_log_checker.acceptors_with_lost_log)

    def _count_vote(self, node: _Node, vote: AcceptRecord) -> None:
        """Count a durable vote, and record its value as chosen if the vote completes a quorum."""
        slot = vote.slot
        ballot = vote.ballot
        value = vote.value
        # Check that the vote matches the proposal. Skip this for a leader's own vote if the leader has not yet sent an
        # Accept, because the checker learns of proposals only from Accept messages.
        if vote.ballot.acceptor_id != node.id or (slot, ballot) in self.proposals:
            proposed = self.proposals.get((slot, ballot))
            if proposed != value:
                self._fail(
                    "Unique ballots",
                    f"{node} accepted {_describe(value)} in slot {slot} at {ballot}; proposed: {_describe(proposed)}",
                )

        voters = self._accepted_by.setdefault((slot, ballot), set())
        voters.add(node.id)
        if not _is_quorum(self.configuration_at(slot), voters):
            return
        self._checks["Agreement"] += 1
        earlier = self.chosen.setdefault(slot, value)
        if earlier != value:
            first, second = distinct_labels(earlier, value)
            self._fail("Agreement", f"slot {slot}: both {first} and {second} are chosen", slot=slot)
        self._advance_chosen_end()

    def _advance_chosen_end(self) -> None:
        """Move `chosen_end` past the consecutive chosen slots, and record the configurations chosen in them."""
        while self.chosen_end in self.chosen:
            chosen = self.chosen[self.chosen_end]
            # A chosen configuration is ignored, like a no-op, unless its epoch is higher than all earlier epochs.
            if isinstance(chosen, ClusterConfiguration) and chosen.epoch > self.newest_configuration.epoch:
                self.acceptor_log_checker.on_configuration(self.newest_configuration, chosen)
                from_slot = Slot(self.chosen_end + self._reconfig_delay_slots)
                self.configurations.append(EffectiveConfiguration(from_slot, chosen))
            self.chosen_end = Slot(self.chosen_end + 1)
