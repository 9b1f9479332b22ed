"""Ways to run `kv-sim` from a test, and a Paxos bug for it to find."""

import os
import subprocess
import sys
from collections.abc import Callable

import pytest
from click.testing import CliRunner

from kvstore.paxos.messages import AcceptedEntry
from kvstore.paxos.phase_one import PhaseOne
from kvstore.paxos.types import Slot
from kvstore.sim.cli.cluster import ScriptedCluster, make_trace_config
from kvstore.sim.cli.main import cli
from kvstore.sim.cli.run import RunResult, run_script
from kvstore.sim.cli.scenarios import SCENARIOS


def invoke(arguments: str, *, exit_code: int = 0) -> str:
    """Run `kv-sim` in this process, check its exit code and return its output."""
    result = CliRunner().invoke(cli, arguments, prog_name="kv-sim", catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


def invoke_subprocess(arguments: str, **environment: str) -> bytes:
    command = [sys.executable, "-m", "kvstore.sim.cli.main", *arguments.split()]
    return subprocess.check_output(command, env={**os.environ, **environment}, timeout=200)


def simulate(script: Callable[[ScriptedCluster], None], seed: int, nodes: int = 3) -> tuple[RunResult, ScriptedCluster]:
    """Run a script and check that it violates no invariant."""
    config = next((s.config for s in SCENARIOS.values() if s.script is script), make_trace_config(nodes))
    cluster = ScriptedCluster(seed, config)
    result = run_script(cluster, script)
    assert result.ok, result.last_events
    return result, cluster


def break_value_selection(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make new leaders propose no-ops instead of the values reported in promises."""

    def ignore_value(self: PhaseOne, entry: AcceptedEntry) -> None:
        self.end_slot = max(self.end_slot, Slot(entry.slot + 1))

    monkeypatch.setattr(PhaseOne, "_adopt", ignore_value)
