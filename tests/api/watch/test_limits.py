"""Bounds on the memory and per-step work that many or slow watchers can cause.

The watch hub copies changes from the store and matches them to watches, a bounded amount per step. A *feed*
is the cache of recent events that watches with the same range and options share. `page_rows_max` limits the changes
in one read from the store. `step_matches_max` and `step_responses_max` limit the matching work and the responses of
one step.
"""

import tracemalloc

import grpc.aio
import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse

from kvstore.callers import Scheduler
from tests.api.frontend.helpers import serve
from tests.api.watch.harness import HubHarness, format_event
from tests.state.helpers import collect_garbage, compact, delete, put, txn

KEYS = [b"k%02d" % n for n in range(40)]


def test_slow_client_uses_bounded_memory_and_misses_nothing():
    harness = HubHarness(feed_bytes_max=100_000)
    slow, fast = harness.client(), harness.client()
    for client in (slow, fast):
        client.watch(b"a")
    harness.run_until_idle()
    slow.is_reading = False

    values = [b"%d" % i * 1000 for i in range(300)]
    for value in values:
        harness.write_and_deliver(put(b"a", value))
        assert [len(r.events) for r in fast.take_responses() if r.events] == [1]
        feed_bytes = sum(
            len(event) for feeds in harness.hub.feeds._feeds for feed in feeds.values() for event in feed._encoded
        )
        assert feed_bytes < 110_000

    assert sum(len(r.events) for r in slow.take_responses()) <= 1
    slow.resume_reading()
    harness.run_until_idle()
    assert [e.kv.value for r in slow.take_responses() for e in r.events] == values[1:]


def test_progress_notifications_do_not_accumulate():
    harness = HubHarness()
    client = harness.client()
    client.watch(b"a", progress_notify=True)
    harness.run_until_idle()
    client.take_responses()
    client.is_reading = False

    for _ in range(100):
        harness.hub.notify_progress()
        harness.run_until_idle()

    assert len(client.stream._scheduled_watches) <= 1  # the queue of watches that may have something to send
    client.resume_reading()
    harness.run_until_idle()
    assert len(client.take_responses()) <= 2


def test_large_fan_out_is_split_into_steps():
    harness = HubHarness()
    clients = [harness.client() for _ in range(100)]
    for client in clients:
        for _ in range(100):
            client.watch(b"a")
    harness.run_until_idle()
    for client in clients:
        client.take_responses()

    harness.write(put(b"a"))
    steps, total = 0, 0
    while total < 10_000:
        harness.hub.step()
        count = sum(len(client.take_responses()) for client in clients)
        assert count <= harness.hub.limits.step_responses_max
        total, steps = total + count, steps + 1

    assert steps >= 10_000 / harness.hub.limits.step_responses_max


def test_busy_hub_coalesces_events():
    harness = HubHarness(step_responses_max=1)
    clients = [harness.client() for _ in range(10)]
    for client in clients:
        client.watch(b"a")
    harness.run_until_idle()
    for client in clients:
        client.take_responses()

    for _ in range(10):
        harness.write(put(b"a"))
        harness.hub.step()
    harness.run_until_idle()

    responses = [len(client.take_responses()) for client in clients]
    assert sum(responses) < 30  # one response per event would make 100


def test_large_revision_is_fragmented_on_request():
    harness = HubHarness(fragment_bytes_max=1000)
    client = harness.client()
    client.watch(b"\0", b"\0", fragment=True)
    client.watch(b"\0", b"\0")
    harness.run_until_idle()
    client.take_responses()

    harness.write_and_deliver(txn(success=[put(b"%d" % i, b"v" * 400) for i in range(5)]))

    actual = [(r.watch_id, r.fragment, len(r.events)) for r in client.take_responses()]
    assert actual == [(0, True, 2), (0, True, 2), (0, False, 1), (1, False, 5)]


@pytest.mark.slow
async def test_slow_grpc_client_does_not_block_others():
    async with serve() as server, grpc.aio.insecure_channel(f"127.0.0.1:{server.port}") as other_channel:
        calls = []
        for channel in (server.channel, other_channel):
            call = channel.stream_stream("/etcdserverpb.Watch/Watch")()
            create = WatchCreateRequest(key=b"a")
            await call.write(WatchRequest(create_request=create).SerializeToString())
            assert WatchResponse.FromString(await call.read()).created
            calls.append(call)
        slow, fast = calls

        for number in range(300):
            server.replica.apply(Entry(put=put(b"a", b"%d" % number * 20_000)))
            (event,) = WatchResponse.FromString(await fast.read()).events
            assert event.kv.version == number + 1

        versions: list[int] = []
        while len(versions) < 300:
            versions += [event.kv.version for event in WatchResponse.FromString(await slow.read()).events]
        assert versions == list(range(1, 301))


@pytest.mark.parametrize("steps_before_late_watches", [0, 1, 5, 100])
def test_large_revision_is_delivered_whole(steps_before_late_watches):
    harness = HubHarness(page_rows_max=3, step_matches_max=2)
    harness.write(*(put(key, b"v") for key in KEYS))
    revision = harness.revision + 1
    live, same_feed, own_feed = harness.client(), harness.client(), harness.client()
    live.watch(b"k", b"l", prev_kv=True)
    harness.write(delete(b"k", b"l"), put(b"k", b"next"))
    for _ in range(steps_before_late_watches):
        harness.hub.step()
    # Only in the case with 100 steps has the hub finished processing the deletions.
    assert (harness.hub.revision < revision) == (steps_before_late_watches < 100)
    same_feed.watch(b"k", b"l", prev_kv=True, start_revision=revision)
    own_feed.watch(b"k", b"m", prev_kv=True, start_revision=revision)
    harness.run_until_idle()
    # "-" marks a deletion, and "(v)" is the previous value
    deletions = [f"{revision} -{key.decode()} (v)" for key in KEYS]
    last = [f"{revision + 1} k=next"]
    for client in (live, same_feed, own_feed):
        responses = [
            list(map(format_event, response.events)) for response in client.take_responses() if response.events
        ]
        assert responses in ([deletions, last], [deletions + last])


def test_compaction_does_not_overtake_partly_copied_revision(monkeypatch):
    # The hub copies only about three changes at a time, so it needs many steps for the 40 deletions.
    monkeypatch.setattr("kvstore.api.watch.hub._COPY_ROWS_MAX", 3)
    harness = HubHarness(page_rows_max=3, step_matches_max=2)
    harness.write(*map(put, KEYS))
    client = harness.client()
    client.watch(b"k", b"l")
    harness.write(delete(b"k", b"l"), put(b"x"), compact(harness.revision + 2))
    while harness.hub.step():
        harness.replica.store.collect_garbage(rows_max=1000)
    assert len(client.events()) == len(KEYS)
    assert not harness.replica.store.collect_garbage(rows_max=1000), "no compacted rows remain"


@pytest.mark.parametrize("replays_history", [False, True])
def test_oversized_revision_cancels_only_the_watches_that_it_overflows(replays_history):
    harness = HubHarness(revision_bytes_max=10_000, page_rows_max=4)
    # The deletion is revision 42. With its 40 previous values, it is four times the limit.
    writes = [*(put(key, bytes(1000)) for key in KEYS), delete(b"k", b"l"), put(b"k00")]
    if replays_history:
        harness.write(*writes)
    large, plain, narrow = harness.client(), harness.client(), harness.client()
    large.watch(b"k", b"l", start_revision=2, prev_kv=True)
    plain.watch(b"k", b"l", start_revision=2)
    narrow.watch(b"k00", start_revision=2, prev_kv=True)
    harness.run_until_idle()
    if not replays_history:
        harness.write(*writes)
        harness.run_until_idle()

    *responses, last = large.take_responses()
    assert [event.kv.mod_revision for response in responses for event in response.events] == list(range(2, 42))
    assert last.canceled
    assert "revision 42 exceed the limit" in last.cancel_reason
    assert (len(plain.events()), len(narrow.events())) == (2 * len(KEYS) + 1, 3)


def test_compaction_frees_events_and_cached_values():
    harness = HubHarness()
    client, store = harness.client(), harness.replica.store
    client.watch(b"a")
    tracemalloc.start()
    try:
        for _ in range(100):
            harness.write_and_deliver(put(b"a", bytes(100_000)), compact(store.revision + 1))
            collect_garbage(store)
            store.get(b"a")
            assert client.take_responses()[-1].events
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    # Count only the memory allocated for watch events and for values read from the database.
    kept = snapshot.filter_traces(
        [tracemalloc.Filter(True, "*/watch/events.py"), tracemalloc.Filter(True, "*/mvcc/history_table.py")]
    )
    assert sum(trace.size for trace in kept.traces) < 3_000_000  # of the 10 MB written


def test_overlapping_ranges_of_one_caller_do_not_delay_another():
    harness, scheduler = HubHarness(), Scheduler()
    flood, other = harness.client(), harness.client()
    for client, user in ((flood, "flood"), (other, "other")):
        client.stream.account = scheduler.open(scheduler.pool("test"), "host")
        client.stream.account.log_in(user)
    for number in range(600):
        flood.watch(b"a%04d" % (600 - number), b"z")
    other.watch(b"k", b"l")
    harness.run_until_idle()
    flood.take_responses()
    other.take_responses()
    for number in range(100):
        harness.replica.apply(Entry(put=put(b"k%d" % number)))

    for _ in range(15):  # matching 60,000 events would take 60 steps
        harness.hub.step()
    assert sum(len(response.events) for response in other.take_responses()) == 100
    harness.run_until_idle()
    assert sum(len(response.events) for response in flood.take_responses()) == 600 * 100
