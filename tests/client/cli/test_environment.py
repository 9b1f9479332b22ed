"""`kv-client exec`."""

import os

import pytest
from kvclient import Client
from kvclient.cli.common import ExitCode


@pytest.fixture
def variables(monkeypatch) -> dict[str, str]:
    """Collect the variables that `exec` sets, and keep it from replacing this process."""
    changed: dict[str, str] = {}

    monkeypatch.setattr("kvclient.cli.environment.replace_process", lambda _command, added: changed.update(added))
    return changed


@pytest.mark.slow
def test_command_replaces_the_process(cli):
    cli.ok("put", "app/db/host", "-", stdin=b"a b\n\xff")
    script = 'printf %s "$PPID $DB_HOST $0"; cat; exit 7'
    result = cli.run_process("exec", "--prefix", "app", "--", "sh", "-c", script, "--timeout", stdin=b"!")
    assert (result.code, result.out) == (7, b"%d a b\n\xff --timeout!" % os.getpid())


def test_unsafe_keys_are_named_and_left_out(cli, variables):
    unsafe = {"app/path": b"/x", "app/ld/preload": b"x.so", "app/zero": b"\0", "app/large": b"x" * (128 << 10)}
    for key, value in (unsafe | {"app/log-level": b"loud", "app2/k": b"v"}).items():
        cli.ok("put", key, "-", stdin=value)
    result = cli("exec", "--prefix", "app", "--", "true")
    assert variables == {"LOG_LEVEL": "loud"}
    assert all(key in result.err for key in unsafe)


def test_empty_folder_or_colliding_names_run_nothing(cli, variables):
    cli.ok("put", "a/db/host", "1")
    arguments = ("exec", "--prefix", "a/", "--prefix", "b/", "--", "true")
    assert cli(*arguments).code == ExitCode.NEGATIVE_RESULT
    cli.ok("put", "b/db.host", "2")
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
