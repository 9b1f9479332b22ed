"""The output and diagrams in the Paxos tutorial are what `kv-sim` really produces.

After an intended change, rerun the failing command, paste its output into the page and review the text around it.
"""

import re
from pathlib import Path

import pytest

from kvstore.sim.cli.scenarios import SCENARIOS
from tests.sim.cli.helpers import kv_sim

PAGE = (Path(__file__).resolve().parents[3] / "docs/learn-paxos.md").read_text(encoding="utf-8")
# Both pair the arguments of a `kv-sim` command with what the page shows below it: a Mermaid diagram or printed output.
DIAGRAMS = dict(re.findall(r"\$ kv-sim (.*\.mmd)\n```\n\n<!--.*-->\n```mermaid\n([^`]+)", PAGE))
TRANSCRIPTS = re.findall(r"\$ kv-sim (.*)\n([^`$]+)", PAGE)


def test_page_covers_every_scenario() -> None:
    assert set(re.findall(r"--scenario (\S+)", " ".join([*DIAGRAMS, *dict(TRANSCRIPTS)]))) == set(SCENARIOS)
    assert sorted(re.findall(r"<!-- step-through: (\S+) -->", PAGE)) == sorted(SCENARIOS)
    assert PAGE.count("```mermaid") == len(DIAGRAMS)


@pytest.mark.parametrize("arguments", DIAGRAMS)
def test_diagram_is_current(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: str) -> None:
    monkeypatch.chdir(tmp_path)
    kv_sim(arguments)
    diagram_file = Path(arguments.rpartition(" ")[2])
    assert diagram_file.read_text(encoding="utf-8") == DIAGRAMS[arguments]


@pytest.mark.parametrize(("arguments", "transcript"), TRANSCRIPTS, ids=[arguments for arguments, _ in TRANSCRIPTS])
def test_transcript_is_current(arguments: str, transcript: str) -> None:
    """A line of three dots in the page marks omitted output."""
    output = re.sub(r" +\n", "\n", kv_sim(arguments))
    for excerpt in transcript.split("...\n"):
        assert excerpt in output
        output = output[output.index(excerpt) + len(excerpt) :]
