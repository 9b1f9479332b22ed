"""Real `kv-server` processes join, leave, move and replace each other, and refuse the operator's mistakes.

A node exits with status 0 when it learns that it was removed or replaced, and with status 2 when it refuses to start.
"""

import shlex
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from click.testing import CliRunner
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.cli import admin
from tests.e2e.clusters import KV_SERVER, crash_at_failpoint
from tests.e2e.nodes import Node, peer_list
from tests.waiting import block_until

pytestmark = pytest.mark.e2e

Nodes = dict[int, Node]


def bootstrap(*members: Node) -> None:
    """Start a new cluster, and write "first" to the test key."""
    for node_id, node in enumerate(members, 1):
        node.start("--id", node_id, "--peers", peer_list(*members))
    for node in members:
        node.wait_voting()
    members[0].put_test_key("first")


def leader_of(node: Node) -> int:
    return node.wait_voting().call_rpc("Maintenance/Status", rpc.StatusRequest()).leader


def details_of(node: Node, member_id: int) -> rpc.MemberDetails:
    return next(m.details for m in node.member_rpc("List", with_details=True).members if member_id == m.ID)


def rejected_change(node: Node, verb: str, **fields: object) -> str:
    """Call the RPC `Member<verb>`, check that it fails and leaves the members unchanged, and return its error."""
    before = node.peer_addresses()
    with pytest.raises(grpc.RpcError) as caught:
        node.member_rpc(verb, **fields)
    assert node.peer_addresses() == before
    return caught.value.details()


@pytest.mark.slow
def test_joined_node_outlives_the_initial_member(nodes: Nodes) -> None:
    one, two = nodes[1], nodes[2]
    bootstrap(one)
    two.join(node_id=2, via=one).wait_voting()
    two.wait_for_output("receiving snapshot percent=100")

    assert [member.ID for member in one.member_rpc("Remove", ID=1).members] == [2]
    assert "node 1 was removed" in one.wait_exit(status=0).splitlines()[-1]
    assert two.restart().wait_voting().get_test_key() == "first"


@pytest.mark.slow
def test_removed_node_with_auto_join_stays_out_until_it_is_restarted(nodes: Nodes) -> None:
    """If it exited, an orchestrator would restart it, and so undo the removal."""
    one, two = nodes[1], nodes[2]
    bootstrap(one)
    two.start("--id", 2, "--peers", peer_list(one, two), "--auto-join").wait_voting()

    one.member_rpc("Remove", ID=2)
    two.wait_health_response("restart it to join again")
    assert list(one.peer_addresses()) == [1]
    assert two.restart().wait_voting().get_test_key() == "first"


@pytest.mark.slow
def test_join_survives_a_crash_at_every_step(nodes: Nodes) -> None:
    one, two = nodes[1], nodes[2]
    # Node 2 waits for node 1 to start, and crashes as soon as its request to join has been answered.
    two.join(node_id=2, via=one, **crash_at_failpoint("join.replied")).wait_health_response(
        f"--join to answer: {one.client_address}"
    )
    bootstrap(one)
    two.wait_exit(status=-signal.SIGKILL)
    # Node 2 then crashes after downloading a snapshot, and just before and just after installing it.
    for point in ("snapshot.fetched", "install.before", "install.after"):
        two.restart(**crash_at_failpoint(point)).wait_exit(status=-signal.SIGKILL)
        one.put_test_key(point)  # an unfinished join does not count towards the quorum

    assert two.restart().wait_voting().get_test_key() == "install.after"
    assert one.restart().wait_voting().peer_addresses() == {1: one.peer_address, 2: two.peer_address}
    assert two.start("--id=2", "--listen-peer", two.peer_address).wait_voting().get_test_key() == "install.after"


@pytest.mark.slow
def test_learner_serves_reads_and_votes_only_once_promoted(nodes: Nodes) -> None:
    one, two = nodes[1], nodes[2]
    one.start("--id=1", f"--peers=1={one.peer_address}").wait_voting().put_test_key("first")
    two.join("--learner", node_id=2, via=one).wait_health_response("200 ok", path="/readyz?exclude=non_learner")
    assert "non_learner failed" in two.http("/readyz")
    assert two.get_test_key() == "first"
    assert details_of(two, 2).role == rpc.MemberDetails.LEARNER

    two.kill()
    one.put_test_key("second")
    block_until(lambda: not details_of(one, 2).is_reachable)
    assert details_of(one, 2).lag_slots > 0
    assert "in sync with leader" in rejected_change(one, "Promote", ID=2)

    two.restart().wait_health_response("200 ok", path="/readyz?exclude=non_learner")
    assert not any(member.isLearner for member in two.member_rpc("Promote", ID=2).members)
    assert two.wait_voting().get_test_key() == "second"


@pytest.mark.smoke("membership")
@pytest.mark.slow
def test_wiped_node_prints_the_command_that_replaces_it(nodes: Nodes) -> None:
    one, two, three, spare, *_ = nodes.values()
    bootstrap(one, two, three)
    assert "stop it before you replace it" in spare.join("--replace", node_id=3, via=one).wait_exit(status=2)
    spare.wipe()

    three.kill()
    # Node 3 loses its data directory. `spare` later starts from that directory, as if the old disk had come back.
    shutil.move(three.directory, spare.directory)
    advice = three.restart().wait_exit(status=2).rpartition("run: kv-server ")[2]
    assert three.run((*KV_SERVER, *shlex.split(advice))).wait_voting().get_test_key() == "first"
    assert "node 3 was replaced" in spare.start("--id=3", "--listen-peer", spare.peer_address).wait_exit(status=0)
    assert one.peer_addresses() == {1: one.peer_address, 2: two.peer_address, 3: three.peer_address}

    # The printed command has --replace, which does nothing on a restart. Clients still know the node by id 3.
    assert "joined" not in three.restart().wait_voting().output
    nodes[leader_of(one)].call_rpc("Maintenance/MoveLeader", rpc.MoveLeaderRequest(targetID=3))
    assert leader_of(three) == 3
    one.kill()
    three.put_test_key("second")


@pytest.mark.slow
def test_initial_member_with_a_corrupt_log_replaces_itself_after_the_cluster_grew(nodes: Nodes) -> None:
    one, two, three, *_ = nodes.values()
    bootstrap(one)
    # Both nodes join at the same time, so the later join has to wait for the earlier one.
    for node in (two.join(node_id=2, via=one), three.join(node_id=3, via=one)):
        node.wait_voting()
    # After this, node 1's --peers flag has both an outdated member list and an outdated address for node 1.
    one.member_rpc("Update", ID=1, peerURLs=[f"http://{nodes[4].peer_address}"])
    one.put_test_key("second")
    one.stop()
    (one.directory / "acceptor.db").write_bytes(b"garbage" * 1000)

    one.restart("--listen-peer", nodes[4].peer_address).wait_voting().wait_for_output("joined the cluster")
    two.kill()
    assert one.wait_voting().get_test_key() == "second"


@pytest.mark.slow
def test_node_removed_while_offline_exits_when_it_returns(nodes: Nodes) -> None:
    one, two, three, *_ = nodes.values()
    bootstrap(one, two, three)
    three.kill()
    assert rejected_change(one.wait_voting(), "Remove", ID=2) == "etcdserver: unhealthy cluster"
    one.member_rpc("Remove", ID=3)

    assert "node 3 was removed" in three.restart().wait_exit(status=0)
    # The node has now recorded its removal, so it refuses to start.
    assert "node 3 was removed" in three.restart().wait_exit(status=2)

    one.member_rpc("Remove", ID=2)
    two.kill()  # the removal is in effect once acknowledged, so node 1 alone is a quorum
    one.put_test_key("second")


@pytest.mark.slow
def test_bad_joins_change_nothing(nodes: Nodes) -> None:
    one, foreign, same_id, same_address, unknown, unstarted = nodes.values()
    bootstrap(one)
    foreign.start("--id=2", f"--peers=2={foreign.peer_address}").wait_voting()
    one.member_rpc("Add", peerURLs=[f"http://{unstarted.peer_address}"], ID=6)

    for node, message in {
        foreign.join(node_id=2, via=one): "data directory of another cluster",
        same_id.join(node_id=1, via=one): "node 1 is already a member",
        same_address.join(
            "--advertise-peer", unstarted.peer_address, node_id=4, via=one
        ): "already the peer address of node 6",
        unknown.join("--replace", node_id=5, via=one): "node 5 is not a member",
    }.items():
        assert message in node.wait_exit(status=2)
    assert one.peer_addresses() == {1: one.peer_address, 6: unstarted.peer_address}
    one.put_test_key("second")


@pytest.mark.slow
def test_overlapping_change_is_refused(nodes: Nodes) -> None:
    one = nodes[1]
    bootstrap(one)

    def changes_overlap() -> bool:
        with ThreadPoolExecutor(8) as pool:
            calls = {n: pool.submit(one.member_rpc, "Add", ID=n, peerURLs=[f"http://host:{n}"]) for n in range(2, 10)}
        errors = {n: call.exception().details() for n, call in calls.items() if call.exception()}
        assert all("another membership change is in progress" in error for error in errors.values())
        added = calls.keys() - errors.keys()
        assert one.peer_addresses().keys() == {1, *added}
        for node_id in added:
            one.member_rpc("Remove", ID=node_id)
        return bool(errors)

    block_until(changes_overlap)


@pytest.mark.slow
def test_members_move_one_by_one_and_all_at_once(nodes: Nodes) -> None:
    """Client addresses stay the same. Nodes 3 to 6 never start: they only supply free peer addresses to move to."""
    one, two = nodes[1], nodes[2]
    bootstrap(one)
    command_one = (*one.command, "--listen-client", one.client_address)
    one.run((*command_one, "--advertise-peer", nodes[3].peer_address)).wait_voting()
    block_until(lambda: one.peer_addresses() == {1: nodes[3].peer_address})

    command_two = two.join("--listen-client", two.client_address, node_id=2, via=one).wait_voting().command
    # Without node 2 there is no quorum to record its new address, and node 1 does not take its word for it.
    two.run((*command_two, "--listen-peer", nodes[4].peer_address))
    step = ("--peer-addresses", f"2={nodes[4].peer_address}")
    two.wait_for_output(" ".join(step))
    one.run((*one.command, *step))
    two.wait_voting()
    block_until(lambda: one.peer_addresses() == {1: nodes[3].peer_address, 2: nodes[4].peer_address})

    one.kill()
    moved = ("--peer-addresses", peer_list(nodes[5], nodes[6]))
    two.run((*command_two, "--listen-peer", nodes[6].peer_address, *moved))
    one.run((*command_one, *moved)).wait_voting()
    block_until(lambda: all("updated this node's peer address" in node.output for node in (one, two)))
    block_until(lambda: one.peer_addresses() == {1: nodes[5].peer_address, 2: nodes[6].peer_address})

    # Move node 1 back as one would in etcd: update the member's URL first, then restart the node there.
    two.wait_voting().member_rpc("Update", ID=1, peerURLs=[f"http://{one.peer_address}"])
    two.put_test_key("second")
    assert one.run(command_one).wait_voting().get_test_key() == "second"


@pytest.mark.slow
def test_mistyped_address_of_a_needed_voter_is_corrected_as_it_advises(nodes: Nodes) -> None:
    one, two, typo, *_ = nodes.values()
    bootstrap(one, two)
    one.member_rpc("Update", ID=2, peerURLs=[f"http://{typo.peer_address}"])
    command = one.restart().command
    step = ("--peer-addresses", f"2={two.peer_address}")
    two.wait_for_output(" ".join(step))
    one.run((*command, *step)).wait_voting().put_test_key("second")

    one.member_rpc("Update", ID=2, peerURLs=[f"http://{two.peer_address}"])
    assert one.run(command).wait_voting().get_test_key() == "second"


@pytest.mark.slow
def test_joiner_reports_that_peers_cannot_reach_it(nodes: Nodes) -> None:
    one, two, typo, *_ = nodes.values()
    bootstrap(one)
    two.join("--advertise-peer", typo.peer_address, "--listen-client", two.client_address, node_id=2, via=one)
    block_until(lambda: "peers cannot reach this node" in two.output)
    assert "peers cannot reach" not in one.output
    one.member_rpc("Update", ID=2, peerURLs=[f"http://{two.peer_address}"])
    two.join(node_id=2, via=one).wait_voting()


@pytest.mark.slow
def test_copy_is_reported_and_becomes_a_separate_cluster(nodes: Nodes) -> None:
    one, two, copy, *_ = nodes.values()
    bootstrap(one, two)
    two.kill()
    shutil.copytree(two.directory, copy.directory)
    two.restart().wait_voting()
    own_ports = ("--listen-peer", copy.peer_address, "--listen-client", copy.client_address)
    copy.start("--id=2", "--peers", peer_list(one, two), *own_ports)

    def doctor() -> str:
        return CliRunner().invoke(admin.cli, ["doctor", f"{one.client_address},{two.client_address}"]).output

    finding = f"claims to be node 2, but does not answer at that node's address, {two.peer_address}"
    block_until(lambda: finding in doctor())
    copy.wait_for_output("kv-admin force-new-cluster")
    copy.kill()
    result = CliRunner().invoke(admin.cli, ["force-new-cluster", str(copy.directory), "--accept-data-loss"])
    assert result.exit_code == 0, result.output
    copy.start("--id=2", "--advertise-peer", copy.peer_address).wait_voting().put_test_key("staging")
    block_until(lambda: copy.peer_addresses() == {2: copy.peer_address})
    block_until(lambda: finding not in doctor())
    assert one.get_test_key() == "first"


@pytest.mark.slow
def test_bootstrap_names_exactly_the_missing_members(nodes: Nodes) -> None:
    one, two, three, *_ = nodes.values()
    peers = peer_list(one, two, three)
    only_three = f"waiting for initial members 3={three.peer_address}"
    for node in (one.start("--id=1", "--peers", peers), two.start("--id=2", "--peers", peers)):
        node.wait_health_response(only_three)
        node.wait_for_output(only_three)
        node.wait_health_response(f"{three.peer_address}: connection refused")
    assert one.http("/livez") == "200 ok\n"
    assert one.http("/v3/kv/put", '{"key": "YQ=="}').startswith("503")
    with pytest.raises(grpc.RpcError, match="not proposed: waiting for initial members"):
        one.put_test_key("early")

    two.kill()
    one.wait_health_response(f"waiting for initial members 2={two.peer_address},3={three.peer_address}")
