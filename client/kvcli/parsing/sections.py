"""Lists a program's commands under headings in `--help`."""

from collections.abc import Mapping
from typing import Any

import click

from kvcli.parsing.suggestions import SuggestingGroup


class SectionedGroup(SuggestingGroup):
    """A click group whose help lists the commands by subject, followed by the options.

    Args:
        sections: Maps each heading to its commands' names, separated by spaces. If omitted, all commands form one list.
    """

    def __init__(self, *arguments: Any, sections: Mapping[str, str] | None = None, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self.sections = sections or {}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands and the options."""
        if not self.sections:
            self.format_commands(ctx, formatter)
        width = max(map(len, self.commands))  # aligns the descriptions of all sections
        for heading, names in self.sections.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(limit=200)) for name in names.split()]
            with formatter.section(heading):
                formatter.write_dl(rows)
        click.Command.format_options(self, ctx, formatter)  # `Group.format_options` would list the commands again
