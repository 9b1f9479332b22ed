"""`kvstore-etcd` with its own `--listen-peer-urls` and no `--initial-cluster`, after a restore."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.nodes import ETCD_COMPATIBLE_COMMAND, unstarted_nodes
from tests.waiting import WAIT_S

pytestmark = pytest.mark.e2e


def admin(*arguments: object) -> None:
    command = [sys.executable, "-m", "kvstore.cli.admin", *map(str, arguments)]
    subprocess.run(command, check=True, timeout=WAIT_S)


@pytest.mark.parametrize("copy", ["backup", "import-etcd"])
@pytest.mark.parametrize("members", [1, 2])
def test_only_a_single_member_starts_alone(tmp_path: Path, copy: str, members: int) -> None:
    with unstarted_nodes(tmp_path, count=2) as nodes:
        first = nodes[1]
        if members == 1:
            first.start_with_etcd_flags(ETCD_COMPATIBLE_COMMAND).wait_voting()
        else:
            first.start("--id=1", f"--peers=1={first.peer_address}").wait_voting()
            nodes[2].join(node_id=2, via=first).wait_voting()
        admin(copy, first.client_address, tmp_path / "backup.db")
        nodes[2].kill()
        first.wipe()
        admin("restore", tmp_path / "backup.db", "--data-dir", first.directory)

        first.start_with_etcd_flags(ETCD_COMPATIBLE_COMMAND)
        if members == 1:
            first.wait_voting()
        else:
            first.wait_exit(status=2)
            assert "--initial-cluster" in first.output
