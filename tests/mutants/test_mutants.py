"""Every mutant (deliberate bug) is caught by a simulation seed or by the test that it names.

A mutant consists of `Edit(function, old, new)` patches to source text. It is *stale* if it no longer fits the code.
"""

import pytest
from click.testing import CliRunner
from kvsim import InvariantViolation, World
from kvsim.cli.main import cli as kv_sim

from tests.mutants.catalogue import MUTANTS, load_seeds
from tests.mutants.mutant import Edit, Mutant
from tests.mutants.seed_search import SEEDS_MAX, find_seed


def _id(mutant: Mutant) -> str:
    return mutant.description.replace(" ", "-")


def test_every_mutant_applies() -> None:
    for mutant in MUTANTS:
        mutant.validate()


@pytest.mark.release("mutants")
@pytest.mark.parametrize("mutant", [mutant for mutant in MUTANTS if not mutant.test], ids=_id)
def test_a_seed_catches_the_mutant(mutant: Mutant) -> None:
    """The seed that `python -m tests.mutants` saved is tried first. If it misses the bug, other seeds are searched."""
    assert find_seed(mutant, load_seeds().get(mutant.description), range(1, SEEDS_MAX + 1)), (
        f"survives: {mutant.description}"
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("description", "command"),
    [
        ("ignores the values reported in promises", "check --seeds 1 --jobs 1"),
        ("adopts the value of the lowest ballot", "run --scenario adoption --quiet"),
    ],
)
def test_tutorial_exercise_is_caught(description: str, command: str) -> None:
    """The Learn Paxos tutorial invites readers to introduce these bugs and run these commands."""
    (mutant,) = (mutant for mutant in MUTANTS if mutant.description == description)
    with mutant.activate():
        result = CliRunner().invoke(kv_sim, command.split())
    assert result.exit_code == 1, result.output
    assert "violates Value selection" in result.stdout


def test_mutants_are_unique() -> None:
    assert len({mutant.description for mutant in MUTANTS}) == len(MUTANTS)
    assert len({mutant.edits for mutant in MUTANTS}) == len(MUTANTS)


def test_validation_finds_missing_tests_and_unknown_names() -> None:
    with pytest.raises(ValueError, match="no test"):
        Mutant("stale", test="tests/conftest.py::test_missing").validate()
    with pytest.raises(ValueError, match="undefined_name"):
        Mutant("stale", Edit(_id, "description", "undefined_name")).validate()
    with pytest.raises(ValueError, match="ballot"):  # defined in kvstore, but not in the scope of `_id`
        Mutant("stale", Edit(_id, "mutant.description", "ballot")).validate()


def test_error_from_a_missing_attribute_does_not_count_as_a_detection() -> None:
    stale = Mutant("stale", Edit(World.start, "machine.start()", "machine.ballot"))
    # The simulator wraps the error in a violation, which `find_seed` must raise instead of returning the seed.
    with pytest.raises(InvariantViolation, match="AttributeError"):
        find_seed(stale, saved_seed=None, seeds=[1])


def test_stale_edit_is_reported() -> None:
    stale = Mutant("stale", Edit(MUTANTS[0].edits[0].function, "missing text", ""))
    with pytest.raises(ValueError, match="'missing text' 0 times"), stale.activate():
        pass


def test_edits_are_applied_and_reverted() -> None:
    def add(one: int, other: int) -> int:
        return one + other

    mutant = Mutant("twice", Edit(add, "one +", "2 * one +"), Edit(add, "+ other", "+ 3 * other"))
    with mutant.activate():
        assert add(1, 1) == 5
    assert add(1, 1) == 2
