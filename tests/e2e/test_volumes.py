"""Real programs on a real volume that is not mounted. Each runs in a mount namespace of its own, which needs root."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.nodes import Node, unstarted_nodes
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("unshare"), pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

PROGRAMS = Path(sys.executable).parent


def with_volume(point: Path, *command: object) -> list[str]:
    """Return a command line that runs `command` with the directory `POINT.volume` mounted at `point`."""
    script = 'mount --bind "$0.volume" "$0" && exec "$@"'
    return ["unshare", "--mount", "sh", "-c", script, str(point), *map(str, command)]


def run(command: list) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with unstarted_nodes(tmp_path, count=1) as nodes:
        yield nodes[1]


@pytest.fixture
def point(tmp_path: Path) -> Path:
    for name in ("mnt", "mnt.volume"):
        (tmp_path / name).mkdir()
    return tmp_path / "mnt"


def assert_refused(command: list, point: Path) -> None:
    result = run(command)
    assert result.returncode != 0
    assert f"no volume is mounted at {point}" in result.stderr
    assert not list(point.iterdir())


def test_node_does_not_start_without_its_volume(node: Node, point: Path) -> None:
    command = [PROGRAMS / "kv-server", "--id=1", f"--peers=1={node.peer_address}", f"--data-dir={point}"]
    node.run(with_volume(point, *command)).wait_voting()
    node.stop()
    assert_refused(command, point)
    assert_refused([*command, "--auto-join"], point)
    assert_refused([PROGRAMS / "kv-admin", "restore", f"{point}.volume/state.db", f"--data-dir={point}"], point)

    (point / "init").touch()
    node.run([*map(str, command), "--require-init"])
    block_until(lambda: f"no volume is mounted at {point}" in node.output)
    node.stop()
    assert os.listdir(point) == ["init"]


def test_embedded_store_does_not_open_without_its_volume(point: Path) -> None:
    command = [sys.executable, "-c", "import kvstore, sys; kvstore.open(sys.argv[1]).close()", point / "store"]
    assert run(with_volume(point, *command)).returncode == 0
    assert_refused(command, point)


@pytest.mark.parametrize(
    "arguments",
    ["backup {} --keep=2", "backup {}/backup.db", "backup file://{}/backup.db", "archive {}/archive --once"],
)
def test_backup_is_not_saved_without_its_volume(node: Node, point: Path, arguments: str) -> None:
    node.start("--id=1", f"--peers=1={node.peer_address}").wait_voting()
    name, *rest = (word.format(point) for word in arguments.split())
    command = [PROGRAMS / "kv-admin", name, node.client_address, *rest]
    assert run(with_volume(point, *command)).returncode == 0
    assert_refused(command, point)
