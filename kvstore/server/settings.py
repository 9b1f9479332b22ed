"""Declares each setting once, as a dataclass field that also defines its flag, default, help and parser."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

import click


class ConfigError(Exception):
    """A setting is invalid. The command prints the one-line message and exits with status 2."""


@dataclass(frozen=True, slots=True)
class _Setting:
    name: str
    parse: Callable[..., Any] | None
    is_shared: bool
    option: dict[str, Any]


def setting(
    default: object,
    description: str,
    *,
    name: str = "",
    parse: Callable[..., Any] | None = None,
    shared: bool = False,
    **option: Any,
) -> Any:
    """Declare a field that is also a flag, an environment variable, a TOML key and a keyword of `kvstore.open`.

    Args:
        default: The value as a user would write it. False makes a flag without a value.
        description: The text for `--help`.
        name: The setting's name, if it differs from the field's.
        parse: Converts a value other than None for the field. It is called as `parse(value, flag="--name")`.
        shared: Whether `kvstore-etcd` has this flag too.
        **option: Further arguments of `click.Option`.
    """
    option = {"default": default, "help": description} | ({"is_flag": True} if default is False else {}) | option
    return field(metadata={"setting": _Setting(name, parse, shared, option)})


def options(*classes: type, only_shared: bool = False) -> list[click.Parameter]:
    """Return the command-line options for the settings that `classes` declare."""
    return [
        click.Option([_flag(name)], **declared.option)
        for cls in classes
        for _, name, declared in _settings_of(cls)
        if declared.is_shared or not only_shared
    ]


def pop_fields(cls: type, values: dict[str, Any]) -> Mapping[str, Any]:
    """Remove the settings of `cls` from `values`, and return them parsed, with defaults, and keyed by field name."""
    parsed = {}
    for field_name, name, declared in _settings_of(cls):
        value = values.pop(name, declared.option["default"])
        parsed[field_name] = declared.parse(value, flag=_flag(name)) if declared.parse and value is not None else value
    return parsed


def _settings_of(cls: type) -> Iterator[tuple[str, str, _Setting]]:
    for item in fields(cls):
        if declared := item.metadata.get("setting"):
            yield item.name, declared.name or item.name, declared


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")
