"""A disk that fills costs no data and no process: what grows is refused, and comes back with the space."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from kvclient import Client, KvError

from tests.e2e.clusters import WAIT_S, run_cluster
from tests.waiting import until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.needs("mount")]

DISK_MIB = 48


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    result = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", disk], capture_output=True, check=False
    )
    if result.returncode != 0:
        pytest.skip("only root may mount a disk of this size")
    yield disk
    subprocess.run(["umount", disk], check=True)


def fill(file: Path) -> None:
    """To the last byte."""
    fd = os.open(file, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    try:
        for size in (1 << 20, 1 << 12):
            try:
                while True:
                    os.write(fd, bytes(size))
            except OSError:
                continue
    finally:
        os.close(fd)


def rejects_put(client: Client) -> bool:
    """Whether a put that grows the state is refused for want of room; otherwise it was done."""
    try:
        client.put("key", "grows")
    except KvError as error:
        if "database space exceeded" not in str(error):
            raise
        return True
    return False


def test_a_full_disk_refuses_what_grows_until_there_is_room(small_disk: Path) -> None:
    flags = ("--disk-free-min-mib", "8", "--log-retention-mib", "4")
    with (
        run_cluster(small_disk / "cluster", nodes=1, flags=flags) as cluster,
        Client(cluster.endpoint(1), timeout=WAIT_S) as client,
    ):
        process = cluster.process(1)
        until_blocking((small_disk / "cluster" / "1" / "reserve").exists)
        for number in range(3):
            client.put("kept", str(number))
            client.put("deleted", str(number))
            fill(small_disk / "ballast")
            until_blocking(lambda: rejects_put(client))
            found = client.get("kept")
            assert found is not None
            assert found.value == str(number).encode()
            assert client.delete("deleted")
            (small_disk / "ballast").unlink()
            until_blocking(lambda: not rejects_put(client))
        assert cluster.process(1) == process, "it never had to start again"


def test_a_node_waits_for_room_before_it_starts(small_disk: Path) -> None:
    with run_cluster(small_disk / "cluster", nodes=1) as cluster:
        with Client(cluster.endpoint(1), timeout=WAIT_S) as client:
            client.put("key", "value")
        cluster.kill(1)
        (small_disk / "cluster" / "1" / "reserve").unlink(missing_ok=True)
        ballast = small_disk / "ballast"
        fill(ballast)
        os.truncate(ballast, ballast.stat().st_size - (1 << 20))  # it shall be able to say so
        cluster.restart(1)
        until_blocking(lambda: "waits until there is room" in cluster.log_path(1).read_text())
        (small_disk / "ballast").unlink()
        cluster.wait_serving(timeout_s=WAIT_S)
        with Client(cluster.endpoint(1), timeout=WAIT_S) as client:
            found = client.get("key")
            assert found is not None
            assert found.value == b"value"
