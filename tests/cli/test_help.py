"""`--help` and the generated reference show every flag and command under a heading, and fit a terminal."""

import re
from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client

from docs.config.command_reference import render
from kvstore.cli import admin, server

PROGRAMS = {"kv-server": server.command, "kv-client": kv_client, "kv-admin": admin.cli}
each_program = pytest.mark.parametrize("program", PROGRAMS)


def help_of(program: str, *path: str) -> str:
    """Return the help as in a terminal of 80 columns, of which click uses 78."""
    result = CliRunner().invoke(PROGRAMS[program], [*path, "--help"], prog_name=program, terminal_width=78)
    assert result.exit_code == 0, result.exception
    return result.output


def paths_of(command: click.Command, *path: str) -> Iterator[tuple[str, ...]]:
    yield path
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from paths_of(subcommand, *path, name)


def entries_by_heading(text: str) -> dict[str, list[str]]:
    sections = re.findall(r"^(\S.*):\n((?: .*\n)+)", text, re.MULTILINE)
    return {heading: re.findall(r"^  (?:-\w, )?([\w-]+)", body, re.MULTILINE) for heading, body in sections}


@each_program
def test_every_flag_and_command_is_under_exactly_one_heading(program: str) -> None:
    command = PROGRAMS[program]
    flags = [option.opts[-1] for option in command.params if not option.hidden]
    listed = [entry for entries in entries_by_heading(help_of(program)).values() for entry in entries]
    assert sorted(listed) == sorted([*flags, "--help", *getattr(command, "commands", ())])


@pytest.mark.parametrize(
    ("program", "everyday"),
    [("kv-server", {"--id", "--peers", "--data-dir"}), ("kv-client", {"put", "get"}), ("kv-admin", {"doctor"})],
)
def test_everyday_ones_come_first(program: str, everyday: set[str]) -> None:
    first, *_ = entries_by_heading(help_of(program)).values()
    assert everyday <= set(first)
    assert len(first) <= 10


@each_program
def test_no_line_is_too_long_or_cut_short(program: str) -> None:
    for path in paths_of(PROGRAMS[program]):
        lines = help_of(program, *path).splitlines()
        assert not [line for line in lines if len(line) > 80 or re.match(r"  \S+  .*\w\.\.\.$", line)], path


@each_program
def test_reference_has_the_same_sections(program: str) -> None:
    _introduction, *sections = re.split(r"^## ", render(PROGRAMS[program], program), flags=re.MULTILINE)
    # A flag's line ends after its placeholder, unlike a line of the closing text that happens to begin with a flag.
    entry = r"^  (?:-\w, )?(--[\w-]+)(?: \S+)?$" if program == "kv-server" else rf"^### {program} (\S+)"
    in_reference = [(text.partition("\n")[0], re.findall(entry, text, re.MULTILINE)) for text in sections]
    assert in_reference == [each for each in entries_by_heading(help_of(program)).items() if each[0] != "Options"]
