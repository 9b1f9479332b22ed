"""Classes for click options that a user may give more than once, and a type for directories.

By default, click keeps only the last occurrence of an option and silently drops the other values. `ListOption` joins
the values instead, and `SingleOption` refuses values that differ. Pass either as `cls=` to `click.option`.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text
from kvcommon.paths import expand_path


class DirectoryType(click.Path):
    """The path of a directory, which may begin with `~`.

    An empty value is refused, because it would silently mean the working directory. The text of a private key or
    certificate is refused too.
    """

    def __init__(self) -> None:
        super().__init__(path_type=Path, file_okay=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the `Path`, or raise a usage error."""
        if not str(value).strip():
            self.fail("it is empty; for the working directory, write a dot", param, ctx)
        if has_key_text(value):
            self.fail(f"it {KEY_TEXT_PROBLEM}", param, ctx)
        try:
            return super().convert(expand_path(os.fspath(value)), param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class _RepeatableOption(click.Option):
    """Collects all occurrences of an option, and combines them into one string before click converts it.

    Unlike with `multiple=True`, the option's default and its environment variable remain single values.
    """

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
        """Return the option's value, given the values of its occurrences in order."""
        raise NotImplementedError


class ListOption(_RepeatableOption):
    """A comma-separated list. `--flag A --flag B` means `--flag A,B`."""

    def _combine(self, values: list[str], ctx: click.Context) -> str:  # noqa: ARG002
        return ",".join(filter(None, values))


class SingleOption(_RepeatableOption):
    """An option that takes only one value, although users may expect that they can repeat it to give a list.

    Repeating the option with a different value is a usage error.
    """

    def _combine(self, values: list[str], ctx: click.Context) -> str:
        if len(set(values)) > 1:
            raise click.UsageError(f"{self.opts[0]} takes one value, but is given {' and '.join(values)}", ctx)
        return values[0]
