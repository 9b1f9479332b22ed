"""The cluster version in the simulator. This release plays the new one, and its peers may be one version older."""

from dataclasses import replace
from functools import partial

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.acceptor_log.types import ClusterInfo
from kvstore.paxos.types import Payload
from kvstore.peers.bootstrap.join import JoinFailed
from kvstore.replica.membership.changes import AddMember, ListMembers, RaiseVersion, RefusalReason, RemoveMember
from kvstore.sim.engine.machine import Machine
from kvstore.state.apply import decode_batch
from kvstore.system.versions import LATEST_CLUSTER_VERSION, OLDEST_PEER_VERSION
from tests.replica.membership.cluster import Cluster, configuration_of
from tests.sim.helpers import wait

OLD, NEW = LATEST_CLUSTER_VERSION - 1, LATEST_CLUSTER_VERSION
NODES = (1, 2, 3)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Three nodes of the old release."""
    monkeypatch.setattr("kvstore.system.versions.OLDEST_PEER_VERSION", OLD)
    monkeypatch.setattr("kvstore.replica.membership.changes.OLDEST_PEER_VERSION", OLD)
    monkeypatch.setattr("kvstore.sim.engine.addresses.ClusterInfo", partial(ClusterInfo, version=OLD))
    cluster = Cluster(start=False)
    for node in NODES:
        install(cluster[node], OLD)
    cluster.start()
    cluster.wait_for_leader()
    return cluster


def install(node: Machine, version: int, **settings: bool) -> Machine:
    node.settings = replace(node.settings, replica=replace(node.settings.replica, version=version, **settings))
    return node


def write_for(cluster: Cluster, seconds: float) -> None:
    for _ in range(round(seconds / 0.05)):
        cluster.start_write(Entry(put=PutRequest(key=b"key", value=b"value")))
        cluster.run_for(0.05)


def restart(cluster: Cluster, node: int, version: int, **settings: bool) -> None:
    install(cluster.power_off(node), version, **settings).start()
    cluster.run_for(0.5)
    write_for(cluster, 1.0)


def batch_versions(cluster: Cluster) -> dict[int, int]:
    decided = sorted(cluster.consensus_checker.decided.items())
    return {slot: decode_batch(value.data).version for slot, value in decided if isinstance(value, Payload)}


def versions(cluster: Cluster) -> set[int]:
    return {cluster[node].replica.cluster_version for node in cluster.up_nodes}


@pytest.mark.slow
def test_up_back_and_up_again_under_writes(cluster: Cluster) -> None:
    for version in (NEW, OLD, NEW):
        for node in NODES:
            if OLD in (cluster[each].settings.replica.version for each in NODES):
                assert cluster.change(RaiseVersion(NEW)).refusal.reason is RefusalReason.VERSION
            restart(cluster, node, version)
        assert [member.version for member in cluster.change(ListMembers()).progress] == [version] * 3
    assert versions(cluster) == set(batch_versions(cluster).values()) == {OLD}

    assert cluster.change(RaiseVersion(NEW)).refusal is None
    write_for(cluster, 0.5)
    assert versions(cluster) == {NEW}
    assert batch_versions(cluster).popitem()[1] == NEW
    with pytest.raises(JoinFailed, match=f"version {OLD}, .* version {NEW}"):
        cluster.add_node(4, version=OLD)


@pytest.mark.slow
@pytest.mark.parametrize("writes_before_crash", range(0, 16, 3))
def test_rules_change_at_one_slot_whenever_the_leader_fails(cluster: Cluster, writes_before_crash: int) -> None:
    for node in NODES:
        restart(cluster, node, NEW)
    leader = cluster.wait_for_leader()
    replies = cluster.change_membership(leader.id % 3 + 1, RaiseVersion(NEW))
    wait(cluster, lambda: len(cluster.consensus_checker.configurations) > 1)
    for _ in range(writes_before_crash):
        cluster.start_write(Entry(put=PutRequest(key=b"key")))
        cluster.run_for(0.001)
    restart(cluster, leader.id, NEW)
    assert cluster.wait_for_reply(replies).refusal is None
    write_for(cluster, 0.5)
    first_slot = cluster.consensus_checker.configurations[-1].from_slot
    found = batch_versions(cluster)
    assert found == {slot: OLD if slot < first_slot else NEW for slot in found}
    assert versions(cluster) == {NEW}


@pytest.mark.slow
def test_member_that_was_stopped_for_a_rollback_keeps_the_version_down(cluster: Cluster) -> None:
    cluster.change(AddMember("node5:2380"))  # never starts, and so does not count
    for node in NODES:
        restart(cluster, node, NEW)
    cluster.transfer_leadership(to=cluster[1])
    install(cluster.power_off(3), OLD)
    refusal = cluster.change(RaiseVersion(NEW)).refusal
    assert (refusal.reason, refusal.message[-3:]) == (RefusalReason.NOT_RESPONDING, ": 3")
    cluster.change(RemoveMember(3))
    assert cluster.change(RaiseVersion(NEW)).configuration.version == NEW


@pytest.mark.slow
def test_old_release_can_join_while_the_upgrade_is_pending(cluster: Cluster) -> None:
    for node in NODES:
        restart(cluster, node, NEW)
    install(cluster[4], OLD)
    cluster.add_node(4, version=OLD, is_learner=True)
    assert cluster.change(RaiseVersion(NEW)).refusal.message.endswith(": 4")


@pytest.mark.slow
def test_version_rises_by_itself_only_if_no_member_holds_it(cluster: Cluster) -> None:
    for node in NODES:
        restart(cluster, node, NEW, finalizes_upgrades=node != 2)
    cluster.transfer_leadership(to=cluster[1])
    write_for(cluster, 1.0)
    assert versions(cluster) == {OLD}
    restart(cluster, 2, NEW, finalizes_upgrades=True)
    assert versions(cluster) == {NEW}


@pytest.mark.slow
def test_pending_upgrade_causes_no_work(cluster: Cluster) -> None:
    for node in NODES:
        restart(cluster, node, NEW)
    assert not any(cluster[node].replica.membership.has_work for node in NODES)


def test_data_of_an_older_build_needs_no_request_and_no_absent_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.sim.engine.addresses.ClusterInfo", partial(ClusterInfo, version=6))
    cluster = Cluster(start=False)
    cluster[1].start()
    cluster[2].start()
    write_for(cluster, 3.0)
    assert [configuration_of(cluster[node]).version for node in (1, 2)] == [OLDEST_PEER_VERSION] * 2
    assert set(batch_versions(cluster).values()) == {OLDEST_PEER_VERSION}
