"""Ways to run `kv-sim` from a test, and a Paxos bug for it to find."""

import os
import subprocess
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner
from kvsim import FaultKind, World
from kvsim.cli.cluster import ScriptedCluster, config_for_readable_traces
from kvsim.cli.main import cli
from kvsim.cli.run import RunResult, run_script
from kvsim.cli.scenarios import SCENARIOS, WriteRounds
from kvsim.diagrams.recording import Recording

from kvstore.paxos.messages import AcceptedEntry
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import Slot


def kv_sim(arguments: str, *, exit_code: int = 0) -> str:
    """Run `kv-sim` in this process, check its exit code and return its output."""
    result = CliRunner().invoke(cli, arguments, prog_name="kv-sim", catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


def kv_sim_subprocess(arguments: str, **environment: str) -> bytes:
    command = [sys.executable, "-m", "kvsim.cli.main", *arguments.split()]
    return subprocess.check_output(command, env={**os.environ, **environment}, timeout=200)


class Run(NamedTuple):
    result: RunResult
    world: World
    recording: Recording


def run_scenario(name: str, seed: int | None = None) -> Run:
    """Run a scenario of the tutorial, by default with its own seed, and check that it violates no invariant."""
    scenario = SCENARIOS[name]
    return _run(scenario.script, ScriptedCluster(seed or scenario.seed, scenario.config))


def run_write_rounds(*, seed: int, nodes: int = 3, **options: Any) -> Run:
    """Run rounds of one write per proposer, and check that they violate no invariant. `options` go to `WriteRounds`."""
    return _run(WriteRounds(**options), ScriptedCluster(seed, config_for_readable_traces(nodes)))


def record(name: str, seed: int | None = None) -> Recording:
    """Return the recording of a scenario or, for "all-faults", of a busy run with random faults."""
    if name == "all-faults":
        return run_write_rounds(rounds=4, proposers=3, faults=tuple(FaultKind), seed=7, nodes=5).recording
    return run_scenario(name, seed).recording


def _run(script: Callable[[ScriptedCluster], None], cluster: ScriptedCluster) -> Run:
    result = run_script(cluster, script)
    assert result.ok, result.last_events
    return Run(result, cluster.world, cluster.recording)


def break_value_selection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new leaders propose no-ops instead of the values reported in promises."""

    def ignore_value(self: PhaseOne, entry: AcceptedEntry) -> None:
        # Extend the range of slots that the new leader must fill, but do not remember the slot's value.
        self.recovered_end = max(self.recovered_end, Slot(entry.slot + 1))

    # `_adopt` is called for each vote in a promise, and normally keeps the one with the slot's highest ballot.
    monkeypatch.setattr(PhaseOne, "_adopt", ignore_value)
