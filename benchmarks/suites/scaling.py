"""Benchmarks of kvstore's resource usage, and of its throughput with more nodes."""

import time
from collections.abc import Iterator
from typing import Final

import uvloop

from benchmarks import Json, message_cost
from benchmarks.harness import Benchmark, Harness, Row, Suite, compare_rounds, compare_samples


def _measure_nodes(harness: Harness) -> Json:
    generators = {str(nodes): harness.start_load_generator(harness.start_cluster(nodes=nodes)) for nodes in (3, 5)}
    return harness.run_on_each_generator(generators, harness.settings.client_library_workload("put"))


def _summarize_nodes(data: Json) -> Iterator[Row]:
    yield compare_rounds("Puts, 5 vs 3 nodes", data["5"], data["3"])


def _measure_commits(harness: Harness) -> Json:
    """Count the synced SQLite commits of the Paxos log, including those of start-up, to show the effect of batching."""
    cluster, workload = harness.start_cluster(), harness.settings.client_library_workload("put")
    harness.start_load_generator(cluster).run(workload)
    return {
        "in_flight": workload.in_flight,
        "puts": cluster.read_revision(cluster.leader()) - 1,  # an empty store is at revision 1
        "commits": {str(i): cluster.read_metric(i, "kvstore_log_commits_total") for i in cluster.node_ids},
    }


def _summarize_commits(data: Json) -> Iterator[Row]:
    per_put = max(data["commits"].values()) / data["puts"]
    yield Row(f"Log commits per put, {data['in_flight']} in flight", f"{per_put:.4f}")


def _measure_idle(harness: Harness) -> Json:
    """Measure each node's CPU usage without client requests, in percent of one core."""
    settings, cluster = harness.settings, harness.start_cluster()
    time.sleep(2 * settings.settle_s)  # let the cluster become idle
    before, start = cluster.cpu_seconds(), time.monotonic()
    time.sleep(settings.idle_s)
    elapsed_s = time.monotonic() - start
    percent = {node: (after - before[node]) / elapsed_s * 100 for node, after in cluster.cpu_seconds().items()}
    return {"leader": cluster.leader(), "percent": percent}


def _summarize_idle(data: Json) -> Iterator[Row]:
    percent = max(data["percent"].values())
    yield Row("Idle CPU usage of the busiest node", f"{percent:.1f}% of a core")


def _measure_messages(harness: Harness) -> Json:
    return harness.run_alternating(
        {
            "own": lambda: uvloop.run(message_cost.measure(message_cost.own_link(), harness.settings)),
            "grpcio": lambda: uvloop.run(message_cost.measure(message_cost.grpcio_link(), harness.settings)),
        }
    )


def _summarize_messages(data: Json) -> Iterator[Row]:
    own, grpcio = ([result["cpu_us"] for result in data[name]] for name in ("own", "grpcio"))
    yield compare_samples("CPU time of a Paxos message, our HTTP/2 vs grpcio", own, grpcio, " µs")


SUITE: Final = Suite(
    "scaling",
    "Measure CPU cost and scaling with nodes.",
    {
        "nodes": Benchmark(_measure_nodes, _summarize_nodes),
        "commits": Benchmark(_measure_commits, _summarize_commits),
        "idle": Benchmark(_measure_idle, _summarize_idle),
        "messages": Benchmark(_measure_messages, _summarize_messages, takes_baseline=False),
    },
)
