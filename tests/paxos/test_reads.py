"""Linearizable reads by read index: when leadership counts as confirmed, and which slots the index must cover.

A read must see all slots below its index. *Recovered* slots are those in which a new leader finds votes in phase 1.

A `SingleNode` is one Paxos instance whose peers, disk and clock the test simulates. Its methods return what the node
outputs in response.
`Cluster.network` lists the messages in flight.
"""

from dataclasses import replace

import pytest

from kvstore.paxos.effects import ReadReady
from kvstore.paxos.messages import Accept, Accepted, AcceptedEntry, Heartbeat, Nack, Prepare, Promise
from kvstore.paxos.types import NotLeader
from tests.paxos.cluster import Cluster
from tests.paxos.harness import (
    SingleNode,
    ballot,
    configuration_of,
    make_heartbeat,
    make_promise,
    messages_of,
    node,
    payload,
    slot,
    start_read,
    tick_and_collect_heartbeats,
)


def test_read_needs_heartbeat_sent_after_it() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    (before, *_) = tick_and_collect_heartbeats(leader)
    read_id, heartbeat = start_read(leader)
    assert heartbeat.heartbeat_number == before.heartbeat_number + 1
    assert leader.ack_heartbeat(2, before).reads_ready == ()
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == (ReadReady(read_id, index=slot(0)),)
    assert leader.ack_heartbeat(3, heartbeat).reads_ready == (), "a read must be reported only once"


def test_one_heartbeat_confirms_all_pending_reads() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    tick_and_collect_heartbeats(leader)
    reads = [leader.paxos.confirm_leadership(leader.now) for _ in range(5)]
    (heartbeat, _) = messages_of(leader.take_effects(), Heartbeat)  # one per follower
    assert [r.read_id for r in leader.ack_heartbeat(3, heartbeat).reads_ready] == reads


def test_read_needs_quorum() -> None:
    leader = SingleNode(1, voters=(1, 2, 3, 4, 5))
    leader.become_leader()
    read_id, heartbeat = start_read(leader)
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == ()
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == (), "a duplicate reply must not count"
    assert leader.ack_heartbeat(3, heartbeat).reads_ready == (ReadReady(read_id, index=slot(0)),)


def test_reply_for_other_ballot_is_ignored() -> None:
    leader = SingleNode(1, promised=ballot(1, by=1))
    leader.become_leader()
    _, heartbeat = start_read(leader)
    assert leader.ack_heartbeat(2, replace(heartbeat, ballot=ballot(1, by=1))).reads_ready == ()


def test_pending_reads_fail_on_step_down() -> None:
    leader = SingleNode(1)
    leader.become_leader()
    read_id, heartbeat = start_read(leader)
    effects = leader.receive(3, Prepare(ballot(9, by=3), slot(0)))
    assert effects.reads_failed == (read_id,)
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == ()


def test_follower_rejects_read() -> None:
    follower = SingleNode(2)
    with pytest.raises(NotLeader):
        follower.paxos.confirm_leadership(0.0)
    with pytest.raises(NotLeader):
        follower.paxos.confirm_ballot(0.0)


def test_read_waits_for_recovered_slots() -> None:
    """The previous leader may already have acknowledged the writes in these slots."""
    leader = SingleNode(1, promised=ballot(1, by=3))
    own_ballot = leader.campaign()
    reported = (
        AcceptedEntry(slot(0), ballot(1, by=3), payload("a")),
        AcceptedEntry(slot(1), ballot(1, by=3), payload("b")),
    )
    leader.receive(2, make_promise(own_ballot, accepted=reported))
    read_id, heartbeat = start_read(leader)
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == ()
    leader.receive_vote(2, own_ballot, start=0, end=2)
    effects = leader.receive_vote(3, own_ballot, start=0, end=2)
    assert [d.value for d in effects.decided] == [payload("a"), payload("b")]
    assert effects.reads_ready == (ReadReady(read_id, index=slot(2)),)


def test_single_node_confirms_itself() -> None:
    leader = SingleNode(1, voters=(1,))
    leader.tick()
    leader.complete_log_writes()
    read_id = leader.paxos.confirm_leadership(leader.now)
    assert leader.take_effects().reads_ready == (ReadReady(read_id, index=slot(0)),)


def test_heartbeat_below_promise_is_rejected() -> None:
    """Acknowledging the heartbeat would let a deposed leader confirm a stale read."""
    follower = SingleNode(2, promised=ballot(5, by=3))
    effects = follower.receive(1, make_heartbeat(ballot(4, by=1)))
    assert [type(envelope.message) for envelope in effects.messages] == [Nack]


def test_read_waits_for_configuration_recovered_in_phase_1() -> None:
    """A quorum of the old voters must not confirm a read that misses a write decided by the new voters.

    Slot 0 replaces voters 1, 2, 3 with 4, 5, 6, which then decide slot 2. Nodes 2 and 3 accepted slot 0 without
    learning that it was decided, so they elect a leader under the old configuration.
    """
    cluster = Cluster((1, 2, 3), non_members=(4, 5, 6), reconfig_delay_slots=2, inflight_slots_max=2)
    cluster.elect(1)
    new = configuration_of(4, 5, 6, epoch=2)
    cluster.propose_configuration(1, new)
    cluster.propose(1, b"one")
    while cluster.nodes[node(1)].applied_end < 2:
        for n in (2, 3):
            cluster.complete_log_write(node(n))
        cluster.complete_log_write(node(1))
        index = next(i for i, p in enumerate(cluster.in_flight) if isinstance(p.message, Accept | Accepted))
        cluster.deliver(index)
    cluster.drop_in_flight()
    for old_voter in (2, 3):
        cluster.isolate(old_voter)
    cluster.run_until(lambda: cluster.paxos(1).proposal_capacity > 0, within_s=0.9)
    cluster.propose(1, b"two")
    cluster.run_until_idle()
    assert cluster.checker.decided_end >= 3  # the safety checker observes all nodes
    assert cluster.nodes[node(2)].applied_end == 0
    cluster.isolate(1)
    cluster.unblock(2, 3)
    cluster.run_until(lambda: any(n in (2, 3) for n in cluster.leaders()), within_s=5.0)
    leader = next(n for n in cluster.leaders() if n in (2, 3))
    read = cluster.read(leader)
    cluster.run(0.3)
    assert cluster.nodes[leader].reads_ready == {}, "the new voters are unreachable"
    cluster.heal()
    cluster.run_until(
        lambda: read in (*cluster.nodes[leader].reads_ready, *cluster.nodes[leader].reads_failed), within_s=5.0
    )
    # `reads_ready` maps reads to their indexes. The read may fail, but otherwise its index must cover slot 2.
    assert cluster.nodes[leader].reads_ready.get(read, cluster.checker.decided_end) >= 3


def test_read_index_covers_slots_of_retired_configuration() -> None:
    """Node 2 is the only voter of slot 2; node 1 is the only voter of all other slots.

    Node 1 applies slot 2, crashes before logging it, and elects itself again. A read arrives, and node 1 then
    learns slot 2, after which it needs no confirmation from node 2. The read index must still cover that slot.
    """
    cluster = Cluster((1,), non_members=(2,), reconfig_delay_slots=2, inflight_slots_max=2)
    cluster.elect(1)
    cluster.propose_configuration(1, configuration_of(2, epoch=2))
    cluster.run_until_idle()
    cluster.propose_configuration(1, configuration_of(1, epoch=3, learners=(2,)))
    cluster.run_until(lambda: cluster.paxos(1).proposal_capacity > 0, within_s=1.0)
    cluster.propose(1, b"two")
    while cluster.nodes[node(1)].applied_end < 3:
        cluster.complete_log_write(node(2))
        cluster.deliver()
    cluster.pass_time(0.1)
    while cluster.in_flight:
        cluster.deliver()
    assert cluster.nodes[node(2)].applied_end == 3
    cluster.crash(node(1))
    cluster.restart(node(1))
    cluster.sent.clear()
    while cluster.nodes[node(1)].applied_end < 2:
        cluster.pass_time(0.1)
        cluster.complete_log_write(node(1))
    assert cluster.paxos(1).decided_end == 2, "the crash must have lost slot 2"
    read = cluster.read(1)
    while cluster.nodes[node(1)].applied_end < 3:
        if cluster.in_flight:
            cluster.deliver()
        else:
            cluster.pass_time(0.1)
    assert not cluster.sent_messages(Promise), "node 1 must not learn of slot 2 from a promise"
    assert cluster.nodes[node(1)].reads_ready[read] == 3


def test_read_index_covers_slots_from_late_promise() -> None:
    leader = SingleNode(1, promised=ballot(1, by=2))
    own_ballot = leader.campaign()
    leader.receive(2, make_promise(own_ballot))
    read_id, heartbeat = start_read(leader)
    leader.receive(3, make_promise(own_ballot, accepted=(AcceptedEntry(slot(0), ballot(1, by=2), payload("late")),)))
    assert leader.ack_heartbeat(2, heartbeat).reads_ready == ()
    leader.receive_vote(2, own_ballot, start=0)
    assert leader.receive_vote(3, own_ballot, start=0).reads_ready == (ReadReady(read_id, index=slot(1)),)
