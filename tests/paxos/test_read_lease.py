"""Lease reads: the leader serves reads without a quorum round trip, yet never serves a stale one.

With each heartbeat reply, a follower *grants* the leader (the *holder*) a lease, during which it ignores other
candidates. A `Configuration` holds both the member list and the lease duration, and takes effect
`reconfig_delay_slots` after it is decided.

Most tests isolate leader 1 while its lease is valid, let the others elect a leader and decide a write, and then check
that node 1 no longer reads locally. The cluster's checker fails on any stale read.
"""

import pytest

from kvstore.paxos.durability import AcceptedValue, DurabilityBarrier, EffectiveConfiguration, RecoveredState
from kvstore.paxos.effects import Role
from kvstore.paxos.leader import LeaderState
from kvstore.paxos.messages import (
    Accept,
    Accepted,
    Heartbeat,
    HeartbeatReply,
    Message,
    Nack,
    Prepare,
    Promise,
    Transfer,
)
from kvstore.paxos.read_lease import ReadLeaseGrants
from kvstore.paxos.types import ZERO_BALLOT, AcceptorId, Ballot, Configuration, Payload, Slot
from tests.paxos.cluster import Cluster
from tests.paxos.harness import make_accept, make_heartbeat

LEASE_S = 0.5
DRIFT = 0.1  # the default of PaxosConfig.clock_drift_max
BEFORE_STEP_DOWN_S = 0.95  # just under the election timeout, after which an isolated leader steps down


def leased_cluster(voters: int = 3, *, lease_s: float = LEASE_S, **settings: object) -> Cluster:
    """Return a cluster whose leader, node 1, has just renewed its lease with every follower."""
    cluster = Cluster(range(1, voters + 1), read_lease_ms=round(lease_s * 1000), **settings)  # type: ignore[arg-type]
    cluster.run(lease_s * 1.2)  # Nodes ignore candidates for one lease duration after starting.
    cluster.run_until(lambda: cluster.leaders() != [], within_s=5.0)
    if cluster.leader() != 1:
        cluster.transfer_leadership(cluster.leader(), target=1)
        cluster.run_until(lambda: cluster.leaders() == [AcceptorId(1)], within_s=5.0)
    cluster.run(0.3)
    renew_leases(cluster)
    return cluster


def leader_state(cluster: Cluster, node_id: int) -> LeaderState:
    state = cluster.paxos(node_id)._proposer._leader_state
    assert state is not None
    return state


def renew_leases(cluster: Cluster, leader: int = 1) -> None:
    """Advance to the leader's next heartbeat and deliver the replies."""
    deadline = leader_state(cluster, leader).heartbeat_at
    cluster.now = max(cluster.now, cluster.time_when_clock_reads(leader, deadline) + 1e-9)
    cluster.tick(leader)
    cluster.run_until_idle()


def reads_locally(cluster: Cluster, node_id: int) -> bool:
    """Start a read and return whether it is ready without any message."""
    queued_before = len(cluster.network)
    read_id = cluster.read(node_id)
    is_ready = read_id in cluster.nodes[AcceptorId(node_id)].reads_ready
    assert is_ready == (len(cluster.network) == queued_before), "a read must either be ready or trigger a heartbeat"
    return is_ready


def replies_to(cluster: Cluster, message: Message, *, sender: int = 3, to: int = 2) -> list[Message]:
    """Inject a message and return the receiver's replies, including those that wait for its disk."""
    cluster.network.clear()
    cluster.receive(sender, to, message)
    cluster.complete_log_write(AcceptorId(to))
    return [packet.message for packet in cluster.network]


def report_leader_down(cluster: Cluster, *nodes: int) -> None:
    for node_id in nodes:
        cluster.link_lost(node_id, 1)


def run_until_failover(cluster: Cluster, *, within_s: float = BEFORE_STEP_DOWN_S) -> float:
    """Run until a new leader has decided a write without node 1 noticing. Return the elapsed time."""
    start = cluster.now
    while not (successors := [n for n in cluster.leaders() if n != 1 and cluster.paxos(n).proposal_capacity]):
        assert cluster.now - start < within_s, "no new leader was elected"
        cluster.run(0.001, time_step_min_s=0.0001)
    (successor,) = successors
    cluster.propose(successor, b"elsewhere")
    cluster.run_until_idle()
    assert Payload(b"elsewhere") in cluster.checker.decided.values()
    assert cluster.paxos(1).status().role is Role.LEADER, "node 1 stepped down too early for this test"
    return cluster.now - start


# Reads


def test_lease_read_sends_no_message() -> None:
    cluster = leased_cluster()
    cluster.propose(1, b"a")
    cluster.run_until_idle()
    assert reads_locally(cluster, 1)


def test_read_uses_quorum_when_leases_are_disabled() -> None:
    cluster = leased_cluster(lease_s=0.0)
    assert not reads_locally(cluster, 1)
    cluster.run_until_idle()
    assert len(cluster.nodes[AcceptorId(1)].reads_ready) == 1


def test_heartbeats_renew_lease() -> None:
    cluster = leased_cluster()
    for _ in range(30):
        cluster.run(0.1)
        assert reads_locally(cluster, 1)


def test_lease_expires_early_by_drift_bound() -> None:
    cluster = leased_cluster()
    cluster.isolate(1)
    cluster.run(LEASE_S * (1 - DRIFT) - 0.001)
    assert reads_locally(cluster, 1)
    cluster.now += 0.002
    assert not reads_locally(cluster, 1)


def test_lease_needs_quorum_of_grants() -> None:
    cluster = leased_cluster(5)
    cluster.isolate(1)
    cluster.run(LEASE_S)
    cluster.unblock(1, 2)
    renew_leases(cluster)
    assert not reads_locally(cluster, 1)
    cluster.unblock(1, 3)
    renew_leases(cluster)
    assert reads_locally(cluster, 1)


def test_lease_read_covers_recovered_values() -> None:
    """The new leader finds a value in phase 1 that node 2 accepted from the old one. Its reads must see that value."""
    cluster = leased_cluster()
    cluster.isolate(3)
    cluster.propose(1, b"found")
    while not any(isinstance(packet.message, Accept) for packet in cluster.network):
        cluster.complete_one_log_write_per_node()
    cluster.deliver(next(i for i, p in enumerate(cluster.network) if p.to == 2))
    cluster.complete_log_write(AcceptorId(2))
    cluster.isolate(1)
    cluster.unblock(2, 3)
    report_leader_down(cluster, 2, 3)
    cluster.run_until(lambda: 2 in cluster.leaders() or 3 in cluster.leaders(), within_s=5.0)
    leader = cluster.leader()
    read_id = cluster.read(leader)
    cluster.run(0.3)
    assert cluster.nodes[leader].reads_ready[read_id] >= 1, "the read must wait until slot 0 is applied"
    assert Payload(b"found") in cluster.checker.decided.values()


# Elections


def test_election_waits_for_lease_expiry() -> None:
    cluster = leased_cluster()
    cluster.isolate(1)
    report_leader_down(cluster, 2, 3)
    elapsed_s = run_until_failover(cluster)
    assert LEASE_S - 0.001 <= elapsed_s < LEASE_S + 0.1
    assert not reads_locally(cluster, 1)


@pytest.mark.parametrize(
    "clock_rates", [{1: 0.95, 2: 1.05, 3: 1.05}, {1: 1.05, 2: 0.95, 3: 0.95}, {1: 0.95, 2: 0.95, 3: 1.05}]
)
def test_bounded_clock_drift_is_safe(clock_rates: dict[int, float]) -> None:
    cluster = leased_cluster(clock_rates=clock_rates)
    cluster.isolate(1)
    report_leader_down(cluster, 2, 3)
    elapsed_s = run_until_failover(cluster)
    assert elapsed_s >= LEASE_S / 1.05 - 0.001
    assert not reads_locally(cluster, 1)


def test_lease_starts_when_heartbeat_is_sent() -> None:
    cluster = leased_cluster()
    cluster.run(0.05)
    cluster.now = cluster.time_when_clock_reads(1, leader_state(cluster, 1).heartbeat_at) + 1e-9
    sent_at = cluster.now
    cluster.tick(1)
    for _ in range(2):
        cluster.deliver(next(i for i, p in enumerate(cluster.network) if isinstance(p.message, Heartbeat)))
    delayed_replies = [packet for packet in cluster.network if isinstance(packet.message, HeartbeatReply)]
    cluster.network.clear()
    cluster.isolate(1)
    report_leader_down(cluster, 2, 3)
    cluster.run(0.4)
    for reply in delayed_replies:
        cluster.receive(reply.sender, 1, reply.message)
    run_until_failover(cluster)
    assert cluster.now - sent_at < LEASE_S + 0.2
    assert not reads_locally(cluster, 1)


def test_grantor_does_not_campaign_during_lease() -> None:
    """Only node 2 granted the lease, so node 3 would promise immediately if node 2 campaigned."""
    cluster = leased_cluster()
    cluster.block(1, 3)
    cluster.run(LEASE_S + 0.2)
    renew_leases(cluster)
    cluster.isolate(1)
    start = cluster.now
    report_leader_down(cluster, 2)
    while cluster.now - start < LEASE_S - 0.002:
        cluster.run(0.002, time_step_min_s=0.0001)
        assert cluster.paxos(2).status().role is Role.FOLLOWER
    run_until_failover(cluster)
    assert not reads_locally(cluster, 1)


def test_prepare_is_ignored_until_lease_expires() -> None:
    cluster = leased_cluster()
    promised = cluster.paxos(2).status().promised
    prepare = Prepare(Ballot(promised.round + 5, AcceptorId(3)), Slot(0))
    assert replies_to(cluster, prepare) == []
    cluster.isolate(1)
    cluster.now += LEASE_S - 0.002
    assert replies_to(cluster, prepare) == []
    cluster.now += 0.004
    assert [type(reply) for reply in replies_to(cluster, prepare)] == [Promise]


def test_stale_prepare_gets_nack_during_lease() -> None:
    stale = Prepare(Ballot(0, AcceptorId(3)), Slot(0))
    assert [type(reply) for reply in replies_to(leased_cluster(), stale)] == [Nack]


# Leadership transfer


@pytest.mark.parametrize("voters", [3, 5])
def test_transfer_does_not_wait_for_lease(voters: int) -> None:
    cluster = leased_cluster(voters)
    ballot = cluster.paxos(1).status().ballot
    start = cluster.now
    cluster.sent.clear()
    cluster.transfer_leadership(1, target=2)
    cluster.run_until_idle()
    assert cluster.now == start
    assert cluster.leaders() == [AcceptorId(2)]
    prepares = cluster.sent_by(2, Prepare)
    assert {prepare.transferred_from for prepare in prepares} == {ballot}
    renew_leases(cluster, leader=2)
    assert reads_locally(cluster, 2)


def test_transfer_gives_up_lease() -> None:
    cluster = leased_cluster()
    cluster.transfer_leadership(1, target=2)
    cluster.network = [packet for packet in cluster.network if isinstance(packet.message, Transfer)]
    cluster.deliver(0)
    cluster.isolate(1)
    assert run_until_failover(cluster) < 0.01
    assert not reads_locally(cluster, 1)


def test_only_holder_can_release_lease() -> None:
    """A Prepare overrides a lease only if the ballot that gave up leadership (`transferred_from`) is the holder."""
    cluster = leased_cluster()
    ballot = cluster.paxos(1).status().ballot
    for transferred_from in (None, Ballot(ballot.round, AcceptorId(3)), Ballot(ballot.round + 1, AcceptorId(1))):
        prepare = Prepare(Ballot(ballot.round + 1, AcceptorId(3)), Slot(0), transferred_from)
        assert replies_to(cluster, prepare) == []
        assert cluster.paxos(2).promised == ballot
    # Tell the checker that node 1 sent the Transfer to which the forged Prepare refers.
    cluster.checker.on_send(AcceptorId(1), Transfer(ballot))
    prepare = Prepare(Ballot(ballot.round + 1, AcceptorId(3)), Slot(0), ballot)
    assert [type(reply) for reply in replies_to(cluster, prepare)] == [Promise]


def test_delayed_heartbeat_does_not_displace_newer_lease() -> None:
    """If a late heartbeat made the old leader the holder again, its Transfer would end the new leader's lease."""
    grants = ReadLeaseGrants(DurabilityBarrier(durable_promise=ZERO_BALLOT), pre_restart_grants_until=0.0)
    old, new = Ballot(1, AcceptorId(5)), Ballot(2, AcceptorId(1))
    assert grants.grant(new, now=9.5, until=10.0)
    assert not grants.grant(old, now=9.9, until=10.4)
    assert grants.blocks_candidate(transferred_from=old, now=9.9)
    assert grants.until == 10.0

    cluster = leased_cluster(5)
    cluster.isolate(5)
    old = cluster.paxos(1).status().ballot
    cluster.now += LEASE_S
    late = make_heartbeat(
        old, decided_end=cluster.paxos(1).status().decided_end, heartbeat_number=1000, sent_at=cluster.clock(1)
    )
    newer = make_heartbeat(Ballot(old.round + 1, AcceptorId(2)), sent_at=cluster.clock(2))
    for sender, heartbeat in ((2, newer), (1, late)):
        cluster.network.clear()
        cluster.receive(sender, 4, heartbeat)
        (reply,) = [packet.message for packet in cluster.network if isinstance(packet.message, HeartbeatReply)]
        assert reply.lease_s == (LEASE_S if sender == 2 else 0.0)
    assert not any(isinstance(reply, Prepare) for reply in replies_to(cluster, Transfer(old), sender=1, to=4))


# Restarts


@pytest.mark.parametrize("crash_after_s", [0.0, 0.2])
def test_restarted_acceptor_waits_one_lease(crash_after_s: float) -> None:
    """Node 2, the only grantor, forgets its grant in a crash while node 3 is trying to campaign."""
    cluster = leased_cluster()
    cluster.block(1, 3)
    cluster.run(1.5)
    renew_leases(cluster)
    cluster.now += crash_after_s
    cluster.isolate(1)
    cluster.crash(AcceptorId(2))
    cluster.restart(AcceptorId(2))
    start = cluster.now
    report_leader_down(cluster, 3)
    while cluster.now - start < LEASE_S - 0.002:
        cluster.run(0.002, time_step_min_s=0.0001)
        assert cluster.leaders() == [AcceptorId(1)]
    run_until_failover(cluster, within_s=2.0 if not crash_after_s else BEFORE_STEP_DOWN_S)
    assert not reads_locally(cluster, 1)


def test_transfer_does_not_shorten_wait_after_restart() -> None:
    grants = ReadLeaseGrants(DurabilityBarrier(durable_promise=ZERO_BALLOT), pre_restart_grants_until=10.0)
    assert grants.blocks_candidate(transferred_from=None, now=9.9)
    assert grants.grant(Ballot(3, AcceptorId(1)), now=9.0, until=9.5)
    assert grants.blocks_candidate(transferred_from=Ballot(3, AcceptorId(1)), now=9.9)
    assert grants.until == 10.0
    assert not grants.blocks_candidate(transferred_from=None, now=10.0)


def test_no_wait_after_restart_when_leases_are_disabled() -> None:
    cluster = leased_cluster(lease_s=0.0)
    cluster.crash(AcceptorId(2))
    cluster.restart(AcceptorId(2))
    assert not cluster.paxos(2)._read_leases.blocks_candidate(transferred_from=None, now=cluster.clock(2))


def test_restart_waits_for_longest_known_lease() -> None:
    first = Configuration(epoch=1, voters=(AcceptorId(1),), read_lease_ms=200)
    second = Configuration(epoch=2, voters=(AcceptorId(1),), read_lease_ms=700)
    applied = (EffectiveConfiguration(Slot(0), first),)
    accepted = {
        Slot(4): AcceptedValue(Ballot(1, AcceptorId(1)), second),
        Slot(5): AcceptedValue(Ballot(1, AcceptorId(1)), Payload(b"x")),
    }
    assert RecoveredState(configurations=applied).longest_read_lease_s == 0.2
    assert RecoveredState(configurations=applied, accepted=accepted).longest_read_lease_s == 0.7


# Changing the lease duration


def set_lease_duration(cluster: Cluster, read_lease_ms: int) -> None:
    voters = cluster.initial_configuration.voters
    cluster.propose_configuration(1, Configuration(epoch=2, voters=voters, read_lease_ms=read_lease_ms))
    cluster.run_until_idle()


def test_disabling_leases_takes_effect_immediately() -> None:
    cluster = leased_cluster()
    assert reads_locally(cluster, 1)
    set_lease_duration(cluster, 0)
    assert not reads_locally(cluster, 1)
    renew_leases(cluster)
    assert not reads_locally(cluster, 1)


def test_delayed_grant_is_capped_by_new_duration() -> None:
    cluster = leased_cluster()
    ballot = cluster.paxos(1).status().ballot
    set_lease_duration(cluster, 0)
    delayed_reply = HeartbeatReply(
        ballot, heartbeat_number=1, sent_at=cluster.clock(1), decided_end=Slot(0), lease_s=LEASE_S
    )
    for follower in (2, 3):
        cluster.receive(follower, 1, delayed_reply)
    assert not reads_locally(cluster, 1)


def test_longer_lease_takes_effect_after_reconfig_delay() -> None:
    cluster = leased_cluster(reconfig_delay_slots=4, inflight_slots_max=4)
    set_lease_duration(cluster, 2000)
    renew_leases(cluster)
    remaining_s = leader_state(cluster, 1)._lease_expiries[AcceptorId(2)] - cluster.clock(1)
    assert remaining_s == pytest.approx(LEASE_S * (1 - DRIFT), abs=0.01)
    for number in range(6):
        cluster.propose(1, b"%d" % number)
        cluster.run_until_idle()
    renew_leases(cluster)
    renew_leases(cluster)
    remaining_s = leader_state(cluster, 1)._lease_expiries[AcceptorId(2)] - cluster.clock(1)
    assert remaining_s == pytest.approx(2.0 * (1 - DRIFT), abs=0.11)


def test_no_grant_until_new_duration_is_durable() -> None:
    cluster = leased_cluster(reconfig_delay_slots=1, inflight_slots_max=1)
    lagging = AcceptorId(3)
    cluster.propose_configuration(
        1, Configuration(epoch=2, voters=cluster.initial_configuration.voters, read_lease_ms=2000)
    )
    cluster.run_until_idle(working_disks=(1, 2))
    cluster.propose(1, b"after it")
    cluster.run_until_idle(working_disks=(1, 2))
    cluster.now = cluster.time_when_clock_reads(1, leader_state(cluster, 1).heartbeat_at) + 1e-9
    cluster.tick(1)
    cluster.network = [packet for packet in cluster.network if packet.to == lagging]
    while cluster.network and cluster.network[0].to == lagging:
        cluster.deliver(0)
    assert cluster.paxos(3).status().decided_end == 2
    (reply,) = [packet.message for packet in cluster.network if isinstance(packet.message, HeartbeatReply)]
    assert reply.lease_s == 0.0
    cluster.run_until_idle()
    renew_leases(cluster)
    assert leader_state(cluster, 1)._lease_expiries[lagging] > cluster.clock(1) + 1.0


# Membership changes


def test_lease_does_not_block_holders_own_prepare() -> None:
    """A learner grants leases too. Once it is promoted, the leader needs its promise."""
    cluster = leased_cluster(learners=(4,))
    leader = cluster.paxos(1).status()
    learner = cluster.paxos(4)
    assert learner.status().promised < leader.ballot
    assert learner._read_leases.until > cluster.clock(4)
    (promise,) = replies_to(cluster, Prepare(leader.ballot, leader.decided_end), sender=1, to=4)
    assert isinstance(promise, Promise)
    assert promise.ballot == leader.ballot


def test_newer_leader_gets_no_lease_until_old_one_expires() -> None:
    cluster = leased_cluster()
    newer = Ballot(cluster.paxos(1).status().ballot.round + 1, AcceptorId(3))
    assert replies_to(cluster, make_heartbeat(newer)) == [
        HeartbeatReply(newer, heartbeat_number=1, sent_at=0.0, decided_end=Slot(0), lease_s=0.0)
    ]
    assert replies_to(cluster, Prepare(newer, Slot(0))) == []
    cluster.now += LEASE_S
    assert replies_to(cluster, make_heartbeat(newer, heartbeat_number=2)) == [
        HeartbeatReply(newer, heartbeat_number=2, sent_at=0.0, decided_end=Slot(0), lease_s=LEASE_S)
    ]
    assert [type(reply) for reply in replies_to(cluster, Prepare(newer, Slot(0)))] == [Promise]


def test_lease_blocks_prepare_even_after_accept_in_same_ballot() -> None:
    cluster = leased_cluster()
    newer = Ballot(cluster.paxos(1).status().ballot.round + 1, AcceptorId(3))
    accept = make_accept(newer, Slot(0), Payload(b"theirs"))
    # Node 3 never proposed this value, so the checker must be told about the forged Accept.
    cluster.checker.proposals[accept.slot, newer] = accept.value
    assert replies_to(cluster, accept) == [Accepted(newer, start=Slot(0), end=Slot(1))]
    assert cluster.paxos(2).status().promised == newer
    assert replies_to(cluster, Prepare(newer, Slot(0))) == []
    cluster.now += LEASE_S
    assert [type(reply) for reply in replies_to(cluster, Prepare(newer, Slot(0)))] == [Promise]


def test_leader_elected_by_old_voters_waits_for_lease_of_new_voters() -> None:
    """Unaware that the voters are now 1, 4 and 5, nodes 2 and 3 elect a leader, which then needs 4 and 5 to promise."""
    cluster = leased_cluster(non_members=(4, 5), reconfig_delay_slots=2, inflight_slots_max=2)
    cluster.isolate(3)
    cluster.propose_configuration(
        1,
        Configuration(
            epoch=2, voters=(AcceptorId(1), AcceptorId(4), AcceptorId(5)), read_lease_ms=round(LEASE_S * 1000)
        ),
    )
    cluster.propose(1, b"the last value that node 2 accepts")
    cluster.run_until_idle()
    cluster.isolate(2)
    cluster.unblock(2, 3)
    cluster.run_until(lambda: len(cluster.leaders()) == 2, within_s=5.0)
    renew_leases(cluster)
    cluster.heal()
    cluster.isolate(1)
    assert run_until_failover(cluster) >= LEASE_S * (1 - DRIFT)
    assert not reads_locally(cluster, 1)
