"""MkDocs hooks that complete the command reference and add the playground."""

import inspect
import re
import sys
from importlib import import_module
from pathlib import Path

import click
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the playground is not an installed package

from playground.bundle import site_files
from playground.lessons import CHALLENGES


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the playground to the site."""
    for path, content in site_files().items():
        files.append(File.generated(config, f"playground/{path}", content=content))


def on_page_markdown(markdown: str, **_context: object) -> str:
    """Add a page's links to the playground, and convert the help of its commands before mkdocs-click reads it."""
    for module, name in re.findall(r":module: (\S+)\s+:command: (\S+)", markdown):
        _convert_help(getattr(import_module(module), name))
    # The Markdown has comments in their place, because the links would lead nowhere outside the built site.
    challenges = " ".join(_button(challenge.title, rule) for rule, challenge in CHALLENGES.items())
    markdown = markdown.replace("<!-- playground challenges -->", challenges)
    return re.sub(r"<!-- playground: (\S+) -->", lambda match: _button("Open in the playground", match[1]), markdown)


def _button(text: str, lesson: str) -> str:
    return f'<a class="md-button" href="playground/index.html#lesson={lesson}">{text}</a>'


def _convert_help(command: click.Command) -> None:
    """Work around mkdocs-click, which omits epilogs and reflows preformatted examples."""
    text = "\n\n".join(inspect.cleandoc(part) for part in (command.help, command.epilog) if part)
    # Click marks a preformatted paragraph with a backspace character.
    command.help = re.sub(r"\x08\n(.*?)(?=\n\n|\Z)", r"```text\n\1\n```", text, flags=re.DOTALL)
    command.epilog = None
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            _convert_help(subcommand)
