"""The session that a node opens for clients that have none of their own, such as etcd clients.

The node sends only the writes in its *window*: the `responses_per_session_max` sequence numbers that start at the
lowest one without a result. A *put batch* is one log entry with several puts.

`writes.cancel` returns whether the write is certain never to be proposed, so it returns False once the write was sent.
"""

import pytest
from kvproto.command_pb2 import Entry, ExpireRetrySessions, PutBatch
from kvproto.etcd.rpc_pb2 import PutResponse
from kvsim.actions import expand_put_batches

from kvstore.replica.config import Overloaded
from kvstore.replica.messages import Forward, ForwardRejected
from kvstore.state.results import PutBatchResult
from tests.replica.cluster import Cluster, Member, forwards_of, lose_forwards, proposed_batches, put


def expire_all_sessions(leader: Member) -> None:
    """Propose to expire the sessions that were last used before a future slot, which is true of all of them."""
    leader.replica.writes.submit_without_deduplication(
        Entry(expire_sessions=ExpireRetrySessions(unused_since_slot=leader.store.applied_end + 1))
    )


def test_first_write_opens_node_session(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect()
    request_ids = [follower.replica.writes.add(put(f"k{number}")) for number in range(3)]
    cluster.run_until_idle()
    request_ids += [follower.replica.writes.add(put(f"l{number}")) for number in range(3)]
    cluster.run_until_idle()
    assert list(follower.results) == request_ids
    entries = [entry for batch in proposed_batches(cluster) for entry in expand_put_batches(batch.entries)]
    assert [entry.WhichOneof("command") for entry in entries] == ["open_session", *["put"] * 6]
    # The entry names the node that opens the session. In this cluster, acceptor ids equal node ids.
    assert entries[0].open_session.acceptor_id == follower.node_id
    assert [entry.session for entry in entries[1:]] == [1] * 6
    assert [entry.sequence for entry in entries[1:]] == [*range(1, 7)]
    # `opened_sessions` holds only sessions that clients asked for, and not the node's own.
    assert leader.results == leader.opened_sessions == follower.opened_sessions == {}


def test_entries_acknowledge_received_results() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect_and_put_via_each_member()
    for number in range(5):
        node.replica.writes.add(put(f"k{number}"))
    cluster.run_until_idle()
    node.replica.writes.add(put("l"))
    cluster.run_until_idle()
    node.replica.commit_state()
    evicted_through = node.connection.execute("SELECT evicted_through FROM retry_sessions").fetchall()
    assert evicted_through == [(6,)]  # the seventh put has confirmed the results of the six before it


@pytest.mark.parametrize(("count", "in_flight"), [(7, 7), (8, 8), (9, 8)])
def test_writes_in_flight_are_limited_to_window(count: int, in_flight: int) -> None:
    cluster = Cluster(responses_per_session_max=8)
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    request_ids = [follower.replica.writes.add(put(f"k{number}")) for number in range(count)]
    cluster.run_until_idle()
    assert sum(len(list(expand_put_batches(packet.message.batch.entries))) for packet in cluster.held) == in_flight
    cluster.release_held_messages()
    cluster.run_until_idle()
    assert all(isinstance(follower.results[request_id], PutResponse) for request_id in request_ids)


def test_window_waits_for_lowest_pending_sequence() -> None:
    cluster = Cluster(responses_per_session_max=4, batch_requests_max=1)
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward) and not cluster.held  # only the first
    request_ids = [follower.replica.writes.add(put(f"k{number}")) for number in range(6)]
    cluster.run_until_idle()
    assert [request_id in follower.results for request_id in request_ids] == [False, True, True, True, False, False]
    cluster.held.clear()
    cluster.run_until(lambda: set(request_ids) <= set(follower.results))
    assert all(isinstance(follower.results[request_id], PutResponse) for request_id in request_ids)


def test_expired_node_session_is_replaced_transparently(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    expire_all_sessions(leader)
    cluster.run_until_idle()
    assert not leader.stored_sessions()
    request_ids = [follower.replica.writes.add(put(f"k{number}", "v")) for number in range(3)]
    started_at = cluster.now
    cluster.run_until(lambda: set(request_ids) <= set(follower.results))
    assert cluster.now - started_at < 0.1
    assert all(isinstance(follower.results[request_id], PutResponse) for request_id in request_ids)
    assert not follower.failures
    assert [leader.times_put(f"k{number}") for number in range(3)] == [1, 1, 1]
    assert isinstance(cluster.write(follower, put("l")), PutResponse)


def test_write_resent_into_expired_session_has_unknown_outcome(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k", "v"))
    lose_forwards(cluster, follower)
    expire_all_sessions(leader)
    cluster.run_until(lambda: request_id in follower.failures)
    assert len(forwards_of(cluster, "k")) == 2
    assert follower.failures == {request_id}
    assert follower.value("k") is None
    assert isinstance(cluster.write(follower, put("l")), PutResponse), "later writes use a new session"


def put_batch(*keys: str) -> Entry:
    return Entry(put_batch=PutBatch(keys=[key.encode() for key in keys], values=[b"v"] * len(keys)))


def test_put_batch_takes_one_sequence_per_put(cluster: Cluster) -> None:
    _, follower, _ = cluster.elect_and_put_via_each_member()
    request_ids = [
        follower.replica.writes.add(entry) for entry in (put_batch("a", "b", "c"), put("d"), put_batch("e", "f"))
    ]
    cluster.run_until_idle()
    first, single, last = (follower.results[request_id] for request_id in request_ids)
    assert isinstance(first, PutBatchResult)
    assert isinstance(single, PutResponse)
    assert isinstance(last, PutBatchResult)
    # The three puts of `elect_and_put_via_each_member` took revisions 2 to 4.
    assert [*first.revisions, single.header.revision, *last.revisions] == list(range(5, 11))


def test_put_batch_waits_until_it_fits_window() -> None:
    cluster = Cluster(responses_per_session_max=4)
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cluster.hold_if = lambda packet: isinstance(packet.message, Forward)
    request_ids = [
        follower.replica.writes.add(entry) for entry in (put_batch("a", "b", "c"), put_batch("d", "e"), put("f"))
    ]
    cluster.run_until_idle()
    assert sum(len(list(expand_put_batches(packet.message.batch.entries))) for packet in cluster.held) == 3
    assert follower.replica.next_deadline() > cluster.now, "must not spin while the window is full"
    cluster.release_held_messages()
    cluster.run_until(lambda: set(request_ids) <= set(follower.results))
    assert [follower.value(key) for key in "abcdef"] == ["v"] * 5 + [""]


def test_pending_limit_counts_each_put_of_a_batch() -> None:
    cluster = Cluster(sessionless_writes_max=5)  # the limit on pending writes in the node's session
    _, follower, _ = cluster.elect_and_put_via_each_member()
    cancelled = follower.replica.writes.add(put_batch("a", "b", "c"))
    first = follower.replica.writes.add(put("d"))
    with pytest.raises(Overloaded):
        follower.replica.writes.add(put_batch("e", "f"))
    assert follower.replica.writes.cancel(cancelled)
    second = follower.replica.writes.add(put_batch("e", "f", "g", "h"))
    cluster.run_until(lambda: {first, second} <= set(follower.results))
    assert isinstance(cluster.write(follower, put_batch("i", "j", "k", "l", "m")), PutBatchResult)
    assert follower.value("a") is None


def test_put_batch_moves_from_expired_session_to_new_one(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    expire_all_sessions(leader)
    cluster.run_until_idle()
    assert not leader.stored_sessions()
    result = cluster.write(follower, put_batch("a", "b", "c"))
    assert isinstance(result, PutBatchResult)
    assert not result.rejections
    assert [leader.times_put(key) for key in "abc"] == [1, 1, 1]


def test_put_batch_resent_into_expired_session_has_unknown_outcome(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put_batch("a", "b"))
    lose_forwards(cluster, follower)
    expire_all_sessions(leader)
    cluster.run_until(lambda: request_id in follower.failures)
    assert follower.failures == {request_id}


def test_write_cancelled_while_queued_is_never_proposed() -> None:
    cluster = Cluster(1)
    (node,) = cluster.elect()
    request_id = node.replica.writes.add(put("k"))
    survivor = node.replica.writes.add(put("l"))
    assert node.replica.writes.cancel(request_id)
    assert not node.replica.writes.cancel(request_id), "already cancelled"
    cluster.run_until_idle()
    assert list(node.results) == [survivor]
    assert node.value("k") is None


def test_write_cancelled_in_flight_is_applied_without_response(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    before = dict(leader.results), dict(follower.results)
    request_ids = [member.replica.writes.add(put(f"k{member.node_id}")) for member in (leader, follower)]
    cluster.run_loop_iteration(leader.node_id)
    cluster.run_loop_iteration(follower.node_id)
    assert not leader.replica.writes.cancel(request_ids[0])
    assert not follower.replica.writes.cancel(request_ids[1])
    cluster.run_until_idle()
    assert (leader.results, follower.results) == before
    assert leader.value(f"k{leader.node_id}") == leader.value(f"k{follower.node_id}") == ""


def test_cancelled_write_is_not_resent(cluster: Cluster) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    request_id = follower.replica.writes.add(put("k"))
    lose_forwards(cluster, follower)
    (forward,) = forwards_of(cluster, "k")
    follower.replica.receive(leader.node_id, ForwardRejected(forward.message.message_id), cluster.now)
    assert not follower.replica.writes.cancel(request_id)
    cluster.run(2.0)
    assert leader.value("k") is None
    assert len(forwards_of(cluster, "k")) == 1


@pytest.mark.parametrize("fate", ["unsent", "applied", "lost"])
def test_cancelled_write_settles_once_it_is_applied_or_lost(cluster: Cluster, fate: str) -> None:
    leader, follower, _ = cluster.elect_and_put_via_each_member()
    writes, settled = follower.replica.writes, []
    write = writes.add(put("k"))
    if fate != "unsent":
        lose_forwards(cluster, follower)
    writes.cancel(write)
    writes.abandoned.when_settled(lambda: settled.append(True))
    assert bool(settled) == (fate == "unsent")

    if fate == "applied":
        leader.replica.receive(follower.node_id, forwards_of(cluster, "k")[0].message, cluster.now)
    writes.add(put("later"))
    cluster.run_until_idle()
    assert bool(settled) == (fate != "lost")

    cluster.run(5.0)
    assert (settled, leader.value("k")) == ([True], "" if fate == "applied" else None)


def test_cancelled_writes_free_the_window() -> None:
    cluster = Cluster(responses_per_session_max=2)
    _, follower, _ = cluster.elect_and_put_via_each_member()
    request_ids = [follower.replica.writes.add(put(f"k{number}")) for number in range(2)]
    lose_forwards(cluster, follower)
    for request_id in request_ids:
        assert not follower.replica.writes.cancel(request_id)
    later = follower.replica.writes.add(put("l"))
    cluster.run_until_idle()
    assert isinstance(follower.results[later], PutResponse)
