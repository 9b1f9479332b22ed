"""How many one-way message delays a request takes, and reads after a follower has decided before its leader."""

from collections.abc import Callable

import pytest

from kvstore.paxos.messages import Accepted
from tests.replica.cluster import Cluster, put


def count_delays(cluster: Cluster, is_done: Callable[[], bool]) -> int:
    """Deliver the messages in waves, between which disks and nodes take no time, and return the number of waves."""
    for delays in range(10):
        for member in cluster.up * 3:
            cluster.run_loop_iteration(member.node_id)
        if is_done():
            return delays
        cluster.deliver_all()
    raise AssertionError("the request was not answered")


@pytest.mark.slow
@pytest.mark.parametrize(("size", "index", "delays"), [(3, 0, 2), (3, 1, 2), (2, 1, 2), (5, 0, 2), (5, 1, 4)])
def test_message_delays_of_a_put_and_a_get(size: int, index: int, delays: int) -> None:
    cluster = Cluster(size)
    member = cluster.elect_and_put_via_each_member()[index]  # the leader comes first
    write = member.replica.writes.add(put("key"))
    assert count_delays(cluster, lambda: write in member.results) == delays
    read = member.replica.read()
    assert count_delays(cluster, lambda: read in member.allowed_reads) == delays


def test_follower_reads_a_write_of_the_leader_in_one_round_trip(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.write(leader, put("key", "new"))
    read = follower.replica.read()
    assert count_delays(cluster, lambda: read in follower.allowed_reads) == 2
    assert follower.value("key") == "new"


@pytest.mark.parametrize("index", [0, 2])
def test_read_sees_a_write_that_only_a_follower_has_decided(cluster: Cluster, index: int) -> None:
    members = cluster.elect_and_put_via_each_member()
    leader, follower, reader = members[0], members[1], members[index]
    cluster.hold_if = lambda packet: isinstance(packet.message, Accepted) and packet.to == leader.node_id
    write = follower.replica.writes.add(put("key", "new"))
    count_delays(cluster, lambda: write in follower.results)
    assert leader.value("key") is None
    read = reader.replica.read()
    cluster.run_until(lambda: read in reader.allowed_reads)
    assert reader.value("key") == "new"


def test_sole_voter_leads_without_waiting_for_an_election_timeout() -> None:
    cluster = Cluster(1)
    cluster.run_until_idle()
    assert cluster[1].replica.status().leader == 1
