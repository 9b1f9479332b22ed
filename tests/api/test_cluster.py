"""Membership changes through etcd's Cluster service: validation, errors and the member list."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.cluster import ClusterService
from kvstore.replica.membership.changes import ChangeOutcome, Refusal, RefusalReason
from tests.api.fake_replica import FakeReplica, header, members
from tests.api.helpers import api_error

# The log command with which a node announces its name and URLs.
PUBLISH = PublishMember(node_id=1, name="one", client_urls=["http://c:1"], peer_urls=["http://p:1"])
# This extension of etcd's API also asks for each member's role, reachability and lag.
DETAILED = rpc.MemberListRequest(with_details=True)


@pytest.mark.parametrize(
    "urls",
    [
        [],
        ["a:1"],
        ["http://a"],
        ["http://a:0"],
        ["http://a:65536"],
        ["https://a:1"],
        ["http://a:1/path"],
        ["http://0.0.0.0:1"],
        ["http://a:1", "http://b:1"],
        [f"http://{'a' * 1000}:1"],
    ],
)
async def test_invalid_peer_urls_are_rejected(urls):
    with pytest.raises(ApiError, match=r"^etcdserver: given member URLs are invalid$"):
        await ClusterService(FakeReplica()).member_add(rpc.MemberAddRequest(peerURLs=urls), Context())


@pytest.mark.parametrize("member_id", [0, 3, 2**32 + 1, 2**64 - 1])
async def test_unknown_member_is_not_found(member_id):
    error = await api_error(
        ClusterService(FakeReplica()).member_remove(rpc.MemberRemoveRequest(ID=member_id), Context())
    )
    assert error == (Code.NOT_FOUND, "etcdserver: member not found")


@pytest.mark.parametrize("reason", RefusalReason)
async def test_every_refusal_is_explained_on_request(reason, replica):
    replica.change_members = AsyncMock(return_value=ChangeOutcome(replica.members, Refusal(reason, "because")))
    context = Context(metadata=[("kvstore-error-details", "true")])
    with pytest.raises(ApiError, match=r": because$"):
        await ClusterService(replica).member_promote(rpc.MemberPromoteRequest(ID=1), context)


async def test_joining_member_is_an_unstarted_voter_to_etcd_clients(replica):
    replica.members = replace(members(1, learners=(2,)), promoting=(2,))  # added as a voter, still catching up
    replica.apply(Entry(publish_member=PublishMember(node_id=2, name="two", client_urls=["http://c:1"])))
    service = ClusterService(replica)

    _, plain = (await service.member_list(rpc.MemberListRequest(), Context())).members
    _, detailed = (await service.member_list(DETAILED, Context())).members

    assert plain == rpc.Member(ID=2, peerURLs=["http://127.0.0.1:2390"])
    assert detailed.name == "two"
    assert detailed.details == rpc.MemberDetails(
        role="JOINING", is_reachable=True, lag_slots=0, cluster_version=replica.cluster_version()
    )


async def test_details_have_only_roles_if_the_leader_does_not_answer(replica):
    replica.lose_quorum()
    (member,) = (await ClusterService(replica).member_list(DETAILED, Context(timeout_s=0.02))).members
    assert member.details == rpc.MemberDetails(role="LEADER", cluster_version=replica.cluster_version())


async def test_member_list_follows_configuration(replica):
    """Member 2 has not published its name and URLs yet. Node 3 has, but is not in the configuration."""
    replica.members = members(1, learners=(2,))
    replica.apply(Entry(publish_member=PUBLISH))
    replica.apply(Entry(publish_member=PublishMember(node_id=3, name="gone")))

    response = await ClusterService(replica).member_list(rpc.MemberListRequest(), Context())

    assert response.header == header(revision=1)
    assert list(response.members) == [
        rpc.Member(ID=1, name="one", clientURLs=["http://c:1"], peerURLs=["http://127.0.0.1:2380"]),
        rpc.Member(ID=2, peerURLs=["http://127.0.0.1:2390"], isLearner=True),
    ]
    assert replica.read_index_requests == 1, "member 2 has started, so this node may only have missed its name"

    replica.apply(Entry(publish_member=PublishMember(node_id=2, name="two")))
    await ClusterService(replica).member_list(rpc.MemberListRequest(), Context())
    assert replica.read_index_requests == 1, "a complete list needs no leader"


async def test_linearizable_member_list_waits_for_read_index(replica):
    replica.lose_quorum()
    task = asyncio.create_task(ClusterService(replica).member_list(rpc.MemberListRequest(linearizable=True), Context()))
    await replica.has_blocked_calls.wait()
    replica.apply(Entry(publish_member=PUBLISH))
    replica.regain_quorum()

    response = await task

    assert response.members[0].name == "one"
    assert replica.read_index_requests == 1
