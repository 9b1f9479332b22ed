"""`kv-client edit`."""

import os
import shlex
import subprocess
from pathlib import Path

import pytest
from kvcli.common import ExitCode

from tests.client.cli.runner import COMMAND, CliRunner
from tests.waiting import WAIT_S


@pytest.fixture
def cli(monkeypatch, endpoint) -> CliRunner:
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture(autouse=True)
def drafts(monkeypatch, tmp_path, endpoint) -> Path:
    directory = tmp_path / "my drafts"
    directory.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(directory))
    return directory


def edit(cli, script: str):
    """Edit the key `k` with a shell script, which finds the file in `$0`."""
    cli.environment |= {"VISUAL": "", "EDITOR": shlex.join(["sh", "-c", script])}
    return cli("edit", "k")


def test_edit_keeps_the_bytes_and_the_lease(cli, client, drafts):
    lease = client.grant_lease(600).lease_id
    for old, new in ((b"a", b"ax"), (b"a\n", b"a\nx\n"), (b"\0\xff\r\n ", b"\0\xff\r\n x")):
        client.put("k", old, lease=lease)
        assert edit(cli, 'echo x >> "$0"').code == 0
        assert (client.get("k").value, client.get("k").lease) == (new, lease)
    assert not list(drafts.iterdir())


@pytest.mark.slow
def test_value_that_fills_most_of_a_request_is_saved(cli, client):
    for size in (800_000, 1_400_000):
        client.put("k", b"a" * size)
        assert edit(cli, 'echo x >> "$0"').code == 0
        assert client.get("k").value == b"a" * size + b"x"


def test_write_of_the_same_value_meanwhile_is_no_conflict(cli, client, monkeypatch):
    run = os.system
    lease = client.grant_lease(600).lease_id
    client.put("k", "old")
    monkeypatch.setattr(os, "system", lambda command: client.put("k", "old", lease=lease) and run(command))
    assert edit(cli, 'echo mine > "$0"').code == 0
    assert (client.get("k").value, client.get("k").lease) == (b"mine", lease)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["-it's $(touch x)", "a\N{NO-BREAK SPACE}b"])
def test_advice_for_an_emptied_file_works_in_a_shell(cli, client, key):
    client.put(key, "v")
    cli.environment["VISUAL"] = ": >"
    _, delete, _, put, _ = cli("edit", "--", key).err.split("`")
    for command, value in (put, b""), (delete, None):
        subprocess.run(["bash", "-c", command.replace("kv-client", shlex.join(COMMAND), 1)], check=True, timeout=WAIT_S)
        assert getattr(client.get(key), "value", None) == value


def test_unchanged_emptied_or_abandoned_file_is_not_written(cli, client):
    revision = client.put("k", "v").revision
    for script, code in (("true", 0), ('echo >> "$0"', 0), (': > "$0"', 1), ('echo x > "$0"; false', 1)):
        assert (edit(cli, script).code, client.get("k").mod_revision) == (code, revision), script


@pytest.mark.parametrize(("old", "theirs"), [(b"old", b"theirs"), (None, b"theirs"), (b"old", None)])
def test_conflict_loses_neither_side(cli, client, drafts, monkeypatch, *, old, theirs):
    run = os.system

    def write(value):
        return client.delete("k") if value is None else client.put("k", value)

    def write_and_run(command):
        write(theirs)
        return run(command)

    write(old)
    monkeypatch.setattr(os, "system", write_and_run)
    result = edit(cli, 'echo mine > "$0"')
    (draft,) = drafts.glob("*/*")
    assert (result.code, cli("get", "k", "--raw").out) == (ExitCode.NEGATIVE_RESULT, theirs or b"")
    assert (draft.read_text(), draft.stat().st_mode & 0o777) == ("mine\n", 0o600)
    assert str(draft) in result.err
