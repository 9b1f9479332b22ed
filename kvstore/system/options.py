"""Command-line options for which click's rule, that the last occurrence wins, would silently drop a value."""

from collections.abc import Mapping
from typing import Any

import click


class _RepeatableOption(click.Option):
    """Reduces all occurrences to one text. Unlike with `multiple=True`, defaults and variables stay single values."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:  # noqa: ARG002
        parser.add_option(obj=self, opts=self.opts, dest=self.name, action="append")

    def handle_parse_result(
        self, ctx: click.Context, opts: Mapping[str, Any], args: list[str]
    ) -> tuple[Any, list[str]]:
        name = str(self.name)
        values = opts.get(name)
        if isinstance(values, list):
            opts = {**opts, name: self._combine(values, ctx)}
        return super().handle_parse_result(ctx, opts, args)

    def _combine(self, values: list[str], ctx: click.Context) -> str:
        raise NotImplementedError


class ListOption(_RepeatableOption):
    """A comma-separated list. `--flag A --flag B` means `--flag A,B`."""

    def _combine(self, values: list[str], ctx: click.Context) -> str:  # noqa: ARG002
        return ",".join(filter(None, values))


class SingleOption(_RepeatableOption):
    """An option that users may take for a list, although it has only one value. A second value is a usage error."""

    def _combine(self, values: list[str], ctx: click.Context) -> str:
        if len(set(values)) > 1:
            raise click.UsageError(f"{self.opts[0]} takes one value, but is given {' and '.join(values)}", ctx)
        return values[0]
