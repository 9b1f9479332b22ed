"""The Lease service: what it asks of the replica, how it answers, when its streams end."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    ResponseHeader,
)
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api import lease as lease_service
from kvstore.api.lease import LeaseService
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import grant, put, revoke
from tests.waiting import start_task, until

CONTEXT = Context()
HAS_LEADER = Context(metadata=(("hasleader", "true"),))


def header(revision: int = 1) -> ResponseHeader:
    return ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=revision)


async def renewals(*lease_ids: int) -> AsyncIterator[LeaseKeepAliveRequest]:
    for lease_id in lease_ids:
        yield LeaseKeepAliveRequest(ID=lease_id)


def endless(*lease_ids: int) -> tuple[AsyncIterator[LeaseKeepAliveRequest], Callable[[], None]]:
    """Requests of a client that then keeps the stream open, until the function is called."""
    closed = asyncio.Event()

    async def requests() -> AsyncIterator[LeaseKeepAliveRequest]:
        async for one in renewals(*lease_ids):
            yield one
        await closed.wait()

    return requests(), closed.set


def test_a_lease_is_granted_and_revoked():
    async def story() -> None:
        replica = FakeReplica()
        leases = LeaseService(replica)

        assert await leases.grant(grant(7), CONTEXT) == LeaseGrantResponse(header=header(), ID=7, TTL=60)
        assert await leases.revoke(revoke(7), CONTEXT) == LeaseRevokeResponse(header=header())
        assert replica.store.leases() == []

    asyncio.run(story())


def test_a_client_without_an_id_in_mind_gets_one():
    async def story() -> None:
        replica = FakeReplica()
        leases = LeaseService(replica)

        granted = [await leases.grant(grant(0), CONTEXT) for _ in range(3)]

        assert sorted(one.ID for one in granted) == [lease.id for lease in replica.store.leases()]
        assert all(0 < one.ID < 1 << 63 for one in granted)

    asyncio.run(story())


@pytest.mark.parametrize(
    ("ttl_s", "code", "text"),
    [
        (60, Code.FAILED_PRECONDITION, "etcdserver: lease already exists"),
        (9_000_000_001, Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"),
    ],
)
def test_what_cannot_be_granted(ttl_s, code, text):
    replica = FakeReplica()
    replica.apply(Entry(lease_grant=grant(7)))

    with pytest.raises(ApiError) as caught:
        asyncio.run(LeaseService(replica).grant(grant(7, ttl_s), CONTEXT))

    assert (caught.value.code, caught.value.message) == (code, text)


def test_renewals_are_answered_in_their_order_until_the_client_closes_its_side():
    async def story() -> None:
        replica = FakeReplica()
        replica.apply_all([Entry(lease_grant=grant(7)), Entry(lease_grant=grant(8, 10))])

        answers = [one async for one in LeaseService(replica).keep_alive(renewals(8, 9, 7), CONTEXT)]

        assert answers == [
            LeaseKeepAliveResponse(header=header(), ID=8, TTL=10),
            LeaseKeepAliveResponse(header=header(), ID=9, TTL=0),
            LeaseKeepAliveResponse(header=header(), ID=7, TTL=60),
        ]

    asyncio.run(story())


def test_renewals_that_came_while_others_were_answered_go_together(monkeypatch):
    """And the client is not read on for ever meanwhile."""
    monkeypatch.setattr(lease_service, "RENEWALS_MAX", 3)

    async def story() -> None:
        replica = FakeReplica()
        replica.quorum.clear()
        answers = LeaseService(replica).keep_alive(renewals(*range(1, 9)), CONTEXT)
        first = asyncio.ensure_future(anext(answers))
        await until(lambda: replica.waiting)
        waited = replica.waiting

        replica.quorum.set()
        told = [(await first).ID] + [one.ID async for one in answers]

        assert waited <= 3
        assert told == list(range(1, 9))

    asyncio.run(story())


def test_an_open_stream_ends_for_who_wants_a_leader_once_nobody_has_led_for_long():
    async def story() -> None:
        replica = FakeReplica()
        replica.apply(Entry(lease_grant=grant(7)))
        leases = LeaseService(replica)
        requests, close = endless(7)
        careful = leases.keep_alive(endless(7)[0], HAS_LEADER)
        careless = leases.keep_alive(requests, CONTEXT)
        assert (await anext(careful)).TTL == (await anext(careless)).TTL == 60

        waiting = await start_task(anext(careless, None))
        replica.has_leader = False
        replica.notify_leadership()
        with pytest.raises(ApiError, match="etcdserver: no leader"):
            await anext(careful)

        assert not waiting.done()
        close()
        assert await waiting is None

    asyncio.run(story())


def test_a_stream_without_a_leader_is_not_begun_for_who_wants_one():
    replica = FakeReplica()
    replica.has_leader = False

    async def story() -> None:
        with pytest.raises(ApiError, match="etcdserver: no leader"):
            await anext(LeaseService(replica).keep_alive(renewals(7), HAS_LEADER))

    asyncio.run(story())


def test_a_renewal_that_takes_too_long_ends_the_stream():
    async def story() -> None:
        replica = FakeReplica()
        replica.quorum.clear()
        with pytest.raises(ApiError, match="etcdserver: request timed out"):
            await anext(LeaseService(replica, request_timeout_s=0.01).keep_alive(renewals(7), CONTEXT))

    asyncio.run(story())


def test_how_long_a_lease_has_left_and_what_goes_with_it():
    """Of one that is not there, −1 and no error."""

    async def story() -> None:
        replica = FakeReplica()
        replica.apply(Entry(lease_grant=grant(7)))
        replica.apply_all([Entry(put=put(key, lease=7)) for key in (b"b", b"a")])
        leases = LeaseService(replica)

        def told(**fields: object) -> LeaseTimeToLiveResponse:
            return LeaseTimeToLiveResponse(header=header(3), **fields)

        alone = await leases.time_to_live(LeaseTimeToLiveRequest(ID=7), CONTEXT)
        with_keys = await leases.time_to_live(LeaseTimeToLiveRequest(ID=7, keys=True), CONTEXT)
        absent = await leases.time_to_live(LeaseTimeToLiveRequest(ID=8, keys=True), CONTEXT)

        assert alone == told(ID=7, TTL=59, grantedTTL=60)
        assert with_keys == told(ID=7, TTL=59, grantedTTL=60, keys=[b"a", b"b"])
        assert absent == told(ID=8, TTL=-1)

    asyncio.run(story())


def test_all_leases_are_listed_after_a_confirmation():
    async def story() -> None:
        replica = FakeReplica()
        replica.apply_all([Entry(lease_grant=grant(lease)) for lease in (9, 7)])

        listed = await LeaseService(replica).leases(LeaseLeasesRequest(), CONTEXT)

        assert [one.ID for one in listed.leases] == [7, 9]
        assert listed.header == header()
        assert replica.read_barriers == 1

    asyncio.run(story())
