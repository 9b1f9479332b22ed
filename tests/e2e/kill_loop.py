"""Kills nodes repeatedly under write load, then checks that no acknowledged write was lost.

A node gets SIGKILL either from this process or from itself at a failpoint (`KV_FAILPOINTS`), a named place in
the code. A node that was started with a failpoint is called *armed*.

A cycle has 20 kills, half of them at failpoints. It runs these three patterns in random order:

- Kill one node, usually the leader, and restart it armed.
- Kill the leader and then the next leader, and restart both armed. If they crash together, the quorum is lost.
- Kill all nodes at once, and restart one of them armed.

Run it by hand with `python -m tests.e2e.kill_loop --kills 200 --dir DIR`.
"""

import argparse
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from kvstore.system import processes
from kvstore.system.failpoints import FAILPOINT_NAMES
from kvstore.system.processes import wait_until
from kvstore.testing.devcluster.cluster import Health, LocalCluster
from tests.e2e.clusters import (
    SHORT_ELECTION_TIMEOUT,
    UNLIMITED_LOG_RETENTION,
    crash_at_failpoint,
    kill_simultaneously,
    peers_of,
    run_cluster,
)
from tests.e2e.load import WriteLoad
from tests.e2e.verify import check_writes_and_disks
from tests.waiting import WAIT_S

# Join, truncation and snapshot failpoints are left out: no node joins, and the logs are never truncated.
FAILPOINTS = tuple(point for point in FAILPOINT_NAMES if point.split(".")[0] in {"log_write", "send", "apply"})
_FAILPOINT_TIMEOUT_S = 20.0
_WRITES_AFTER_RESTART = 20
KILLS_PER_CYCLE = 20
WRITES_IN_FLIGHT_MIN = 64  # writes that must be in flight at every kill


@dataclass(slots=True)
class Report:
    """Statistics of one run. Killing the whole cluster counts as one kill."""

    kills: int = 0
    leader_kills: int = 0
    whole_cluster_kills: int = 0
    failpoint_kills: Counter[str] = field(default_factory=Counter)
    failpoints_missed: int = 0  # armed nodes that this process killed before they reached their failpoint
    fewest_writes_in_flight: int = sys.maxsize
    acknowledged: int = 0
    errors: Counter[str] = field(default_factory=Counter)


def run_kill_loop(directory: Path, *, kills: int, seed: int) -> Report:
    """Run the loop on a new cluster in `directory`, logging to `kill-loop.log`, and check the cluster's data."""
    assert kills % KILLS_PER_CYCLE == 0, f"kills must be a multiple of {KILLS_PER_CYCLE}, not {kills}"
    with run_cluster(directory / "cluster", flags=(*UNLIMITED_LOG_RETENTION, *SHORT_ELECTION_TIMEOUT)) as cluster:
        # Reading a write back takes time for each later version of its key, so the writes are spread widely.
        with WriteLoad(cluster, key_count=32_768) as load:
            loop = _KillLoop(cluster, load, seed=seed, log_path=directory / "kill-loop.log")
            for _ in range(kills // KILLS_PER_CYCLE):
                loop.run_cycle()
        check_writes_and_disks(cluster, load.writes)
    loop.report.acknowledged, loop.report.errors = load.acknowledged, load.errors
    return loop.report


class _KillLoop:
    def __init__(self, cluster: LocalCluster, load: WriteLoad, *, seed: int, log_path: Path) -> None:
        self._cluster = cluster
        self._load = load
        self._rng = Random(seed)
        self._failpoints = self._shuffled_failpoints_forever()
        self._armed: dict[int, str] = {}
        self._log_path = log_path
        self._started_at = time.monotonic()
        self.report = Report()
        self._log(f"seed {seed}")

    def run_cycle(self) -> None:
        self._wait_for_writes(*self._cluster.node_ids)
        # Every node that is restarted armed dies once more, so the patterns make 2 + 2 * 4 + 5 * 2 = 20 kills.
        patterns = [self._kill_all] + [self._kill_two_leaders] * 2 + [self._kill_one] * 5
        self._rng.shuffle(patterns)
        for pattern in patterns:
            pattern()

    def _kill_one(self) -> None:
        victim = self._pick_leader() if self._rng.random() < 0.6 else self._rng.choice(self._cluster.node_ids)
        self._kill(victim)
        self._start(victim, crash_at_hit=self._rng.randint(1, 120))
        self._wait_for_failpoints()

    def _kill_two_leaders(self) -> None:
        first = self._pick_leader()
        self._kill(first)
        # The higher `crash_at_hit` makes it likely that this node stays up until the second one has been killed.
        self._start(first, crash_at_hit=self._rng.randint(150, 400))
        second = self._pick_leader(exclude=first)
        self._kill(second)
        self._start(second, crash_at_hit=self._rng.randint(1, 120))
        self._wait_for_failpoints()

    def _kill_all(self) -> None:
        kill_simultaneously(self._cluster, self._cluster.node_ids)
        self.report.whole_cluster_kills += 1
        self._record_kill("the whole cluster", was_leader=True)
        armed = self._rng.choice(self._cluster.node_ids)
        for node_id in self._cluster.node_ids:
            self._start(node_id, crash_at_hit=self._rng.randint(1, 120) if node_id == armed else None, wait=False)
        self._wait_for_failpoints()

    def _kill(self, node_id: int) -> None:
        if node_id in self._armed and self._record_failpoint_crash(node_id):
            return  # it has already crashed at its failpoint
        assert self._load.in_flight >= WRITES_IN_FLIGHT_MIN, f"only {self._load.in_flight} writes in flight"
        self._cluster.kill(node_id)
        if node_id in self._armed:
            self.report.failpoints_missed += 1
            del self._armed[node_id]
        self._record_kill(f"node {node_id}", was_leader=self._was_leader(node_id))

    def _start(self, node_id: int, *, crash_at_hit: int | None, wait: bool = True) -> None:
        """Start a node. With `crash_at_hit`, it crashes on reaching its failpoint that many times."""
        environment = {}
        if crash_at_hit is not None:
            point = next(self._failpoints)
            environment = crash_at_failpoint(point, hit=crash_at_hit)
            self._armed[node_id] = point
        self._log(f"starting node {node_id} {environment or ''}")
        self._cluster.restart(node_id, environment=environment)
        if wait:
            self._wait_for_writes(node_id)

    def _wait_for_failpoints(self) -> None:
        """Wait for each armed node to crash, killing it after a timeout, and restart it."""
        deadline = time.monotonic() + _FAILPOINT_TIMEOUT_S
        while self._armed:
            for node_id in list(self._armed):
                if self._record_failpoint_crash(node_id):
                    self._start(node_id, crash_at_hit=None, wait=False)
                elif time.monotonic() > deadline:
                    self._kill(node_id)
                    self._start(node_id, crash_at_hit=None, wait=False)
            wait_until(lambda: any(map(self._has_crashed, self._armed)), timeout_s=0.2)
        self._wait_for_writes(*self._cluster.node_ids)

    def _record_failpoint_crash(self, node_id: int) -> bool:
        """Return whether an armed node has crashed, and if so, record the kill."""
        if self._cluster.is_alive(node_id):
            return False
        code = self._cluster.exit_code(node_id)
        assert code == -signal.SIGKILL, f"node {node_id} ended with {code}:\n{self._cluster.log_tail(node_id)}"
        point = self._armed.pop(node_id)
        self.report.failpoint_kills[point] += 1
        self._record_kill(f"node {node_id} at {point}", was_leader=self._was_leader(node_id))
        return True

    def _record_kill(self, target: str, *, was_leader: bool) -> None:
        report, load = self.report, self._load
        report.kills += 1
        report.leader_kills += was_leader
        report.fewest_writes_in_flight = min(report.fewest_writes_in_flight, load.in_flight)
        self._log(
            f"kill {report.kills}: {target}{' (leader)' if was_leader else ''}, {load.in_flight} writes in flight, "
            f"{load.acknowledged} acknowledged"
        )

    def _wait_for_writes(self, *node_ids: int) -> None:
        """Wait until each node acknowledges writes again or has crashed at its failpoint."""
        for node_id in node_ids:
            self._wait(node_id, lambda n: self._cluster.health(n) is Health.SERVING, "does not serve")
            self._load.reconnect(node_id)
        targets = {node_id: self._load.acknowledged_by_node[node_id] + _WRITES_AFTER_RESTART for node_id in node_ids}
        for node_id in node_ids:
            self._wait(node_id, lambda n: self._load.acknowledged_by_node[n] >= targets[n], "acknowledges no writes")

    def _wait(self, node_id: int, condition: Callable[[int], bool], problem: str) -> None:
        assert wait_until(lambda: self._has_crashed(node_id) or condition(node_id), timeout_s=WAIT_S), (
            f"node {node_id} {problem}:\n{self._cluster.log_tail(node_id)}"
        )

    def _has_crashed(self, node_id: int) -> bool:
        return node_id in self._armed and not self._cluster.is_alive(node_id)

    def _pick_leader(self, *, exclude: int | None = None) -> int:
        """Return the leader, or a random other node if the leader is `exclude`."""
        leader = self._cluster.leader()
        return leader if leader != exclude else self._rng.choice(peers_of(self._cluster, leader))

    def _was_leader(self, node_id: int) -> bool:
        """Return whether the last role that a dead node logged was leader."""
        roles = re.findall(
            rb"became leader|became follower|no leader", processes.read_output(self._cluster.process(node_id))
        )
        return roles[-1:] == [b"became leader"]

    def _shuffled_failpoints_forever(self) -> Iterator[str]:
        while True:
            yield from self._rng.sample(FAILPOINTS, k=len(FAILPOINTS))

    def _log(self, line: str) -> None:
        with self._log_path.open("a", encoding="utf-8") as log:
            log.write(f"{time.monotonic() - self._started_at:8.2f} s  {line}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description="Kill nodes under load and check that no acknowledged write is lost.")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 10**6)
    parser.add_argument("--dir", type=Path, required=True)
    arguments = parser.parse_args()
    arguments.dir.mkdir(parents=True, exist_ok=True)
    print(run_kill_loop(arguments.dir, kills=arguments.kills, seed=arguments.seed))


if __name__ == "__main__":
    main()
