"""Subclasses of the production `Paxos` and `Store` classes that report their activity to invariant checkers.

`SimulatedProcess` builds its replica from these classes, so the production code needs no hooks for the checkers.
"""

from collections.abc import Callable
from random import Random

from kvproto.command_pb2 import CommandBatch

from kvsim.engine.state_file import StateFile
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import RecoveredState
from kvstore.paxos.effects import Effects
from kvstore.paxos.types import AcceptorId, Asker, PaxosConfig, Payload, ProposalId, ReadId, Slot, Value
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.members import MemberSet
from kvstore.state.results import Result
from kvstore.state.resumable import Resumable
from kvstore.state.slots.unlogged import Unlogged
from kvstore.state.store import Store


class InstrumentedPaxos(Paxos):
    """Paxos, with callbacks that report each proposal, each read index request and each effect.

    An *effect* is an output of Paxos: a message to send, a record to write or a decided value.
    """

    def __init__(
        self,
        config: PaxosConfig,
        recovered: RecoveredState,
        *,
        rng: Random,
        now: float,
        on_read_index_requested: Callable[[ReadId, AcceptorId | None], None],
        on_effects: Callable[[Effects], None],
        on_ballot_check_requested: Callable[[ReadId], None] = lambda _: None,
        on_proposed: Callable[[Value], None] = lambda _: None,
    ) -> None:
        super().__init__(config, recovered, rng=rng, now=now)
        self._on_read_index_requested = on_read_index_requested
        self._on_ballot_check_requested = on_ballot_check_requested
        self._on_effects = on_effects
        self._on_proposed = on_proposed
        # The proposals that Paxos has not yet reported as decided or lost.
        self._unresolved: dict[ProposalId, Value] = {}

    def propose(self, value: bytes | Value, now: float, *, awaited_by: tuple[AcceptorId, ...] = ()) -> ProposalId:
        """Propose a value, and report it."""
        value = Payload(value) if isinstance(value, bytes) else value
        proposal_id = super().propose(value, now, awaited_by=awaited_by)
        assert proposal_id not in self._unresolved, f"proposal id {proposal_id} is reused"
        self._unresolved[proposal_id] = value
        self._on_proposed(value)
        return proposal_id

    def confirm_leadership(self, now: float, asker: Asker | None = None) -> ReadId:
        """Start confirming the leadership for a read, and report that a read index was requested."""
        read_id = super().confirm_leadership(now, asker)
        self._on_read_index_requested(read_id, None if asker is None else asker.acceptor_id)
        return read_id

    def confirm_ballot(self, now: float) -> ReadId:
        """Start a check that this node still leads, as a lease renewal requires, and report the check."""
        read_id = super().confirm_ballot(now)
        self._on_ballot_check_requested(read_id)
        return read_id

    def take_effects(self) -> Effects:
        """Return the pending effects, after passing them to `on_effects` and checking the outcomes of proposals."""
        effects = super().take_effects()
        self._on_effects(effects)
        self._check_proposals(effects)
        return effects

    def _check_proposals(self, effects: Effects) -> None:
        """Check that Paxos reports each proposal at most once, as either decided or lost.

        A proposal that is reported as decided must have the value that was proposed.
        """
        for decided in effects.decided:
            if decided.proposal_id is not None:
                proposed = self._unresolved.pop(decided.proposal_id)
                assert proposed == decided.value, f"{decided} is reported for a proposal of {proposed}"
        for proposal_id in effects.proposals_lost:
            del self._unresolved[proposal_id]


class InstrumentedStore(Store):
    """The state machine, with callbacks that report its progress.

    Args:
        after_slot: Called after each call of `on_apply`. It may raise an exception, to simulate a crash in the middle
            of an SQLite transaction.
        on_apply: Called with each applied slot, its batch and its results.
        on_state_commit: Called after each SQLite commit, with `applied_end` and the state hash.
    """

    def __init__(
        self,
        file: StateFile,
        limits: StateLimits,
        *,
        after_slot: Callable[[], None],
        on_apply: Callable[[Slot, CommandBatch | None, list[Result]], None],
        on_state_commit: Callable[[int, bytes], None],
    ) -> None:
        self._file = file
        self._after_slot = after_slot
        self._on_apply = on_apply
        self._on_state_commit = on_state_commit
        super().__init__(file.connection, limits)

    def apply_in_steps(
        self,
        slot: int,
        batch: CommandBatch | None,
        *,
        configuration: bytes | None = None,
        members: MemberSet | None = None,
    ) -> Resumable[list[Result]]:
        """Apply a slot, and then report its results. Yield wherever the node may pause the work."""
        results = yield from super().apply_in_steps(slot, batch, configuration=configuration, members=members)
        self._on_apply(Slot(slot), batch, results)
        self._after_slot()
        return results

    def checkpoint(self) -> None:
        """Checkpoint SQLite's write-ahead log, and record the checkpoint in the simulated database file."""
        super().checkpoint()
        self._file.on_checkpoint()

    def is_checkpoint_due(self) -> bool:
        """Decide at random whether to checkpoint.

        A real store decides by the size of SQLite's write-ahead log, but the simulator's in-memory database has no such
        log.
        """
        return self._file.is_checkpoint_due()

    def _checkpoint_job(self) -> Callable[[], None]:
        return self._file.on_checkpoint

    def commit_to_sqlite(self, unlogged: Unlogged) -> None:
        """Commit to SQLite, and report `applied_end` and the state hash."""
        super().commit_to_sqlite(unlogged)
        self._on_state_commit(self.applied_end, self.state_hash)
        self._file.on_state_commit()  # may simulate a background checkpoint
