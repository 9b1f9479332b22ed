"""Gives every setting of a node as empty, null, misspelled and of the wrong type: by flag, by variable and in the file.

No slip may cause a traceback, or be taken for an omitted setting without a word.
"""

import json
import os
import re
import sys
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

import click
import pytest

from kvstore.cli import etcd, server
from kvstore.cli.etcd_flags import IGNORED, REFUSED
from kvstore.cli.tls_flags import TlsFlags
from kvstore.embedded.settings import merge

ROOT = Path(__file__).parents[2]
TLS = {field.name for field in fields(TlsFlags)}
MUST_NOT_BE_BLANK = {*TLS, "config", "data_dir", "audit_log", "auto_compaction_retention"}
BLANKS = ("", " ", ",")
NONSENSE = ("ture", "-1", "1.5", "http://[", "[", "9" * 400, "\udcff")


def settings_of(command: click.Command) -> list[object]:
    skipped = {"version", "dry-run", "partitions-file", *IGNORED, *REFUSED}
    return [pytest.param(option, id=option.name) for option in command.params if option.opts[0][2:] not in skipped]


@pytest.fixture
def start(config_or_exit_status, capfd, monkeypatch) -> Callable[..., tuple[bool, str]]:
    """Provide a function that runs a program, and returns whether it refused to start, and its messages."""
    monkeypatch.setattr("kvstore.cli.node_command.tune_gc_and_malloc", lambda _loop: None)  # slow
    monkeypatch.setattr("kvstore.server.config.addresses.look_up", lambda _host: ["127.0.0.1"])
    Path("work").mkdir()
    monkeypatch.chdir("work")  # some values are created as files
    for name in [name for name in os.environ if name.startswith(("KV_", "ETCD_"))]:
        monkeypatch.delenv(name)

    def run(program, *arguments: str, **variables: str) -> tuple[bool, str]:
        result = config_or_exit_status(program.main, *arguments, **variables)
        for name in variables:
            del os.environ[name]
        assert result == 2 or not isinstance(result, int)
        sys.stderr.flush()
        return result == 2, capfd.readouterr().err

    return run


def names(option: click.Option, messages: str) -> bool:
    return option.name in messages.lower().replace("-", "_")


def write_toml(name: str, value: str) -> str:
    Path("node.toml").write_text(f"{name} = {value}")
    return "--config=node.toml"


def write_yaml(text: str) -> str:
    Path("etcd.yml").write_text(text)
    return "--config-file=etcd.yml"


@pytest.mark.slow
@pytest.mark.parametrize("option", settings_of(server.command))
def test_blank_setting_of_kv_server(start, option: click.Option) -> None:
    outcomes = [start(server, write_toml(option.name, "[]"))]
    for blank in BLANKS:
        outcomes.append(start(server, f"{option.opts[0]}={blank}"))
        outcomes.append(start(server, **{f"KV_{option.name.upper()}": blank}))
        outcomes.append(start(server, write_toml(option.name, json.dumps(blank))))
    for is_refused, messages in outcomes:
        assert is_refused or (names(option, messages) and option.name not in MUST_NOT_BE_BLANK)


@pytest.mark.slow
@pytest.mark.parametrize("option", settings_of(etcd.command))
def test_blank_setting_of_kvstore_etcd(start, option: click.Option) -> None:
    """Tools that run etcd leave settings empty, and etcd accepts that. So a warning is enough."""
    flag = option.opts[0]
    outcomes = [start(etcd, f"{flag}="), start(etcd, **{f"ETCD_{option.name.upper()}": ""})]
    outcomes += [start(etcd, write_yaml(f"{flag[2:]}: {blank}")) for blank in ("null", "''", "[]")]
    for is_refused, messages in outcomes:
        assert is_refused or names(option, messages)


@pytest.mark.long
@pytest.mark.parametrize("option", settings_of(server.command))
def test_misspelled_or_mistyped_setting_of_kv_server(start, option: click.Option) -> None:
    flag, variable = option.opts[0], f"KV_{option.name.upper()}"
    assert start(server, f"{flag}x=1")[0]
    assert start(server, write_toml(f"{option.name}x", "1"))[0]
    if not option.hidden and option.name != "id":  # KV_IDX is as likely to be another program's
        assert f"{variable}X" in start(server, **{f"{variable}X": "1"})[1]
    for text in NONSENSE:
        start(server, f"{flag}={text}")
    for value in ("0", "1", "true", "1.5", "[1]", "{a = 1}", "2026-01-01", '"\\u0000"'):
        is_refused, _ = start(server, write_toml(option.name, value))
        if option.type.name == "boolean" and value != "true":
            assert is_refused


@pytest.mark.long
@pytest.mark.parametrize("option", settings_of(etcd.command))
def test_misspelled_or_mistyped_setting_of_kvstore_etcd(start, option: click.Option) -> None:
    flag, variable = option.opts[0], f"ETCD_{option.name.upper()}"
    assert start(etcd, f"{flag}x=1")[0]
    assert f"{flag[2:]}x" in start(etcd, write_yaml(f"{flag[2:]}x: 1"))[1]
    assert f"{variable}X" in start(etcd, **{f"{variable}X": "1"})[1]
    for text in NONSENSE:
        start(etcd, f"{flag}={text}")
    for value in ("0", "true", "1.5", "[1]", "{a: 1}", "2026-13-01", '"\\0"'):
        start(etcd, write_yaml(f"{flag[2:]}: {value}"))


def test_blank_client_cert_auth_does_not_let_anyone_in(start) -> None:
    assert start(server, "--certs-dir=certs", "--client-cert-auth=")[0]
    assert start(server, "--certs-dir=certs", write_toml("client-cert-auth", '""'))[0]


def test_what_etcd_refuses_is_refused(start) -> None:
    for flag in ("--client-cert-auth=", "--peer-client-cert-auth="):
        assert start(etcd, flag)[0]
    for section in ("client-transport-security", "peer-transport-security"):
        for value in ("''", "false", "[]", "{client-cert-auth: ''}", "{client-cert-auth: 0}", "{client-cert-auth: []}"):
            assert start(etcd, write_yaml(f"{section}: {value}"))[0]
        assert section in start(etcd, write_yaml(f"{section}:"))[1]


def test_flag_is_not_taken_for_a_missing_value(start) -> None:
    """This is what a shell makes of `--data-dir $UNSET --certs-dir=certs`."""
    assert start(server, "--data-dir", "--certs-dir=certs")[0]
    assert start(etcd, "--cert-file=a", "--key-file=b", "--name", "--trusted-ca-file=c")[0]


@pytest.mark.parametrize(
    "argument", [f"--quota-backend-bytes={2**64}", f"--auto-compaction-retention={2**64}", "--name=\udcff"]
)
def test_value_that_could_fail_a_running_node_is_refused(start, argument: str) -> None:
    assert start(server, argument)[0]
    assert start(etcd, argument)[0]


def test_embedded_store_does_not_keep_a_blank_that_would_be_refused() -> None:
    assert merge({"certs_dir": "", "id": 1}, {}) == {"id": 1}


def test_blank_variable_does_not_matter_if_the_setting_is_given_otherwise(start) -> None:
    assert start(server, "--certs-dir=certs", KV_CERTS_DIR="") == (False, "")
    assert start(server, write_toml("certs-dir", '"certs"'), KV_CERTS_DIR="", KV_CONFIG="") == (False, "")


def test_blank_peers_found_no_cluster(start) -> None:
    is_refused, messages = start(server, KV_ID="1", KV_PEERS="")
    assert is_refused
    assert "KV_PEERS" in messages
    assert not start(server, KV_ID="4", KV_PEERS="", KV_JOIN="127.0.0.1:2379", KV_LISTEN_PEER="127.0.0.1:2410")[0]


@pytest.mark.slow
def test_variables_of_other_programs_cause_no_warning(start) -> None:
    sources = [*ROOT.glob("kvstore/**/*.py"), *ROOT.glob("client/kvcli*/**/*.py")]
    used = {name for path in sources for name in re.findall(r'"(KV_[A-Z_]+[A-Z])"', path.read_text())}
    own = {"KV_FAILPOINTS", *(f"KV_{option.name.upper()}" for option in server.command.params)}
    variables = dict.fromkeys(used - own, "1") | {"KV_VERSION": "1.0.0"}
    assert "KV_PASSWORD" in variables
    for service in ("KV", "KV_PEERS"):  # Kubernetes sets these for each Service in the namespace
        for suffix in ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_CLIENT", "PORT_2379_TCP", "PORT_2379_TCP_ADDR"):
            variables[f"{service}_{suffix}"] = "1"
        variables[f"{service}_PORT"] = "tcp://10.0.0.1:2379"
    assert start(server, **variables) == (False, "")
