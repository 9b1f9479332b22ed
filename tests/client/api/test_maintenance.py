"""The maintenance API against kvstore and etcd."""

import errno
import hashlib
import os
from contextlib import nullcontext

import pytest
from kvclient import Client, Compacted
from kvclient.types import Alarm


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


@pytest.mark.parametrize("compacted", [2, 3, 4])
def test_latest_revision_has_a_hash_however_much_is_compacted(client, compacted):
    for value in "abc":
        client.put("k", value)
    client.maintenance.compact(compacted)
    (answer,) = client.maintenance.hash_kv()
    assert (answer.error, answer.revision) == (None, 4)


def test_hash_kv(client, endpoint):
    client.put("a", "1")
    (first,) = client.maintenance.hash_kv()
    client.put("a", "2")
    (second,) = client.maintenance.hash_kv()
    assert (first.endpoint, first.revision, first.error) == (endpoint, 2, None)
    assert first.hash != second.hash
    assert client.maintenance.hash_kv(2) == (first,)


def test_alarms_on_a_healthy_cluster(client):
    assert client.maintenance.alarms() == ()
    client.maintenance.disarm(Alarm(member_id=1, name="NOSPACE"))


def test_defragment_preserves_data(client):
    client.put("a", "1")
    client.maintenance.defragment()
    assert client.get("a").value == b"1"


def test_only_the_owner_can_read_a_snapshot_even_after_an_interrupted_download(client, tmp_path):
    leftover, path = tmp_path / "backup.db.part", tmp_path / "backup.db"
    leftover.touch()
    leftover.chmod(0o644)
    client.maintenance.snapshot(path)
    assert path.stat().st_mode & 0o777 == 0o600


def test_snapshot_has_valid_checksum(client, tmp_path):
    client.put("a", "1")
    received_bytes = []
    path = tmp_path / "backup.db"
    size = client.maintenance.snapshot(path, progress=lambda received, _remaining: received_bytes.append(received))
    data = path.read_bytes()
    assert len(data) == size == received_bytes[-1]
    assert hashlib.sha256(data[:-32]).digest() == data[-32:]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("call", ["open", "fsync"])
@pytest.mark.parametrize("name", ["EACCES", "EPERM", "EINVAL", "ENOTSUP", "EIO", "ENOSPC", "EMFILE"])
def test_backup_fails_if_its_directory_should_sync_but_does_not(server, tmp_path, monkeypatch, call, name):
    original = getattr(os, call)

    def fail_for_a_directory(target, *arguments, **options):
        if os.path.isdir(target):
            raise OSError(getattr(errno, name), name)
        return original(target, *arguments, **options)

    async def download(*_arguments):
        return 0

    monkeypatch.setattr("kvclient.api.maintenance._download", download)
    monkeypatch.setattr(os, call, fail_for_a_directory)
    is_fatal = name in ("EIO", "ENOSPC", "EMFILE")
    with Client(server.endpoint) as client, pytest.raises(OSError, match=name) if is_fatal else nullcontext():
        client.maintenance.snapshot(tmp_path / "backup.db")
