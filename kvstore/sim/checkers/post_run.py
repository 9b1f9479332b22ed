"""End-of-run checks of everything that clients observed against the decided log.

The log is replayed on the reference model, which shares no code with the store.

A slot is a log position. A *session* numbers writes so that retries apply once; a node opens a *node session* for
clients that have none. An `Opaque` command changes no keys.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence

from kvstore.paxos.types import Slot, Value
from kvstore.sim.checkers.consensus import ConsensusChecker
from kvstore.sim.checkers.invariants import InvariantTracker
from kvstore.sim.checkers.leases import LockChecker
from kvstore.sim.checkers.state import StateChecker
from kvstore.sim.linearizability.checker import check
from kvstore.sim.linearizability.decided_log import Command, LoggedSlot, Opaque
from kvstore.sim.linearizability.history import History
from kvstore.sim.linearizability.model import KeyValue, Model, Range, Response
from kvstore.sim.workloads.actions import commands_of
from kvstore.sim.workloads.clients import SerializableRead
from kvstore.sim.workloads.watchers import Watcher, WatchEvent


class PostRunChecker:
    """Checks client observations against the slots decided before its construction."""

    def __init__(self, tracker: InvariantTracker, consensus: ConsensusChecker, state_checker: StateChecker) -> None:
        self._tracker = tracker
        self._state_checker = state_checker
        self._logs = self._decided_logs(consensus)

    def check_history(self, history: History) -> None:
        """Check that the history is linearizable."""
        verdict = check(history, self._logs)
        self._tracker.checks["Linearizability"] += len(history.operations)
        if not verdict.ok:
            self._tracker.fail("Linearizability", str(verdict))

    def check_serializable(self, reads: Sequence[SerializableRead]) -> None:
        """Check that each serializable read matches the model at the revision that it returned."""
        revisions = {read.response.revision: None for read in reads}
        found: dict[tuple[int, Range], Response] = {}
        actions = dict.fromkeys(read.action for read in reads)
        for model, _ in self._replay():
            if model.revision in revisions:
                for action in actions:
                    found[model.revision, action] = model.apply(action).response
        for read in reads:
            self._tracker.checks["Linearizability"] += 1
            expected = found.get((read.response.revision, read.action))
            if expected is None or not read.response.matches(expected):
                self._tracker.fail("Linearizability", f"a serializable read got {read}; at that revision: {expected}")

    def check_watchers(self, watchers: Iterable[Watcher]) -> None:
        """Check that each watcher received every event exactly once, in order."""
        events = []
        for model, changes in self._replay():
            for key, before in changes:
                after = model.get(key)
                values = (kv and kv.value for kv in (after, before))
                events.append(WatchEvent(model.revision, key, *values))
        for watcher in watchers:
            watcher.check(events)

    def check_lock(self, lock: LockChecker) -> None:
        """Check that the lock was always granted to its oldest waiter."""
        for model, _ in self._replay():
            lock.check(model)
        if not self._state_checker.leases.active:
            lock.check_no_waiters(model)

    def _decided_logs(self, consensus: ConsensusChecker) -> dict[Hashable, list[LoggedSlot]]:
        """Convert each node's decided values to model commands. Equal values are converted only once."""
        logged: dict[Slot, list[tuple[Value, LoggedSlot]]] = {}
        # The first slot that no node has applied.
        applied_end = self._state_checker.highest_applied_end
        logs: dict[Hashable, list[LoggedSlot]] = {}
        for acceptor_id, decided in consensus.logs.items():
            logs[acceptor_id] = log = []
            for slot in sorted(decided):
                if slot >= applied_end and slot not in self._state_checker.results:
                    continue  # Decided but not yet applied anywhere.
                same_slot = logged.setdefault(slot, [])
                found = next((cached for value, cached in same_slot if value == decided[slot]), None)
                if found is None:
                    found = (slot, self._commands_of(slot, decided[slot]))
                    same_slot.append((decided[slot], found))
                log.append(found)
        return logs

    def _commands_of(self, slot: Slot, value: Value) -> tuple[Command, ...]:
        return commands_of(
            value,
            self._state_checker.results.get(slot, []),
            is_duplicate=lambda index, entry: self._state_checker.is_duplicate(slot, index, entry),
            is_node_session=self._state_checker.is_node_session,
        )

    def _replay(self) -> Iterator[tuple[Model, tuple[tuple[bytes, KeyValue | None], ...]]]:
        """Yield the model and its changes, initially and after each command."""
        model = Model()
        yield model, ()
        slots = {slot: commands for log in self._logs.values() for slot, commands in log}
        applied: dict[tuple[int, int], None] = {}
        for slot in sorted(slots):
            for command in slots[slot]:
                # Retries of a write share this pair and take effect once. Session 0 means no deduplication.
                identity = (command.session, command.sequence)
                if command.rejected or isinstance(command.action, Opaque) or (command.session and identity in applied):
                    continue
                applied[identity] = None
                yield model, model.apply(command.action).changes
