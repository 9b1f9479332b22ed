"""The types of `kv-admin`'s path arguments, and the quoting of paths in the commands that it suggests."""

from pathlib import Path
from typing import Any

import click
from kvcommon.paths import expand_path
from kvcommon.shell import quote


class _ExpandsHome:
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str):
            try:
                value = expand_path(value)
            except ValueError as error:
                raise click.BadParameter(str(error), ctx, param) from None
        return super().convert(value, param, ctx)  # type: ignore[misc]  # the subclass supplies the type to convert to


class UserPath(_ExpandsHome, click.Path):
    """A `click.Path` that expands a leading `~`."""


class UserFile(_ExpandsHome, click.File):
    """A `click.File` that expands a leading `~`."""


class PathOrUrl(_ExpandsHome, click.types.StringParamType):
    """A path, a URL or `-`, as text. A leading `~` is expanded."""


def quote_path(path: Path) -> str:
    """Quote a path for a suggested command, so that it is taken neither for an option nor for a home directory."""
    return quote(f"./{path}" if str(path).startswith(("-", "~")) else path)
