"""Benchmarks of file growth, snapshots and the cost of integrity checks.

Each node has two SQLite files: acceptor.db, the Paxos log, and state.db, the key-value database.
`settings.keys` and `settings.large_key_count` are the numbers of keys in a small and in a large database.
"""

import sqlite3
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from random import Random
from statistics import median
from typing import Final

from kvclient import Client, KvError
from kvproto.command_pb2 import CommandBatch

from benchmarks import Json
from benchmarks.clusters import Cluster, wait_until
from benchmarks.harness import MB, Benchmark, Harness, Row, Suite, compare_put_p99, compare_rounds
from benchmarks.load.generator import LoadGenerator
from benchmarks.settings import Settings
from benchmarks.suites.scaling import sample_idle_cpu
from kvstore.state.database.connection import open_state
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store

_TIMEOUT_S: Final = 600.0
_VACUUM_QUIET_S: Final = 15.0
"""Vacuuming is incremental. It counts as finished once the file sizes have been stable for this long."""
_CATCH_UP_VALUE_BYTES: Final = 1_000


def _measure_file_sizes(harness: Harness) -> Json:
    """Overwrite a small key space many times, compact it, and measure the files."""
    settings, cluster = harness.settings, harness.start_cluster()
    passes = settings.large_key_count // settings.keys
    harness.write_keys(cluster, settings.keys, times=passes)
    harness.show_progress("compacting and vacuuming")
    # A physical compaction waits only for the node that receives the request, so send one to each node.
    for endpoint in cluster.endpoints_leader_first():
        with Client(endpoint) as client:
            # The put creates a new revision to compact at, since no revision can be compacted twice.
            client.maintenance.compact(client.put("compacted", endpoint).revision, physical=True, timeout=_TIMEOUT_S)

    def is_stable() -> bool:
        before = _read_sizes(cluster, "state.db")
        time.sleep(_VACUUM_QUIET_S)
        return _read_sizes(cluster, "state.db") == before

    wait_until(is_stable, "state.db to stop shrinking", timeout_s=_TIMEOUT_S)
    return {
        "puts": passes * settings.keys,
        "keys": settings.keys,
        "log_bytes": _read_sizes(cluster, "acceptor.db"),
        "state_bytes": _read_sizes(cluster, "state.db"),
    }


def _read_sizes(cluster: Cluster, database: str) -> dict[str, int]:
    """Return the size in bytes of a SQLite database on each node, including its WAL."""
    return {str(i): sum(p.stat().st_size for p in cluster.node_dir(i).glob(f"{database}*")) for i in cluster.node_ids}


def _summarize_file_sizes(data: Json) -> Iterator[Row]:
    for database, field in (("acceptor.db", "log_bytes"), ("state.db", "state_bytes")):
        size_mb = max(data[field].values()) / MB
        label = f"`{database}` after {data['puts']:,} puts to {data['keys']:,} keys and compaction"
        yield Row(label, f"{size_mb:.1f} MB")


@contextmanager
def _record_put_p99(generator: LoadGenerator, settings: Settings, data: Json) -> Iterator[None]:
    """Run a light put load before and during the block, and add both p99 latencies to `data`."""
    workload = settings.client_library_workload("put", in_flight=4, keys=settings.large_key_count)
    # The baseline runs four times as long as an ordinary measurement.
    data["before_p99_ms"] = generator.run(replace(workload, seconds=4 * settings.seconds))["p99_ms"]
    generator.start(workload)
    yield
    data["during_p99_ms"] = generator.stop()["p99_ms"]


def _measure_snapshot(harness: Harness) -> Json:
    """Save a snapshot from the leader while a client writes."""
    settings, cluster = harness.settings, harness.start_cluster()
    generator = harness.start_load_generator(cluster)
    harness.write_keys(cluster, settings.large_key_count)
    data = {"keys": settings.large_key_count}
    with Client(cluster.endpoint(cluster.leader())) as client, _record_put_p99(generator, settings, data):
        data["snapshot_bytes"] = client.maintenance.snapshot(harness.scratch / "snapshot.db")
    return data


def _summarize_snapshot(data: Json) -> Iterator[Row]:
    yield compare_put_p99(f"a snapshot of {data['keys']:,} keys ({data['snapshot_bytes'] / MB:,.0f} MB)", data)


def _measure_catch_up(harness: Harness) -> Json:
    """Restart a follower that has missed many writes, while a client keeps writing."""
    settings, cluster = harness.settings, harness.start_cluster()
    generator = harness.start_load_generator(cluster)
    leader, follower = cluster.leader(), cluster.find_follower()
    cluster.kill(follower)
    harness.write_keys(cluster, settings.large_key_count, value_bytes=_CATCH_UP_VALUE_BYTES)

    def has_reached(revision: int) -> bool:
        cluster.check_alive(follower)
        with suppress(KvError):
            return cluster.read_revision(follower, timeout_s=1.0) >= revision
        return False

    data: Json = {"lag_bytes": settings.large_key_count * _CATCH_UP_VALUE_BYTES}
    with _record_put_p99(generator, settings, data):
        target_revision, start = cluster.read_revision(leader), time.monotonic()
        cluster.restart(follower)
        wait_until(lambda: has_reached(target_revision), f"node {follower} to catch up", timeout_s=_TIMEOUT_S)
        data["catch_up_s"] = time.monotonic() - start
    return data


def _summarize_catch_up(data: Json) -> Iterator[Row]:
    label = f"Catch-up of a follower that is {data['lag_bytes'] / MB:,.0f} MB behind"
    yield Row(label, f"{data['catch_up_s']:.1f} s")
    yield compare_put_p99("the catch-up", data)


def _measure_scrub(harness: Harness) -> Json:
    """Compare idle CPU usage with and without a running scrub (background checksum verification)."""
    settings, cluster = harness.settings, harness.start_cluster()
    keys = settings.large_key_count // 10  # Enough for the scrub to outlast the sampling period.
    idle_percent = sample_idle_cpu(cluster, settings)
    harness.write_keys(cluster, keys)
    for node_id in cluster.node_ids:
        cluster.restart(node_id)  # Every start triggers a scrub.
        cluster.wait_serving()
    return {"keys": keys, "idle_percent": idle_percent, "scrubbing_percent": sample_idle_cpu(cluster, settings)}


def _summarize_scrub(data: Json) -> Iterator[Row]:
    percent = max(data["scrubbing_percent"][node] - idle for node, idle in data["idle_percent"].items())
    yield Row(f"CPU usage of scrubbing {data['keys']:,} keys", f"{percent:.1f}% of a core")


def _measure_high_water(harness: Harness) -> Json:
    """Compare put throughput with and without updates of the high-water file.

    A node records in that file where its log ends, so that it can detect a rollback: the loss of the latest records.
    """
    never_updates_file = [sys.executable, "-m", "benchmarks.no_high_water"]
    generators = {
        "with": harness.start_load_generator(harness.start_cluster()),
        "without": harness.start_load_generator(harness.start_cluster(command=never_updates_file)),
    }
    # Run the same puts on both clusters in turn. Use extra rounds, because a single round is too noisy.
    return harness.run_on_each_generator(
        generators, harness.settings.client_library_workload("put"), rounds=3 * harness.settings.rounds
    )


def _summarize_high_water(data: Json) -> Iterator[Row]:
    label = "Puts with vs without log rollback detection"
    yield compare_rounds(label, data["with"], data["without"])


def _measure_stamps(harness: Harness) -> Json:
    """Fill a state database, look up random times in it, and compare its history with a copy that has no stamps."""
    revisions, start_ms, path = (
        harness.settings.large_key_count,
        time.time_ns() // 1_000_000,
        harness.scratch / "stamps.db",
    )
    with closing(open_state(path)) as connection:
        store = Store(connection)
        for slot in range(revisions // 10):
            puts = [{"put": {"key": b"%d" % ((10 * slot + n) % 1000), "value": bytes(100)}} for n in range(10)]
            store.apply(slot, CommandBatch(origin={"time_ms": start_ms + slot}, entries=puts))
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    with closing(open_state(path)) as connection:
        store, lookups_ms = Store(connection), []  # reopened, so that its caches are empty
        for slot in Random(0).sample(range(revisions // 10), 100):
            began = time.perf_counter()
            revision = store.stamps.revision_at(start_ms + slot)
            lookups_ms.append((time.perf_counter() - began) * 1000)
            assert revision == 10 * slot + 11
    others = "id, revision, create_revision, version, lease, previous, value_length, header_checksum, record_checksum"
    sizes = []
    for stamp in ("time_ms, author, stamp_checksum,", ""):
        with closing(sqlite3.connect("")) as copy:
            copy.execute("PRAGMA page_size = 65536")  # so that little is lost to rounding
            copy.execute("ATTACH ? AS state", (str(path),))
            copy.execute(f"CREATE TABLE copy AS SELECT {others}, {stamp} header, key, record FROM revisions")
            sizes.append(copy.execute("PRAGMA page_count").fetchone()[0] * 65536)
    return {"revisions": revisions, "stamp_bytes": sizes[0] - sizes[1], "lookup_ms": median(lookups_ms)}


def _summarize_stamps(data: Json) -> Iterator[Row]:
    size, lookup_ms = data["stamp_bytes"] / data["revisions"], data["lookup_ms"]
    yield Row("Size of a change's time and author", f"{size:.1f} bytes")
    label = f"Finding the revision for a time among {data['revisions']:,}"
    yield Row(label, f"{lookup_ms:.2f} ms")


SUITE: Final = Suite(
    "storage",
    "Measure file growth, snapshots and integrity checks.",
    {
        "file-sizes": Benchmark(_measure_file_sizes, _summarize_file_sizes),
        "snapshot": Benchmark(_measure_snapshot, _summarize_snapshot),
        "catch-up": Benchmark(_measure_catch_up, _summarize_catch_up),
        "scrub": Benchmark(_measure_scrub, _summarize_scrub),
        "stamps": Benchmark(_measure_stamps, _summarize_stamps, takes_baseline=False),
        "high-water": Benchmark(_measure_high_water, _summarize_high_water, takes_baseline=False),
    },
)
