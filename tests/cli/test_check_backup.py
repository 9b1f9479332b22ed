"""`kv-admin check` passes an intact backup, fails every other file, and changes nothing."""

import errno
import json
import os
import shutil
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.admin.restore import write_backup
from kvstore.cli.admin import cli
from kvstore.peers.snapshot.stream import FrameDecoder, FrameKind
from kvstore.recovery.databases import open_log
from kvstore.recovery.integrity import mark_clean_shutdown
from kvstore.state.database.connection import open_state
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system import platform
from tests.admin.archives import foreign_backup
from tests.state.helpers import put

RELEASES = Path(__file__).parents[1] / "releases"


def check(source: object, stdin: bytes | None = None) -> dict:
    """Return the one result, having compared it with the exit status."""
    run = CliRunner().invoke(cli, ["check", str(source), "-o", "json"], input=stdin, catch_exceptions=False)
    (result,) = json.loads(run.output)
    assert run.exit_code == (0 if result["ok"] else 1)
    return result


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """Save three keys at revision 6. The database that they came from is `state.db` in `tmp_path`."""
    with closing(open_state(tmp_path / "state.db")) as connection:
        store = Store(connection)
        store.apply(0, CommandBatch(entries=[Entry(put=put(b"key%d" % (i % 3), b"value%d" % i)) for i in range(5)]))
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    (path := tmp_path / "backups" / "backup.db").parent.mkdir()
    write_backup(tmp_path / "state.db", path)
    mark_clean_shutdown(tmp_path / "state.db")
    return path


def test_intact_backup_is_described_wherever_it_comes_from(backup: Path, tmp_path: Path) -> None:
    result = check(backup)
    assert (result["ok"], result["revision"], result["keys"]) == (True, 6, 3)
    assert result["size_bytes"] == backup.stat().st_size
    assert result == check(backup.as_uri()) == check("-", backup.read_bytes())
    assert check(tmp_path / "state.db")["hash"] == result["hash"]
    assert f"hash {result['hash']}:" in CliRunner().invoke(cli, ["check", str(tmp_path), "-o", "plain"]).output
    assert result["detail"] in " ".join(CliRunner().invoke(cli, ["check", str(backup)]).output.split())


@pytest.mark.parametrize("content", ["backups/backup.db", "state.db"])
@pytest.mark.parametrize("is_whole", [True, False])
def test_nothing_is_written_beside_the_file_or_left_behind(backup, tmp_path, monkeypatch, content, is_whole) -> None:
    backup = tmp_path / content
    backup.write_bytes(backup.read_bytes()[: None if is_whole else 5000])
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))

    def changed_at() -> list[int]:  # root ignores permissions, but even a file that is deleted again leaves this trace
        return [path.stat().st_ctime_ns for path in (backup, backup.parent)]

    backup.chmod(0o400)
    before = changed_at()
    assert check(backup)["ok"] == is_whole
    assert changed_at() == before
    assert not list(scratch.iterdir())


def offsets_to_damage(intact: bytes, stride: int) -> Iterator[int]:
    """Yield every offset in the headers, the summary and the digest, the ends of each part, and some in between."""
    end = 0
    for frame in FrameDecoder().feed(intact):
        start, end = end, end + len(frame.header()) + len(frame.payload)
        yield from range(start, end if frame.kind is FrameKind.SUMMARY else start + len(frame.header()) + 1)
        yield end - 1
    yield from range(len(intact) - 33, len(intact))
    yield from range(0, len(intact), stride)


@pytest.mark.long
@pytest.mark.parametrize("stride", [4093, pytest.param(509, marks=pytest.mark.release("bit-flips"))])
def test_flipped_bit_or_truncation_fails(backup: Path, stride: int) -> None:
    intact = backup.read_bytes()
    for offset in sorted(set(offsets_to_damage(intact, stride))):
        flipped = bytearray(intact)
        flipped[offset] ^= 1 << offset % 8
        for damaged in (flipped, intact[:offset]):
            backup.write_bytes(damaged)
            assert not check(backup)["ok"], (offset, len(damaged))


@pytest.mark.slow
def test_other_files_fail_with_the_reason(backup: Path, tmp_path: Path) -> None:
    intact, database = backup.read_bytes(), (tmp_path / "state.db").read_bytes()
    (tmp_path / "state.db").write_bytes(database.replace(b"value3", b"value9"))
    assert "not a valid backup" in check(tmp_path / "state.db")["detail"]
    etcd_snapshot = bytes(16) + bytes.fromhex("edda0ced02000000") + bytes(32_000)  # bbolt's magic and version
    for content, reason in [
        (b"", "is empty"),
        (b"<html>403 Forbidden</html>", "not a valid backup"),
        (intact[: len(intact) // 2], "incomplete"),
        (intact + b"\n", "SHA-256"),
        (intact * 2, "SHA-256"),
        (database, "--to-backup"),
        (etcd_snapshot, "import-etcd"),
    ]:
        backup.write_bytes(content)
        for name, result in ((str(backup), check(backup)), ("standard input", check("-", content))):
            assert not result["ok"]
            assert result["detail"].startswith(name)
            assert reason in result["detail"]
    backup.unlink()
    assert "does not exist" in check(backup)["detail"]


def test_acceptor_log_is_not_called_corrupt(tmp_path: Path) -> None:
    open_log(tmp_path / "node", node_id=1, has_peers=False).close()
    result = check(tmp_path / "node" / "acceptor.db")
    assert not result["ok"]
    assert "--to-backup" in result["detail"]


def test_full_disk_is_not_blamed_on_the_backup(backup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(platform, "fsync", fail)
    run = CliRunner().invoke(cli, ["check", str(backup)])
    assert (run.exit_code, "No space" in run.output) == (3, True)


@pytest.mark.slow
@pytest.mark.parametrize("fixture", sorted(RELEASES.rglob("*.tar.xz")), ids=lambda path: path.name)
def test_backup_of_an_earlier_release_matches_its_data_directory(fixture: Path, tmp_path: Path) -> None:
    with tarfile.open(fixture) as tar:
        for name in ("backup.db", "data/state.db"):
            (tmp_path / Path(name).name).write_bytes(tar.extractfile(name).read())
    mark_clean_shutdown(tmp_path / "state.db")
    saved, stopped = check(tmp_path / "backup.db"), check(tmp_path / "state.db")
    assert saved["ok"]
    assert (saved["revision"], saved["keys"]) == (stopped["revision"], stopped["keys"])


def test_restore_refuses_a_folder_and_names_the_newest_backup_of_each_cluster(backup: Path, monkeypatch) -> None:
    def run(source: Path):
        return CliRunner().invoke(cli, ["restore", "--data-dir=restored", str(source)])

    def named_backups() -> list[Path]:
        result = run(folder)
        assert result.exit_code == 3
        return [path for path in sorted(folder.iterdir()) if str(path) in result.output]

    folder = backup.parent
    monkeypatch.chdir(folder.parent)
    (folder / "other.db").write_text("not a backup")
    shutil.copy(backup, folder / "unfinished.db.01234567.part")
    assert named_backups() == [backup]

    # Neither the time in a name nor the modification time counts, because a wrong clock may have set both.
    older = backup.rename(folder / "kvstore-20990101T000000Z-01234567.db")
    with closing(open_state(folder.parent / "state.db")) as connection:
        store = Store(connection)
        store.apply(1, CommandBatch(entries=[Entry(put=put(b"key", b"newer"))]))
        store.commit_to_sqlite(NOTHING_UNLOGGED)
    write_backup(folder.parent / "state.db", newer := folder / "kvstore-20200101T000000Z-01234567.db")
    os.utime(newer, (0, 0))
    assert named_backups() == [newer]
    assert check(folder)["detail"].startswith(str(newer))

    (foreign := folder / "z.db").write_bytes(foreign_backup(slots=1))
    assert named_backups() == [newer, foreign]
    older.write_bytes(older.read_bytes()[:100])  # it is now unknown how new this backup is, so the message names it
    assert named_backups() == [newer, older, foreign]
    assert not check(folder)["ok"]
    assert run(newer).exit_code == 0
