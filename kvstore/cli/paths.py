"""The types of `kv-admin`'s path arguments, and the quoting of paths in the commands that it suggests.

A shell does not expand the tilde in `--data-dir=~/kv` or in a quoted word, and systemd, cron's variables and Kubernetes
do not expand it at all. These types therefore expand a leading `~` themselves.
"""

import os
from pathlib import Path
from typing import Any

import click
from kvcommon.shell import quote


class _ExpandsHome:
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and (expanded := os.path.expanduser(value)) != value:
            if os.path.lexists(value):
                choices = f"{quote(expanded)} or {quote(f'./{value}')}"
                raise click.BadParameter(f"{value} can mean {choices}; give one of these paths", ctx, param)
            value = expanded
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
