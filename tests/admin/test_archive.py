"""Continuous backup, and backups to URLs and pipes, with real nodes."""

import socket
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from random import Random
from threading import Event

import pytest
from kvclient import KvError

from benchmarks.object_store import ObjectStore
from kvstore.admin.archive import Archive, Manifest, list_files
from kvstore.admin.archiver import Archiver, prune
from kvstore.admin.errors import AdminError
from kvstore.admin.urls import Location
from tests.cli.test_admin import admin
from tests.e2e.clusters import connect, kv_admin, retry, run_cluster, script_path
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def catch_up(client, location, **options):
    archiver = Archiver(client, location, interval_s=0.02, takeover_s=0, **options)
    archiver.run(Event(), once=True)
    return archiver


@pytest.fixture
def restored(tmp_path):
    numbers = count()

    def restore(location, to=None):
        directory = tmp_path / f"restored-{next(numbers)}"
        Archive(location).restore(to, directory)
        with closing(sqlite3.connect(directory / "state.db")) as state:
            return dict(state.execute("SELECT key, value FROM current_keys"))

    return restore


@pytest.fixture
def node(tmp_path):
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with connect(node) as client:
        yield client


@pytest.fixture(scope="module")
def running_object_store(tmp_path_factory):
    store = ObjectStore(tmp_path_factory.mktemp("s3"))
    try:
        store.start()
        yield store
    finally:
        store.kill()


@pytest.fixture
def object_store(running_object_store, monkeypatch):
    for name, value in running_object_store.environment.items():
        monkeypatch.setenv(name, value)
    return running_object_store


@contextmanager
def writing(client):
    """Write from several threads, whose requests share slots and entries."""
    stop = Event()

    def write(rng):
        while not stop.wait(rng.random() / 8):
            key = f"k{rng.randrange(40)}"
            with suppress(KvError):
                client.put(key, str(rng.random()))
                client.incr("counter")
                client.delete(f"k{rng.randrange(80)}")

    with ThreadPoolExecutor(8) as pool:
        writers = [pool.submit(write, Random(seed)) for seed in range(8)]
        try:
            yield
        finally:
            stop.set()
    for writer in writers:
        writer.result()


@pytest.mark.needs("weed")
def test_random_revisions_after_random_kills_equal_the_cluster(tmp_path, object_store, restored):
    url, rng = f"{object_store.url}/killed", Random(1)
    with run_cluster(tmp_path / "cluster") as cluster, connect(cluster) as client, ExitStack() as stack:
        command = [sys.executable, Path(__file__).with_name("fast_archiver.py"), url, *cluster.endpoints]

        def start_archiver():
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process

        def wait_until_archived():
            now_s = time.time()
            assert any(float(line) > now_s for line in archiver.stdout), "the archiver exited"

        archiver = start_archiver()
        wait_until_archived()  # so that the first base has revision 1
        with writing(client):
            for victim in rng.sample([*cluster.node_ids, "archiver", "archiver", "object store"], 6):
                time.sleep(rng.random() / 2)
                if victim == "archiver":
                    archiver.kill()
                    archiver.wait()
                    archiver = start_archiver()
                elif victim == "object store":
                    object_store.kill()
                    object_store.start()
                else:
                    cluster.kill(victim)
                    wait_until_archived()
                    cluster.restart(victim)
                    cluster.wait_settled()
                wait_until_archived()
        cluster.add(learner=True)  # configurations count toward the state hash
        client.auth.add_role("auditor")
        revisions = rng.sample(range(1, retry(client.put, "k0", "last").revision + 1), 50)
        ranges = {revision: retry(client.get, "", prefix=True, revision=revision) for revision in revisions}
        held = {r: {kv.key.decode(): kv.value.decode() for kv in pairs} for r, pairs in ranges.items()}
        wait_until_archived()

    # The restores read a copy, so that this process starts none of the S3 library's threads.
    copy = Location(str(tmp_path / "copy"))
    download = f"import s3fs; s3fs.S3FileSystem().get('{url}', '{copy.url}', recursive=True)"
    subprocess.run([sys.executable, "-c", download], check=True)
    assert len(Archive(copy).spans) == 1
    assert Archive(copy).verify(lambda *_: None) == []
    assert {revision: restored(copy, revision) for revision in revisions} == held
    kv_admin("restore", url, "--data-dir", tmp_path / "latest")
    assert b"auditor" in (tmp_path / "latest" / "state.db").read_bytes()


def test_times_damage_and_pruning(client, tmp_path, restored):
    location, target = Location(str(tmp_path / "archive")), tmp_path / "target"
    catch_up(client, location)
    for value in "abc":
        client.put("k", value)
        catch_up(client, location)
    segments = [next(f for f in list_files(location) if f.revision == revision) for revision in (2, 3, 4)]
    assert restored(location, datetime.fromtimestamp(segments[1].time_ms / 1000, UTC)) == {"k": "b"}
    for moment in ("5", "2001-01-01T00:00:00Z", "2999-01-01T00:00:00Z"):
        assert "does not cover" in admin("restore", location.url, "--data-dir", target, "--to", moment).output

    for segment in segments[1:]:
        path = tmp_path / "archive" / segment.name
        intact = path.read_bytes()
        for damaged in (intact[:-1], bytes([intact[0] ^ 1]) + intact[1:], None):
            path.unlink() if damaged is None else path.write_bytes(damaged)
            with pytest.raises(
                AdminError, match=rf"{segment.first:016}-.* restored is revision {segment.revision - 1}"
            ):
                Archive(location).restore(None, target)
            assert not target.exists()
            assert admin("spans", location.url, "--verify").exit_code == 1
            assert restored(location, 2) == {"k": "a"}
        path.write_bytes(intact)

    archiver, stop = Archiver(client, location, interval_s=0.02, base_interval_s=0), Event()
    with ThreadPoolExecutor() as pool:
        running = pool.submit(archiver.run, stop)
        try:
            block_until(lambda: len(Archive(location).bases) > 1)
            with pytest.raises(AdminError, match="stop it or use another URL"):
                Archiver(client, location, interval_s=0.02, takeover_s=WAIT_S).run(Event(), once=True)
        finally:
            stop.set()
        running.result()
    prune(location, before_ms=time.time_ns() // 1_000_000)
    assert segments[0] not in list_files(location)
    assert restored(location) == {"k": "c"}


def test_time_inside_a_segment_is_found_by_the_stamps(client, tmp_path, restored):
    location = Location(str(tmp_path / "archive"))
    catch_up(client, location)
    for value in "abc":  # the archiver is not running, so all three end up in one segment
        time.sleep(0.005)  # for distinct stamps
        client.put("k", value)
    catch_up(client, location)
    for change, before in zip(client.history("k"), ({}, {"k": "a"}, {"k": "b"}), strict=True):
        assert restored(location, change.time - timedelta(milliseconds=1)) == before
        assert restored(location, change.time) == {"k": change.value.decode()}
    assert (
        admin("restore", location.url, "--data-dir", tmp_path / "new", "--to", change.time.isoformat()).exit_code == 0
    )


def test_gap_takeover_and_other_cluster(client, tmp_path, restored):
    location = Location(str(tmp_path / "archive"))
    with (
        run_cluster(tmp_path / "short", nodes=1, flags=("--log-retention-slots", "100")) as cluster,
        connect(cluster) as short,
    ):
        catch_up(short, location)
        end = Manifest.read(location).end
        block_until(lambda: [short.put("k", "v") for _ in range(50)] and short.maintenance.read_log(end).is_truncated)
        crashed = location.read("archive.json").replace(b'"owner": ""', b'"owner": "crashed"')
        location.write("archive.json", crashed)
        assert catch_up(short, location).gap_count == 1
    assert len(Archive(location).spans) == 2
    assert Archive(location).verify(lambda *_: None) == []
    assert (restored(location, 1), restored(location)) == ({}, {"k": "v"})
    with pytest.raises(AdminError, match="does not cover revision 2"):
        restored(location, 2)
    with pytest.raises(AdminError, match="archives cluster"):
        catch_up(client, location)


def test_errors_at_the_start_say_what_to_change(node, client, tmp_path):
    arguments = ("archive", node.endpoint(1), tmp_path / "archive", "--once")
    with socket.create_server(("", 0)) as listener:
        port = listener.getsockname()[1]
        assert f"--metrics-port {port}" in admin(*arguments, "--metrics-port", port).output
    for name in ("root", "app"):
        client.auth.add_user(name, password="secret")
    client.auth.add_role("root")
    client.auth.grant_role("root", "root")
    client.auth.enable()
    assert "role root" in admin(*arguments, "--user", "app:secret").output


def test_backup_through_a_pipe(node, client, tmp_path):
    client.put("k", "v")
    command = script_path("kv-admin")
    pipeline = f"{command} backup {node.endpoint(1)} - | {command} restore - --data-dir new"
    assert "has 1 keys" in subprocess.check_output(pipeline, shell=True, text=True, cwd=tmp_path)
    assert not (tmp_path / "-").exists()


@pytest.mark.needs("weed")
def test_s3(node, client, tmp_path, object_store):
    bucket = object_store.url
    for value in "ab":
        client.put(value, value)
        kv_admin("archive", node.endpoint(1), f"{bucket}/archive", "--once")
    assert "has 1 keys" in kv_admin("restore", f"{bucket}/archive", "--to", 2, "--data-dir", tmp_path / "old")
    assert "has 2 keys" in kv_admin("restore", f"{bucket}/archive", "--data-dir", tmp_path / "latest")
    kv_admin("backup", node.endpoint(1), f"{bucket}/backup.db")
    assert "has 2 keys" in kv_admin("restore", f"{bucket}/backup.db", "--data-dir", tmp_path / "plain")


@pytest.mark.needs("weed")
def test_download_does_not_hold_the_file_in_memory(tmp_path, object_store):
    script = f"""
import pathlib, tracemalloc
from kvstore.admin.urls import Location
location = Location("{object_store.url}")
location.write("large", bytes(60 << 20))
tracemalloc.start()
location.download("large", pathlib.Path("large"))
print(tracemalloc.get_traced_memory()[1])
"""
    assert int(subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path)) < 30 << 20
    assert (tmp_path / "large").stat().st_size == 60 << 20
