"""kv-cluster as people use it: up in one terminal, all else in another, kv-client in a third."""

import os
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kvstore.devcluster.state import wait_until
from kvstore.net.ports import free_base_port, is_free
from tests.e2e.clusters import WAIT_S, installed

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@dataclass(frozen=True)
class ClusterSession:
    """``up`` runs in the first one, with its output in ``screen``."""

    data_dir: Path
    base_port: int
    up: "subprocess.Popen[bytes]"
    output: Path

    @property
    def endpoints(self) -> list[str]:
        return [f"127.0.0.1:{self.base_port + offset}" for offset in (0, 10, 20)]

    def run(self, *arguments: str) -> str:
        """A kv-cluster command in another terminal; returns what it prints."""
        result = self.attempt(*arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def attempt(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        return execute("kv-cluster", *arguments, "--data-dir", str(self.data_dir))

    def client(self, *arguments: str) -> str:
        result = execute("kv-client", "--endpoints", ",".join(self.endpoints), "--timeout", "30", *arguments)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def wait_for_output(self, line: str) -> bool:
        return wait_until(lambda: line in self.output.read_text(), timeout_s=WAIT_S)

    def status_row(self, node_id: int) -> str:
        """The node's line in the table of ``status``."""
        return next(line for line in self.run("status").splitlines() if line.startswith(f"│ {node_id} "))


def execute(name: str, *arguments: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [installed(name), *arguments],
        capture_output=True,
        text=True,
        timeout=WAIT_S * 2,
        check=False,
        env=environment(),
    )


def environment() -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("KV_")}
    return {**inherited, "COLUMNS": "200"}


@pytest.fixture
def session(tmp_path: Path) -> Iterator[ClusterSession]:
    base_port = free_base_port(nodes=3)
    data_dir, output = tmp_path / "data", tmp_path / "screen"
    with output.open("wb") as output:
        up = subprocess.Popen(
            [installed("kv-cluster"), "up", "--base-port", str(base_port), "--data-dir", str(data_dir)],
            stdout=output,
            stderr=output,
            env=environment(),
        )
    try:
        session = ClusterSession(data_dir, base_port, up, output)
        assert session.wait_for_output("Ctrl-C stops them."), output.read_text()
        yield session
    finally:
        if up.poll() is None:
            up.send_signal(signal.SIGINT)
        up.wait(timeout=WAIT_S)


def test_a_day_in_the_life_of_a_local_cluster(session: ClusterSession) -> None:
    output = session.output.read_text()
    assert "3 nodes are up" in output
    assert all(endpoint in output for endpoint in session.endpoints)
    assert f"export KV_ENDPOINTS={','.join(session.endpoints)}" in output
    assert session.client("put", "key", "value") == "OK\n"

    assert session.run("kill", "2") == "node 2 is dead\n"
    assert session.wait_for_output("node 2 is dead: killed by SIGKILL"), "the first terminal tells, and restarts nobody"
    assert " dead " in session.status_row(2)
    assert session.client("put", "key", "without node 2") == "OK\n"
    second_kill = session.attempt("kill", "2")
    assert (second_kill.returncode, second_kill.stderr) == (
        1,
        "Error: node 2 is dead already: kv-cluster restart 2 starts it\n",
    )

    assert session.run("restart", "2") == f"node 2 is ready on {session.endpoints[1]}\n"
    assert session.wait_for_output("node 2 was restarted")
    assert session.run("pause", "3") == "node 3 is paused\n"
    assert " paused " in session.status_row(3)
    assert session.client("get", "key") == "without node 2\n"
    assert session.run("resume", "3") == "node 3 goes on\n"
    assert wait_until(lambda: " serving " in session.status_row(3), timeout_s=WAIT_S)
    unknown_node = session.attempt("pause", "9")
    assert (unknown_node.returncode, unknown_node.stderr) == (1, "Error: there is no node 9: this cluster has nodes 1, 2, 3\n")

    assert session.run("down") == "the cluster is down\n"
    assert session.up.wait(timeout=WAIT_S) == 0
    assert all(map(is_free, session.endpoints))
    status = session.attempt("status")
    assert status.returncode == 1
    assert status.stderr.startswith("Error: no cluster runs in ")


def test_ctrl_c_stops_all_nodes_and_the_next_up_goes_on_with_their_data(session: ClusterSession, tmp_path: Path) -> None:
    session.client("put", "key", "value")
    session.up.send_signal(signal.SIGINT)
    assert session.up.wait(timeout=WAIT_S) == 0
    assert all(map(is_free, session.endpoints))

    output = tmp_path / "second screen"
    with output.open("wb") as output:
        up = subprocess.Popen(
            [
                *(installed("kv-cluster"), "up", "--base-port", str(session.base_port)),
                *("--data-dir", str(session.data_dir)),
            ],
            stdout=output,
            stderr=output,
            env=environment(),
        )
    try:
        assert wait_until(lambda: "Ctrl-C stops them." in output.read_text(), timeout_s=WAIT_S)
        assert session.client("get", "key") == "value\n"
    finally:
        up.send_signal(signal.SIGTERM)
        assert up.wait(timeout=WAIT_S) == 0
