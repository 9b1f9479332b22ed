"""Benchmarks that run the same workload against kvstore and etcd in alternating rounds.

A *lone* request is the only one in flight.
"""

import signal
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, Literal

from benchmarks import BenchmarkError, Json
from benchmarks.clusters import Cluster
from benchmarks.harness import Benchmark, Harness, Rounds, Row, Suite, compare_rounds
from benchmarks.load import workloads
from benchmarks.load.generator import LoadGenerator
from benchmarks.packet_loss import private_loopback

_STORES: Final = ("kvstore", "etcd")
_LONE_AT_FOLLOWER: Final = {
    name: partial(workloads.through_follower, partial(workload, in_flight=1))
    for name, workload in (("put", workloads.puts), ("get", workloads.gets))
}


def _compare_pair(label: str, rounds: Rounds, field: str = "per_second") -> Row:
    return compare_rounds(label, rounds["kvstore"], rounds["etcd"], field)


def compare_workload(label: str, workload: Callable[[workloads.Runner], Awaitable[Json]]) -> Benchmark:
    """Return a benchmark of both stores' throughput."""
    return Benchmark(
        lambda harness: harness.compare_clusters(harness.shared_stores(), workload),
        lambda data: [_compare_pair(label, data)],
        requires=("etcd",),
    )


def _compare_libraries(label: str, operation: Literal["put", "get"], in_flight: int) -> Benchmark:
    """Return a benchmark of each store with its own Python library.

    It compares the median latency if `in_flight` is 1, and the throughput otherwise. A baseline is called through
    this build's client.
    """

    def run(harness: Harness, cluster: Cluster, generator: LoadGenerator) -> Json:
        cpu_s = cluster.total_cpu_seconds()
        result = generator.run(harness.settings.client_library_workload(operation, in_flight=in_flight))
        if result["errors"]:
            raise BenchmarkError(f"{cluster.name}: requests failed: {result['error_examples']}")
        workloads.run(workloads.Runner.wait_until_nodes_caught_up, cluster, harness.settings)
        return result | {"server_cpu_us": (cluster.total_cpu_seconds() - cpu_s) / max(1, result["completed"]) * 1e6}

    def measure(harness: Harness) -> Json:
        variants = {}
        for name, cluster in harness.shared_stores().items():
            harness.write_keys(cluster, harness.settings.keys)
            variants[name] = partial(run, harness, cluster, harness.start_load_generator(cluster))
        return harness.run_alternating(variants)

    field = "p50_ms" if in_flight == 1 else "per_second"
    requires = ("etcd", "aetcd")
    return Benchmark(measure, lambda data: [_compare_pair(label, data, field)], requires)


def _compare_failover(label: str, fault: signal.Signals, *, drops_packets: bool = False) -> Benchmark:
    def measure(harness: Harness) -> Json:
        if drops_packets:
            harness.enter_context(private_loopback())
        stores = harness.start_stores()
        return harness.compare_clusters(stores, partial(workloads.failover, fault=fault, drops_packets=drops_packets))

    def summarize(data: Json) -> Iterator[Row]:
        yield _compare_pair(label, data, "outage_ms")
        ours, theirs = (max(result["outage_ms"] for result in data[store]) for store in _STORES)
        yield Row(f"Longest of {len(data['kvstore'])} outages", f"{ours:,.0f} ms vs {theirs:,.0f} ms")

    return Benchmark(measure, summarize, requires=("etcd",))


SUITE: Final = Suite(
    "compare",
    "Compare throughput and latency with etcd.",
    # These benchmarks share their clusters, so those that leave much data behind come last. `get` must precede the
    # benchmarks of the Python libraries, which overwrite the values that `get` expects to read.
    {
        "put": compare_workload("Puts, 256 in flight", workloads.puts),
        "get": compare_workload("Gets, 256 in flight", workloads.gets),
        "follower-put": compare_workload("Lone puts at a follower", _LONE_AT_FOLLOWER["put"]),
        "follower-get": compare_workload("Lone gets at a follower", _LONE_AT_FOLLOWER["get"]),
        "python-put": _compare_libraries("Puts from Python, 256 in flight", "put", in_flight=256),
        "lone-put": _compare_libraries("Latency of a lone put from Python", "put", in_flight=1),
        "lone-get": _compare_libraries("Latency of a lone get from Python", "get", in_flight=1),
        "txn": compare_workload("Compare-and-put transactions", workloads.transactions),
        "leased-put": compare_workload("Puts with a lease", workloads.leased_puts),
        "page": compare_workload("Pages of 500 keys", workloads.pages),
        "old-page": compare_workload("Pages at an older revision", partial(workloads.pages, older=True)),
        "list": compare_workload("Lists of 10,000 keys", workloads.full_lists),
        "count": compare_workload("Counts of 10,000 keys", workloads.counts),
        "mixed": compare_workload("Mixed reads, writes and watches", workloads.mixed),
        "fan-out": compare_workload("Watch fan-out, events", workloads.watch_fan_out),
        "replay": compare_workload("Watch replay, events", workloads.watch_replay),
        "replay-prev-kv": compare_workload(
            "Watch replay with prev_kv, events", partial(workloads.watch_replay, prev_kv=True)
        ),
        "bulk-load": compare_workload("Bulk load, keys", workloads.bulk_load),
        "range-delete": compare_workload("Range delete, keys", workloads.range_delete),
        "lease-grant": compare_workload("Lease grants", workloads.lease_grants),
        "large-put": compare_workload("Puts of 100 kB", workloads.large_puts),
    },
)
FAILOVER_SUITE: Final = Suite(
    "failover",
    "Compare the write outage after a leader failure with etcd.",
    {
        "killed-leader": _compare_failover("Write outage, leader killed", signal.SIGKILL),
        "frozen-leader": _compare_failover("Write outage, leader frozen", signal.SIGSTOP),
        "vanished-host": _compare_failover("Write outage, leader's host vanished", signal.SIGSTOP, drops_packets=True),
    },
)
