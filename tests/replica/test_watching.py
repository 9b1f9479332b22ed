"""A follower with watches learns of each decision at once. `run_until_idle` delivers messages while no time passes."""

import pytest

from kvstore.paxos.messages import Accepted, Heartbeat
from tests.replica.cluster import Cluster, Member, put


def start_watching(cluster: Cluster, *members: Member) -> None:
    for member in members:
        member.replica.watching.report(has_watches=True)
    cluster.run(0.2)  # a heartbeat and its reply


def put_without_delay(cluster: Cluster, member: Member, key: str) -> int:
    """Put a key through `member`, and return how many shared votes and heartbeats the leader sent for it."""

    def count() -> int:
        return sum(len(cluster.sent_by(cluster.leader().node_id, kind)) for kind in (Accepted, Heartbeat))

    before = count()
    member.replica.writes.add(put(key))
    cluster.run_until_idle()
    assert member.times_put(key) == 1
    return count() - before


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("writer", [0, 1], ids=["leader", "other follower"])
def test_follower_with_watches_applies_each_write_at_once(size: int, writer: int) -> None:
    cluster = Cluster(size)
    members = cluster.elect_and_put_via_each_member()
    start_watching(cluster, members[-1])

    for key in "abc":
        put_without_delay(cluster, members[writer], key)
        assert members[-1].times_put(key) == 1


def test_follower_without_watches_costs_no_message(cluster: Cluster) -> None:
    leader, watching, other = cluster.elect_and_put_via_each_member()
    start_watching(cluster, leader)
    assert put_without_delay(cluster, leader, "a") == 0

    start_watching(cluster, watching)
    assert put_without_delay(cluster, leader, "b") == 1
    assert other.times_put("b") == 0

    watching.replica.watching.report(has_watches=False)
    cluster.run(0.2)
    assert put_without_delay(cluster, leader, "c") == 0


def test_dead_follower_costs_no_message(cluster: Cluster) -> None:
    leader, watching, _ = cluster.elect_and_put_via_each_member()
    start_watching(cluster, watching)
    cluster.crash(watching.node_id)
    cluster.run(3)

    assert put_without_delay(cluster, leader, "a") == 0


def test_new_leader_learns_who_watches(cluster: Cluster) -> None:
    old, successor, watching = cluster.elect_and_put_via_each_member()
    start_watching(cluster, successor, watching)
    old.replica.transfer_leadership(cluster.now, to=successor.node_id)
    cluster.run(0.5)
    assert cluster.leader() is successor

    assert put_without_delay(cluster, successor, "a") == 1
    assert watching.times_put("a") == 1
