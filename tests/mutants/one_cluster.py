"""Deliberate bugs that let a node found a cluster on a guess. The generated test must find most without its input."""

from typing import Final

from kvstore.cli import etcd
from kvstore.peers.bootstrap.initial_cluster import ClusterBootstrap
from kvstore.server.config import peer_list
from kvstore.server.startup import founding, refusals
from tests.mutants.mutant import Edit, Mutant

_EDITS: Final = {
    "takes a name of all nodes for a list of this one": (
        Edit(peer_list.resolve_peers, "if len(listed) == 1:", "if False:"),
        Edit(founding.check_may_found, "len(config.peers) > 1", "True"),
        Edit(peer_list._number_addresses, "if not others:", "if False:"),
    ),
    "founds a cluster alone under a name of all nodes": (
        Edit(founding.check_may_found, "len(config.peers) > 1", "True"),
    ),
    "takes its own address without an id for the whole cluster": (
        Edit(peer_list._number_addresses, "== own and len(listed) > 1", "== own"),
    ),
    "proposes a list of one node": (
        Edit(peer_list._number_addresses, "node_id in listed and len(listed) > 1", "node_id in listed"),
    ),
    "tells every node without --peers to found a cluster": (
        Edit(
            refusals.refusal_to_start_empty,
            '"a client endpoint of that cluster. To create a new cluster, give each node its own --id,',
            'f"a client endpoint of that cluster. To create a new cluster, give --id 1 --peers 1={config.listen_peer} ',
        ),
    ),
    "founds a cluster on each member without --initial-cluster": (
        Edit(etcd._InitialCluster._founder_id, "not self._are_members_given", "False"),
    ),
}

_GUESSES: Final = tuple(
    Mutant(description, *edits, test="tests/cli/test_one_cluster.py::test_at_most_one_cluster_forms[few]")
    for description, edits in _EDITS.items()
)

_GROWN_CLUSTER: Final = "tests/server/test_second_cluster.py"
MUTANTS: Final = (
    *_GUESSES,
    Mutant(
        "founds a cluster alone before the members can call",
        Edit(founding._must_await_member_calls, "len(config.peers) == 1", "False"),
        test=f"{_GROWN_CLUSTER}::test_first_node_founds_nothing_and_its_remedy_rejoins[False]",
    ),
    Mutant(
        "ignores the calls of members that were added later",
        Edit(ClusterBootstrap.on_member_call, "self.member_call = handshake", "pass"),
        test=f"{_GROWN_CLUSTER}::test_three_founders_found_nothing_beside_the_added_members",
    ),
)
