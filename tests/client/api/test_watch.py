"""Watches against kvstore and etcd, and unit tests of the resume cursor and event buffer.

The `revision` of a watch or buffer is the one up to which all events have been consumed. A revision is *complete* once
all events up to it have been received from the server. A `WatchCursor` turns responses into events and tracks the
revision from which to resume. If the server ends the watch, the cursor raises an error or returns a `Failure`.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from kvclient import AsyncClient, ClientClosed, Compacted, Put, RequestRejected, ResourceExhausted
from kvclient._connection.retry import Failure
from kvclient.api.watch import EventBuffer, WatchCursor
from kvclient.errors import Code
from kvclient.model.keys import prefix_range, single_key
from kvclient.types import Event, KeyValue
from kvproto.etcd import rpc_pb2 as rpc

from tests.api.frontend.helpers import serve
from tests.client.servers import grpc_server
from tests.waiting import WAIT_S, block_until


def test_events_arrive_in_order_from_watch_start(client):
    client.put("config/a", "before")
    with client.watch("config/", prefix=True) as watch:
        assert watch.revision == 2
        client.put("config/a", "1")
        client.put("elsewhere", "not this")
        client.delete("config/a")
        assert [watch.next(timeout=20.0) for _ in range(2)] == [
            Event(
                b"config/a", 3, kv=KeyValue(b"config/a", b"1", create_revision=2, mod_revision=3, version=2, lease=0)
            ),
            Event(b"config/a", 5, kv=None),
        ]
        assert watch.revision == 5


def test_close_ends_iteration(client):
    watch = client.watch("a", start_revision=1)
    client.put("a", "1")
    client.put("a", "2")
    for event in watch:
        if event.value == b"2":
            watch.close()
    assert event.revision == 3
    assert watch.next() is None


def test_transaction_events_share_a_revision(client):
    with client.watch("", prefix=True, start_revision=2) as watch:
        client.txn().then(Put("a", "1"), Put("b", "2")).commit()
        assert (next(watch).key, watch.revision) == (b"a", 1)
        assert (next(watch).key, watch.revision) == (b"b", 2)


def test_prev_kv_and_filters(client):
    client.put("a", "1")
    client.put("a", "2")
    client.delete("a")

    def events(**options):
        with client.watch("a", start_revision=2, **options) as watch:
            last_revision = 3 if options.get("deletes") is False else 4
            history = []
            while not history or history[-1].revision < last_revision:
                history.append(next(watch))
            return [(event.value, event.prev_kv and event.prev_kv.value) for event in history]

    assert events() == [(b"1", None), (b"2", None), (None, None)]
    assert events(prev_kv=True) == [(b"1", None), (b"2", b"1"), (None, b"2")]
    assert events(puts=False) == [(None, None)]
    assert events(deletes=False) == [(b"1", None), (b"2", None)]


@pytest.mark.needs("etcd")
def test_progress_notifications_advance_the_revision(connect, real_etcd):
    """The etcd fixture sends progress notifications every 100 ms."""
    client = connect(real_etcd.endpoint(1))
    with client.watch("a") as watch:
        client.put("b", "1")
        last = client.put("b", "2")
        block_until(lambda: watch.next(timeout=0.1) is None and watch.revision == last.revision)


def test_next_returns_none_on_timeout(client):
    with client.watch("a") as watch:
        assert watch.next(timeout=0.01) is None
        client.put("a", "1")
        assert watch.next(timeout=20.0).value == b"1"


def test_close_wakes_a_blocked_reader(client):
    with ThreadPoolExecutor(1) as pool, client.watch("a") as watch:
        future = pool.submit(watch.next)
        client.put("b", "")
        watch.close()
        assert future.result(WAIT_S) is None


async def test_close_wakes_a_reader_whose_watch_is_still_starting():
    async with serve() as server, AsyncClient(server.endpoint) as client, asyncio.timeout(WAIT_S):
        watch = client.watch("a", start_revision=5)
        event, _ = await asyncio.gather(watch.next(), watch.close())
        assert (event, watch.revision) == (None, 4)
        error, _ = await asyncio.gather(
            client.watch("a", start_revision=5).next(), client.close(), return_exceptions=True
        )
        assert type(error) is ClientClosed


def test_closing_the_client_fails_its_watches(client):
    watch = client.watch("a")
    assert watch.next(timeout=0.1) is None
    client.close()
    with pytest.raises(ClientClosed):
        watch.next()


@pytest.mark.needs("etcd")
def test_watch_resumes_after_crash_without_gap_or_duplicate(connect, real_etcd):
    client, writer = connect(real_etcd.endpoint(1)), connect(real_etcd.endpoint(1), timeout=20.0)
    with client.watch("n/", prefix=True) as watch:
        for revision in (2, 4):
            writer.put("n/before", "")
            assert next(watch).revision == revision
            real_etcd.kill(1)
            real_etcd.restart(1)
            real_etcd.wait_serving()
            writer.put("n/after", "")
            assert next(watch).revision == revision + 1


def put(revision: int, key: bytes = b"k") -> rpc.Event:
    kv = rpc.KeyValue(key=key, value=b"v", create_revision=revision, mod_revision=revision, version=1)
    return rpc.Event(type=rpc.Event.PUT, kv=kv)


def response(revision: int, *events: rpc.Event, **fields) -> rpc.WatchResponse:
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision), events=events, **fields)


def test_lagging_server_delivers_no_write_that_preceded_the_watch(connect):
    """The cluster is at revision 5. The server is at 3, and catches up after it has created the watch."""
    latest = rpc.RangeResponse(header=rpc.ResponseHeader(revision=5)).SerializeToString()
    responses = [response(3, created=True), response(4, put(4)), response(6, put(5), put(6))]
    handlers = {
        "/etcdserverpb.KV/Range": grpc.unary_unary_rpc_method_handler(lambda *_: latest),
        "/etcdserverpb.Watch/Watch": grpc.stream_stream_rpc_method_handler(
            lambda *_: (each.SerializeToString() for each in responses)
        ),
    }
    with grpc_server(handlers.get) as port, connect(f"127.0.0.1:{port}").watch("k") as watch:
        assert watch.revision == 5
        assert next(watch).revision == 6


def cursor(start_revision: int = 0) -> WatchCursor:
    return WatchCursor(single_key("k"), start_revision=start_revision, prev_kv=False)


def create_request(watch: WatchCursor) -> rpc.WatchCreateRequest:
    return rpc.WatchRequest.FromString(watch.request()).create_request


# (test id, start revision, response, revisions delivered, next revision)
CURSOR_CASES = [
    ("created at the current revision", 0, response(7, created=True), [], 8),
    ("created at a past revision", 3, response(7, created=True), [], 3),
    ("created at a future revision", 9, response(7, created=True), [], 9),
    ("the last event counts, not the header's revision", 3, response(9, put(3), put(5)), [3, 5], 6),
    ("duplicates are dropped", 5, response(9, put(3), put(4), put(5)), [5], 6),
    ("only duplicates", 5, response(9, put(3), put(4)), [], 5),
    ("progress notification", 3, response(9), [], 10),
    ("progress notification from a lagging server", 20, response(9), [], 20),
]


@pytest.mark.parametrize(
    ("start", "message", "events", "next_revision"), [r[1:] for r in CURSOR_CASES], ids=[r[0] for r in CURSOR_CASES]
)
def test_cursor_advances_past_complete_revisions(start, message, events, next_revision):
    watch = cursor(start)
    assert [event.revision for event in watch.advance(message, endpoint="a:1")] == events
    assert watch.next_revision == next_revision
    assert create_request(watch).start_revision == next_revision


def test_cursor_create_request():
    prefix = WatchCursor(prefix_range("k"), start_revision=0, prev_kv=True, puts=False, deletes=False)
    assert create_request(prefix) == rpc.WatchCreateRequest(
        key=b"k", range_end=b"l", progress_notify=True, prev_kv=True, filters=["NOPUT", "NODELETE"]
    )
    assert create_request(cursor(4)) == rpc.WatchCreateRequest(key=b"k", start_revision=4, progress_notify=True)


def test_cursor_parses_put_and_delete_events():
    before = rpc.KeyValue(key=b"k", value=b"old", create_revision=2, mod_revision=2, version=1, lease=9)
    deleted = rpc.Event(type=rpc.Event.DELETE, kv=rpc.KeyValue(key=b"k", mod_revision=4), prev_kv=before)
    first, second = cursor(2).advance(response(4, put(3), deleted), endpoint="a:1")
    assert first == Event(
        b"k", 3, kv=KeyValue(b"k", b"v", create_revision=3, mod_revision=3, version=1, lease=0), prev_kv=None
    )
    assert second == Event(
        b"k", 4, kv=None, prev_kv=KeyValue(b"k", b"old", create_revision=2, mod_revision=2, version=1, lease=9)
    )
    assert (first.value, second.value) == (b"v", None)


def test_cursor_reports_compact_revision():
    with pytest.raises(Compacted, match="required revision has been compacted") as error:
        cursor(3).advance(response(9, canceled=True, compact_revision=7), endpoint="a:1")
    assert (error.value.compact_revision, error.value.endpoint) == (7, "a:1")
    assert "oldest available revision is 7" in str(error.value)


def test_initial_rejection_is_fatal_but_cancellation_is_retryable():
    rejection = response(9, created=True, canceled=True, cancel_reason="mvcc: watcher range is empty")
    with pytest.raises(RequestRejected, match="watcher range is empty"):
        cursor().advance(rejection, endpoint="a:1")
    cancellation = response(9, canceled=True, cancel_reason="too slow")
    assert cursor(3).advance(cancellation, endpoint="a:1") == Failure(Code.UNAVAILABLE, "too slow", "a:1")


def test_rejection_on_resume_is_retryable():
    watch = cursor()
    watch.advance(response(7, created=True), endpoint="a:1")
    full = response(9, created=True, canceled=True, cancel_reason="too many watches")
    assert watch.advance(full, endpoint="b:2") == Failure(Code.UNAVAILABLE, "too many watches", "b:2")
    assert watch.next_revision == 8


def test_buffer_advances_to_a_revision_once_all_its_events_are_taken():
    buffer = EventBuffer(revision=1)
    assert (buffer.take(), buffer.revision) == (None, 1)
    buffer.add([Event(b"a", 3, None), Event(b"b", 3, None), Event(b"c", 5, None)], complete_revision=5)
    positions = []
    while (event := buffer.take()) is not None:
        positions.append((event.key, buffer.revision))
    assert positions == [(b"a", 1), (b"b", 3), (b"c", 5)]


def test_buffer_applies_progress_after_earlier_events():
    buffer = EventBuffer(revision=1)
    buffer.add((), complete_revision=4)
    assert buffer.revision == 4
    buffer.add([Event(b"a", 5, None)], complete_revision=5)
    buffer.add((), complete_revision=9)
    assert buffer.revision == 4
    buffer.take()
    assert buffer.revision == 9


def test_cancellation_is_fatal_if_the_events_of_one_revision_are_too_large():
    cancellation = response(9, canceled=True, cancel_reason="revision 10", error_reason="TOO_EXPENSIVE")
    with pytest.raises(ResourceExhausted, match="revision 10"):
        cursor(3).advance(cancellation, endpoint="a:1")
