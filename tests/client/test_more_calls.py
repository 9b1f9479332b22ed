"""The maintenance API against kvstore and etcd."""

import hashlib

import pytest
from kvclient import Alarm, Compacted, Event, Put


def test_put_with_ttl_expires(client):
    client.put("session", "ada", ttl=2)
    with client.watch("session", start_revision=3) as watch:
        (lease,) = client.leases.all()
        assert client.get("session").lease == lease
        assert next(watch) == Event(b"session", 3, kv=None)
    assert client.leases.all() == ()


def test_compare_and_swap_with_ttl(client):
    assert client.compare_and_swap("leader", None, "ada", ttl=60) is True
    assert client.compare_and_swap("leader", None, "grace", ttl=60) is False
    assert client.compare_and_swap("leader", "ada", "grace", ttl=60) is True
    item = client.get("leader")
    assert item.value == b"grace"
    assert client.leases.time_to_live(item.lease).granted_ttl_s == 60
    assert len(client.leases.all()) == 2, "only the failed swap revokes its lease"


def test_transaction_put_with_lease(client):
    lease = client.leases.grant(60).lease_id
    client.txn().then(Put("a", "1", lease=lease)).commit()
    assert client.get("a").lease == lease


@pytest.mark.slow
def test_scan_reads_a_single_revision(client):
    for start in range(0, 1000, 100):
        client.txn().then(*(Put(f"k/{number:04}", b"x" * 3000) for number in range(start, start + 100))).commit()
    keys = []
    for kv in client.scan("k/"):
        if not keys:
            client.delete_prefix("k/")
            client.put("k/9999", "too late")
        keys.append(kv.key)
    assert keys == [b"k/%04d" % number for number in range(1000)]
    assert [kv.key for kv in client.scan("k/")] == [b"k/9999"]
    assert [kv.value for kv in client.scan("", keys_only=True)] == [b""]
    assert list(client.scan("missing")) == []


def test_compaction_fails_older_reads_and_watches(client):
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


def test_hash_kv(client, store):
    client.put("a", "1")
    (first,) = client.maintenance.hash_kv()
    client.put("a", "2")
    (second,) = client.maintenance.hash_kv()
    assert (first.endpoint, first.revision, first.error) == (store, 2, None)
    assert first.hash != second.hash
    assert client.maintenance.hash_kv(2) == (first,)


def test_alarms_on_a_healthy_cluster(client):
    assert client.maintenance.alarms() == ()
    client.maintenance.disarm(Alarm(member_id=1, name="NOSPACE"))


def test_defragment_preserves_data(client):
    client.put("a", "1")
    client.maintenance.defragment()
    assert client.get("a").value == b"1"


def test_snapshot_has_valid_checksum(client, tmp_path):
    client.put("a", "1")
    steps = []
    path = tmp_path / "backup.db"
    size = client.maintenance.snapshot(path, progress=lambda *byte_counts: steps.append(byte_counts))
    data = path.read_bytes()
    assert len(data) == size == steps[-1][0]
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    assert list(tmp_path.iterdir()) == [path]
