"""What a compaction does to watches: nothing to those that keep up."""

from kvproto.etcd.rpc_pb2 import WatchResponse

from tests.api.watch.hubs import HubHarness
from tests.api.watch.test_hub import header
from tests.state.helpers import compact, delete, put


def sweep(world: HubHarness) -> None:
    while world.replica.store.collect_garbage(rows_max=100):
        pass


def test_a_watch_from_a_compacted_revision_is_created_and_ends():
    world = HubHarness()
    world.write_and_settle(put(b"a"), put(b"a"), put(b"a"), compact(4))
    client = world.client()

    client.watch(b"a", start_revision=3, watch_id=9)
    client.watch(b"a", start_revision=4)
    world.settle()

    created, ended, also_created, event = client.take()
    assert (created.created, also_created.created) == (True, True)
    assert ended == WatchResponse(header=header(4), watch_id=9, canceled=True, compact_revision=4)
    assert (event.watch_id, event.events[0].kv.mod_revision) == (0, 4)


def test_the_compacted_revision_itself_can_be_watched_a_deletion_too():
    """etcd once swept it away, and watchers who resumed there never heard that the key was gone."""
    world = HubHarness()
    world.write_and_settle(put(b"a"), put(b"b"), delete(b"a"), compact(4))
    sweep(world)
    client = world.client()

    client.watch(b"", b"\0", start_revision=4)
    world.settle()

    assert client.events() == ["4 -a"]


def test_a_compaction_in_the_turn_of_the_writes_before_it_takes_nothing_from_a_watch_in_step():
    world = HubHarness()
    client = world.client()
    client.watch(b"a")
    world.settle()

    world.write(put(b"a", b"1"), put(b"a", b"2"), compact(3))
    sweep(world)
    world.settle()

    assert client.events() == ["2 a=1", "3 a=2"]


def test_a_quiet_watch_is_in_step_however_long_nothing_happened():
    """Its last event is compacted, and everything that its feed remembered is forgotten."""
    world = HubHarness(feed_bytes_max=1)
    client = world.client()
    client.watch(b"a")
    client.watch(b"b")
    world.write_and_settle(put(b"a", b"1"), *(put(b"b") for _ in range(10)), compact(12))
    sweep(world)
    client.take()

    world.write_and_settle(put(b"a", b"2"))

    assert client.events() == ["13 a=2"]


def test_a_watch_that_was_left_behind_ends_with_the_revision_to_begin_again_from():
    world = HubHarness(feed_bytes_max=1)
    client, other = world.client(), world.client()
    client.watch(b"a")
    other.watch(b"a")
    world.settle()
    client.take()
    client.is_reading = False
    world.write_and_settle(put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"), put(b"a", b"4"), compact(5))
    sweep(world)

    client.resume()
    world.settle()

    first, ended = client.take()
    assert (first.events[0].kv.mod_revision, ended.canceled, ended.compact_revision) == (2, True, 5)
    assert len(other.events()) == 4
    world.write_and_settle(put(b"a", b"5"))
    assert client.take() == []
    assert other.events() == ["6 a=5"]


def test_a_hub_that_was_itself_left_behind_tells_those_who_lost_something():
    """Its inbox was full: the rest was to be read later, and a compaction was faster."""
    world = HubHarness(inbox_bytes_max=1)
    client = world.client()
    client.watch(b"a")
    client.watch(b"b", start_revision=100)
    world.settle()
    client.take()

    world.write(put(b"a", b"1"))
    world.write(put(b"a", b"2"))
    world.write(put(b"a", b"3"))
    world.write(compact(4))
    sweep(world)
    world.settle()

    event, ended = client.take()
    assert (event.events[0].kv.value, ended.watch_id, ended.compact_revision) == (b"1", 0, 4)
    client.watch(b"a")
    world.write_and_settle(put(b"a", b"4"))
    assert client.events(2) == ["5 a=4"]
