"""Mistakes that any of the commands invites: repeated flags, other tools' command names, and forgotten arguments."""

import re
import shlex
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvsim.cli.main import cli as kv_sim

import kvstore
from kvstore.cli import admin, cluster, etcd, server

PROGRAMS = {
    "kv-server": server.command,
    "kvstore-etcd": etcd.command,
    "kv-client": kv_client,
    "kv-admin": admin.cli,
    "kv-cluster": cluster.cli,
    "kv-sim": kv_sim,
}
SAMPLES = {"--change": ("2", "3"), "--faults": ("crash", "loss"), "--nodes": ("3", "5"), "--plan": ("1", "2")}


def list_options(name: str, command: click.Command) -> Iterator[object]:
    """Find the options that are lists by what `--help` says about them."""
    for option in command.params:
        if isinstance(option, click.Option):
            has_list_metavar = re.search(r",|LIST", option.metavar or "")
            if has_list_metavar or re.search(r"omma-separated|-urls$", f"{option.help} {option.opts[0]}"):
                yield pytest.param(command, option, id=f"{name} {option.opts[0]}")
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from list_options(f"{name} {word}", subcommand)


@pytest.mark.parametrize(
    ("command", "option"), [case for name, command in PROGRAMS.items() for case in list_options(name, command)]
)
def test_repeating_a_list_flag_extends_the_list(command: click.Command, option: click.Option) -> None:
    flag = option.opts[0]
    first, second = SAMPLES.get(flag, ("a:1", "b:2"))
    operands = {kv_client.name: ["status"], "rollback": ["key"]}.get(command.name, [])

    def parse(*arguments: str) -> str:
        context = command.make_context("program", [*arguments, *operands])
        value = context.params[option.name]
        return ",".join(map(str, value)) if isinstance(value, tuple) else value

    assert parse(flag, first, f"{flag}={second}") == parse(flag, f"{first},{second}") != parse(flag, second)


@pytest.mark.parametrize(
    ("program", "arguments", "fragment"),
    [
        ("kv-server", "--peer-crl-file a --peer-crl-file b", "takes one value"),
        ("kv-server", "--trusted-ca-file a --trusted-ca-file b", "takes one value"),
        ("kv-server", "--config a --config b", "takes one value"),
        ("kvstore-etcd", "--config-file a --config-file b", "takes one value"),
        ("kv-sim", "--scenario gap --scenario adoption", "takes one value"),
        ("kv-sim", "connectivity --graph 3:1-2 --graph 3:2-3", "takes one value"),
        ("kv-admin", "backup localhost:2379 localhost:2389", "looks like an endpoint"),
        ("kv-admin", "archive db1:2379 db2:2379,db3:2379", "looks like an endpoint"),
        ("kv-admin", "import-etcd db1:2379 https://db2:2379", "looks like an endpoint"),
        ("kv-admin", "archive db1:2379 s3:/bucket/prefix", "expected s3://"),
        ("kv-admin", "archive db1:2379 s3:///prefix", "expected s3://"),
        ("kv-admin", "archive db1:2379 ''", "empty"),
        ("kv-admin", "archive db1:2379 archive --keep-hours nan", "not a number"),
        ("kv-admin", "backup db1:2379 '' --keep 2", "empty"),
        ("kv-admin", "backup db1:2379 s3:/bucket/name", "expected s3://"),
        ("kv-admin", "backup db1:2379 missing/", "existing directory"),
        ("kv-admin", "dump-log . --from 7 --to 7", "--to 8"),
        ("kv-admin", "doctor", "KV_ENDPOINTS"),
        ("kv-cluster", "up 5", "--nodes"),
        ("kv-client", "--endpoints 5001 get k", "localhost:5001"),
        ("kv-client", "--server db1:2379 get k", "--endpoints"),
        ("kv-client", "get k --server=db1:2379", "--endpoints"),
        ("kv-client", "member list --host db1", "--endpoints"),
        ("kv-client", "get k --endpoint db1:2379", "--endpoints"),
        ("kv-client", "lock a psql --host db1", "Write --"),
        ("kv-client", "--password-file secret get k", "needs --user"),
        ("kv-client", "watch first-key last-key", "cannot run last-key"),
    ],
)
def test_mistake_is_a_usage_error(tmp_path, monkeypatch, program: str, arguments: str, fragment: str) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KV_ENDPOINTS", raising=False)
    result = CliRunner().invoke(PROGRAMS[program], arguments, prog_name=program)
    assert result.exit_code == 2
    assert fragment in result.output
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("kv-client --user ada:secret lease delete 7", "kv-client --user ada lease revoke 7"),
        ("kv-client list", "kv-client ls"),
        ("kv-client list shop/", "kv-client ls shop/"),
        ("kv-client list --prefix shop/", "kv-client ls --prefix shop/"),
        ("kv-client member rm 4", "kv-client member remove 4"),
        ("kv-client user create ada", "kv-client user add ada"),
        ("kv-client endpoint status", "kv-client status"),
        ("kv-client endpoint health", "kv-client health"),
        ("kv-client rename a b", "kv-client mv a b"),
        ("kv-cluster start --nodes 5", "kv-cluster up --nodes 5"),
        ("kv-cluster start 2", "kv-cluster restart 2"),
        ("kv-cluster stop --data-dir five", "kv-cluster down --data-dir five"),
        ("kv-cluster stop 2", "kv-cluster kill 2"),
        ("kv-admin snapshot save db1:2379 backup.db", "kv-admin backup db1:2379 backup.db"),
        ("kv-admin snapshot status backup.db", "kv-admin check backup.db"),
    ],
)
def test_name_from_another_tool_is_answered_with_the_command(typed: str, meant: str) -> None:
    program, *arguments = shlex.split(typed)
    result = CliRunner().invoke(PROGRAMS[program], arguments, prog_name=program)
    assert result.exit_code == 2
    assert f"`{meant}`" in result.output


def test_importing_the_client_from_the_server_package_says_where_it_is() -> None:
    with pytest.raises(ImportError, match="from kvclient import Client"):
        from kvstore import Client  # noqa: F401
    with pytest.raises(ImportError, match="from kvclient import AsyncClient"):
        _ = kvstore.AsyncClient
    assert not hasattr(kvstore, "anything_else")
