"""Backups and restores that run unattended: `kv-admin backup --keep` and `kv-admin restore --skip-existing`."""

import shutil
from functools import partial
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.admin.object_store import Location
from kvstore.admin.retention import list_backups, prune_backups
from tests.admin.archives import foreign_backup
from tests.cli.test_admin import admin
from tests.waiting import WAIT_S


@pytest.fixture(autouse=True)
def _patient_commands(monkeypatch):
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))


def create_backups(directory: Path, *years: int, client: Client | None = None) -> list[Path]:
    paths = [directory / f"kvstore-{year}0101T000000Z.db" for year in years]
    for path in paths:
        path.touch()
        if client is not None:
            client.put("k", path.name)
            client.maintenance.snapshot(path)
    return paths


def prune(saved: Path, **options) -> list[Path]:
    folder = Location(str(saved.parent))
    earlier = [name for name in list_backups(folder) if name != saved.name]
    return [saved.with_name(name) for name in prune_backups(folder, saved.name, earlier, **options)]


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_only_old_backups_are_deleted(kv_cluster, kv_client, tmp_path_factory) -> None:
    directory = tmp_path_factory.mktemp("backups")
    _, newer = create_backups(directory, 2001, 2002, client=kv_client)
    (directory / "kvstore-before-upgrade.db").touch()
    assert admin("backup", kv_cluster.endpoint(1), directory, "--keep=2").exit_code == 0
    kept, saved, unrelated = sorted(directory.iterdir())
    assert (kept, unrelated.name) == (newer, "kvstore-before-upgrade.db")

    restore = ("restore", saved, "--data-dir", directory / "data", "--skip-existing")
    assert "has 1 keys" in admin(*restore).output
    again = admin(*restore)
    assert (again.exit_code, "nothing was restored" in again.output) == (0, True)


def test_failed_backup_deletes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=0.1))
    backups = create_backups(tmp_path, 2001, 2002)
    failed = admin("backup", "127.0.0.1:1", tmp_path, "--keep=1")
    assert (failed.exit_code, "127.0.0.1:1" in failed.output) == (3, True)
    assert sorted(tmp_path.iterdir()) == backups


@pytest.mark.kv_cluster(nodes=1)
def test_wrong_clock_does_not_decide_what_is_kept(kv_client, tmp_path: Path) -> None:
    future, _, saved = create_backups(tmp_path, 2999, 2002, 2001, client=kv_client)
    assert prune(saved, keep=2, warn=pytest.fail) == [future]


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1)
def test_only_intact_backups_of_the_same_history_count(kv_cluster, kv_client, tmp_path: Path) -> None:
    good, damaged, reverted, ahead = create_backups(tmp_path, 2001, 2002, 2003, 2004, client=kv_client)
    damaged.write_bytes(damaged.read_bytes()[:-1])
    for slots, path in zip((1, 100), create_backups(tmp_path, 2005, 2006), strict=True):  # behind and ahead
        path.write_bytes(foreign_backup(slots))
    warnings: list[str] = []
    assert prune(reverted, keep=2, warn=warnings.append) == []
    assert len(warnings) == 4
    assert prune(reverted, keep=1, warn=warnings.append) == [good]

    # A restored cluster has the same history, but is another one.
    kv_cluster.kill(1)
    shutil.rmtree(kv_cluster.node_dir(1))
    assert admin("restore", ahead, "--data-dir", kv_cluster.node_dir(1)).exit_code == 0
    kv_cluster.restart(1)
    kv_cluster.wait_settled()
    result = admin("backup", kv_cluster.endpoint(1), tmp_path, "--keep=1")
    assert (result.exit_code, result.output.count("warning"), ahead.exists()) == (0, 5, True)
