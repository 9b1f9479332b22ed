"""`kv-admin import-etcd` copies a real etcd exactly, even while it is written to and compacted."""

import json
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from kvclient import Client, Compacted, KvError, PermissionDenied, Put
from kvclient.errors import AuthenticationFailed, Unauthenticated

from kvstore.admin.errors import AdminError
from kvstore.admin.import_etcd import import_etcd
from kvstore.admin.restore import restore
from kvstore.api.auth.root_reset import schedule_root_password_reset
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.cli.test_admin import admin
from tests.client.etcd import etcd
from tests.e2e.clusters import kv_admin
from tests.e2e.etcdctl import Etcdctl
from tests.e2e.nodes import unstarted_nodes
from tests.state.helpers import get
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.needs("etcd")]


@pytest.fixture(scope="module")
def source() -> Iterator[Client]:
    # `exactly_once=False` turns off the batching of calls on one stream, which etcd does not support.
    with etcd() as server, Client(server.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
        client.grant_lease(900, lease_id=7)
        client.grant_lease(800, lease_id=8)  # has no keys
        for number in range(60):
            client.put(f"key/{number * 7 % 40:02}", str(number), lease=7 if number % 3 == 0 else 0)
        for key, value in ((b"\0", b""), (b"\xff\xff", bytes(range(256)) * 5000), (b"deleted", b"")):
            client.put(key, value)
        client.delete("deleted")  # so that no live key has the newest revision
        yield client


def restored(backup: Path) -> "closing[Store]":
    restore(backup, backup.with_name("data"), bump_revision=0)
    return closing(Store(open_state(backup.with_name("data") / "state.db")))


def fields(pairs) -> list[tuple]:
    return [(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in pairs]


def test_restored_node_continues_where_etcd_stopped(source: Client, tmp_path: Path) -> None:
    backup, expected = tmp_path / "etcd.db", source.get("", prefix=True)
    summary = json.loads(kv_admin("import-etcd", source.endpoints[0], backup, "-o", "json"))
    assert summary.pop("not_imported")  # names the kinds of data that an import never copies
    assert not summary.pop("auth_enabled")
    assert summary == {"revision": expected.revision, "keys": expected.count, "leases": 2, "source_changed": False}
    assert backup.stat().st_mode & 0o777 == 0o600
    with unstarted_nodes(tmp_path, count=1) as nodes, Client(nodes[1].client_address, timeout=WAIT_S) as client:
        restore(backup, nodes[1].directory, bump_revision=0)
        nodes[1].start("--listen-peer", nodes[1].peer_address).wait_voting()
        assert client.get("", prefix=True) == expected
        assert [client.get_lease(lease).granted_ttl_s for lease in client.list_leases()] == [800, 900]
        with pytest.raises(Compacted):
            client.get("key/00", revision=expected.revision - 1)

        client.put("key/00", "new")
        with client.watch("key/00", start_revision=expected.revision + 1, prev_kv=True) as watch:
            event, old = next(watch), source.get("key/00")
        assert (event.revision, event.prev_kv, event.kv.version) == (expected.revision + 1, old, old.version + 1)
        client.maintenance.compact(client.revoke_lease(7))
        assert {kv.key for kv in client.get("", prefix=True)} == {kv.key for kv in expected if not kv.lease} | {
            b"key/00"
        }
        kv_admin("check", nodes[1].directory)


def test_source_is_written_and_compacted_after_every_page(source: Client, tmp_path: Path) -> None:
    steps, keys_by_revision = count(), {}
    source.put("ends meanwhile", "", lease=source.grant_lease(900, lease_id=9).lease_id)

    def write_during_import(stage: str, done: int, _total: int) -> None:
        step = next(steps)
        if (stage, done) == ("copying leases", 1):
            source.revoke_lease(9)
        source.delete(f"key/{step:02}")
        for key in (f"early/{step}", f"late/{step}", "\0"):
            revision = source.put(key, str(step)).revision
        source.maintenance.compact(revision)
        keys_by_revision[revision] = fields(source.get("", prefix=True))

    summary = import_etcd(source, tmp_path / "etcd.db", progress=write_during_import)

    assert summary.source_changed
    with restored(tmp_path / "etcd.db") as store:
        assert fields(store.range(get(b"\0", b"\0")).kvs) == keys_by_revision[store.revision]
        assert store.leases.get(9).ttl_s == 2  # the minimum TTL, because the lease ended during the import


def test_command_fails_but_keeps_the_file_if_etcd_is_written_to(source, tmp_path, monkeypatch):
    def import_during_a_write(client, backup, **_options):
        return import_etcd(client, backup, progress=lambda *_: source.put("k", "later"))

    source.put("k", "v")
    monkeypatch.setattr("kvstore.cli.admin.import_etcd.import_etcd", import_during_a_write)
    assert admin("import-etcd", source.endpoints[0], tmp_path / "etcd.db").exit_code == 1
    assert (tmp_path / "etcd.db").exists()


@pytest.mark.parametrize("drop_puts", [True, False], ids=["puts lost", "deletes lost"])
def test_comparison_finds_lost_events(source: Client, tmp_path: Path, monkeypatch, drop_puts: bool) -> None:
    """The import's watch is made to drop one kind of event, so its copy ends up wrong."""
    watch = source.watch
    monkeypatch.setattr(
        source, "watch", lambda key, prefix: watch(key, prefix=prefix, puts=not drop_puts, deletes=drop_puts)
    )
    source.put(b"\xff\xff\xff", "")

    def write_during_import(stage: str, done: int, total: int) -> None:
        if stage == "copying" and done == total:
            source.put("other", "")
            source.delete(b"\xff\xff\xff")
            # The last change must be one that the watch delivers, or the import would wait for it and time out.
            if not drop_puts:
                source.put("other", "")

    with pytest.raises(AdminError, match="differs from etcd"):
        import_etcd(source, tmp_path / "etcd.db", progress=write_during_import)
    assert not list(tmp_path.iterdir())


def test_empty_source_existing_file_and_lost_source(tmp_path: Path) -> None:
    backup = tmp_path / "etcd.db"
    with etcd() as server, Client(server.endpoint(1), timeout=WAIT_S, exactly_once=False) as client:
        import_etcd(client, backup)
        with pytest.raises(AdminError, match="already exists"):
            import_etcd(client, backup)
        with Client(server.endpoint(1), timeout=1, exactly_once=False) as impatient, pytest.raises(KvError):
            import_etcd(impatient, tmp_path / "other.db", progress=lambda *_: server.stop())
    assert list(tmp_path.iterdir()) == [backup]
    with restored(backup) as store:
        assert store.revision == 1


@pytest.mark.needs("etcdctl")
def test_restoring_an_etcd_snapshot_points_to_the_import(source: Client, tmp_path: Path) -> None:
    Etcdctl(source.endpoints[0])("snapshot", "save", str(tmp_path / "snapshot.db"))
    with pytest.raises(AdminError, match=r"is an etcd snapshot.*import-etcd"):
        restore(tmp_path / "snapshot.db", tmp_path / "data")


@pytest.mark.slow
def test_cluster_with_authentication_stays_closed_until_passwords_are_set(tmp_path: Path) -> None:
    def connect(endpoint: str, user: str | None = None, password: str | None = None) -> Client:
        return Client(endpoint, user=user, password=password, timeout=WAIT_S, exactly_once=False)

    with etcd() as server, connect(server.endpoint(1)) as client:
        client.put("app/key", "value")
        for user in ("root", "app"):
            client.auth.add_user(user, "old")
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.grant_permission("app", access="read", key="app/", prefix=True)
        client.auth.enable()
        with connect(server.endpoint(1), "root", "old") as root:
            assert import_etcd(root, tmp_path / "etcd.db").auth_enabled
    with unstarted_nodes(tmp_path, count=1) as nodes:
        node, endpoint = nodes[1], nodes[1].client_address
        restore(tmp_path / "etcd.db", node.directory)
        schedule_root_password_reset(node.directory, "new")
        node.start("--listen-peer", node.peer_address).wait_voting()
        block_until(lambda: not (node.directory / "reset-root-password").exists())
        with connect(endpoint) as anonymous, pytest.raises(Unauthenticated):
            anonymous.get("app/key")
        with connect(endpoint, "app", "old") as app, pytest.raises(AuthenticationFailed):
            app.get("app/key")
        with connect(endpoint, "root", "new") as root:
            root.auth.change_password("app", "new")
        with connect(endpoint, "app", "new") as app:
            assert app.get("app/key").value == b"value"
            with pytest.raises(PermissionDenied):
                app.put("app/key", "other")
        kv_admin("check", node.directory)
        with connect(endpoint, "root", "new") as root:  # kvstore is a source too, and describes root's role differently
            assert import_etcd(root, tmp_path / "kvstore.db").auth_enabled


def test_etcd_does_not_count_all_remaining_keys_for_each_page(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("kvstore.admin.import_etcd._PAGE_KEYS_MAX", 5)
    with etcd() as server, Client(server.endpoint(1), timeout=WAIT_S) as client:
        for folder in range(20):
            client.txn().then(*(Put(f"{folder}/{number}", "") for number in range(100))).commit()
        read, counts = client.range, []

        def read_and_record(*arguments, **options):
            page = read(*arguments, **options)
            counts.append(page.count)
            return page

        monkeypatch.setattr(client, "range", read_and_record)
        assert import_etcd(client, tmp_path / "etcd.db").keys == 2000
    assert sum(counts) < 80 * 2000  # two passes that ask for all the rest count a key 400 times
