"""Benchmarks of kvstore's resource usage, and of its throughput with more nodes and clients."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Final

import uvloop

from benchmarks import Json, message_cost
from benchmarks.clusters import Cluster
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_rounds, compare_samples
from benchmarks.settings import Settings

_OVERLOAD_IN_FLIGHT_PER_CLIENT: Final = 32


def _measure_nodes(harness: Harness) -> Json:
    generators = {str(nodes): harness.start_load_generator(harness.start_cluster(nodes=nodes)) for nodes in (3, 5)}
    return harness.run_on_each_generator(generators, harness.settings.client_library_workload("put"))


def _summarize_nodes(data: Json) -> Iterator[Row]:
    yield compare_rounds("Puts, 5 vs 3 nodes", data["5"], data["3"])


def _measure_overload(harness: Harness) -> Json:
    """Measure goodput and peak memory at the concurrency that saturates the cluster, and at a multiple of that."""
    settings, cluster = harness.settings, harness.start_cluster()
    generator = harness.start_load_generator(cluster)
    workload = settings.client_library_workload("put", in_flight=_OVERLOAD_IN_FLIGHT_PER_CLIENT)

    def run(in_flight: int) -> Json:
        harness.show_progress(f"{in_flight} puts in flight")
        return generator.run(replace(workload, clients=max(1, in_flight // workload.in_flight)))

    # Measure the throughput at each of the configured, increasing numbers of puts in flight.
    ramp = [{"in_flight": level, "per_second": run(level)["per_second"]} for level in settings.overload_in_flight]
    saturation = find_saturation(ramp)
    data: Json = {"ramp": ramp, "in_flight": saturation, "factor": settings.overload_factor}
    # Under overload a put waits for most of a second, so an ordinary round would measure only how the queues fill.
    workload = replace(workload, warmup_s=10 * workload.warmup_s, seconds=3 * workload.seconds)
    for phase, in_flight in (("saturated", saturation), ("overloaded", saturation * settings.overload_factor)):
        peak = cluster.rss_bytes()
        with ThreadPoolExecutor(max_workers=1) as pool:
            rounds = [pool.submit(run, in_flight) for _ in range(settings.rounds)]
            while wait(rounds, timeout=0.1).not_done:
                peak = {node: max(peak[node], rss) for node, rss in cluster.rss_bytes().items()}
        data[phase] = [future.result() for future in rounds]
        data[f"peak_rss_bytes_{phase}"] = peak
    return data


def find_saturation(ramp: Sequence[Json]) -> int:
    """Return the lowest concurrency that reaches 95% of the highest throughput."""
    threshold = 0.95 * max(step["per_second"] for step in ramp)
    return min(int(step["in_flight"]) for step in ramp if step["per_second"] >= threshold)


def _summarize_overload(data: Json) -> Iterator[Row]:
    levels = f"{data['factor'] * data['in_flight']:,} vs {data['in_flight']:,} in flight"
    yield compare_rounds(f"Successful puts, {levels}", data["overloaded"], data["saturated"])
    peak, baseline = (max(data[f"peak_rss_bytes_{phase}"].values()) / MB for phase in ("overloaded", "saturated"))
    yield compare_samples(f"Peak memory, {levels}", [peak], [baseline], " MB")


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


def sample_idle_cpu(cluster: Cluster, settings: Settings) -> dict[str, float]:
    """Return each node's CPU usage without client requests, in percent of one core."""
    time.sleep(2 * settings.settle_s)  # let the cluster become idle
    before, start = cluster.cpu_seconds(), time.monotonic()
    time.sleep(settings.idle_s)
    elapsed_s = time.monotonic() - start
    return {node: (after - before[node]) / elapsed_s * 100 for node, after in cluster.cpu_seconds().items()}


def _measure_idle(harness: Harness) -> Json:
    cluster = harness.start_cluster()
    return {"leader": cluster.leader(), "percent": sample_idle_cpu(cluster, harness.settings)}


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
    "Measure CPU cost and scaling with nodes and load.",
    {
        "nodes": Benchmark(_measure_nodes, _summarize_nodes),
        "overload": Benchmark(_measure_overload, _summarize_overload),
        "commits": Benchmark(_measure_commits, _summarize_commits),
        "idle": Benchmark(_measure_idle, _summarize_idle),
        "messages": Benchmark(_measure_messages, _summarize_messages, takes_baseline=False),
    },
)
