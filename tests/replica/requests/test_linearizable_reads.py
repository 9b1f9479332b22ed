"""Linearizable reads on leaders and followers: batching, retries and leader changes.

A read is *allowed* once the local state is recent enough to serve it. `allowed_reads` maps its request id to the node's
`applied_end` at that moment.

`cluster.run_loop_iteration` runs one pass of a node's main loop. Packets that match `cluster.hold_if` wait in
`cluster.held` instead of being delivered.
"""

from dataclasses import replace
from itertools import permutations

import pytest

from kvstore.paxos.effects import Role
from kvstore.paxos.messages import Accept, Decided, Heartbeat, HeartbeatReply
from kvstore.paxos.types import Slot
from kvstore.replica.config import Overloaded
from kvstore.replica.messages import ReadIndex, ReadIndexReply
from kvstore.replica.requests.linearizable_reads import LinearizableReads
from tests.replica.cluster import REQUEST_TO_LEADER_RETRY_S, Cluster, put, replica_config


def test_local_and_remote_reads_share_one_heartbeat_round(cluster: Cluster) -> None:
    leader, *followers = cluster.elect()
    remote = [(follower, follower.replica.read()) for follower in followers]
    for follower in followers:
        cluster.run_loop_iteration(follower.node_id)
    cluster.deliver_all()
    local = [leader.replica.read() for _ in range(48)]
    before = len(cluster.sent_messages(Heartbeat))
    cluster.run_until_idle()
    assert len(cluster.sent_messages(Heartbeat)) == before + len(followers)
    assert sorted(leader.allowed_reads) == local
    assert all(request_id in follower.allowed_reads for follower, request_id in remote)


def test_follower_reads_share_one_read_index_request(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    request_ids = [follower.replica.read() for _ in range(50)]
    cluster.run_until_idle()
    (request,) = cluster.sent_messages(ReadIndex)
    assert (request.sender, request.to) == (follower.node_id, leader.node_id)
    assert len(cluster.sent_messages(ReadIndexReply)) == 1
    assert sorted(follower.allowed_reads) == request_ids


def test_single_node_reads_in_one_iteration() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect()
    request_id = node.replica.read()
    cluster.run_loop_iteration(1)
    assert request_id in node.allowed_reads


def test_read_waits_until_index_is_applied(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    cluster.hold_if = lambda packet: packet.to == follower.node_id and isinstance(packet.message, Accept | Decided)
    write_id = leader.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()
    assert write_id in leader.results
    request_id = follower.replica.read()
    cluster.run_until_idle()
    (reply,) = cluster.sent_messages(ReadIndexReply)
    assert reply.message.confirmed
    assert reply.message.index == leader.store.applied_end
    assert follower.store.applied_end < reply.message.index
    assert follower.allowed_reads == {}
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in follower.allowed_reads)
    assert follower.value("k") == "v"
    assert follower.allowed_reads[request_id] >= reply.message.index
    assert other.allowed_reads == {}


def test_read_sees_writes_acknowledged_by_other_nodes(cluster: Cluster) -> None:
    cluster.elect()
    members = cluster.up
    for number in range(30):
        writer, reader = members[number % 3], members[(number + 1) % 3]
        cluster.write(writer, put("k", str(number)))
        request_id = reader.replica.read()
        while request_id not in reader.allowed_reads:
            cluster.run(0.001)
        assert reader.value("k") == str(number)


def test_deposed_leader_serves_no_stale_read(cluster: Cluster) -> None:
    old, follower, _ = cluster.elect()
    cluster.isolate(old.node_id)
    request_id = old.replica.read()
    cluster.run_until(lambda: cluster.has_leader_other_than(old))
    cluster.write(follower, put("k", "new"))
    assert old.allowed_reads == {}
    cluster.heal()
    cluster.run_until(lambda: request_id in old.allowed_reads)
    assert old.value("k") == "new"


def test_earlier_heartbeat_reply_does_not_confirm_read(cluster: Cluster) -> None:
    leader, *_ = cluster.elect()
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    while not cluster.held:
        cluster.run(0.01)
    request_id = leader.replica.read()
    earlier, cluster.held = cluster.held, []
    cluster.run_until_idle()
    for packet in earlier:
        cluster.receive(packet)
    cluster.run_loop_iteration(leader.node_id)
    assert leader.allowed_reads == {}
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert request_id in leader.allowed_reads


def test_read_index_retry_accepts_reply_to_first_attempt(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect()
    request_id = follower.replica.read()
    cluster.hold_if = lambda packet: isinstance(packet.message, ReadIndexReply)
    started_at = cluster.now
    cluster.run_until(lambda: len(cluster.sent_messages(ReadIndex)) == 2)
    assert cluster.now - started_at >= REQUEST_TO_LEADER_RETRY_S
    first, second = (packet.message.message_id for packet in cluster.sent_messages(ReadIndex))
    assert first != second
    late = next(packet for packet in cluster.held if packet.message.message_id == first)
    follower.replica.receive(late.sender, late.message, cluster.now)
    cluster.run_loop_iteration(follower.node_id)
    assert request_id in follower.allowed_reads


def test_non_leader_rejects_read_index_and_sender_backs_off(cluster: Cluster) -> None:
    leader, follower, other = cluster.elect()
    other.replica.receive(follower.node_id, ReadIndex(99, follower.replica.promised), cluster.now)
    cluster.run_until_idle()
    (reply,) = cluster.sent_messages(ReadIndexReply)
    assert reply.message == ReadIndexReply(99, confirmed=False, index=Slot(0))
    cluster.run(2 * REQUEST_TO_LEADER_RETRY_S)
    request_id = follower.replica.read()
    cluster.run_loop_iteration(follower.node_id)
    (request,) = cluster.sent_messages(ReadIndex)
    cluster.drop_in_flight()
    rejection = ReadIndexReply(request.message.message_id, confirmed=False, index=Slot(0))
    follower.replica.receive(leader.node_id, rejection, cluster.now)
    cluster.run_until_idle()
    assert len(cluster.sent_messages(ReadIndex)) == 1
    started_at = cluster.now
    cluster.run_until(lambda: request_id in follower.allowed_reads)
    assert cluster.now - started_at >= REQUEST_TO_LEADER_RETRY_S
    assert len(cluster.sent_messages(ReadIndex)) == 2


def test_follower_read_is_retried_after_leader_change() -> None:
    cluster = Cluster(5)  # with three voters, a follower's read needs no heartbeat reply
    leader, follower, other, *_ = cluster.elect()
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    request_id = follower.replica.read()
    cluster.run_until_idle()
    leader.replica.transfer_leadership(cluster.now, to=other.node_id)
    cluster.run_until_idle()
    assert other.replica.status().role is Role.LEADER
    rejection = [packet for packet in cluster.sent_messages(ReadIndexReply) if packet.sender == leader.node_id]
    assert [packet.message.confirmed for packet in rejection] == [False]
    assert follower.allowed_reads == {}
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in follower.allowed_reads)
    assert [packet.to for packet in cluster.sent_messages(ReadIndex)] == [leader.node_id, other.node_id]


def test_deposed_leader_forwards_its_reads() -> None:
    cluster = Cluster(5)  # with three voters, a follower's read needs no heartbeat reply
    leader, other, *_ = cluster.elect()
    cluster.hold_if = lambda packet: isinstance(packet.message, HeartbeatReply)
    request_id = leader.replica.read()
    cluster.run_loop_iteration(leader.node_id)
    leader.replica.transfer_leadership(cluster.now, to=other.node_id)
    cluster.run_until_idle()
    assert leader.allowed_reads == {}
    cluster.release_held_messages()
    cluster.run_until(lambda: request_id in leader.allowed_reads)
    (request,) = cluster.sent_messages(ReadIndex)
    assert (request.sender, request.to) == (leader.node_id, other.node_id)


def test_new_leader_decides_recovered_slots_before_reading(cluster: Cluster) -> None:
    old, follower, other = cluster.elect()
    write_id = old.replica.writes.add(put("k", "v"))
    cluster.run_until_idle()  # no time passes, so no heartbeat announces the decision
    assert write_id in old.results
    assert follower.value("k") is None
    cluster.crash(old.node_id)
    request_id = follower.replica.read()
    cluster.run_until(lambda: request_id in follower.allowed_reads)
    assert follower.value("k") == "v"
    assert other.allowed_reads == {}


def test_pending_reads_are_bounded() -> None:
    cluster = Cluster(pending_requests_max=3)
    cluster.crash(2)
    cluster.crash(3)
    replica = cluster[1].replica
    request_ids = [replica.read() for _ in range(3)]
    cluster.run(1.0)
    with pytest.raises(Overloaded):
        replica.read()
    replica.cancel_read(request_ids[1])
    last = replica.read()
    cluster.start(2)
    cluster.run_until(lambda: last in cluster[1].allowed_reads)
    assert list(cluster[1].allowed_reads) == [request_ids[0], request_ids[2], last]


def test_cancelled_read_is_never_allowed() -> None:
    reads = LinearizableReads(replica_config())
    queued, in_flight, survivor = reads.add(), reads.add(), reads.add()
    reads.cancel(queued)
    attempt = reads.start_attempt(sent_at=1.0)
    reads.cancel(in_flight)
    reads.on_answer(attempt, confirmed=True, index=Slot(5))
    # The argument is the node's `applied_end`, which must reach the read index.
    assert reads.take_ready_to_serve(Slot(4)) == []
    assert reads.take_ready_to_serve(Slot(5)) == [survivor]
    reads.cancel(survivor)
    assert not reads.needs_attempt


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_answer_counts_for_exactly_the_reads_that_arrived_before_its_attempt(order: tuple[int, ...]) -> None:
    reads = LinearizableReads(replica_config())
    request_ids, attempts = [], []
    for _ in order:
        request_ids.append(reads.add())
        attempts.append(reads.start_attempt(sent_at=1.0))
        reads.retry()
    served: list[int] = []
    for answered, number in enumerate(order, start=1):
        reads.on_answer(attempts[number], confirmed=True, index=Slot(0))
        served += reads.take_ready_to_serve(Slot(0))
        assert served == request_ids[: max(order[:answered]) + 1]
        assert reads.needs_attempt == (served != request_ids)


@pytest.mark.parametrize("incarnations", [-1, 1], ids=["earlier", "later, before a restore"])
def test_answer_to_another_process_confirms_nothing(incarnations: int) -> None:
    config = replace(replica_config(), incarnation=5)
    foreign = LinearizableReads(replace(config, incarnation=5 + incarnations)).start_attempt()
    reads = LinearizableReads(config)
    reads.add()
    reads.start_attempt()
    reads.on_answer(foreign, confirmed=True, index=Slot(0))
    assert reads.take_ready_to_serve(Slot(9)) == []


def test_read_does_not_join_read_index_request_in_flight(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: isinstance(packet.message, ReadIndexReply)
    first = follower.replica.read()
    cluster.run_until_idle()
    second = follower.replica.read()
    cluster.run_until_idle()
    cluster.receive(cluster.held[0])
    cluster.run_until_idle()
    assert first in follower.allowed_reads
    assert second not in follower.allowed_reads


def test_answer_to_an_earlier_attempt_leaves_the_timeout_of_the_latest_running() -> None:
    reads = LinearizableReads(replica_config())
    earlier = reads.start_attempt(sent_at=1.0)
    reads.add()
    reads.start_attempt(sent_at=2.0)
    reads.on_answer(earlier, confirmed=True, index=Slot(0))
    assert reads.sent_at == 2.0


def test_served_reads_leave_no_confirmations_behind() -> None:
    reads = LinearizableReads(replica_config())
    request_id = reads.add()
    reads.on_answer(reads.start_attempt(), confirmed=True, index=Slot(0))
    assert reads.take_ready_to_serve(Slot(0)) == [request_id]
    assert not reads._awaiting_apply
