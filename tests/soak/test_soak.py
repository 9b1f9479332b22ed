"""A cluster with TLS and auth stays linearizable and leaks no resources under kills, partitions and node replacements.

Node 1 is partitioned but never killed, so that a leak has the whole run to show. To follow a run and keep its history,
resource samples and logs in DIR, which pytest empties first:

    pytest tests/soak -s --soak-minutes 60 --basetemp DIR -o tmp_path_retention_policy=all
"""

import itertools
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import median

import pytest
from kvclient import Client, KvError

from tests.deploy.hosts import NEEDS_NAMESPACES, private_network
from tests.e2e.clusters import read_output, retry
from tests.seeds import fresh
from tests.sim.linearizability.without_logs import check
from tests.soak.cluster import NODE_IDS, SoakCluster
from tests.soak.load import SoakLoad
from tests.waiting import block_until

pytestmark = NEEDS_NAMESPACES

# With these flags, the MVCC history, the log and the table of auth tokens reach their final sizes in about a minute.
FLAGS = (
    "--auto-compaction-mode=revision",
    "--auto-compaction-retention=300",
    "--log-retention-slots=300",
    "--auth-token-ttl=30",
)
FAULTS = ("kill", "isolate", "replace", "drop outgoing packets", "kill two", "cut one link")
GROWTH_MAX = {"memory_kib": 4096, "descriptors": 6, "disk_kib": 2048}  # a WAL file alone can vary by 1 MiB
FAULT_S = 12
OPERATIONS_BETWEEN_FAULTS = 400
SAMPLE_INTERVAL_S = 5

Sample = dict[int, dict[str, int]]  # by node id and resource


@pytest.mark.timeout(0)  # every wait has its own limit
@pytest.mark.parametrize("seed", [fresh("soak")])
def test_long_run_is_linearizable_and_does_not_grow(tmp_path: Path, pytestconfig: pytest.Config, seed: int):
    soak(tmp_path, Random(seed), duration_s=60 * pytestconfig.getoption("--soak-minutes"))


def soak(directory: Path, rng: Random, *, duration_s: float) -> None:
    """Inject faults for `duration_s`, and each kind at least once."""
    faults = Counter()
    with private_network(directory) as network, SoakCluster(directory / "cluster", network, FLAGS) as cluster:
        cluster.add_app_user()
        load, start = SoakLoad(cluster), time.monotonic()
        try:
            with load, taking_samples(cluster, directory / "samples.jsonl") as samples:
                for fault in itertools.cycle(FAULTS):
                    load.wait_for_progress(requests=OPERATIONS_BETWEEN_FAULTS)
                    elapsed_s = time.monotonic() - start
                    if elapsed_s >= duration_s and fault in faults:
                        break
                    print(
                        f"\n{elapsed_s:5.0f} s  {load.acknowledged} operations  node 1: {samples[-1].get(1)}",
                        flush=True,
                    )
                    inject(cluster, fault, rng, duration_s=rng.uniform(FAULT_S / 2, FAULT_S))
                    faults[fault] += 1
        finally:
            history = load.recorder.history()
            history.save(directory / "history.txt")
        cluster.wait_voting()
        check_replicas_agree(cluster)

    verdict = check(history)
    print(f"{elapsed_s:.0f} s, faults: {dict(faults)}, {dict(load.counts)}")
    print(f"operations: {load.acknowledged} acknowledged, {load.errors.total()} failed or unknown")
    print(f"linearizability of {directory}/history.txt: {verdict}")
    growing = find_growth(samples)
    assert verdict.ok
    assert not growing
    assert load.counts["ended leases"], "the load never saw a key deleted with its lease"
    assert load.acknowledged > load.errors.total()
    assert not [cluster.log_path(i) for i in NODE_IDS if "Traceback" in read_output(cluster, i)]


def inject(cluster: SoakCluster, fault: str, rng: Random, *, duration_s: float) -> None:
    """Inject one of `FAULTS`, more often than not into the leader. Then repair it and let all nodes catch up."""
    node_id = rng.choice(NODE_IDS[1:] if fault.startswith(("kill", "replace")) else NODE_IDS)
    leader = rng.choice([node_id, 1])
    cluster.move_leader(leader)
    print(f"{time.strftime('%T')} {fault}: node {node_id} for {duration_s:.0f} s, leader {leader}", flush=True)

    outgoing = [(node_id, i) for i in NODE_IDS if i != node_id]
    incoming = [(i, node_id) for i in NODE_IDS if i != node_id]
    killed, cut = {
        "kill": ([node_id], []),
        "kill two": (NODE_IDS[1:], []),
        "replace": ([node_id], []),
        "isolate": ([], outgoing + incoming),
        "drop outgoing packets": ([], outgoing),
        "cut one link": ([], [outgoing[0], incoming[0]]),
    }[fault]
    for i in killed:
        cluster.kill(i)
    for link in cut:
        cluster.drop_packets(*link)
    time.sleep(duration_s)
    if fault == "isolate":  # shows that the partition is real
        # A read through the isolated node must fail. `exactly_once=False` sends it as a plain unary RPC.
        client = Client(cluster.endpoint(node_id), exactly_once=False, timeout=0.5, **cluster.app_options)
        with client, pytest.raises(KvError):
            client.get("mixed/0")  # any key that the user "app" may read
    for link in cut:
        cluster.stop_dropping_packets(*link)
    for i in killed:
        (cluster.replace if fault == "replace" else cluster.restart)(i)
    cluster.wait_voting()


def check_replicas_agree(cluster: SoakCluster) -> None:
    def compare() -> bool:
        hashes = root.maintenance.hash_kv()
        if any(h.error for h in hashes) or len({(h.revision, h.compact_revision) for h in hashes}) > 1:
            return False
        print(*hashes, sep="\n")
        assert len({h.hash for h in hashes}) == 1
        assert not root.maintenance.alarms()
        return True

    with Client(cluster.endpoints, **cluster.client_options) as root:
        block_until(lambda: retry(compare))


@contextmanager
def taking_samples(cluster: SoakCluster, path: Path) -> Iterator[list[Sample]]:
    """Yield a list to which a thread adds the nodes' resource usage, which it also writes to `path`."""
    samples, stop = [], threading.Event()

    def take_samples() -> None:
        while not stop.is_set():
            samples.append(cluster.resource_usage())
            print(json.dumps({"time": round(time.time()), "nodes": samples[-1]}), file=file, flush=True)
            stop.wait(SAMPLE_INTERVAL_S)

    with path.open("w") as file, ThreadPoolExecutor(1) as pool:
        sampler = pool.submit(take_samples)
        try:
            yield samples
        finally:
            stop.set()
        sampler.result()


def find_growth(samples: list[Sample]) -> list[str]:
    """Print the median usage in each quarter of the run, and return the lines that show growth.

    The first quarter is warm-up, so the last quarter is compared with the second. A node that was restarted recently
    uses less, so each node's baseline is raised to that of node 1, which never restarts.
    """
    quarters = [samples[len(samples) * n // 4 : len(samples) * (n + 1) // 4] for n in range(4)]
    growing = []
    for resource, growth_max in GROWTH_MAX.items():
        medians = {i: [round(median(s[i][resource] for s in q if i in s)) for q in quarters] for i in NODE_IDS}
        second_quarter = {i: medians[i][1] for i in NODE_IDS}
        for node_id, values in medians.items():
            limit = max(second_quarter[node_id], second_quarter[1]) + growth_max
            line = f"node {node_id} {resource} by quarter: {values}, limit {limit}"
            print(line)
            if values[-1] > limit:
                growing.append(line)
    return growing
