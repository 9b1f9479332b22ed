"""Generates a page of the site for each program, from its `--help` and that of all its commands."""

import click
from kvcli.program import main as kv_client
from kvsim.cli.main import cli as kv_sim

from kvstore.cli import admin, cluster, etcd, server

PROGRAMS = {
    "kv-admin": admin.cli,
    "kv-client": kv_client,
    "kv-cluster": cluster.cli,
    "kv-server": server.command,
    "kv-sim": kv_sim,
    "kvstore-etcd": etcd.command,
}
WIDTH = 100


def render(command: click.Command, name: str, parent: click.Context | None = None, level: int = 1) -> str:
    """Return the reference of `command`, whose title is a heading of the given level."""
    context = click.Context(command, parent, name, terminal_width=WIDTH, **command.context_settings)
    text, sections = command.get_help(context), getattr(command, "sections", {})
    if not isinstance(command, click.Group):  # its sections hold flags
        for heading in sections:
            text = text.replace(f"\n\n{heading}:\n", f"\n```\n\n{'#' * (level + 1)} {heading}\n\n```text\n")
    parts = [f"{'#' * level} {context.command_path}", f"```text\n{text}\n```"]
    if isinstance(command, click.Group):
        for heading, names in sections.items():
            parts.append(f"{'#' * (level + 1)} {heading}")
            parts += [render(command.commands[each], each, context, level + 2) for each in names.split()]
        if not sections:
            parts += [render(subcommand, each, context, level + 1) for each, subcommand in command.commands.items()]
    return "\n\n".join(parts)


def pages() -> dict[str, str]:
    """Return the Markdown of each page, by its path in the site."""
    return {f"reference/commands/{name}.md": render(program, name) for name, program in PROGRAMS.items()}
