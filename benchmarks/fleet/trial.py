"""One cluster under one fleet: the start, a time of idleness, a change for all, and then one fault after another."""

import asyncio
import gc
import resource
import ssl
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import psutil
import uvloop
from kvclient import Client
from kvproto.etcd.rpc_pb2 import AuthenticateRequest

from benchmarks import Json
from benchmarks.clusters import Cluster, EtcdCluster
from benchmarks.fleet.services import PREFIX, Fleet, FleetTimeout
from benchmarks.harness import Harness

HISTORY: Final = 30_000

_LOGIN: Final = AuthenticateRequest(name="service", password="password")
# etcd hashes the password at every login. At the default cost, 5,000 logins take minutes, and nothing else would show.
_ETCD_FLAGS: Final = ("--bcrypt-cost=4",)
_IDLE_RENEWALS: Final = 2  # of each service, while idleness is measured
_LAG_SAMPLE_S: Final = 0.05


async def _kill_leader(cluster: Cluster, fleet: Fleet) -> None:
    leader = await asyncio.to_thread(cluster.leader_by_metrics)
    await asyncio.to_thread(cluster.kill, leader)
    await fleet.wait_renewed()
    await asyncio.to_thread(_restart, cluster, [leader])


async def _pause_leader(cluster: Cluster, fleet: Fleet) -> None:
    leader = await asyncio.to_thread(cluster.leader_by_metrics)
    await asyncio.to_thread(cluster.pause, leader)
    await asyncio.sleep(fleet.renewal_interval_s)  # its services stay, and each has a renewal delayed
    await asyncio.to_thread(cluster.resume, leader)


async def _restart_in_turn(cluster: Cluster, _fleet: Fleet) -> None:
    for node_id in cluster.node_ids:
        await asyncio.to_thread(_restart, cluster, [node_id])


async def _kill_all(cluster: Cluster, fleet: Fleet) -> None:
    for node_id in cluster.node_ids:  # without a thread, so that no service has time to move
        cluster.kill(node_id)
    await asyncio.sleep(fleet.ttl_s)
    await asyncio.to_thread(_restart, cluster, cluster.node_ids)


def _restart(cluster: Cluster, node_ids: Sequence[int]) -> None:
    for node_id in node_ids:
        cluster.restart(node_id)
    for node_id in node_ids:
        cluster.wait_ready(node_id)


FAULTS: Final[dict[str, Callable[[Cluster, Fleet], Awaitable[None]]]] = {
    "kill": _kill_leader,
    "pause": _pause_leader,
    "rolling-restart": _restart_in_turn,
    "outage": _kill_all,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """What to run.

    Attributes:
        is_secure: Whether the services use TLS and log in with a password.
        hosts: The number of addresses from which the services connect, or 0 for one each.
        history: The number of changes to other keys before each fault.
        faults: Keys of `FAULTS`.
        learners: Further nodes, which serve clients but do not vote.
        proxies: If not 0, the services connect to this many processes of `etcd grpc-proxy`, and not to the nodes.
    """

    services: int
    ttl_s: int = 10
    is_secure: bool = False
    hosts: int = 0
    history: int = HISTORY
    faults: Iterable[str] = tuple(FAULTS)
    learners: int = 0
    proxies: int = 0


def run_trial(harness: Harness, store: type[Cluster], trial: Trial) -> Json:
    """Run a trial on a new cluster, and return the figures of each phase by its name: start, idle, change, a fault.

    If the fleet does not recover in a phase, that phase and the later ones are missing.
    """
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    flags = _ETCD_FLAGS if store is EtcdCluster else ()
    with ExitStack() as cleanup:
        cluster = harness.start_cluster(store, client_tls=trial.is_secure, flags=flags)
        cleanup.callback(cluster.stop)  # before the next store is measured
        for _ in range(trial.learners):
            cluster.add(learner=True)
        endpoints = [cluster.start_grpc_proxy(harness.settings.etcd) for _ in range(trial.proxies)] or cluster.endpoints
        make_fleet = partial(Fleet, endpoints, trial.services, ttl_s=trial.ttl_s, hosts=trial.hosts)
        if trial.is_secure:
            _require_passwords(cluster)
            fleet = make_fleet(tls=_cheap_tls(), login=_LOGIN)
        else:
            fleet = make_fleet()
        gc.disable()  # a collection would stall all services at once
        cleanup.callback(gc.enable)
        return uvloop.run(_run_phases(cluster, fleet, trial, harness.show_progress))


def _require_passwords(cluster: Cluster) -> None:
    with Client(cluster.endpoints, exactly_once=False, **cluster.client_options) as client:
        for name in ("root", _LOGIN.name):
            client.auth.add_user(name, password=_LOGIN.password)
            client.auth.add_role(name)
            client.auth.grant_role(name, name)
        client.auth.grant_permission(_LOGIN.name, "readwrite", PREFIX, prefix=True)
        client.auth.enable()


def _cheap_tls() -> ssl.SSLContext:
    """Return a context with which handshakes do not make the load the limit."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_ecdh_curve("prime256v1")  # OpenSSL may be configured to prefer P-384, which costs five times as much
    context.set_alpn_protocols(["h2"])
    return context


async def _run_phases(cluster: Cluster, fleet: Fleet, trial: Trial, show: Callable[[str], None]) -> Json:
    async def change() -> Json:
        return {"reached_all_s": await fleet.broadcast()}

    async def survive(fault: str) -> Json:
        ended_before = fleet.ended_leases
        await fleet.write_history(trial.history)
        await FAULTS[fault](cluster, fleet)
        await fleet.wait_renewed()
        figures = await change()  # it reaches a watch only once that has caught up
        if fault == "outage":  # it lasts a TTL, so every service waits too long. Only the leases that end can differ.
            figures["lost_leases"] = fleet.ended_leases - ended_before
        return figures

    phases: dict[str, Callable[[], Awaitable[Json | None]]] = {
        "start": fleet.wait_renewed,
        "idle": partial(_measure_idle, cluster, fleet),
        "change": change,
        **{fault: partial(survive, fault) for fault in trial.faults},
    }
    results = {}
    async with fleet:
        for name, phase in phases.items():
            try:
                results[name] = await _observe(phase(), fleet)
            except FleetTimeout as error:
                show(f"{cluster.name}, {name}: {error}")
                break
            figures = ", ".join(f"{label} {value:g}" for label, value in results[name].items())
            show(f"{cluster.name}, {name}: {figures}")
    return results


async def _observe(phase: Awaitable[Json | None], fleet: Fleet) -> Json:
    """Return a phase's figures, with those that show whether the load kept up: its CPU use, and its longest delay."""
    lost_before = fleet.lost_leases
    fleet.longest_wait_s = 0.0
    cpu_before_s = time.process_time()
    started_at = time.monotonic()
    lag_s = 0.0
    task = asyncio.ensure_future(phase)
    while not task.done():
        due_at = time.monotonic() + _LAG_SAMPLE_S
        await asyncio.wait([task], timeout=_LAG_SAMPLE_S)
        lag_s = max(lag_s, time.monotonic() - due_at)
    seconds = time.monotonic() - started_at
    figures = {
        "seconds": seconds,
        "lost_leases": fleet.lost_leases - lost_before,
        "longest_wait_s": fleet.longest_wait_s,
        "load_cores": (time.process_time() - cpu_before_s) / seconds,
        "load_lag_s": lag_s,
        **(task.result() or {}),
    }
    return {name: round(value, 3) for name, value in figures.items()}


async def _measure_idle(cluster: Cluster, fleet: Fleet) -> Json:
    """Return the CPU use of all nodes, and the disk writes and memory of the node with the most."""

    def count_slots() -> float:
        return cluster.read_metric(1, "etcd_server_proposals_committed_total")

    def count_written_bytes() -> list[int]:
        return [psutil.Process(cluster.pid(node_id)).io_counters().write_bytes for node_id in cluster.node_ids]

    await asyncio.sleep(1)  # for the last writes of the start
    seconds = _IDLE_RENEWALS * fleet.renewal_interval_s
    slots_before = await asyncio.to_thread(count_slots)
    bytes_before = count_written_bytes()
    cpu_before_s = cluster.cpu_seconds()
    await asyncio.sleep(seconds)
    cpu_s = [after_s - cpu_before_s[node] for node, after_s in cluster.cpu_seconds().items()]
    written_bytes = [after - before for before, after in zip(bytes_before, count_written_bytes(), strict=True)]
    slots = await asyncio.to_thread(count_slots) - slots_before
    return {
        "cores": sum(cpu_s) / seconds,
        "busiest_node_cores": max(cpu_s) / seconds,
        "slots_per_second": slots / seconds,
        "written_bytes_per_second": max(written_bytes) / seconds,
        "rss_bytes": max(cluster.rss_bytes().values()),
    }
