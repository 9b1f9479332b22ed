"""A leading tilde is expanded in every path of a node's settings."""

import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore.cli import etcd, server
from kvstore.cli.certs import certs

TLS_FILES = ("cert-file", "key-file", "trusted-ca-file", "client-crl-file")


@pytest.fixture
def home(config_or_exit_status, monkeypatch, tmp_path) -> Path:
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.setenv("HOME", str(home))
    return home


@pytest.mark.parametrize("source", ["flags", "variables", "file"])
@pytest.mark.parametrize("program", [server, etcd])
def test_every_path_is_expanded(config_or_exit_status, home, program, source):
    paths = {name: f"~/{name}" for name in ("data-dir", "audit-log", *TLS_FILES)}
    paths["listen-client" if program is server else "listen-client-urls"] = "unix://~/kv.sock"
    prefix, file_flag, separator = ("KV", "--config", "=") if program is server else ("ETCD", "--config-file", ":")
    arguments, variables = [], {}
    if source == "flags":
        arguments = [f"--{name}={path}" for name, path in paths.items()]
    elif source == "variables":
        variables = {f"{prefix}_{name.upper().replace('-', '_')}": path for name, path in paths.items()}
    else:
        (home / "settings").write_text("".join(f'{name}{separator} "{path}"\n' for name, path in paths.items()))
        arguments = [f"{file_flag}=~/settings"]

    config = config_or_exit_status(program.main, *arguments, **variables)
    tls = config.client_tls
    assert (config.data_dir, config.audit_log) == (home / "data-dir", home / "audit-log")
    assert [tls.cert_file, tls.key_file, tls.trusted_ca_file, tls.crl_file] == [home / name for name in TLS_FILES]
    assert str(config.listen_client) == f"unix://{home}/kv.sock"


def test_node_and_kv_admin_agree_on_the_certificates(config_or_exit_status, home):
    assert CliRunner().invoke(certs, ["init", "1"], env={"KV_CERTS_DIR": "~/certs"}).exit_code == 0
    config = config_or_exit_status(server.main, KV_CERTS_DIR="~/certs")
    assert config.peer_tls.cert_file == home / "certs" / "node1.crt"
    assert config.peer_tls.cert_file.exists()


@pytest.mark.slow
@pytest.mark.parametrize("program", [server, etcd])
@pytest.mark.parametrize("name", ["kv-data", "Ada's $(data)"])
def test_store_below_a_folder_named_tilde_is_not_hidden(config_or_exit_status, home, capfd, program, name):
    store = Path("~", name).absolute()
    store.mkdir(parents=True)
    (store / "state.db").touch()
    assert config_or_exit_status(program.main, f"--data-dir=~/{name}") == 2
    assert not any(home.iterdir())

    advised = re.search(r"directory to (.*)\. Otherwise", capfd.readouterr().err)[1]
    path = subprocess.check_output(["sh", "-c", f"printf %s {advised}"], text=True)
    assert config_or_exit_status(program.main, f"--data-dir={path}").data_dir == store
    assert config_or_exit_status(program.main, f"--data-dir=./~/{name}").data_dir == store


def test_link_named_tilde_hides_nothing(config_or_exit_status, home):
    Path("~").symlink_to(home)
    (home / "data").mkdir()
    (home / "data" / "state.db").touch()
    assert config_or_exit_status(server.main, "--data-dir=~/data").data_dir == home / "data"


def test_unknown_user_is_refused(config_or_exit_status):
    assert config_or_exit_status(server.main, "--data-dir=~no-such-user/data") == 2
