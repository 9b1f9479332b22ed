"""Randomized tests of etcd's watch guarantees: ordered, unique, reliable, atomic, resumable and bookmarkable.

Clients start at random revisions, stall, disconnect and resume. Tiny limits make them switch between cached events
and the database. In the end, each must have received exactly the matching events of the full history.

A *feed* is the in-memory cache of recent events that watches with the same keys and options share. Older events are
read from the database in pages.

The *hub* matches changes to watches, a bounded amount per `step`. A watcher's *bookmark* is the revision up to which it
has received everything. The hub's *inbox* holds the changes that it has yet to match.
"""

from random import Random

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CompactionRequest, Event, KeyValue, WatchCreateRequest, WatchResponse

from tests.api.watch.harness import Client, HubHarness
from tests.seeds import seeds
from tests.state.helpers import delete, put, txn

KEYS = [b"a", b"aa", b"b", b"c"]
RANGE_ENDS = [b"", b"", b"aa", b"b", b"d", b"\0"]


class EventLog:
    """Reference copy of all events, including those that the store has since compacted."""

    def __init__(self, harness: HubHarness) -> None:
        self._store = harness.replica.store
        self._next_revision = 2  # an empty store is at revision 1
        self._kvs: dict[bytes, KeyValue] = {}
        self.events: list[Event] = []
        harness.replica.add_apply_listener(self._on_applied)

    def _on_applied(self) -> None:
        if self._next_revision > self._store.revision:
            return
        for change in self._store.changes.read(
            from_revision=self._next_revision, rows_max=1_000_000, bytes_max=1 << 30
        ):
            kv = Event.FromString(change.record).kv
            kind = Event.PUT if change.version else Event.DELETE  # a deleted key has version 0
            self.events.append(Event(type=kind, kv=kv, prev_kv=self._kvs.pop(change.key, None)))
            if change.version:
                self._kvs[change.key] = kv
        self._next_revision = self._store.revision + 1


class Watcher:
    """One logical watch over any number of streams."""

    def __init__(self, harness: HubHarness, rng: Random) -> None:
        self._harness = harness
        store = harness.replica.store
        self._request = WatchCreateRequest(
            key=rng.choice(KEYS),
            start_revision=rng.choice([0, max(1, store.compacted_revision), store.revision, store.revision + 3]),
            filters=rng.choice([[], [], [WatchCreateRequest.NOPUT], [WatchCreateRequest.NODELETE]]),
            prev_kv=rng.random() < 0.5,
            progress_notify=rng.random() < 0.5,
            fragment=rng.random() < 0.3,
        )
        self._request.range_end = rng.choice(
            [end for end in RANGE_ENDS if not end or end == b"\0" or end > self._request.key]
        )
        self.start = self._request.start_revision or harness.revision + 1
        self.events: list[Event] = []
        self.bookmark = self.start - 1
        self.compact_revision = 0  # nonzero once a compaction has canceled the watch
        self._fragments: list[Event] = []
        self._connect()

    def poll(self) -> None:
        """Consume and check the responses received so far."""
        for response in self.client.take_responses():
            if response.created or (response.watch_id == -1 and self.compact_revision):  # -1: stream-wide progress
                continue
            assert not self.compact_revision, "response after cancellation"
            if response.canceled:
                assert response.compact_revision > self.bookmark + 1, "a synced watch was canceled"
                self.compact_revision = response.compact_revision
                continue
            self._fragments += response.events
            if response.fragment:
                continue
            events, self._fragments = self._fragments, []
            assert all(self.bookmark < event.kv.mod_revision <= response.header.revision for event in events)
            assert response.header.revision >= self.bookmark, "header revision decreased"
            self.bookmark = response.header.revision
            self.events += events

    def disconnect(self) -> None:
        self.poll()
        self.client.stream.close()

    def resume(self) -> None:
        """Reconnect from the last bookmark, discarding the fragments of an incomplete response."""
        self.disconnect()
        if not self.compact_revision:
            self._fragments.clear()
            self._request.start_revision = self.bookmark + 1
            self._connect()

    def expected(self, events: list[Event]) -> list[Event]:
        """Return the events that this watch should receive: if it was canceled, only up to its last bookmark."""
        matches = []
        for event in events:
            if self._selects(event) and (not self.compact_revision or event.kv.mod_revision <= self.bookmark):
                matches.append(Event(type=event.type, kv=event.kv))
                if self._request.prev_kv and event.HasField("prev_kv"):
                    matches[-1].prev_kv.CopyFrom(event.prev_kv)
        return matches

    def _selects(self, event: Event) -> bool:
        key, start, end = event.kv.key, self._request.key, self._request.range_end
        excluding_filter = WatchCreateRequest.NODELETE if event.type == Event.DELETE else WatchCreateRequest.NOPUT
        in_range = key == start if not end else start <= key and (end == b"\0" or key < end)
        return in_range and excluding_filter not in self._request.filters and event.kv.mod_revision >= self.start

    def _connect(self) -> None:
        self.client: Client = self._harness.client()
        self.client.stream.create(self._request)


def random_commands(rng: Random) -> list[object]:
    commands: list[object] = []
    for _ in range(rng.randint(1, 5)):
        value = bytes([rng.randrange(65, 91)]) * rng.choice([1, 50, 400])
        draw = rng.random()
        if draw < 0.7:
            commands.append(put(rng.choice(KEYS), value))
        elif draw < 0.85:
            commands.append(delete(rng.choice(KEYS), rng.choice(RANGE_ENDS)))
        else:
            commands.append(txn(success=[put(key, value) for key in rng.sample(KEYS, 3)]))
    return commands


def run_scenario(seed: int, *, compacts: bool) -> list[Watcher]:
    """Run one random scenario and verify every watcher's events."""
    rng = Random(seed)
    harness = HubHarness(
        response_bytes_max=rng.choice([1, 300, 64 << 10]),
        fragment_bytes_max=rng.choice([1, 500, 2 << 20]),
        # With a full inbox, a compaction could remove changes before even a synced watch has received them.
        inbox_bytes_max=32 << 20 if compacts else rng.choice([1, 5000, 32 << 20]),
        feed_bytes_max=rng.choice([1, 5000, 32 << 20]),
        page_rows_max=rng.choice([1, 10, 1000]),
        cached_pages_max=rng.choice([0, 1, 8]),
        step_matches_max=rng.choice([1, 10]),
        step_responses_max=rng.choice([1, 10]),
        overlapping_ranges_max=64 if compacts else rng.choice([0, 1, 64]),  # a polled watch can also miss changes
    )
    log = EventLog(harness)
    store = harness.replica.store
    watchers: list[Watcher] = []
    for _ in range(150):
        match rng.randrange(9):
            case 0 | 1 | 2:
                harness.write(*random_commands(rng))
            case 3 | 4:
                for _ in range(rng.randint(1, 5)):
                    harness.hub.step()
            case 5 if len(watchers) < 12:
                watchers.append(Watcher(harness, rng))
            case 6 if watchers:
                rng.choice(watchers).resume()
            case 7 if watchers:
                client = rng.choice(watchers).client
                if client.is_reading:
                    client.is_reading = False
                else:
                    client.resume_reading()
                harness.hub.notify_progress()
            case 8 if compacts and rng.random() < 0.3 and store.revision > store.compacted_revision + 5:
                revision = rng.randint(store.compacted_revision + 1, store.revision)
                harness.write(*random_commands(rng), Entry(compaction=CompactionRequest(revision=revision)))
                # Delete some or all of the compacted rows.
                while rng.random() < 0.9 and store.collect_garbage(rows_max=3):
                    pass
    drain_and_check(harness, log, watchers, compacts=compacts)
    return watchers


def drain_and_check(harness: HubHarness, log: EventLog, watchers: list[Watcher], *, compacts: bool) -> None:
    for watcher in watchers:
        watcher.client.resume_reading()
        watcher.client.stream.request_progress()
    harness.run_until_idle()
    for watcher in watchers:
        watcher.poll()
        expected = watcher.expected(log.events)
        if compacts:  # previous values may have been compacted
            for actual, event in zip(watcher.events, expected, strict=True):
                if not actual.HasField("prev_kv"):
                    event.ClearField("prev_kv")
        assert watcher.events == expected
        assert watcher.bookmark >= harness.revision or watcher.compact_revision
    assert any(watcher.events for watcher in watchers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(6), "generated", per_run=20))
def test_events_arrive_once_and_in_order(seed: int) -> None:
    assert not any(watcher.compact_revision for watcher in run_scenario(seed, compacts=False))


@pytest.mark.slow
def test_compaction_cancels_only_lagging_watches() -> None:
    watchers = [watcher for seed in range(10) for watcher in run_scenario(seed, compacts=True)]

    canceled = sum(watcher.compact_revision > 0 for watcher in watchers)
    assert 0 < canceled < len(watchers)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(range(8), "generated", per_run=20))
def test_watch_that_resumes_after_unrelated_changes_misses_nothing(seed: int) -> None:
    """Most changes concern no watcher, so the key index often lets a watch skip history, unless it has many keys."""
    rng = Random(seed)
    harness = HubHarness(page_rows_max=rng.choice([2, 10, 1000]), step_matches_max=rng.choice([1, 10]))
    log = EventLog(harness)
    store = harness.replica.store
    harness.write(txn(success=[put(b"b%d" % number, b"") for number in range(rng.choice([0, 20]))]))
    watchers = [Watcher(harness, rng) for _ in range(12)]
    for _ in range(40):
        away = rng.sample(watchers, 6)
        for watcher in away:
            watcher.disconnect()
        for _ in range(rng.randint(1, 3)):
            if rng.random() < 0.3:
                harness.write(rng.choice(random_commands(rng)))
            harness.write(*(put(b"0", b"") for _ in range(rng.choice([0, 1, 12]))), put(b"1", b""))
        revision = rng.choice(away).bookmark + rng.choice([0, 1, 1, 2])  # often exactly where a watch resumes
        if rng.random() < 0.15 and store.compacted_revision < revision <= store.revision:
            harness.write(Entry(compaction=CompactionRequest(revision=revision)))
            while store.collect_garbage(rows_max=100):
                pass
        for watcher in away:
            watcher.resume()
        harness.run_until_idle()
        for index, watcher in enumerate(watchers):
            watcher.poll()
            if watcher.compact_revision:
                watchers[index] = Watcher(harness, rng)
    drain_and_check(harness, log, watchers, compacts=True)


def test_concatenated_response_is_canonical_protobuf() -> None:
    """The hub builds responses by joining encoded pieces. The bytes must equal protobuf's own encoding."""
    harness = HubHarness()
    raw: list[bytes] = []
    stream = harness.hub.open(raw.extend)
    stream.create(WatchCreateRequest(key=b"a", range_end=b"c", watch_id=1000, prev_kv=True))
    for _ in range(2):
        harness.write_and_deliver(put(b"a", b"1"))
        stream.allow_next_delivery()  # the stream waits for this after each batch of responses
        harness.run_until_idle()

    assert len(raw) == 3  # one response for the watch's creation, and one for each put
    for encoded in raw:
        assert WatchResponse.FromString(encoded).SerializeToString() == encoded
