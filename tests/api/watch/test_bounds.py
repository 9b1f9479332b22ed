"""However many watch and however slowly they read: little is kept for them, and little is done at a time."""

import asyncio

import grpc
import grpc.aio
import pytest
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse

from tests.api.watch.hubs import HubHarness
from tests.frontend.fronts import serve
from tests.state.helpers import put, txn


def test_a_client_that_does_not_read_costs_no_more_than_what_feeds_remember():
    """And no other client notices it. When it reads again it has missed nothing."""
    world = HubHarness(feed_bytes_max=100_000)
    slow, quick = world.client(), world.client()
    for client in (slow, quick):
        client.watch(b"a")
    world.settle()
    slow.is_reading = False

    values = [b"%d" % i * 1000 for i in range(300)]
    for value in values:
        world.write_and_settle(put(b"a", value))
        assert [len(r.events) for r in quick.take() if r.events] == [1]
        kept = sum(len(one) for feeds in world.hub._feeds for feed in feeds.values() for one in feed._encoded)
        assert kept < 110_000

    assert sum(len(r.events) for r in slow.take()) <= 1
    slow.resume()
    world.settle()
    assert [e.kv.value for r in slow.take() for e in r.events] == values[1:]


def test_progress_does_not_pile_up_for_a_client_that_does_not_read():
    world = HubHarness()
    client = world.client()
    client.watch(b"a", progress_notify=True)
    world.settle()
    client.take()
    client.is_reading = False

    for _ in range(100):
        world.hub.notify_progress()
        world.settle()

    assert len(client.stream._due) <= 1
    client.resume()
    world.settle()
    assert len(client.take()) <= 2


def test_ten_thousand_watches_of_one_key_are_served_in_small_steps():
    world = HubHarness()
    clients = [world.client() for _ in range(100)]
    for client in clients:
        for _ in range(100):
            client.watch(b"a")
    world.settle()
    for client in clients:
        client.take()

    world.write(put(b"a"))
    steps, served = 0, 0
    while served < 10_000:
        world.hub.step()
        now = sum(len(client.take()) for client in clients)
        assert now <= world.hub.limits.step_responses_max
        served, steps = served + now, steps + 1

    assert steps >= 10_000 / world.hub.limits.step_responses_max


def test_what_comes_while_others_are_served_goes_into_the_same_response():
    world = HubHarness(step_responses_max=1)
    clients = [world.client() for _ in range(10)]
    for client in clients:
        client.watch(b"a")
    world.settle()
    for client in clients:
        client.take()

    for _ in range(10):
        world.write(put(b"a"))
        world.hub.step()
    world.settle()

    responses = [len(client.take()) for client in clients]
    assert sum(responses) < 30, "each event went to each client by itself"


def test_one_watch_too_many_is_refused_until_another_has_left():
    world = HubHarness(watches_max=2)
    one, other = world.client(), world.client()
    one.watch(b"a")
    other.watch(b"a")
    other.watch(b"a")
    world.settle()

    refused = other.take()[-1]
    assert (refused.watch_id, refused.created, refused.canceled) == (-1, True, True)
    assert refused.cancel_reason == "etcdserver: too many requests"

    one.stream.close()
    other.watch(b"a")
    world.settle()
    assert not other.take()[-1].canceled


def test_a_revision_too_large_for_a_message_comes_in_fragments_to_whoever_asked_for_them():
    world = HubHarness(fragment_bytes_max=1000)
    client = world.client()
    client.watch(b"\0", b"\0", fragment=True)
    client.watch(b"\0", b"\0")
    world.settle()
    client.take()

    world.write_and_settle(txn(success=[put(b"%d" % i, b"v" * 400) for i in range(5)]))

    got = [(r.watch_id, r.fragment, len(r.events)) for r in client.take()]
    assert got == [(0, True, 2), (0, True, 2), (0, False, 1), (1, False, 5)]


@pytest.mark.slow
def test_over_the_wire_a_client_that_does_not_read_holds_up_nobody():
    """Its connection fills up; the node goes on, another client has every event at once, and so has it in the end."""

    async def story() -> None:
        async with serve() as served, grpc.aio.insecure_channel(f"127.0.0.1:{served.port}") as other_channel:
            calls = []
            for channel in (served.channel, other_channel):
                call = channel.stream_stream("/etcdserverpb.Watch/Watch")()
                create = WatchCreateRequest(key=b"a")
                await call.write(WatchRequest(create_request=create).SerializeToString())
                assert WatchResponse.FromString(await call.read()).created
                calls.append(call)
            slow, quick = calls

            for number in range(300):
                served.replica.apply(Entry(put=put(b"a", b"%d" % number * 20_000)))
                (event,) = WatchResponse.FromString(await quick.read()).events
                assert event.kv.version == number + 1

            versions: list[int] = []
            while len(versions) < 300:
                versions += [event.kv.version for event in WatchResponse.FromString(await slow.read()).events]
            assert versions == list(range(1, 301))

    asyncio.run(story())
