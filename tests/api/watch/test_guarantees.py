"""The six guarantees, in random stories with tiny limits: ordered, unique, reliable, atomic, resumable, bookmarkable.

Clients come at any revision, stop reading, leave and resume after the last revision that they were told. In the end
each has exactly what a look at the whole history gives, whatever way it took: straight from the feeds, from a page of
history, or by turns.
"""

from random import Random

import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import CompactionRequest, Event, KeyValue, WatchCreateRequest, WatchResponse

from tests.api.watch.hubs import Client, HubHarness
from tests.state.helpers import delete, put, txn

KEYS = [b"a", b"aa", b"b", b"c"]
ENDS = [b"", b"", b"aa", b"b", b"d", b"\0"]


class Record:
    """All that ever happened, also what was compacted since; kept by other means than the store's own."""

    def __init__(self, world: HubHarness) -> None:
        self._store = world.replica.store
        self._next = 2
        self._kvs: dict[bytes, KeyValue] = {}
        self.events: list[Event] = []
        world.replica.watch_applied(self._applied)

    def _applied(self) -> None:
        if self._next > self._store.revision:
            return
        for change in self._store.changes(from_revision=self._next, rows_max=1_000_000, bytes_max=1 << 30):
            kv = KeyValue(
                key=change.key,
                value=change.value,
                create_revision=change.create_revision,
                mod_revision=change.revision,
                version=change.version,
            )
            kind = Event.PUT if change.version else Event.DELETE
            self.events.append(Event(type=kind, kv=kv, prev_kv=self._kvs.pop(change.key, None)))
            if change.version:
                self._kvs[change.key] = kv
        self._next = self._store.revision + 1


class Watcher:
    """One logical watch over any number of streams."""

    def __init__(self, world: HubHarness, rng: Random) -> None:
        self._world = world
        store = world.replica.store
        self._request = WatchCreateRequest(
            key=rng.choice(KEYS),
            start_revision=rng.choice([0, max(1, store.compacted_revision), store.revision, store.revision + 3]),
            filters=rng.choice([[], [], [WatchCreateRequest.NOPUT], [WatchCreateRequest.NODELETE]]),
            prev_kv=rng.random() < 0.5,
            progress_notify=rng.random() < 0.5,
            fragment=rng.random() < 0.3,
        )
        self._request.range_end = rng.choice(
            [end for end in ENDS if not end or end == b"\0" or end > self._request.key]
        )
        self.start = self._request.start_revision or world.revision + 1
        self.events: list[Event] = []
        self.told = self.start - 1
        self.compacted = 0
        self._part: list[Event] = []
        self._connect()

    def look(self) -> None:
        """Takes what has come, and checks each response by itself."""
        for response in self.client.take():
            if response.created or (response.watch_id == -1 and self.compacted):
                continue
            assert not self.compacted, "something came after the end"
            if response.canceled:
                assert response.compact_revision > self.told + 1, "a watch that was in step has lost its events"
                self.compacted = response.compact_revision
                continue
            self._part += response.events
            if response.fragment:
                continue
            part, self._part = self._part, []
            assert all(self.told < event.kv.mod_revision <= response.header.revision for event in part)
            assert response.header.revision >= self.told, "a bookmark went back"
            self.told = response.header.revision
            self.events += part

    def resume(self) -> None:
        """Somewhere else, from the last bookmark on; a part of a revision counts for nothing."""
        self.look()
        self.client.stream.close()
        if not self.compacted:
            self._part.clear()
            self._request.start_revision = self.told + 1
            self._connect()

    def expected(self, events: list[Event]) -> list[Event]:
        """What it should have of these, by the words of the API; after a compaction, up to its last bookmark."""
        found = []
        for event in events:
            if self._selects(event) and (not self.compacted or event.kv.mod_revision <= self.told):
                found.append(Event(type=event.type, kv=event.kv))
                if self._request.prev_kv and event.HasField("prev_kv"):
                    found[-1].prev_kv.CopyFrom(event.prev_kv)
        return found

    def _selects(self, event: Event) -> bool:
        key, start, end = event.kv.key, self._request.key, self._request.range_end
        unwanted = WatchCreateRequest.NODELETE if event.type == Event.DELETE else WatchCreateRequest.NOPUT
        is_in = key == start if not end else start <= key and (end == b"\0" or key < end)
        return is_in and unwanted not in self._request.filters and event.kv.mod_revision >= self.start

    def _connect(self) -> None:
        self.client: Client = self._world.client()
        self.client.stream.create(self._request)


def write(rng: Random) -> list[object]:
    """A turn's worth."""
    commands: list[object] = []
    for _ in range(rng.randint(1, 5)):
        value = bytes([rng.randrange(65, 91)]) * rng.choice([1, 50, 400])
        one = rng.random()
        if one < 0.7:
            commands.append(put(rng.choice(KEYS), value))
        elif one < 0.85:
            commands.append(delete(rng.choice(KEYS), rng.choice(ENDS)))
        else:
            commands.append(txn(success=[put(key, value) for key in rng.sample(KEYS, 3)]))
    return commands


def play(seed: int, *, compacts: bool) -> list[Watcher]:
    """A story to its end, when everybody has read everything."""
    rng = Random(seed)
    world = HubHarness(
        response_bytes_max=rng.choice([1, 300, 64 << 10]),
        fragment_bytes_max=rng.choice([1, 500, 2 << 20]),
        inbox_bytes_max=32 << 20 if compacts else rng.choice([1, 5000, 32 << 20]),
        feed_bytes_max=rng.choice([1, 5000, 32 << 20]),
        page_rows_max=rng.choice([1, 10, 1000]),
        pages_max=rng.choice([0, 1, 8]),
        step_matches_max=rng.choice([1, 10]),
        step_responses_max=rng.choice([1, 10]),
    )
    record = Record(world)
    store = world.replica.store
    watchers: list[Watcher] = []
    for _ in range(150):
        match rng.randrange(9):
            case 0 | 1 | 2:
                world.write(*write(rng))
            case 3 | 4:
                for _ in range(rng.randint(1, 5)):
                    world.hub.step()
            case 5 if len(watchers) < 12:
                watchers.append(Watcher(world, rng))
            case 6 if watchers:
                rng.choice(watchers).resume()
            case 7 if watchers:
                client = rng.choice(watchers).client
                if client.is_reading:
                    client.is_reading = False
                else:
                    client.resume()
                world.hub.notify_progress()
            case 8 if compacts and rng.random() < 0.3 and store.revision > store.compacted_revision + 5:
                at = rng.randint(store.compacted_revision + 1, store.revision)
                world.write(*write(rng), Entry(compaction=CompactionRequest(revision=at)))
                while rng.random() < 0.9 and store.collect_garbage(rows_max=3):
                    pass
    for watcher in watchers:
        watcher.client.resume()
        watcher.client.stream.request_progress()
    world.settle()
    for watcher in watchers:
        watcher.look()
        expected = watcher.expected(record.events)
        if compacts:  # what a key had before may be gone
            for got, event in zip(watcher.events, expected, strict=True):
                if not got.HasField("prev_kv"):
                    event.ClearField("prev_kv")
        assert watcher.events == expected
        assert watcher.told >= world.revision or watcher.compacted
    assert any(watcher.events for watcher in watchers)
    return watchers


@pytest.mark.parametrize("seed", range(15))
def test_every_watcher_gets_all_of_its_events_once_and_in_order(seed: int) -> None:
    assert not any(watcher.compacted for watcher in play(seed, compacts=False))


def test_a_compaction_ends_only_watches_that_were_behind_it() -> None:
    """And each of them was told everything up to where it was."""
    watchers = [watcher for seed in range(10) for watcher in play(seed, compacts=True)]

    ended = sum(watcher.compacted > 0 for watcher in watchers)
    assert 0 < ended < len(watchers)


def test_a_response_is_what_protobuf_would_have_made_of_it() -> None:
    """Encoded parts that are joined are the same bytes as the whole, encoded at once."""
    world = HubHarness()
    raw: list[bytes] = []
    stream = world.hub.open(raw.extend)
    stream.create(WatchCreateRequest(key=b"a", range_end=b"c", watch_id=1000, prev_kv=True))
    for _ in range(2):
        world.write_and_settle(put(b"a", b"1"))
        stream.mark_ready()
        world.settle()

    assert len(raw) == 3
    for one in raw:
        assert WatchResponse.FromString(one).SerializeToString() == one
