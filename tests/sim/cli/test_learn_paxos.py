"""The output in the Paxos tutorial is what `kv-sim` really produces.

After an intended change, rerun the failing command, paste its output into the page and review the text around it.
"""

import re
from contextlib import AbstractContextManager
from pathlib import Path

import pytest
from kvsim.cli.scenarios import SCENARIOS

from kvstore.paxos.phase_one import PhaseOne
from tests.mutants.mutant import Edit, Mutant
from tests.sim.cli.helpers import kv_sim

PAGE = (Path(__file__).resolve().parents[3] / "docs/learn-paxos.md").read_text(encoding="utf-8")
# The arguments of each `kv-sim` command, and the output that the page shows below it.
TRANSCRIPTS = re.findall(r"\$ kv-sim (.*)\n([^`$]+)", PAGE)
# The line that each exercise replaces, its replacement, and the output that the page shows.
EXERCISES = re.findall(r"```diff\n- +(.*)\n\+ +(.*)\n(?s:.*?)```text\n([^`]+)", PAGE)


def test_page_covers_every_scenario() -> None:
    assert set(re.findall(r"--scenario (\S+)", " ".join(dict(TRANSCRIPTS)))) == set(SCENARIOS)
    assert sorted(re.findall(r"<!-- playground: (\S+) -->", PAGE)) == sorted(SCENARIOS)


@pytest.mark.parametrize(("arguments", "transcript"), TRANSCRIPTS, ids=[arguments for arguments, _ in TRANSCRIPTS])
def test_transcript_is_current(arguments: str, transcript: str) -> None:
    check_transcript(kv_sim(arguments), transcript)


def do_exercise(number: int) -> AbstractContextManager[None]:
    old, new, _ = EXERCISES[number]
    return Mutant("exercise", Edit(PhaseOne._adopt, old, new)).activate()


@pytest.mark.parametrize("number", range(2))
def test_exercise_ends_in_two_chosen_values(number: int) -> None:
    *_, transcript = EXERCISES[number]
    with do_exercise(number):
        check_transcript(kv_sim("--scenario single-value", exit_code=1), transcript)


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [*(f"--scenario {name}" for name in ("duel", "leader-crash", "adoption", "gap")), "check --seeds 10 --jobs 1"],
)
def test_every_run_that_finds_the_bug_names_two_different_values(arguments: str) -> None:
    with do_exercise(0):
        output = kv_sim(arguments, exit_code=1)
    [(slot, proposed, reported)] = re.findall(r"(slot \d+): .* proposes (.*) at .* reported (.*) at ", output)
    assert proposed != reported
    assert f"accepts {slot} at" in output
    assert "MessageDelivered" not in output, "raw events are shown"


def check_transcript(output: str, transcript: str) -> None:
    """A line of three dots in the page marks omitted output."""
    output = re.sub(r" +\n", "\n", output)
    for excerpt in transcript.split("...\n"):
        assert excerpt in output
        output = output[output.index(excerpt) + len(excerpt) :]
