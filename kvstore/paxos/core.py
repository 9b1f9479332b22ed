"""The consensus core: one node's proposer, acceptor and learner behind a single interface that performs no I/O.

A node also sends messages to itself. For example, the leader's acceptor answers the leader's Accept with an Accepted.
These messages wait for the fsync just as messages to peers do, so a leader's own vote counts only once it is on disk.
"""

from random import Random
from typing import assert_never

from kvstore.paxos.acceptor import Acceptor
from kvstore.paxos.catch_up import CatchUpScheduler
from kvstore.paxos.durability import DurabilityBarrier, EffectiveConfiguration, RecoveredState
from kvstore.paxos.effects import ClusterProgress, Effects, LeadershipChanged, LogRead, Outbox, Role, Status
from kvstore.paxos.election import Delay, Election
from kvstore.paxos.follower import Follower
from kvstore.paxos.learner import Learner
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    CatchUp,
    Decided,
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
from kvstore.paxos.proposer import Proposer
from kvstore.paxos.shared_votes import SharedVoteCounter
from kvstore.paxos.timeouts import AdaptiveTimeouts
from kvstore.paxos.types import (
    ZERO_BALLOT,
    AcceptorId,
    Asker,
    Ballot,
    Configuration,
    PaxosConfig,
    Payload,
    ProposalId,
    ReadId,
    Slot,
    Value,
    WriteId,
)


class Paxos:
    """One node's Multi-Paxos state machine.

    The caller, or *driver*, repeats three steps on one thread:

    1. Feed in inputs: `receive` a message, `propose` a value, `tick` at `next_deadline`.
    2. Call `take_effects` and carry them out: send messages, append to the log, apply decided slots.
    3. Call `on_persisted` once a write is durable. The next effects contain the messages that waited for it.

    Args:
        config: Timeouts and limits.
        recovered: State read from disk at startup.
        rng: The only source of randomness.
        now: Current time in seconds. All calls must use the same monotonic clock.

    Attributes:
        context: Opaque bytes that this node includes in its heartbeats and heartbeat replies. The driver may set them
            at any time, for example to report the node's health. On the leader, `progress` returns the latest context
            of each member.
        awaiting_followers: The followers that `propose` adds to the `awaited_by` of every value. The driver may set
            them at any time.
    """

    def __init__(self, config: PaxosConfig, recovered: RecoveredState, *, rng: Random, now: float) -> None:
        self.config = config
        self.context = b""
        self.awaiting_followers: tuple[AcceptorId, ...] = ()
        self._acceptor_id = config.acceptor_id
        self._now = now
        # The barrier collects log records, and holds back the messages that depend on them until they are durable.
        self._barrier = DurabilityBarrier(durable_promise=recovered.promised)
        self._outbox = Outbox(self._acceptor_id, self._barrier)
        self._acceptor = Acceptor(config, recovered, barrier=self._barrier, outbox=self._outbox)
        self._learner = Learner(
            config, recovered, acceptor=self._acceptor, outbox=self._outbox, on_decided=self._on_slot_decided
        )
        self._shared_votes = SharedVoteCounter(
            config, acceptor=self._acceptor, learner=self._learner, barrier=self._barrier
        )
        self._timeouts = AdaptiveTimeouts(config)
        self._catch_up = CatchUpScheduler(config, self._timeouts)
        self._election = Election(config, self._timeouts, rng, highest_seen=recovered.promised)
        self._election.restart_timer(Delay.STARTED, now)
        if self._learner.configurations.voters_of_undecided_slots(self._learner.decided_end) == (config.acceptor_id,):
            self._election.deadline = now  # the only voter has no leader to wait for
        self._proposer = Proposer(
            config,
            timeouts=self._timeouts,
            barrier=self._barrier,
            outbox=self._outbox,
            acceptor=self._acceptor,
            learner=self._learner,
            election=self._election,
        )
        self._follower = Follower(
            config,
            barrier=self._barrier,
            outbox=self._outbox,
            acceptor=self._acceptor,
            learner=self._learner,
            catch_up=self._catch_up,
            election=self._election,
            proposer=self._proposer,
            timeouts=self._timeouts,
        )
        self._leadership_reported: tuple[AcceptorId | None, Ballot, Role] = (None, ZERO_BALLOT, Role.FOLLOWER)
        self._learner.decide_learned()

    # Inputs

    def receive(self, sender: AcceptorId, message: Message, now: float) -> None:
        """Handle a peer's message. Messages may be lost, duplicated or reordered."""
        self._advance_clock(now)
        self._dispatch(sender, message)
        self._make_progress()

    def heard_from(self, peer: AcceptorId, now: float, *, may_be_decided: bool = False) -> None:
        """Report that part of a large message has arrived, so that `peer` is not taken for dead on a slow link.

        Call this about once per heartbeat interval while the message is arriving.

        Set `may_be_decided` if the message is arriving on the connection that carries catch-up, and so could be a
        `Decided` message, the response to a request for missing slots. This node then keeps waiting for the response,
        instead of requesting the same slots again.
        """
        self._advance_clock(now)
        self._on_sign_of_life(peer)
        # The peer's later messages, such as heartbeats, are queued behind the large message, so this node cannot answer
        # them yet. Tell the peer that this node is alive nevertheless.
        self._outbox.send(peer, Receiving())
        if may_be_decided:
            self._catch_up.on_partial_response(peer, self._now)

    def propose(self, value: bytes | Value, now: float, *, awaited_by: tuple[AcceptorId, ...] = ()) -> ProposalId:
        """Propose `value` in the next free slot.

        Values must be unique, because this node recognizes its proposal by comparing the decided value with `value`. If
        the value is a `Configuration`, it takes effect `reconfig_delay_slots` slots after the slot in which it is
        decided.

        `awaited_by` lists the followers whose clients are waiting for this value. If such a follower and the leader
        form a quorum, the leader sends its own vote to the follower, which can then decide the slot a round trip sooner
        (see `shared_votes`). If the two do not form a quorum, the leader announces the decision as soon as it is made,
        without waiting for `announce_delay_s`.

        Returns:
            An id that later appears in `Effects.decided` or `Effects.proposals_lost`.

        Raises:
            NotLeader: If this node is not the leader or is transferring leadership.
            TooManySlotsInFlight: If `proposal_capacity` is 0.
        """
        self._advance_clock(now)
        value = Payload(value) if isinstance(value, bytes) else value
        proposal_id = self._proposer.propose(value, self._now, awaited_by + self.awaiting_followers)
        self._make_progress()
        return proposal_id

    def pad_with_noops(self, now: float) -> None:
        """Propose no-ops up to the slot where a decided configuration takes effect ("Paxos Made Simple", §3)."""
        if self._proposer.needs_noop_padding:
            self._advance_clock(now)
            self._proposer.pad_with_noops(self._now)
            self._make_progress()

    def confirm_leadership(self, now: float, asker: Asker | None = None) -> ReadId:
        """Request a read index for a linearizable read (Raft thesis, §6.4).

        The index is reported once a quorum has confirmed that this node is still the leader. If a follower has
        requested the index, pass that follower as `asker`. Unless the follower has promised a higher ballot, its
        request counts as its confirmation, so it need not answer a heartbeat.

        A confirmation covers only the reads that arrived before it was given. With an `asker`, the index is therefore
        valid only for the reads that were already waiting at the follower when the follower sent its request.

        Returns:
            An id that later appears in `Effects.reads_ready` or `Effects.reads_failed`.

        Raises:
            NotLeader: If this node is not the leader.
        """
        self._advance_clock(now)
        return self._proposer.confirm_leadership(asker, self._now)

    def confirm_ballot(self, now: float) -> ReadId:
        """Ask a quorum to confirm that no higher ballot had completed phase 1 when this call was made.

        This is a weaker check than `confirm_leadership`. The resulting `ReadReady.index` covers the values that were
        chosen under earlier leaders, but may not cover this leader's own proposals. The index therefore cannot be used
        for a linearizable read.

        The advantage is that the check normally needs only heartbeat replies, and waits for no disk write. There are
        two exceptions. A new leader must first decide the slots that it found in phase 1. And during a change of
        configuration, this method behaves like `confirm_leadership`.

        Returns:
            An id that later appears in `Effects.reads_ready` or `Effects.reads_failed`.

        Raises:
            NotLeader: If this node is not the leader.
        """
        self._advance_clock(now)
        return self._proposer.confirm_ballot(self._now)

    def observe_ballot(self, ballot: Ballot) -> None:
        """Campaign only in ballots above `ballot` from now on."""
        self._election.observe_ballot(ballot)

    def transfer_leadership(self, target: AcceptorId, now: float, *, at_once: bool = False) -> None:
        """Stop proposing, and ask `target` to campaign so that it becomes the next leader.

        Normally the request is sent once all slots in flight are decided. With `at_once`, it is sent immediately and
        this node steps down.

        Raises:
            NotLeader: If this node is not the leader.
        """
        self._advance_clock(now)
        self._proposer.transfer_leadership(target, self._now, at_once=at_once)
        self._make_progress()

    def on_link_lost(self, acceptor_id: AcceptorId, now: float) -> None:
        """Report a broken connection to a peer.

        If that peer is the leader, this node starts a pre-vote soon, without waiting for the election timeout.
        """
        self._advance_clock(now)
        if self._proposer.role is Role.FOLLOWER and self._election.leader == acceptor_id:
            self._follower.on_leader_disconnected(self._now)

    def tick(self, now: float) -> None:
        """Fire expired timers. Call this no later than `next_deadline`."""
        self._advance_clock(now)
        if self._now < self.next_deadline():
            return
        if self._proposer.role is not Role.LEADER and self._now >= self._election.deadline:
            self._on_election_timeout()
        else:
            self._proposer.tick(self._now)
        self._make_progress()

    def on_persisted(self, write_id: WriteId, now: float) -> None:
        """Report that all writes up to and including `write_id` are durable."""
        self._advance_clock(now)
        durable_promise = self._barrier.durable_promise
        for to, message in self._barrier.on_persisted(write_id):
            self._outbox.send(to, message)
        if self._barrier.durable_promise > durable_promise and self._election.leader is None:
            self._election.on_promise_durable(self._now)
        self._make_progress()

    def on_snapshot_installed(
        self, *, decided_end: Slot, configurations: tuple[EffectiveConfiguration, ...], now: float
    ) -> None:
        """Skip ahead to a peer's snapshot, which covers the slots below `decided_end` and contains `configurations`."""
        self._advance_clock(now)
        if decided_end <= self._learner.decided_end:
            return
        self._proposer.step_down(self._now)
        self._learner.on_snapshot_installed(decided_end, configurations)
        self._make_progress()

    def on_log_truncated(self, *, first_slot: Slot) -> None:
        """Report that the log no longer contains the slots below `first_slot`."""
        assert self._acceptor.first_slot <= first_slot <= self._learner.decided_end
        self._acceptor.first_slot = first_slot
        self._learner.on_log_truncated(first_slot)

    # Outputs

    def take_effects(self) -> Effects:
        """Return and clear the work accumulated since the last call."""
        self._proposer.flush(self.context, self._now)
        effects, self._outbox.effects = self._outbox.effects, Effects()
        effects.log_write = self._barrier.take_write()
        leadership = self._election.leader, self._election.ballot, self._proposer.role
        if leadership != self._leadership_reported:
            self._leadership_reported = leadership
            effects.leadership_change = LeadershipChanged(*leadership)
        return effects

    def next_deadline(self) -> float:
        """Return the time of the next timer. Any input may change it."""
        deadline = self._proposer.next_deadline()
        return deadline if self._catch_up.retry_at is None else min(deadline, self._catch_up.retry_at)

    @property
    def is_leader(self) -> bool:
        """Whether this node believes that it is the leader."""
        return self._proposer.role is Role.LEADER

    @property
    def leader(self) -> AcceptorId | None:
        """The presumed leader, which may be this node."""
        return self._election.leader

    @property
    def ballot(self) -> Ballot:
        """The leader's ballot. If no leader is known, this is the ballot of the latest leader or candidate."""
        return self._election.ballot

    @property
    def decided_end(self) -> Slot:
        """The first slot that this node has not decided."""
        return self._learner.decided_end

    @property
    def leadership_changed(self) -> bool:
        """Whether the next effects will report a leadership change."""
        return self._leadership_reported != (self._election.leader, self._election.ballot, self._proposer.role)

    @property
    def proposal_capacity(self) -> int:
        """Number of values that can be proposed now; 0 unless this node is the leader."""
        return self._proposer.proposal_capacity

    @property
    def promised(self) -> Ballot:
        """The highest ballot durably promised."""
        return self._barrier.durable_promise

    def read_decided(self, start: Slot, end: Slot) -> Decided | SnapshotOffer | LogRead:
        """Return what this node would answer if a lagging peer requested the decided slots in [`start`, `end`).

        See `Learner.serve_catch_up` for the possible results. Nothing is sent, and no state changes.
        """
        return self._learner.serve_catch_up(self._acceptor_id, CatchUp(start, end - start, self.config.page_bytes_max))

    @property
    def latest_promise(self) -> Ballot:
        """The highest ballot promised, which may not be durable yet."""
        return self._acceptor.promised

    def status(self) -> Status:
        """Return a summary of this node's state."""
        decided_end = self._learner.decided_end
        return Status(
            acceptor_id=self._acceptor_id,
            role=self._proposer.role,
            leader=self._election.leader,
            ballot=self._election.ballot,
            promised=self._barrier.durable_promise,
            decided_end=decided_end,
            first_slot=self._acceptor.first_slot,
            configuration_epoch=self._learner.configurations.at(decided_end).epoch,
            proposal_capacity=self._proposer.proposal_capacity,
            is_catching_up=self._catch_up.retry_at is not None,
        )

    @property
    def round_trip_timeout_s(self) -> float:
        """Retransmission timeout for a round trip from the leader to a quorum; 0 until measured."""
        return self._timeouts.round_trip_timeout_s

    def configurations(self) -> tuple[EffectiveConfiguration, ...]:
        """Return the configurations that apply to undecided slots."""
        return self._learner.configurations.entries()

    @property
    def proposal_configuration(self) -> Configuration:
        """The configuration in effect at the slot that `propose` would fill next. Read this only on the leader."""
        leader_state = self._proposer.leader_state
        assert leader_state is not None, "only a leader proposes"
        return self._learner.configurations.at(leader_state.next_slot)

    @property
    def pending_configuration(self) -> Configuration | None:
        """The newest configuration that is proposed or decided, but not in effect."""
        return self._proposer.pending_configuration

    @property
    def may_reconfigure(self) -> bool:
        """Whether this node can propose a new configuration now.

        The node must be the leader and be able to propose. It must also know that no earlier change of configuration is
        still pending.
        """
        return self._proposer.may_reconfigure

    @property
    def needs_noop_padding(self) -> bool:
        """Whether `pad_with_noops` would propose anything."""
        return self._proposer.needs_noop_padding

    def progress(self) -> ClusterProgress | None:
        """Return each member's progress as of its last heartbeat reply, or None if this node is not the leader."""
        return self._proposer.progress(self.context, self._now)

    def check_invariants(self) -> None:
        """Assert internal consistency. The simulator calls this after every input."""
        acceptor = self._acceptor
        for slot, stored in acceptor.accepted.items():
            assert stored.learned or stored.ballot <= acceptor.promised, f"slot {slot} accepted above the promise"
        assert self._barrier.durable_promise <= acceptor.promised
        assert acceptor.first_slot <= self._learner.first_cached_slot <= self._learner.decided_end
        self._proposer.check_invariants(promised=acceptor.promised)
        assert not self._outbox.to_self

    # Input handling

    def _advance_clock(self, now: float) -> None:
        self._now = max(self._now, now)

    def _dispatch(self, sender: AcceptorId, message: Message) -> None:
        match message:
            case Accept():  # phase 2a
                self._on_accept(sender, message)
            case Accepted():  # phase 2b
                self._on_accepted(sender, message)
            case Heartbeat():
                self._follower.on_heartbeat(sender, message, self.context, self._now)
            case HeartbeatReply():
                self._catch_up.record_peer_progress(sender, message.decided_end)
                self._proposer.on_heartbeat_reply(sender, message, self._now)
            case Prepare():  # phase 1a
                self._on_prepare(sender, message)
            case Promise():  # phase 1b
                self._catch_up.record_peer_progress(sender, message.decided_end)
                self._proposer.on_promise(sender, message, self._now)
            case Nack():
                self._proposer.on_nack(message, self._now)
            case PreVote():
                self._follower.on_pre_vote(sender, message, self._now)
            case PreVoteReply():
                self._catch_up.record_peer_progress(sender, message.decided_end)
                self._follower.on_pre_vote_reply(sender, message, self._now)
            case Receiving():
                self._on_sign_of_life(sender)
            case CatchUp():
                self._on_catch_up(sender, message)
            case Decided():
                self._on_decided(sender, message)
            case SnapshotOffer():  # the peer's log no longer has the requested slots; the driver fetches the snapshot
                self._catch_up.on_response(sender, (), peers=self._catch_up_peers, now=self._now)
            case Transfer():
                self._follower.on_transfer(message, self._now)
            case _:
                assert_never(message)

    def _on_prepare(self, sender: AcceptorId, message: Prepare) -> None:
        is_new = message.ballot > self._acceptor.promised
        has_promised = self._acceptor.on_prepare(sender, message, decided_end=self._learner.decided_end)
        if has_promised:
            self._follower.on_promised(message.ballot, is_new=is_new, now=self._now)

    def _on_accept(self, sender: AcceptorId, message: Accept) -> None:
        is_current = self._acceptor.on_accept(sender, message, decided_end=self._learner.decided_end)
        if is_current and sender != self._acceptor_id:
            self._follower.follow(sender, message, self._now)

    def _on_accepted(self, sender: AcceptorId, message: Accepted) -> None:
        """Count a vote, either as the leader or as a follower that receives the leader's vote.

        Every ballot contains the id of its leader. If that id is the sending peer's, the peer is a leader that is
        sharing its own vote with this node (see `shared_votes`). Every other vote goes to this node's proposer.
        """
        is_from_peer = sender != self._acceptor_id
        is_in_own_ballot = sender == message.ballot.acceptor_id
        if is_from_peer and is_in_own_ballot:
            self._shared_votes.count(sender, message)
        else:
            self._proposer.on_accepted(sender, message, self._now)

    def _make_progress(self) -> None:
        """Send and decide everything that the last input made possible."""
        self._advance_own_proposals()
        self._shared_votes.learn_chosen()
        self._learner.decide_learned()
        self._proposer.send_transfer_if_ready()
        self._request_missing_slots()

    def _advance_own_proposals(self) -> None:
        """Handle this node's messages to itself, and decide the proposals that are chosen.

        This needs a loop. Deciding a slot lets a new leader propose another of the values that it recovered in phase 1.
        The leader sends that Accept to itself too, so there is a new message to handle.
        """
        while True:
            while self._outbox.to_self:
                self._dispatch(self._acceptor_id, self._outbox.to_self.popleft())
            self._proposer.decide_chosen(self._now)
            self._proposer.propose_recovered_values(self._now)
            if not self._outbox.to_self:
                return

    def _request_missing_slots(self) -> None:
        if self._catch_up.is_idle(self._learner.decided_end):
            return
        # Fetch from the first slot whose chosen value is unknown. This node already has the values of any undecided
        # slots before that slot, and will decide them once they are written to its log.
        learned_end = self._learner.learned_end
        source = self._catch_up.start_request(learned_end=learned_end, peers=self._catch_up_peers, now=self._now)
        if source is not None:
            ballot = None if self._election.leader is None else self._election.ballot
            missing = self._learner.count_missing(self._catch_up.peers_decided_end, ballot=ballot)
            self._outbox.send(source, CatchUp(learned_end, missing, self._catch_up.window.bytes))

    def _on_sign_of_life(self, peer: AcceptorId) -> None:
        """Count `peer` as alive, and postpone the election timeout if this node is waiting to hear from `peer`.

        This is called while a large message to or from `peer` is in transit, which delays the usual messages.
        """
        election = self._election
        election.detector.heard_from(peer, self._now)
        # A large message can also delay an election that is making progress, so give that election more time. If this
        # node is a candidate, the large message may be a Promise with many votes. If this node has promised the peer's
        # ballot, the large message may be the peer's first Accept as leader.
        is_electing = self._proposer.role is Role.CANDIDATE or peer == self._acceptor.promised.acceptor_id
        if election.leader == peer:
            election.follow(election.ballot, self._now)
        elif election.leader is None and is_electing:
            election.restart_timer(Delay.CAMPAIGN, self._now)

    def _on_election_timeout(self) -> None:
        # Forget the leader, which has timed out, even if this node turns out to be unable to campaign.
        self._election.set_leader(None, self._election.ballot)
        if self._acceptor.promised > self._barrier.durable_promise:
            # Do not start a pre-vote while this node's latest promise is still waiting for the disk. A new campaign
            # would begin with another promise, which would have to wait for the same disk.
            self._election.restart_timer(Delay.CAMPAIGN, self._now)
            return
        was_candidate = self._proposer.role is Role.CANDIDATE
        if was_candidate:
            self._proposer.step_down(self._now)
        has_started = self._follower.start_pre_vote(self._now)
        if has_started or was_candidate:
            return
        # No pre-vote started, because this node is not a voter. It may have been promoted in a slot that it has not
        # learned yet, so it asks a peer for newer slots.
        self._election.restart_timer(Delay.CAMPAIGN, self._now)
        source = self._catch_up.next_peer_to_poll(self._catch_up_peers)
        if source is not None:
            self._outbox.send(source, CatchUp(self._learner.learned_end))

    # Learning

    def _on_slot_decided(self, slot: Slot, value: Value) -> None:
        self._proposer.on_decided(slot, value, self._now)

    def _on_catch_up(self, sender: AcceptorId, message: CatchUp) -> None:
        response = self._learner.serve_catch_up(sender, message)
        # Slots that are no longer cached in memory must be read from the log by the driver.
        if isinstance(response, LogRead):
            self._outbox.effects.log_reads.append(response)
        else:
            self._outbox.send(sender, response)

    def _on_decided(self, sender: AcceptorId, message: Decided) -> None:
        # Recording the sender's `decided_end` would make this node fetch all slots before it. A follower with a live
        # leader does not record it, and fetches only the slots that its leader has announced as decided. The Accepts
        # for later slots may already be on their way, so fetching those slots could transfer them twice.
        if self._proposer.role is not Role.FOLLOWER or not self._election.has_live_leader(self._now):
            self._catch_up.record_peer_progress(sender, message.decided_end)
        self._learner.learn(message.entries)
        self._follower.decide_announced()
        self._catch_up.on_response(sender, message.entries, peers=self._catch_up_peers, now=self._now)

    @property
    def _catch_up_peers(self) -> tuple[AcceptorId, ...]:
        """The peers from which this node can fetch missing slots: the other members, and the leader.

        The leader is not among the known members if it joined in a configuration that this node has not learned yet.
        """
        members = self._learner.configurations.members_of_undecided_slots(self._learner.decided_end)
        peers = tuple(member for member in members if member != self._acceptor_id)
        leader = self._election.leader
        if leader is None or leader == self._acceptor_id or leader in peers:
            return peers
        return (leader, *peers)
