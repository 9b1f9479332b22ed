"""The cluster bootstrap state machine, with scripted `Hello` exchanges.

The initial members exchange their *storage ids*, which identify their data directories, until all hold the same set.
A peer *confirms* a set by replying with the same one. The cluster id is a hash of that set. A node's `outcome` is
None until its bootstrap has either failed or produced a `ClusterIdentity`.

`new_node` derives the storage id from its `disk` argument, an arbitrary label that defaults to the node id.
"""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.peers.bootstrap.initial_cluster import ClusterBootstrap, ClusterIdentity, derive_cluster_id
from kvstore.peers.transport.handshake import PROTOCOL_VERSION
from tests.peers.bootstrap.helpers import address, failure_reason, make_storage_id, new_node, peers
from tests.peers.transport.messages import HYPOTHESIS_SETTINGS


def exchange(caller: ClusterBootstrap, callee: ClusterBootstrap) -> None:
    query = caller.make_query()
    caller.on_reply(callee.node_id, query, callee.handle_hello(query.request))


def exchange_all(nodes: list[ClusterBootstrap]) -> None:
    """Exchange `Hello` between all pairs, persisting each outcome immediately."""
    for _ in range(4):  # enough rounds to learn all storage ids and then confirm them
        for caller in nodes:
            for callee in nodes:
                if caller is not callee:
                    exchange(caller, callee)
                if isinstance(caller.outcome, ClusterIdentity):
                    caller.on_persisted(caller.outcome)


def difference(node: ClusterBootstrap) -> str:
    """Return the one difference for which a node is waiting."""
    assert node.outcome is None
    (text,) = node.differences
    return text


def new_nodes(addresses: dict[NodeId, str]) -> list[ClusterBootstrap]:
    return [new_node(node_id, addresses) for node_id in addresses]


def bootstrapped_nodes(addresses: dict[NodeId, str]) -> list[ClusterBootstrap]:
    nodes = new_nodes(addresses)
    exchange_all(nodes)
    return nodes


@pytest.mark.parametrize(("option", "noun"), [("restored_from", "backup"), ("cluster_token", "token")])
def test_different_options_are_named_on_both_nodes(option: str, noun: str) -> None:
    caller = ClusterBootstrap(node_id=NodeId(1), storage_id=make_storage_id(1), peers=peers(1, 2), **{option: "abc"})
    callee = new_node(2, peers(1, 2))
    exchange(caller, callee)
    assert re.search(rf"options differ: node 1 has the {noun} '?abc'?, node 2 has the defaults", difference(caller))
    assert re.search(rf"options differ: node 2 has the defaults, node 1 has the {noun} '?abc", difference(callee))


def test_request_without_settings_is_no_difference() -> None:
    node = new_node(1, peers(1, 2))
    node.handle_hello(pb.HelloRequest(protocol_version=PROTOCOL_VERSION))
    assert node.differences == []


def test_bootstrap_needs_confirmation_from_every_peer() -> None:
    addresses = peers(1, 2, 3)
    one, two, three = new_nodes(addresses)

    exchange(one, two)
    exchange(one, three)
    assert one.waiting_for == (2, 3)

    exchange(two, one)
    exchange(two, three)
    exchange(one, two)
    assert one.waiting_for == (3,)
    assert one.outcome is None

    exchange(three, one)
    exchange(three, two)
    exchange(one, three)
    storage_ids = {node_id: make_storage_id(node_id) for node_id in addresses}
    assert one.outcome == ClusterIdentity(derive_cluster_id(storage_ids), storage_ids)
    assert one.waiting_for == ()


def test_reply_to_a_query_with_outdated_ids_does_not_confirm() -> None:
    one, two = new_nodes(peers(1, 2))
    exchange(two, one)
    early = one.make_query()
    late_reply = two.handle_hello(early.request)

    one.on_reply(NodeId(2), early, late_reply)
    assert one.outcome is None, "the query was sent before node 1 knew node 2"

    exchange(one, two)
    assert isinstance(one.outcome, ClusterIdentity)


def test_changed_storage_id_resets_confirmations() -> None:
    """Node 3 bootstraps with node 2's storage id, and then node 2 is wiped. Node 1 must not adopt the new id."""
    addresses = peers(1, 2, 3)
    one, two, three = new_nodes(addresses)
    for _ in range(2):
        exchange(two, one)
        exchange(two, three)
        exchange(three, two)
        exchange(one, two)
        exchange(one, three)
        exchange(three, one)
    assert isinstance(three.outcome, ClusterIdentity)
    one = new_node(1, addresses)  # node 1 restarts and forgets what it has learned
    exchange(one, two)
    exchange(one, three)
    exchange(one, three)
    assert one.waiting_for == (2,), "node 3 has confirmed the set with the old node 2"

    wiped = new_node(2, addresses, disk="another disk")
    exchange(wiped, one)
    exchange(wiped, three)
    exchange(one, wiped)
    exchange(one, wiped)
    assert one.outcome is None
    assert one.waiting_for == (3,)

    three.on_persisted(three.outcome)
    exchange(one, three)
    exchange(wiped, three)
    assert one.outcome == three.outcome
    assert "wiped or replaced" in failure_reason(wiped)


def test_cluster_id_is_announced_only_after_persisting() -> None:
    one, two = new_nodes(peers(1, 2))
    for _ in range(2):
        exchange(two, one)
        exchange(one, two)
    assert isinstance(one.outcome, ClusterIdentity)

    assert one.handle_hello(two.make_query().request).cluster_id == b""
    one.on_persisted(one.outcome)
    assert one.handle_hello(two.make_query().request).cluster_id == one.outcome.cluster_id


def test_member_adopts_the_identity_of_a_bootstrapped_peer() -> None:
    addresses = peers(1, 2, 3)
    nodes = bootstrapped_nodes(addresses)
    restarted = new_node(3, addresses)

    exchange(restarted, nodes[0])

    assert restarted.outcome == nodes[0].outcome


def test_wiped_node_is_rejected() -> None:
    addresses = peers(1, 2, 3)
    nodes = bootstrapped_nodes(addresses)
    before = nodes[0].outcome
    wiped = new_node(3, addresses, disk="another disk")

    exchange(wiped, nodes[0])

    for part in ("wiped or replaced", make_storage_id(3).hex(), make_storage_id("another disk").hex(), "must not vote"):
        assert part in failure_reason(wiped)
    exchange(nodes[0], wiped)
    assert nodes[0].outcome == before


def test_copied_data_directory_is_detected() -> None:
    addresses = peers(1, 2, 3)
    one, two, copy = new_node(1, addresses), new_node(2, addresses), new_node(3, addresses, disk=2)

    exchange(one, two)
    exchange(one, copy)

    assert f"nodes 2 and 3 have the same storage id {make_storage_id(2).hex()}" in failure_reason(one)
    exchange(copy, two)
    assert "nodes 3 and 2 have the same storage id" in failure_reason(copy)


def test_duplicate_node_id_is_rejected() -> None:
    addresses = peers(1, 2, 3)
    nodes = new_nodes(addresses)
    impostor = new_node(1, addresses, disk="impostor")
    for _ in range(3):
        exchange(impostor, nodes[1])
        exchange(impostor, nodes[2])
    assert impostor.outcome is None

    exchange_all(nodes)
    exchange(impostor, nodes[1])

    assert all(isinstance(node.outcome, ClusterIdentity) for node in nodes)
    assert make_storage_id("impostor").hex() in failure_reason(impostor)
    assert "two nodes are running with node id 1" in nodes[0].handle_hello(impostor.make_query().request).error


@pytest.mark.parametrize(
    ("wrong", "entries"),
    [
        (peers(1, 2, 3) | {1: "host1:7001"}, "1=host1:7001 where this node has 1=host1:7000"),
        (peers(1, 2, 3) | {3: "hots3:7000"}, "3=hots3:7000 where this node has 3=host3:7000"),
        (peers(1, 3), "no entry where this node has 2=host2:7000"),
        (peers(1, 2, 3, 4), "4=host4:7000 where this node has no entry"),
        (peers(3) | {1: address(2), 2: address(1)}, "1=host2:7000,2=host1:7000 where this node has 1=host1:7000,2="),
    ],
)
def test_nodes_wait_until_a_wrong_list_is_corrected(wrong: dict[NodeId, str], entries: str) -> None:
    one, two, three = new_nodes(peers(1, 2, 3))
    mistaken = new_node(3, wrong)
    exchange(one, mistaken)
    exchange(mistaken, two)
    for node in (one, two):  # one has only called the mistaken node, and two was only called by it
        assert f"--peers differs: node 3 ({wrong[3]}) has {entries}" in difference(node)
    for _ in range(4):
        for caller, callee in ((one, two), (two, one), (one, mistaken), (two, mistaken), (mistaken, one)):
            exchange(caller, callee)
    assert [node.outcome for node in (one, two, mistaken)] == [None] * 3

    exchange_all([one, two, three])

    assert isinstance(one.outcome, ClusterIdentity)
    assert one.outcome == two.outcome == three.outcome


def test_difference_is_forgotten_once_it_is_no_longer_seen() -> None:
    one, two, _ = new_nodes(peers(1, 2, 3))
    exchange(one, new_node(3, peers(1, 3)))
    assert one.differences
    for _ in range(100):
        exchange(one, two)
    assert not one.differences


def test_nodes_wait_for_one_that_formed_a_cluster_alone() -> None:
    one, two, _ = new_nodes(peers(1, 2, 3))
    alone = new_node(3, peers(3))
    alone.on_persisted(alone.outcome)
    joining = ClusterBootstrap(node_id=NodeId(2), storage_id=make_storage_id(2), peers=peers(1, 2, 3), auto_join=True)

    exchange(one, alone)
    exchange(joining, alone)

    assert "the node at host3:7000 has formed a cluster of 3=host3:7000" in difference(one)
    assert joining.outcome.cluster_exists
    exchange_all([one, two, new_node(3, peers(1, 2, 3), disk="emptied")])
    assert isinstance(one.outcome, ClusterIdentity)
    assert one.outcome.cluster_id != alone.outcome.cluster_id


def test_identity_is_not_adopted_with_other_addresses() -> None:
    one, *_ = bootstrapped_nodes(peers(1, 2, 3))
    restarted = new_node(3, peers(1, 2, 3) | {2: "hots2:7000"})

    exchange(restarted, one)

    assert "has 2=host2:7000 where this node has 2=hots2:7000" in failure_reason(restarted)


def test_non_member_is_rejected() -> None:
    addresses = peers(1, 2)
    nodes = bootstrapped_nodes(addresses)
    late = new_node(3, peers(1, 2, 3))

    exchange(late, nodes[0])

    assert "node 3 is not among the initial members" in failure_reason(late)


def test_address_of_another_node_is_reported() -> None:
    addresses = peers(1, 2, 3)
    one, three = new_node(1, addresses), new_node(3, addresses)
    query = one.make_query()

    one.on_reply(NodeId(2), query, three.handle_hello(query.request))

    assert f"{address(2)} should be node 2, but is node 3" in difference(one)


def test_protocol_version_mismatch_is_reported() -> None:
    one, two = new_nodes(peers(1, 2))
    query = one.make_query()
    query.request.protocol_version = PROTOCOL_VERSION + 1

    one.on_reply(NodeId(2), query, two.handle_hello(query.request))

    for node in (one, two):
        assert f"protocol version {PROTOCOL_VERSION + 1}, node 2 version {PROTOCOL_VERSION}" in difference(node)
        assert "same release" in difference(node)


def test_founder_that_finishes_after_an_upgrade_adopts_the_version_at_which_the_cluster_was_founded() -> None:
    addresses = peers(1, 2)
    storage_ids = {node_id: make_storage_id(node_id) for node_id in addresses}
    founded = ClusterIdentity(derive_cluster_id(storage_ids), storage_ids, version=PROTOCOL_VERSION - 1)
    upgraded = ClusterBootstrap(node_id=NodeId(2), storage_id=make_storage_id(2), peers=addresses, identity=founded)
    late = new_node(1, addresses)

    exchange(late, upgraded)

    assert late.outcome == founded


def test_wiped_node_learns_of_its_loss_from_a_member_with_another_release() -> None:
    addresses = peers(1, 2)
    _, member = bootstrapped_nodes(addresses)
    wiped = new_node(1, addresses, disk=9)
    query = wiped.make_query()
    query.request.protocol_version = PROTOCOL_VERSION - 1

    reply = member.handle_hello(query.request)
    wiped.on_reply(NodeId(2), query, reply)
    assert "wiped or replaced" in failure_reason(wiped)
    assert wiped.outcome.needs_replacement


def test_cluster_id_must_match_the_storage_ids() -> None:
    addresses = peers(1, 2)
    nodes = bootstrapped_nodes(addresses)
    restarted = new_node(1, addresses)
    query = restarted.make_query()
    reply = nodes[1].handle_hello(query.request)
    reply.cluster_id = b"\x07" * 8

    restarted.on_reply(NodeId(2), query, reply)

    assert "reports cluster id 0707070707070707" in failure_reason(restarted)


def test_storage_id_of_wrong_length_is_ignored() -> None:
    one, two = new_nodes(peers(1, 2))
    query = one.make_query()
    reply = two.handle_hello(query.request)
    reply.storage_id = b"short"

    one.on_reply(NodeId(2), query, reply)

    assert one.outcome is None
    assert [known.node_id for known in one.make_query().request.known_storage_ids] == [1]


def test_late_replies_do_not_change_the_outcome() -> None:
    addresses = peers(1, 2)
    one, _ = bootstrapped_nodes(addresses)
    before = one.outcome
    query = one.make_query()

    one.on_reply(NodeId(2), query, pb.HelloReply(node_id=2, error="go away"))
    one.on_reply(NodeId(2), query, new_node(2, addresses, disk="another").handle_hello(query.request))

    assert one.outcome == before


@HYPOTHESIS_SETTINGS
@given(storage_ids=st.dictionaries(st.integers(1, 9).map(NodeId), st.binary(min_size=16, max_size=16), min_size=1))
def test_cluster_id_is_nonzero_and_independent_of_order(storage_ids: dict[NodeId, bytes]) -> None:
    backwards = dict(reversed(storage_ids.items()))

    assert derive_cluster_id(backwards) == derive_cluster_id(storage_ids)
    assert len(derive_cluster_id(storage_ids)) == 8
    assert any(derive_cluster_id(storage_ids))
    superset = storage_ids | {NodeId(10): b"x" * 16}
    assert derive_cluster_id(superset) != derive_cluster_id(storage_ids)
