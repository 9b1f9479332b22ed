"""Bookmarks: a client that resumes after the revision of any response misses nothing and sees nothing twice."""

from kvproto.etcd.rpc_pb2 import WatchResponse

from tests.api.watch.hubs import HubHarness, format_event
from tests.api.watch.test_hub import header
from tests.state.helpers import put


def test_a_quiet_watch_is_told_how_far_it_is_if_it_asked_for_it():
    world = HubHarness()
    client = world.client()
    client.watch(b"a", progress_notify=True)
    client.watch(b"a")
    world.write_and_settle(put(b"b"), put(b"c"))
    client.take()

    world.hub.notify_progress()
    world.settle()

    assert client.take() == [WatchResponse(header=header(3))]


def test_events_stand_for_progress():
    world = HubHarness()
    client = world.client()
    client.watch(b"a", progress_notify=True)
    world.write_and_settle(put(b"a"))
    client.take()

    world.hub.notify_progress()
    world.settle()
    assert client.take() == []

    world.hub.notify_progress()
    world.settle()
    assert client.take() == [WatchResponse(header=header(2))]


def test_progress_on_request_speaks_for_all_watches():
    world = HubHarness()
    client = world.client()
    client.watch(b"a")
    client.watch(b"b")
    world.write_and_settle(put(b"c"))
    client.take()

    client.stream.request_progress()
    world.settle()

    assert client.take() == [WatchResponse(header=header(2), watch_id=-1)]


def test_progress_never_runs_ahead_of_a_watch_that_is_behind():
    """It waits until every event before it is on its way, and then comes by itself."""
    world = HubHarness()
    world.write_and_settle(*(put(b"a", b"%d" % i * 30_000) for i in range(10)))
    client = world.client()
    client.is_reading = False
    client.watch(b"a", start_revision=1)
    client.watch(b"b")
    client.stream.request_progress()
    world.settle()
    world.write(put(b"a", b"last"))

    client.resume()
    world.settle()

    *events, progress = client.take()[2:]
    assert [e.kv.mod_revision for r in events for e in r.events] == list(range(2, 13))
    assert progress == WatchResponse(header=header(12), watch_id=-1)


def test_a_stream_without_watches_is_told_at_once():
    world = HubHarness()
    client = world.client()
    world.write_and_settle(put(b"a"))

    client.stream.request_progress()
    world.settle()

    assert client.take() == [WatchResponse(header=header(2), watch_id=-1)]


def test_the_revision_of_a_page_is_where_it_ends():
    """Not the state's own, which is ahead of a watch that catches up."""
    world = HubHarness()
    world.write_and_settle(*(put(b"a", b"%d" % i * 40_000) for i in range(6)))
    client = world.client()
    client.watch(b"a", start_revision=2)
    world.settle()

    _created, *pages = client.take()

    assert len(pages) > 1
    for page in pages:
        assert page.header.revision == page.events[-1].kv.mod_revision, format_event(page.events[-1])
