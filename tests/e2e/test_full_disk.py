"""A node on a full disk keeps running and rejects puts with NOSPACE until space is freed."""

import os
from pathlib import Path

import pytest
from kvclient import Client, KvError

from tests.e2e.clusters import connect, fill_disk, get_value, run_cluster, wait_for_output
from tests.waiting import block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("mount")]


def rejects_put(client: Client) -> bool:
    try:
        client.put("key", "value")
    except KvError as error:
        if "database space exceeded" not in str(error):
            raise
        return True
    return False


def test_full_disk_rejects_puts_until_space_is_freed(small_disk: Path) -> None:
    flags = ("--disk-free-min-mib", "8", "--log-retention-mib", "4")
    with run_cluster(small_disk / "cluster", nodes=1, flags=flags) as cluster, connect(cluster) as client:
        process = cluster.process(1)
        # The node sets disk space aside in this file, and frees that space to keep running when the disk fills up.
        block_until((small_disk / "cluster" / "1" / "reserve").exists)
        for number in range(3):
            client.put("kept", str(number))
            client.put("deleted", str(number))
            fill_disk(small_disk / "filler")
            block_until(lambda: rejects_put(client))
            assert get_value(client, "kept") == b"%d" % number
            assert client.delete("deleted")
            (small_disk / "filler").unlink()
            block_until(lambda: not rejects_put(client))
        assert cluster.process(1) == process


def test_startup_waits_for_free_space(small_disk: Path) -> None:
    with run_cluster(small_disk / "cluster", nodes=1) as cluster:
        with connect(cluster, 1) as client:
            client.put("key", "value")
        cluster.kill(1)
        # Without this file, the node has no disk space that it could free by itself.
        (small_disk / "cluster" / "1" / "reserve").unlink(missing_ok=True)
        filler = small_disk / "filler"
        fill_disk(filler)
        os.truncate(filler, filler.stat().st_size - (1 << 20))  # leave space for the node's log output
        cluster.restart(1)
        wait_for_output(cluster, 1, "waiting for free disk space")
        (small_disk / "filler").unlink()
        cluster.wait_serving()
        with connect(cluster, 1) as client:
            assert get_value(client, "key") == b"value"
