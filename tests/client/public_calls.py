"""Uses of the client that together make every public call, for tests of what must hold for all of them.

Each use takes a blocking client, or a proxy of an asyncio one, of a cluster with one node. It works on a few keys, and
undoes everything else that it does. `test_growth` fails if a public call is missing here.
"""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from kvclient import DELETE, Compare, Delete, FailedPrecondition, Get, Increment, NotFound, Put, QuotaExceeded
from kvclient.types import Alarm

from tests.waiting import WAIT_S

TTL_S = 30 * 86_400  # so that expiry cleans up nothing

USES: dict[str, Callable[[Any], None]] = {}


def use(function: Callable[[Any], None]) -> Callable[[Any], None]:
    USES[function.__name__] = function
    return function


@use
def read_and_write(client) -> None:
    client.put("a", "1")
    client.get("a")
    client.get("a", serializable=True)
    client.get("", prefix=True)
    client.get_many(["a", "b"])
    client.range("a", "c")
    list(client.scan(""))
    client.compare_and_swap("a", "1", "2")
    client.update("a", lambda _: "3")
    client.incr("b")
    client.txn().when(Compare.exists("a")).then(Get("a"), Increment("b")).otherwise(Delete("b")).commit()
    client.delete_range("a", "c")
    namespace = client.namespace("app/", values="json")
    namespace.put("a", [1])
    namespace.close()


@use
def rewrite_with_a_ttl(client) -> None:
    client.put("a", "1", ttl=TTL_S)
    client.compare_and_swap("a", "1", "2", ttl=TTL_S)
    client.update("a", lambda _: "3", ttl=TTL_S)
    client.txn().then(Put("a", "1", ttl=TTL_S), Put("b", "1", ttl=TTL_S), Put("c", "1", ttl=TTL_S + 1)).commit()


@use
def take_a_ttl_away(client) -> None:
    for remove in (
        lambda: client.put("a", "2"),
        lambda: client.delete("a"),
        lambda: client.delete("", prefix=True),
        lambda: client.update("a", lambda _: DELETE),
        lambda: client.txn().then(Delete("a")).commit(),
    ):
        client.put("a", "1", ttl=TTL_S)
        remove()


@use
def count_with_a_ttl(client) -> None:
    client.incr("a", ttl=TTL_S)
    client.incr("a", ttl=TTL_S)
    client.delete("a")


@use
def fail_to_write_with_a_ttl(client) -> None:
    client.put("a", "text")
    assert not client.compare_and_swap("a", "other", "2", ttl=TTL_S)
    assert not client.txn().when(Compare.absent("a")).then(Put("a", "", ttl=TTL_S)).commit()
    with pytest.raises(NotFound):
        client.txn().then(Put("a", "", ttl=TTL_S), Put("b", "", lease=404)).commit()
    with pytest.raises(FailedPrecondition):
        client.incr("a", ttl=TTL_S)


@use
def look_back(client) -> None:
    before = client.put("a", "1").revision
    client.put("a", "2")
    client.put("b", "1", ttl=TTL_S)
    client.revision_at("0s")
    changes = client.history("a", since=before)
    list(changes)
    assert changes.compact_revision == 0
    (changes.close if hasattr(changes, "close") else changes.aclose)()
    client.diff("", before, prefix=True)
    client.rollback("", before, prefix=True)
    client.put_many({"a": "3"})
    client.copy("a", "copied")
    client.move("copied", "moved")


@use
def watch(client) -> None:
    with client.watch("a") as events:
        client.put("a", "1")
        assert events.next(timeout=WAIT_S).revision == events.revision
    client.watch("a").close()


@use
def mirror(client) -> None:
    with client.mirror("") as copy:
        assert copy.wait_for(client.put("a", "1").revision)
        assert (copy.snapshot().revision, copy.error) == (copy.revision, None)
        assert len(copy.items()) == len(copy.values()) > 0 <= copy.staleness
    client.mirror("").close()


@use
def live(client) -> None:
    with client.live("a/", dict, allow_empty=True) as settings:
        assert settings.wait_for(client.put("a/rate", "1").revision)
        assert (settings.value["rate"], settings.error) == (b"1", None)
        assert settings.revision > 0 <= settings.staleness
    client.live("a/", dict).close()


@use
def manage_a_lease(client) -> None:
    lease = client.grant_lease(TTL_S)
    client.put("a", "1", lease=lease)
    client.renew_lease(lease)
    client.get_lease(lease, keys=True)
    client.list_leases()
    client.revoke_lease(lease)


@use
def hold_a_lease(client) -> None:
    with client.lease(TTL_S) as lease:
        client.put("a", "1", lease=lease.lease_id)
        assert not lease.wait_until_lost(timeout=0)
    lease.acquire()
    assert lease.is_held
    lease.release()


@use
def lock(client) -> None:
    with client.lock("lock", TTL_S) as held:
        assert client.get(held.key).create_revision == held.fencing_token
        assert not client.lock("lock", TTL_S).acquire(blocking=False)
        assert not client.lock("lock", TTL_S).acquire(timeout=0.005)
    held.acquire()
    assert held.locked()
    held.release()


@use
def share_a_lock(client) -> None:
    semaphore, rwlock = client.semaphore("semaphore", 2, TTL_S), client.rwlock("rwlock", TTL_S)
    with semaphore:
        semaphore.acquire()
        assert semaphore.fencing_token > 0
        assert not semaphore.acquire(blocking=False)
        semaphore.release()
    with rwlock.read():
        assert not rwlock.write().acquire(blocking=False)


@use
def elect(client) -> None:
    election = client.election("election", TTL_S)
    observer = election.observe()
    with election.campaign("a") as leadership:
        leadership.proclaim("b")
        assert next(observer) == election.leader()
    observer.close()


@use
def join_a_group(client) -> None:
    group = client.group("group", TTL_S)
    changes = group.watch()
    with group.join() as member:
        assert next(changes) == group.members() == group.wait_for(1) == {member.member_id: b""}
        assert not member.wait_until_lost(timeout=0)
    member.acquire()
    assert member.is_held
    member.release()
    changes.close()


@use
def inspect_the_cluster(client) -> None:
    assert len(client.status()) == len(client.members()) == len(client.endpoints)
    client.maintenance.alarms()
    client.maintenance.hash_kv()
    client.maintenance.callers()
    client.maintenance.usage()
    client.maintenance.read_log(0)
    client.maintenance.download_snapshot(len, restart=list)
    client.maintenance.record_backup(client.status()[0].cluster_id)


@use
def maintain(client) -> None:
    client.maintenance.compact(client.put("a", "1").revision)
    client.maintenance.disarm(Alarm(1, "NOSPACE"))
    client.maintenance.move_leader(1)
    client.maintenance.defragment()
    client.cluster.finalize_upgrade()
    with TemporaryDirectory() as directory:
        client.maintenance.snapshot(Path(directory) / "backup")


@use
def limit_a_folder(client) -> None:
    client.quotas.set("limited/", bytes_max=1)
    with pytest.raises(QuotaExceeded):
        client.put("limited/a", "1")
    client.quotas.list()
    client.quotas.remove("limited/")


@use
def change_members(client) -> None:
    member_id = client.cluster.add_member("127.0.0.1:1", learner=True).member_id
    client.cluster.update_member(member_id, "127.0.0.1:2")
    with pytest.raises(FailedPrecondition):
        client.cluster.promote_member(member_id)
    client.cluster.remove_member(member_id)


@use
def manage_users(client) -> None:
    auth = client.auth
    auth.add_user("ada", None)
    auth.change_password("ada", "secret")
    auth.add_role("reader")
    auth.grant_role("ada", "reader")
    auth.grant_permission("reader", "read", "a")
    assert auth.users()
    assert auth.user_roles("ada") == auth.roles()
    assert auth.role_permissions("reader")
    auth.revoke_permission("reader", "a")
    auth.revoke_role("ada", "reader")
    auth.delete_role("reader")
    auth.delete_user("ada")
    with pytest.raises(FailedPrecondition):  # there is no root user
        auth.enable()
    auth.disable()
    auth.status()
