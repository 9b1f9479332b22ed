"""A bug that is patched into production code makes a random simulation report a violation of the expected invariant."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import CommandBatch
from kvsim import InvariantViolation, Simulation

from kvstore.paxos.proposer import Proposer
from kvstore.state import apply as commands
from kvstore.state.slots.state_hash import StateHash
from kvstore.state.store import Store


def _nondeterministic_hash(patch: pytest.MonkeyPatch) -> None:
    """After each slot, mix a memory address into the hash with which replicas compare their states."""
    original = StateHash.end_slot

    def end_slot(self: StateHash, *args: Any) -> Any:
        self.add_event("noise", id(self))
        return original(self, *args)

    patch.setattr(StateHash, "end_slot", end_slot)


def _commit_without_applied_end(patch: pytest.MonkeyPatch) -> None:
    """Commit the responses cached for client retries, but not `applied_end`.

    Committing keys instead would not test the checker, because the store detects that by itself.
    """
    original = Store.apply_in_steps

    def apply(self: Store, slot: int, batch: CommandBatch | None, **options: Any) -> Any:
        results = yield from original(self, slot, batch, **options)
        self._sessions.flush()  # writes the cached responses to SQLite
        self._connection.execute("COMMIT")
        self._connection.execute("BEGIN IMMEDIATE")
        return results

    patch.setattr(Store, "apply_in_steps", apply)


def _drop_prev_kv(patch: pytest.MonkeyPatch) -> None:
    original = commands.execute_put

    def execute_put(keyspace: Any, request: Any, response: Any, budget: Any) -> int:
        cost = original(keyspace, request, response, budget)
        response.ClearField("prev_kv")
        return cost

    patch.setattr(commands, "execute_put", execute_put)


def _never_campaign(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Proposer, "campaign", lambda _self, _now: None)


def _raise_in_apply(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Store, "apply_in_steps", Mock(side_effect=ValueError("injected failure")))


@pytest.mark.long
@pytest.mark.parametrize(
    ("inject_bug", "invariant"),
    [
        (_nondeterministic_hash, "Determinism"),
        (_commit_without_applied_end, "Atomic apply"),
        (_drop_prev_kv, "Linearizability"),
        (_never_campaign, "Liveness"),
        (_raise_in_apply, "Assertions"),
    ],
)
def test_injected_bug_violates_expected_invariant(
    inject_bug: Callable[[pytest.MonkeyPatch], None], invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    inject_bug(monkeypatch)
    with pytest.raises(InvariantViolation) as caught:
        all(Simulation(seed).run() for seed in range(1, 60))
    assert caught.value.invariant == invariant
