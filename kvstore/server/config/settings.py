"""Declares each setting once, as a dataclass field that also defines its flag, default, help and parser.

For example, the field `heartbeat_ms: int = setting(100, "Heartbeat interval.")` defines the flag `--heartbeat-ms`.
`options` turns such fields into click options, and `pop_fields` turns the options' values back into field values.

The module also defines the errors for settings with which a node cannot start, and the remedies that they suggest.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

import click
from kvcommon import shell

from kvstore.system.options import ListOption


class Remedy(NamedTuple):
    """A change that would let the node start, suggested in an error. `kv-server` prints it as a complete command.

    Attributes:
        condition: When the remedy applies, as the start of a sentence: "If the node has lost its data".
        flags: The settings to add or replace, by name.
        first: The arguments of a shell command to run before the node is started, if any.
    """

    condition: str
    flags: Mapping[str, str | int]
    first: tuple[str, ...] = ()

    @property
    def arguments(self) -> list[str]:
        """The settings as command-line arguments."""
        arguments = []
        for name, value in self.flags.items():
            arguments.append(flag_of(name))
            if value is not True:
                arguments.append(str(value))
        return arguments

    def as_command(self) -> str:
        """Return "CONDITION, run: COMMAND". The command is this process's command line with `flags` applied."""
        replaced_flags = set(map(flag_of, self.flags))
        kept_arguments = []
        is_replaced = False  # whether the current argument is a replaced flag, or the value of such a flag
        for argument in sys.argv[1:]:
            if argument.startswith("--"):
                flag, _, _value = argument.partition("=")
                is_replaced = flag in replaced_flags
            if not is_replaced:
                kept_arguments.append(argument)

        command = shell.join(["kv-server", *kept_arguments, *self.arguments])
        if self.first:
            command = f"{shell.join(self.first)} && {command}"
        return f"{self.condition}, run: {command}"

    def __str__(self) -> str:
        steps = []
        if self.first:
            steps.append(f"run `{shell.join(self.first)}`")
        if self.flags:
            steps.append(f"pass {shell.join(self.arguments)}")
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
    """The arguments of one call of `setting`, stored in the field's metadata."""

    name: str
    parse: Callable[..., Any] | None
    programs: Program | Literal["both"]
    option: dict[str, Any]  # keyword arguments for `click.Option`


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
        programs: Which commands have the flag. `kvstore.open` has the settings of `kv-server`.
        **option: Further arguments of `click.option`. A `metavar` that ends in ",..." makes a `ListOption`.
    """
    if option.get("metavar", "").endswith(",..."):
        option["cls"] = ListOption
    if type(default) is int:
        option.setdefault("metavar", "N")  # otherwise click would show INTEGER RANGE in --help
    if default is False:
        option.setdefault("is_flag", True)
    option = {"default": default, "help": description} | option
    return field(metadata={"setting": _Setting(name, parse, programs, option)})


def options(program: Program, *classes: type) -> list[click.Parameter]:
    """Return the options of `program` for the settings that `classes` declare."""
    parameters = []
    for cls in classes:
        for _, name, declaration in _settings_of(cls):
            if declaration.programs in (program, "both"):
                arguments = dict(declaration.option)
                option_class = arguments.pop("cls", click.Option)
                parameters.append(option_class([flag_of(name)], **arguments))
    return parameters


def pop_fields(cls: type, values: dict[str, Any]) -> Mapping[str, Any]:
    """Remove the settings of `cls` from `values`, and return their parsed values by field name.

    A setting that is missing from `values` gets its default.
    """
    field_values = {}
    for field_name, name, declaration in _settings_of(cls):
        value = values.pop(name, declaration.option["default"])
        if declaration.parse and value is not None:
            value = declaration.parse(value, flag=flag_of(name))
        field_values[field_name] = value
    return field_values


def _settings_of(cls: type) -> Iterator[tuple[str, str, _Setting]]:
    """Yield the field name, the setting's name and the declaration of each setting of `cls`."""
    for class_field in fields(cls):
        if declaration := class_field.metadata.get("setting"):
            yield class_field.name, declaration.name or class_field.name, declaration


def flag_of(name: str) -> str:
    """Return the flag of the setting `name`."""
    return "--" + name.replace("_", "-")
