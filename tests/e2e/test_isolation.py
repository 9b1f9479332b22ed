"""One caller floods the leader of a cluster with TLS and passwords, and nobody else is harmed.

The bystander's latency is left to the `isolation` benchmarks, because a test may share its machine. The release
check runs every flood briefly, and then, as long as it has time, one that a seed picks for much longer.

If other work shares the processor, the cases `probes` and `unread-writes` can fail, because the flooded node does not
answer a health check in time.
"""

import asyncio
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from benchmarks.isolation import bystander
from benchmarks.isolation.clusters import PasswordKvStoreCluster
from benchmarks.isolation.floods import FLOODS, MORE_FLOODS
from kvstore.net.ports import HOST
from tests.client.cli.runner import COMMAND
from tests.seeds import fresh

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MEMORY_LIMIT = 128 << 20
LONG_S = 30  # memory that is freed too late takes this long to pile up
SLOW_WRITES = {"unread-writes", "large-txns"}  # heartbeats wait for their longest step, as SECURITY.md says
ALL_FLOODS = list(FLOODS | MORE_FLOODS)
# Responses whose size the request does not show, and streams that keep state.
HARD_TO_CHARGE = ("unread-writes", "observers")


@contextmanager
def running_cluster(directory: Path, *, election_timeout_ms: int) -> Iterator[PasswordKvStoreCluster]:
    flags = ("--max-client-memory-bytes", str(MEMORY_LIMIT), "--election-timeout-ms", str(election_timeout_ms))
    cluster = PasswordKvStoreCluster(directory, flags=flags)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[PasswordKvStoreCluster]:
    with running_cluster(tmp_path_factory.mktemp("isolation"), election_timeout_ms=2000) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def patient_cluster(tmp_path_factory) -> Iterator[PasswordKvStoreCluster]:
    with running_cluster(tmp_path_factory.mktemp("isolation"), election_timeout_ms=4000) as cluster:
        yield cluster


def audit_bytes(cluster: PasswordKvStoreCluster) -> int:
    return sum(path.stat().st_size for i in cluster.node_ids for path in cluster.node_dir(i).glob("audit.log*"))


@pytest.mark.release("floods")
@pytest.mark.parametrize("flood", ALL_FLOODS)
def test_flood_harms_nobody_else(request, flood):
    check_flood(request, flood, flood_s=2)


@pytest.mark.parametrize("seed", [fresh("floods")])
def test_long_flood_harms_nobody_else(request, seed):
    flood = ALL_FLOODS[seed % len(ALL_FLOODS)]
    print(f"flood: {flood}")
    check_flood(request, flood, flood_s=LONG_S)


def check_flood(request: pytest.FixtureRequest, flood: str, *, flood_s: float) -> None:
    cluster = request.getfixturevalue("patient_cluster" if flood in SLOW_WRITES else "cluster")
    audit_bytes_before = audit_bytes(cluster)
    result = bystander.measure(cluster, flood, quiet_s=0.05, flood_s=flood_s, patience=10)

    harm = ("elections", "lost_locks", "failed_puts", "failed_probes", "failed_logins")
    assert {name: result[name] for name in harm} == dict.fromkeys(harm, 0)
    assert result["memory_growth_bytes"] < 1.5 * MEMORY_LIMIT
    assert audit_bytes(cluster) - audit_bytes_before < 150_000


@pytest.mark.parametrize("flood", HARD_TO_CHARGE)
def test_flood_stays_within_the_memory_limit(tmp_path, flood):
    """The nodes are new, so that the flood cannot reuse memory that an earlier one has freed."""
    with running_cluster(tmp_path, election_timeout_ms=4000) as cluster:
        result = bystander.measure(cluster, flood, quiet_s=0.05, flood_s=3, patience=10)
    assert result["memory_growth_bytes"] < 1.5 * MEMORY_LIMIT


async def test_metrics_and_kv_client_name_the_flooding_user(cluster):
    target, root = cluster.target(1), cluster.login_options("root")

    def kv_client(user: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        options = (
            "--endpoints",
            cluster.endpoint(1),
            "--cacert",
            root["ca_cert"],
            "--user",
            f"{user}:{root['password']}",
        )
        return subprocess.run([*COMMAND, *options, *arguments], capture_output=True, text=True, check=False)

    async with bystander.flooding("ranges", target):
        (report,) = json.loads(kv_client("root", "-o", "json", "callers", "--seconds", "0.5").stdout)
        table = kv_client("root", "callers", "--seconds", "0.01").stdout
        denied = kv_client("bystander", "callers", "--seconds", "0.01")
        metrics = await asyncio.to_thread(lambda: urlopen(f"http://{HOST}:{target.metrics_port}/metrics").read())

    first = report["callers"][0]
    assert (first["name"], first["kind"], first["is_slowed"]) == ("flood", "user", True)
    assert first["time_share"] > sum(other["time_share"] for other in report["callers"][1:])
    assert report["memory_max_bytes"] == MEMORY_LIMIT
    assert re.search(r"flood\W+user\W+\d", table)
    assert (denied.returncode, "permission denied" in denied.stderr) == (3, True)
    assert b'kvstore_caller_slowed{caller="#%d",kind="user"} 1.0' % first["number"] in metrics
