"""Keys that end by themselves, large ranges, operators' calls: both clients, over everything that speaks the API."""

import hashlib

import pytest
from kvclient import Alarm, Compacted, Event, Put

# --- a time to live --------------------------------------------------------------------------------------------------


def test_a_key_with_a_time_to_live_ends_by_itself(client):
    client.put("session", "ada", ttl=2)
    with client.watch("session", start_revision=3) as watch:
        (lease,) = client.leases.all()
        assert client.get("session").lease == lease
        assert next(watch) == Event(b"session", 3, kv=None)
    assert client.leases.all() == ()


def test_compare_and_swap_with_a_time_to_live(client):
    """Where nothing is swapped, no lease is left behind."""
    assert client.compare_and_swap("leader", None, "ada", ttl=60) is True
    assert client.compare_and_swap("leader", None, "grace", ttl=60) is False
    assert client.compare_and_swap("leader", "ada", "grace", ttl=60) is True
    found = client.get("leader")
    assert found.value == b"grace"
    assert client.leases.time_to_live(found.lease).granted_ttl_s == 60
    assert len(client.leases.all()) == 2, "the first one's has nothing to do, and ends in a minute"


def test_a_put_in_a_transaction_may_have_a_lease(client):
    lease = client.leases.grant(60).lease_id
    client.txn().then(Put("a", "1", lease=lease)).commit()
    assert client.get("a").lease == lease


# --- large ranges ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_scan_sees_one_state_however_long_it_takes(client):
    for start in range(0, 1000, 100):
        client.txn().then(*(Put(f"k/{number:04}", b"x" * 3000) for number in range(start, start + 100))).commit()
    found = []
    for kv in client.scan("k/"):
        if not found:
            client.delete_prefix("k/")
            client.put("k/9999", "too late")
        found.append(kv.key)
    assert found == [b"k/%04d" % number for number in range(1000)]
    assert [kv.key for kv in client.scan("k/")] == [b"k/9999"]
    assert [kv.value for kv in client.scan("", keys_only=True)] == [b""]
    assert list(client.scan("nobody")) == []


# --- operators -------------------------------------------------------------------------------------------------------


def test_compaction_ends_what_needs_the_past(client):
    for value in "123":
        client.put("a", value)
    client.maintenance.compact(3, physical=True)
    assert client.get("a", revision=3).value == b"2"
    with pytest.raises(Compacted):
        client.get("a", revision=2)
    with client.watch("a", start_revision=2) as watch, pytest.raises(Compacted) as error:
        next(watch)
    assert error.value.compact_revision == 3
    with pytest.raises(Compacted):
        client.maintenance.compact(3)


def test_hashes_are_of_one_revision(client, store):
    client.put("a", "1")
    (first,) = client.maintenance.hash_kv()
    client.put("a", "2")
    (second,) = client.maintenance.hash_kv()
    assert (first.endpoint, first.revision, first.error) == (store, 2, None)
    assert first.hash != second.hash
    assert client.maintenance.hash_kv(2) == (first,)


def test_there_is_no_alarm(client):
    assert client.maintenance.alarms() == ()
    client.maintenance.disarm(Alarm(member_id=1, name="NOSPACE"))


def test_defragmenting_keeps_everything(client):
    client.put("a", "1")
    client.maintenance.defragment()
    assert client.get("a").value == b"1"


def test_a_snapshot_is_saved_whole(client, tmp_path):
    client.put("a", "1")
    steps = []
    path = tmp_path / "backup.db"
    size = client.maintenance.snapshot(path, progress=lambda done, left: steps.append((done, left)))
    data = path.read_bytes()
    assert len(data) == size == steps[-1][0]
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    assert list(tmp_path.iterdir()) == [path]
