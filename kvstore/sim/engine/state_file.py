"""A node's ``state.db``: what a crash of the process keeps, and what a loss of power may take back.

In production its WAL is not synced with every commit, since the log is the durable copy. So a killed process finds the
last committed state, but after a power loss the file may be any older committed one, not older than the last complete
checkpoint. Here a copy is kept from time to time, and a power loss goes back to one of the two newest, or to none.

The production objects with an ear at them: what they give out is told to the judges, and nothing is changed.
"""

import sqlite3
from collections.abc import Callable
from dataclasses import replace
from random import Random

from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import DurableState
from kvstore.paxos.effects import Effects
from kvstore.paxos.types import Configuration, PaxosConfig, ProposalId, ReadId, Value
from kvstore.state.results import Result
from kvstore.state.schema import mark_installed
from kvstore.state.store import Store
from kvstore.state.validation import Limits
from kvstore.state.work import Work

__all__ = ["InstrumentedPaxos", "InstrumentedStore", "StateFile", "applied_end_of"]

_CHECKPOINTS_MAX = 2


class StateFile:
    def __init__(self, rng: Random, *, checkpoint_chance: float) -> None:
        self._rng = rng
        self._checkpoint_chance = checkpoint_chance
        self._connection = _open(None)
        self._checkpoints: list[bytes] = []

    @property
    def connection(self) -> sqlite3.Connection:
        return self._connection

    def on_commit(self) -> None:
        """A turn was committed: maybe a checkpoint follows."""
        if self._rng.random() < self._checkpoint_chance:
            self._checkpoints.append(self._connection.serialize())
            del self._checkpoints[:-_CHECKPOINTS_MAX]

    def on_checkpoint(self) -> None:
        """All that was committed is durable: no loss of power goes back further."""
        self._checkpoints = [self._connection.serialize()] * _CHECKPOINTS_MAX

    def replace(self, content: bytes) -> None:
        """Another node's state takes the place of this one, durably, and says so."""
        self._reopen(content)
        mark_installed(self._connection)
        self.on_checkpoint()

    def crash(self) -> None:
        """Another process will open the file: what was committed is there, a transaction in progress is not."""
        if self._connection.in_transaction:
            self._connection.execute("ROLLBACK")
        self._reopen(self._connection.serialize())

    def lose_power(self) -> None:
        """The file is one of those that were ever safely on the disk."""
        if self._rng.random() < 0.3:
            self.crash()
        else:
            survivors = (
                [None, *self._checkpoints] if len(self._checkpoints) < _CHECKPOINTS_MAX else [*self._checkpoints]
            )
            self._reopen(self._rng.choice(survivors))

    def overwrite(self, content: bytes) -> None:
        """Replace the file with a copy while the node is down, as an operator would."""
        self._reopen(content)

    def uncommitted_rows(self) -> list[str]:
        """What the file holds of turns that, by its own account, were never committed (L9)."""
        applied_end, rows_end, opened = self._connection.execute(
            "SELECT applied_end, rows_end, sessions_opened FROM progress"
        ).fetchone()
        return [
            f"{label} {newest}"
            for label, query, end in (
                ("revisions row", "SELECT max(id) FROM revisions", rows_end),
                ("session used in slot", "SELECT max(last_slot) FROM sessions", applied_end),
                ("session", "SELECT max(id) FROM sessions", opened + 1),
            )
            if (newest := self._connection.execute(query).fetchone()[0]) is not None and newest >= end
        ]

    def exceeded_limits(self, limits: Limits) -> list[str]:
        """What the file holds more of than the limits allow (L13), or of sessions that are gone."""
        return [
            f"{label}: {found}"
            for label, query, allowed in (
                ("sessions", "SELECT count(*) FROM sessions", limits.sessions_max),
                (
                    "answers of one session",
                    "SELECT max(number) FROM (SELECT count(*) AS number FROM answers GROUP BY session)",
                    limits.responses_per_session_max,
                ),
                (
                    "answers of no session",
                    "SELECT count(*) FROM answers WHERE session NOT IN (SELECT id FROM sessions)",
                    0,
                ),
            )
            if (found := self._connection.execute(query).fetchone()[0]) is not None and found > allowed
        ]

    def read_progress(self, limits: Limits) -> tuple[int, bytes]:
        """``applied_end`` and the state hash that a process would find."""
        store = Store(self._connection, limits)
        return store.applied_end, store.state_hash

    def _reopen(self, content: bytes | None) -> None:
        self._connection.close()
        self._connection = _open(content)


def _open(content: bytes | None) -> sqlite3.Connection:
    connection = sqlite3.connect(":memory:", isolation_level=None, cached_statements=256)
    if content:
        connection.deserialize(content)
    return connection


def applied_end_of(content: bytes) -> int:
    """The first slot that is not in this state."""
    connection = _open(content)
    try:
        (applied_end,) = connection.execute("SELECT applied_end FROM progress").fetchone()
        return int(applied_end)
    finally:
        connection.close()


class InstrumentedPaxos(Paxos):
    def __init__(
        self,
        config: PaxosConfig,
        recovered: DurableState,
        *,
        rng: Random,
        now: float,
        on_confirm: Callable[[ReadId], None],
        on_effects: Callable[[Effects], None],
    ) -> None:
        super().__init__(config, recovered, rng=rng, now=now)
        self._on_confirm = on_confirm
        self._on_effects = on_effects
        self._configurations_proposed: dict[ProposalId, None] = {}
        self._unresolved: dict[ProposalId, Value] = {}

    def _propose(self, value: Value, now: float) -> ProposalId:
        proposal_id = super()._propose(value, now)
        assert proposal_id not in self._unresolved, f"proposal id {proposal_id} is reused"
        self._unresolved[proposal_id] = value
        return proposal_id

    def propose_configuration(self, configuration: Configuration, now: float) -> ProposalId:
        proposal_id = super().propose_configuration(configuration, now)
        self._configurations_proposed[proposal_id] = None
        return proposal_id

    def confirm_leadership(self, now: float) -> ReadId:
        read_id = super().confirm_leadership(now)
        self._on_confirm(read_id)
        return read_id

    def take_effects(self) -> Effects:
        effects = super().take_effects()
        self._on_effects(effects)
        self._check_proposals(effects)
        if not self._configurations_proposed:
            return effects
        # The simulator proposed these, not the replica, which would not know what was lost.
        lost = tuple(p for p in effects.proposals_lost if p not in self._configurations_proposed)
        return replace(effects, proposals_lost=lost)

    def _check_proposals(self, effects: Effects) -> None:
        """Check that each proposal is resolved once, and is reported as decided only with its own value."""
        for decided in effects.decided:
            if decided.proposal_id is not None:
                proposed = self._unresolved.pop(decided.proposal_id)
                assert proposed == decided.value, f"{decided} is reported for a proposal of {proposed}"
        for proposal_id in effects.proposals_lost:
            del self._unresolved[proposal_id]


class InstrumentedStore(Store):
    """``within_turn`` may raise: the process dies within the transaction."""

    def __init__(
        self,
        file: StateFile,
        limits: Limits,
        *,
        after_slot: Callable[[], None],
        on_apply: Callable[[int, CommandBatch | None, list[Result]], None],
        on_iteration_end: Callable[[int, bytes], None],
        on_commit: Callable[[int, bytes], None],
    ) -> None:
        self._file = file
        self._after_slot = after_slot
        self._on_apply = on_apply
        self._on_iteration_end = on_iteration_end
        self._on_commit = on_commit
        super().__init__(file.connection, limits)

    def apply_in_steps(
        self, slot: int, batch: CommandBatch | None, *, configuration: bytes | None = None
    ) -> Work[list[Result]]:
        results = yield from super().apply_in_steps(slot, batch, configuration=configuration)
        self._on_apply(slot, batch, results)
        self._after_slot()
        return results

    def checkpoint(self) -> None:
        super().checkpoint()
        self._file.on_checkpoint()

    def install(self, content: bytes) -> None:
        """Goes on with another node's state."""
        assert self.detach(), "nobody else reads it"
        self._file.replace(content)
        self.attach(self._file.connection)

    def end_iteration(self) -> None:
        super().end_iteration()
        self._on_iteration_end(self.applied_end, self.state_hash)

    def commit(self) -> None:
        super().commit()
        if self.is_applying:
            return
        self._on_commit(self.applied_end, self.state_hash)
        self._file.on_commit()
