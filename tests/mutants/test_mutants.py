"""Every deliberate mistake is caught by a simulation seed or by the test that it names."""

import subprocess
import sys

import pytest
from click.testing import CliRunner

from kvstore.sim.cli.main import cli as kv_sim
from tests.mutants.catalogue import MUTANTS, load_seeds
from tests.mutants.hunt import SEEDS_MAX, find_seed
from tests.mutants.mutant import ROOT, Edit, Mutant


def _id(mutant: Mutant) -> str:
    return mutant.description.replace(" ", "-")


def test_every_mutant_applies() -> None:
    for mutant in MUTANTS:
        mutant.validate()


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [mutant for mutant in MUTANTS if not mutant.test], ids=_id)
def test_a_seed_catches_the_mutant(mutant: Mutant) -> None:
    """A stale seed only makes this slower; `python -m tests.mutants` refreshes it."""
    assert find_seed(mutant, load_seeds().get(mutant.description), range(1, SEEDS_MAX + 1)), (
        f"survives: {mutant.description}"
    )


@pytest.mark.slow
def test_named_tests_catch_their_mutants() -> None:
    subprocess.run([sys.executable, "-m", "tests.mutants", "--only", "scripted"], cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("description", "command"),
    [
        ("forgets to adopt what a promise reports", "check --seeds 1 --jobs 1"),
        ("adopts the value of the lowest ballot", "run --scenario adoption"),
    ],
)
def test_what_learners_are_told_to_break_is_caught_by_the_command_that_they_are_given(
    description: str, command: str
) -> None:
    """At the end of docs/learn-paxos.md."""
    (mutant,) = (mutant for mutant in MUTANTS if mutant.description == description)
    with mutant.activate():
        result = CliRunner().invoke(kv_sim, command.split())
    assert result.exit_code == 1, result.output
    assert "Value selection" in result.output


def test_there_are_enough_of_them_and_none_twice() -> None:
    assert len(MUTANTS) >= 40
    assert len({mutant.description for mutant in MUTANTS}) == len(MUTANTS)
    assert len({mutant.edits for mutant in MUTANTS}) == len(MUTANTS)


def test_validation_finds_missing_tests_and_unknown_names() -> None:
    with pytest.raises(ValueError, match="no test"):
        Mutant("stale", test="tests/conftest.py::test_missing").validate()
    with pytest.raises(ValueError, match="renamed_since"):
        Mutant("stale", Edit(_id, "description", "renamed_since")).validate()


def test_a_mutant_is_planted_only_within() -> None:
    mutant = MUTANTS[0]
    original = [edit.target.__code__ for edit in mutant.edits]
    with mutant.activate():
        assert not any(edit.target.__code__ in original for edit in mutant.edits)
    assert [edit.target.__code__ for edit in mutant.edits] == original


def test_a_mutant_whose_code_has_moved_says_so() -> None:
    stale = Mutant("stale", Edit(MUTANTS[0].edits[0].function, "words that are nowhere", ""))
    with pytest.raises(ValueError, match="0 times 'words that are nowhere'"), stale.activate():
        pass


def test_a_function_may_be_edited_twice() -> None:
    """Both edits are made, and both taken back."""

    def weighed(one: int, other: int) -> int:
        return one + other

    twice = Mutant("twice", Edit(weighed, "one +", "2 * one +"), Edit(weighed, "+ other", "+ 3 * other"))
    with twice.activate():
        assert weighed(1, 1) == 5
    assert weighed(1, 1) == 2
