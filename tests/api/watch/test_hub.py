"""What watches see of a node's state, without a clock or a wire."""

import pytest
from kvproto.etcd.rpc_pb2 import Event, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse

from tests.api.watch.hubs import HubHarness, format_event
from tests.state.helpers import delete, put, txn

NOPUT, NODELETE = WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE


def header(revision: int) -> ResponseHeader:
    return ResponseHeader(cluster_id=0xC1, member_id=1, raft_term=7, revision=revision)


def test_a_watch_is_created_and_gets_what_happens_to_its_key():
    world = HubHarness()
    world.write_and_settle(put(b"a", b"0"))
    client = world.client()

    client.watch(b"a")
    world.settle()
    world.write_and_settle(put(b"b", b"not this"), put(b"a", b"1"), delete(b"a"))

    assert client.take() == [
        WatchResponse(header=header(2), created=True),
        WatchResponse(
            header=header(4),
            events=[Event(kv=KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=4, version=2))],
        ),
        WatchResponse(header=header(5), events=[Event(type=Event.DELETE, kv=KeyValue(key=b"a", mod_revision=5))]),
    ]


@pytest.mark.parametrize(
    ("key", "range_end", "options", "seen"),
    [
        (b"b", b"", {}, ["3 b=2", "5 b=4", "6 -b"]),
        (b"a", b"c", {}, ["2 a=1", "3 b=2", "5 b=4", "6 -a", "6 -b"]),
        (b"b", b"\0", {}, ["3 b=2", "4 c=3", "5 b=4", "6 -b", "6 -c"]),
        (b"", b"\0", {}, ["2 a=1", "3 b=2", "4 c=3", "5 b=4", "6 -a", "6 -b", "6 -c"]),
        (b"\0", b"\0", {"filters": [NOPUT]}, ["6 -a", "6 -b", "6 -c"]),
        (b"b", b"d", {"filters": [NODELETE]}, ["3 b=2", "4 c=3", "5 b=4"]),
        (b"b", b"d", {"filters": [NODELETE, NOPUT]}, []),
        (b"b", b"", {"prev_kv": True}, ["3 b=2", "5 b=4 (2)", "6 -b (4)"]),
        (b"", b"", {}, []),
    ],
)
@pytest.mark.parametrize("start", ["before", "after"])
def test_what_a_watch_selects(start, key, range_end, options, seen):
    """The same from history as while it happens."""
    world = HubHarness()
    client = world.client()
    if start == "before":
        client.watch(key, range_end, **options)
    world.write_and_settle(put(b"a", b"1"), put(b"b", b"2"), put(b"c", b"3"), put(b"b", b"4"), delete(b"\0", b"\0"))
    if start == "after":
        client.watch(key, range_end, start_revision=1, **options)
        world.settle()

    assert client.events() == seen


def test_each_watch_of_a_stream_gets_its_own():
    world = HubHarness()
    client = world.client()
    client.watch(b"a", watch_id=1)
    for key in (b"a", b"b", b"b"):
        client.watch(key)
    world.settle()
    assert [(r.watch_id, r.created, r.canceled) for r in client.take()] == [(i, True, False) for i in (1, 0, 2, 3)]

    world.write_and_settle(put(b"a"))
    assert [r.watch_id for r in client.take()] == [1, 0]
    client.stream.cancel(2)
    client.stream.cancel(4711)
    world.write_and_settle(put(b"b"))

    assert [(r.watch_id, r.canceled) for r in client.take()] == [(2, True), (3, False)]


def test_a_canceled_watch_gets_nothing_more_and_its_id_may_be_used_again():
    world = HubHarness()
    client = world.client()
    client.watch(b"a", watch_id=5)
    world.settle()
    world.write(put(b"a", b"1"))
    client.stream.cancel(5)
    client.watch(b"b", watch_id=5)
    world.write_and_settle(put(b"a", b"2"), put(b"b", b"3"))

    created, canceled, again, event = client.take()

    assert (created.created, canceled.canceled, again.created) == (True, True, True)
    assert list(map(format_event, event.events)) == ["4 b=3"]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        ({"key": b"b", "range_end": b"a"}, "mvcc: watcher range is empty"),
        ({"key": b"b", "range_end": b"b"}, "mvcc: watcher range is empty"),
        ({"key": b"b", "watch_id": 3}, "mvcc: duplicate watch ID provided on the WatchStream"),
        ({"key": b"b", "start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
    ],
)
def test_a_watch_that_cannot_be_is_created_and_canceled_at_once(request_, reason):
    """With the id -1, so that no other watch of the client takes it for its own; those go on."""
    world = HubHarness()
    client = world.client()
    client.watch(b"a", watch_id=3)
    world.settle()
    client.take()

    client.watch(**request_)
    world.write_and_settle(put(b"a", b"1"), put(b"b", b"2"))

    refused, event = client.take()
    assert refused == WatchResponse(header=header(1), watch_id=-1, created=True, canceled=True, cancel_reason=reason)
    assert (event.watch_id, format_event(event.events[0])) == (3, "2 a=1")


def test_all_events_of_a_revision_come_in_one_response():
    world = HubHarness()
    client = world.client()
    client.watch(b"", b"\0")
    client.watch(b"", b"\0", start_revision=1)
    world.settle()
    client.take()

    world.write_and_settle(txn(success=[put(b"a"), put(b"b"), put(b"c")]), delete(b"\0", b"\0"))

    assert [(r.watch_id, [e.kv.mod_revision for e in r.events]) for r in client.take()] == [
        (0, [2, 2, 2]),
        (1, [2, 2, 2]),
        (0, [3, 3, 3]),
        (1, [3, 3, 3]),
    ]


def test_the_events_of_a_turn_share_a_response():
    world = HubHarness()
    client = world.client()
    client.watch(b"a")
    world.settle()
    client.take()

    world.write(put(b"a", b"1"), put(b"b"), put(b"a", b"2"), put(b"c"))
    world.settle()

    (response,) = client.take()
    assert (list(map(format_event, response.events)), response.header.revision) == (["2 a=1", "4 a=2"], 5)


def test_events_before_the_watch_are_not_its_own_even_if_the_hub_has_yet_to_look_at_them():
    world = HubHarness()
    first = world.client()
    first.watch(b"a")
    world.settle()
    world.write(put(b"a", b"before"))
    client = world.client()

    client.watch(b"a")
    world.write_and_settle(put(b"a", b"after"))

    created, event = client.take()
    assert (created.header.revision, list(map(format_event, event.events))) == (2, ["3 a=after"])
    assert first.events() == ["2 a=before", "3 a=after"]


def test_a_watch_from_a_future_revision_sees_nothing_older():
    """Nor is it told of progress before that: its client would resume from there and get what it never wanted."""
    world = HubHarness()
    client = world.client()
    client.watch(b"a", start_revision=4, progress_notify=True)
    world.settle()
    client.take()

    world.write_and_settle(put(b"a", b"2"))
    world.hub.notify_progress()
    client.stream.request_progress()
    world.settle()
    assert client.take() == []

    world.write_and_settle(put(b"b", b"3"))
    assert client.take() == [WatchResponse(header=header(3), watch_id=-1)]
    world.write_and_settle(put(b"a", b"4"))
    assert client.events() == ["4 a=4"]
