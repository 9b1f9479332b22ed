"""A quarantined replica leaves its state alone, whatever was under way when the corruption was found."""

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest

from kvstore.replica.messages import Forward
from kvstore.replica.steps import CheckpointState, Respond
from kvstore.state.errors import StateCorrupt
from tests.replica.cluster import Cluster, proposed_batches, put


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("message_delays", range(5))
def test_state_is_neither_used_nor_served(cluster: Cluster, role: str, message_delays: int) -> None:
    leader, follower, other = cluster.elect_and_put_via_each_member()
    victim = leader if role == "leader" else follower
    cluster.write(victim, Entry(lease_grant=LeaseGrantRequest(ID=1, TTL=60)))
    for member in cluster.up:
        member.replica.writes.add(put("k"))
        member.replica.read()
        member.replica.keep_alive([1])
    for _ in range(message_delays):
        for member in cluster.up:
            cluster.run_loop_iteration(member.node_id)
        cluster.deliver_all()

    victim.replica.quarantine(StateCorrupt("injected"))
    victim.iterations.clear()
    statements: list[str] = []
    victim.connection.set_trace_callback(statements.append)
    applied_end = victim.store.applied_end
    if victim is follower:
        leader.replica.transfer_leadership(cluster.now, to=other.node_id)
    cluster.run_until(lambda: cluster.has_leader_other_than(leader))
    cluster.run(0.5)

    assert [report.alarm_decided for report in victim.quarantine_reports] == [False, True]
    assert (statements, victim.steps(Respond), victim.steps(CheckpointState)) == ([], [], [])
    assert victim.store.applied_end == applied_end
    assert victim.replica.next_deadline() > cluster.now
    assert not other.pending_writes
    assert other.allowed_reads
    assert other.lease_ttls


def test_leader_without_a_successor_proposes_its_own_alarm() -> None:
    cluster = Cluster(1)
    (leader,) = cluster.elect()
    leader.replica.quarantine(StateCorrupt("injected"))
    cluster.run_until(lambda: any(report.alarm_decided for report in leader.quarantine_reports))


def test_alarm_that_is_lost_with_the_leader_goes_to_the_next_one(cluster: Cluster) -> None:
    leader, victim, _ = cluster.elect_and_put_via_each_member()
    cluster.isolate(leader.node_id)
    victim.replica.quarantine(StateCorrupt("injected"))
    cluster.run_until(lambda: any(report.alarm_decided for report in victim.quarantine_reports))
    alarms = [packet for packet in cluster.sent_messages(Forward) if packet.message.batch.entries[0].HasField("alarm")]
    assert alarms[0].to == leader.node_id


def test_alarm_that_waits_for_a_leader_is_proposed_once(cluster: Cluster) -> None:
    _, victim, _ = cluster.elect_and_put_via_each_member()
    cluster.isolate(victim.node_id)
    cluster.run_until(lambda: victim.replica.leader is None)
    victim.replica.quarantine(StateCorrupt("injected"))
    cluster.heal()
    cluster.run_until(lambda: any(report.alarm_decided for report in victim.quarantine_reports))
    cluster.run(0.5)
    assert sum(entry.HasField("alarm") for batch in proposed_batches(cluster) for entry in batch.entries) == 1
