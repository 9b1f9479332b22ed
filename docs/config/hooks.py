"""MkDocs hook that completes the command reference: mkdocs-click omits epilogs and reflows preformatted examples."""

import inspect
import re
from importlib import import_module

import click


def on_page_markdown(markdown: str, **_context: object) -> None:
    """Convert the help of the commands on a page before mkdocs-click reads it."""
    for module, name in re.findall(r":module: (\S+)\s+:command: (\S+)", markdown):
        _convert_help(getattr(import_module(module), name))


def _convert_help(command: click.Command) -> None:
    text = "\n\n".join(inspect.cleandoc(part) for part in (command.help, command.epilog) if part)
    # Click marks a preformatted paragraph with a backspace character.
    command.help = re.sub(r"\x08\n(.*?)(?=\n\n|\Z)", r"```text\n\1\n```", text, flags=re.DOTALL)
    command.epilog = None
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            _convert_help(subcommand)
