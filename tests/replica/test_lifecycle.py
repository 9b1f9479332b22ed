"""Leadership transfer, stored configurations, restarts and catch-up.

`put` writes an empty value by default. `cluster.elect` returns the running nodes, with the leader first. A
configuration takes effect `reconfig_delay_slots` slots after the slot that decides it.
"""

from dataclasses import replace

import pytest

from kvstore.acceptor_log.records import decode_value
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.durability import EffectiveConfiguration
from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, CatchUp
from kvstore.paxos.types import NodeId, Noop, Slot
from kvstore.replica.steps import ReadLog
from kvstore.state.store import Store
from tests.replica.cluster import Cluster, Member, put

# Leadership transfer


def test_transfer_is_immediate_and_loses_no_write(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    before = leader.replica.writes.add(put("before"))
    cluster.run_loop_iteration(leader.node_id)
    successor = leader.replica.transfer_leadership(cluster.now)
    assert successor is not None
    after = leader.replica.writes.add(put("after"))
    started_at = cluster.now
    cluster.run_until_idle()
    assert cluster.leader().node_id == successor
    cluster.run_until(lambda: {before, after} <= set(leader.results))
    assert leader.value("before") == leader.value("after") == ""
    assert cluster.now - started_at < 0.5


def test_transfer_needs_leadership_and_a_live_successor(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    assert follower.replica.transfer_leadership(cluster.now) is None
    cluster.crash(follower.node_id)
    cluster.crash(other.node_id)
    # Let an election timeout pass without an iteration, in which the leader would step down.
    cluster.scheduler.now += cluster.settings.paxos.election_timeout_s + 0.1
    leader.replica.link_lost(other.node_id, cluster.now)  # tells it the time
    assert leader.replica.status().role is Role.LEADER
    assert leader.replica.transfer_leadership(cluster.now) is None
    single = Cluster(1)
    (node,) = single.elect()
    assert node.replica.transfer_leadership(single.now) is None


# Configurations


def stored_configurations(store: Store) -> list[EffectiveConfiguration]:
    decoded = [(Slot(slot), decode_value(value)) for slot, value in store.configurations()]
    assert all(isinstance(configuration, ClusterConfiguration) for _, configuration in decoded)
    return [EffectiveConfiguration(slot, configuration) for slot, configuration in decoded]  # type: ignore[arg-type]


def reconfigure(cluster: Cluster, leader: Member, configuration: ClusterConfiguration) -> Slot:
    """Propose `configuration`, wait until all nodes have applied it, and return its slot."""
    slot = Slot(leader.store.applied_end)
    leader.paxos.propose(configuration, cluster.now)
    cluster.run_until(lambda: all(member.store.applied_end > slot for member in cluster.up))
    return slot


def test_decided_configuration_is_stored_in_state() -> None:
    cluster = Cluster(paxos={"reconfig_delay_slots": 8, "inflight_slots_max": 8})
    leader, *_ = cluster.elect()
    second = replace(cluster.initial_configuration, epoch=2, voters=(NodeId(1), NodeId(2)), learners=(NodeId(3),))
    slot = reconfigure(cluster, leader, second)
    expected = [
        EffectiveConfiguration(Slot(0), cluster.initial_configuration),
        EffectiveConfiguration(Slot(slot + 8), second),
    ]
    for member in cluster.up:
        assert stored_configurations(member.store) == expected
        assert member.replica.configurations()[-1] == expected[-1]
    cluster.run_until(cluster.converged)


def test_state_hash_covers_configurations() -> None:
    hashes = []
    for address in ("localhost:1", "localhost:2"):
        cluster = Cluster(1)
        (node,) = cluster.elect()
        slot = reconfigure(
            cluster, node, replace(cluster.initial_configuration, epoch=2, addresses={NodeId(1): address})
        )
        assert node.store.applied_end == slot + cluster.settings.paxos.reconfig_delay_slots
        hashes.append(node.store.state_hash)
    assert hashes[0] != hashes[1]


def test_configuration_decided_before_restart_takes_effect_after_it() -> None:
    cluster = Cluster(paxos={"reconfig_delay_slots": 4, "inflight_slots_max": 4})
    leader, *_ = cluster.elect()
    second = replace(cluster.initial_configuration, epoch=2, voters=(NodeId(1), NodeId(2)), learners=(NodeId(3),))
    # Hold back the no-ops that would advance the log to where the configuration takes effect.
    cluster.hold_if = lambda packet: isinstance(packet.message, Accept) and packet.message.value == Noop()
    slot = reconfigure(cluster, leader, second)
    assert {member.store.applied_end for member in cluster.up} == {slot + 1}
    cluster.stop_holding()
    for node_id in (1, 2, 3):
        cluster.crash(node_id)
    for node_id in (1, 2, 3):
        cluster.start(node_id)
    cluster.isolate(3)  # it still votes on the next slots, so it could win the election
    cluster.run_until(lambda: cluster[1].replica.status().leader in (1, 2))
    cluster.heal()
    leader, *_ = cluster.elect()
    assert leader.node_id in (1, 2)
    for number in range(6):
        cluster.write(leader, put(f"k{number}"))
    assert [each.configuration for each in leader.replica.configurations()] == [second]
    cluster.run_until(cluster.converged)
    cluster.crash(3)
    cluster.write(leader, put("without 3"))
    cluster.crash(2 if leader.node_id == 1 else 1)
    request_id = leader.replica.writes.add(put("without a quorum"))
    cluster.run(3.0)
    assert request_id not in leader.results


# Restarts


@pytest.mark.parametrize("size", [1, 3])
def test_acknowledged_writes_survive_full_restart(size: int) -> None:
    cluster = Cluster(size)
    leader, *_ = cluster.elect()
    for number in range(10):
        cluster.write(leader, put(f"k{number}", str(number)))
    for node_id in cluster.members:
        cluster.crash(node_id)
    for node_id in cluster.members:
        cluster.start(node_id)
    cluster.elect()
    cluster.run_until(cluster.converged)
    for member in cluster.up:
        assert [member.value(f"k{number}") for number in range(10)] == [str(number) for number in range(10)]


@pytest.mark.parametrize("size", [1, 3])
def test_restart_with_state_behind_log(size: int) -> None:
    """The crash reverts each key-value database to a copy taken before the writes, while the logs keep them."""
    cluster = Cluster(size)
    leader, *_ = cluster.elect()
    states = {node_id: cluster[node_id].copy_database() for node_id in cluster.members}
    request_id = None
    for number in range(5):
        request_id = leader.replica.writes.add(put("k", str(number)))
        cluster.run_until_idle()
    assert request_id in leader.results
    cluster.run_until(cluster.converged)
    hash_before, end_before = leader.store.state_hash, leader.store.applied_end
    for node_id, state in states.items():
        cluster.crash(node_id, replace_database_with=state)
    for node_id in states:
        cluster.start(node_id)
    assert all(member.store.applied_end < end_before for member in cluster.up)
    cluster.elect()
    cluster.run_until(lambda: all(member.store.applied_end >= end_before for member in cluster.up))
    cluster.run_until(cluster.converged)
    assert all(member.value("k") == "4" for member in cluster.up)
    # The hashes are comparable only if no further slot has been applied.
    assert leader.store.applied_end > end_before or leader.store.state_hash == hash_before


def test_restart_with_state_ahead_of_log(cluster: Cluster) -> None:
    """The followers' votes decide a slot, and the leader crashes before its own log write completes."""
    leader, *_ = cluster.elect()
    cluster.stall_disk(leader.node_id)
    request_id = leader.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    assert request_id in leader.results
    cluster.run_until(cluster.converged)
    end = leader.store.applied_end
    lost_slot = Slot(end - 1)
    assert leader.disk.unsynced_write, "its log lacks the last slot"
    leader.replica.commit_state()
    cluster.crash(leader.node_id)
    cluster.resume_disks()
    cluster.start(leader.node_id)
    assert leader.store.applied_end == end
    assert leader.replica.status().decided_end == end
    cluster.elect()
    cluster.run_until(cluster.converged)
    cluster.write(leader, put("l"))
    assert leader.value("k") == "v"
    accepted = leader.log.recover(from_slot=Slot(0)).accepted
    assert accepted[lost_slot].learned, "the state has carried the record, which is no vote"
    assert max(accepted) > lost_slot


def test_catch_up_reads_uncached_slots_from_log() -> None:
    cluster = Cluster(paxos={"cached_slots_max": 2, "inflight_slots_max": 2})
    leader, follower, _ = cluster.elect()
    start = follower.store.applied_end
    cluster.crash(follower.node_id)
    for number in range(30):
        leader.replica.writes.add(put(f"k{number}"))
        cluster.run_until_idle()
    cluster.start(follower.node_id)
    cluster.run_until(cluster.converged)
    # A replica does no I/O itself. `steps` lists the operations of one type that it has asked for.
    reads = [step for member in cluster.up for step in member.steps(ReadLog)]
    assert reads[0].start == start
    assert [follower.value(f"k{number}") for number in range(30)] == [""] * 30


def test_noop_advances_applied_end_but_not_revision() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect()
    revision, end = node.store.revision, node.store.applied_end
    node.paxos.propose(Noop(), cluster.now)
    cluster.run_until_idle()
    assert (node.store.revision, node.store.applied_end) == (revision, end + 1)
    assert cluster.sent_messages(CatchUp) == []
