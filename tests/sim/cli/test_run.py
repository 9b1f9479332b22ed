"""`kv-sim run` and the top-level command: determinism, output formats and exit codes."""

import json
from pathlib import Path

import pytest
from kvsim.cli.main import cli

from tests.sim.cli.helpers import break_value_selection, kv_sim, kv_sim_subprocess


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    ["--rounds 3 --nodes 5", "--proposers 2 --rounds 2 --faults all --seed 9", "--scenario adoption -o json"],
)
def test_output_is_independent_of_hash_seed(tmp_path: Path, options: str) -> None:
    first, second = tmp_path / "first.svg", tmp_path / "second.svg"
    output = kv_sim_subprocess(f"{options} --diagram {first}", PYTHONHASHSEED="0")
    assert kv_sim_subprocess(f"{options} --diagram {second}", PYTHONHASHSEED="4711") == output
    assert first.read_bytes() == second.read_bytes()


def test_run_is_default_subcommand() -> None:
    assert kv_sim("--rounds 2") == kv_sim("run --rounds 2")


def test_quiet_omits_trace() -> None:
    summary = kv_sim("--rounds 2 --quiet")
    assert summary in kv_sim("--rounds 2")
    assert "all invariants held" in summary
    assert "→" not in summary, "arrows appear only in the trace"


def test_summary_counts_random_faults_only() -> None:
    assert "random faults" not in kv_sim("--scenario single-value --quiet"), "its partition is scripted"
    assert "random faults" in kv_sim("--rounds 1 --faults loss --quiet")


def test_json_output() -> None:
    result = json.loads(kv_sim("--rounds 2 -o json"))
    assert result["ok"] is True
    # Before its first write, a node uses one slot to open a session, which lets replicas recognize its retried writes.
    assert [row["value"] for row in result["log"]] == ["open session", "put round1=alice", "put round2=alice"]
    assert result["messages"]["Accept"] == 3 * 2, "three slots, two followers"
    assert "\n".join(result["trace"]) in kv_sim("--rounds 2")
    assert "trace" not in json.loads(kv_sim("--rounds 2 -o json -q"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--nodes 0", "--nodes"),
        ("--proposers 4", "4 proposers"),
        ("--faults crash,bogus", "bogus"),
        ("--diagram diagram.png", "diagram.png"),
        ("--scenario bogus", "bogus"),
        ("--scenario gap --nodes 5", "--nodes"),
        ("check --nodes 3,x", "3,x"),
        ("check --seeds 0", "--seeds"),
        ("connectivity --graph 5:1-9", "1-9"),
        ("connectivity --graph 0:", "cluster size 0"),
        ("check --nodes ''", "at least one"),
        ("--diagram missing/diagram.svg", "does not exist"),
        ("bogus", "bogus"),
    ],
)
def test_usage_error(arguments: str, message: str) -> None:
    assert message in kv_sim(arguments, exit_code=2)


@pytest.mark.parametrize("subcommand", ["", *cli.commands])
def test_help_has_examples(subcommand: str) -> None:
    assert "kv-sim" in kv_sim(f"{subcommand} --help").partition("Examples:")[2]


def test_violation_is_reported_with_replay_command(monkeypatch: pytest.MonkeyPatch) -> None:
    break_value_selection(monkeypatch)  # new leaders propose no-ops instead of the values reported in promises
    output = kv_sim("--scenario leader-crash", exit_code=1)
    assert "violates Value selection" in output
    assert kv_sim(output.rpartition("To reproduce: kv-sim ")[2], exit_code=1) == output
    assert json.loads(kv_sim("--scenario leader-crash -o json", exit_code=1))["invariant"] == "Value selection"
