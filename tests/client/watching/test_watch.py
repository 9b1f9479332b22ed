"""Watches against kvstore and etcd, and unit tests of the resume cursor and event buffer."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient import ClientClosed, Event, KeyValue, Put

from tests.waiting import WAIT_S, until_blocking


def test_events_arrive_in_order_from_watch_start(client):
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


def test_close_ends_iteration(client):
    watch = client.watch("a", start_revision=1)
    client.put("a", "1")
    client.put("a", "2")
    for event in watch:
        if event.value == b"2":
            watch.close()
    assert event.revision == 3
    assert watch.next() is None


def test_transaction_events_share_a_revision(client):
    with client.watch("", prefix=True, start_revision=2) as watch:
        client.txn().then(Put("a", "1"), Put("b", "2")).commit()
        assert (next(watch).key, watch.revision) == (b"a", 1)
        assert (next(watch).key, watch.revision) == (b"b", 2)


def test_prev_kv_and_filters(client):
    client.put("a", "1")
    client.put("a", "2")
    client.delete("a")

    def events(**options):
        with client.watch("a", start_revision=2, **options) as watch:
            last = 3 if options.get("deletes") is False else 4
            history = []
            while not history or history[-1].revision < last:
                history.append(next(watch))
            return [(event.value, event.prev_kv and event.prev_kv.value) for event in history]

    assert events() == [(b"1", None), (b"2", None), (None, None)]
    assert events(prev_kv=True) == [(b"1", None), (b"2", b"1"), (None, b"2")]
    assert events(puts=False) == [(None, None)]
    assert events(deletes=False) == [(b"1", None), (b"2", None)]


@pytest.mark.needs("etcd")
def test_progress_notifications_advance_the_revision(connect, real_etcd):
    """The etcd fixture sends progress notifications every 100 ms."""
    client = connect(real_etcd.endpoint)
    with client.watch("a") as watch:
        client.put("b", "1")
        last = client.put("b", "2")
        until_blocking(lambda: watch.next(timeout=0.1) is None and watch.revision == last.revision)


def test_next_returns_none_on_timeout(client):
    with client.watch("a") as watch:
        assert watch.next(timeout=0.01) is None
        client.put("a", "1")
        assert watch.next(timeout=20.0).value == b"1"


def test_close_wakes_a_blocked_reader(client):
    with ThreadPoolExecutor(1) as pool, client.watch("a") as watch:
        future = pool.submit(watch.next)
        client.put("b", "")
        watch.close()
        assert future.result(WAIT_S) is None


def test_closing_the_client_fails_its_watches(client):
    watch = client.watch("a")
    assert watch.next(timeout=0.1) is None
    client.close()
    with pytest.raises(ClientClosed):
        watch.next()


@pytest.mark.needs("etcd")
def test_watch_resumes_after_crash_without_gap_or_duplicate(connect, real_etcd):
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
def test_process_exits_cleanly_with_an_open_watch(store):
    program = f"""
from kvclient import Client
client = Client({store!r})
watch = client.watch("a")
print(watch.next(timeout=0.01), end="")
"""
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", program], capture_output=True, timeout=60, check=False
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, b"None", b"")
