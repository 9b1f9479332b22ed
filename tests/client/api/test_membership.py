"""Membership changes through the sync and async clients and `kv-client`, and the refresh of a client's endpoints."""

import json

import pytest
from kvclient import Client, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from kvclient._connection.context import ClientContext
from kvclient.types import Member

from tests.client.cli.runner import CliRunner, error_line
from tests.waiting import WAIT_S, block_until


def member_at(endpoint: str, *, is_learner: bool = False) -> Member:
    return Member(member_id=1, name="name", peer_urls=(), client_urls=(f"http://{endpoint}",), is_learner=is_learner)


@pytest.mark.slow
def test_learner_is_added_updated_and_removed(connect, endpoint):
    client = connect(endpoint, timeout=WAIT_S)
    added = client.cluster.add_member("127.0.0.1:1", learner=True)
    assert (added.peer_urls, added.role, added.name) == (("http://127.0.0.1:1",), "learner", "")
    with pytest.raises(FailedPrecondition, match="already exist"):
        client.cluster.add_member("http://127.0.0.1:1", learner=True)
    with pytest.raises(InvalidArgument):
        client.cluster.add_member("no-port")
    with pytest.raises(FailedPrecondition, match="in sync with leader"):
        client.cluster.promote_member(added.member_id)
    client.cluster.update_member(added.member_id, "127.0.0.1:2")
    assert ("http://127.0.0.1:2",) in [member.peer_urls for member in client.members()]
    client.cluster.remove_member(added.member_id)
    assert len(client.members()) == 1
    with pytest.raises(NotFound):
        client.cluster.remove_member(added.member_id)


@pytest.mark.slow
def test_removal_that_would_lose_the_quorum_is_refused(kv_cluster, kv_client):
    dead, alive = set(kv_cluster.node_ids) - {kv_cluster.leader()}
    kv_cluster.kill(dead)
    with pytest.raises(Unavailable, match=f"not responding: {dead}"):
        kv_client.cluster.remove_member(alive, timeout=WAIT_S)
    block_until(lambda: [m.member_id for m in kv_client.members() if not m.is_reachable] == [dead])
    kv_cluster.kill(alive)
    # `is_reachable` says whether a member answers the leader, so it is None (unknown) without a leader.
    block_until(lambda: [m.is_reachable for m in kv_client.members(serializable=True)] == [None] * 3)


@pytest.mark.kv_cluster(nodes=1)
def test_member_commands(kv_cluster, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=kv_cluster.endpoint(1), KV_TIMEOUT=str(WAIT_S))
    assert str(2**31 - 1) in cli.ok("member", "add", "--help").decode(), "the help shows the highest allowed id"
    assert cli.ok("member", "add", "127.0.0.1:1", "--id", "7") == b"7\n"
    assert json.loads(cli.ok("-o", "json", "member", "add", "127.0.0.1:2", "--learner"))["member"]["ID"] == 8
    cli.ok("member", "update", "7", "127.0.0.1:3")
    rows = [line.split("\t") for line in cli.ok("-o", "plain", "member", "list").decode().splitlines()]
    # These two columns are the member's role and reachability. A "joining" member votes once it has caught up.
    assert [row[2:4] for row in rows] == [["leader", "yes"], ["joining", "no"], ["learner", "no"]]
    assert rows[1][5] == "http://127.0.0.1:3"  # the peer URL of member 7
    cli.ok("member", "remove", "7")
    # The error for an unknown member lists the existing ones.
    for command, reason in [("promote 8", "has not joined"), ("remove 1", "last voter"), ("remove 7", "nodes 1, 8")]:
        result = cli("member", *command.split())
        assert result.code == 3  # the exit status of a failure that changed nothing
        assert reason in error_line(result.err)


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_client_outlives_its_configured_node(connect, kv_cluster):
    # The client updates its endpoints from the member list every 0.05 seconds.
    client = connect(kv_cluster.endpoints, timeout=WAIT_S, refresh_members=0.05)
    with client.watch("key") as watch:
        client.put("key", "before")
        endpoint = kv_cluster.endpoint(kv_cluster.add())
        block_until(lambda: endpoint in client.endpoints)
        kv_cluster.remove(1)
        client.put("key", "after")
        assert [next(watch).value for _ in range(2)] == [b"before", b"after"]
    block_until(lambda: client.endpoints == (endpoint,))


def test_refresh_keeps_proxies_and_drops_departed_members():
    # A configured endpoint that no member has ever advertised is kept, because it may be a proxy.
    context = ClientContext("a:1,proxy:1", timeout_s=1, refresh_interval_s=1)
    context.update_endpoints(
        [member_at("a:1"), member_at("b:1"), member_at("learner:1", is_learner=True), member_at("bad:url")]
    )
    assert context.endpoints == ["a:1", "proxy:1", "b:1"]
    context.preferred_endpoint = "b:1"
    failover = context.new_failover()
    context.update_endpoints([member_at("b:1")])
    context.update_endpoints([])
    assert (context.endpoints, context.new_failover().endpoint) == (["proxy:1", "b:1"], "b:1")
    assert failover.endpoint in context.endpoints


@pytest.mark.parametrize("interval", [0, -1, float("nan")])
def test_refresh_interval_must_be_positive(interval):
    with pytest.raises(ValueError, match="refresh_members"):
        Client(refresh_members=interval)
