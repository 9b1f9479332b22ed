"""Kills by the dozen under a load that never lets up, and then the question whether anything acknowledged was lost.

A kill is SIGKILL, from outside at a random moment or by the node itself at a named point before or after a commit, a
send or an apply (``KV_FAILPOINTS``). They come in four patterns:

- *one*: a node is killed, often the leader; it comes back armed, dies at its point, and comes back again;
- *both*: the leader is killed and comes back armed; its successor is killed and comes back armed, so that an armed node
  may lead; both die at their points, maybe at once, which takes the quorum away;
- *all*: the whole cluster is killed at once; one of the nodes comes back armed.

Twenty kills are seven patterns: ten kills at points, each point at least once, one of the whole cluster, and at least a
third hit whoever leads. Every wait is for a condition: nodes are dead, serve, acknowledge writes again.

``python -m tests.e2e.kill_loop --kills 200 --dir DIR`` runs it by hand.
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

from kvstore.devcluster.cluster import Health, LocalCluster
from kvstore.devcluster.state import send_signal, wait_until
from kvstore.failpoints import ENV_VAR
from kvstore.failpoints import POINTS as ALL_POINTS
from kvstore.net.ports import free_base_port
from tests.e2e.clusters import WAIT_S, FULL_LOG, leader_of
from tests.e2e.load import Outcome, WriteLoad
from tests.e2e.verify import check_cluster

__all__ = ["KillLoop", "Report"]

POINTS = tuple(point for point in ALL_POINTS if point.split(".")[0] in {"commit", "send", "apply"})
"""Those that every node passes all the time: the logs are kept whole here."""

_FAILPOINT_TIMEOUT_S = 20.0
_WRITES_AFTER_RESTART = 20


@dataclass(slots=True)
class Report:
    """``kills`` counts events: the whole cluster at once is one. ``at_points`` are those that nodes did themselves."""

    kills: int = 0
    leader_kills: int = 0
    whole_cluster_kills: int = 0
    failpoint_kills: Counter[str] = field(default_factory=Counter)
    failpoints_missed: int = 0
    in_flight_min: int = sys.maxsize
    acknowledged: int = 0
    unknown: int = 0
    failed: int = 0
    read_back: int = 0
    slots: int = 0
    seconds: float = 0.0
    check_seconds: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)

    def lines(self) -> list[str]:
        points = ", ".join(f"{name} {count}" for name, count in sorted(self.failpoint_kills.items()))
        kills = (
            f"{self.kills} kills in {self.seconds:.0f} s: {self.leader_kills} of the leader, "
            f"{self.whole_cluster_kills} of the whole cluster, {self.failpoint_kills.total()} at points ({points}); "
            f"{self.failpoints_missed} points not reached"
        )
        checked = (
            f"{self.read_back} answers read back at their revisions, {self.slots} slots equal on all nodes "
            f"({self.check_seconds:.0f} s)"
        )
        return [
            kills,
            f"at least {self.in_flight_min} writes in flight at every kill",
            f"{self.acknowledged} writes acknowledged, {self.unknown} unknown, {self.failed} not done",
            checked,
            *(f"{count} × {text}" for text, count in self.errors.most_common()),
        ]


class KillLoop:
    """Runs in ``directory``, which keeps the cluster's data and logs and ``kill-loop.log``."""

    def __init__(self, directory: Path, *, kills: int, seed: int, nodes: int = 3) -> None:
        assert kills % 20 == 0, f"kills come by the twenty: {kills}"
        self._rng = Random(seed)
        self._kills = kills
        self._cluster = LocalCluster(
            directory / "cluster", nodes=nodes, base_port=free_base_port(nodes=nodes), server_flags=FULL_LOG
        )
        self._points = self._cycle_failpoints()
        self._load: WriteLoad
        self._armed: dict[int, str] = {}
        self._log_path = directory / "kill-loop.log"
        self._started_at = time.monotonic()
        self.report = Report()
        self._log(f"seed {seed}, {kills} kills, {nodes} nodes")

    def run(self) -> Report:
        """Raises AssertionError where anything that was promised does not hold."""
        cluster, report = self._cluster, self.report
        try:
            cluster.start()
            cluster.wait_serving()
            endpoints = {node_id: cluster.endpoint(node_id) for node_id in cluster.node_ids}
            with WriteLoad(endpoints) as self._load:
                self._wait_for_writes(*cluster.node_ids)
                for _ in range(self._kills // 20):
                    self._run_cycle()
            writes = self._load.writes
            report.seconds = time.monotonic() - self._started_at
            report.errors = self._load.errors
            outcomes = Counter(write.outcome for write in writes)
            report.acknowledged = outcomes[Outcome.ACKNOWLEDGED]
            report.unknown = outcomes[Outcome.UNKNOWN]
            report.failed = outcomes[Outcome.FAILED]
            report.read_back, report.slots = check_cluster(cluster, writes)
            report.check_seconds = time.monotonic() - self._started_at - report.seconds
        finally:
            for line in report.lines():
                self._log(line)
            cluster.stop()
        return report

    # Patterns

    def _run_cycle(self) -> None:
        before = self.report.kills
        patterns = [self._kill_all] + [self._kill_two_leaders] * 2 + [self._kill_one] * 5
        self._rng.shuffle(patterns)
        for pattern in patterns:
            pattern()
        assert self.report.kills - before == 20, "one 'all', two 'both' and five 'one' are twenty kills"

    def _kill_one(self) -> None:
        victim = self._pick_leader() if self._rng.random() < 0.6 else self._rng.choice(self._cluster.node_ids)
        self._kill(victim)
        self._start(victim, crash_after=self._rng.randint(1, 120))
        self._wait_for_failpoints()

    def _kill_two_leaders(self) -> None:
        first = self._pick_leader()
        self._kill(first)
        self._start(first, crash_after=self._rng.randint(150, 400))
        second = self._pick_leader(exclude=first)
        self._kill(second)
        self._start(second, crash_after=self._rng.randint(1, 120))
        self._wait_for_failpoints()

    def _kill_all(self) -> None:
        for node_id in self._cluster.node_ids:
            process = self._cluster.process(node_id)
            assert process is not None
            send_signal(process, signal.SIGKILL)
        for node_id in self._cluster.node_ids:
            assert wait_until(lambda n=node_id: not self._cluster.is_alive(n), timeout_s=WAIT_S)  # type: ignore[misc]
        self.report.whole_cluster_kills += 1
        self._record_kill("the whole cluster", was_leader=True)
        armed = self._rng.choice(self._cluster.node_ids)
        for node_id in self._cluster.node_ids:
            self._start(node_id, crash_after=self._rng.randint(1, 120) if node_id == armed else None, wait=False)
        self._wait_for_failpoints()
        self._wait_for_writes(*self._cluster.node_ids)

    # Parts

    def _kill(self, node_id: int) -> None:
        if node_id in self._armed and self._reap(node_id):
            return  # it was faster
        assert self._load.in_flight >= 64, f"only {self._load.in_flight} writes in flight"
        self._cluster.kill(node_id)
        if node_id in self._armed:
            self.report.failpoints_missed += 1
            del self._armed[node_id]
        self._record_kill(f"node {node_id}", was_leader=self._was_leader(node_id))

    def _start(self, node_id: int, *, crash_after: int | None, wait: bool = True) -> None:
        environment = {}
        if crash_after is not None:
            point = next(self._points)
            environment[ENV_VAR] = f"{point}={crash_after}"
            self._armed[node_id] = point
        self._log(f"starts node {node_id} {environment or ''}")
        self._cluster.restart(node_id, environment=environment)
        if wait:
            self._wait_for_writes(node_id)

    def _wait_for_failpoints(self) -> None:
        """Until every armed node has died at its point and has come back."""
        deadline = time.monotonic() + _FAILPOINT_TIMEOUT_S
        while self._armed:
            for node_id in list(self._armed):
                if self._reap(node_id):
                    self._start(node_id, crash_after=None, wait=False)
                elif time.monotonic() > deadline:
                    self._kill(node_id)
                    self._start(node_id, crash_after=None, wait=False)
            wait_until(self._any_armed_died, timeout_s=0.2)
        self._wait_for_writes(*self._cluster.node_ids)

    def _any_armed_died(self) -> bool:
        return any(not self._cluster.is_alive(node_id) for node_id in self._armed)

    def _reap(self, node_id: int) -> bool:
        """Whether the armed node has died at its point; counts it."""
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
        report.in_flight_min = min(report.in_flight_min, load.in_flight)
        self._log(
            f"kill {report.kills}: {target}{' (leads)' if was_leader else ''}, {load.in_flight} writes in flight, "
            f"{load.acknowledged} acknowledged"
        )

    def _wait_for_writes(self, *node_ids: int) -> None:
        """Until each of these nodes serves and its writers' writes are acknowledged, or it has died at its point."""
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
        """Who leads now; whoever it is, ``but`` is somebody else."""
        leader = leader_of(self._cluster)
        if leader != exclude:
            return leader
        return self._rng.choice([node_id for node_id in self._cluster.node_ids if node_id != exclude])

    def _was_leader(self, node_id: int) -> bool:
        """Whether the node's last process led when it ended: by the last word in its log."""
        offset = self._cluster._state().nodes[node_id].log_offset
        with self._cluster.log_path(node_id).open("rb") as log:
            log.seek(offset)
            said = re.findall(rb"(leads in|follows node|knows no leader)", log.read())
        return bool(said) and said[-1] == b"leads in"

    def _cycle_failpoints(self) -> Iterator[str]:
        while True:
            yield from self._rng.sample(POINTS, k=len(POINTS))

    def _log(self, line: str) -> None:
        with self._log_path.open("a", encoding="utf-8") as log:
            log.write(f"{time.monotonic() - self._started_at:8.2f} s  {line}\n")


def main() -> None:
    parser = argparse.ArgumentParser(description="Kill the nodes of a cluster under load and check what they promised.")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 10**6)
    parser.add_argument("--dir", type=Path, required=True)
    arguments = parser.parse_args()
    arguments.dir.mkdir(parents=True, exist_ok=True)
    print(*KillLoop(arguments.dir, kills=arguments.kills, seed=arguments.seed).run().lines(), sep="\n")


if __name__ == "__main__":
    main()
