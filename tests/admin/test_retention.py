"""Backups and restores that run unattended: `kv-admin backup --keep` and `kv-admin restore --skip-existing`."""

from functools import partial
from pathlib import Path

import pytest
from kvclient import Client

from kvstore.admin.retention import prune_backups
from tests.cli.test_admin import admin


def create_backups(directory: Path, *years: int) -> list[Path]:
    paths = [directory / f"kvstore-{year}0101T000000Z.db" for year in years]
    for path in paths:
        path.touch()
    return paths


@pytest.mark.kv_cluster(nodes=1)
def test_only_old_and_partial_backups_are_deleted(kv_cluster, tmp_path_factory: pytest.TempPathFactory) -> None:
    directory = tmp_path_factory.mktemp("backups")
    oldest, newer = create_backups(directory, 2001, 2002)
    oldest.with_suffix(".db.part").touch()
    (directory / "kvstore-before-upgrade.db").touch()
    assert admin("backup", kv_cluster.endpoint(1), directory, "--keep=2").exit_code == 0
    kept, saved, unrelated = sorted(directory.iterdir())
    assert (kept, unrelated.name) == (newer, "kvstore-before-upgrade.db")

    restore = ("restore", saved, "--data-dir", directory / "data", "--skip-existing")
    assert "has 0 keys" in admin(*restore).output
    again = admin(*restore)
    assert (again.exit_code, "nothing was restored" in again.output) == (0, True)


def test_failed_backup_deletes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cli.admin.Client", partial(Client, timeout=0.1))
    backups = create_backups(tmp_path, 2001, 2002)
    failed = admin("backup", "127.0.0.1:1", tmp_path, "--keep=1")
    assert (failed.exit_code, "127.0.0.1:1" in failed.output) == (3, True)
    assert sorted(tmp_path.iterdir()) == backups


def test_new_backup_is_kept_after_the_clock_went_back(tmp_path: Path) -> None:
    saved, future = create_backups(tmp_path, 2001, 2999)
    assert prune_backups(saved, keep=1) == [future]
