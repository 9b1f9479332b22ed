"""Benchmarks of membership changes in kvstore and etcd: their effect on clients, and the time to replace a node."""

import itertools
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

from kvclient import Client

from benchmarks import Json
from benchmarks.clusters import Cluster, EtcdCluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_samples
from benchmarks.settings import Settings

_ROUNDS_MAX: Final = 3
_PUT_INTERVAL_S: Final = 0.01
_PUT_TIMEOUT_S: Final = 5.0
_ETCD_SETTLE_S: Final = 5.5  # etcd refuses a change until its members have been connected for 5 s
# Makes etcd send a snapshot, as a long-running cluster would, instead of replaying its whole log.
_ETCD_SHORT_LOG_FLAGS: Final = ("--snapshot-count", "1000")
_CHANGES: Final = {"add": "adding a voter", "follower": "removing a follower", "leader": "removing the leader"}


def _start_clusters(harness: Harness, *, etcd_flags: tuple[str, ...] = ()) -> list[Cluster]:
    return [harness.start_cluster(store, flags=etcd_flags if store is EtcdCluster else ()) for store in harness.stores]


def _settle(cluster: Cluster, settings: Settings) -> None:
    """Pause so that the cluster becomes idle and is ready for a membership change."""
    time.sleep(_ETCD_SETTLE_S if isinstance(cluster, EtcdCluster) else settings.settle_s)


def _measure_changes(harness: Harness) -> Json:
    variants = {c.name: partial(_grow_and_shrink, c, harness.settings) for c in _start_clusters(harness)}
    # The stores take turns. The result maps each store's name to a list with one measurement per round.
    return harness.run_alternating(variants, rounds=min(harness.settings.rounds, _ROUNDS_MAX))


def _grow_and_shrink(cluster: Cluster, settings: Settings) -> Json:
    """Go from three nodes to five and back."""
    results = {"add": _put_during(cluster.add, cluster, settings)}
    cluster.add()
    results["follower"] = _put_during(partial(cluster.remove, cluster.find_follower()), cluster, settings)
    results["leader"] = _put_during(partial(cluster.remove, cluster.leader()), cluster, settings)
    return results


def _put_during(change: Callable[[], object], cluster: Cluster, settings: Settings) -> Json:
    """Run `change` while sending puts at a fixed rate through every node in turn.

    Returns:
        The number of puts, their errors, and the longest time during which none was acknowledged.
    """
    _settle(cluster, settings)
    endpoints, value = cluster.endpoints_leader_first(), b"v" * settings.value_bytes

    def put(client: Client) -> float:
        client.put("probe", value)
        return time.monotonic()

    def change_and_wait() -> None:
        change()
        cluster.wait_serving()
        time.sleep(settings.settle_s)

    with ExitStack() as stack, ThreadPoolExecutor(max_workers=round(_PUT_TIMEOUT_S / _PUT_INTERVAL_S)) as pool:
        orders = [endpoints[first:] + endpoints[:first] for first in range(len(endpoints))]
        # With `exactly_once=False`, the client sends plain unary RPCs to kvstore, as it does to etcd.
        clients = [
            stack.enter_context(Client(order, shuffle_endpoints=False, timeout=_PUT_TIMEOUT_S, exactly_once=False))
            for order in orders
        ]
        started_at = max(map(put, clients))
        changing, puts, next_client = pool.submit(change_and_wait), [], itertools.cycle(clients)
        while not changing.done():
            puts.append(pool.submit(put, next(next_client)))
            time.sleep(_PUT_INTERVAL_S)
        changing.result()
        ended_at = time.monotonic()
    acknowledged = [min(future.result(), ended_at) for future in puts if future.exception() is None]
    gaps = (later - earlier for earlier, later in itertools.pairwise(sorted([started_at, *acknowledged, ended_at])))
    errors = Counter(repr(error) for future in puts if (error := future.exception()) is not None)
    return {"puts": len(puts), "pause_ms": max(gaps) * 1000, "errors": errors}


def _summarize_changes(data: Json) -> Iterator[Row]:
    stores = data["kvstore"], data["etcd"]
    for change, activity in _CHANGES.items():
        pauses, etcd_pauses = ([result[change]["pause_ms"] for result in rounds] for rounds in stores)
        yield compare_samples(f"Longest write pause while {activity}", pauses, etcd_pauses, " ms")
    errors, etcd_errors = (sum(sum(r[c]["errors"].values()) for r in rounds for c in _CHANGES) for rounds in stores)
    yield Row("Failed puts during these changes", f"{errors} vs {etcd_errors}")


def _measure_replacement(harness: Harness) -> Json:
    settings, clusters = harness.settings, _start_clusters(harness, etcd_flags=_ETCD_SHORT_LOG_FLAGS)
    for cluster in clusters:
        harness.write_keys(cluster, settings.large_key_count)
    variants = {cluster.name: partial(_replace_follower, cluster, settings) for cluster in clusters}
    return {
        "keys": settings.large_key_count,
        **harness.run_alternating(variants, rounds=min(settings.rounds, _ROUNDS_MAX)),
    }


def _replace_follower(cluster: Cluster, settings: Settings) -> Json:
    """Kill a follower, and measure the time from starting to replace it until the new node votes and serves reads."""
    node_id = cluster.find_follower()
    cluster.kill(node_id)
    _settle(cluster, settings)
    started_at = time.monotonic()
    cluster.replace(node_id)
    seconds = time.monotonic() - started_at
    # VmHWM is the process's peak resident memory.
    (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{cluster.pid(node_id)}/status").read_text())
    return {"seconds": seconds, "peak_rss_bytes": int(peak_kib) * 1024}


def _summarize_replacement(data: Json) -> Iterator[Row]:
    stores = data["kvstore"], data["etcd"]
    # Compare the best rounds: etcd sometimes takes 7 s longer than usual, which could skew a median of so few rounds.
    times, etcd_times = ([min(result["seconds"] for result in rounds)] for rounds in stores)
    yield compare_samples(f"Replacing a node with {data['keys']:,} keys, best round", times, etcd_times, " s")
    peak, etcd_peak = (max(result["peak_rss_bytes"] for result in rounds) / MB for rounds in stores)
    yield compare_samples("Peak memory of the new node", [peak], [etcd_peak], " MB")


SUITE: Final = Suite(
    "membership",
    "Compare adding, removing and replacing nodes with etcd.",
    {
        "member-changes": Benchmark(_measure_changes, _summarize_changes, requires=("etcd",)),
        "replacement": Benchmark(_measure_replacement, _summarize_replacement, requires=("etcd",)),
    },
)
