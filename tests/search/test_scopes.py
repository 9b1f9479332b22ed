"""The core passes every scope that finishes, and the search finds the bugs that are planted in it."""

import pytest
from click.testing import CliRunner

from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import Mutant
from tests.search.__main__ import main
from tests.search.explorer import Explorer
from tests.search.mutants import LIVENESS_MUTANTS, OUT_OF_REACH, search_with
from tests.search.scopes import COMPLETE_SCOPES, SCOPES


def mutant(description: str) -> Mutant:
    (found,) = (mutant for mutant in MUTANTS if mutant.description == description)
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(s.name, marks=() if s.name == "two-values" else pytest.mark.release("exhaustive"))
        for s in COMPLETE_SCOPES
    ],
)
def test_invariants_hold_in_every_state(name: str) -> None:
    result = Explorer(SCOPES[name]).run()
    assert result.counterexample is None, f"\n{result.counterexample}"
    assert result.is_complete


@pytest.mark.release("exhaustive")
@pytest.mark.parametrize(
    ("description", "scope", "invariant"),
    [
        ("accepts below the promised ballot", "two-values", "Agreement"),
        ("does not raise the promised ballot on accept", "one-value", "Assertions"),
        ("ignores the values reported in promises", "two-values", "Agreement"),
        ("sends Accepted before the vote is durable", "two-values", "Agreement"),
        ("adopts the value of the lowest ballot", "three-ballots", "Agreement"),
        ("skips a slot between promise pages", "pages", "Agreement"),
        ("reuses the recovered ballot after a restart", "restart", "Agreement"),
        ("discards the recovered promise", "crash", "Agreement"),
        ("counts a shared vote with its own from another ballot", "shared-votes", "Agreement"),
        ("leaves shared votes out of the read index", "shared-vote-read", "Linearizable reads"),
        ("confirms a read with an earlier heartbeat round", "deposed-reader", "Linearizable reads"),
        ("lets a follower with a higher promise vouch for a read", "deposed-reader", "Linearizable reads"),
        ("serves reads before the slots recovered in phase 1 are decided", "new-reader", "Linearizable reads"),
    ],
)
def test_planted_bug_is_found(description: str, scope: str, invariant: str) -> None:
    counterexample = search_with(mutant(description), [SCOPES[scope]])
    assert counterexample is not None
    assert counterexample.violation.invariant == invariant, f"\n{counterexample}"


@pytest.mark.slow
def test_command_prints_a_shortest_counterexample() -> None:
    with mutant("counts the leader's own vote before it is durable").activate():
        result = CliRunner().invoke(main, ["run", "pipeline"])
    assert result.exit_code == 1
    lines = result.output.splitlines()
    assert "violates Agreement" in lines[0]
    # Five steps elect the leader. It proposes, the follower receives and syncs, and the leader receives the vote.
    assert lines[-2].startswith("  9. node 1 receives from 3: Accepted(ballot=1.1")
    assert lines[-1].strip() == "decides 'x' in slot 0"


def test_listed_mutants_exist() -> None:
    assert (LIVENESS_MUTANTS | OUT_OF_REACH).issubset(mutant.description for mutant in MUTANTS)
