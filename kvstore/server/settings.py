"""Declares each setting once, as a dataclass field that also defines its flag, default, help and parser."""

import shlex
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

import click

from kvstore.system.options import ListOption


class Remedy(NamedTuple):
    """A way to start the node successfully. `kv-server` prints it as a whole command.

    Attributes:
        condition: When it applies, as the start of a sentence: "If the node has lost its data".
        flags: The settings to add or replace, by name.
        first: A command that has to run before.
    """

    condition: str
    flags: Mapping[str, str | int]
    first: tuple[str, ...] = ()

    @property
    def arguments(self) -> list[str]:
        """The settings as command-line arguments."""
        arguments = []
        for name, value in self.flags.items():
            arguments += [flag_of(name)] if value is True else [flag_of(name), str(value)]
        return arguments

    def as_command(self) -> str:
        """Spell it out as this `kv-server`'s command line, with the remedy's flags in place of the given ones."""
        replaced = set(map(flag_of, self.flags))
        kept = []
        is_replaced = False
        for argument in sys.argv[1:]:
            if argument.startswith("--"):
                is_replaced = argument.partition("=")[0] in replaced
            if not is_replaced:
                kept.append(argument)
        commands = [self.first, ["kv-server", *kept, *self.arguments]]
        return f"{self.condition}, run: {' && '.join(shlex.join(words) for words in commands if words)}"

    def __str__(self) -> str:
        steps = [f"run `{shlex.join(self.first)}`"] if self.first else []
        steps += [f"pass {shlex.join(self.arguments)}"] if self.flags else []
        return f"{self.condition}, {' and '.join(steps)}"


class StartError(Exception):
    """The node cannot start as it is configured. The command prints the message and exits with status 2."""

    def __init__(self, problem: str, *remedies: Remedy) -> None:
        super().__init__(". ".join([problem, *map(str, remedies)]))
        self.problem = problem
        self.remedies = remedies


class ConfigError(StartError):
    """A setting is invalid."""


Program = Literal["kv-server", "kvstore-etcd"]


@dataclass(frozen=True, slots=True)
class _Setting:
    name: str
    parse: Callable[..., Any] | None
    programs: Program | Literal["both"]
    option: dict[str, Any]


def setting(
    default: object,
    description: str,
    *,
    name: str = "",
    parse: Callable[..., Any] | None = None,
    programs: Program | Literal["both"] = "kv-server",
    **option: Any,
) -> Any:
    """Declare a field that is also a flag, an environment variable, a TOML key and a keyword of `kvstore.open`.

    Args:
        default: The value as a user would write it. False makes a flag without a value.
        description: The text for `--help`.
        name: The setting's name, if it differs from the field's.
        parse: Converts a value other than None for the field. It is called as `parse(value, flag="--name")`.
        programs: Which commands have the flag. `kvstore.open` has those of `kv-server`.
        **option: Further arguments of `click.option`. A `metavar` that ends in ",…" makes a `ListOption`.
    """
    if option.get("metavar", "").endswith(",…"):
        option["cls"] = ListOption
    if type(default) is int:
        option.setdefault("metavar", "N")  # instead of INTEGER RANGE
    option = {"default": default, "help": description} | ({"is_flag": True} if default is False else {}) | option
    return field(metadata={"setting": _Setting(name, parse, programs, option)})


def options(program: Program, *classes: type) -> list[click.Parameter]:
    """Return the options of `program` for the settings that `classes` declare."""
    parameters = []
    for cls in classes:
        for _, name, declared in _settings_of(cls):
            if declared.programs in (program, "both"):
                arguments = dict(declared.option)
                parameters.append(arguments.pop("cls", click.Option)([flag_of(name)], **arguments))
    return parameters


def pop_fields(cls: type, values: dict[str, Any]) -> Mapping[str, Any]:
    """Remove the settings of `cls` from `values`, and return them parsed, with defaults, and keyed by field name."""
    parsed = {}
    for field_name, name, declared in _settings_of(cls):
        value = values.pop(name, declared.option["default"])
        parsed[field_name] = (
            declared.parse(value, flag=flag_of(name)) if declared.parse and value is not None else value
        )
    return parsed


def _settings_of(cls: type) -> Iterator[tuple[str, str, _Setting]]:
    for item in fields(cls):
        if declared := item.metadata.get("setting"):
            yield item.name, declared.name or item.name, declared


def flag_of(name: str) -> str:
    """Return the flag of the setting `name`."""
    return "--" + name.replace("_", "-")
