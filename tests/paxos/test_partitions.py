"""Liveness under partial partitions: slots get decided as long as one node has two-way links to a quorum."""

import itertools
from random import Random

import pytest

from kvstore.paxos.messages import Prepare, PreVote, PreVoteReply
from kvstore.paxos.types import AcceptorId
from tests.paxos.cluster import ELECTION_TIMEOUT_S, Cluster

Links = frozenset[tuple[AcceptorId, AcceptorId]]


def hubs(nodes: list[AcceptorId], up: Links) -> list[AcceptorId]:
    """Return the nodes that have two-way links to a quorum, counting themselves."""
    return [n for n in nodes if 1 + sum((n, m) in up and (m, n) in up for m in nodes if m != n) >= len(nodes) // 2 + 1]


def assert_progress(cluster: Cluster, up: Links, *, within_s: float) -> None:
    """Block every link that is not `up`, and check that a new slot is decided in time."""
    nodes = list(cluster.nodes)
    cluster.heal()
    cluster.block_links(link for link in itertools.permutations(nodes, 2) if link not in up)
    start = cluster.now
    tries = 0
    # The checker observes all nodes. Its `decided_end` is the first slot that none of them has decided.
    decided_before = cluster.checker.decided_end
    while cluster.checker.decided_end == decided_before:
        assert cluster.now - start < within_s, f"no progress within {within_s} s over {sorted(up)}"
        tries += 1
        for node_id in cluster.leaders():
            if cluster.paxos(node_id).proposal_capacity:  # how many more values the leader may propose now
                cluster.propose(node_id, b"%d.%d" % (node_id, tries))
        cluster.run(0.05)
    assert set(cluster.leaders()) & set(hubs(nodes, up)), "only a leader that reaches a quorum can have decided it"


def three_node_topologies() -> list[Links]:
    pairs = [(AcceptorId(a), AcceptorId(b)) for a, b in itertools.permutations((1, 2, 3), 2)]
    topologies = [
        frozenset(itertools.compress(pairs, mask)) for mask in itertools.product((False, True), repeat=len(pairs))
    ]
    return [topology for topology in topologies if hubs([AcceptorId(n) for n in (1, 2, 3)], topology)]


@pytest.mark.parametrize("leader", [1, 2, 3])
def test_all_three_node_partitions(leader: int) -> None:
    topologies = three_node_topologies()
    assert len(topologies) == 37  # 4³ - 3³: each of the 3 pairs has 4 link states, of which 3 are not two-way
    for seed, topology in enumerate(topologies):
        cluster = Cluster((1, 2, 3), seed=seed)
        cluster.elect(leader)
        cluster.run(0.5)
        assert_progress(cluster, topology, within_s=4 * ELECTION_TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("hub", [1, 3, 5])
def test_star_topology(hub: int) -> None:
    """Only the hub reaches a quorum. Constant pre-votes from the leaves must not stop it from campaigning."""
    leaves = [n for n in range(1, 6) if n != hub]
    for seed in range(20):
        cluster = Cluster(range(1, 6), seed=seed)
        cluster.elect(leaves[seed % 4])
        cluster.run(0.5)
        star = frozenset(
            (AcceptorId(a), AcceptorId(b)) for a, b in itertools.permutations(range(1, 6), 2) if hub in (a, b)
        )
        assert_progress(cluster, star, within_s=4 * ELECTION_TIMEOUT_S)


def test_star_topology_with_lagging_hub() -> None:
    for seed in range(20):
        cluster = Cluster(range(1, 6), seed=seed)
        cluster.elect(1)
        cluster.run(0.3)
        cluster.isolate(2)
        for number in range(3):
            cluster.propose(1, b"%d" % number)
        cluster.run(0.3)
        assert (cluster.paxos(2).decided_end, cluster.checker.decided_end) == (0, 3)
        star = frozenset(
            (AcceptorId(a), AcceptorId(b)) for a, b in itertools.permutations(range(1, 6), 2) if 2 in (a, b)
        )
        assert_progress(
            cluster,
            star - {(AcceptorId(1), AcceptorId(2)), (AcceptorId(2), AcceptorId(1))},
            within_s=4 * ELECTION_TIMEOUT_S,
        )


def test_chain_topology_keeps_leader() -> None:
    """In the chain 1 - 2 - 3, node 3 cannot reach leader 1, but node 2 rejects its pre-votes."""
    cluster = Cluster((1, 2, 3))
    cluster.elect(1)
    cluster.run(0.5)
    ballot = cluster.paxos(1).status().ballot
    cluster.block(1, 3)
    cluster.sent.clear()
    for number in range(10):
        cluster.propose(1, b"%d" % number)
        cluster.run(1.0)
    assert {reply.has_live_leader for reply in cluster.sent_by(2, PreVoteReply)} == {True}
    assert cluster.paxos(1).status().ballot == ballot
    assert cluster.leaders() == [1]
    assert cluster.paxos(3).status().decided_end == cluster.checker.decided_end  # caught up from node 2


@pytest.mark.slow
def test_random_five_node_partitions() -> None:
    rng = Random(7)
    pairs = [(AcceptorId(a), AcceptorId(b)) for a, b in itertools.permutations(range(1, 6), 2)]
    for seed in range(15):
        cluster = Cluster(range(1, 6), seed=seed)
        cluster.run(2.0)
        for _ in range(4):
            topology: Links = frozenset()
            while not hubs(list(cluster.nodes), topology):
                topology = frozenset(pair for pair in pairs if rng.random() < 0.6)
            assert_progress(cluster, topology, within_s=6 * ELECTION_TIMEOUT_S)


def test_flapping_link_costs_at_most_one_round_per_flap() -> None:
    """Each flap cuts off the leader. Without pre-vote, that node would use up a round at each election timeout."""
    cluster = Cluster((1, 2, 3), seed=3)
    cluster.elect(1)
    for flap in range(1, 11):
        cut_off = cluster.leader()
        cluster.isolate(cut_off)
        cluster.sent.clear()
        cluster.run(4 * ELECTION_TIMEOUT_S)
        assert cluster.leader() != cut_off
        assert cluster.sent_by(cut_off, PreVote | Prepare), "the node must have tried to be elected again"
        cluster.heal()
        cluster.run(0.6)
        assert max(cluster.paxos(n).status().promised.round for n in cluster.up) <= 1 + flap
