"""Locks and elections: who is first is told so, who waits is next, who leaves is forgotten."""

import asyncio
from collections.abc import AsyncIterator, Coroutine

import pytest
from google.protobuf.message import Message
from kvproto.command_pb2 import Entry
from kvproto.etcd.election_pb2 import (
    CampaignRequest,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvproto.etcd.lock_pb2 import LockRequest, UnlockRequest
from kvproto.status import Code

from kvstore.api import ApiError, Context, concurrency, etcd_methods
from tests.api.fake_replica import FakeReplica
from tests.state.helpers import delete, get, grant, put, revoke
from tests.waiting import until

CONTEXT = Context()


class Node(FakeReplica):
    """With its services, and a few leases."""

    def __init__(self) -> None:
        super().__init__()
        self.methods = etcd_methods(self)
        for lease in (0xA, 0xB, 0xC):
            self.apply(Entry(lease_grant=grant(lease)))

    async def call(self, path: str, request: Message) -> Message:
        handler = self.methods[path].handler
        assert handler is not None
        return await handler(request, CONTEXT)

    async def lock(self, lease: int = 0, name: bytes = b"x") -> Message:
        return await self.call("/v3lockpb.Lock/Lock", LockRequest(name=name, lease=lease))

    async def campaign(self, lease: int, value: bytes) -> LeaderKey:
        request = CampaignRequest(name=b"x", lease=lease, value=value)
        return (await self.call("/v3electionpb.Election/Campaign", request)).leader

    async def enqueue(self, call: Coroutine) -> asyncio.Task:
        """Start a Lock or Campaign call, and wait until it has proposed its key and, if possible, read the queue."""
        proposed, confirmations = len(self.proposed), self.read_barriers
        task = asyncio.create_task(call)
        await until(
            lambda: self.read_barriers > confirmations if self.quorum.is_set() else len(self.proposed) > proposed
        )
        return task

    async def election(self, method: str, request: Message) -> Message:
        return await self.call(f"/v3electionpb.Election/{method}", request)

    def observe(self) -> AsyncIterator[LeaderResponse]:
        async def requests() -> AsyncIterator[LeaderRequest]:
            yield LeaderRequest(name=b"x")

        handler = self.methods["/v3electionpb.Election/Observe"].stream_handler
        assert handler is not None
        return handler(requests(), CONTEXT)

    @property
    def line(self) -> list[bytes]:
        return [kv.key for kv in self.store.range(get(b"x/", b"x0")).kvs]


def refusal(caught: "pytest.ExceptionInfo[ApiError]") -> tuple[Code, str]:
    return caught.value.code, caught.value.message


def test_a_lock_is_held_by_one_after_the_other():
    """In the order in which they came. The fencing token grows from holder to holder."""

    async def story() -> None:
        node = Node()
        first = await node.lock(0xA)
        second, third = await node.enqueue(node.lock(0xB)), await node.enqueue(node.lock(0xC))
        assert node.line == [b"x/a", b"x/b", b"x/c"]

        unlocked = await node.call("/v3lockpb.Lock/Unlock", UnlockRequest(key=first.key))
        held = await second
        assert not third.done()
        node.apply(Entry(lease_revoke=revoke(0xB)))
        last = await third

        assert (first.key, held.key, last.key) == (b"x/a", b"x/b", b"x/c")
        assert first.header.revision < unlocked.header.revision <= held.header.revision < last.header.revision
        assert first.header.cluster_id == 0xC1

    asyncio.run(story())


def test_another_lock_is_another_line():
    async def story() -> None:
        node = Node()
        for name in (b"x", b"x/", b"xx", b""):
            await node.lock(0xA, name)

    asyncio.run(story())


def test_who_holds_a_lock_and_asks_again_holds_it():
    """A client whose answer was lost finds its place, and the call that was given up does not free it."""

    async def story() -> None:
        node = Node()
        await node.lock(0xA)
        lost = await node.enqueue(node.lock(0xB))
        again = await node.enqueue(node.lock(0xB))
        lost.cancel()
        await asyncio.gather(lost, return_exceptions=True)
        assert node.line == [b"x/a", b"x/b"]
        node.apply(Entry(delete_range=delete(b"x/a")))
        assert (await again).key == b"x/b"

    asyncio.run(story())


def test_who_gives_up_leaves_the_line():
    async def story() -> None:
        node = Node()
        await node.lock(0xA)
        second, third = await node.enqueue(node.lock(0xB)), await node.enqueue(node.lock(0xC))
        second.cancel()
        await until(lambda: node.line == [b"x/a", b"x/c"])
        assert not third.done()
        node.apply(Entry(delete_range=delete(b"x/a")))
        assert (await third).key == b"x/c"

    asyncio.run(story())


def test_who_waits_hears_at_once_that_its_lease_has_ended():
    async def story() -> None:
        node = Node()
        await node.lock(0xA)
        waiting = await node.enqueue(node.lock(0xB))
        node.apply(Entry(lease_revoke=revoke(0xB)))
        with pytest.raises(ApiError) as caught:
            await waiting
        text = "kvstore: the key b'x/b' is gone: its lease has ended, or somebody deleted it"
        assert refusal(caught) == (Code.FAILED_PRECONDITION, text)

    asyncio.run(story())


def test_no_lock_hangs_on_a_lease_that_is_not_there():
    with pytest.raises(ApiError) as caught:
        asyncio.run(Node().lock(0xD))
    assert refusal(caught) == (Code.NOT_FOUND, "etcdserver: requested lease not found")


def test_a_lock_without_a_lease_gets_one_that_is_renewed_while_it_waits(monkeypatch):
    monkeypatch.setattr(concurrency, "_RENEW_EVERY_S", 0.001)

    async def story() -> None:
        node = Node()
        await node.lock(0xA)
        waiting = await node.enqueue(node.lock())
        own = next(lease for lease in node.store.leases() if lease.id not in (0xA, 0xB, 0xC))
        assert own.ttl_s == 60
        await until(lambda: node.renewed[-3:] == [own.id] * 3)
        node.apply(Entry(delete_range=delete(b"x/a")))
        assert (await waiting).key == b"x/%x" % own.id

        given_up = await node.enqueue(node.lock())
        assert len(node.store.leases()) == 5
        given_up.cancel()
        await until(lambda: len(node.store.leases()) == 4)

    asyncio.run(story())


def test_a_bounded_number_waits(monkeypatch):
    monkeypatch.setattr(concurrency, "WAITERS_MAX", 1)

    async def story() -> None:
        node = Node()
        await node.lock(0xA)
        waiting = await node.enqueue(node.lock(0xB))
        with pytest.raises(ApiError, match="etcdserver: too many requests"):
            await node.lock(0xC)
        waiting.cancel()

    asyncio.run(story())


def test_an_election_has_one_leader_after_the_other():
    async def story() -> None:
        node = Node()
        leader = await node.campaign(0xA, b"one")
        assert leader == LeaderKey(name=b"x", key=b"x/a", rev=2, lease=0xA)
        next_one = await node.enqueue(node.campaign(0xB, b"two"))
        assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"one"

        await node.election("Proclaim", ProclaimRequest(leader=leader, value=b"one and a half"))
        assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"one and a half"
        assert not next_one.done()

        await node.election("Resign", ResignRequest(leader=leader))
        assert (await next_one).key == b"x/b"
        with pytest.raises(ApiError) as caught:
            await node.election("Proclaim", ProclaimRequest(leader=leader, value=b"still here"))
        assert refusal(caught) == (Code.FAILED_PRECONDITION, "election: not leader")
        await node.election("Resign", ResignRequest(leader=leader))
        assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"two"

    asyncio.run(story())


def test_an_election_without_candidates_has_no_leader():
    with pytest.raises(ApiError) as caught:
        asyncio.run(Node().election("Leader", LeaderRequest(name=b"x")))
    assert refusal(caught) == (Code.NOT_FOUND, "election: no leader")


@pytest.mark.parametrize(("method", "request_class"), [("Proclaim", ProclaimRequest), ("Resign", ResignRequest)])
def test_a_leader_must_say_which_one_it_is(method, request_class):
    with pytest.raises(ApiError) as caught:
        asyncio.run(Node().election(method, request_class()))
    assert refusal(caught) == (Code.INVALID_ARGUMENT, '"leader" field must be provided')


def test_observers_hear_every_proclamation_of_every_leader():
    """What others in the line have to say waits until they lead. Two that go at once leave no trace of the second."""

    async def story() -> None:
        node = Node()
        await node.campaign(0xA, b"one")
        observed = node.observe()
        assert (await anext(observed)).kv.value == b"one"

        node.apply_all([Entry(put=put(b"x/b", b"two", lease=0xB)), Entry(put=put(b"x/c", b"three", lease=0xC))])
        node.apply(Entry(put=put(b"x/a", b"one again", lease=0xA)))
        node.apply(Entry(put=put(b"x/b", b"two, waiting", lease=0xB)))
        node.apply(Entry(delete_range=delete(b"x/a", b"x/c")))
        node.apply(Entry(delete_range=delete(b"x/c")))
        node.apply(Entry(put=put(b"x/b", b"back", lease=0xB)))

        heard = [await anext(observed) for _ in range(3)]
        assert [one.kv.value for one in heard] == [b"one again", b"three", b"back"]
        assert [one.header.revision for one in heard] == [5, 7, 9]

    asyncio.run(story())


class CommittingNode(Node):
    """Applies a proposed write even if its caller is cancelled, as a real cluster does."""

    async def write(self, entry: Entry) -> Message:
        return await asyncio.shield(super().write(entry))


@pytest.mark.parametrize("attempts", [1, 3])
@pytest.mark.parametrize("kind", ["lock", "campaign", "deadline"])
def test_call_abandoned_while_enqueuing_leaves_no_key(kind, attempts):
    async def scenario() -> None:
        node = CommittingNode()
        node.quorum.clear()
        for _ in range(attempts):
            if kind == "deadline":
                call = node.methods["/v3lockpb.Lock/Lock"].handler(LockRequest(name=b"x", lease=0xA), Context(0.001))
            else:
                call = await node.enqueue(node.lock(0xA) if kind == "lock" else node.campaign(0xA, b"value"))
                call.cancel()
            await asyncio.gather(call, return_exceptions=True)
        node.quorum.set()

        await until(lambda: len(asyncio.all_tasks()) == 1)
        assert node.store.revision > attempts
        assert node.line == []

    asyncio.run(scenario())


def test_late_put_of_an_abandoned_call_does_not_release_the_lock_of_its_retry():
    async def scenario() -> None:
        node = CommittingNode()
        node.quorum.clear()
        (await node.enqueue(node.lock(0xA))).cancel()
        node.apply(Entry(put=put(b"x/a", lease=0xA)))  # the retry, through another node
        node.quorum.set()

        await until(lambda: len(asyncio.all_tasks()) == 1)
        assert node.line == [b"x/a"]

    asyncio.run(scenario())
