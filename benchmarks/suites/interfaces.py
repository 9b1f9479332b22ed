"""Everyday jobs through each interface, on small and large inputs: beside etcd, or beside Redis for an embedded store.

The other suites measure a few calls at length. This suite measures many calls briefly, so that none goes untimed.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from benchmarks import Json
from benchmarks.harness import Benchmark, Harness, Suite, compare_rounds
from benchmarks.interfaces import grpc_api, jobs, json_api, libraries, shell
from benchmarks.interfaces.jobs import Client, Connect, Job
from benchmarks.suites import embedded

_ROUND_SHARE: Final = 0.15  # of the usual length of a round, so that the whole suite takes under five minutes

_COMMON_JOBS: Final = {
    "get": jobs.get("Get"),
    "get-100kb": jobs.get("Get of 100 kB", 100_000),
    "range-100": jobs.read_range(100),
    "range-20000": jobs.read_range(20_000),
    "put": jobs.put("Put"),
    "txn": jobs.swap("Compare and put"),
    "txn-gets": jobs.get_all(100),
    "txn-puts": jobs.put_all(100),
    "delete-100": jobs.put_and_delete("Put 100 keys and delete them", 100),
    "lease": jobs.grant_and_revoke(),
    "renewal": jobs.renew(),
    "lock": jobs.lock("Lock and unlock"),
    "event": jobs.put_to_event("From a put to its event on all three nodes"),
    "put-100kb": jobs.put("Put of 100 kB", 100_000),
}
_CONCURRENT_JOBS: Final = {
    "gets-32": jobs.get("Gets from 32 connections", connections=32),
    "puts-32": jobs.put("Puts from 32 connections", connections=32),
    "txns-32": jobs.swap("Compare and put from 32 connections", connections=32),
}
_GRPC_JOBS: Final = {
    "lock-200": jobs.lock("Lock and unlock with 200 waiters", waiters=200),
    "event-100kb": jobs.put_to_event("From a put of 100 kB to its events", 100_000),
    "put-1mb": jobs.put("Put of 1 MB", 1_000_000),
}
_SHELL_JOBS: Final = {
    "put": shell.command("`put`", "put jobs/key value", prints=b"OK", revisions=1),
    "get": shell.get("`get`", 1),
    "get-20000": shell.get("`get --prefix` of 20,000 keys", 20_000),
    "txn": shell.transaction(100),
    "lease": shell.lease_grant(),
    "lock": shell.command("`lock` around `echo`", "lock jobs/lock -- echo held", prints=b"held", revisions=2),
    "members": shell.command("`member list`", "member list", prints=b"127.0.0.1"),
}
_SCRIPT_JOBS: Final = {
    "puts-50": shell.script("50 puts in a script", 50, is_writing=True),
    "gets-50": shell.script("50 gets in a script", 50, is_writing=False),
}


def _in_short_rounds(benchmark: Benchmark) -> Benchmark:
    def measure(harness: Harness) -> Json:
        usual = harness.settings
        harness.settings = replace(usual, seconds=usual.seconds * _ROUND_SHARE, warmup_s=usual.warmup_s * _ROUND_SHARE)
        return benchmark.measure(harness)

    return replace(benchmark, measure=measure)


def _compare(
    interface: str, connect: Connect[Client], jobs_by_name: Mapping[str, Job[Client]], *requires: str
) -> dict[str, Benchmark]:
    """Return a benchmark of each job through one interface."""

    def compare(job: Job[Client]) -> Benchmark:
        return Benchmark(
            lambda harness: harness.compare_clusters(harness.shared_stores(), partial(jobs.time_job, job, connect)),
            lambda data: [compare_rounds(job.label, data["kvstore"], data["etcd"], "mean_ms")],
            requires=("etcd", *requires),
        )

    return {f"via-{interface}-{name}": compare(job) for name, job in jobs_by_name.items()}


_INTERFACES: Final = {
    "Single shell commands": _compare("shell", shell.connect, _SHELL_JOBS, "etcdctl"),
    "Shell scripts": _compare("script", shell.connect, _SCRIPT_JOBS, "etcdctl"),
    "JSON": _compare("json", json_api.connect, _CONCURRENT_JOBS | _COMMON_JOBS),
    "Python": _compare("python", libraries.connect, _COMMON_JOBS, "aetcd"),
    "gRPC": _compare("grpc", grpc_api.connect, _CONCURRENT_JOBS | _COMMON_JOBS | _GRPC_JOBS),
    "Embedded, beside Redis": {f"via-embedded-{name}": benchmark for name, benchmark in embedded.JOBS.items()},
}

SUITE: Final = Suite(
    "interfaces",
    "Compare everyday jobs with etcd through the shell, JSON, Python and gRPC, and with Redis when embedded.",
    {name: _in_short_rounds(benchmark) for group in _INTERFACES.values() for name, benchmark in group.items()},
    groups={label: tuple(group) for label, group in _INTERFACES.items()},
)
