"""The power goes: what was not synced is lost, in part or whole, and nothing that was acknowledged is.

Every node writes through ``forgetful_disk.c``, which keeps an account of what was synced. A power cut kills the
process, and then its files become what a disk may hold: of the blocks that were written since the last sync, any some.
"""

from collections import Counter
from pathlib import Path
from random import Random

import pytest

from kvstore.devcluster.cluster import LocalCluster
from tests.e2e.clusters import WAIT_S, compile_library, run_cluster
from tests.e2e.load import Outcome, WriteLoad
from tests.e2e.verify import check_cluster
from tests.waiting import until_blocking

pytestmark = [pytest.mark.e2e, pytest.mark.needs("cc")]

BLOCK_BYTES = 4096


@pytest.fixture(scope="module")
def forgetful_disk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_library(Path(__file__).with_name("forgetful_disk.c"), tmp_path_factory.mktemp("forgetful") / "disk.so")


def drop_unsynced_blocks(directory: Path, synced: Path, rng: Random) -> int:
    """Makes of a dead node's files what the disk held. Returns how many blocks were lost."""
    lost = 0
    for path in directory.iterdir():
        if path.name.endswith("-shm"):
            path.unlink()  # shared memory, which SQLite makes anew
            continue
        shadow = synced / path.name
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


class Power:
    """Cuts the power of some nodes of a cluster, and lets them start again."""

    def __init__(self, cluster: LocalCluster, synced: Path, load: WriteLoad, rng: Random) -> None:
        self._cluster = cluster
        self._synced = synced
        self._load = load
        self._rng = rng
        self.blocks_lost = 0

    def cut(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self._cluster.kill(node_id)
        for node_id in node_ids:
            self.blocks_lost += drop_unsynced_blocks(self._cluster.node_dir(node_id), self._synced / str(node_id), self._rng)
            self._cluster.restart(node_id)
        for node_id in node_ids:
            self._cluster.wait_serving(node_id, timeout_s=WAIT_S)
            self._load.reconnect(node_id)
        wanted = {node_id: self._load.acknowledged_by_node[node_id] + 20 for node_id in node_ids}
        until_blocking(lambda: all(self._load.acknowledged_by_node[i] >= count for i, count in wanted.items()))


def lose_power(tmp_path: Path, library: Path, *, cuts: int, seed: int) -> None:
    """A quarter of the cuts hits all nodes at once."""
    rng, synced = Random(seed), tmp_path / "synced"
    for node_id in (1, 2, 3):
        (synced / str(node_id)).mkdir(parents=True)
    environment = {
        "LD_PRELOAD": str(library),
        "POWER_LOSS_DATA_DIR": str(tmp_path / "cluster"),
        "POWER_LOSS_SHADOW_DIR": str(synced),
    }
    with run_cluster(tmp_path / "cluster", environment=environment) as cluster:
        with WriteLoad({i: cluster.endpoint(i) for i in cluster.node_ids}, writers_per_node=3) as load:
            power = Power(cluster, synced, load, rng)
            until_blocking(lambda: load.acknowledged > 100)
            for number in range(cuts):
                power.cut(*(cluster.node_ids if number % 4 == 3 else (rng.choice(cluster.node_ids),)))
        outcomes = Counter(write.outcome for write in load.writes)
        read_back, slots = check_cluster(cluster, load.writes)
    print(
        f"{cuts} power cuts took {power.blocks_lost} blocks of {BLOCK_BYTES} bytes; "
        f"{outcomes[Outcome.ACKNOWLEDGED]} writes acknowledged, {outcomes[Outcome.UNKNOWN]} unknown; "
        f"{read_back} answers read back, {slots} slots equal on all nodes"
    )
    assert power.blocks_lost >= cuts, "a disk that forgets nothing proves nothing"


def test_what_was_acknowledged_survives_power_cuts(tmp_path: Path, forgetful_disk: Path) -> None:
    lose_power(tmp_path, forgetful_disk, cuts=4, seed=1)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_what_was_acknowledged_survives_two_hundred_power_cuts(tmp_path: Path, forgetful_disk: Path) -> None:
    lose_power(tmp_path, forgetful_disk, cuts=200, seed=2)
