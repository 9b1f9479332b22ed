"""Carries out membership changes. `Membership` takes requests on any node, and sends them to the leader.

The leader's `Coordinator` makes one change at a time.

The leader proposes a configuration only if a quorum of the new voters answers heartbeats and has not stalled. A
configuration takes effect a fixed number of slots after the slot in which it is decided, so the leader fills the slots
in between with no-ops. The leader then waits until the configuration is *settled*: a quorum of its voters has put it
into effect and synced the resulting state to disk. Before that, a power failure could return the voters to the old
configuration, whose members would be needed again. The leader acknowledges a change, and starts the next change, only
once the configuration is settled.

A refusal is final: the refused change is never made later. Three rules ensure this:

- Each copy of a request is addressed to one ballot, and the leader of that ballot remembers which requests it has
  refused.
- The requesting node accepts a refusal only from the last leader that it asked.
- If the request was also sent to an earlier leader, that leader may have proposed the change. So before the last leader
  refuses, it makes sure that no proposal of an earlier leader can still be chosen.

Everything that remains to be done is recorded in the configuration, so any leader can continue a change: it drops
leaving members and promotes learners that have caught up.

The configuration also records the cluster version. Once the version has risen, no member can go back to the previous
release. The version therefore rises only on request, or if every member has `finalizes_upgrades` set.

A configuration's `storage_ids` maps each member that has started at least once to the id of its log on disk.
`promoting` lists the learners that are to become voters, and `leaving` lists the former voters that are being removed.
`change_ids` identifies the latest `CHANGE_IDS_MAX` requests that led to the configuration.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from typing import Final

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.configurations import is_quorum
from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import ClusterProgress, MemberReport
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Noop, node_id_of
from kvstore.replica.config import Overloaded, ReplicaConfig
from kvstore.replica.leader_requests import LeaderRequests
from kvstore.replica.leadership.handover import CAUGHT_UP_LAG_SLOTS_MAX
from kvstore.replica.leadership.health import VERDICTS, judge_report
from kvstore.replica.leadership.member_state import Impairment, MemberState, publish
from kvstore.replica.membership.changes import (
    CHANGE_IDS_MAX,
    Change,
    ChangeOutcome,
    Join,
    ListMembers,
    MemberProgress,
    PromoteMember,
    RaiseVersion,
    Refusal,
    RefusalReason,
    RemoveMember,
    format_nodes,
    next_configuration,
)
from kvstore.replica.messages import ChangeReply, ChangeRequest
from kvstore.replica.steps import MembershipResult

_REQUESTS_MAX: Final = 1024  # applies separately to local requests, received requests and remembered refusals
_EXPIRY_RETRIES: Final = 4  # the leader drops a request that is not repeated within this many retry intervals


@dataclass(slots=True)
class _LocalRequest:
    """A change that was requested on this node and has no outcome yet."""

    request_id: int
    message: ChangeRequest


@dataclass(slots=True)
class _ReceivedRequest:
    """A request that waits on the leader. `repeated_at` is when its latest copy arrived."""

    sender: AcceptorId
    message: ChangeRequest
    arrived_at: float
    repeated_at: float


class Membership:
    """A replica's view of the membership, and its requests to change it.

    Attributes:
        configuration: The newest configuration known to be decided. If a peer reported it, the local log may not
            contain it yet.
        has_work: Whether `run` has anything to do.
    """

    def __init__(
        self,
        config: ReplicaConfig,
        paxos: Paxos,
        configuration: ClusterConfiguration,
        *,
        send: Callable[[AcceptorId, ChangeRequest | ChangeReply], None],
    ) -> None:
        self._config = config
        self._paxos = paxos
        self._send = send
        self._coordinator = Coordinator(config, paxos, reply=self._reply)
        self.configuration = configuration
        self._last_taken_configuration = configuration
        self.has_work = True
        self._requests: dict[str, _LocalRequest] = {}  # by change id
        self._queued: list[str] = []  # the ids of the changes that wait to be sent
        self._sent: LeaderRequests[str] = LeaderRequests(config, requeue=self._queued.append)
        self._request_count = 0
        self._results: list[MembershipResult] = []
        self._ballot = ZERO_BALLOT  # the ballot of the leader to which the requests were last sent
        publish(paxos, version=config.version, finalizes_upgrades=config.finalizes_upgrades)

    def request(self, change: Change) -> int:
        """Start a change and return the request id of its `MembershipResult`. Raises `Overloaded`."""
        if len(self._requests) >= _REQUESTS_MAX:
            raise Overloaded
        self._request_count += 1
        change_id = self._change_id(self._request_count)
        message = ChangeRequest(change_id, self.configuration.epoch, change, ZERO_BALLOT)
        self._requests[change_id] = _LocalRequest(self._request_count, message)
        self._queued.append(change_id)
        self.has_work = True
        return self._request_count

    @property
    def next_change_id(self) -> str:
        """The change id that the next `request` will get, which is unique in the cluster.

        Once the change is made, the configuration lists this id in `change_ids`.
        """
        return self._change_id(self._request_count + 1)

    def _change_id(self, request_id: int) -> str:
        return f"{self._config.acceptor_id}.{self._config.incarnation}.{request_id}"

    def cancel(self, request_id: int) -> None:
        """Stop retrying a request. The change may still be made."""
        self._requests.pop(self._change_id(request_id), None)

    def learn(self, configuration: ClusterConfiguration | None) -> None:
        """Adopt a decided configuration if it is newer than the known one."""
        if configuration is None or configuration.epoch <= self.configuration.epoch:
            return
        self.configuration = configuration
        self.has_work = True
        # If this node was removed, the leader's replies can no longer reach it, so do not wait for them. The new
        # configuration lists the ids of the changes that have been made, in `change_ids`. Report success for each local
        # request whose id is in that list.
        if self._config.acceptor_id not in configuration.members:
            for change_id in configuration.change_ids:
                self._complete(change_id, ChangeOutcome(configuration))

    def adopt_newest_configuration(self) -> None:
        """Adopt the newest configuration in `Paxos`.

        Call this after `Paxos` has decided a configuration, or after a snapshot was installed.
        """
        newest = self._paxos.configurations()[-1].configuration
        self.learn(ClusterConfiguration.of(newest))
        self.has_work = True

    def receive(self, sender: AcceptorId, message: ChangeRequest | ChangeReply, now: float) -> None:
        """Handle a follower's request or the leader's reply."""
        self.has_work = True
        if isinstance(message, ChangeRequest):
            self._coordinator.receive(sender, message, now)
        else:
            self._on_reply(message)
            self.learn(message.outcome.configuration)

    def run(self, now: float) -> None:
        """Send the requests that are due and, as leader, take the next step of a change."""
        self._sent.retry_overdue(now, self._config.request_to_leader_retry_s)
        self._queued[:] = [change_id for change_id in self._queued if change_id in self._requests]
        if (leader := self._paxos.leader) is not None:
            self._send_requests(leader, now)
        has_work = self._coordinator.run(self.configuration, now)
        self.has_work = has_work or bool(self._requests) or self._has_output

    def pad_with_noops(self, now: float) -> None:
        """Propose no-ops if a membership request cannot finish until more slots are decided.

        There are two cases. A decided change takes effect only a fixed number of slots later. And before the leader
        refuses a change, it may have to decide the slots in which an earlier leader could have proposed that change
        (see `Coordinator.displace_earlier_proposals`).

        Call this after `run`, and after proposing the queued writes, which can fill those slots instead.
        """
        self._coordinator.displace_earlier_proposals(now)
        self._paxos.pad_with_noops(now)

    def take_results(self) -> list[MembershipResult]:
        """Return the results of local requests since the last call."""
        results, self._results = self._results, []
        return results

    def take_new_configuration(self) -> ClusterConfiguration | None:
        """Return `configuration` if it has changed since the last call."""
        if self._last_taken_configuration is self.configuration:
            return None
        self._last_taken_configuration = self.configuration
        return self.configuration

    def next_deadline(self) -> float:
        """Return when to call `run` next. `Coordinator` needs no timer: each heartbeat leads to a call of `run`."""
        if self._has_output or self._paxos.needs_noop_padding:
            return -inf
        if self._requests and self._paxos.leader is not None:
            has_new_leader = self._paxos.ballot != self._ballot
            if self._queued or has_new_leader:
                return -inf
        return self._sent.next_retry_at(self._config.request_to_leader_retry_s)

    def _send_requests(self, leader: AcceptorId, now: float) -> None:
        """Send the queued requests to `leader`. If the ballot has changed, resend the unanswered requests too."""
        if self._paxos.ballot != self._ballot:
            self._ballot = self._paxos.ballot
            self._sent.retry_all()

        for change_id in self._queued:
            request = self._requests.get(change_id)
            if request is None:
                continue
            if request.message.ballot != self._ballot:
                is_inherited = request.message.ballot != ZERO_BALLOT
                request.message = replace(request.message, ballot=self._ballot, is_inherited=is_inherited)
            self._sent.track(request.message.change_id, now)
            if leader == self._config.acceptor_id:
                self._coordinator.receive(leader, request.message, now)
            else:
                self._send(leader, request.message)
        self._queued.clear()

    @property
    def _has_output(self) -> bool:
        """Whether `take_results` or `take_new_configuration` has something to return."""
        return bool(self._results) or self._last_taken_configuration is not self.configuration

    def _reply(self, to: AcceptorId, reply: ChangeReply) -> None:
        if to == self._config.acceptor_id:
            self._on_reply(reply)
        else:
            self._send(to, reply)

    def _on_reply(self, reply: ChangeReply) -> None:
        request = self._requests.get(reply.change_id)
        if request is None:
            return
        # Accept a success from any leader, but a refusal only from the last leader that was asked. If an earlier leader
        # has refused the change, the last leader may still make it.
        if reply.outcome.refusal is None or reply.ballot == request.message.ballot:
            self._complete(reply.change_id, reply.outcome)

    def _complete(self, change_id: str, outcome: ChangeOutcome) -> None:
        if (request := self._requests.pop(change_id, None)) is not None:
            self._results.append(MembershipResult(request.request_id, outcome))


class Coordinator:
    """The leader's side of membership changes. `reply` delivers an outcome to the node that requested it."""

    def __init__(
        self, config: ReplicaConfig, paxos: Paxos, *, reply: Callable[[AcceptorId, ChangeReply], None]
    ) -> None:
        self._config = config
        self._paxos = paxos
        self._reply = reply
        self._requests: dict[str, _ReceivedRequest] = {}  # by change id
        # The refusals that this leader has sent, by change id. They are kept so that a duplicate of a refused request
        # cannot succeed.
        self._refusals: dict[str, Refusal] = {}
        # The ballot in which `_requests`, `_refusals` and `_earlier_proposals_end` were recorded. All three are reset
        # when the ballot changes.
        self._ballot = ZERO_BALLOT
        self._earlier_proposals_end: float = inf  # earlier leaders proposed only below this slot; inf until known

    def receive(self, sender: AcceptorId, message: ChangeRequest, now: float) -> None:
        """Queue a request, unless it was sent for another ballot or too many requests are waiting.

        A dropped request is not lost, because the sender repeats a request until it gets a reply.
        """
        self._forget_earlier_ballot()
        if message.ballot != self._ballot:
            return
        if message.change_id in self._requests:
            self._requests[message.change_id].repeated_at = now
        elif len(self._requests) < _REQUESTS_MAX:
            self._requests[message.change_id] = _ReceivedRequest(sender, message, arrived_at=now, repeated_at=now)

    def run(self, current: ClusterConfiguration, now: float) -> bool:
        """As leader, answer requests, and propose the next configuration if possible.

        Return whether any work remains for the leader.
        """
        self._forget_earlier_ballot()
        progress = self._paxos.progress()
        if progress is None:  # this node is not the leader
            self._requests.clear()
        else:
            if self._may_propose(current, progress):
                self._continue_changes(current, progress, now)
            for request in list(self._requests.values()):
                if now - request.repeated_at > _EXPIRY_RETRIES * self._config.request_to_leader_retry_s:
                    del self._requests[request.message.change_id]
                else:
                    self._serve(request, current, progress, now)
        return self._has_work(current)

    def _has_work(self, current: ClusterConfiguration) -> bool:
        return bool(
            self._requests
            or current.leaving
            or any(member in current.storage_ids for member in current.promoting)
            or (self._config.finalizes_upgrades and current.version < self._config.version)
            or len(self._paxos.configurations()) > 1  # a decided change is not yet in effect
        )

    def _forget_earlier_ballot(self) -> None:
        """If the ballot has changed, discard the requests and refusals of the previous ballot."""
        if self._ballot != self._paxos.ballot:
            self._ballot = self._paxos.ballot
            self._requests = {}
            self._refusals = {}
            self._earlier_proposals_end = inf

    def _may_earlier_proposal_be_chosen(self) -> bool:
        """Return whether a slot in which an earlier leader may have proposed a value is still undecided.

        This leader's phase 1 can miss a proposal that only a minority has accepted. Until the slot is decided, a later
        leader could still recover that proposal.
        """
        return self._paxos.status().decided_end < self._earlier_proposals_end

    def _find_end_of_earlier_proposals(self) -> None:
        """Set `_earlier_proposals_end` to a slot below which all proposals of earlier leaders lie.

        Do nothing if this leader cannot compute that slot yet. Once it is set, `displace_earlier_proposals` fills the
        slots below it with no-ops.
        """
        if self._paxos.may_reconfigure:
            # `may_reconfigure` implies that this node has decided every slot that earlier leaders decided. A leader
            # proposes only in the `reconfig_delay_slots` slots that start at its own `decided_end`. So no earlier
            # leader has proposed at or after `end`.
            end = self._paxos.status().decided_end + self._paxos.config.reconfig_delay_slots
            self._earlier_proposals_end = min(self._earlier_proposals_end, end)

    def displace_earlier_proposals(self, now: float) -> None:
        """If this leader is waiting to refuse a change, propose no-ops in the slots that earlier leaders may have used.

        An earlier leader may have proposed the very change that this leader wants to refuse, and that proposal could
        still be chosen. Once the slots have been decided with no-ops, the proposal can no longer be chosen, so the
        refusal is safe.
        """
        if self._earlier_proposals_end < inf and self._paxos.may_reconfigure:
            slots = int(self._earlier_proposals_end) - self._paxos.status().decided_end
            for _ in range(min(self._paxos.proposal_capacity, slots)):
                self._paxos.propose(Noop(), now)

    def _is_settled(self, current: ClusterConfiguration, progress: ClusterProgress) -> bool:
        """Return whether `current` is in effect on this leader, and on the disks of a quorum of its voters."""
        # In its heartbeat replies, each member reports `durable_epoch`: the epoch of the newest configuration that the
        # member has put into effect and synced to disk.
        durable = [
            member for member, report in progress.reports.items() if _state(report).durable_epoch >= current.epoch
        ]
        return self._paxos.status().configuration_epoch == current.epoch and is_quorum(current, durable)

    def _may_propose(self, current: ClusterConfiguration, progress: ClusterProgress) -> bool:
        # `may_reconfigure` means that the leader can propose and that no newer configuration can be pending.
        return self._paxos.may_reconfigure and self._is_settled(current, progress)

    def _continue_changes(self, current: ClusterConfiguration, progress: ClusterProgress, now: float) -> None:
        """Take the next step that needs no request: finish a removal or a promotion, or raise the cluster version."""
        if self._config.acceptor_id in current.leaving:
            return  # this leader is about to hand over, and its successor will continue the change
        changes: list[Change] = [RemoveMember(node_id_of(member)) for member in current.leaving]
        changes += [PromoteMember(node_id_of(member)) for member in current.promoting]
        if all(_state(report).finalizes_upgrades for report in progress.reports.values()):
            changes.append(RaiseVersion(self._config.version))

        # A member counts as live if it has answered a heartbeat sent within the last half of an election timeout.
        since = now - progress.election_timeout_s / 2
        for change in changes:
            target = next_configuration(current, change)
            if isinstance(target, Refusal) or target is current:
                continue
            if _check_health(current, target, progress, since=since) is None:
                self._paxos.propose(target, now)
                return

    def _serve(
        self, request: _ReceivedRequest, current: ClusterConfiguration, progress: ClusterProgress, now: float
    ) -> None:
        """Answer a request, propose its change, or leave it waiting."""
        change_id = request.message.change_id
        if isinstance(request.message.change, ListMembers):
            # The answer says which members are reachable, so a new leader first gives the members time to reply to its
            # heartbeats.
            has_heard_all = progress.reports.keys() >= current.storage_ids.keys()
            if has_heard_all or now - progress.leader_since >= progress.election_timeout_s / 2:
                self._answer(request, current, progress, now)
        elif change_id in current.change_ids:
            if self._is_settled(current, progress) and not current.leaving:
                self._answer(request, current, progress, now)
        else:
            result = self._refusals.get(change_id) or self._evaluate(request, current, progress, now)
            if isinstance(result, Refusal):
                if request.message.is_inherited and self._may_earlier_proposal_be_chosen():
                    # The request was sent to an earlier leader too, which may have proposed the change. A refused
                    # change must never be made later, so hold back the refusal until all slots that the earlier leader
                    # may have used are decided.
                    self._find_end_of_earlier_proposals()
                    return
                self._remember_refusal(change_id, result)
                self._answer(request, current, progress, now, refusal=result)
            elif result is current:
                self._answer(request, current, progress, now)
            elif result is not None:
                self._paxos.propose(result, now)

    def _remember_refusal(self, change_id: str, refusal: Refusal) -> None:
        self._refusals[change_id] = refusal
        if len(self._refusals) > _REQUESTS_MAX:
            oldest_id = next(iter(self._refusals))
            del self._refusals[oldest_id]

    def _answer(
        self,
        request: _ReceivedRequest,
        current: ClusterConfiguration,
        progress: ClusterProgress,
        now: float,
        *,
        refusal: Refusal | None = None,
    ) -> None:
        """Forget a request, and reply with the configuration, each member's progress and any `refusal`."""
        change_id = request.message.change_id
        del self._requests[change_id]
        members = tuple(self._member_progress(member, progress, now) for member in current.members)
        outcome = ChangeOutcome(current, refusal, members)
        self._reply(request.sender, ChangeReply(change_id, outcome, self._ballot))

    def _evaluate(
        self, request: _ReceivedRequest, current: ClusterConfiguration, progress: ClusterProgress, now: float
    ) -> ClusterConfiguration | Refusal | None:
        """Decide what to do about a request for a membership change.

        Returns:
            The new configuration if the change should be proposed, or `current` itself if nothing needs to change. A
            `Refusal` if the request is refused. None if the request must keep waiting.
        """
        message = request.message
        # Refuse a request if many changes have been made since it was first sent. `change_ids` lists only the latest
        # changes, so it can no longer show whether this request was already carried out. Accepting the request could
        # make the same change twice.
        if message.epoch < current.epoch - CHANGE_IDS_MAX:
            return Refusal(
                RefusalReason.IN_PROGRESS, "many other changes overtook this one; check the member list and retry"
            )
        if not self._may_propose(current, progress) or current.leaving:
            return self._refuse_if_other_change_pending(message.change_id)

        target = next_configuration(current, message.change, change_id=message.change_id)
        # Count only replies to heartbeats that were sent after the request arrived. An operator may have stopped a node
        # just before making the request.
        live = progress.replied_since(request.arrived_at)
        if isinstance(target, Refusal) or target is current:
            # There is nothing to propose, but answer only once a quorum has confirmed that this node still leads. If it
            # has been deposed, the answer could be based on an outdated configuration.
            return target if is_quorum(current, live) else None

        # A node that joins with a new disk keeps its node id, but gets a new acceptor id. Its old acceptor id is
        # dropped, so check that no process is still running under that id.
        replaced = current.acceptor_id_of(message.change.node_id) if isinstance(message.change, Join) else None
        if replaced is not None and replaced not in target.members:
            if replaced in live:
                where = f"node {node_id_of(replaced)} is still running at {current.addresses.get(replaced)}"
                return Refusal(RefusalReason.STILL_ALIVE, f"{where}; stop it before you replace it")
            # Wait until the old acceptor has been silent for a whole election timeout.
            if not progress.is_silent(replaced, now):
                return None

        refusal = _check_health(current, target, progress, since=request.arrived_at)
        if refusal is None:
            return target
        has_timed_out = now - request.arrived_at >= progress.election_timeout_s
        if has_timed_out or refusal.reason is RefusalReason.VERSION:
            return refusal
        return None  # The missing heartbeat replies may still arrive.

    def _refuse_if_other_change_pending(self, change_id: str) -> Refusal | None:
        """Decide whether to refuse the request `change_id`, whose change the leader cannot propose yet.

        Return a refusal if the change of a different request is in progress. Otherwise return None, which lets the
        request wait.
        """
        if self._paxos.pending_configuration is None:
            return None
        change_ids = ClusterConfiguration.of(self._paxos.pending_configuration).change_ids
        # A change that the leader started without a request has an empty change id, and causes no refusal.
        is_requested = bool(change_ids and change_ids[-1])
        if not is_requested or change_id in change_ids:
            return None
        return Refusal(
            RefusalReason.IN_PROGRESS, "another membership change is in progress; retry when it has finished"
        )

    def _member_progress(self, member: AcceptorId, progress: ClusterProgress, now: float) -> MemberProgress:
        report = progress.reports.get(member)
        if report is not None and not progress.is_silent(member, now):
            state = _state(report)
            return MemberProgress(
                member,
                is_reachable=True,
                lag_slots=report.lag_slots,
                impairment=min(state.impairments, key=VERDICTS.__getitem__, default=Impairment.NONE),
                version=state.version,
            )
        lag_slots = 0 if report is None else self._paxos.status().decided_end - report.decided_end
        return MemberProgress(member, is_reachable=False, lag_slots=max(0, lag_slots))


def _state(report: MemberReport) -> MemberState:
    return MemberState.decode(report.context)


def _check_health(
    current: ClusterConfiguration, target: ClusterConfiguration, progress: ClusterProgress, *, since: float
) -> Refusal | None:
    """Return a refusal if the members are not ready to move to `target`, or None if they are.

    New voters must have caught up, both configurations need a live quorum, and a new cluster version must be supported.
    A member is live if it has answered a heartbeat that was sent after the time `since`.
    """
    live = progress.replied_since(since)
    for voter in target.voters:
        if voter in current.voters:
            continue
        if problem := _reason_not_to_promote(voter, current, progress, live):
            return Refusal(RefusalReason.LEARNER_NOT_READY, problem)

    for configuration in (target, current):
        if not is_quorum(configuration, live):
            silent = format_nodes(tuple(voter for voter in configuration.voters if voter not in live))
            return Refusal(
                RefusalReason.NO_QUORUM,
                f"the change needs {configuration.quorum_size} of the voters {format_nodes(configuration.voters)}; "
                f"first restart, replace or remove those that are not responding: {silent}",
            )

    if (refusal := _check_impairments(current, target, progress, live)) is not None:
        return refusal
    if target.version > current.version:
        return _check_support(target, progress, live)
    return None


def _reason_not_to_promote(
    learner: AcceptorId, current: ClusterConfiguration, progress: ClusterProgress, live: list[AcceptorId]
) -> str | None:
    """Return a message for the operator if a learner is silent, impaired or behind, and otherwise None."""
    if learner not in live:
        return f"node {node_id_of(learner)} is not responding; is it running?"
    report = progress.reports[learner]
    if not judge_report(report).may_lead:
        return f"{_describe_impaired([learner], progress)}; retry later"
    if report.lag_slots > CAUGHT_UP_LAG_SLOTS_MAX or _state(report).durable_epoch < current.epoch:
        return f"node {node_id_of(learner)} is still catching up ({report.lag_slots} slots behind); retry later"
    return None


def _check_impairments(
    current: ClusterConfiguration, target: ClusterConfiguration, progress: ClusterProgress, live: list[AcceptorId]
) -> Refusal | None:
    """Refuse `target` unless a quorum of its voters is live and can keep working.

    A voter whose state machine has stalled, or whose disk is nearly full, can keep voting only for a while. Such a
    voter therefore does not count towards the quorum.

    There is one exception. If the current configuration already lacks a quorum with enough disk space, disk space is
    ignored, because the change may be the remedy.
    """
    # The exception above depends on whether the current configuration has a quorum with enough disk space. Decide that
    # from the latest report of every member, and not from `live`. `live` holds only the members that have answered a
    # recent heartbeat, so the result would depend on whose replies happen to arrive first.
    verdicts = {member: judge_report(report) for member, report in progress.reports.items()}
    able_to_lead = [member for member, verdict in verdicts.items() if verdict.may_lead]
    with_room = [member for member in able_to_lead if verdicts[member].has_room and member in progress.alive]
    eligible = with_room if is_quorum(current, with_room) else able_to_lead
    working = [member for member in live if member in eligible]
    if is_quorum(target, working):
        return None

    impaired = [voter for voter in target.voters if voter in live and voter not in working]
    return Refusal(
        RefusalReason.NO_QUORUM,
        f"the change needs {target.quorum_size} working voters among {format_nodes(target.voters)}, but "
        f"{_describe_impaired(impaired, progress)}; first mend, replace or remove those",
    )


def _describe_impaired(members: list[AcceptorId], progress: ClusterProgress) -> str:
    descriptions = []
    for member in members:
        impairments = _state(progress.reports[member]).impairments
        reasons = ", ".join(map(str, impairments))
        descriptions.append(f"node {node_id_of(member)} is impaired ({reasons})")
    return " and ".join(descriptions)


def _check_support(target: ClusterConfiguration, progress: ClusterProgress, live: list[AcceptorId]) -> Refusal | None:
    """Refuse a new cluster version unless every member that has ever started supports it.

    Every such member must be responding. The last report of a silent member proves nothing, because the operator may
    have stopped the member to go back to the previous release.
    """
    started = target.storage_ids
    running = [member for member in started if member in live]
    older = tuple(member for member in running if _state(progress.reports[member]).version < target.version)
    if older:
        return Refusal(
            RefusalReason.VERSION,
            f"cluster version {target.version} needs the new release on every member; "
            f"first upgrade these nodes: {format_nodes(older)}",
        )
    if silent := tuple(member for member in started if member not in live):
        return Refusal(
            RefusalReason.NOT_RESPONDING,
            f"cluster version {target.version} needs the new release on every member; "
            f"first restart or remove those that are not responding: {format_nodes(silent)}",
        )
    return None
