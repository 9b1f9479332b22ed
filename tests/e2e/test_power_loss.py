"""Acknowledged writes survive a simulated power loss.

The preloaded `power_loss.c` keeps a shadow copy of each file's synced contents. The test kills a node and reverts a
random subset of its unsynced blocks to the shadow copy.
"""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from kvclient import Client

from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import compile_preload_library, run_cluster
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_writes_and_disks
from tests.seeds import fresh
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]

BLOCK_BYTES = 4096
SMOKE = pytest.param(1, 4, marks=pytest.mark.smoke("power loss"))  # the fourth outage is that of all nodes


def drop_unsynced_blocks(directory: Path, shadow_dir: Path, rng: Random) -> int:
    """Revert random unsynced blocks in a dead node's files, and return how many."""
    lost = 0
    for path in directory.iterdir():
        if path.name.endswith("-shm"):
            path.unlink()  # SQLite recreates its shared-memory file
            continue
        shadow = shadow_dir / path.name
        durable = shadow.read_bytes() if shadow.exists() else b""
        written = path.read_bytes()
        survival_rate = rng.choice((0.0, 0.5, 0.9))
        blocks = []
        for offset in range(0, max(len(durable), len(written)), BLOCK_BYTES):
            synced_block, block = durable[offset : offset + BLOCK_BYTES], written[offset : offset + BLOCK_BYTES]
            if synced_block != block and rng.random() >= survival_rate:
                lost += 1
                block = synced_block
            blocks.append(block)
        while blocks and not blocks[-1]:
            blocks.pop()
        content = b"".join(block.ljust(BLOCK_BYTES, b"\0") for block in blocks[:-1]) + (blocks[-1] if blocks else b"")
        path.write_bytes(content)
        shadow.write_bytes(content)
    return lost


def power_cycle(cluster: LocalCluster, node_ids: Sequence[int], load: WriteLoad, shadow_dir: Path, rng: Random) -> int:
    """Simulate a power loss on some nodes, wait until they take writes again, and return the number of lost blocks."""
    blocks_lost = 0
    for node_id in node_ids:
        cluster.kill(node_id)
    for node_id in node_ids:
        blocks_lost += drop_unsynced_blocks(cluster.node_dir(node_id), shadow_dir / str(node_id), rng)
        cluster.restart(node_id)
    for node_id in node_ids:
        cluster.wait_settled(node_id)
        load.reconnect(node_id)
    targets = {node_id: load.acknowledged_by_node[node_id] + 20 for node_id in node_ids}
    block_until(lambda: all(load.acknowledged_by_node[i] >= target for i, target in targets.items()))
    return blocks_lost


def track_syncs(tmp_path: Path, shadow_dir: Path) -> dict[str, str]:
    """Return the environment in which the nodes under `tmp_path / "cluster"` keep shadow copies of their files."""
    for node_id in (1, 2, 3):
        (shadow_dir / str(node_id)).mkdir(parents=True)
    return {
        "LD_PRELOAD": str(compile_preload_library("power_loss.c", tmp_path)),
        "POWER_LOSS_DATA_DIR": str(tmp_path / "cluster"),
        "POWER_LOSS_SHADOW_DIR": str(shadow_dir),
    }


# Each outage compares whole files, which keep growing. More outages therefore come from more seeds.
@pytest.mark.parametrize(("seed", "outages"), [SMOKE, fresh("power-losses", 8)])
def test_acknowledged_writes_survive_power_loss(tmp_path: Path, outages: int, seed: int) -> None:
    rng, shadow_dir = Random(seed), tmp_path / "synced"
    blocks_lost = 0
    with run_cluster(tmp_path / "cluster", environment=track_syncs(tmp_path, shadow_dir)) as cluster:
        with WriteLoad(cluster, writers_per_node=3) as load:
            load.wait_for_progress(requests=100)
            for number in range(outages):
                node_ids = cluster.node_ids if number % 4 == 3 else (rng.choice(cluster.node_ids),)
                blocks_lost += power_cycle(cluster, node_ids, load, shadow_dir, rng)
        # The acknowledged writes must be readable, and the nodes' data directories must agree with each other.
        check_writes_and_disks(cluster, load.writes)
    assert blocks_lost >= outages, "too few blocks were lost for the test to be meaningful"


def test_garbage_collection_survives_power_loss(tmp_path: Path) -> None:
    """The power fails each time that another fifth of the garbage has been deleted, and once before any has."""
    rng, shadow_dir = Random(1), tmp_path / "synced"
    keys = [b"%05d" % number for number in range(20_000)]
    live_keys = keys[:10_000]
    with (
        run_cluster(tmp_path / "cluster", nodes=1, environment=track_syncs(tmp_path, shadow_dir)) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as client,
    ):

        def count_rows() -> int:
            with closing(sqlite3.connect(f"file:{cluster.node_dir(1) / 'state.db'}?mode=ro", uri=True)) as database:
                return database.execute("SELECT count(*) FROM revisions").fetchone()[0]

        for value in (b"old", b"older", b"new"):
            shuffled = rng.sample(keys, len(keys))
            for start in range(0, len(keys), 100):
                client.put_many(dict.fromkeys(shuffled[start : start + 100], value))
        client.delete("1", prefix=True)
        client.put(live_keys[0], b"new")  # the tombstones of the compacted revision itself would stay
        client.maintenance.compact(client.get(live_keys[0]).mod_revision)

        rows_at_outages = []
        for rows_max in (70_001, 58_000, 46_000, 34_000, 22_000):
            block_until(lambda rows_max=rows_max: count_rows() <= rows_max)
            rows_at_outages.append(count_rows())
            cluster.kill(1)
            drop_unsynced_blocks(cluster.node_dir(1), shadow_dir / "1", rng)
            cluster.restart(1)
            assert {pair.key: pair.value for pair in client.range("0", "9")} == dict.fromkeys(live_keys, b"new")
        block_until(lambda: count_rows() == len(live_keys))
    assert any(len(live_keys) < rows < 70_000 for rows in rows_at_outages), "no outage interrupted the collection"
