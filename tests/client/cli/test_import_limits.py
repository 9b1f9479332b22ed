"""`kv-client import` and `export` refuse a huge, endless or deeply nested file quickly, and in little memory."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from kvcli import formats
from kvcli.common import ExitCode

from tests.client.cli.runner import COMMAND, error_line
from tests.client.cli.test_formats import read
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs ulimit -v")]

# 1 GB of memory, 15 s of processor time, which other programs cannot use up, and no temporary file of over 1 MB.
CAPS = "ulimit -v 1000000; ulimit -t 15; ulimit -f 2000"


@pytest.fixture(autouse=True)
def _in_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)


def refusal(cli, command: str) -> str:
    """Run a shell command under the caps, assert that `kv-client` refuses its input, and return the message."""
    script = f"{CAPS}; {command.replace('kv-client', shlex.join(COMMAND))}"
    environment = os.environ | cli.environment | {"TMPDIR": os.getcwd()}
    result = subprocess.run(
        script, shell=True, env=environment, capture_output=True, text=True, timeout=4 * WAIT_S, check=False
    )
    assert result.returncode == ExitCode.USAGE, result.stderr[-500:]
    return error_line(result.stderr)


def create_huge(name: str) -> None:
    with open(name, "wb") as file:
        file.truncate(3 << 30)


@pytest.mark.parametrize("options", ["", "--prefix app/ --prune --yes"])
def test_endless_pipe_is_refused_at_its_first_line(cli, options):
    assert "line 1" in refusal(cli, f"yes | kv-client import {options}")


@pytest.mark.long
@pytest.mark.parametrize("file_format", formats.READABLE)
def test_endless_pipe_and_huge_file_are_refused(cli, file_format):
    create_huge(f"huge.{file_format}")
    assert "limit" in refusal(cli, f"kv-client import huge.{file_format}")
    producer = "cat /dev/zero" if file_format == "jsonl" else "yes"
    assert "limit" in refusal(cli, f"{producer} | kv-client import --format {file_format}")


@pytest.mark.long
@pytest.mark.parametrize("arguments", ["huge.yaml", "huge.json", "huge", "huge.yaml new.yaml", "deep.json"])
def test_export_leaves_a_file_beyond_the_limits_as_it_is(cli, arguments):
    cli.ok("put", "app/a", "1")
    name = arguments.split(maxsplit=1)[0]
    if name == "deep.json":
        Path(name).write_text('{"a":' * 200 + "1" + "}" * 200)
    else:
        create_huge(name)
    before = os.stat(name).st_mtime_ns
    assert "limit" in refusal(cli, f"kv-client export app/ {arguments}")
    assert (os.listdir(), os.stat(name).st_mtime_ns) == ([name], before)


@pytest.mark.long
@pytest.mark.parametrize(
    ("file_format", "start", "repeated"),
    [
        ("json", '{"a": [', "[],"),
        ("json", '{"a": ', "["),
        ("jsonl", '{"key": [', "[],"),
        ("jsonl", '{"key": ', "["),
        ("yaml", "a: [", "0,"),
        ("yaml", "a: ", "["),
        ("yaml", "", "- "),
        ("toml", "a = [", "[],"),
        ("toml", "a = ", "["),
        ("toml", "a = ", "{a="),
        ("toml", "", "a."),
        ("env", "", "A=1\n"),
        ("env", "A=\nB=", "${A}"),
    ],
)
def test_file_with_too_many_values_or_levels_is_refused(cli, file_format, start, repeated):
    size = 4_000_000 if file_format == "env" else 60_000_000  # within the limit of size
    Path(f"a.{file_format}").write_text(start + repeated * (size // len(repeated)))
    assert re.search("limit|nesting", refusal(cli, f"kv-client import a.{file_format}"))
    Path(f"a.{file_format}").unlink()


def test_env_file_with_a_huge_value_is_refused(cli):
    Path(".env").write_text('A="' + "x" * 30_000_000 + '"')
    assert "limit" in refusal(cli, "kv-client import .env")


@pytest.mark.parametrize(("file_format", "level"), [("yaml", "{a: "), ("json", '{"a": '), ("toml", "{a = ")])
def test_nesting_has_the_same_limit_in_every_format(file_format, level):
    def nest(depth: int) -> str:
        if file_format == "toml":
            return "a = " + level * (depth - 1) + "1" + "}" * (depth - 1)
        return level * depth + "1" + "}" * depth

    assert read(nest(100), file_format) == {"/".join("a" * 100): "1"}
    with pytest.raises(formats.FormatError, match="100"):
        read(nest(101), file_format)


@pytest.mark.parametrize(("file_format", "template"), [("json", '{"a": "%s"}'), ("toml", "# %s\na = '''%s'''")])
def test_punctuation_in_strings_and_comments_does_not_count(file_format, template):
    value = "[{,=." * 200_000 + "." * 200
    assert read(template.replace("%s", value), file_format) == {"a": value}


@pytest.mark.long
def test_json_lines_in_steps_may_be_larger_than_other_files(cli):
    line = formats.encode_line(b"k", b"x" * 1_000_000)
    result = cli.run_process("import", "--dry-run", "--in-steps", stdin=b"\n" + line * 70)
    assert (result.code, result.err) == (0, "")
    result = cli.run_process("import", "--dry-run", stdin=line * 70)
    assert (result.code, "--in-steps" in result.err) == (2, True)
