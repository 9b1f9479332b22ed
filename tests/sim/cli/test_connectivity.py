"""`kv-sim connectivity`: graph enumeration, and liveness under partial partitions.

The graph `5:1-2,4>5` has five nodes, a two-way link between 1 and 2, and a one-way link from 4 to 5. A node is
*quorum-connected* if it has two-way links to a majority, counting itself. `check_graph` starts a cluster led by
node 1, blocks all links that are not in the graph, and tries to write. `NAMED_GRAPHS` holds the three scenarios of
the Omni-Paxos paper. In "quorum-loss", the leader reaches only one node, which is the only quorum-connected one.
"""

from collections import Counter

import pytest
from kvsim.cli.connectivity import NAMED_GRAPHS, Graph, check_graph, drop_isomorphic, generate_graphs, parse_graph

from kvstore.paxos.follower import Follower
from tests.sim.cli.helpers import kv_sim

DISTINCT_GRAPHS = drop_isomorphic(generate_graphs())


def test_graph_counts() -> None:
    assert Counter(graph.nodes for graph in set(generate_graphs())) == {
        5: 2**10,  # every subset of the 10 two-way links
        3: 2**6,  # every subset of the 6 one-way links
    }
    # Only followers are interchangeable, so these are the graphs on five nodes rooted at the leader: OEIS A000666.
    assert sum(graph.nodes == 5 for graph in DISTINCT_GRAPHS) == 90


def test_graph_text_round_trip() -> None:
    for graph in generate_graphs():
        assert parse_graph(str(graph)) == graph


@pytest.mark.parametrize(
    ("text", "nodes"),
    [("5:", ()), ("5:1-2,2-3", (2,)), ("3:1-2", (1, 2)), ("3:1>2,2>3,3>1", ()), ("5:1-2,1-3,4>1,5>1", (1,))],
)
def test_quorum_requires_two_way_links(text: str, nodes: tuple[int, ...]) -> None:
    assert parse_graph(text).quorum_connected == nodes


@pytest.mark.long
@pytest.mark.parametrize("graph", DISTINCT_GRAPHS, ids=str)
def test_writable_iff_a_node_is_quorum_connected(graph: Graph) -> None:
    result = check_graph(graph, seed=1)
    assert not result.error
    assert (result.time_to_first_write_s is not None) == bool(graph.quorum_connected)


@pytest.mark.slow
@pytest.mark.parametrize("name", NAMED_GRAPHS)
@pytest.mark.parametrize("seed", [1, 2])
def test_named_graph_needs_at_most_one_election(name: str, seed: int) -> None:
    result = check_graph(NAMED_GRAPHS[name], seed)
    assert not result.error
    assert result.time_to_first_write_s is not None
    assert result.time_to_first_write_s <= result.recovery_timeout_s
    assert result.leader_changes <= 1


@pytest.mark.slow
def test_command_detects_broken_elections(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "quorum-loss, 5 nodes" in kv_sim("connectivity --graph quorum-loss")
    monkeypatch.setattr(Follower, "_campaign_if_pre_vote_won", lambda _self, _now: None)
    output = kv_sim("connectivity --graph quorum-loss", exit_code=1)
    assert "no progress" in output
    assert "kv-sim connectivity --graph 'quorum-loss' --seed 1" in output
