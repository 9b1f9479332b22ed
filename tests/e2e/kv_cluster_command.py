"""Runs `kv-cluster up` in the background, and other commands against its cluster."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from kvstore.system.processes import wait_until
from tests.e2e.clusters import environment_without_kv_settings, script_path
from tests.waiting import WAIT_S


@dataclass(frozen=True)
class RunningCluster:
    """A running `kv-cluster up` process, which prints to the file `output`."""

    data_dir: Path
    base_port: int
    up_process: "subprocess.Popen[bytes]"
    output: Path

    @property
    def endpoints(self) -> list[str]:
        """The client addresses of nodes 1 to 3. The ports of consecutive nodes are 10 apart."""
        return [f"127.0.0.1:{self.base_port + offset}" for offset in (0, 10, 20)]

    def run(self, *arguments: str) -> str:
        """Run a `kv-cluster` command that must succeed, and return its output."""
        result = self.run_unchecked(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def run_unchecked(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        return execute("kv-cluster", *arguments, "--data-dir", str(self.data_dir))

    def kv_client(self, *arguments: str) -> str:
        result = execute("kv-client", "--endpoints", ",".join(self.endpoints), "--timeout", "30", *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def wait_for_output(self, line: str) -> None:
        assert wait_until(lambda: line in self.output.read_text(), timeout_s=WAIT_S), self.output.read_text()

    def status_row(self, node_id: int) -> str:
        return next(line for line in self.run("status").splitlines() if line.startswith(f"│ {node_id} "))


def execute(name: str, *arguments: str) -> "subprocess.CompletedProcess[str]":
    command, environment = [script_path(name), *arguments], environment_without_kv_settings() | {"COLUMNS": "200"}
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S * 2, check=False, env=environment)


@contextmanager
def cluster_up(directory: Path, base_port: int, *flags: str) -> Iterator[RunningCluster]:
    data_dir, output = directory / "data", directory / "output"
    command = [script_path("kv-cluster"), "up", "--base-port", str(base_port), "--data-dir", str(data_dir), *flags]
    with output.open("wb") as file:
        up = subprocess.Popen(
            command, stdout=file, stderr=file, env=environment_without_kv_settings() | {"COLUMNS": "200"}
        )
    try:
        cluster = RunningCluster(data_dir, base_port, up, output)
        cluster.wait_for_output("Ctrl-C stops them.")
        yield cluster
    finally:
        up.terminate()
        up.wait(timeout=WAIT_S)
