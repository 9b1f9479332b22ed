"""The Lease service, including its keep-alive stream.

`grant(id, ttl_s)` builds a request, by default for 60 s. The fake replica reports every lease as one second old.
Its `blocked_calls` counts the calls that are waiting for a quorum.
"""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api import lease as lease_service
from kvstore.api.lease import LeaseService
from kvstore.api.pipeline.write_path import WritePath
from kvstore.api.waits import ConsensusWaits
from tests.api.fake_replica import REQUIRE_LEADER, FakeReplica, etcd_methods, header
from tests.api.helpers import api_error
from tests.state.helpers import grant, put, revoke
from tests.waiting import start_task, until


async def renewals(*lease_ids: int) -> AsyncIterator[LeaseKeepAliveRequest]:
    for lease_id in lease_ids:
        yield LeaseKeepAliveRequest(ID=lease_id)


def open_stream(*lease_ids: int) -> tuple[AsyncIterator[LeaseKeepAliveRequest], Callable[[], None]]:
    """Return a request stream that stays open after `lease_ids`, and a function that closes it."""
    closed = asyncio.Event()

    async def requests() -> AsyncIterator[LeaseKeepAliveRequest]:
        async for request in renewals(*lease_ids):
            yield request
        await closed.wait()

    return requests(), closed.set


async def test_grant_and_revoke(replica):
    leases = LeaseService(replica, WritePath(replica))

    assert await leases.grant(grant(7), Context()) == LeaseGrantResponse(header=header(), ID=7, TTL=60)
    assert await leases.revoke(revoke(7), Context()) == LeaseRevokeResponse(header=header())
    assert replica.store.leases.all() == []


async def test_grant_assigns_missing_id(replica):
    leases = LeaseService(replica, WritePath(replica))

    grants = [await leases.grant(grant(0), Context()) for _ in range(3)]

    assert sorted(item.ID for item in grants) == [lease.id for lease in replica.store.leases.all()]
    assert all(0 < item.ID < 1 << 63 for item in grants)


@pytest.mark.parametrize(
    ("ttl_s", "code", "text"),
    [
        (60, Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
        (9_000_000_001, Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    ],
)
async def test_invalid_grant_is_rejected(ttl_s, code, text, replica):
    replica.apply(Entry(lease_grant=grant(7)))

    error = await api_error(LeaseService(replica, WritePath(replica)).grant(grant(7, ttl_s), Context()))
    assert error == (code, text)


async def test_keep_alive_responses_keep_request_order(replica):
    replica.apply_all([Entry(lease_grant=grant(7)), Entry(lease_grant=grant(8, 10))])

    responses = [
        item async for item in LeaseService(replica, WritePath(replica)).keep_alive(renewals(8, 9, 7), Context())
    ]

    assert responses == [
        LeaseKeepAliveResponse(header=header(), ID=8, TTL=10),
        LeaseKeepAliveResponse(header=header(), ID=9, TTL=0),
        LeaseKeepAliveResponse(header=header(), ID=7, TTL=60),
    ]


async def test_keep_alive_batches_are_bounded(monkeypatch):
    monkeypatch.setattr(lease_service, "PENDING_RENEWALS_MAX", 3)
    replica = FakeReplica()
    replica.lose_quorum()
    responses = LeaseService(replica, WritePath(replica)).keep_alive(renewals(*range(1, 9)), Context())
    first = asyncio.ensure_future(anext(responses))
    await until(lambda: replica.blocked_calls)
    in_flight = replica.blocked_calls

    replica.regain_quorum()
    lease_ids = [(await first).ID] + [item.ID async for item in responses]

    assert in_flight <= 3
    assert lease_ids == list(range(1, 9))


async def test_leader_loss_ends_only_require_leader_streams(replica):
    replica.apply(Entry(lease_grant=grant(7)))
    leases = LeaseService(replica, WritePath(replica))
    requests, close = open_stream(7)
    strict = leases.keep_alive(open_stream(7)[0], REQUIRE_LEADER)
    lenient = leases.keep_alive(requests, Context())
    assert (await anext(strict)).TTL == (await anext(lenient)).TTL == 60

    waiter = await start_task(anext(lenient, None))
    replica.change_leadership(has_leader=False)
    with pytest.raises(ApiError, match="etcdserver: no leader"):
        await anext(strict)

    assert not waiter.done()
    close()
    assert await waiter is None


async def test_require_leader_stream_is_rejected_without_leader(replica):
    replica.has_leader = False
    keep_alive = etcd_methods(replica)["/etcdserverpb.Lease/LeaseKeepAlive"].stream_handler
    with pytest.raises(ApiError, match="etcdserver: no leader"):
        await anext(keep_alive(renewals(7), REQUIRE_LEADER))


async def test_renewal_timeout_ends_stream(replica):
    replica.lose_quorum()
    writes = WritePath(replica, ConsensusWaits(replica, request_timeout_s=0.01))
    with pytest.raises(ApiError, match="etcdserver: request timed out"):
        await anext(LeaseService(replica, writes).keep_alive(renewals(7), Context()))


async def test_time_to_live(replica):
    replica.apply(Entry(lease_grant=grant(7)))
    replica.apply_all([Entry(put=put(key, lease=7)) for key in (b"b", b"a")])
    leases = LeaseService(replica, WritePath(replica))

    def expected(**fields: object) -> LeaseTimeToLiveResponse:
        return LeaseTimeToLiveResponse(header=header(revision=3), **fields)

    without_keys = await leases.time_to_live(LeaseTimeToLiveRequest(ID=7), Context())
    with_keys = await leases.time_to_live(LeaseTimeToLiveRequest(ID=7, keys=True), Context())
    absent = await leases.time_to_live(LeaseTimeToLiveRequest(ID=8, keys=True), Context())

    assert without_keys == expected(ID=7, TTL=59, grantedTTL=60)
    assert with_keys == expected(ID=7, TTL=59, grantedTTL=60, keys=[b"a", b"b"])
    assert absent == expected(ID=8, TTL=-1)


@pytest.mark.parametrize(("age_ms", "ttl_s"), [(12_500, 47), (None, 59)], ids=["in memory", "inherited"])
async def test_time_to_live_of_a_delegated_lease(replica, age_ms, ttl_s):
    replica.apply_all([Entry(lease_grant=grant(7)), Entry(update_leases={"renew": [7], "delegates": True})])

    async def lease_age_ms(_lease_id: int) -> int | None:
        if age_ms is None:
            replica.apply(Entry(update_leases={"inherit": [7]}))
        return age_ms

    replica.lease_age_ms = lease_age_ms
    response = await LeaseService(replica, WritePath(replica)).time_to_live(LeaseTimeToLiveRequest(ID=7), Context())
    assert ttl_s == response.TTL
    assert replica.read_index_requests == (2 if age_ms is None else 1), "the node must catch up with the new deadline"


async def test_leases_are_listed_by_expiry(replica):
    ttls_s = {1: 300, 2: 100, 3: 200}
    replica.apply_all([Entry(lease_grant=LeaseGrantRequest(ID=lease, TTL=ttl_s)) for lease, ttl_s in ttls_s.items()])

    response = await LeaseService(replica, WritePath(replica)).leases(LeaseLeasesRequest(), Context())

    assert [item.ID for item in response.leases] == [2, 3, 1]


async def test_listing_leases_is_linearizable(replica):
    replica.apply_all([Entry(lease_grant=grant(lease)) for lease in (9, 7)])

    response = await LeaseService(replica, WritePath(replica)).leases(LeaseLeasesRequest(), Context())

    assert [item.ID for item in response.leases] == [7, 9]
    assert response.header == header()
    assert replica.read_index_requests == 1


async def test_stalled_renewal_does_not_block_other_leases_on_its_stream():
    """Lease 1 is being revoked, so its renewal has to wait for the outcome."""
    revoked = asyncio.Event()

    class RevokingReplica(FakeReplica):
        async def keep_alive(self, lease_ids, **_options):
            if others := [lease_id for lease_id in lease_ids if lease_id != 1]:
                return await super().keep_alive(others)
            await revoked.wait()
            return await super().keep_alive(lease_ids)

    replica = RevokingReplica()
    responses = LeaseService(replica, WritePath(replica)).keep_alive(renewals(1, 2), Context())
    assert (await anext(responses)).ID == 2
    revoked.set()
    assert [response.ID async for response in responses] == [1]
