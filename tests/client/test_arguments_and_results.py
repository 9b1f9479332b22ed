"""The obvious spelling does the right thing: truth values, durations, leases, codecs and lock names."""

import importlib.metadata
from datetime import timedelta
from functools import partial
from itertools import product
from secrets import token_hex

import kvclient
import pytest
from kvclient import (
    JSON,
    TEXT,
    Client,
    Codec,
    Compare,
    DeadlineExceeded,
    Get,
    NotAcquired,
    Put,
    UndecodableValue,
)

import kvstore
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

MINUTE = timedelta(minutes=1)


@pytest.fixture(scope="module")
def cluster():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
def kv(cluster, connect):
    """A fresh namespace of a blocking or an asyncio client."""
    return connect(cluster.endpoints, timeout=timedelta(seconds=WAIT_S)).namespace(token_hex(4) + "/")


def granted_ttl(kv, key) -> int:
    return kv.get_lease(kv.get(key).lease).granted_ttl_s


def test_results_are_true_only_if_something_matched(kv):
    assert not kv.get("k", prefix=True)
    assert not kv.delete("k1")
    assert not kv.txn().when(Compare.exists("k1")).otherwise(Put("k1", ""), Put("k2", "")).commit()
    assert kv.txn().when(Compare.exists("k1")).commit()
    assert (len(kv.get("k", prefix=True)), len(kv.get("k", prefix=True, limit=1))) == (2, 1)
    assert kv.get("k", prefix=True)[-1].key == b"k2"
    assert kv.get("k", prefix=True, count_only=True)
    assert [key in kv.get("k", prefix=True) for key in ("k1", b"k2", kv.get("k1"), "k3")] == [True, True, True, False]
    assert kv.delete("k", prefix=True)


@pytest.mark.parametrize("ttl", [None, 60])
def test_data_under_a_lock_name_is_reported_and_blocks_nobody(kv, ttl, caplog):
    for value in ("new", "paid"):
        kv.put("orders/17", value, ttl=ttl)
    election = kv.election("orders")
    assert election.leader() is None
    with election.campaign("me", timeout=0):
        kv.put("orders/18", "new", ttl=ttl)
        assert election.leader().value == next(election.observe()).value == b"me"
        assert not kv.lock("orders").acquire(blocking=False)
        kv.delete("orders/18")
    assert "orders/17" in caplog.text
    assert [entry.key for entry in kv.get("", prefix=True)] == [b"orders/17"]


@pytest.mark.slow
def test_locks_with_nested_names_are_separate(kv):
    election = kv.election("a")
    with kv.lock("a/b"):
        assert election.leader() is None
        with election.campaign("me", timeout=0), kv.lock("a/c", timeout=0), kv.lock("a/d/e", timeout=0):
            assert election.leader().value == next(election.observe()).value == b"me"
            for contender in (kv.lock("a"), kv.semaphore("a", 2)):
                assert not contender.acquire(blocking=False), "the holder is behind the keys of the longer names"
    semaphore = kv.semaphore("s", 2, timeout=0)
    with kv.lock("s/1"), semaphore, kv.lock("s/2"), semaphore, kv.lock("s/3"):
        assert not semaphore.acquire()


@pytest.mark.slow
def test_with_raises_and_acquire_returns_false_wherever_the_timeout_was_given(kv):
    for brief in (0, timedelta(milliseconds=1)):  # too short for a request, which has the client's timeout instead
        for create in (
            partial(kv.lock, "b"),
            partial(kv.semaphore, "b", 1),
            lambda **options: kv.rwlock("b", **options).write(),
        ):
            with create(timeout=brief):
                with pytest.raises(NotAcquired), create(timeout=brief):
                    pytest.fail("the lock has two holders")
                assert create(timeout=brief).acquire() is create().acquire(timeout=brief) is False


def test_negative_wait_is_an_error(kv):
    with kv.watch("k") as watch, kv.mirror("") as mirror, kv.lease() as lease:
        for wait in (
            partial(kv.lock, "l"),
            partial(kv.semaphore, "l", 1),
            partial(kv.rwlock, "l"),
            partial(kv.election("l").campaign, ""),
            partial(kv.group("g").wait_for, 1),
            partial(mirror.wait_for, 1),
            kv.lock("l").acquire,
            watch.next,
            lease.wait_until_lost,
        ):
            with pytest.raises(ValueError, match="timeout must be a non-negative"):
                wait(timeout=-2)


@pytest.mark.slow
@pytest.mark.parametrize(("ttl", "seconds"), [(60.0, 60), (60.2, 61), (MINUTE, 60)])
def test_ttl_is_rounded_up_to_seconds(kv, ttl, seconds):
    kv.put("put", "", ttl=ttl)
    kv.compare_and_swap("swap", None, "", ttl=ttl)
    kv.update("update", lambda _: "", ttl=ttl)
    kv.txn().then(Put("txn", "", ttl=ttl)).commit()
    kv.put("granted", "", lease=kv.grant_lease(ttl))
    with kv.lease(ttl) as lease, kv.lock("lock", ttl=ttl) as lock:
        kv.put("lease", "", lease=lease)
        assert kv.txn().when(Compare.lease("lease") == lease).then(Put("locked", "", lease=lock)).commit()
        assert [granted_ttl(kv, entry.key) for entry in kv.get("", prefix=True)] == [seconds] * 8


def test_transaction_keeps_only_the_leases_that_it_uses(kv):
    before = set(kv.list_leases())
    kv.txn().then(Put("a", "", ttl=60), Put("b", "", ttl=60)).otherwise(Put("c", "", ttl=90)).commit()
    assert set(kv.list_leases()) - before == {kv.get("a").lease} == {kv.get("b").lease}
    kv.revoke_lease(kv.get_lease(kv.get("a").lease))
    assert not kv.get("", prefix=True)


def test_none_and_timedelta_are_accepted(cluster, connect, kv):
    connect(cluster.endpoints, timeout=None, refresh_members=MINUTE).put("k", "", lease=None, ttl=None, timeout=MINUTE)
    instant = timedelta(milliseconds=1)
    with kv.watch("k") as watch, kv.lease() as lease, kv.mirror("", check_interval=MINUTE) as mirror:
        assert watch.next(timeout=instant) is None
        assert not lease.wait_until_lost(timeout=instant)
        assert mirror.wait_for(kv.put("k", "").revision, timeout=MINUTE)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"ttl": -1}, ValueError),
        ({"ttl": "1m"}, TypeError),
        ({"timeout": "1s"}, TypeError),
        ({"lease": "a"}, TypeError),
    ],
)
def test_invalid_argument_is_named(kv, options, error):
    with pytest.raises(error, match="must be a"):
        kv.put("k", "", **options)


def test_get_many_keeps_the_order_and_one_revision(kv, monkeypatch):
    for key in ("0", "299"):
        kv.put(key, "old")
    run = kvclient.AsyncClient._run
    with Client(kv.endpoints, timeout=WAIT_S) as writer:

        async def run_then_write(*arguments):
            result = await run(*arguments)
            writer.put(kv.prefix + b"299", "new")
            return result

        monkeypatch.setattr(kvclient.AsyncClient, "_run", run_then_write)
        found = kv.get_many(map(str, range(300)))
    assert [entry and (entry.key, entry.value) for entry in found] == [(b"0", b"old"), *[None] * 298, (b"299", b"old")]
    assert kv.get_many([]) == []
    with pytest.raises(TypeError, match="single key"):
        kv.get_many("key")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "old", "new", "stored"),
    [
        (TEXT, "", "né", "né".encode()),
        (JSON, "text", {"b": [1], "a": None}, b'{"a":null,"b":[1]}'),
        (Codec(lambda number: b"%x" % number, lambda raw: int(raw, 16)), 0, 255, b"ff"),
    ],
)
def test_codec_applies_to_every_operation(kv, codec, old, new, stored):
    typed = kv.namespace("", values=codec).namespace("typed/")
    with typed.watch("k", prev_kv=True) as watch:
        typed.put("k", old)
        assert typed.compare_and_swap("k", old, new)
        assert next(watch).value == old
        assert ((event := next(watch)).prev_kv.value, event.value) == (old, new)
    assert kv.get("typed/k").value == stored
    txn = typed.txn().when(Compare.value("k") == new).then(Put("k", old), Get("k")).commit()
    assert txn.results[1][0].value == old
    assert typed.update("k", lambda value: new if value == old else None) == new
    for entries in ([typed.get("k")], typed.get_many(["k"]), typed.get("", prefix=True), typed.scan("")):
        assert [entry.value for entry in entries] == [new]
    assert [entry.key for entry in (*typed.get("", prefix=True, keys_only=True), *typed.scan("", keys_only=True))] == [
        b"k"
    ] * 2
    with typed.mirror("") as mirror:
        assert mirror.get("k") == new


def test_undecodable_value_names_its_key_and_spares_the_others(kv):
    typed = kv.namespace("", values=JSON)
    with typed.watch("", prefix=True) as watch:
        kv.put("bad", "{")
        typed.put("good", 1)
        for operation in (lambda: typed.get("bad"), lambda: typed.update("bad", str), lambda: next(watch).value):
            with pytest.raises(UndecodableValue, match="value of bad"):
                operation()
        assert next(watch).value == 1
    with pytest.raises(TypeError, match=r"kvclient\.JSON"):
        kv.namespace("", values="yaml")


HOLDERS = {
    "lock": lambda typed: typed.lock("held"),
    "reader": lambda typed: typed.rwlock("held").read(),
    "writer": lambda typed: typed.rwlock("held").write(),
    "semaphore": lambda typed: typed.semaphore("held", 2),
    "election": lambda typed: typed.namespace("", values="bytes").election("held").campaign("10.0.0.7:80"),
    "election with a binary value": lambda typed: (
        typed.namespace("", values="bytes").election("held").campaign(b"\xff")
    ),
    "group": lambda typed: typed.group("held").join("7"),
}


@pytest.mark.long
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("values", [JSON, TEXT, Codec(str, lambda raw: str(int(raw)))], ids=["json", "text", "own"])
def test_typed_namespace_can_be_read_while_it_holds_something(kv, values, holder):
    typed = kv.namespace("", values=values)
    start = typed.put("data", "1").revision
    with typed.watch("", prefix=True, prev_kv=True) as watch, typed.mirror("") as earlier_mirror:
        with HOLDERS[holder](typed), typed.mirror("") as mirror:
            stored = kv.get("", prefix=True)
            listed = typed.get("", prefix=True)
            assert (listed[0].value, [entry.key for entry in listed]) == ("1", [entry.key for entry in stored])
            for entries in (
                typed.scan(""),
                typed.range("a", None),
                typed.get_many([entry.key for entry in stored]),
                [typed.get(entry.key) for entry in stored],
                typed.txn().then(Get("", prefix=True)).commit().results[0],
                [change.kv for change in typed.history("", prefix=True)],
                [listed[0], *(difference.new for difference in typed.diff("", start, prefix=True))],
                [listed[0], *(next(watch).kv for _ in listed[1:])],
            ):
                assert list(entries) == list(listed)
            assert earlier_mirror.wait_for(stored.revision)
            for each in mirror, earlier_mirror:
                assert dict(each.items()) == {entry.key.decode(): entry.value for entry in listed}
        assert next(watch).prev_kv == listed[1]


def test_undecodable_value_on_a_lease_is_still_an_error(kv):
    kv.put("held/1", "{", ttl=60)
    with pytest.raises(UndecodableValue):
        _ = kv.namespace("", values=JSON).get("", prefix=True)[0].value


def test_version():
    assert kvclient.__version__ == kvstore.__version__ == importlib.metadata.version("paxos-kvstore")


def test_uncommitted_transaction_has_no_truth_value():
    with Client("127.0.0.1:1") as client, pytest.raises(TypeError, match="commit"):
        bool(client.txn().when(Compare.exists("k")))


def test_ttl_of_zero_is_an_error_and_only_keys_may_have_none(kv):
    writes = (
        partial(kv.put, "k", ""),
        partial(kv.compare_and_swap, "k", "", ""),
        partial(kv.update, "k", lambda _: ""),
        partial(Put, "k", ""),
        partial(kv.incr, "n"),
    )
    named = (partial(create, "name") for create in (kv.lock, kv.rwlock, kv.election, kv.group))
    leases = (kv.lease, kv.grant_lease, partial(kv.semaphore, "name", 1), *named)
    for call, ttl in (*product(writes + leases, (0, timedelta())), *product(leases, [None])):
        with pytest.raises(ValueError, match="ttl must be a positive"):
            call(ttl=ttl)
    assert kv.get("k") is None
    for write in writes:
        write(ttl=None)
        assert not kv.get("k").lease


@pytest.mark.usefixtures("patient_short_waits")
def test_timeout_of_zero_does_not_wait_but_still_asks_the_server(kv):
    with pytest.raises(DeadlineExceeded, match="0 of 1 members"):
        kv.group("g").wait_for(1, timeout=0)
    assert kv.group("g").wait_for(0, timeout=0) == {}
    revision, mirror = kv.put("k", "").revision, kv.mirror("")
    assert [mirror.wait_for(revision, timeout=0), mirror.wait_for(2**62, timeout=0)] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("ttl", [None, 60])
def test_compare_and_swap_matches_json_that_another_program_wrote(kv, ttl):
    documents = kv.namespace("", values=JSON)
    kv.put("k", '{"b": 1, "a": 2}')
    kv.put("text", "not JSON")
    assert not documents.compare_and_swap("k", {"a": 2, "b": True}, 0, ttl=ttl)
    assert not documents.compare_and_swap("text", 1, 0, ttl=ttl)
    assert not documents.compare_and_swap("missing", 1, 0, ttl=ttl)
    assert documents.compare_and_swap("k", documents.get("k").value, 3, ttl=ttl)
    assert documents.get("k").value == 3
