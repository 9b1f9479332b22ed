"""Benchmarks that run the same workload against kvstore and other stores.

Except in `footprint`, all clusters stay up throughout, so that their rounds alternate within seconds.
"""

import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import pairwise
from statistics import median
from typing import Final

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster, Etcd, KvStore, PySyncObj, ZooKeeper, wait_until
from benchmarks.harness import MB, Benchmark, Harness, Rounds, Row, Settings, Suite, compare_rates, compare_samples
from benchmarks.load.generator import LoadGenerator
from benchmarks.load.h2load import UnaryWorkload, run_unary
from benchmarks.load.loops import percentile

_STORES: Final = ("kvstore", "etcd")
_OPERATION_LABELS: Final = {"put": "Puts", "get": "Linearizable gets"}
_THROUGHPUT_TARGETS: Final = {("put", "64"): 2.5, ("put", "256"): 3.0, ("get", "256"): 3.0}
_UNARY_WORKLOADS: Final = {
    "put": UnaryWorkload("put"),
    "get": UnaryWorkload("get"),
    "sequential_put": UnaryWorkload("put", connections=1, streams=1),
    "json_put": UnaryWorkload("json-put", connections=16, streams=1),
}
_PROBE_STEP_S: Final = 0.5
_FAILOVER_TIMEOUT_S: Final = 30.0


def _measure_throughput(harness: Harness, cluster_types: Sequence[type[Cluster]] = (KvStore, Etcd)) -> Json:
    """Measure puts and gets through each store's asyncio client at each concurrency level."""
    settings = harness.settings
    writers = {store.name: harness.start_generator(harness.start_cluster(store)) for store in cluster_types}
    for generator in writers.values():
        generator.run(settings.make_workload("put"))  # Warm up.
        harness.fill(generator, settings.keys)
    # A PySyncObj read is a local dictionary lookup, which is not comparable.
    readers = {name: generator for name, generator in writers.items() if name != PySyncObj.name}
    levels = settings.in_flight
    return {
        "put": {str(n): harness.compare(writers, settings.make_workload("put", in_flight=n)) for n in levels},
        "get": {str(n): harness.compare(readers, settings.make_workload("get", in_flight=n)) for n in levels},
    }


def _summarize_throughput(data: Json) -> Iterator[Row]:
    for operation, label in _OPERATION_LABELS.items():
        for level, rounds in data[operation].items():
            if level == "1":
                yield _latency_row(f"{label}, 1 in flight, p50", rounds, "p50_ms", 1.2 if operation == "put" else None)
            else:
                yield _rate_row(f"{label}, {level} in flight", rounds, _THROUGHPUT_TARGETS.get((operation, level)))


def _summarize_all_stores(data: Json) -> Iterator[Row]:
    for operation, levels in data.items():
        for level, rounds in levels.items():
            rates = (f"{store} {median(result['per_second'] for result in rounds[store]):,.0f}" for store in rounds)
            yield Row(f"{operation.capitalize()}s per second, {level} in flight", "; ".join(rates))


def _measure_unary(harness: Harness) -> Json:
    """Measure one RPC per operation, as etcd clients send them, without the cost of a Python client."""
    clusters = harness.start_cluster(), harness.start_cluster(Etcd)
    return {
        name: harness.alternate({c.name: partial(run_unary, workload, c, harness.settings) for c in clusters})
        for name, workload in _UNARY_WORKLOADS.items()
    }


def _summarize_unary(data: Json) -> Iterator[Row]:
    yield _latency_row("gRPC puts, 1 in flight, mean", data["sequential_put"], "mean_ms", 1.1)
    yield _rate_row("gRPC puts, 256 in flight", data["put"], 1.5)
    yield _rate_row("gRPC linearizable gets, 256 in flight", data["get"], 2)
    yield _rate_row("JSON puts over HTTP/1.1, 16 in flight", data["json_put"], 0.3)


def _measure_clients(harness: Harness) -> Json:
    """Measure puts through the blocking kvclient, and through unmodified etcd client libraries."""
    settings = harness.settings
    kvstore, etcd = harness.start_cluster(), harness.start_cluster(Etcd)
    data: Json = {}
    for client, etcd_client, in_flight in (
        ("kvclient-blocking", "etcd3", settings.threads),
        ("etcd3", "etcd3", settings.threads),
        ("aetcd", "aetcd", settings.in_flight[-2]),
    ):
        generators = {
            "kvstore": harness.start_generator(kvstore, client),
            "etcd": harness.start_generator(etcd, etcd_client),
        }
        rounds = harness.compare(generators, settings.make_workload("put", in_flight=in_flight))
        data[client] = {"in_flight": in_flight, **rounds}
    return data


def _summarize_clients(data: Json) -> Iterator[Row]:
    for client, label, target in (
        ("kvclient-blocking", "Puts, blocking kvclient vs python-etcd3, {} threads", 5),
        ("etcd3", "Puts, python-etcd3 on both, {} threads", 1),
        ("aetcd", "Puts, aetcd on both, {} in flight", 1),
    ):
        yield _rate_row(label.format(data[client]["in_flight"]), data[client], target)


def _measure_failover(harness: Harness) -> Json:
    """Measure how long writes stop when the leader is killed, including the client's time to find the new one."""
    settings = harness.settings
    clusters = harness.start_cluster(), harness.start_cluster(Etcd)
    variants = {c.name: partial(_kill_leader, c, harness.start_generator(c), settings) for c in clusters}
    return harness.alternate(variants, rounds=settings.rounds * settings.kills_per_round)


def _kill_leader(cluster: Cluster, generator: LoadGenerator, settings: Settings) -> Json:
    leader = cluster.find_leader()
    generator.call("start_probe", value_bytes=settings.value_bytes)
    time.sleep(_PROBE_STEP_S)
    killed_at = time.monotonic()
    cluster.kill(leader)
    time.sleep(settings.probe_s)
    ack_times = generator.call("stop_probe")
    # An acknowledgement just after the kill may be the old leader's, so keep probing until a later one arrives.
    while max(ack_times, default=0) < killed_at + _PROBE_STEP_S:
        if time.monotonic() > killed_at + _FAILOVER_TIMEOUT_S:
            raise BenchmarkError(f"{cluster.name} did not resume writes within {_FAILOVER_TIMEOUT_S:g} s")
        generator.call("start_probe", value_bytes=settings.value_bytes)
        time.sleep(_PROBE_STEP_S)
        ack_times += generator.call("stop_probe")
    cluster.restart(leader)
    cluster.wait_serving()
    time.sleep(settings.settle_s)
    return {"outage_ms": find_outage(ack_times, killed_at) * 1000}


def find_outage(ack_times: Sequence[float], killed_at: float) -> float:
    """Return the longest interval between consecutive acknowledgements that ends after the kill."""
    if not ack_times[0] <= killed_at < ack_times[-1]:
        raise BenchmarkError("puts must be acknowledged both before and after the leader is killed")
    return max(end - start for start, end in pairwise(ack_times) if end > killed_at)


def _summarize_failover(data: Json) -> Iterator[Row]:
    kvstore, etcd = (sorted(kill["outage_ms"] for kill in data[store]) for store in _STORES)
    for statistic, rank in (("p50", 50), ("maximum", 100)):
        label = f"Write outage, {statistic} of {len(kvstore)} leader kills"
        yield compare_samples(label, [percentile(kvstore, rank)], [percentile(etcd, rank)], " ms", at_most=0.4)


def _measure_footprint(harness: Harness) -> Json:
    """Measure memory, disk space and crash recovery time with a large key space, one store at a time."""
    settings, data = harness.settings, {}
    for cluster_type in (Etcd, KvStore):
        cluster = harness.start_cluster(cluster_type)
        generator = harness.start_generator(cluster)
        fill_rate = harness.fill(generator, settings.large_keys)
        generator.close()
        time.sleep(3 * settings.settle_s)
        harness.show_progress(f"restarting {cluster.name}")
        data[cluster.name] = {
            "keys": settings.large_keys,
            "fill_per_second": fill_rate,
            "rss_bytes": cluster.rss_bytes(),
            "disk_bytes": cluster.disk_bytes(),
            "follower_restart_s": [_time_restart(cluster, [cluster.find_follower()]) for _ in range(settings.rounds)],
            "cluster_restart_s": [_time_restart(cluster, cluster.node_ids) for _ in range(settings.rounds)],
            "rss_bytes_after_restart": cluster.rss_bytes(),
        }
        cluster.stop()
    return data


def _time_restart(cluster: Cluster, node_ids: Sequence[int]) -> float:
    """Kill and restart nodes. Return the seconds until the first one listed serves a linearizable read."""

    def poll() -> bool:
        for node_id in cluster.node_ids:
            cluster.check_alive(node_id)
        return cluster.is_serving(node_ids[0], timeout_s=0.25)  # This timeout limits the result's resolution.

    for node_id in node_ids:
        cluster.kill(node_id)
    start = time.monotonic()
    for node_id in node_ids:
        cluster.restart(node_id)
    wait_until(poll, f"{cluster.name} node {node_ids[0]} to serve a read", timeout_s=240)
    elapsed_s = time.monotonic() - start
    cluster.wait_serving()
    return elapsed_s


def _summarize_footprint(data: Json) -> Iterator[Row]:
    size = f"{data['kvstore']['keys']:,} keys"
    for label, field, target in (("Memory", "rss_bytes", 0.4), ("Disk space", "disk_bytes", None)):
        kvstore, etcd = ([max(data[store][field].values()) / MB] for store in _STORES)
        yield compare_samples(f"{label} of the largest node, {size}", kvstore, etcd, " MB", at_most=target)
    for label, field in (("Follower", "follower_restart_s"), ("Cluster", "cluster_restart_s")):
        kvstore, etcd = ([median(data[store][field])] for store in _STORES)
        yield compare_samples(f"{label} restart to first read, {size}", kvstore, etcd, " s", at_most=0.5)


def _rate_row(label: str, rounds: Rounds, target: float | None) -> Row:
    return compare_rates(label, rounds["kvstore"], rounds["etcd"], at_least=target)


def _latency_row(label: str, rounds: Rounds, field: str, target: float | None) -> Row:
    kvstore, etcd = ([result[field] for result in rounds[store]] for store in _STORES)
    return compare_samples(label, kvstore, etcd, " ms", at_most=target)


SUITE: Final = Suite(
    "compare",
    "Compare with etcd, ZooKeeper and PySyncObj.",
    {
        "throughput": Benchmark(_measure_throughput, _summarize_throughput, ("etcd", "aetcd")),
        "unary": Benchmark(_measure_unary, _summarize_unary, ("etcd", "h2load")),
        "failover": Benchmark(_measure_failover, _summarize_failover, ("etcd", "aetcd")),
        "clients": Benchmark(_measure_clients, _summarize_clients, ("etcd", "aetcd", "etcd3")),
        "footprint": Benchmark(_measure_footprint, _summarize_footprint, ("etcd", "aetcd")),
        "all-stores": Benchmark(
            partial(_measure_throughput, cluster_types=(KvStore, Etcd, ZooKeeper, PySyncObj)),
            _summarize_all_stores,
            ("etcd", "aetcd", "zookeeper", "java", "kazoo", "pysyncobj"),
        ),
    },
)
