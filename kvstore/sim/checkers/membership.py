"""Checks of the Stable identity and Log integrity invariants.

The simulated disk reports every loss when it is injected, and numbers each log that it creates. The checks therefore
rely neither on a node detecting the loss nor on the storage ids that the production code generates.
"""

from collections.abc import Hashable

from kvstore.paxos.messages import Accepted, HeartbeatReply, Promise
from kvstore.paxos.types import Configuration, NodeId
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.engine.events import AnyMessage


class IdentityChecker:
    """Checks that each acceptor id has one log, and never votes again once that log is lost.

    Attributes:
        lost: The acceptors whose log was corrupted or destroyed.
    """

    def __init__(self, tracker: InvariantTracker) -> None:
        self._fail = tracker.fail
        self._checks = tracker.checks
        self._logs: dict[NodeId, Hashable] = {}
        self._retired: set[NodeId] = set()
        self.lost: set[NodeId] = set()

    def on_start(self, node_id: NodeId, log: Hashable) -> None:
        """Check that an acceptor runs on the log that it first ran on."""
        self._checks["Stable identity"] += 1
        if self._logs.setdefault(node_id, log) != log:
            self._fail("Stable identity", f"acceptor {node_id} ran on log {self._logs[node_id]}, and now on log {log}")

    def on_configuration(self, previous: Configuration, chosen: Configuration) -> None:
        """Check that a chosen configuration neither rebinds an acceptor to another disk nor revives a removed one."""
        self._checks["Stable identity"] += 1
        for node_id, storage_id in previous.storage_ids.items():
            if node_id not in chosen.members:
                self._retired.add(node_id)
            elif chosen.storage_ids.get(node_id) != storage_id:
                self._fail("Stable identity", f"configuration {chosen.epoch} binds acceptor {node_id} to another disk")
        if reused := self._retired.intersection(chosen.members):
            self._fail("Stable identity", f"configuration {chosen.epoch} reuses the acceptor ids {sorted(reused)}")

    def on_send(self, node_id: NodeId, message: AnyMessage) -> None:
        """Check that an acceptor whose log is lost sends no promise, vote or heartbeat acknowledgement."""
        if not self.lost:
            return
        self._checks["Log integrity"] += 1
        if node_id in self.lost and isinstance(message, Promise | Accepted | HeartbeatReply):
            self._fail("Log integrity", f"acceptor {node_id} has lost its log, but sends {message}")
