"""The Lock and Election services. Contenders for "x" own the keys `x/<lease id in hex>`."""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from unittest.mock import patch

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

from kvstore.api import Context, concurrency
from kvstore.api.errors import TooManyRequests
from tests.api.fake_replica import CLUSTER_ID, FakeReplica, etcd_methods
from tests.api.helpers import api_error, stream_of
from tests.state.helpers import delete, get, grant, put, revoke
from tests.waiting import until


class Node(FakeReplica):
    """A fake replica with the API's services and the leases 0xA, 0xB and 0xC."""

    def __init__(self) -> None:
        super().__init__()
        self.methods = etcd_methods(self)
        for lease in (0xA, 0xB, 0xC):
            self.apply(Entry(lease_grant=grant(lease)))

    async def call(self, path: str, request: Message) -> Message:
        return await self.methods[path].handler(request, Context())

    async def lock(self, lease: int = 0, name: bytes = b"x") -> Message:
        return await self.call("/v3lockpb.Lock/Lock", LockRequest(name=name, lease=lease))

    async def campaign(self, lease: int, value: bytes) -> LeaderKey:
        request = CampaignRequest(name=b"x", lease=lease, value=value)
        return (await self.call("/v3electionpb.Election/Campaign", request)).leader

    async def enqueue(self, call: Coroutine) -> asyncio.Task:
        """Start a Lock or Campaign call, and wait until it has proposed the put of its key.

        If there is a quorum, also wait until the call has made the read that follows the put.
        """
        proposed = len(self.proposed)
        with patch.object(self.store, "encoded_range_in_steps", wraps=self.store.encoded_range_in_steps) as read:
            task = asyncio.create_task(call)
            await until(lambda: read.called if self.quorum.is_set() else len(self.proposed) > proposed)
        return task

    async def election(self, method: str, request: Message) -> Message:
        return await self.call(f"/v3electionpb.Election/{method}", request)

    def observe(self) -> AsyncIterator[LeaderResponse]:
        return self.methods["/v3electionpb.Election/Observe"].stream_handler(
            stream_of(LeaderRequest(name=b"x")), Context()
        )

    @property
    def queue(self) -> list[bytes]:
        return [kv.key for kv in self.store.range(get(b"x/", b"x0")).kvs]


async def test_lock_is_fifo_with_increasing_fencing_tokens():
    node = Node()
    first = await node.lock(0xA)
    second, third = await node.enqueue(node.lock(0xB)), await node.enqueue(node.lock(0xC))
    assert node.queue == [b"x/a", b"x/b", b"x/c"]

    unlock = await node.call("/v3lockpb.Lock/Unlock", UnlockRequest(key=first.key))
    middle = await second
    assert not third.done()
    node.apply(Entry(lease_revoke=revoke(0xB)))
    last = await third

    assert (first.key, middle.key, last.key) == (b"x/a", b"x/b", b"x/c")
    assert first.header.revision < unlock.header.revision <= middle.header.revision < last.header.revision
    assert first.header.cluster_id == CLUSTER_ID


async def test_new_call_asks_for_a_read_index_only_after_waiting():
    node = Node()
    await node.lock(0xA)
    waiter = await node.enqueue(node.lock(0xB))
    assert node.read_index_requests == 0

    node.apply(Entry(delete_range=delete(b"x/a")))
    await waiter
    assert node.read_index_requests == 1


async def test_locks_with_different_names_are_independent():
    node = Node()
    for name in (b"x", b"x/", b"xx", b""):
        await node.lock(0xA, name)


async def test_cancelled_call_keeps_key_of_its_retry():
    node = Node()
    await node.lock(0xA)
    original = await node.enqueue(node.lock(0xB))
    retry = await node.enqueue(node.lock(0xB))
    original.cancel()
    await asyncio.gather(original, return_exceptions=True)
    assert node.queue == [b"x/a", b"x/b"]
    node.apply(Entry(delete_range=delete(b"x/a")))
    assert (await retry).key == b"x/b"


@pytest.mark.parametrize("repeats", [1, 3])
@pytest.mark.parametrize("kind", ["lock", "campaign"])
async def test_failed_repeat_does_not_release_the_lock(monkeypatch, kind, repeats):
    node = Node()
    await node.lock(0xA)
    waiter = await node.enqueue(node.lock(0xB))

    async def overloaded(*_arguments):
        raise TooManyRequests

    monkeypatch.setattr(concurrency.WaitQueues, "_find_predecessor", overloaded)
    calls = [node.lock(0xA) if kind == "lock" else node.campaign(0xA, b"value") for _ in range(repeats)]
    assert {type(error) for error in await asyncio.gather(*calls, return_exceptions=True)} == {TooManyRequests}
    assert node.queue == [b"x/a", b"x/b"]
    waiter.cancel()


async def test_cancelled_retry_leaves_queue():
    node = Node()
    await node.lock(0xA)
    node.apply(Entry(put=put(b"x/b", lease=0xB)))  # the original call, through a node that has failed since
    (await node.enqueue(node.lock(0xB))).cancel()
    await until(lambda: node.queue == [b"x/a"])


async def test_cancelled_waiter_leaves_queue():
    node = Node()
    await node.lock(0xA)
    second, third = await node.enqueue(node.lock(0xB)), await node.enqueue(node.lock(0xC))
    second.cancel()
    await until(lambda: node.queue == [b"x/a", b"x/c"])
    assert not third.done()
    node.apply(Entry(delete_range=delete(b"x/a")))
    assert (await third).key == b"x/c"


async def test_waiter_fails_when_its_lease_ends():
    node = Node()
    await node.lock(0xA)
    waiter = await node.enqueue(node.lock(0xB))
    node.apply(Entry(lease_revoke=revoke(0xB)))
    with pytest.raises(concurrency.KeyDeleted, match="x/b") as caught:
        await waiter
    assert caught.value.code is Code.FAILED_PRECONDITION


async def test_lock_with_unknown_lease_is_rejected():
    error = await api_error(Node().lock(0xD))
    assert error == (Code.NOT_FOUND, "etcdserver: requested lease not found")


async def test_implicit_lease_is_renewed_while_waiting(monkeypatch):
    """The server grants an implicit lease to a Lock call that names none."""
    monkeypatch.setattr(concurrency, "_LEASE_RENEWAL_INTERVAL_S", 0.001)
    node = Node()
    await node.lock(0xA)
    waiter = await node.enqueue(node.lock())
    implicit = next(lease for lease in node.store.leases.all() if lease.id not in (0xA, 0xB, 0xC))
    assert implicit.ttl_s == 60
    await until(lambda: node.renewed_lease_ids[-3:] == [implicit.id] * 3)
    node.apply(Entry(delete_range=delete(b"x/a")))
    assert (await waiter).key == b"x/%x" % implicit.id

    abandoned = await node.enqueue(node.lock())
    assert len(node.store.leases.all()) == 5  # the three initial leases and two implicit ones
    abandoned.cancel()
    await until(lambda: len(node.store.leases.all()) == 4)


async def test_calls_wait_for_the_cleanups_of_their_caller_but_not_for_its_other_waiters(monkeypatch):
    monkeypatch.setattr(concurrency, "CLEANUP_BYTES_MAX", 1)
    node, may_delete, dequeue = Node(), asyncio.Event(), concurrency.WaitQueues._dequeue

    async def dequeue_later(*arguments) -> None:
        await may_delete.wait()
        await dequeue(*arguments)

    monkeypatch.setattr(concurrency.WaitQueues, "_dequeue", dequeue_later)
    await node.lock(0xA)
    waiters = [await node.enqueue(node.lock(lease)) for lease in (0xB, 0xC)]
    waiters[0].cancel()
    await asyncio.sleep(0.5)
    again = asyncio.ensure_future(node.lock(0xA))
    await asyncio.sleep(1)
    assert not again.done()
    may_delete.set()
    assert (await again).key == b"x/a"
    waiters[1].cancel()


async def test_campaign_proclaim_and_resign():
    node = Node()
    leader = await node.campaign(0xA, b"one")
    assert leader == LeaderKey(name=b"x", key=b"x/a", rev=2, lease=0xA)
    successor = await node.enqueue(node.campaign(0xB, b"two"))
    assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"one"

    await node.election("Proclaim", ProclaimRequest(leader=leader, value=b"one and a half"))
    assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"one and a half"
    assert not successor.done()

    await node.election("Resign", ResignRequest(leader=leader))
    assert (await successor).key == b"x/b"
    error = await api_error(node.election("Proclaim", ProclaimRequest(leader=leader, value=b"still here")))
    assert error == (Code.FAILED_PRECONDITION, "election: not leader")
    await node.election("Resign", ResignRequest(leader=leader))
    assert (await node.election("Leader", LeaderRequest(name=b"x"))).kv.value == b"two"


async def test_election_without_candidates_has_no_leader():
    error = await api_error(Node().election("Leader", LeaderRequest(name=b"x")))
    assert error == (Code.NOT_FOUND, "election: no leader")


@pytest.mark.parametrize(("method", "request_class"), [("Proclaim", ProclaimRequest), ("Resign", ResignRequest)])
async def test_leader_key_is_required(method, request_class):
    error = await api_error(Node().election(method, request_class()))
    assert error == (Code.INVALID_ARGUMENT, '"leader" field must be provided')


async def test_observe_reports_only_leader_values():
    """Candidate x/b is deleted together with the first leader, so its early values are never reported."""
    node = Node()
    await node.campaign(0xA, b"one")
    stream = node.observe()
    assert (await anext(stream)).kv.value == b"one"

    node.apply_all([Entry(put=put(b"x/b", b"two", lease=0xB)), Entry(put=put(b"x/c", b"three", lease=0xC))])
    node.apply(Entry(put=put(b"x/a", b"one again", lease=0xA)))
    node.apply(Entry(put=put(b"x/b", b"two, waiting", lease=0xB)))
    node.apply(Entry(delete_range=delete(b"x/a", b"x/c")))
    node.apply(Entry(delete_range=delete(b"x/c")))
    node.apply(Entry(put=put(b"x/b", b"back", lease=0xB)))

    responses = [await anext(stream) for _ in range(3)]
    assert [response.kv.value for response in responses] == [b"one again", b"three", b"back"]
    assert [response.header.revision for response in responses] == [5, 7, 9]


class NodeWithIrrevocableWrites(Node):
    """Applies a proposed write even if its caller is cancelled, as a real cluster does."""

    async def write_all(self, entries):
        return await asyncio.shield(super().write_all(entries))


@pytest.mark.parametrize("attempts", [1, 3])
@pytest.mark.parametrize("kind", ["lock", "campaign", "deadline"])
async def test_call_abandoned_while_enqueuing_leaves_no_key(kind, attempts):
    node = NodeWithIrrevocableWrites()
    node.lose_quorum()
    for _ in range(attempts):
        if kind == "deadline":
            call = node.methods["/v3lockpb.Lock/Lock"].handler(
                LockRequest(name=b"x", lease=0xA), Context(timeout_s=0.001)
            )
        else:
            call = await node.enqueue(node.lock(0xA) if kind == "lock" else node.campaign(0xA, b"value"))
            call.cancel()
        await asyncio.gather(call, return_exceptions=True)
    node.regain_quorum()

    await until(lambda: len(asyncio.all_tasks()) == 1)  # the background cleanup has finished
    assert node.store.revision > attempts  # the abandoned puts were applied
    assert node.queue == []


@pytest.mark.parametrize("ahead", [[], [b"x/0"]], ids=["holding", "waiting"])
async def test_late_put_of_an_abandoned_call_keeps_the_key_of_its_retry(ahead):
    node = NodeWithIrrevocableWrites()
    for key in ahead:
        node.apply(Entry(put=put(key)))
    node.lose_quorum()
    (await node.enqueue(node.lock(0xA))).cancel()
    node.apply(Entry(put=put(b"x/a", lease=0xA)))  # the retry, through another node
    node.regain_quorum()

    await until(lambda: len(asyncio.all_tasks()) == 1)
    assert node.queue == [*ahead, b"x/a"]
