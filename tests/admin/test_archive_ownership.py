"""Who may write to an archive, and who decides what is deleted from it."""

import errno
import re
import shutil
import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import psutil
import pytest
from kvclient import Client, PermissionDenied, Unavailable
from kvclient.errors import AuthenticationFailed, Code

from kvstore.admin.archive_files import MANIFEST, RETENTION, Manifest, read_retention_s
from kvstore.admin.archiver.steps import Archiver
from kvstore.admin.errors import AdminError
from kvstore.admin.file_systems import LocalDirectory
from kvstore.admin.object_store import StorageRefused
from kvstore.net.ports import free_base_port
from tests.admin.archives import Rig, rigged
from tests.admin.test_slow_storage import started
from tests.cli.test_admin import admin
from tests.metrics import scrape
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.kv_cluster(nodes=1, auto_compaction_retention="0")


@pytest.fixture(autouse=True)
def _patient_commands(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.archive.Client", partial(Client, timeout=WAIT_S))


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "archive"


@pytest.fixture
def rig(kv_client, directory):
    with rigged(kv_client, str(directory)) as rig:
        yield rig


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


# The retention


@pytest.fixture
def once(kv_cluster, rig, directory, caplog):
    """Provide a function that runs `archive --once` after each of some days, and returns the number of bases."""

    def run(*options: str, days: int = 1, status: int = 0) -> int:
        for _ in range(days):
            rig.clock_offset_h += 24.1
            rig.client.put("k", "v")
            before = {*rig.files("base"), *rig.files("log")}
            caplog.clear()
            result = admin("archive", kv_cluster.endpoint(1), directory, "--once", "--base-hours=24", *options)
            assert result.exit_code == status, result.output
            assert ("pruning" in caplog.text) == bool(before - {*rig.files("base"), *rig.files("log")})
        return len(rig.files("base"))

    return run


@pytest.mark.long
@pytest.mark.parametrize("accident", ["none", "manifest lost", "others lost", "others damaged"])
def test_only_the_flag_shortens_the_retention(once, directory, caplog, accident):
    once("--keep-hours=720")
    if accident == "manifest lost":
        (directory / MANIFEST).unlink()
    for path in set(directory.glob("*.json")) - {directory / MANIFEST}:
        if accident == "others lost":  # as in an archive of a build that recorded no retention
            path.unlink()
        elif accident == "others damaged":
            path.write_text('{"keep_s": false}')
    assert once(days=5, status=accident.startswith("others")) == 6
    assert ("--keep-hours" in caplog.text) == accident.startswith("others")
    assert once("--keep-hours=24") == 3
    assert once(days=2) == 3


@pytest.mark.slow
@pytest.mark.parametrize("keep_s", [None, 24 * 3600])
def test_unreadable_retention_counts_as_damaged(rig, monkeypatch, keep_s):
    rig.start(keep_s=3600)
    rig.step()
    stored = rig.storage.read(RETENTION)
    refusals = []

    def read(name):
        """Refuse the stored file until it is replaced, as S3 does with an object in Glacier."""
        content = rig.storage.read(name)
        if content == stored:
            refusals.append(name)
            raise StorageRefused("InvalidObjectState")
        return content

    monkeypatch.setattr(rig.location, "read", read)
    rig.start(keep_s=keep_s)
    assert refusals
    revision = rig.client.put("k", "a").revision
    rig.archiver.follow()
    assert rig.restore(revision)[1] == {"k": "a"}
    assert ("prune" in rig.archiver.reconcile().due) == (keep_s is None)
    assert read_retention_s(rig.storage) == (keep_s or 3600)


@pytest.mark.slow
def test_new_archive_keeps_two_days(once):
    assert once(days=6) == 4


@pytest.mark.slow
def test_running_archiver_records_the_retention_again_in_an_emptied_archive(rig, directory):
    rig.start(keep_s=720 * 3600)
    rig.step()
    shutil.rmtree(directory)
    rig.put("a")
    rig.start()
    assert rig.metric("keep_seconds") == 720 * 3600


# Refusals


@pytest.fixture
def clone(kv_cluster, rig, tmp_path) -> Iterator[Client]:
    """Provide a client of a copy of the node, which has all that is archived so far, and a write of its own."""
    rig.start()
    rig.put("original")
    with InProcessCluster(tmp_path / "clone", nodes=1) as other:
        other.kill(1)
        kv_cluster.kill(1)
        shutil.rmtree(other.node_dir(1))
        shutil.copytree(kv_cluster.node_dir(1), other.node_dir(1), ignore=shutil.ignore_patterns("*.sock"))
        other.restart(1)
        other.wait_settled()
        with Client(other.endpoints, timeout=WAIT_S) as client:
            client.put("k", "clone")
            yield client


@pytest.mark.slow
def test_archiver_of_a_clone_is_refused_and_writes_nothing(rig, clone, directory):
    before = contents(directory)

    class OwnerRenews(Event):
        def wait(self, timeout=None):
            manifest = Manifest.read(rig.storage)
            manifest._replace(renewals=manifest.renewals + 1).write(rig.storage)
            before[MANIFEST] = rig.storage.read(MANIFEST)
            return False

    with pytest.raises(AdminError, match="stop it or use another URL"):
        Archiver(clone, rig.location, keep_s=0).run(OwnerRenews())
    assert contents(directory) == before
    assert rig.restore()[1] == {"k": "original"}


@pytest.mark.slow
def test_clone_does_not_take_over_from_a_stopped_archiver_unless_it_is_declared_moved(rig, clone, directory):
    rig.archiver.ownership.give_up()
    before = contents(directory)
    with pytest.raises(AdminError, match="If it is a clone") as refusal:
        Archiver(clone, rig.storage, keep_s=0).run(Event(), once=True)
    assert contents(directory) == before

    Path(re.search(r"delete (\S+),", str(refusal.value))[1]).unlink()
    for _ in range(2):
        Archiver(clone, rig.storage).run(Event(), once=True)
    assert rig.restore()[1] == {"k": "clone"}


@pytest.mark.slow
def test_loopback_address_on_another_machine_is_another_address(rig, monkeypatch):
    rig.start()
    monkeypatch.setattr(socket, "gethostname", lambda: "clone")
    with pytest.raises(AdminError, match="If it is a clone"):
        rig.start()


@pytest.mark.slow
def test_member_that_keeps_one_of_its_addresses_is_no_clone(rig, monkeypatch):
    rig.start()
    members = Client.members

    def with_other_client_url(client, **options):
        (member,) = members(client, **options)
        (url,) = member.client_urls
        return (replace(member, client_urls=(url.replace("127.0.0.1", "localhost"), "http://localhost:1")),)

    monkeypatch.setattr(Client, "members", with_other_client_url)
    rig.start()


@pytest.mark.slow
def test_running_archiver_follows_a_cluster_that_moves(rig, monkeypatch):
    rig.start()
    monkeypatch.setattr(socket, "gethostname", lambda: "renamed")
    rig.put("a")
    rig.start()
    revision = rig.put("b")
    assert rig.restore() == (revision, {"k": "b"})


@pytest.mark.slow
@pytest.mark.parametrize("free_bytes", [0, 1000], ids=["no claim fits", "no segment fits"])
def test_lower_retention_gets_an_archiver_on_a_full_disk_going(rig, directory, monkeypatch, free_bytes):
    rig.start()
    for value in "abcd":
        rig.put(value, hours=7)
    capacity_bytes = sum(map(len, contents(directory).values())) + free_bytes
    write = LocalDirectory.write

    def write_if_it_fits(self, retry, name, content, progress):
        size_bytes = len(content) if isinstance(content, bytes) else content.stat().st_size
        if sum(map(len, contents(directory).values())) + size_bytes > capacity_bytes:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(self, retry, name, content, progress)

    monkeypatch.setattr(LocalDirectory, "write", write_if_it_fits)
    revision = rig.client.put("k", "e" * 2000).revision
    bases = rig.files("base")
    with pytest.raises(StorageRefused, match="No space"):
        Archiver(rig.client, rig.storage, takeover_s=0).run(Event(), once=True)
    assert rig.files("base") == bases
    Archiver(rig.client, rig.storage, takeover_s=0, keep_s=3600).run(Event(), once=True)
    assert rig.restore() == (revision, {"k": "e" * 2000})


@pytest.mark.slow
def test_only_an_archive_that_is_up_to_date_counts_as_a_backup(kv_cluster, rig):
    record = kv_cluster.node_dir(1) / "last-backup"
    rig.location.denied = {"write base"}
    rig.start()
    rig.put("a")
    assert not record.exists()

    rig.location.denied.clear()
    rig.monotonic_s += 1000
    rig.step()
    assert scrape(kv_cluster.endpoint(1))("kvstore_last_backup_timestamp_seconds")

    record.unlink()
    rig.monotonic_s += 3600
    rig.clock_offset_h += 1
    rig.archiver.reconcile()  # nothing has been copied for an hour
    assert not record.exists()
    rig.step()
    assert record.exists()


@pytest.mark.slow
@pytest.mark.parametrize("successor", ["another/1", ""], ids=["running", "finished"])
@pytest.mark.parametrize("work", ["segment", "base", "prune", "drill"])
def test_archiver_that_was_replaced_while_it_paused_writes_nothing(rig, directory, successor, work):
    rig.start(keep_s=0 if work == "prune" else 1e6, drill_interval_s=3600 * (work == "drill"))
    rig.location.denied = {"delete"}
    rig.put("a")
    rig.put("b", hours=7)
    rig.location.denied.clear()
    rig.monotonic_s += 1000
    rig.clock_offset_h += {"base": 7, "drill": 2}.get(work, 0)
    rig.archiver.follow()
    assert rig.archiver.reconcile().due == {work} - {"segment"}
    rig.client.put("k", "c")

    manifest = Manifest.read(rig.storage)
    manifest._replace(owner=successor, renewals=manifest.renewals + 5).write(rig.storage)
    before = contents(directory)
    for step in (rig.archiver.maintain, rig.archiver.follow):
        with suppress(AdminError):
            step()
    assert contents(directory) == before


@pytest.mark.slow
def test_archiver_that_is_overtaken_while_it_starts_writes_nothing(rig, kv_client, directory):
    first, written = Rig(kv_client, str(directory)), {}
    rig.location.meanwhile["list"] = lambda: (first.start(), written.update(contents(directory)))
    with pytest.raises(AdminError, match="stop it or use another URL"):
        rig.start(keep_s=0)
    assert contents(directory) == written


# Giving up the claim


def with_log_reader(client: Client, read_log) -> SimpleNamespace:
    calls = {"snapshot": client.maintenance.snapshot, "record_backup": client.maintenance.record_backup}
    return SimpleNamespace(members=client.members, maintenance=SimpleNamespace(read_log=read_log, **calls))


@contextmanager
def running(client: Client, rig: Rig) -> Iterator[Future[None]]:
    archiver, stop = Archiver(client, rig.storage, interval_s=0.02), Event()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(archiver.run, stop)
        try:
            block_until(lambda: rig.files("base") and archiver.report.is_whole)
            yield future
        finally:
            stop.set()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["password", "role", "user"])
def test_denied_archiver_exits_and_leaves_no_claim(kv_cluster, kv_client, rig, change):
    kv_client.auth.add_role("root")
    for name in ("root", "archiver"):
        kv_client.auth.add_user(name, password="secret")
        kv_client.auth.grant_role(name, "root")
    kv_client.auth.enable()
    connect = partial(Client, kv_cluster.endpoints, password="secret", timeout=WAIT_S)
    with connect(user="root") as root, connect(user="archiver") as client, running(client, rig) as archiver:
        if change == "password":
            root.auth.change_password("archiver", "changed")
        elif change == "role":
            root.auth.revoke_role("archiver", "root")
        else:
            root.auth.delete_user("archiver")
        assert isinstance(archiver.exception(WAIT_S), AuthenticationFailed | PermissionDenied)
    assert not Manifest.read(rig.storage).owner


@pytest.mark.slow
@pytest.mark.parametrize("second", ["none", "finishes", "stays"])
def test_archiver_that_is_cut_off_makes_way(kv_client, rig, second):
    is_cut_off = Event()

    def read_log(first_slot):
        if is_cut_off.is_set():
            raise Unavailable(code=Code.UNAVAILABLE, message="cut off", endpoint="node")
        return kv_client.maintenance.read_log(first_slot)

    with running(with_log_reader(kv_client, read_log), rig) as first:
        is_cut_off.set()
        block_until(lambda: Manifest.read(rig.storage).is_cut_off)
        kv_client.put("k", "a")
        if second == "finishes":
            Archiver(kv_client, rig.storage).run(Event(), once=True)
        elif second == "stays":
            rig.start()
        is_cut_off.clear()
        revision = kv_client.put("k", "b").revision
        if second == "stays":
            block_until(lambda: rig.archiver.follow() and first.done())
            assert "stop it or use another URL" in str(first.exception())
        block_until(lambda: any(file.revision == revision for file in rig.files("log")))
        assert (rig.restore()[1], rig.warnings, len(rig.files("start"))) == ({"k": "b"}, [], 1)


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
def test_cut_off_archiver_makes_way_after_an_election_unless_a_sole_node_may_have_been_copied(tmp_path, nodes):
    """Whoever copies a sole node stops it, and so cuts off its archiver. The copy looks like the restarted node."""
    is_cut_off = Event()

    def read_log(first_slot):
        if is_cut_off.is_set():
            raise Unavailable(code=Code.UNAVAILABLE, message="cut off", endpoint="node")
        return client.maintenance.read_log(first_slot)

    with (
        InProcessCluster(tmp_path / "other", nodes=nodes) as cluster,
        Client(cluster.endpoints, timeout=WAIT_S) as client,
        rigged(client, str(tmp_path / "archive")) as rig,
        running(with_log_reader(client, read_log), rig),
    ):
        is_cut_off.set()
        block_until(lambda: Manifest.read(rig.storage).is_cut_off)
        leader = cluster.wait_settled()
        cluster.kill(leader)
        cluster.restart(leader)
        cluster.wait_settled()
        second = Archiver(client, rig.storage, interval_s=0.02, takeover_s=WAIT_S)
        if nodes == 1:
            with pytest.raises(AdminError, match="stop it or use another URL"):
                second.run(Event(), once=True)
        else:
            second.run(Event(), once=True)


@pytest.mark.slow
def test_waiting_archiver_takes_over_as_soon_as_the_claim_is_given_up(rig):
    class OwnerGivesUp(Event):
        def wait(self, timeout=None):
            manifest = Manifest.read(rig.storage)
            manifest._replace(owner="", renewals=manifest.renewals + 1).write(rig.storage)
            return False

    rig.start()
    rig.put("a")
    rig.client.put("k", "b")
    Archiver(rig.client, rig.storage, takeover_s=WAIT_S).claim(OwnerGivesUp())
    assert rig.restore()[1] == {"k": "b"}


# The metrics port


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("sent", [b"", b"GET /metrics HTTP/1.1\r\n"], ids=["idle", "unfinished"])
def test_connections_to_the_metrics_port_stop_nothing(kv_cluster, rig, directory, sent):
    port = free_base_port(nodes=1)
    with (
        started("archive", kv_cluster.endpoint(1), directory, "--metrics-port", int(port)) as archiver,
        ExitStack() as connections,
    ):
        assert any("saved a base" in line for line in archiver.stderr)
        psutil.Process(archiver.pid).rlimit(psutil.RLIMIT_NOFILE, (100, 100))
        for _ in range(150):
            connections.enter_context(socket.create_connection(("127.0.0.1", int(port)), WAIT_S)).sendall(sent)
        assert scrape(f"127.0.0.1:{int(port)}")("kvstore_archive_problems") == 0
        revision = rig.client.put("k", "v").revision
        block_until(lambda: any(file.revision == revision for file in rig.files("log")))
        archiver.terminate()
        assert "Traceback" not in archiver.communicate(timeout=WAIT_S)[1]
