"""Nodes start and restore on volumes as Kubernetes and Docker provide them, and keep their own files private."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.e2e.clusters import KV_SERVER, kv_admin, script_path
from tests.e2e.nodes import unstarted_nodes
from tests.kernel import require_secure_bits

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

FS_GROUP = 2000
# The dac_read_search capability only lets the user read this checkout and pytest's directories, wherever they are.
AS_POD_USER = (
    "setpriv",
    "--reuid=1000",
    "--regid=1000",
    f"--groups={FS_GROUP}",
    "--inh-caps=+dac_read_search",
    "--ambient-caps=+dac_read_search",
    "--securebits=+no_setuid_fixup",
)


def make_volume(path: Path, mode: int) -> None:
    (path / "lost+found").mkdir(mode=0o700, parents=True)
    os.chown(path, 0, FS_GROUP)
    path.chmod(mode)


def files_open_to_others(volume: Path) -> list[str]:
    return [path.name for path in volume.iterdir() if path.is_file() and path.stat().st_mode & 0o077]


@pytest.mark.needs("setpriv")
@pytest.mark.parametrize(("mode", "user"), [(0o755, ()), (0o2775, AS_POD_USER)], ids=["root", "fsGroup"])
def test_start_and_restore_on_a_volume(tmp_path: Path, mode: int, user: tuple[str, ...]) -> None:
    if user:
        require_secure_bits()
    with unstarted_nodes(tmp_path, count=2) as nodes:
        one, two = nodes.values()
        for node in (one, two):
            make_volume(node.directory, mode)
            node.command = (
                *user,
                *KV_SERVER,
                f"--data-dir={node.directory}",
                "--id=1",
                f"--peers=1={node.peer_address}",
            )
        one.restart().wait_voting().put_test_key("value")
        kv_admin("backup", one.client_address, tmp_path / "backup.db")
        one.kill()
        assert files_open_to_others(one.directory) == []

        subprocess.run(["chmod", "g+rw", *one.directory.iterdir()], check=True)  # as the kubelet does at every mount
        assert one.restart().wait_voting().get_test_key() == "value"
        one.kill()
        assert files_open_to_others(one.directory) == []

        subprocess.run(
            [*user, script_path("kv-admin"), "restore", tmp_path / "backup.db", "--data-dir", two.directory], check=True
        )
        assert files_open_to_others(two.directory) == []
        assert two.restart().wait_voting().get_test_key() == "value"
        assert two.directory.stat().st_mode & 0o7777 == mode
