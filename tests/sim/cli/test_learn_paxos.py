"""The output in the Paxos tutorial is what `kv-sim` really produces.

After an intended change, rerun the failing command, paste its output into the page and review the text around it.
"""

import re
from pathlib import Path

import pytest

from kvstore.sim.cli.scenarios import SCENARIOS
from tests.sim.cli.helpers import kv_sim

PAGE = (Path(__file__).resolve().parents[3] / "docs/learn-paxos.md").read_text(encoding="utf-8")
# The arguments of each `kv-sim` command, and the output that the page shows below it.
TRANSCRIPTS = re.findall(r"\$ kv-sim (.*)\n([^`$]+)", PAGE)


def test_page_covers_every_scenario() -> None:
    assert set(re.findall(r"--scenario (\S+)", " ".join(dict(TRANSCRIPTS)))) == set(SCENARIOS)
    assert sorted(re.findall(r"<!-- playground: (\S+) -->", PAGE)) == sorted(SCENARIOS)


@pytest.mark.parametrize(("arguments", "transcript"), TRANSCRIPTS, ids=[arguments for arguments, _ in TRANSCRIPTS])
def test_transcript_is_current(arguments: str, transcript: str) -> None:
    """A line of three dots in the page marks omitted output."""
    output = re.sub(r" +\n", "\n", kv_sim(arguments))
    for excerpt in transcript.split("...\n"):
        assert excerpt in output
        output = output[output.index(excerpt) + len(excerpt) :]
