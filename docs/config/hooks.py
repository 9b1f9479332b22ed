"""MkDocs hooks that complete the command reference and embed the simulator's step-through diagrams."""

import inspect
import re
from importlib import import_module

import click
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from kvstore.sim.cli.cluster import ScriptedCluster
from kvstore.sim.cli.run import run_script
from kvstore.sim.cli.scenarios import SCENARIOS
from kvstore.sim.diagrams.svg import render_html

# A Mermaid diagram after the marker is for readers of the Markdown. The site would need a network to draw it.
_STEP_THROUGH = re.compile(r"<!-- step-through: (\S+) -->(?:\n```mermaid\n.*?```)?", re.DOTALL)
_FRAME = (
    r'<iframe src="diagrams/\1.html" title="The \1 scenario, step by step" loading="lazy" '
    r'style="width: 100%; height: 680px; border: 1px solid #d1d5db"></iframe>'
    r'<p><a href="diagrams/\1.html">Open this diagram on its own page</a></p>'
)


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Run each scenario, and add its diagram to the site."""
    for name, scenario in SCENARIOS.items():
        cluster = ScriptedCluster(scenario.seed, scenario.config)
        run_script(cluster, scenario.script)
        page = render_html(cluster.recording, f"kv-sim --scenario {name}")
        files.append(File.generated(config, f"diagrams/{name}.html", content=page))


def on_page_markdown(markdown: str, page: Page, **_context: object) -> str:
    """Embed a page's diagrams, and convert the help of its commands before mkdocs-click reads it."""
    for module, name in re.findall(r":module: (\S+)\s+:command: (\S+)", markdown):
        _convert_help(getattr(import_module(module), name))
    if _STEP_THROUGH.search(markdown):
        page.meta["hide"] = ["navigation", "toc"]  # the diagrams need the width
    return _STEP_THROUGH.sub(_FRAME, markdown)


def _convert_help(command: click.Command) -> None:
    """Work around mkdocs-click, which omits epilogs and reflows preformatted examples."""
    text = "\n\n".join(inspect.cleandoc(part) for part in (command.help, command.epilog) if part)
    # Click marks a preformatted paragraph with a backspace character.
    command.help = re.sub(r"\x08\n(.*?)(?=\n\n|\Z)", r"```text\n\1\n```", text, flags=re.DOTALL)
    command.epilog = None
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            _convert_help(subcommand)
