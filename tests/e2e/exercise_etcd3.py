"""Exercises the whole python-etcd3 API in a loop against the HOST:PORT in the first argument.

`test_etcd_clients.py` runs this script in its own process, because etcd3's old generated modules need protobuf's
pure-Python implementation. The script prints the round number after each round, and exits when standard input closes.
"""

import io
import sys
import threading
from collections.abc import Callable
from hashlib import sha256
from queue import Queue

import etcd3


def check_keys(client: etcd3.Etcd3Client, prefix: str) -> None:
    client.put(f"{prefix}a", "1")
    assert client.put(f"{prefix}a", "2", prev_kv=True).prev_kv.value == b"1"
    value, metadata = client.get(f"{prefix}a")
    assert (value, metadata.key, metadata.version) == (b"2", f"{prefix}a".encode(), 2)
    assert client.get(f"{prefix}absent") == (None, None)
    assert client.put_if_not_exists(f"{prefix}b", "3")
    assert not client.put_if_not_exists(f"{prefix}b", "4")
    assert client.replace(f"{prefix}b", "3", "5")
    assert not client.replace(f"{prefix}b", "3", "6")
    descending = client.get_prefix(prefix, sort_order="descend", sort_target="key")
    assert [value for value, _ in descending] == [b"5", b"2"]
    assert [value for value, _ in client.get_range(f"{prefix}a", f"{prefix}b")] == [b"2"]
    assert {f"{prefix}a".encode(), f"{prefix}b".encode()} <= {metadata.key for _, metadata in client.get_all()}
    assert client.delete(f"{prefix}a")
    assert not client.delete(f"{prefix}a")
    assert client.delete_prefix(prefix).deleted == 1


def check_transactions(client: etcd3.Etcd3Client, prefix: str) -> None:
    ops = client.transactions
    client.put(f"{prefix}a", "1")
    succeeded, (entries, nested) = client.transaction(
        compare=[ops.value(f"{prefix}a") == "1", ops.version(f"{prefix}a") > 0, ops.create(f"{prefix}absent") == "0"],
        success=[ops.get(f"{prefix}a"), ops.txn(compare=[], success=[ops.put(f"{prefix}a", "2")], failure=[])],
        failure=[ops.delete(f"{prefix}a")],
    )
    assert succeeded
    assert entries[0][0] == b"1"
    assert nested.response_txn.succeeded
    assert client.get(f"{prefix}a")[0] == b"2"


def check_watches(client: etcd3.Etcd3Client, prefix: str) -> None:
    revision = client.put(f"{prefix}a", "1").header.revision
    events, cancel = client.watch_prefix(prefix, start_revision=revision, prev_kv=True)
    client.put(f"{prefix}a", "2")
    client.delete(f"{prefix}a")
    received = [next(events) for _ in range(3)]
    assert [type(event).__name__ for event in received] == ["PutEvent", "PutEvent", "DeleteEvent"]
    assert [event.value for event in received] == [b"1", b"2", b""]
    assert received[2].prev_value == b"2"
    cancel()

    responses: Queue[etcd3.watch.WatchResponse] = Queue()
    watch_id = client.add_watch_callback(f"{prefix}b", responses.put)
    threading.Timer(0.0, client.put, (f"{prefix}c", "3")).start()
    assert client.watch_once(f"{prefix}c", timeout=30, start_revision=revision).value == b"3"
    client.put(f"{prefix}b", "4")
    assert responses.get(timeout=30).events[0].value == b"4"
    client.cancel_watch(watch_id)


def check_leases(client: etcd3.Etcd3Client, prefix: str) -> None:
    lease = client.lease(ttl=600)
    client.put(f"{prefix}a", "1", lease=lease)
    assert lease.granted_ttl == 600
    assert 0 < lease.remaining_ttl <= 600
    assert list(lease.keys) == [f"{prefix}a".encode()]
    (renewal,) = lease.refresh()
    assert renewal.TTL == 600
    lease.revoke()
    assert client.get(f"{prefix}a") == (None, None)
    assert lease.remaining_ttl == -1


def check_locks(client: etcd3.Etcd3Client, prefix: str) -> None:
    with client.lock(prefix, ttl=600) as lock:
        assert lock.is_acquired()
        lock.refresh()
        other = client.lock(prefix, ttl=600)
        threading.Timer(0.0, lock.release).start()
        assert other.acquire(timeout=30)
        assert other.release()


def check_cluster(client: etcd3.Etcd3Client, _prefix: str) -> None:
    members = {member.id: member for member in client.members}
    assert sorted(members) == [1, 2, 3]
    status = client.status()
    assert status.leader is None or status.leader.id in members  # None during an election
    assert status.db_size > 0
    assert members[1].name == "node1"


def check_maintenance(client: etcd3.Etcd3Client, prefix: str) -> None:
    client.put(prefix, "1")
    client.defragment()
    assert client.hash() >= 0
    snapshot = io.BytesIO()
    client.snapshot(snapshot)
    content = snapshot.getvalue()
    assert sha256(content[:-32]).digest() == content[-32:]


def check_compaction_and_alarms(client: etcd3.Etcd3Client) -> None:
    client.compact(client.put("etcd3/compacted", "1").header.revision, physical=True)
    assert list(client.list_alarms()) == []
    assert [alarm.member_id for alarm in client.create_alarm(member_id=1)] == [1]
    assert [alarm.member_id for alarm in client.list_alarms()] == [1]
    assert [alarm.member_id for alarm in client.disarm_alarm(member_id=1)] == [1]
    assert list(client.list_alarms()) == []


CHECKS: list[Callable[[etcd3.Etcd3Client, str], None]] = [
    check_keys, check_transactions, check_watches, check_leases, check_locks, check_cluster, check_maintenance,
]  # fmt: skip


def main() -> None:
    host, _, port = sys.argv[1].rpartition(":")
    stdin_closed = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stdin_closed.set()), daemon=True).start()
    rounds = 0
    with etcd3.client(host=host, port=int(port), timeout=30) as client:
        check_compaction_and_alarms(client)  # only once, because these would disturb concurrent clients
        while not stdin_closed.is_set():
            rounds += 1
            for check in CHECKS:
                check(client, f"etcd3/{check.__name__}/{rounds}/")
            print(rounds, flush=True)


if __name__ == "__main__":
    main()
