"""Watches by the thousand on one node: how late events are, what they cost, and what others notice of it."""

from typing import Any, Final

from benchmarks.errors import BenchmarkError
from benchmarks.figures import Bench
from benchmarks.stores import Store
from benchmarks.stores.etcd_api import leader_of
from benchmarks.stores.port import cpu_s, resident_bytes

__all__ = ["many_watches"]

_STREAMS: Final = 100
_OTHER_KEYS: Final = 1 << 24
"""Keys from here on are nobody's: for puts that only others could disturb."""


def many_watches(store: Store, bench: Bench) -> dict[str, Any]:
    """All at the leader, which has the most to do. The keys are ten times as many as other figures use."""
    sizes = bench.sizes
    watches = 10 * sizes.keys
    endpoints = store.leader_first()
    leader = store.leader()
    found: dict[str, Any] = {"watches": watches, "watches_prefix": _STREAMS}
    each = watches // _STREAMS
    with bench.driver("watchers", endpoints) as writer:
        writer.stamp(count=200, per_second=200, keys=100, first=_OTHER_KEYS, value_bytes=sizes.value_bytes)
        pid = store.pid(leader)

        bench.steps.step(f"{watches:,} watches of as many keys")
        before = resident_bytes(pid)
        with bench.driver("watchers", endpoints) as watchers:
            watchers.watch(streams=_STREAMS, each=each, kind="distinct")
            puts = int(200 * sizes.seconds)
            writer.stamp(count=puts, per_second=200, keys=watches, value_bytes=sizes.value_bytes)
            events = watchers.events(puts)
            found["distinct"] = {"events": events, "grown": resident_bytes(pid) - before}

        bench.steps.step(f"{watches:,} watches of one key")
        quiet = {"count": int(200 * sizes.seconds), "per_second": 200, "keys": 100, "first": _OTHER_KEYS}
        quiet["value_bytes"] = sizes.value_bytes
        rounds = []
        with bench.driver("watchers", endpoints) as watchers, bench.driver("watchers", endpoints) as others:
            watchers.watch(streams=_STREAMS, each=each, kind="one")
            for _ in range(sizes.rounds):
                undisturbed = others.stamp(**quiet)
                others.begin_stamp(**quiet)
                writer.stamp(count=1, per_second=1, keys=1, value_bytes=sizes.value_bytes)
                events = watchers.events(watches)
                rounds.append({"events": events, "before": undisturbed, "puts": others.end_stamp()})
            found["one"] = {"rounds": rounds, "grown": resident_bytes(pid) - before}

        bench.steps.step(f"{_STREAMS} watches of all keys")
        with bench.driver("watchers", endpoints) as watchers:
            watchers.watch(streams=_STREAMS, each=1, kind="prefix")
            count, busy = int(1000 * sizes.seconds), cpu_s(pid)
            puts_done = writer.stamp(count=count, per_second=1000, keys=sizes.keys, value_bytes=sizes.value_bytes)
            events = watchers.events(count * _STREAMS)
            cpu_us = (cpu_s(pid) - busy) / (count * _STREAMS) * 1e6
            found["prefix"] = {"puts": puts_done, "events": events, "cpu_us": cpu_us}
    if store.node_ids[leader_of(store.endpoints)] != leader:
        raise BenchmarkError(f"node {leader} has lost its leadership over it")
    return found
