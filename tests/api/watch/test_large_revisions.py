"""A revision that takes many steps to read and match still reaches each watch in one response."""

import pytest

from tests.api.watch.hubs import HubHarness, format_event
from tests.state.helpers import compact, delete, put

KEYS = [b"k%02d" % n for n in range(40)]


@pytest.mark.parametrize("joins_after_steps", [0, 1, 5, 100])
def test_large_revision_is_delivered_whole(joins_after_steps):
    world = HubHarness(page_rows_max=3, step_matches_max=2)
    world.write(*(put(key, b"v") for key in KEYS))
    revision = world.revision + 1
    live, same_feed, own_feed = world.client(), world.client(), world.client()
    live.watch(b"k", b"l", prev_kv=True)
    world.write(delete(b"k", b"l"), put(b"k", b"next"))
    for _ in range(joins_after_steps):
        world.hub.step()
    assert (world.hub.revision < revision) == (joins_after_steps < 100)
    same_feed.watch(b"k", b"l", prev_kv=True, start_revision=revision)
    own_feed.watch(b"k", b"m", prev_kv=True, start_revision=revision)
    world.settle()
    deletions = [f"{revision} -{key.decode()} (v)" for key in KEYS]
    last = [f"{revision + 1} k=next"]
    for client in (live, same_feed, own_feed):
        responses = [list(map(format_event, response.events)) for response in client.take() if response.events]
        assert responses in ([deletions, last], [deletions + last])


def test_compaction_does_not_overtake_a_revision_that_is_being_taken_in(monkeypatch):
    monkeypatch.setattr("kvstore.api.watch.hub._INGEST_ROWS_MAX", 3)
    world = HubHarness(page_rows_max=3, step_matches_max=2)
    world.write(*map(put, KEYS))
    client = world.client()
    client.watch(b"k", b"l")
    world.write(delete(b"k", b"l"), put(b"x"), compact(world.revision + 2))
    while world.hub.step():
        world.replica.store.collect_garbage(rows_max=1000)
    assert len(client.events()) == len(KEYS)
    assert not world.replica.store.collect_garbage(rows_max=1000)
