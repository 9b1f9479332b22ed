"""One bit flips in any file of a stopped node: after the next start it is found or harmless, and no client sees it."""

from collections import Counter
from pathlib import Path
from random import Random

import pytest
from kvclient import Client, KvError

from kvstore.admin.check import check_log, check_state
from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.state import wait_until
from tests.e2e.clusters import WAIT_S, is_responding, run_cluster
from tests.e2e.test_damaged_log import RECOVERY_COMPLETE
from tests.e2e.test_snapshots import SHORT_LOG
from tests.storage.helpers import flip, random_used_offset

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEYS = 40
WRITES_PER_FLIP = 10
RECOVERY_TIMEOUT_S = 5 * WAIT_S
"""It may have to start several times."""


class BitFlipScenario:
    """A cluster under a light load, of which one node after the other is hurt."""

    def __init__(self, cluster: LocalCluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._round = 0
        self._expected: dict[bytes, bytes] = {}
        self.flipped: Counter[str] = Counter()
        self.found: Counter[str] = Counter()

    def write(self, count: int) -> None:
        """Each value names its key and its round."""
        self._round += 1
        with Client(",".join(self._cluster.endpoints), timeout=WAIT_S) as client:
            for number in self._rng.sample(range(KEYS), count):
                key, value = f"key/{number:02}", f"key/{number:02} in {self._round}"
                client.put(key, value)
                self._expected[key.encode()] = value.encode()
            client.put("gone", "soon")
            client.delete("gone")  # its answer has a row of its own

    def victim(self, node_id: int) -> str:
        """Stops the node in order or by a crash, which leaves other files, and flips a bit. Returns the file's name."""
        (self._cluster.terminate if self._rng.random() < 0.5 else self._cluster.kill)(node_id)
        candidates = []
        for file in sorted(self._cluster.node_dir(node_id).iterdir()):
            if ".damaged" in file.name:
                file.unlink()  # of an earlier flip: nobody reads it
            elif file.read_bytes().rstrip(b"\0"):
                candidates.append(file)
        file = self._rng.choice(candidates)
        flip(file, random_used_offset(file, self._rng), bit=self._rng.randrange(8))
        self.flipped[file.name] += 1
        return file.name

    def recover(self, node_id: int, name: str) -> None:
        """Starts the node until it is whole, has what the others have, and votes. It never tells anything else."""
        log = self._cluster.log_path(node_id)
        said = log.read_text().count("damaged")
        self._cluster.restart(node_id)
        assert wait_until(lambda: self._has_recovered(node_id), timeout_s=RECOVERY_TIMEOUT_S), f"a flip in {name} did not heal"
        self.found[name] += log.read_text().count("damaged") > said

    def _has_recovered(self, node_id: int) -> bool:
        if not self._cluster.is_alive(node_id):
            self._cluster.restart(node_id)
        if self._read(node_id) != self._expected:
            return False
        log = self._cluster.log_path(node_id).read_text()
        directory = self._cluster.node_dir(node_id)
        return log.count("the log is begun anew") == log.count(RECOVERY_COMPLETE) and all(
            finding.ok for finding in (check_log(directory), *check_state(directory))
        )

    def _read(self, node_id: int) -> dict[bytes, bytes]:
        """What the node answers from its own state; nothing while it does not."""
        if not is_responding(self._cluster.endpoint(node_id)):
            return {}
        try:
            with Client(self._cluster.endpoint(node_id), timeout=5) as client:
                found = {kv.key: kv.value for kv in client.get_prefix("key/", serializable=True)}
        except KvError:
            return {}
        for key, value in found.items():
            said, _, round_ = value.partition(b" in ")
            assert said == key, f"it says {value!r} of {key!r}"
            assert int(round_) <= self._round, f"it says {value!r} in round {self._round}"
        return found


@pytest.mark.timeout(6 * 3600)
@pytest.mark.parametrize("flips", [3, pytest.param(500, marks=pytest.mark.long)])
def test_a_bit_that_flips_in_any_file_is_found_or_harmless(tmp_path: Path, flips: int) -> None:
    """With short logs, so that what a node lacks may come from another one's state."""
    with run_cluster(tmp_path / "cluster", flags=SHORT_LOG) as cluster:
        scenario = BitFlipScenario(cluster, Random(flips))
        for _ in range(5):
            scenario.write(KEYS)
        for number in range(flips):
            victim = cluster.node_ids[number % len(cluster.node_ids)]
            name = scenario.victim(victim)
            scenario.write(WRITES_PER_FLIP)
            scenario.recover(victim, name)
            if (number + 1) % 50 == 0 or number + 1 == flips:
                print(f"{number + 1} flips, found or harmless:")
                for file, count in sorted(scenario.flipped.items()):
                    print(f"  {file}: {count}, of which {scenario.found[file]} found")
