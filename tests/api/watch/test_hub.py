"""Event selection, watch lifecycle, progress notifications and compaction.

The watch hub queues applied changes in an *inbox*, matches them to watches, and caches the recent events in *feeds*.
The event "5 b=4 (2)" is a put of b=4 at revision 5 with the previous value 2, and "6 -b" is a deletion. As in etcd,
watch id -1 addresses the whole stream.

`harness.write` applies all its commands in one slot and does not run the hub. `harness.write_and_deliver` applies each
command in its own slot and runs the hub after each.
"""

from unittest.mock import Mock

import pytest
from kvproto.etcd.rpc_pb2 import Event, KeyValue, WatchCreateRequest, WatchResponse

from kvstore.api.watch import feeds
from kvstore.api.watch.events import encode_event
from kvstore.api.watch.history import History
from tests.api.fake_replica import header
from tests.api.watch.harness import HubHarness, format_event
from tests.state.helpers import collect_garbage, compact, delete, put, txn

NOPUT, NODELETE = WatchCreateRequest.NOPUT, WatchCreateRequest.NODELETE


@pytest.fixture
def harness() -> HubHarness:
    return HubHarness()


@pytest.fixture
def client(harness):
    return harness.client()


def test_watch_receives_puts_and_deletes(harness):
    harness.write_and_deliver(put(b"a", b"0"))
    client = harness.client()

    client.watch(b"a")
    harness.run_until_idle()
    harness.write_and_deliver(put(b"b", b"not this"), put(b"a", b"1"), delete(b"a"))

    assert client.take_responses() == [
        WatchResponse(header=header(revision=2), created=True),
        WatchResponse(
            header=header(revision=4),
            events=[Event(kv=KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=4, version=2))],
        ),
        WatchResponse(
            header=header(revision=5), events=[Event(type=Event.DELETE, kv=KeyValue(key=b"a", mod_revision=5))]
        ),
    ]


@pytest.mark.parametrize(
    ("key", "range_end", "options", "expected"),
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
def test_live_and_replayed_events_match_selection(start, key, range_end, options, expected, *, harness, client):
    if start == "before":
        client.watch(key, range_end, **options)
    harness.write_and_deliver(put(b"a", b"1"), put(b"b", b"2"), put(b"c", b"3"), put(b"b", b"4"), delete(b"\0", b"\0"))
    if start == "after":
        client.watch(key, range_end, start_revision=1, **options)
        harness.run_until_idle()

    assert client.events() == expected


def test_watches_of_one_stream_are_independent(harness, client):
    client.watch(b"a", watch_id=1)
    for key in (b"a", b"b", b"b"):
        client.watch(key)
    harness.run_until_idle()
    assert [(r.watch_id, r.created, r.canceled) for r in client.take_responses()] == [
        (i, True, False) for i in (1, 0, 2, 3)
    ]

    harness.write_and_deliver(put(b"a"))
    assert [r.watch_id for r in client.take_responses()] == [1, 0]
    client.stream.cancel(2)
    client.stream.cancel(4711)  # an unknown id is ignored
    harness.write_and_deliver(put(b"b"))

    assert [(r.watch_id, r.canceled) for r in client.take_responses()] == [(2, True), (3, False)]


def test_canceled_watch_id_can_be_reused(harness, client):
    client.watch(b"a", watch_id=5)
    harness.run_until_idle()
    harness.write(put(b"a", b"1"))
    client.stream.cancel(5)
    client.watch(b"b", watch_id=5)
    harness.write_and_deliver(put(b"a", b"2"), put(b"b", b"3"))

    created, canceled, recreated, event = client.take_responses()

    assert (created.created, canceled.canceled, recreated.created) == (True, True, True)
    assert list(map(format_event, event.events)) == ["4 b=3"]


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        ({"key": b"b", "range_end": b"a"}, "mvcc: watcher range is empty"),
        ({"key": b"b", "range_end": b"b"}, "mvcc: watcher range is empty"),
        ({"key": b"b", "filters": [0] * 65}, "kvstore: the watch has 65 filters; name each filter only once"),
        ({"key": b"b", "watch_id": 3}, "mvcc: duplicate watch ID provided on the WatchStream"),
        ({"key": b"b", "start_revision": -1}, "etcdserver: mvcc: required revision has been compacted"),
    ],
)
def test_invalid_create_does_not_affect_other_watches(request_, reason, harness, client):
    client.watch(b"a", watch_id=3)
    harness.run_until_idle()
    client.take_responses()

    client.watch(**request_)
    harness.write_and_deliver(put(b"a", b"1"), put(b"b", b"2"))

    rejection, event = client.take_responses()
    assert rejection == WatchResponse(
        header=header(revision=1), watch_id=-1, created=True, canceled=True, cancel_reason=reason
    )
    assert (event.watch_id, format_event(event.events[0])) == (3, "2 a=1")


def test_revision_is_delivered_in_one_response(harness, client):
    client.watch(b"", b"\0")
    client.watch(b"", b"\0", start_revision=1)
    harness.run_until_idle()
    client.take_responses()

    harness.write_and_deliver(txn(success=[put(b"a"), put(b"b"), put(b"c")]), delete(b"\0", b"\0"))

    assert [(r.watch_id, [e.kv.mod_revision for e in r.events]) for r in client.take_responses()] == [
        (0, [2, 2, 2]),
        (1, [2, 2, 2]),
        (0, [3, 3, 3]),
        (1, [3, 3, 3]),
    ]


def test_events_of_one_slot_share_a_response(harness, client):
    client.watch(b"a")
    harness.run_until_idle()
    client.take_responses()

    harness.write(put(b"a", b"1"), put(b"b"), put(b"a", b"2"), put(b"c"))
    harness.run_until_idle()

    (response,) = client.take_responses()
    assert (list(map(format_event, response.events)), response.header.revision) == (["2 a=1", "4 a=2"], 5)


def test_equal_watches_keep_their_own_ids_and_positions(harness, client):
    for start_revision in (2, 2, 3, 3, 2):
        client.watch(b"a", start_revision=start_revision)
    harness.write(put(b"a"), put(b"a"))
    harness.run_until_idle()
    harness.write_and_deliver(put(b"a"))

    responses = client.take_responses()
    revisions = [[e.kv.mod_revision for r in responses if r.watch_id == i for e in r.events] for i in range(5)]
    assert revisions == [[2, 3, 4], [2, 3, 4], [3, 4], [3, 4], [2, 3, 4]]


def test_new_watch_skips_earlier_events_still_in_the_inbox(harness):
    first = harness.client()
    first.watch(b"a")
    harness.run_until_idle()
    harness.write(put(b"a", b"before"))
    client = harness.client()

    client.watch(b"a")
    harness.write_and_deliver(put(b"a", b"after"))

    created, event = client.take_responses()
    assert (created.header.revision, list(map(format_event, event.events))) == (2, ["3 a=after"])
    assert first.events() == ["2 a=before", "3 a=after"]


def test_future_watch_gets_no_earlier_events_or_progress(harness, client):
    """After an early progress response, the client would resume from before its start revision."""
    client.watch(b"a", start_revision=4, progress_notify=True)
    harness.run_until_idle()
    client.take_responses()

    harness.write_and_deliver(put(b"a", b"2"))
    harness.hub.notify_progress()
    client.stream.request_progress()
    harness.run_until_idle()
    assert client.take_responses() == []

    harness.write_and_deliver(put(b"b", b"3"))
    assert client.take_responses() == [WatchResponse(header=header(revision=3), watch_id=-1)]
    harness.write_and_deliver(put(b"a", b"4"))
    assert client.events() == ["4 a=4"]


# Progress


def test_progress_notification_is_opt_in(harness, client):
    client.watch(b"a", progress_notify=True)
    client.watch(b"a")
    harness.write_and_deliver(put(b"b"), put(b"c"))
    client.take_responses()

    harness.hub.notify_progress()
    harness.run_until_idle()

    assert client.take_responses() == [WatchResponse(header=header(revision=3))]


def test_event_suppresses_next_progress_notification(harness, client):
    client.watch(b"a", progress_notify=True)
    harness.write_and_deliver(put(b"a"))
    client.take_responses()

    harness.hub.notify_progress()
    harness.run_until_idle()
    assert client.take_responses() == []

    harness.hub.notify_progress()
    harness.run_until_idle()
    assert client.take_responses() == [WatchResponse(header=header(revision=2))]


def test_progress_request_covers_all_watches(harness, client):
    client.watch(b"a")
    client.watch(b"b")
    harness.write_and_deliver(put(b"c"))
    client.take_responses()

    client.stream.request_progress()
    harness.run_until_idle()

    assert client.take_responses() == [WatchResponse(header=header(revision=2), watch_id=-1)]


def test_progress_response_waits_for_unsynced_watch():
    harness = HubHarness(response_bytes_max=64_000)
    harness.write_and_deliver(*(put(b"a", b"%d" % i * 30_000) for i in range(10)))
    client = harness.client()
    client.is_reading = False
    client.watch(b"a", start_revision=1)
    client.watch(b"b")
    client.stream.request_progress()
    harness.run_until_idle()
    harness.write(put(b"a", b"last"))

    client.resume_reading()
    harness.run_until_idle()

    *events, progress = client.take_responses()[2:]
    assert [e.kv.mod_revision for r in events for e in r.events] == list(range(2, 13))
    assert progress == WatchResponse(header=header(revision=12), watch_id=-1)


def test_progress_request_without_watches(harness, client):
    harness.write_and_deliver(put(b"a"))

    client.stream.request_progress()
    harness.run_until_idle()

    assert client.take_responses() == [WatchResponse(header=header(revision=2), watch_id=-1)]


def test_replayed_response_has_revision_of_its_last_event():
    harness = HubHarness(response_bytes_max=64_000)
    harness.write_and_deliver(*(put(b"a", b"%d" % i * 40_000) for i in range(6)))
    client = harness.client()
    client.watch(b"a", start_revision=2)
    harness.run_until_idle()

    _created, *pages = client.take_responses()

    assert len(pages) > 1
    for page in pages:
        assert page.header.revision == page.events[-1].kv.mod_revision, format_event(page.events[-1])


# Compaction


def test_watch_from_compacted_revision_is_canceled(harness):
    harness.write_and_deliver(put(b"a"), put(b"a"), put(b"a"), compact(4))
    client = harness.client()

    client.watch(b"a", start_revision=3, watch_id=9)
    client.watch(b"a", start_revision=4)
    harness.run_until_idle()

    created, cancellation, also_created, event = client.take_responses()
    assert (created.created, also_created.created) == (True, True)
    assert cancellation == WatchResponse(header=header(revision=4), watch_id=9, canceled=True, compact_revision=4)
    assert (event.watch_id, event.events[0].kv.mod_revision) == (0, 4)


def test_deletion_at_compact_revision_is_delivered(harness):
    """Older etcd releases lost this event."""
    harness.write_and_deliver(put(b"a"), put(b"b"), delete(b"a"), compact(4))
    collect_garbage(harness.replica.store)
    client = harness.client()

    client.watch(b"", b"\0", start_revision=4)
    harness.run_until_idle()

    assert client.events() == ["4 -a"]


def test_compaction_in_same_slot_does_not_affect_synced_watch(harness, client):
    client.watch(b"a")
    harness.run_until_idle()

    harness.write(put(b"a", b"1"), put(b"a", b"2"), compact(3))
    collect_garbage(harness.replica.store)
    harness.run_until_idle()

    assert client.events() == ["2 a=1", "3 a=2"]


def test_idle_watch_survives_compaction_and_feed_trimming():
    harness = HubHarness(feed_bytes_max=1)
    client = harness.client()
    client.watch(b"a")
    client.watch(b"b")
    harness.write_and_deliver(put(b"a", b"1"), *(put(b"b") for _ in range(10)), compact(12))
    collect_garbage(harness.replica.store)
    client.take_responses()

    harness.write_and_deliver(put(b"a", b"2"))

    assert client.events() == ["13 a=2"]


def test_compaction_cancels_lagging_watch():
    harness = HubHarness(feed_bytes_max=1)
    client, other = harness.client(), harness.client()
    client.watch(b"a")
    other.watch(b"a")
    harness.run_until_idle()
    client.take_responses()
    client.is_reading = False
    harness.write_and_deliver(put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"), put(b"a", b"4"), compact(5))
    collect_garbage(harness.replica.store)

    client.resume_reading()
    harness.run_until_idle()

    first, cancellation = client.take_responses()
    assert (first.events[0].kv.mod_revision, cancellation.canceled, cancellation.compact_revision) == (2, True, 5)
    assert len(other.events()) == 4
    harness.write_and_deliver(put(b"a", b"5"))
    assert client.take_responses() == []
    assert other.events() == ["6 a=5"]


def test_compaction_after_inbox_overflow_cancels_affected_watches():
    harness = HubHarness(inbox_bytes_max=1)
    client = harness.client()
    client.watch(b"a")
    client.watch(b"b", start_revision=100)
    harness.run_until_idle()
    client.take_responses()

    harness.write(put(b"a", b"1"))
    harness.write(put(b"a", b"2"))
    harness.write(put(b"a", b"3"))
    harness.write(compact(4))
    collect_garbage(harness.replica.store)
    harness.run_until_idle()

    event, cancellation = client.take_responses()
    assert (event.events[0].kv.value, cancellation.watch_id, cancellation.compact_revision) == (b"1", 0, 4)
    client.watch(b"a")
    harness.write_and_deliver(put(b"a", b"4"))
    assert client.events(watch_id=2) == ["5 a=4"]


def progress_revisions(client, watch_id: int = 0) -> list[int]:
    responses = [r for r in client.take_responses() if r.watch_id == watch_id and not (r.created or r.canceled)]
    return [response.header.revision for response in responses if not response.events]


def test_compaction_notifies_the_quiet_watches_that_asked_for_progress(harness):
    requested, unaware, busy, future = (harness.client() for _ in range(4))
    requested.watch(b"quiet", progress_notify=True)
    unaware.watch(b"quiet")
    busy.watch(b"busy", progress_notify=True)
    future.watch(b"quiet", progress_notify=True, start_revision=100)

    harness.write_and_deliver(put(b"busy"), put(b"busy"), put(b"busy"), compact(3), compact(4))

    assert [progress_revisions(c) for c in (requested, unaware, busy, future)] == [[4], [], [], []]
    harness.hub.notify_progress()
    harness.run_until_idle()
    assert (progress_revisions(requested), progress_revisions(unaware)) == ([4], [])


def test_watch_from_a_future_revision_is_notified_once_that_has_passed(harness, client):
    client.watch(b"quiet", progress_notify=True, start_revision=5)
    harness.write_and_deliver(put(b"b"), compact(2), put(b"b"), put(b"b"), put(b"b"), compact(5))
    assert progress_revisions(client) == [5]


@pytest.mark.parametrize("limits", [{}, {"step_matches_max": 1}, {"response_bytes_max": 1}])
def test_notification_of_a_compaction_follows_the_undelivered_events(limits):
    harness = HubHarness(**limits)
    clients = [harness.client(), harness.client()]
    for client in clients:
        client.watch(b"a", progress_notify=True)
    harness.run_until_idle()

    harness.write(put(b"a", b"1"), put(b"a", b"2"), put(b"b"), put(b"b"), put(b"b"), compact(6))
    harness.run_until_idle()

    for client in clients:
        _, *responses, progress = client.take_responses()
        assert [format_event(event) for response in responses for event in response.events] == ["2 a=1", "3 a=2"]
        assert progress == WatchResponse(header=header(revision=6))


@pytest.mark.parametrize(
    ("changes", "range_end", "is_canceled"),
    [
        ([], b"", False),
        ([], b"b", True),  # a key in the range may have been created and deleted
        ([put(b"a")], b"", True),
        ([put(b"b"), put(b"a")], b"", True),
        ([delete(b"a")], b"", True),
        ([delete(b"a"), put(b"a")], b"", True),
    ],
)
def test_watch_from_compacted_revision_continues_only_if_it_missed_nothing(harness, changes, range_end, is_canceled):
    harness.write_and_deliver(put(b"a"), *changes, put(b"b"), put(b"b"))
    harness.write_and_deliver(compact(harness.revision), put(b"a", b"new"))
    collect_garbage(harness.replica.store)
    client = harness.client()

    client.watch(b"a", range_end, start_revision=3)
    harness.run_until_idle()

    _, response = client.take_responses()
    assert response.canceled is is_canceled
    assert [event.kv.value for event in response.events] == ([] if is_canceled else [b"new"])


def test_watch_from_before_a_restore_is_canceled(harness, client):
    harness.write_and_deliver(put(b"a"))
    harness.replica.store.bump_revision_to(1000)

    client.watch(b"a", start_revision=10)
    harness.run_until_idle()

    assert client.take_responses()[-1].compact_revision == 1000


def test_unchanged_key_is_still_watched_after_the_hub_has_skipped_compacted_changes():
    harness = HubHarness(inbox_bytes_max=1)
    harness.write(put(b"a"))
    client = harness.client()
    client.watch(b"a")
    harness.run_until_idle()

    for command in (put(b"b"), put(b"b"), put(b"b"), compact(5), put(b"a", b"new")):
        harness.write(command)
    collect_garbage(harness.replica.store)
    harness.run_until_idle()

    assert client.events() == ["6 a=new"]


@pytest.mark.parametrize("range_end", [b"", b"b"])
def test_quiet_watch_resumes_without_reading_the_history(range_end: bytes, monkeypatch) -> None:
    harness = HubHarness()
    harness.write(put(b"a", b"1"), put(b"aa", b"1"), delete(b"aa"))
    start = harness.revision + 1
    harness.write(*(put(b"other", b"") for _ in range(50)))
    client = harness.client()
    with monkeypatch.context() as patches:
        patches.delattr(History, "_page")
        client.watch(b"a", range_end, start_revision=start)
        harness.run_until_idle()
    harness.write_and_deliver(put(b"a", b"2"))
    assert client.events() == [f"{harness.revision} a=2"]


def test_watch_that_resumes_at_a_compacted_deletion_is_not_taken_for_quiet() -> None:
    harness = HubHarness()
    harness.write(put(b"a", b"1"), delete(b"a"))
    start = harness.revision
    harness.write(*(put(b"other", b"") for _ in range(5)), compact(start))
    collect_garbage(harness.replica.store)
    client = harness.client()
    client.watch(b"a", start_revision=start)
    harness.run_until_idle()
    assert client.events() == [f"{start} -a"]


def test_watch_that_starts_while_a_revision_is_being_matched_gets_it_once() -> None:
    harness = HubHarness(step_matches_max=1, response_bytes_max=1)
    harness.client().watch(b"other")
    keys = [b"a%d" % number for number in range(8)]
    harness.write(txn(success=[put(key, b"1") for key in keys]))
    harness.hub.step()
    client = harness.client()
    client.watch(b"a", b"b", start_revision=harness.revision)
    harness.write_and_deliver(put(b"a", b"2"))
    revision = harness.revision
    assert client.events() == [*(f"{revision - 1} {key.decode()}=1" for key in keys), f"{revision} a=2"]


def test_rest_of_an_oversized_revision_is_not_encoded(monkeypatch) -> None:
    harness = HubHarness(revision_bytes_max=2500)
    client = harness.client()
    client.watch(b"a", b"b")
    harness.run_until_idle()
    monkeypatch.setattr(feeds, "encode_event", encode := Mock(wraps=encode_event))
    harness.write_and_deliver(txn(success=[put(b"a%d" % number, b"v" * 1000) for number in range(20)]))
    assert client.take_responses()[-1].canceled
    assert encode.call_count == 3


def test_hub_says_whether_anyone_watches() -> None:
    harness = HubHarness()
    client = harness.client()
    assert not harness.hub.has_watches
    client.watch(b"a")
    assert harness.hub.has_watches
    client.stream.close()
    assert not harness.hub.has_watches
