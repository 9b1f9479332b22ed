"""`backup --keep` and `check` on folders of every kind, the age of a backup, and the metric of the last backup."""

import json
import shutil
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from urllib.request import urlopen

import fsspec
import pytest
from kvclient import Client, KvError

from kvstore.admin.manifest import MANIFEST_SUFFIX
from kvstore.admin.object_store import Location, StorageRefused
from kvstore.admin.retention import find_newest, list_backups
from tests.admin.archives import foreign_backup
from tests.admin.test_encrypted_backups import back_up, new_key
from tests.admin.test_replaced_backups import replace_disk, write
from tests.cli.test_admin import admin
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


@pytest.fixture(autouse=True)
def _patient_commands(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))


@pytest.fixture
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("backups")


@pytest.fixture(params=["disk", "object storage"])
def url(request, directory):
    yield str(directory) if request.param == "disk" else f"memory://{directory.name}/nightly"
    with suppress(FileNotFoundError):
        fsspec.filesystem("memory").rm(directory.name, recursive=True)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_only_superseded_backups_expire_and_the_newest_is_checked(kv_cluster, url, tmp_path_factory, is_encrypted):
    key, folder = new_key(tmp_path_factory.mktemp("keys") / "key.txt"), Location(url)

    def save() -> str:
        write(kv_cluster, 1)
        return back_up(kv_cluster, url, "--keep=2", *[key.encrypt_to] * is_encrypted).stdout.split()[4].split("/")[-1]

    folder.write("notes.txt", b"not a backup")
    _, *kept = save(), save(), save()
    assert set(folder.versions()) == {"notes.txt", *kept, *[name + MANIFEST_SUFFIX for name in kept] * is_encrypted}
    assert kept[1] in admin("restore", url, "--data-dir", key.file.with_name("data")).output

    # If the storage tells no times, only its name dates a truncated backup, and that counts whole seconds.
    second = int(time.time())
    replace_disk(kv_cluster)
    block_until(lambda: int(time.time()) > second)
    truncated = save()
    folder.write(truncated, folder.read(truncated)[:-100])
    assert admin("check", url, key.identity).exit_code == 1  # and does not fall back on an older backup
    _, *newer = save(), save(), save()
    assert set(list_backups(folder)) == {*kept, truncated, *newer}

    result = admin("check", url, key.identity, "--max-age=1h", "-o", "json")
    assert (result.exit_code, newer[1] in json.loads(result.stdout)[0]["detail"]) == (0, True)


def test_folder_that_is_encrypted_stays_encrypted(kv_cluster, url, tmp_path_factory):
    key, folder = new_key(tmp_path_factory.mktemp("keys") / "key.txt"), Location(url)
    back_up(kv_cluster, url, "--keep=1")
    back_up(kv_cluster, url, "--keep=1", key.encrypt_to)
    before = folder.versions()
    for _ in ("the same cluster", "its successor"):
        result = admin("backup", kv_cluster.endpoint(1), url, "--keep=1")
        assert (result.exit_code, "--encrypt-to" in result.output, folder.versions()) == (3, True, before)
        replace_disk(kv_cluster)


def test_encrypted_backup_with_any_name_makes_its_folder_encrypted(kv_cluster, directory, tmp_path_factory):
    back_up(kv_cluster, directory / "nightly.db", new_key(tmp_path_factory.mktemp("keys") / "key.txt").encrypt_to)
    assert admin("backup", kv_cluster.endpoint(1), directory, "--keep=1").exit_code == 3


def test_age_of_an_encrypted_backup_is_checked_without_the_key(kv_cluster, url, tmp_path_factory):
    key, folder = new_key(tmp_path_factory.mktemp("keys") / "key.txt"), Location(url)
    back_up(kv_cluster, url, "--keep=1", key.encrypt_to)
    assert admin("check", url, "--max-age=1h").exit_code == 0
    (name,) = list_backups(folder)
    intact = folder.read(name)
    for damaged in (intact[:-1], intact[:5000] + bytes([intact[5000] ^ 1]) + intact[5001:]):
        folder.write(name, damaged)
        assert admin("check", url, "--max-age=1h").exit_code == 1


def test_each_cluster_in_a_folder_needs_a_recent_backup(kv_cluster, url, monkeypatch):
    back_up(kv_cluster, url, "--keep=1")
    (older,) = list_backups(folder := Location(url))
    replace_disk(kv_cluster)
    back_up(kv_cluster, url, "--keep=1")
    newer = find_newest(folder)[0]
    now = datetime.fromtimestamp(newer.time_ms / 1000, UTC)
    # The limit lies between the two backups. Ages are rounded to seconds.
    now += timedelta(hours=1, milliseconds=499)
    monkeypatch.setattr(
        "kvstore.admin.check.datetime", SimpleNamespace(now=lambda _: now, fromisoformat=datetime.fromisoformat)
    )
    assert [admin("check", url, f"--max-age={age}").exit_code for age in ("1h", "2h")] == [1, 0]
    folder.delete(older)
    assert admin("check", url, "--max-age=1h").exit_code == 0


def test_export_takes_the_newest_backup_but_does_not_choose_among_clusters(kv_cluster, kv_client, url):
    for value in ("old", "new"):
        kv_client.put("shop/limit", value)
        back_up(kv_cluster, url, "--keep=2")
    assert json.loads(admin("export", url, "shop").stdout)["value"] == "new"
    replace_disk(kv_cluster)
    back_up(kv_cluster, url, "--keep=2")
    result = admin("export", url, "shop")
    assert (result.exit_code, result.stdout) == (3, "")


def test_object_of_another_size_than_was_sent_fails_and_expires_nothing(kv_cluster, directory, monkeypatch):
    url = f"memory://{directory.name}"
    back_up(kv_cluster, url, "--keep=1")
    (good,) = list_backups(Location(url))
    files = fsspec.filesystem("memory")
    monkeypatch.setattr(
        type(files),
        "put_file",
        lambda _, source, path, **__: files.pipe_file(path, Path(source).read_bytes() + b"\r\n"),
    )
    for target in ([url, "--keep=1"], [f"{url}/backup.db"]):
        result = admin("backup", kv_cluster.endpoint(1), *target)
        assert (result.exit_code, "were sent" in result.output) == (3, True)
    assert good in list_backups(Location(url))
    files.rm(directory.name, recursive=True)


@pytest.mark.parametrize("command", [["backup"], ["backup", "--keep=1"], ["archive", "--once"]], ids=" ".join)
def test_remote_place_that_is_no_url_is_refused(kv_cluster, directory, monkeypatch, command):
    monkeypatch.chdir(directory)
    remote = ["backup@host:/srv/archive", "s3:bucket/archive", "nas:b.db", "10.0.0.1:/b", "[::1]:b", "s3//bucket/b"]
    remote += ["s3:30-days/kv", "nas10:01-daily.db", "10.0.0.15:22/srv/b", "sftp://u:pa/ss@127.0.0.1:1/~/b.db"]
    for target in [*remote, "sftp://127.0.0.1:1/~/b.db", "ftp://127.0.0.1:1/~ada/b.db"]:
        result = admin(*command, kv_cluster.endpoint(1), target)
        assert (result.exit_code, "sftp://" in result.output, list(directory.iterdir())) == (2, True, []), target


@pytest.mark.parametrize("name", ["backup-2027-01-10T09:15:00+00:00.db", "./nas:b.db"])
def test_local_name_may_have_a_colon(kv_cluster, directory, monkeypatch, name):
    monkeypatch.chdir(directory)
    back_up(kv_cluster, name)
    assert admin("check", name).exit_code == 0


def test_encrypted_backup_with_a_flipped_bit_does_not_count(kv_cluster, directory, tmp_path_factory):
    key = new_key(tmp_path_factory.mktemp("keys") / "key.txt")
    back_up(kv_cluster, directory, "--keep=2", key.encrypt_to)
    (good,) = directory.glob("*.age")
    write(kv_cluster, 1)
    back_up(kv_cluster, directory, "--keep=2", key.encrypt_to)
    (damaged,) = set(directory.glob("*.age")) - {good}
    content = bytearray(damaged.read_bytes())
    content[5000] ^= 1
    damaged.write_bytes(content)
    assert admin("check", directory, key.identity).exit_code == 1
    assert damaged.name in back_up(kv_cluster, directory, "--keep=2", key.encrypt_to).stderr
    assert good.exists()


@pytest.mark.parametrize(("hours_later", "exit_code"), [(25, 0), (27, 1), (-1, 1)])
def test_age_comes_from_the_backup_and_not_from_its_file(kv_cluster, directory, monkeypatch, hours_later, exit_code):
    back_up(kv_cluster, directory / "first.db")
    back_up(kv_cluster, directory / "first.db.age", new_key(directory / "key.txt").encrypt_to)
    copy = shutil.copy(directory / "first.db", directory / "kvstore-20010101T000000Z.db")
    now = datetime.now(UTC) + timedelta(hours=hours_later)
    clock = SimpleNamespace(now=lambda _zone: now, fromisoformat=datetime.fromisoformat)
    monkeypatch.setattr("kvstore.admin.check.datetime", clock)
    for backup in (copy, directory / "first.db.age"):
        assert admin("check", backup, "--max-age=26h").exit_code == exit_code


def test_age_limit_fails_without_a_backup_of_known_age(directory):
    assert admin("check", directory, "--max-age=26h").exit_code == 1
    (directory / "backup.db").write_bytes(foreign_backup(slots=1))
    assert admin("check", directory).exit_code == 0
    assert admin("check", directory, "--max-age=26h").exit_code == 1
    (directory / "backup.db").rename(directory / f"kvstore-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.db")
    assert admin("check", directory, "--max-age=26h").exit_code == 0
    assert admin("check", directory, "--max-age=26").exit_code == 2


def test_nodes_report_only_a_backup_that_was_stored(kv_cluster, kv_client, directory, monkeypatch):
    def reported() -> list[str]:
        with urlopen(f"http://{kv_cluster.endpoint(1)}/metrics") as response:
            return [line for line in response.read().decode().splitlines() if line.startswith("kvstore_last_backup")]

    def refuse(*_arguments):
        raise StorageRefused("the bucket is full")

    with monkeypatch.context() as patch:
        patch.setattr(Location, "write", refuse)
        for options in (["memory://full/backup.db"], ["memory://full/nightly", "--keep=1"]):
            assert "bucket is full" in admin("backup", kv_cluster.endpoint(1), *options).output
    back_up(kv_cluster, "-")
    with pytest.raises(KvError, match="another cluster"):
        kv_client.maintenance.record_backup(1)
    assert reported() == []

    assert "warning" not in back_up(kv_cluster, directory / "backup.db").output
    (before,) = reported()
    kv_cluster.kill(1)
    kv_cluster.restart(1)
    kv_cluster.wait_settled()
    assert reported() == [before]
