"""A bit flip in any file of a stopped node is either detected or harmless, and never reaches a client."""

from random import Random

import pytest

from kvstore.admin.check import check_log, check_state
from kvstore.system.processes import wait_until
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.acceptor_log.helpers import flip_bit, random_used_offset
from tests.e2e.clusters import PROMOTED_TO_VOTER, connect, read_local_test_keys, read_output
from tests.seeds import fresh
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEYS = 40
FLIPS = 18
WRITES_PER_FLIP = 10
RECOVERY_TIMEOUT_S = 5 * WAIT_S  # recovery may take several restarts


class BitFlipScenario:
    """Writes to a cluster, corrupts its nodes and checks their recovery."""

    def __init__(self, cluster: LocalCluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._round = 0
        self._expected: dict[bytes, bytes] = {}

    def write(self, count: int) -> None:
        """Update `count` random keys. Each value contains its key and round, so that corruption is recognizable."""
        self._round += 1
        with connect(self._cluster) as client:
            for number in self._rng.sample(range(KEYS), count):
                key, value = f"key/{number:02}", f"key/{number:02} in {self._round}"
                client.put(key, value)
                self._expected[key.encode()] = value.encode()
            client.put("temporary", "value")
            # Nodes store the response to a delete in case the client retries. This lets flips hit such responses too.
            client.delete("temporary")

    def corrupt(self, node_id: int) -> str:
        """Stop or crash a node (a crash leaves WAL files behind), flip a random bit, and return the file's name."""
        (self._cluster.terminate if self._rng.random() < 0.5 else self._cluster.kill)(node_id)
        candidates = []
        for file in sorted(self._cluster.node_dir(node_id).iterdir()):
            if ".damaged" in file.name:
                file.unlink()  # set aside by an earlier recovery and never read again
            elif file.read_bytes().rstrip(b"\0"):
                candidates.append(file)
        file = self._rng.choice(candidates)
        flip_bit(file, random_used_offset(file, self._rng), bit=self._rng.randrange(8))
        return file.name

    def recover(self, node_id: int) -> bool:
        """Restart a node until it is intact, up to date and voting. Return whether it detected corruption."""
        output_start = len(read_output(self._cluster, node_id))
        self._cluster.restart(node_id)
        assert wait_until(lambda: self._has_recovered(node_id), timeout_s=RECOVERY_TIMEOUT_S)
        return ".damaged" in read_output(self._cluster, node_id)[output_start:]

    def _has_recovered(self, node_id: int) -> bool:
        if not self._cluster.is_alive(node_id):
            self._cluster.restart(node_id)
        entries = read_local_test_keys(self._cluster, node_id)
        for key, value in entries.items():  # the values may be stale, but never corrupt
            embedded_key, _, round_ = value.partition(b" in ")
            assert embedded_key == key
            assert int(round_) <= self._round
        output, directory = read_output(self._cluster, node_id), self._cluster.node_dir(node_id)
        return (
            entries == self._expected
            # A node that discards its corrupt acceptor log rejoins without a vote, and is promoted later.
            and output.count("reset the acceptor log; ") == output.count(PROMOTED_TO_VOTER)
            # Check the integrity of the files that hold the log and the key-value database.
            and all(finding.ok for finding in (check_log(directory), *check_state(directory)))
        )


@pytest.mark.parametrize("seed", [fresh("bit-flips")])
def test_bit_flip_is_detected_or_harmless(short_log_retention_cluster: LocalCluster, seed: int) -> None:
    scenario = BitFlipScenario(short_log_retention_cluster, Random(seed))
    for _ in range(5):
        scenario.write(KEYS)
    for number in range(FLIPS):
        victim = number % 3 + 1
        file_name = scenario.corrupt(victim)
        print(f"flip {number} in {file_name} of node {victim}:", end=" ")
        scenario.write(WRITES_PER_FLIP)
        was_detected = scenario.recover(victim)
        print("detected" if was_detected else "harmless")
