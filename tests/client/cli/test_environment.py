"""`kv-client exec`."""

import io
import os
import shlex

import pytest
import yaml
from dotenv import dotenv_values
from kvcli.common import ExitCode
from kvclient import Client
from pydantic import BaseModel
from pydantic_settings import BaseSettings


@pytest.fixture
def variables(monkeypatch) -> dict[str, str]:
    """Collect the variables that `exec` sets, and keep it from replacing this process."""
    changed: dict[str, str] = {}

    monkeypatch.setattr("kvcli.commands.environment.replace_process", lambda _command, added: changed.update(added))
    return changed


@pytest.mark.slow
def test_command_replaces_the_process(cli):
    cli.ok("put", "app/db/host", "-", stdin=b"a b\n\xff")
    script = 'printf %s "$PPID $DB_HOST $0"; cat; exit 7'
    result = cli.run_process("exec", "--prefix", "app", "--", "sh", "-c", script, "--timeout", stdin=b"!")
    assert (result.code, result.out) == (7, b"%d a b\n\xff --timeout!" % os.getpid())


@pytest.mark.parametrize(
    ("key", "value"),
    [("path", b"/x"), ("ld/preload", b"x.so"), ("it's $(zero)", b"\0"), ("large", b"x" * (128 << 10)), ("PATH=", b"")],
    ids=lambda value: ascii(value[:12]),
)
def test_key_that_cannot_be_a_variable_runs_nothing_unless_excluded(cli, variables, key, value):
    for name, stored in {f"app/{key}": value, "app/": b"", "app/LEVEL": b"loud", "app2/k": b"v"}.items():
        cli.ok("put", name, "-", stdin=stored or b"x")
    options = ["--prefix", "app", *(["--keep-names"] if "=" in key else [])]
    result = cli("exec", *options, "--", "true")
    assert (result.code, variables) == (ExitCode.FAILED, {})
    advice = shlex.split(result.err[result.err.index("--exclude") :])
    assert cli("exec", *options, *advice, "--", "true").code == 0
    assert variables == {"LEVEL": "loud"}


@pytest.mark.parametrize(("full", "empty"), [("base/", "prod/"), ("prod/", "base/")])
def test_empty_folder_beside_another_runs_nothing_unless_allowed(cli, variables, full, empty):
    cli.ok("put", f"{full}port", "1")
    arguments = ("--prefix", "base/", "--prefix", "prod/", "--", "true")
    result = cli("exec", *arguments)
    assert (result.code, variables) == (ExitCode.NEGATIVE_RESULT, {})
    assert (empty in result.err, full in result.err, "--allow-empty" in result.err) == (True, False, True)
    result = cli("exec", "--allow-empty", *arguments)
    assert (result.code, variables) == (0, {"PORT": "1"})
    assert (empty in result.err, full in result.err) == (True, False)


def test_all_folders_may_be_allowed_to_be_empty_but_not_their_names(cli, variables):
    result = cli("exec", "--allow-empty", "--prefix", "a/", "--", "true")
    assert (result.code, "a/" in result.err) == (0, True)
    assert cli("exec", "--allow-empty", "--prefix", "", "--", "true").code == ExitCode.USAGE


def test_only_empty_folders_or_colliding_names_run_nothing(cli, variables):
    arguments = ("exec", "--prefix", "a/", "--prefix", "b/", "--", "true")
    assert cli(*arguments).code == ExitCode.NEGATIVE_RESULT
    cli.ok("put", "b/db.host", "2")
    cli.ok("put", "b/db/host", "3")
    assert cli(*arguments).code == ExitCode.FAILED
    assert not variables


def test_folders_are_read_at_one_revision(cli, variables, monkeypatch):
    cli.ok("put", "a/x", "old")
    cli.ok("put", "b/y", "old")
    scan = Client.scan

    def scan_and_write(client, *arguments, **options):
        yield from scan(client, *arguments, **options)
        client.put("b/y", "new")

    monkeypatch.setattr(Client, "scan", scan_and_write)
    cli.ok("exec", "--prefix", "a/", "--prefix", "b/", "--", "true")
    assert variables == {"X": "old", "Y": "old"}


def test_later_folder_wins(cli, variables):
    cli.ok("import", "--format", "yaml", stdin=b"{base: {db: {host: a, port: 1}}, prod: {db.host: b}}")
    cli.ok("exec", "--prefix", "base/", "--prefix", "prod/", "--", "true")
    assert variables == {"DB_HOST": "b", "DB_PORT": "1"}


def test_env_file_gives_what_python_dotenv_reads(cli, variables):
    text = "PW=x\nURL=pg://u:${PW}@db\nTF_VAR_region=eu\nurl=other\ndiscovery.type=single\nLD_SDK_KEY=k\nA__B=\n"
    cli.ok("import", "--format", "env", "--prefix", "app/", stdin=text.encode())
    cli.ok("exec", "--prefix", "app/", "--keep-names", "--", "true")
    assert variables == dotenv_values(stream=io.StringIO(text))


def test_pydantic_settings_reads_what_the_file_says(cli, variables, monkeypatch):
    class Database(BaseModel):
        pool_size: int
        password: str | None = None
        uses_tls: bool
        extras: list[object]

    class Settings(BaseSettings, env_nested_delimiter="__"):
        main_db: Database

    text = b"main_db: {pool_size: 0x10, password: null, uses_tls: False, extras: [True, 0.00001, Null, 'null']}"
    assert cli("import", "--format", "yaml", "--prefix", "app/", stdin=text).code == 0
    cli.ok("exec", "--prefix", "app/", "--separator", "__", "--", "true")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert Settings().model_dump() == yaml.safe_load(text)
