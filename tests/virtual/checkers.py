"""Attaches the simulator's invariant checkers to production servers.

The simulator runs its own start-up and its own node loop. Here the checkers see the real ones, with real files and
sockets. The checks of lease lifetimes and of client histories need a scripted workload, and stay in the simulator.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvsim.checkers.consensus import ConsensusChecker
from kvsim.checkers.invariants import CheckFailed, InvariantTracker
from kvsim.checkers.state import StateChecker
from kvsim.engine.instrumented import InstrumentedPaxos

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.net.partitions import NODES_MAX
from kvstore.paxos.durability import LogWrite, RecoveredState
from kvstore.paxos.effects import Effects
from kvstore.paxos.types import AcceptorId, PaxosConfig, Slot, WriteId
from kvstore.recovery.replica import missing_records
from kvstore.replica.replica import Replica
from kvstore.replica.steps import Send
from kvstore.server.startup import recovery
from kvstore.state.store import Phase, Store


class Checkers:
    """Checks the clusters that are founded, without data, in the subdirectories of `data_dir`.

    Args:
        is_alive: Whether the process of a node id can still affect the network and its disk.

    Attributes:
        tracker: Counts the checks of each invariant.
    """

    def __init__(self, data_dir: Path, is_alive: Callable[[int], bool]) -> None:
        self.tracker = InvariantTracker()
        self._data_dir = data_dir
        self._is_alive = is_alive
        self._models: dict[bytes, _Model | None] = {}
        self._violations: list[CheckFailed] = []

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Check the nodes that start during the block, and raise the first violation at its end.

        A violation is not raised inside a node, because the test might take the node's exit for an expected failure.
        """
        with patch.object(recovery, "recover_replica", partial(self._recover, recovery.recover_replica)):
            try:
                yield
            finally:
                if self._violations:
                    raise self._violations[0]

    def _recover(
        self, recover: Callable[..., Replica], log: SqliteAcceptorLog, store: Store, **options: Any
    ) -> Replica:
        cluster = log.cluster_info
        directory = log.directory.path
        if cluster is None or directory.parent != self._data_dir:
            return recover(log, store, **options)
        if cluster.cluster_id not in self._models:
            # The checkers must see every vote, so they cannot start in the middle of a cluster's history.
            is_new = store.applied_end == 0 and log.sequence == 0
            model = _Model(self.tracker, log, store, options["paxos_config"]) if is_new else None
            self._models[cluster.cluster_id] = model
        model = self._models[cluster.cluster_id]
        # A clone is left out, so that any effect that it has on the original's cluster shows as a violation.
        if model is None or model.directories.setdefault(log.acceptor_id, directory) != directory:
            return recover(log, store, **options)
        return _Process(model, log, store, partial(self._check, log.identity.node_id)).recover(recover, options)

    def _check(self, node_id: int, check: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if self._is_alive(node_id) and not self._violations:
            try:
                check(*arguments, **keywords)
            except CheckFailed as violation:
                self._violations.append(violation)


class _Model:
    """What the checkers know of one cluster.

    Attributes:
        directories: The data directory in which each acceptor first ran.
        unsynced: Each acceptor's writes that were not durable when last seen, with the log sequence that ends each.
    """

    def __init__(self, tracker: InvariantTracker, log: SqliteAcceptorLog, store: Store, config: PaxosConfig) -> None:
        cluster = log.cluster_info
        assert cluster is not None
        self.consensus = ConsensusChecker(
            tracker,
            cluster.initial_configuration.members,
            cluster.initial_configuration,
            reconfig_delay_slots=cluster.reconfig_delay_slots,
            inflight_slots_max=config.inflight_slots_max,
        )
        self.state = StateChecker(tracker, range(1, NODES_MAX + 1), self.consensus, store.limits)
        # The lease checker must be told of every renewal, and a real node answers some of them from memory.
        self.state.leases = SimpleNamespace(on_batch=lambda *_: None, on_apply=lambda *_: None)
        self.directories: dict[AcceptorId, Path] = {}
        self.unsynced: dict[AcceptorId, list[tuple[int, LogWrite]]] = {}


class _Process:
    """Reports to the checkers what one start of a node writes, sends, receives, decides and applies."""

    def __init__(self, model: _Model, log: SqliteAcceptorLog, store: Store, check: Callable[..., None]) -> None:
        self._consensus, self._state = model.consensus, model.state
        self._log, self._store = log, store
        self._check = check
        self._acceptor_id, self._node_id = log.acceptor_id, log.identity.node_id
        self._unsynced = model.unsynced.setdefault(log.acceptor_id, [])

    def recover(self, recover: Callable[..., Replica], options: dict[str, Any]) -> Replica:
        log, store = self._log, self._store
        self._check(self._report_durable_writes)  # a crash may have kept writes that were never synced
        self._unsynced.clear()
        completed = missing_records(log, store)
        replica = recover(log, store, **options, make_paxos=self._make_paxos)
        self._check(self._consensus.on_durable, self._acceptor_id, LogWrite(WriteId(0), completed))
        self._check(
            self._consensus.acceptor_log_checker.on_start,
            self._acceptor_id,
            machine_id=self._node_id,
            log_generation=int.from_bytes(log.identity.storage_id),
        )
        self._check(self._report_state)

        self._call_after(log, "append", lambda write, **_: self._unsynced.append((log._index.sequence, write)))
        self._call_after(log, "on_synced", partial(self._check, self._report_durable_writes))
        self._call_after(self._paxos, "on_snapshot_installed", lambda **_: self._check(self._report_snapshot))
        replica.receive = partial(self._receive, replica.receive)
        replica.run_loop_iteration = partial(self._run_loop_iteration, replica.run_loop_iteration)
        store.apply_in_steps = partial(self._apply_in_steps, store.apply_in_steps)
        return replica

    def _call_after(self, owner: object, method: str, observer: Callable[..., None]) -> None:
        def call(*arguments: Any, **keywords: Any) -> None:
            getattr(type(owner), method)(owner, *arguments, **keywords)
            observer(*arguments, **keywords)

        setattr(owner, method, call)

    def _make_paxos(self, config: PaxosConfig, recovered: RecoveredState, **options: Any) -> InstrumentedPaxos:
        consensus, acceptor_id = self._consensus, self._acceptor_id
        self._check(consensus.on_start, acceptor_id, promised=recovered.promised, decided_end=recovered.decided_end)
        self._paxos = InstrumentedPaxos(
            config,
            recovered,
            on_read_index_requested=partial(self._check, consensus.on_read_index_requested, acceptor_id),
            on_ballot_check_requested=partial(self._check, consensus.on_ballot_check_requested, acceptor_id),
            on_effects=partial(self._check, self._report_effects),
            **options,
        )
        return self._paxos

    def _receive(self, receive: Callable[..., None], sender: AcceptorId, message: Any, now: float) -> None:
        self._check(self._consensus.on_receive, self._acceptor_id, sender, message)
        receive(sender, message, now)

    def _run_loop_iteration(self, run: Callable[[float], Iterator[Any]], now: float) -> Iterator[Any]:
        for step in run(now):
            if isinstance(step, Send):
                for envelope in step.messages:
                    self._check(self._consensus.on_send, self._acceptor_id, envelope.message)
            yield step
        if self._store.phase is not Phase.IN_SLOT:
            self._check(self._state.compare_state_hash, self._node_id, **self._describe_state())

    def _apply_in_steps(self, apply: Callable[..., Any], slot: int, batch: Any, **options: Any) -> Iterator[int]:
        results = yield from apply(slot, batch, **options)
        self._check(self._state.on_apply, self._node_id, Slot(slot), batch, results, acceptor_id=self._acceptor_id)
        return results

    def _report_durable_writes(self) -> None:
        while self._unsynced and self._unsynced[0][0] <= self._log.sequence:
            _, write = self._unsynced.pop(0)
            self._consensus.on_durable(self._acceptor_id, write)

    def _report_effects(self, effects: Effects) -> None:
        decided_end = self._consensus.decided_end_of(self._acceptor_id)
        for decided in effects.decided:
            self._consensus.on_decide(self._acceptor_id, decided)
        for ready in effects.reads_ready:
            self._consensus.on_read_ready(self._acceptor_id, ready, decided_end_before_paxos_output=decided_end)

    def _report_snapshot(self) -> None:
        end = max(self._store.applied_end, self._consensus.decided_end_of(self._acceptor_id))
        self._consensus.on_snapshot_installed(self._acceptor_id, Slot(end))
        self._report_state()

    def _report_state(self) -> None:
        """Report a state that was loaded from a file, and compare it with the other replicas' states."""
        self._state.on_snapshot_installed(self._node_id, **self._describe_state())
        self._state.compare_state_hash(self._node_id, **self._describe_state())

    def _describe_state(self) -> dict[str, Any]:
        return {"applied_end": self._store.applied_end, "state_hash": self._store.state_hash}
