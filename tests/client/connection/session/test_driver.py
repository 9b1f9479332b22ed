"""`Client` and `AsyncClient` against fake servers that reorder responses, fail, lose sessions and change leaders.

The clients send calls in batches on one stream. They identify each write by (session id, sequence number), so that
servers can recognize a retry. A request for session 0 asks for a new session. A server's *window*
(`requests_max`) limits how many requests a client may have outstanding. In each batch, `acknowledged_below` is the
lowest sequence number whose response the client may still need.
"""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from kvclient import (
    AsyncClient,
    Client,
    ClientClosed,
    Compare,
    DeadlineExceeded,
    Get,
    InvalidArgument,
    KvError,
    Put,
    Unavailable,
    UnknownOutcome,
)
from kvclient.errors import Code, NoLeader, RetrySessionExpired
from kvclient.types import PutResult
from kvproto.session_pb2 import Error, ServerBatch

from tests.client.connection.session.driver import add_put_results
from tests.client.connection.session.stream_servers import (
    AbortStream,
    FakeStore,
    answer_batch,
    ignore_batch,
    stream_server,
)
from tests.client.servers import api_server, expect_error_at_deadline, unused_endpoint
from tests.waiting import WAIT_S, block_until, start_task, until

# A client leaves a server that stays silent for the *stall timeout*, a fraction of the client's timeout. This fixture
# raises the upper limit on the stall timeout, so that a slow test machine causes no failovers.
pytestmark = pytest.mark.usefixtures("no_stall_failover")


def reject_all(code: int, text: str):
    """Return a handler that rejects every request without applying it."""
    error = Error(code=code, message=text)
    return lambda _server, batch: ServerBatch(
        writes=[{"sequence": entry.sequence, "error": error} for entry in batch.entries],
        reads=[{"read_id": read.read_id, "error": error} for read in batch.reads],
    )


def apply_then_abort(server, batch):
    server.store.execute(batch)
    return AbortStream()


def abort_without_applying(server, batch):
    return AbortStream()


def test_all_key_value_calls_use_the_stream(connect):
    with stream_server() as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        assert client.put("a", "1") == PutResult(revision=2)
        assert client.get("a").value == b"1"
        assert client.get("b") is None
        assert client.compare_and_swap("a", "1", "2") is True
        assert client.compare_and_swap("a", "1", "3") is False
        assert client.txn().when(Compare.value("a") == "2").then(Put("b", "1")).commit().succeeded
        assert client.txn().then(Get("a")).commit().succeeded
        assert [kv.key for kv in client.get("", prefix=True)] == [b"a", b"b"]
        assert client.range("a", "b", revision=3, limit=5, descending=True).count == 1
        assert client.delete("a").deleted == 1
        assert (server.requested_sessions, server.open_streams) == ([0], 1)
        assert server.write_ids == [(1, sequence) for sequence in range(1, 6)]


def test_calls_in_one_loop_iteration_share_a_batch(loop):
    async def scenario(server) -> None:
        async with AsyncClient(server.endpoint) as client:
            await client.put("first", "")
            results = await asyncio.gather(*(client.put(f"{number:03}", "") for number in range(100)))
            assert sorted(result.revision for result in results) == list(range(3, 103))
            gets = await asyncio.gather(*(client.get(f"{number:03}") for number in range(100)))
            assert [item.key for item in gets] == [b"%03d" % number for number in range(100)]

    with stream_server() as server:
        loop.run(scenario(server))
        assert [len(batch.entries) + len(batch.reads) for batch in server.batches] == [1, 100, 100]


def test_threads_share_batches_and_get_their_own_results():
    with stream_server() as server, Client(server.endpoint, timeout=WAIT_S) as client:
        barrier = threading.Barrier(32)

        def work(thread: int) -> None:
            barrier.wait(WAIT_S)
            for number in range(20):
                client.put(f"{thread}/{number}", str(number))
                assert client.get(f"{thread}/{number}").value == b"%d" % number

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(work, range(32)))
        assert server.store.applied_writes == 640
        assert len(server.batches) < 1280, "some calls must share a batch"
        assert len(server.requested_sessions) == 1


@pytest.mark.parametrize("fault", [apply_then_abort, abort_without_applying])
def test_write_is_applied_once_after_stream_loss(connect, fault):
    store = FakeStore()
    with stream_server(store, first_batch_handlers=[fault]) as first, stream_server(store) as second:
        client = connect([first.endpoint, second.endpoint], timeout=WAIT_S)
        assert client.put("a", "1") == PutResult(revision=2)
        assert client.get("a").value == b"1"
        assert (store.applied_writes, first.requested_sessions, second.requested_sessions) == (1, [0], [1])
        assert first.write_ids == second.write_ids == [(1, 1)]


def test_repeated_stream_loss_under_load(loop):
    store = FakeStore()

    def flaky(server, batch):
        faults = (answer_batch, apply_then_abort, answer_batch, abort_without_applying, answer_batch)
        return faults[len(server.batches) % 5](server, batch)

    async def scenario(*servers) -> None:
        async with AsyncClient([server.endpoint for server in servers], timeout=WAIT_S) as client:

            async def work(worker: int) -> None:
                for number in range(20):
                    await client.put(f"{worker}/{number}", "")

            await asyncio.gather(*map(work, range(20)))

    with stream_server(store, on_batch=flaky) as first, stream_server(store, on_batch=flaky) as other:
        loop.run(scenario(first, other))
        assert (store.applied_writes, len(store.values)) == (400, 400)
        assert len(first.write_ids) + len(other.write_ids) > 400, "some writes must have been retried"
        assert len(first.requested_sessions) + len(other.requested_sessions) > 2


def test_session_resumes_after_idle_server_stops(connect):
    store = FakeStore()
    with stream_server(store) as second:
        with stream_server(store) as first:
            client = connect([first.endpoint, second.endpoint], timeout=WAIT_S)
            client.put("a", "1")
        client.put("a", "2")
        assert (store.applied_writes, second.requested_sessions, second.write_ids) == (2, [1], [(1, 2)])


def test_rejection_raises_its_error(connect):
    with stream_server(
        first_batch_handlers=[reject_all(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")]
    ) as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        with pytest.raises(InvalidArgument) as error:
            client.put("", "1")
        assert (error.value.message, error.value.endpoint) == ("etcdserver: key is not provided", server.endpoint)
        assert server.store.applied_writes == 0


@pytest.mark.slow
def test_retries_until_there_is_a_leader(connect):
    no_leader = reject_all(Code.UNAVAILABLE, "etcdserver: no leader")
    with stream_server(first_batch_handlers=[no_leader, no_leader, no_leader]) as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        assert server.write_ids == [(1, 1)] * 4
    with stream_server(on_batch=no_leader) as server:
        client = connect(server.endpoint)
        expect_error_at_deadline(lambda timeout_s: client.put("a", "1", timeout=timeout_s), NoLeader)
        expect_error_at_deadline(lambda timeout_s: client.get("a", timeout=timeout_s), NoLeader)


@pytest.mark.slow
def test_fails_over_after_persistent_rejections(connect):
    store, no_leader = FakeStore(), reject_all(Code.UNAVAILABLE, "etcdserver: no leader")
    with stream_server(store, on_batch=no_leader) as partitioned, stream_server(store) as good:
        client = connect([partitioned.endpoint, good.endpoint], timeout=WAIT_S)
        client.put("a", "1")
        assert (good.write_ids, store.applied_writes) == ([(1, 1)], 1)


@pytest.mark.long
def test_fails_over_when_opening_a_session_fails(connect):
    store = FakeStore()
    for first in (
        AbortStream(text="etcdserver: no leader"),
        AbortStream(grpc.StatusCode.INTERNAL, "internal error"),
        None,  # the server never answers the request to open a session
    ):
        with stream_server(store, open_session_reply=first) as bad, stream_server(store) as good:
            client = connect([bad.endpoint, good.endpoint], timeout=24)  # makes the stall timeout 8 s
            client.put("a", "1")
            assert (len(bad.requested_sessions), bad.write_ids) == (1, [])


@pytest.mark.slow
def test_unavailable_when_no_session_opens(connect):
    with stream_server(open_session_reply=AbortStream(text="etcdserver: no leader")) as server:
        client = connect(server.endpoint)
        expect_error_at_deadline(lambda timeout_s: client.put("a", "1", timeout=timeout_s), NoLeader)
    with unused_endpoint() as unreachable:
        for operation in (
            lambda timeout_s: connect(unreachable, timeout=timeout_s).put("a", "1"),
            lambda timeout_s: connect(unreachable, timeout=timeout_s).get("a"),
        ):
            expect_error_at_deadline(operation, Unavailable, "Connection refused")


def test_expired_session_is_replaced(connect):
    with stream_server() as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        server.store.sessions.clear()
        client.put("a", "2")
        assert server.store.values == {b"a": b"2"}
        assert (server.requested_sessions, server.write_ids) == ([0, 0], [(1, 1), (1, 2), (2, 1)])


def test_possibly_applied_write_fails_when_session_expires(connect):
    store = FakeStore()

    def apply_expire_and_abort(server, batch):
        store.execute(batch)
        store.sessions.clear()
        return AbortStream()

    with stream_server(store, first_batch_handlers=[apply_expire_and_abort]) as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        with pytest.raises(RetrySessionExpired):
            client.put("a", "1")
        client.put("a", "2")
        assert (store.applied_writes, server.requested_sessions) == (2, [0, 1, 0])


@pytest.mark.slow
def test_calls_fail_at_their_deadline(connect):
    with stream_server(on_batch=ignore_batch) as server:
        client = connect(server.endpoint)
        expect_error_at_deadline(lambda timeout_s: client.get("a", timeout=timeout_s), DeadlineExceeded)
        expect_error_at_deadline(lambda timeout_s: client.delete("a", timeout=timeout_s), UnknownOutcome)
        expect_error_at_deadline(lambda timeout_s: client.put("a", "1", timeout=timeout_s), UnknownOutcome)
        started_at = time.monotonic()
        with pytest.raises((DeadlineExceeded, Unavailable)):  # the latter if a stall kept it from being sent
            client.get("a", timeout=0.3)
        assert time.monotonic() - started_at >= 0.29


@pytest.mark.long
def test_fails_over_from_stalled_server(connect):
    store = FakeStore()
    with stream_server(store, on_batch=ignore_batch) as stalled, stream_server(store) as healthy:
        client = connect([stalled.endpoint, healthy.endpoint], timeout=24)  # makes the stall timeout 8 s
        assert client.put("a", "1") == PutResult(revision=2)
        assert client.get("a").value == b"1"
        assert (stalled.write_ids, healthy.write_ids) == ([(1, 1)], [(1, 1)])


def test_client_respects_server_window(loop):

    async def scenario(server) -> None:
        async with AsyncClient(server.endpoint, timeout=WAIT_S) as client:
            await asyncio.gather(*(client.put(f"{number}", "") for number in range(100)))

    with stream_server(requests_max=8) as server:
        loop.run(scenario(server))
        assert max(len(batch.entries) for batch in server.batches) == 8
        for batch in server.batches:
            assert batch.entries[-1].sequence < batch.acknowledged_below + 8
        assert server.store.applied_writes == 100


def test_cancellation_does_not_affect_other_calls(loop):

    async def scenario(server) -> None:
        async with AsyncClient(server.endpoint, timeout=WAIT_S) as client:
            sent = asyncio.create_task(client.put("sent", ""))
            await until(lambda: server.batches)
            queued_call = await start_task(client.put("waits", ""))
            other = await start_task(client.put("other", ""))
            sent.cancel()
            queued_call.cancel()
            # Make the server answer the first put after all, which frees the window.
            server.unsolicited_batches.put_nowait(add_put_results(ServerBatch(), sequence=1, revision=2))
            await other
            with pytest.raises(asyncio.CancelledError):
                await sent
            with pytest.raises(asyncio.CancelledError):
                await queued_call
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await client.get("a")
            await client.put("last", "")

    with stream_server(first_batch_handlers=[ignore_batch], requests_max=1) as server:
        loop.run(scenario(server))
        assert sorted(server.store.values) == [b"last", b"other"]
        writes = [batch for batch in server.batches if batch.entries]
        assert [batch.acknowledged_below for batch in writes] == [1, 2, 3]


def test_close_fails_calls_in_other_threads():
    with stream_server(on_batch=ignore_batch) as server, ThreadPoolExecutor() as pool:
        client = Client(server.endpoint, timeout=WAIT_S * 10)
        get, put = pool.submit(client.get, "a"), pool.submit(client.put, "a", "1")
        block_until(lambda: sum(len(batch.reads) + len(batch.entries) for batch in server.batches) == 2)
        client.close()
        assert type(get.exception(WAIT_S)) is ClientClosed
        assert type(put.exception(WAIT_S)) is UnknownOutcome
        block_until(lambda: server.open_streams == 0)
        for operation in (lambda: client.get("a"), lambda: client.put("a", "1"), client.status):
            with pytest.raises(ClientClosed):
                operation()


def test_async_close_fails_pending_calls(loop):
    async def scenario(server) -> None:
        client = AsyncClient(server.endpoint, timeout=WAIT_S * 10)
        get, put = asyncio.create_task(client.get("a")), asyncio.create_task(client.put("a", "1"))
        await until(lambda: server.batches)
        queued_call = await start_task(client.get("b"))
        await client.close()
        outcomes = await asyncio.gather(get, put, queued_call, return_exceptions=True)
        assert [type(outcome) for outcome in outcomes] == [ClientClosed, UnknownOutcome, ClientClosed]
        with pytest.raises(ClientClosed):
            await client.put("a", "1")
        await client.close()

    with stream_server(on_batch=ignore_batch) as server:
        loop.run(scenario(server))
        block_until(lambda: server.open_streams == 0)


def test_no_unary_fallback_once_a_session_exists(connect):
    store = FakeStore()
    with (
        stream_server(store, first_batch_handlers=[apply_then_abort]) as first,
        api_server() as unary_only,
        stream_server(store) as last,
    ):
        client = connect([first.endpoint, unary_only.endpoint, last.endpoint], timeout=WAIT_S)
        client.put("a", "1")
        assert (store.applied_writes, unary_only.proposed_writes, last.requested_sessions) == (1, 0, [1])


def test_oversized_request_bypasses_the_stream(connect):
    """The unary RPC fails because this server implements only the session stream."""
    with stream_server() as server:
        client = connect(server.endpoint, timeout=WAIT_S)
        with pytest.raises(KvError):
            client.put("a", b"x" * 2_000_000)
        client.put("b", b"x" * 1_500_000)
        assert server.write_ids == [(1, 1)]


def leader_at(endpoint: str) -> ServerBatch:
    """Return the message with which a server tells the client where the leader is."""
    return ServerBatch(leader={"node_id": 2, "client_urls": [f"http://{endpoint}"]})


def leader_here() -> ServerBatch:
    return ServerBatch(leader={"node_id": 2, "is_this_node": True})


def test_client_switches_to_the_leader(connect):
    store, here = FakeStore(), leader_here()
    with (
        stream_server(store, open_session_reply=here) as leader,
        stream_server(store, open_session_reply=leader_at(leader.endpoint)) as follower,
    ):
        client = connect(follower.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        block_until(lambda: leader.open_streams == 1)
        block_until(lambda: follower.open_streams == 0)
        client.put("a", "2")
        assert leader.requested_sessions == [1], "the session is resumed"
        assert leader.write_ids[-1] == (1, 2)
        assert store.applied_writes == 2


def test_client_follows_leader_change(connect):
    store = FakeStore()
    with (
        stream_server(store, open_session_reply=leader_here()) as first,
        stream_server(store, open_session_reply=leader_here()) as other,
    ):
        client = connect(first.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        first.push(leader_at(other.endpoint))
        block_until(lambda: first.open_streams == 0)
        client.put("a", "2")
        assert (first.write_ids, other.write_ids) == ([(1, 1)], [(1, 2)])


def test_client_stays_when_leader_is_unreachable(connect):
    with unused_endpoint() as unreachable, stream_server(open_session_reply=leader_at(unreachable)) as follower:
        client = connect(follower.endpoint, timeout=WAIT_S)
        for _ in range(5):
            client.put("a", "1")
            follower.push(leader_at(unreachable))
        assert (follower.requested_sessions, follower.store.applied_writes) == ([0], 5)


def test_wrong_leader_hint_is_tried_once(connect):
    store = FakeStore()
    with stream_server(store) as other, stream_server(store, open_session_reply=leader_at(other.endpoint)) as follower:
        client = connect(follower.endpoint, timeout=WAIT_S)
        client.put("a", "1")
        block_until(lambda: bool(other.requested_sessions))
        block_until(lambda: other.open_streams == 0)
        for _ in range(3):
            client.put("a", "1")
            follower.push(leader_at(other.endpoint))
        assert (len(other.requested_sessions), other.write_ids, follower.open_streams) == (1, [], 1)
