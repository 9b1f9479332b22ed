"""The Watch stream as a front sees it: how it begins, what ends it, and how little it keeps for who does not read."""

import asyncio
import math
from collections.abc import AsyncIterator

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from kvproto.status import Code

from kvstore.api import ApiError, Context
from kvstore.api.watch import WatchService
from kvstore.api.watch.events import WatchLimits
from kvstore.api.watch.service import PAUSE_S
from kvstore.state.errors import StateCorrupt
from tests.api.fake_replica import FakeReplica
from tests.api.watch.hubs import format_event
from tests.state.helpers import put
from tests.waiting import until

HAS_LEADER = (("hasleader", "true"),)


class Call:
    """A client's call: ``send`` requests, ``receive`` responses, ``half_close`` its side."""

    def __init__(self, service: WatchService, context: Context) -> None:
        self._requests: asyncio.Queue[WatchRequest | None] = asyncio.Queue()
        self._responses = service.watch(self._incoming(), context)

    def create(self, key: bytes, **options) -> None:
        self.send(create_request=WatchCreateRequest(key=key, **options))

    def send(self, **request) -> None:
        self._requests.put_nowait(WatchRequest(**request))

    def half_close(self) -> None:
        self._requests.put_nowait(None)

    async def receive(self) -> WatchResponse:
        return WatchResponse.FromString(await anext(self._responses))

    async def ended(self) -> bool:
        return await anext(self._responses, None) is None

    async def close(self) -> None:
        await self._responses.aclose()

    @property
    def unread_requests(self) -> int:
        return self._requests.qsize()

    async def _incoming(self) -> AsyncIterator[WatchRequest]:
        while (request := await self._requests.get()) is not None:
            yield request


class Node:
    def __init__(self, **options: float) -> None:
        self.replica = FakeReplica()
        self.service = WatchService(self.replica, **options)
        self.stopping = asyncio.get_running_loop().create_future()

    def call(self, *, metadata=()) -> Call:
        return Call(self.service, Context(math.inf, metadata, self.stopping))

    def put(self, key: bytes, value: bytes = b"") -> None:
        self.replica.apply(Entry(put=put(key, value)))


def test_a_conversation():
    async def story() -> None:
        node = Node()
        call = node.call()
        call.create(b"a", watch_id=5)
        assert (await call.receive()).created
        node.put(b"a", b"1")
        assert format_event((await call.receive()).events[0]) == "2 a=1"
        call.send(progress_request=WatchProgressRequest())
        progress = await call.receive()
        assert (progress.watch_id, progress.header.revision) == (-1, 2)
        call.send()  # a kind of request that this version does not know
        call.send(cancel_request=WatchCancelRequest(watch_id=5))
        assert (await call.receive()).canceled
        await call.close()

    asyncio.run(story())


def test_hundreds_of_watches_are_served_with_pauses_while_others_write():
    """The processor time of the steps is left out here: what is waited for is the writers."""

    async def story() -> None:
        node = Node(worked_s=lambda: 0.0)
        call = node.call()
        watches = 4 * WatchLimits().step_responses_max
        for _ in range(watches):
            call.create(b"a")
        for _ in range(watches):
            assert (await call.receive()).created

        async def write() -> None:
            while True:
                node.put(b"b")
                await asyncio.sleep(0)

        writer = asyncio.create_task(write())
        node.put(b"a")
        begun = asyncio.get_running_loop().time()
        for _ in range(watches):
            assert (await call.receive()).events
        assert asyncio.get_running_loop().time() - begun >= 2 * PAUSE_S
        writer.cancel()
        await call.close()

    asyncio.run(story())


def test_a_client_that_has_closed_its_side_is_served_until_it_has_no_watch():
    async def story() -> None:
        node = Node()
        call = node.call()
        call.create(b"a")
        call.half_close()
        assert (await call.receive()).created
        node.put(b"a", b"1")
        assert format_event((await call.receive()).events[0]) == "2 a=1"
        await call.close()

        refused = node.call()
        refused.create(b"a", start_revision=-1)
        refused.half_close()
        assert (await refused.receive()).canceled
        assert await refused.ended()

    asyncio.run(story())


def test_a_node_that_stops_sends_its_watchers_elsewhere():
    """Go's client goes on only after Unavailable."""

    async def story() -> None:
        node = Node()
        call = node.call()
        call.create(b"a")
        assert (await call.receive()).created

        node.stopping.set_result(None)
        call.half_close()  # as a front does for every stream when it stops

        with pytest.raises(ApiError) as caught:
            await call.receive()
        assert (caught.value.code, caught.value.message) == (Code.UNAVAILABLE, "etcdserver: server stopped")

    asyncio.run(story())


def test_who_wants_a_leader_is_sent_away_when_nobody_leads():
    """At once at the beginning; later when it has lasted. Whoever does not care goes on."""

    async def story() -> None:
        node = Node()
        careful, careless = node.call(metadata=HAS_LEADER), node.call()
        for call in (careful, careless):
            call.create(b"a")
            assert (await call.receive()).created

        node.replica.has_leader = False
        node.replica.notify_leadership()

        for call in (careful, node.call(metadata=HAS_LEADER)):
            with pytest.raises(ApiError) as caught:
                await call.receive()
            assert caught.value.message == "etcdserver: no leader"
        node.put(b"a", b"1")
        assert format_event((await careless.receive()).events[0]) == "2 a=1"
        await careless.close()

    asyncio.run(story())


def test_quiet_watches_are_told_of_progress_from_time_to_time():
    async def story() -> None:
        node = Node(progress_interval_s=0.01)
        call = node.call()
        call.create(b"a", progress_notify=True)
        assert (await call.receive()).created
        for _ in range(2):
            progress = await call.receive()
            assert (progress.watch_id, progress.header.revision, len(progress.events)) == (0, 1, 0)
        await call.close()

    asyncio.run(story())


def test_a_client_that_asks_and_never_reads_is_not_heard_for_ever():
    async def story() -> None:
        node = Node()
        call = node.call()
        for _ in range(5000):
            call.create(b"a")
        assert (await call.receive()).created  # whoever reads nothing at all is not even begun with

        unread_max = WatchLimits().unread_max
        await until(lambda: call.unread_requests <= 5000 - unread_max)
        for _ in range(1000):
            await asyncio.sleep(0)
        assert call.unread_requests > 5000 - 3 * unread_max

        for _ in range(4999):
            assert (await call.receive()).created
        await call.close()

    asyncio.run(story())


def test_a_damaged_state_sends_all_watchers_elsewhere_and_keeps_none_waiting():
    async def story() -> None:
        node = Node()
        calls = [node.call(), node.call()]
        for call in calls:
            call.create(b"a")
            assert (await call.receive()).created
        node.put(b"a", b"1")
        for call in calls:
            assert (await call.receive()).events
        node.replica.store._connection.execute("UPDATE revisions SET value = 'other'")
        calls[0].create(b"not in any memory", start_revision=2)

        for call in calls:
            with pytest.raises(StateCorrupt):
                await call.receive()

        later = node.call()
        later.create(b"b")
        assert (await later.receive()).created
        node.put(b"b", b"1")
        assert (await later.receive()).events
        await later.close()

    asyncio.run(story())


def test_a_broken_request_ends_the_call_with_its_error():
    async def broken() -> AsyncIterator[WatchRequest]:
        raise ApiError(Code.INTERNAL, "grpc: error unmarshalling request")
        yield

    async def story() -> None:
        with pytest.raises(ApiError, match="unmarshalling"):
            await anext(Node().service.watch(broken(), Context()))

    asyncio.run(story())
