"""Where a watch stands after every kind of response, and where its caller does. No server."""

import pytest
from kvclient import Compacted, Event, KeyValue, RequestRejected
from kvclient._retry import Failure
from kvclient.errors import Code
from kvclient.keys import prefix_range, single_key
from kvclient.watch import EventBuffer, WatchCursor
from kvproto.etcd import rpc_pb2 as rpc


def put(revision: int, key: bytes = b"k") -> rpc.Event:
    kv = rpc.KeyValue(key=key, value=b"v", create_revision=revision, mod_revision=revision, version=1)
    return rpc.Event(type=rpc.Event.PUT, kv=kv)


def response(revision: int, *events: rpc.Event, **fields) -> rpc.WatchResponse:
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=revision), events=events, **fields)


def cursor(start_revision: int = 0) -> WatchCursor:
    return WatchCursor(single_key("k"), start_revision=start_revision, prev_kv=False)


def create_request(of: WatchCursor) -> rpc.WatchCreateRequest:
    return rpc.WatchRequest.FromString(of.request()).create_request


# What it stood at, what came, which events are new, and where it goes on from.
TABLE = [
    ("from now on: the server says what now is", 0, response(7, created=True), [], 8),
    ("from a revision: creating changes nothing", 3, response(7, created=True), [], 3),
    ("from the future: creating changes nothing", 9, response(7, created=True), [], 9),
    ("events: complete up to the last of them, not to the header", 3, response(9, put(3), put(5)), [3, 5], 6),
    ("what was there before is dropped", 5, response(9, put(3), put(4), put(5)), [5], 6),
    ("nothing but what was there before", 5, response(9, put(3), put(4)), [], 5),
    ("a bookmark: complete up to its header", 3, response(9), [], 10),
    ("a bookmark from a server that is behind", 20, response(9), [], 20),
]


@pytest.mark.parametrize(
    ("start", "came", "events", "next_revision"), [r[1:] for r in TABLE], ids=[r[0] for r in TABLE]
)
def test_a_response_moves_the_cursor_past_what_it_proves_complete(start, came, events, next_revision):
    watch = cursor(start)
    assert [event.revision for event in watch.advance(came, endpoint="a:1")] == events
    assert watch.next_revision == next_revision
    assert create_request(watch).start_revision == next_revision


def test_what_is_asked_for():
    prefix = WatchCursor(prefix_range("k"), start_revision=0, prev_kv=True, puts=False, deletes=False)
    assert create_request(prefix) == rpc.WatchCreateRequest(
        key=b"k", range_end=b"l", progress_notify=True, prev_kv=True, filters=["NOPUT", "NODELETE"]
    )
    assert create_request(cursor(4)) == rpc.WatchCreateRequest(key=b"k", start_revision=4, progress_notify=True)


def test_a_put_and_a_delete():
    before = rpc.KeyValue(key=b"k", value=b"old", create_revision=2, mod_revision=2, version=1, lease=9)
    deleted = rpc.Event(type=rpc.Event.DELETE, kv=rpc.KeyValue(key=b"k", mod_revision=4), prev_kv=before)
    first, second = cursor(2).advance(response(4, put(3), deleted), endpoint="a:1")
    assert first == Event(b"k", 3, kv=KeyValue(b"k", b"v", 3, 3, 1, lease=0), prev_kv=None)
    assert second == Event(b"k", 4, kv=None, prev_kv=KeyValue(b"k", b"old", 2, 2, 1, lease=9))
    assert (first.value, second.value) == (b"v", None)


def test_a_compacted_start_is_the_end_and_says_what_is_kept():
    with pytest.raises(Compacted, match="required revision has been compacted") as error:
        cursor(3).advance(response(9, canceled=True, compact_revision=7), endpoint="a:1")
    assert (error.value.compact_revision, error.value.endpoint) == (7, "a:1")
    assert "kept are those from 7 on" in str(error.value)


def test_a_watch_that_cannot_be_is_refused_and_one_that_a_server_gives_up_goes_on():
    refused = response(9, created=True, canceled=True, cancel_reason="mvcc: watcher range is empty")
    with pytest.raises(RequestRejected, match="watcher range is empty"):
        cursor().advance(refused, endpoint="a:1")
    given_up = response(9, canceled=True, cancel_reason="too slow")
    assert cursor(3).advance(given_up, endpoint="a:1") == Failure(Code.UNAVAILABLE, "too slow", "a:1")


def test_a_server_that_refuses_to_go_on_with_a_watch_is_the_wrong_one():
    """It may be full, for instance of those that came from the same dead server."""
    watch = cursor()
    watch.advance(response(7, created=True), endpoint="a:1")
    full = response(9, created=True, canceled=True, cancel_reason="too many watches")
    assert watch.advance(full, endpoint="b:2") == Failure(Code.UNAVAILABLE, "too many watches", "b:2")
    assert watch.next_revision == 8


def test_a_revision_counts_as_handed_out_with_its_last_event():
    """So whoever keeps ``revision`` neither misses half a transaction nor sees it twice."""
    reader = EventBuffer(1)
    assert (reader.take(), reader.revision) == (None, 1)
    reader.add([Event(b"a", 3, None), Event(b"b", 3, None), Event(b"c", 5, None)], complete_revision=5)
    seen = []
    while (event := reader.take()) is not None:
        seen.append((event.key, reader.revision))
    assert seen == [(b"a", 1), (b"b", 3), (b"c", 5)]


def test_a_bookmark_counts_once_everything_before_it_was_handed_out():
    reader = EventBuffer(1)
    reader.add((), complete_revision=4)
    assert reader.revision == 4
    reader.add([Event(b"a", 5, None)], complete_revision=5)
    reader.add((), complete_revision=9)
    assert reader.revision == 4
    reader.take()
    assert reader.revision == 9
