"""The core passes every scope that finishes, and the search finds the bugs that are planted in it."""

import pytest
from click.testing import CliRunner

from kvstore.paxos.acceptor import Acceptor
from playground.driver import Truncate
from tests.mutants.catalogue import MUTANTS
from tests.mutants.mutant import Edit, Mutant
from tests.search.__main__ import main
from tests.search.explorer import Explorer
from tests.search.mutants import LIVENESS_MUTANTS, OUT_OF_REACH, search_with
from tests.search.scopes import COMPLETE_SCOPES, REPLACEMENT_SCOPES, SCOPES, C


def mutant(description: str) -> Mutant:
    (found,) = (mutant for mutant in MUTANTS if mutant.description == description)
    return found


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(s.name, marks=() if s.name == "two-values" else pytest.mark.release("exhaustive"))
        for s in COMPLETE_SCOPES
        if s not in REPLACEMENT_SCOPES  # test_replacement.py searches these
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
        ("accepts below the promised ballot", "two-values", "Value selection"),
        ("does not raise the promised ballot on accept", "one-value", "Assertions"),
        ("ignores the values reported in promises", "two-values", "Value selection"),
        ("sends Accepted before the vote is durable", "two-values", "Agreement"),
        ("adopts the value of the lowest ballot", "three-ballots", "Value selection"),
        ("skips a slot between promise pages", "pages", "Value selection"),
        ("reuses the recovered ballot after a restart", "restart", "Agreement"),
        ("discards the recovered promise", "crash", "Value selection"),
        ("counts a shared vote with its own from another ballot", "shared-votes", "Agreement"),
        ("leaves shared votes out of the read index", "shared-vote-read", "Linearizable reads"),
        ("confirms a read with an earlier heartbeat round", "deposed-reader", "Linearizable reads"),
        ("lets a follower with a higher promise vouch for a read", "deposed-reader", "Linearizable reads"),
        ("serves reads before the slots recovered in phase 1 are decided", "new-reader", "Linearizable reads"),
        ("proposes in slots that a late promise reports as decided", "late-promise", "Value selection"),
        ("proposes before the new configuration's voters have promised", "rival-changes", "Value selection"),
        ("activates a configuration without the reconfiguration delay", "rival-changes", "Agreement"),
        ("counts votes in the newest configuration instead of the slot's", "rival-changes", "Agreement"),
        ("counts the votes of non-voting members", "new-voter", "Agreement"),
    ],
)
def test_planted_bug_is_found(description: str, scope: str, invariant: str) -> None:
    counterexample = search_with(mutant(description), [SCOPES[scope]])
    assert counterexample is not None
    assert counterexample.violation.invariant == invariant, f"\n{counterexample}"


@pytest.mark.release("exhaustive")
def test_bug_that_needs_a_truncated_log_is_found() -> None:
    """Reporting the votes of decided slots, as in the paper, is correct for as long as the acceptor has them."""
    bug = Mutant(
        "relies on the votes of decided slots",
        Edit(Acceptor.on_prepare, "max(message.page_start, decided_end)", "message.page_start"),
        *mutant("treats slots decided elsewhere as empty").edits,
    )
    counterexample = search_with(bug, [SCOPES["truncation"]])
    assert counterexample is not None
    assert Truncate(C) in counterexample.steps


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
