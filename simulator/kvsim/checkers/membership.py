"""Checks of the invariants "Stable identity", "Log integrity" and "Reconfiguration" (see `invariants`).

A chosen configuration takes effect at a later slot, `from_slot`. It is *durably in effect* once a majority of its
voters have applied all earlier slots and synced their databases, so that a power loss cannot undo the change.

The simulated disk tells the checker whenever a fault corrupts or destroys a log. The checks therefore work even if the
node fails to detect the loss. The disk also numbers the logs that it creates (`log_generation`), so the checks can tell
two logs apart even if both have the same storage id.
"""

from collections.abc import Sequence
from typing import Final

from kvsim.checkers.invariants import InvariantTracker
from kvsim.events import AnyMessage, Event, MachineId, MembershipChangeAnswered, StateCheckpointed
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.messages import Accepted, HeartbeatReply, Promise
from kvstore.paxos.types import AcceptorId, node_id_of
from kvstore.replica.membership.changes import ListMembers

MEMBERSHIP_CHANGE_KINDS: Final = ("joins", "promotions", "removals", "replacements")


class AcceptorLogChecker:
    """Checks that each acceptor id has one log, and never votes again once that log is lost.

    Attributes:
        acceptors_with_lost_log: The acceptors whose log was corrupted or destroyed.
    """

    def __init__(self, tracker: InvariantTracker) -> None:
        self._fail = tracker.fail
        self._checks = tracker.checks
        # For each acceptor, the log on which it first ran: (machine id, number of the log on that machine's disk).
        self._logs: dict[AcceptorId, tuple[MachineId, int]] = {}
        # The acceptors that were removed or replaced, whose ids must never be used again.
        self._retired: set[AcceptorId] = set()
        self.acceptors_with_lost_log: set[AcceptorId] = set()

    def machine_of(self, acceptor_id: AcceptorId) -> MachineId:
        """Return the machine on which an acceptor runs or ran."""
        if acceptor_id not in self._logs:
            return node_id_of(acceptor_id)
        machine_id, _ = self._logs[acceptor_id]
        return machine_id

    def on_start(self, acceptor_id: AcceptorId, *, machine_id: MachineId, log_generation: int) -> None:
        """Check that an acceptor runs on the log that it first ran on."""
        self._checks["Stable identity"] += 1
        log = (machine_id, log_generation)
        first_log = self._logs.setdefault(acceptor_id, log)
        if log != first_log:
            self._fail("Stable identity", f"acceptor {acceptor_id} starts with a new log on machine {machine_id}")

    def on_log_reset(self, acceptor_id: AcceptorId | None) -> None:
        """Check that a node discards its log only if the log is corrupt.

        Discarding an intact log would lose votes that must stay durable.
        """
        self._checks["Persist before send"] += 1
        if acceptor_id not in self.acceptors_with_lost_log:
            self._fail("Persist before send", f"node {acceptor_id} reset an intact log")

    def on_configuration(self, previous: ClusterConfiguration, chosen: ClusterConfiguration) -> None:
        """Check that a chosen configuration gives no acceptor a different disk, and reuses no removed acceptor's id."""
        self._checks["Stable identity"] += 1
        for acceptor_id, storage_id in previous.storage_ids.items():
            if acceptor_id not in chosen.members:
                self._retired.add(acceptor_id)
            elif chosen.storage_ids.get(acceptor_id) != storage_id:
                self._fail(
                    "Stable identity", f"configuration {chosen.epoch} binds acceptor {acceptor_id} to another disk"
                )
        if reused := self._retired.intersection(chosen.members):
            self._fail("Stable identity", f"configuration {chosen.epoch} reuses the acceptor ids {sorted(reused)}")

    def on_send(self, acceptor_id: AcceptorId, message: AnyMessage) -> None:
        """Check that an acceptor whose log is lost sends no promise, vote or heartbeat acknowledgement."""
        if not self.acceptors_with_lost_log:
            return
        self._checks["Log integrity"] += 1
        if acceptor_id in self.acceptors_with_lost_log and isinstance(message, Promise | Accepted | HeartbeatReply):
            self._fail("Log integrity", f"acceptor {acceptor_id} has lost its log, but sends {message}")


class ReconfigurationChecker:
    """Checks the "Reconfiguration" invariant. Call `on_event` with every event of the simulation.

    Args:
        configurations: The list of chosen configurations. The consensus checker appends to it during the run.

    Attributes:
        completed: The number of chosen membership changes of each kind.
    """

    def __init__(self, tracker: InvariantTracker, configurations: Sequence[EffectiveConfiguration]) -> None:
        self._fail = tracker.fail
        self._checks = tracker.checks
        self._configurations = configurations
        # The number of configurations checked so far. The initial configuration is not a change, and needs no check.
        self._checked = 1
        self._durable_ends: dict[AcceptorId, int] = {}
        """Each acceptor's `applied_end` at its last reported checkpoint. The slots below it survive a power loss."""
        self._refused: set[str] = set()  # the ids of the change requests that were refused
        self.completed = dict.fromkeys(MEMBERSHIP_CHANGE_KINDS, 0)

    def is_durably_in_effect(self, configuration: ClusterConfiguration) -> bool:
        """Return whether a chosen configuration would stay in effect after a power loss.

        The configuration takes effect at a slot, `from_slot`. It survives a power loss once a majority of its voters
        have applied all slots below `from_slot`, and have synced their databases.
        """
        durable_on = [voter for voter in configuration.voters if self._is_durable(configuration, voter)]
        return 2 * len(durable_on) > len(configuration.voters)

    def on_event(self, event: Event) -> None:
        """Check newly chosen configurations, and replies that report a membership change as complete."""
        while self._checked < len(self._configurations):
            previous, chosen = self._configurations[self._checked - 1 : self._checked + 1]
            self._checked += 1
            self._check_transition(
                ClusterConfiguration.of(previous.configuration), ClusterConfiguration.of(chosen.configuration)
            )

        if type(event) is StateCheckpointed:  # a node has synced its database to disk
            self._durable_ends[event.acceptor] = event.end
        elif type(event) is MembershipChangeAnswered and event.outcome.refusal:
            self._refused.add(event.change_id)
        elif type(event) is MembershipChangeAnswered and not isinstance(event.change, ListMembers):
            self._check_acknowledgement(event.acceptor, event.outcome.configuration)

    def _is_durable(self, configuration: ClusterConfiguration, acceptor_id: AcceptorId) -> bool:
        """Return whether the acceptor has durably applied all slots below the `from_slot` of `configuration`."""
        return self._durable_ends.get(acceptor_id, 0) >= self._configurations[configuration.epoch - 1].from_slot

    def _check_transition(self, previous: ClusterConfiguration, chosen: ClusterConfiguration) -> None:
        """Check that `chosen` may follow `previous`, and count the change in `completed`."""
        self._checks["Reconfiguration"] += 1
        name = f"configuration {chosen.epoch}"
        if chosen.epoch != previous.epoch + 1 or not self.is_durably_in_effect(previous):
            self._fail("Reconfiguration", f"{name} is chosen before its predecessor is durably in effect")

        # The last item of `change_ids` is the id of the request that caused this change. The id is empty if the leader
        # made the change without a request.
        change_id = chosen.change_ids[-1]
        if change_id and change_id in previous.change_ids:
            self._fail("Reconfiguration", f"{name} carries out request {change_id} again")
        if change_id and change_id in self._refused:
            self._fail("Reconfiguration", f"{name} carries out request {change_id}, which was refused")

        for voter in set(chosen.voters) - set(previous.voters):
            self.completed["promotions"] += 1
            if voter not in previous.learners or not self._is_durable(previous, voter):
                self._fail("Reconfiguration", f"{name} makes acceptor {voter} a voter before it has caught up")
        # A removal never drops a voter directly. It first demotes the voter to a learner (listed in `leaving`), and
        # later drops the learner. Only a replacement drops a voter directly, and it must add a successor in the same
        # change. The successor has the same node id and a new acceptor id, and starts as a learner that awaits
        # promotion (listed in `promoting`).
        for voter in set(previous.voters) - set(chosen.members):
            if chosen.acceptor_id_of(node_id_of(voter)) not in chosen.promoting:
                self._fail("Reconfiguration", f"{name} drops the voter {voter} without a successor")

        has_joined = bool(chosen.storage_ids.keys() - previous.storage_ids.keys())
        if set(previous.members) - set(chosen.members):
            self.completed["replacements" if has_joined else "removals"] += 1
        elif has_joined:
            self.completed["joins"] += 1

    def _check_acknowledgement(self, acceptor_id: AcceptorId, configuration: ClusterConfiguration) -> None:
        """Check that a change is complete and durably in effect when a node acknowledges it."""
        self._checks["Reconfiguration"] += 1
        # A node that is itself being removed may acknowledge its removal before the removal is durably in effect. It
        # cannot wait any longer, because it has stopped voting and is about to exit.
        if acceptor_id not in configuration.members:
            return
        if configuration.leaving or not self.is_durably_in_effect(configuration):
            self._fail("Reconfiguration", f"a change is acknowledged early, in configuration {configuration.epoch}")
