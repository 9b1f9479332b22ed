"""Paths as users give them to kv-admin, and as kv-admin gives them back in the commands that it suggests."""

import os
import re
import subprocess
from functools import partial
from pathlib import Path

import pytest
from kvclient import Client

from tests.cli.test_admin import admin
from tests.e2e.clusters import script_path
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.kv_cluster(nodes=1)]


@pytest.fixture(autouse=True)
def home(tmp_path_factory, monkeypatch) -> Path:
    monkeypatch.setattr("kvstore.cli.admin.backup.Client", partial(Client, timeout=WAIT_S))
    monkeypatch.setattr("kvstore.cli.admin.archive.Client", partial(Client, timeout=WAIT_S))
    monkeypatch.chdir(tmp_path_factory.mktemp("work"))
    home = tmp_path_factory.mktemp("home")
    monkeypatch.setenv("HOME", str(home))
    return home


def test_tilde_is_expanded_in_every_path(kv_cluster, home):
    endpoint = kv_cluster.endpoint(1)
    (home / "kept").mkdir(mode=0o700)
    (home / "password").write_text("secret\n")
    for command in (
        f"backup {endpoint} ~/backup.db",
        f"backup {endpoint} ~/kept --keep=1",
        "check ~/backup.db",
        f"archive {endpoint} ~/archive --once",
        "spans ~/archive",
        "restore ~/backup.db --data-dir=~/data",
        "sql ~/data select(1)",
        f"force-new-cluster {kv_cluster.node_dir(1)} --to-backup=~/forced.db",
    ):
        result = admin(*command.split())
        assert result.exit_code == 0, result.output
    admin("doctor", endpoint, "--bundle=~/bundle.json")
    assert admin("reset-root-password", "~/data", "--password-file=~/password").exit_code != 2
    assert {"backup.db", "archive", "data", "forced.db", "bundle.json"} <= set(os.listdir(home))
    assert os.listdir() == []


def test_data_under_a_folder_named_tilde_is_not_hidden(kv_cluster, home):
    Path("~").mkdir()
    assert admin("backup", kv_cluster.endpoint(1), "./~/backup.db").exit_code == 0
    result = admin("check", "~/backup.db")
    assert (result.exit_code, "./~/backup.db" in result.output) == (2, True)
    assert admin("check", "./~/backup.db").exit_code == 0
    assert os.listdir(home) == []


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize("name", ["it's $(touch x) *.db", "-x.db", "~", "no\u00a0break.db"])
def test_suggested_restore_runs_in_a_shell(kv_cluster, name):
    result = admin("force-new-cluster", kv_cluster.node_dir(1), "--to-backup", f"./{name}")
    command = re.search(r"kv-admin (restore .*)", result.output)[1]
    subprocess.run(["bash", "-c", f'"$0" {command}', script_path("kv-admin")], check=True, timeout=WAIT_S)
    assert set(os.listdir()) == {name, "DIR"}


def test_huge_small_files_are_refused(kv_cluster):
    Path("archive").mkdir(mode=0o700)
    with Path("archive/archive.json").open("wb") as file:
        file.truncate(3 << 30)
    for command in (
        ["reset-root-password", kv_cluster.node_dir(1), "--password-file", "/dev/zero"],
        ["spans", "archive"],
        ["restore", "archive", "--data-dir", "new"],
        ["archive", kv_cluster.endpoint(1), "archive", "--once"],
    ):
        result = admin(*command)
        assert (result.exit_code, len(result.output.splitlines())) == (2, 1), result.output
