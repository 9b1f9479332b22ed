"""Adding, promoting, moving and removing members.

*Padding* is the no-ops that advance the log to the slot where a decided configuration takes effect.

`cluster.change` sends a request to node `via` (by default the leader) and waits for its outcome.
`cluster.change_membership(node, change)` does not wait: it returns a list to which the reply will be appended.
"""

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import CORRUPT, NOSPACE, AlarmRequest, PutResponse, RequestOp
from kvproto.paxos_pb2 import Configuration as WireConfiguration
from kvproto.paxos_pb2 import PeerMessage

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.messages import Accept, Decided
from kvstore.paxos.types import NODE_ID_MAX, Noop, Slot
from kvstore.replica.leadership.handover import CAUGHT_UP_LAG_SLOTS_MAX
from kvstore.replica.leadership.member_state import Impairment
from kvstore.replica.membership.changes import (
    CHANGE_IDS_MAX,
    AddMember,
    Change,
    ListMembers,
    PromoteMember,
    RefusalReason,
    RemoveMember,
    UpdateMember,
)
from kvstore.replica.messages import ChangeReply, ChangeRequest
from kvstore.state.database.schema import FORMAT_VERSION
from kvstore.state.results import Rejection
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.replica.membership.cluster import Cluster, configuration_of


def is_padding(_sender: int, _to: int, message: object) -> bool:
    return isinstance(message, Accept) and message.value == Noop()


def raise_alarm(cluster: Cluster, node_id: int, alarm: int) -> None:
    """Raise an alarm for a member, which must first have published its name and URLs."""
    cluster.write(Entry(publish_member=PublishMember(node_id=node_id)))
    cluster.write(Entry(alarm=AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=node_id, alarm=alarm)))


@pytest.mark.parametrize("size", [1, 3])
def test_change_is_in_effect_when_an_idle_cluster_acknowledges_it(size: int) -> None:
    cluster = Cluster(size)
    outcome = cluster.change(UpdateMember(1, "node1:9999"), via=size)
    assert outcome.configuration.addresses[1] == "node1:9999"
    assert cluster[1].replica.status().configuration_epoch == outcome.configuration.epoch == 2


def test_next_leader_finishes_a_removal() -> None:
    cluster = Cluster(5)
    cluster.drop_if = is_padding
    replies = cluster.change_membership(2, RemoveMember(5))
    cluster.run_for(0.5)
    assert configuration_of(cluster[2]).leaving == (5,)  # demoted to a learner, which is the first step of a removal
    assert not replies
    cluster.power_off(1)
    cluster.drop_if = lambda *_: False
    outcome = cluster.wait_for_reply(replies)
    assert (outcome.refusal, outcome.configuration.members) == (None, (1, 2, 3, 4))


def test_member_that_never_starts_does_not_count_towards_the_quorum() -> None:
    cluster = Cluster(1)
    cluster.change(AddMember("typo:2380"))
    cluster.run_for(3.0)
    assert isinstance(cluster.put(), PutResponse)
    assert cluster.change(PromoteMember(2)).refusal.reason is RefusalReason.LEARNER_NOT_READY
    assert cluster.change(RemoveMember(2)).configuration.members == (1,)


def test_cluster_assigns_node_ids_that_were_never_used() -> None:
    cluster = Cluster()
    cluster.change(RemoveMember(3))
    assert cluster.change(AddMember("new:2380")).configuration.member_at_address("new:2380") == 4
    assert cluster.change(AddMember("highest:2380", node_id=NODE_ID_MAX)).refusal is None
    cluster.change(RemoveMember(NODE_ID_MAX))
    assert cluster.change(AddMember("next:2380")).configuration.member_at_address("next:2380") == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "change", "reason"),
    [
        (3, AddMember("new:2380", node_id=2), RefusalReason.ID_EXISTS),
        (3, AddMember("node2:2380"), RefusalReason.ADDRESS_EXISTS),
        (3, AddMember(""), RefusalReason.INVALID),
        (3, AddMember("new:2380", node_id=2**40), RefusalReason.INVALID),
        (3, UpdateMember(1, "node2:2380"), RefusalReason.ADDRESS_EXISTS),
        (3, UpdateMember(9, "new:2380"), RefusalReason.NOT_FOUND),
        (3, RemoveMember(2**64 - 1), RefusalReason.NOT_FOUND),
        (3, PromoteMember(2), RefusalReason.NOT_LEARNER),
        (1, RemoveMember(1), RefusalReason.LAST_VOTER),
    ],
)
def test_invalid_change_is_refused(size: int, change: Change, reason: RefusalReason) -> None:
    cluster = Cluster(size)
    assert cluster.change(change, via=size).refusal.reason is reason
    cluster.run_for(0.5)
    assert configuration_of(cluster[1]).epoch == 1


def test_change_that_relies_on_a_node_stopped_just_before_is_refused() -> None:
    cluster = Cluster()
    cluster.power_off(3)
    assert cluster.change(RemoveMember(2)).refusal.reason is RefusalReason.NO_QUORUM
    assert cluster.change(RemoveMember(3)).refusal is None


def impair(cluster: Cluster, node: int, impairment: Impairment) -> None:
    """Keep a node's impairment, even one that it would find for itself to have ended."""
    health = cluster[node].replica.health
    health.set_impairment(impairment, "test")
    health.set_impairment = lambda *_: None
    cluster.run_for(0.3)


@pytest.mark.slow
@pytest.mark.parametrize("impairment", sorted(set(Impairment) - {Impairment.NONE, Impairment.SLOW_DISK}), ids=str)
def test_change_that_relies_on_an_impaired_voter_is_refused(impairment: Impairment) -> None:
    cluster = Cluster()
    impair(cluster, 3, impairment)
    refusal = cluster.change(RemoveMember(2)).refusal
    assert refusal.reason is RefusalReason.NO_QUORUM
    assert str(impairment) in refusal.message
    assert cluster.change(RemoveMember(3)).refusal is None


def test_one_of_two_stalled_voters_is_not_removed() -> None:
    """The cluster would then need the other one, whose stall may be the one that does not end."""
    cluster = Cluster()
    for node in (2, 3):
        impair(cluster, node, Impairment.STALLED_STATE)
    assert cluster.change(RemoveMember(2)).refusal.reason is RefusalReason.NO_QUORUM


def test_cluster_that_is_short_of_space_everywhere_can_grow() -> None:
    cluster = Cluster()
    for node in (2, 3, 1):
        impair(cluster, node, Impairment.LOW_DISK_SPACE)
    cluster.add_node(4, is_learner=True)
    assert cluster.change(PromoteMember(4)).refusal is None


def test_stalled_learner_is_not_promoted() -> None:
    cluster = Cluster()
    cluster.add_node(4, is_learner=True)
    impair(cluster, 4, Impairment.STALLED_STATE)
    assert cluster.change(PromoteMember(4)).refusal.reason is RefusalReason.LEARNER_NOT_READY


def test_second_change_in_flight_is_refused() -> None:
    cluster = Cluster()
    cluster.drop_if = is_padding
    cluster.change_membership(1, AddMember("first:2380"))
    assert cluster.change(AddMember("second:2380"), via=2).refusal.reason is RefusalReason.IN_PROGRESS


@pytest.mark.slow
def test_lagging_learner_is_listed_as_such_and_not_promoted() -> None:
    cluster = Cluster()
    cluster.add_node(4, is_learner=True)
    cluster.power_off(3)
    cluster.drop_if = lambda _sender, to, message: to == 4 and isinstance(message, Accept | Decided)
    for _ in range(CAUGHT_UP_LAG_SLOTS_MAX + 1):
        cluster.put()
    assert cluster.change(PromoteMember(4)).refusal.reason is RefusalReason.LEARNER_NOT_READY
    progress = cluster.change(ListMembers(), via=2).progress
    assert [member.is_reachable for member in progress] == [True, True, False, True]
    assert [member.lag_slots > 0 for member in progress] == [False, False, True, True]
    cluster.drop_if = lambda *_: False
    cluster.run_for(1.0)
    assert cluster.change(PromoteMember(4)).configuration.voters == (1, 2, 3, 4)


def test_retry_after_a_lost_reply_succeeds_without_a_second_change() -> None:
    cluster = Cluster()
    cluster.drop_if = lambda sender, _to, message: sender == 1 and isinstance(message, ChangeReply)
    replies = cluster.change_membership(3, AddMember("new:2380"))
    cluster.run_for(1.0)
    cluster.transfer_leadership(to=cluster[2])
    outcome = cluster.wait_for_reply(replies)
    assert (outcome.refusal, outcome.configuration.epoch) == (None, 2)


def hold_messages(cluster: Cluster, kind: type, *, to: int) -> list[tuple[int, object]]:
    """Divert the messages of one kind for node `to` into the returned list, with their senders."""
    held: list[tuple[int, object]] = []
    cluster.drop_if = lambda sender, receiver, message: (
        receiver == to and isinstance(message, kind) and not held.append((sender, message))
    )
    return held


def deliver(cluster: Cluster, held: list[tuple[int, object]], *, to: int) -> None:
    for sender, message in held:
        cluster[to].run_on_replica(lambda replica, now, args=(sender, message): replica.receive(*args, now))


def test_late_refusal_does_not_hide_that_the_next_leader_made_the_change() -> None:
    cluster = Cluster()
    held = hold_messages(cluster, ChangeReply, to=3)
    replies = cluster.change_membership(3, UpdateMember(4, "moved:2380"))
    cluster.run_for(0.5)
    assert held[0][1].outcome.refusal.reason is RefusalReason.NOT_FOUND
    cluster.change(AddMember("new:2380", is_learner=True))
    cluster.transfer_leadership(to=cluster[2])
    cluster.run_for(0.5)
    assert configuration_of(cluster[3]).addresses[4] == "moved:2380"
    deliver(cluster, held, to=3)
    assert cluster.wait_for_reply(replies).refusal is None


def test_delayed_copy_of_a_refused_request_is_ignored_by_a_later_leader() -> None:
    cluster = Cluster()
    held = hold_messages(cluster, ChangeRequest, to=1)
    replies = cluster.change_membership(3, UpdateMember(4, "moved:2380"))
    cluster.transfer_leadership(to=cluster[2])
    cluster.drop_if = lambda *_: False
    assert cluster.wait_for_reply(replies).refusal.reason is RefusalReason.NOT_FOUND
    cluster.change(AddMember("new:2380", is_learner=True))
    cluster.transfer_leadership(to=cluster[1])
    deliver(cluster, held, to=1)
    cluster.run_for(0.5)
    assert configuration_of(cluster[1]).addresses[4] == "new:2380"


def test_refused_change_is_not_recovered_from_an_earlier_leader() -> None:
    cluster = Cluster(5)
    # Node 1 alone accepts the change. The next leader refuses it, because it would leave two of four voters running.
    cluster.drop_if = lambda _sender, _to, message: isinstance(message, Accept)
    replies = cluster.change_membership(3, RemoveMember(4))
    cluster.run_for(0.2)
    assert cluster[1].paxos.pending_configuration is not None
    cluster.power_off(1)
    cluster.power_off(5)
    cluster.drop_if = lambda *_: False
    assert cluster.wait_for_reply(replies).refusal.reason is RefusalReason.NO_QUORUM
    cluster.power_off(cluster.wait_for_leader().id)
    cluster[1].start()
    cluster.put()
    cluster.run_for(1.0)
    assert configuration_of(cluster[1]).epoch == 1


@pytest.mark.slow
@pytest.mark.parametrize("later_changes", [1, CHANGE_IDS_MAX - 1, CHANGE_IDS_MAX])
def test_delayed_duplicate_does_not_undo_later_changes(later_changes: int) -> None:
    """To detect duplicates, a configuration keeps the ids of the last `CHANGE_IDS_MAX` changes."""
    cluster = Cluster(2)
    request = ChangeRequest(
        "delayed", epoch=1, change=UpdateMember(2, "node2:9999"), ballot=cluster[1].replica.promised
    )
    cluster[1].run_on_replica(lambda replica, now: replica.receive(2, request, now))
    cluster.run_for(0.5)
    for port in range(later_changes):
        cluster.change(UpdateMember(2, f"node2:{port}"))
    cluster[1].run_on_replica(lambda replica, now: replica.receive(2, request, now))
    cluster.run_for(0.5)
    assert configuration_of(cluster[1]).epoch == 2 + later_changes


def test_recovered_proposal_of_a_deposed_leader_does_not_undo_a_change() -> None:
    cluster = Cluster()
    cluster.put()
    # Node 1 alone accepts a write and, in the next slot, a configuration.
    cluster.drop_if = lambda _sender, _to, message: isinstance(message, Accept)
    cluster.start_write(Entry(publish_member=PublishMember(node_id=1)))
    cluster.change_membership(1, AddMember("lost:2380"))
    cluster.run_for(0.3)
    cluster.power_off(1)
    # The others decide another configuration in the write's slot, and nothing after it.
    cluster.drop_if = is_padding
    leader = cluster.wait_for_leader()
    cluster.change_membership(leader.id, AddMember("kept:2380"))
    cluster.run_for(0.5)
    cluster.power_off(leader.id)
    cluster.drop_if = lambda *_: False
    cluster[1].start()
    cluster.put()
    cluster.run_for(1.0)
    for node in map(cluster.machines.get, cluster.up_nodes):
        log = node.process.log
        values = [entry.value for entry in log.read_decided(Slot(0), Slot(20), bytes_max=1 << 20)]
        assert [value.addresses[4] for value in values if isinstance(value, ClusterConfiguration)] == [
            "kept:2380",
            "lost:2380",
        ]
        assert node.replica.configurations()[-1].configuration.addresses[4] == "kept:2380"
        _from_slot, encoded = node.store.configurations()[-1]
        assert b"kept:2380" in encoded


@pytest.mark.parametrize("via", [1, 2])
def test_removed_leader_transfers_leadership_without_an_election_timeout_and_exits(via: int) -> None:
    cluster = Cluster()
    started_at = cluster.scheduler.now
    assert cluster.change(RemoveMember(1), via=via).refusal is None
    assert cluster.wait_for_leader() is not cluster[1]
    assert cluster.scheduler.now - started_at < 1.0
    cluster.wait_for_exit(1)


def test_node_removed_while_offline_exits_when_it_returns() -> None:
    cluster = Cluster()
    node = cluster.power_off(3)
    cluster.change(RemoveMember(3))
    node.start()
    assert "removed" in cluster.wait_for_exit(3)


def test_voter_stays_until_the_others_can_restart_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(2)
    cluster.put()
    monkeypatch.setattr(cluster[1].replica._maintainer, "_persist_configuration", lambda _: None)  # never reports it
    replies = cluster.change_membership(1, RemoveMember(2))
    cluster.run_for(3.0)
    assert not replies
    assert cluster[2].is_up
    monkeypatch.undo()
    cluster.wait_for_reply(replies)
    cluster.wait_for_exit(2)
    cluster.power_off(1).start()
    assert cluster.put().header.revision == 3


def test_last_voter_rebuilds_its_state_from_the_log() -> None:
    cluster = Cluster(2)
    cluster.put()
    cluster.change(RemoveMember(2))
    cluster.power_off(1, erase_state_db=True)
    cluster[1].start()
    assert cluster.put().header.revision == 3


def test_removal_deletes_the_published_member_and_its_alarms() -> None:
    cluster = Cluster()
    raise_alarm(cluster, 3, NOSPACE)
    assert isinstance(cluster.put(), Rejection)
    cluster.change(RemoveMember(3))
    raise_alarm(cluster, 3, NOSPACE)  # delayed commands of the removed node
    assert isinstance(cluster.put(), PutResponse)
    assert cluster[1].store.members.all() == cluster[1].store.alarms.all() == []


def test_replacement_does_not_inherit_alarms() -> None:
    """Node 3 rejoins with an empty disk, under the same node id."""
    cluster = Cluster()
    raise_alarm(cluster, 3, NOSPACE)
    cluster.power_off(3)
    assert cluster.add_node(3, replace=True).store.alarms.all() == []


def test_only_corrupt_voters_block_writes() -> None:
    cluster = Cluster(1)
    cluster.change(AddMember("learner:2380", is_learner=True))
    raise_alarm(cluster, 2, CORRUPT)
    assert isinstance(cluster.put(), PutResponse)


def test_formats_change_only_with_the_cluster_version() -> None:
    """If this fails, raise `LATEST_CLUSTER_VERSION` and use the new format only once the cluster has reached it."""
    field_counts = [len(message.DESCRIPTOR.fields) for message in (Entry, RequestOp, PeerMessage, WireConfiguration)]
    assert (LATEST_CLUSTER_VERSION, FORMAT_VERSION, field_counts) == (13, 11, [20, 7, 23, 11])
