"""A path with a carriage return or a tilde never silently names another file, in any command."""

import os

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client

import kvstore
from kvstore.cli import admin, cluster, etcd, server
from tests.virtual.threaded import InProcessCluster


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path):
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


@pytest.mark.parametrize(
    ("program", "line"),
    [
        (kv_client, "--endpoints 127.0.0.1:1 export a/ out.yaml\r"),
        (kv_client, "--endpoints 127.0.0.1:1 import --prefix a/ in.yaml\r"),
        (admin.cli, "backup 127.0.0.1:1 backup.db\r"),
        (admin.cli, "archive 127.0.0.1:1 --once archive\r"),
        (admin.cli, "restore backup.db --data-dir data\r"),
        (admin.cli, "certs init 1=a --certs-dir certs\r"),
        (cluster.cli, "status --data-dir data\r"),
    ],
)
def test_command_refuses_a_carriage_return(program, line):
    result = CliRunner().invoke(program, line.split(" "))
    assert (result.exit_code, "carriage return" in result.output, os.listdir()) == (2, True, [])


@pytest.mark.parametrize(("program", "variable"), [(server, "KV_DATA_DIR"), (etcd, "ETCD_DATA_DIR")])
def test_node_refuses_a_carriage_return(config_or_exit_status, capfd, program, variable):
    assert config_or_exit_status(program.main, "--data-dir=data\r") == 2
    assert config_or_exit_status(program.main, **{variable: "data\r"}) == 2
    assert capfd.readouterr().err.count("carriage return") == 2


def test_embedded_store_refuses_a_carriage_return():
    with pytest.raises(kvstore.OpenError, match="carriage return"):
        kvstore.open("data\r")
    assert os.listdir() == []


def test_directory_of_a_local_cluster_may_begin_with_a_tilde(home):
    def data_dir():
        return cluster.cli.commands["status"].make_context("status", ["--data-dir=~/x"]).params["data_dir"]

    assert data_dir() == home / "x"
    os.makedirs("~/x")
    assert "./~/x" in CliRunner().invoke(cluster.cli, ["status", "--data-dir=~/x"]).output


@pytest.mark.slow
def test_files_of_import_and_export_may_begin_with_a_tilde(home):
    (home / "in.yaml").write_text("k: v\n")
    with InProcessCluster(nodes=1) as store:
        for line in ("import ~/in.yaml --prefix ~/", "export ~/ ~/out.yaml"):
            assert CliRunner().invoke(kv_client, ["--endpoints", store.endpoints[0], *line.split()]).exit_code == 0
    assert (home / "out.yaml").read_text() == "k: v\n"
