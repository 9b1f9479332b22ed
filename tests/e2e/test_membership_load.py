"""Membership changes of real processes under load stay linearizable and lose no acknowledged write.

A client with `exactly_once=False` uses etcd's unary RPCs instead of kvstore's stream of batched calls.
"""

import signal
import time
from collections import Counter
from pathlib import Path
from random import Random, shuffle

import pytest
from kvclient import AsyncClient, Client
from kvsim.linearizability.model import Put, Response

from kvstore.system.processes import wait_until
from kvstore.testing.devcluster.cluster import LocalCluster
from tests.e2e.clusters import (
    connect,
    crash_at_failpoint,
    kill_simultaneously,
    peers_of,
    read_output,
    run_cluster,
)
from tests.e2e.load import MixedLoad
from tests.seeds import fresh
from tests.sim.linearizability.without_logs import check
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

FAST_FAILOVER = ("--heartbeat-ms", "50", "--election-timeout-ms", "400")
# The new node crashes when it reaches a failpoint for the nth time, where n is random and at most the number given.
FAILPOINTS = {
    "join.replied": 1,  # after the request to join returns
    "snapshot.fetched": 1,
    "install.before": 1,  # before the fetched snapshot is installed
    "install.after": 1,
    "log_write.before": 20,
    "log_write.after": 20,
    "apply.after": 20,
    "send.after": 20,
}
# The victim is killed after the new node has logged one of these texts. The empty one matches at once.
MILESTONES = ("", "joined the cluster", "accepting client")
# "joiner" is the new node, "peer" is any other node, and "failpoint" makes the new node kill itself.
VICTIMS = ("failpoint", "leader", "joiner", "peer", "failpoint", "all")


class MembershipAwareLoad(MixedLoad):
    """A load whose clients start on a random current node and update their endpoints every 0.5 s."""

    def _connect(self, node_id: int, **_options: object) -> AsyncClient:
        endpoints = self._cluster.endpoints
        shuffle(endpoints)
        return AsyncClient(endpoints, timeout=WAIT_S, refresh_members=0.5)


def check_history(cluster: LocalCluster, load: MixedLoad) -> None:
    """Check that the history is linearizable, and that every node has each acknowledged put at its revision."""
    history = load.recorder.history()
    verdict = check(history)
    assert verdict.ok, str(verdict)
    puts = {
        (operation.outcome.revision, operation.action.key, operation.action.value)
        for operation in history.operations
        if isinstance(operation.action, Put) and isinstance(operation.outcome, Response)
    }
    cluster.wait_settled(*cluster.node_ids)
    for node_id in cluster.node_ids:
        with (
            connect(cluster, node_id, exactly_once=False) as client,
            client.watch("", prefix=True, start_revision=2) as watch,
        ):
            # The first write has revision 2, and each revision has one event.
            events = [next(watch) for _ in range(client.get("", prefix=True).revision - 1)]
        assert not puts - {(event.revision, event.key, event.value) for event in events}
    with connect(cluster) as client:
        ((error, _hash),) = {(result.error, result.hash) for result in client.maintenance.hash_kv()}
        assert error is None
        assert not client.maintenance.alarms()
        assert [m.member_id for m in client.members() if m.role in ("leader", "voter")] == list(cluster.node_ids)
    print(f"checked {len(history.operations)} operations, {load.acknowledged} acknowledged")


def test_cluster_grows_and_shrinks_until_no_original_node_is_left(tmp_path: Path) -> None:
    with (
        run_cluster(tmp_path, nodes=1) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S, refresh_members=0.2) as client,
        client.lock("lock", ttl=15) as lock,
        client.watch("mixed/", prefix=True) as watch,  # the prefix of the keys that the load writes
    ):
        load = MembershipAwareLoad(cluster, pause_s=0.03)  # the mean pause between a client's operations
        # Record the put of the lock's key, because the linearizability check must know the write behind every revision.
        (holder,) = client.get("lock/", prefix=True)
        operation = load.recorder.record_invocation("lock", Put(holder.key, holder.value), at=time.monotonic())
        load.recorder.record_return(operation, Response(holder.mod_revision), at=time.monotonic())
        revisions = [holder.mod_revision]

        def check_progress() -> None:
            load.wait_for_progress()
            block_until(lambda: set(client.endpoints) == set(cluster.endpoints))
            holders = client.get("lock/", prefix=True)
            assert lock.is_held
            assert list(holders) == [holder]
            while revisions[-1] < holders.revision:
                revisions.append(next(watch).revision)

        with load:
            for _ in range(2):
                check_progress()
                for node_id in [cluster.add(), cluster.add()]:  # two nodes join at once
                    cluster.wait_settled(node_id)
            check_progress()
            cluster.remove(1)
            check_progress()
            cluster.remove(cluster.wait_settled())
            check_progress()

        assert len(cluster.node_ids) == 3
        assert revisions == list(range(revisions[0], revisions[-1] + 1))
        # The history has one operation that the load did not send: the put of the lock's key.
        assert load.acknowledged == len(load.recorder.history().operations) - 1, "a client saw an error"
        check_history(cluster, load)


def replace_with_kill(cluster: LocalCluster, node_id: int, victim: str, rng: Random) -> str:
    """Replace a node, kill `victim` at a random point of the replacement, and return where the kill landed."""
    if victim == "failpoint":
        point = rng.choice(list(FAILPOINTS))
        cluster.replace(node_id, environment=crash_at_failpoint(point, hit=rng.randint(1, FAILPOINTS[point])))
        killed = [node_id]
    else:
        offset = len(read_output(cluster, node_id))
        cluster.replace(node_id)
        choices = {"joiner": [node_id], "peer": [rng.choice(peers_of(cluster, node_id))], "all": list(cluster.node_ids)}
        killed = choices.get(victim) or [cluster.leader()]
        # Wait until the node has created its Paxos log, so that the kill does not land while Python is still starting.
        block_until((cluster.node_dir(node_id) / "acceptor.db").exists)
        milestone = rng.choice(MILESTONES)
        block_until(lambda: milestone in read_output(cluster, node_id)[offset:])
        time.sleep(rng.uniform(0, 0.15))  # varies the moment of the kill
        kill_simultaneously(cluster, killed)
        point = f"{victim} after {milestone or 'start'}"
    assert wait_until(lambda: not any(map(cluster.is_alive, killed)), timeout_s=WAIT_S), f"{point} was not reached"
    for i in killed:
        assert cluster.exit_code(i) == -signal.SIGKILL
        cluster.restart(i)
    cluster.wait_settled(node_id)
    cluster.wait_settled()
    return point


@pytest.mark.parametrize("seed", [fresh("kills")])
def test_replacements_survive_kills(tmp_path: Path, seed: int) -> None:
    rng, kills = Random(seed), Counter[str]()
    with run_cluster(tmp_path, flags=FAST_FAILOVER) as cluster:
        with MembershipAwareLoad(cluster, pause_s=0.1) as load:
            for victim in VICTIMS:
                load.wait_for_progress(requests=30)
                node_id = rng.choice(cluster.node_ids)
                kills[replace_with_kill(cluster, node_id, victim, rng)] += 1
            load.wait_for_progress()
        check_history(cluster, load)
    print(f"kills: {dict(sorted(kills.items()))}")
