"""Watches as callers know them, with both clients, over everything that speaks the API."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import ClientClosed, Event, KeyValue, Put

from tests.waiting import WAIT_S, until_blocking


def test_every_change_comes_in_order_from_the_beginning_of_the_block(client):
    client.put("config/a", "before")
    with client.watch("config/", prefix=True) as watch:
        assert watch.revision == 2
        client.put("config/a", "1")
        client.put("elsewhere", "not this")
        client.delete("config/a")
        assert [watch.next(timeout=20.0) for _ in range(2)] == [
            Event(b"config/a", 3, kv=KeyValue(b"config/a", b"1", 2, 3, 2, lease=0)),
            Event(b"config/a", 5, kv=None),
        ]
        assert watch.revision == 5


def test_a_watch_is_an_iterator_that_ends_when_it_is_closed(client):
    watch = client.watch("a", start_revision=1)
    client.put("a", "1")
    client.put("a", "2")
    for event in watch:
        if event.value == b"2":
            watch.close()
    assert event.revision == 3
    assert watch.next() is None


def test_a_transaction_is_one_revision(client):
    with client.watch("", prefix=True, start_revision=2) as watch:
        client.txn().then(Put("a", "1"), Put("b", "2")).commit()
        assert (next(watch).key, watch.revision) == (b"a", 1)
        assert (next(watch).key, watch.revision) == (b"b", 2)


def test_what_was_there_before_and_what_is_left_out(client):
    client.put("a", "1")
    client.put("a", "2")
    client.delete("a")

    def events(**options):
        with client.watch("a", start_revision=2, **options) as watch:
            last = 3 if options.get("deletes") is False else 4
            found = []
            while not found or found[-1].revision < last:
                found.append(next(watch))
            return [(event.value, event.prev_kv and event.prev_kv.value) for event in found]

    assert events() == [(b"1", None), (b"2", None), (None, None)]
    assert events(prev_kv=True) == [(b"1", None), (b"2", b"1"), (None, b"2")]
    assert events(puts=False) == [(None, None)]
    assert events(deletes=False) == [(b"1", None), (b"2", None)]


@pytest.mark.needs("etcd")
def test_a_bookmark_grows_while_nothing_happens_to_the_keys(connect, real_etcd):
    """This server tells ten times a second how far it is, where others do it every ten minutes."""
    client = connect(real_etcd.endpoint)
    with client.watch("a") as watch:
        client.put("b", "1")
        last = client.put("b", "2")
        until_blocking(lambda: watch.next(timeout=0.1) is None and watch.revision == last.revision)


def test_no_event_in_time_is_none(client):
    with client.watch("a") as watch:
        assert watch.next(timeout=0.01) is None
        client.put("a", "1")
        assert watch.next(timeout=20.0).value == b"1"


def test_a_watch_may_be_closed_while_somebody_waits_for_it(client):
    with ThreadPoolExecutor(1) as pool, client.watch("a") as watch:
        waiting = pool.submit(watch.next)
        client.put("b", "")
        watch.close()
        assert waiting.result(WAIT_S) is None


def test_closing_the_client_ends_its_watches(client):
    watch = client.watch("a")
    assert watch.next(timeout=0.1) is None
    client.close()
    with pytest.raises(ClientClosed):
        watch.next()


@pytest.mark.needs("etcd")
def test_a_watch_goes_on_after_a_crash_without_gap_or_duplicate(connect, real_etcd):
    """Everything that was written while nobody was connected comes too."""
    client, writer = connect(real_etcd.endpoint), connect(real_etcd.endpoint, timeout=20.0)
    with client.watch("n/", prefix=True) as watch:
        for revision in (2, 4):
            writer.put("n/before", "")
            assert next(watch).revision == revision
            real_etcd.kill()
            real_etcd.start()
            writer.put("n/after", "")
            assert next(watch).revision == revision + 1


@pytest.mark.slow
@pytest.mark.parametrize("store", ["kvstore"], indirect=True)
def test_a_program_that_leaves_a_watch_open_ends_in_silence(store):
    program = f"""
from kvclient import Client
client = Client({store!r})
watch = client.watch("a")
print(watch.next(timeout=0.01), end="")
"""
    done = subprocess.run([sys.executable, "-W", "error", "-c", program], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"None", b"")
