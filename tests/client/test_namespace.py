"""A namespace adds its prefix to every request, removes it from every result, and reaches no other key."""

import pytest
from kvclient import Compare, Delete, Get, Put

from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S


@pytest.fixture(scope="module")
def endpoints():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster.endpoints


@pytest.fixture
def client(connect, endpoints):
    client = connect(endpoints, timeout=WAIT_S)
    client.delete("", prefix=True)
    return client


def keys(kvs) -> list[bytes]:
    return [kv.key for kv in kvs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "outside"), [(b"m/", [b"a", b"m", b"m0"]), (b"m\xff", [b"m\xfe", b"n"]), (b"\xff", [b"a"]), (b"", [])]
)
def test_ranges_stay_inside(client, prefix, outside):
    client.txn().then(*(Put(key, "outside") for key in outside)).commit()
    view, inside = client.namespace(prefix), [b"a", b"m/m", b"\xff\xff"]
    for delete_all in (
        lambda: view.delete("", prefix=True),
        lambda: view.delete_range("", None),
        lambda: view.txn().then(Delete("", prefix=True)).commit(),
    ):
        view.txn().then(*(Put(key, "inside") for key in inside)).commit()
        assert keys(view.get("", prefix=True)) == keys(view.range("", None)) == keys(view.scan("")) == inside
        assert keys(view.range("b", "n")) == [b"m/m"]
        assert keys(view.get(b"\xff", prefix=True)) == [b"\xff\xff"]
        delete_all()
        assert keys(client.get("", prefix=True)) == outside


def test_keys_transactions_watches_and_mirrors(client):
    """A mirror is a local copy of the keys under a prefix, kept current by a watch."""
    view = client.namespace("a/").namespace("b/")
    with view.watch("", prefix=True, prev_kv=True) as watch, view.mirror("") as mirror:
        client.put("k", "outside")
        view.put("k", "1", ttl=600)
        assert view.compare_and_swap("k", "1", "2")
        assert view.update("k", lambda value: value + b"3") == client.get("a/b/k").value == b"23"
        created, changed = next(watch), next(watch)
        assert created.prev_kv is None
        assert {created.key, created.kv.key, changed.prev_kv.key, view.get("k").key} == {b"k"}
        for expected in ("23", "outside"):
            result = view.txn().when(Compare.value("k") == expected).then(Get("k")).otherwise(Get("k")).commit()
            assert (result.succeeded, result.results[0].kvs) == (expected == "23", (view.get("k"),))
        assert mirror.wait_for(result.revision)
        assert mirror.snapshot() == {"k": b"23"}
    view.delete("k")
    assert (view.get("k"), client.get("k").value) == (None, b"outside")


def test_locks_and_elections(client):
    view = client.namespace("a/")
    with view.lock("door") as lock, client.lock("door", timeout=0):
        assert not client.lock("a/door").acquire(blocking=False)
        assert view.txn().when(Compare.create(lock.key) == lock.fencing_token).commit().succeeded
    election = view.election("primary")
    with election.campaign("first") as leadership:
        leadership.proclaim("second")
        assert election.leader() == next(election.observe()) == view.get(leadership.key)
        assert client.election("a/primary").leader().value == b"second"
