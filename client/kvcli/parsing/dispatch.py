"""Finds the command and the global options in the arguments of `kv-client`."""

import importlib
from collections import UserDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

import click


class LazyCommands(UserDict[str, Any]):
    """Maps names to commands. A command's module is imported on first use, which keeps start-up fast.

    Args:
        modules: For each module of `kvcli.commands`, the names of its commands, separated by spaces.
    """

    def __init__(self, modules: Mapping[str, str]) -> None:
        super().__init__()
        for module, names in modules.items():
            for name in names.split():
                self.data[name] = module

    def __getitem__(self, name: str) -> click.Command:
        entry: click.Command | str = self.data[name]  # a command that click added, or the name of a module
        if isinstance(entry, click.Command):
            return entry
        module = importlib.import_module(f"kvcli.commands.{entry}")
        members = vars(module).values()
        return next(member for member in members if isinstance(member, click.Command) and member.name == name)


def split_global_options(root: click.Group, arguments: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the options of `root`, and the other words. Click accepts those options only before the command's name.

    For example, `get KEY -o json` is split into `-o json` and `get KEY`. Options after `--`, or after the name of a
    program to run, count as other words, because they may be meant for that program.
    """
    global_options: list[str] = []
    other_words: list[str] = []
    command: click.Command = root  # the innermost subcommand named so far
    position = 0  # how many positional arguments of `command` have been seen
    words = iter(arguments)
    for word in words:
        is_option = word.startswith("-") and word != "-"
        names_program = not is_option and _is_program(command, position)
        if word == "--" or names_program:
            rest = list(words)
            _check_arguments_before_program(command, position, rest)
            return global_options, [*other_words, word, *rest]

        if not is_option:
            other_words.append(word)
            if isinstance(command, click.Group):
                command = command.commands.get(word, command)
            else:
                position += 1
            continue

        flag = _flag_of(word)
        if command is not root and _takes_value(command, flag):  # the command's own option takes precedence
            other_words += _with_value(word, words)
        elif _takes_value(root, flag):
            option = _with_value(word, words)
            if option == [flag]:
                # The option is the last word, and its value is missing. Return only the option, so that click reports
                # the missing value. If the option were moved to the front, click would take the command's name as its
                # value.
                return option, []
            global_options += option
        else:
            other_words.append(word)
    return global_options, other_words


def _flag_of(option: str) -> str:
    """Strip an attached value: `--output=json` becomes `--output`, and `-ojson` becomes `-o`."""
    return option.partition("=")[0] if option.startswith("--") else option[:2]


def _with_value(option: str, words: Iterator[str]) -> list[str]:
    """Return `option` and its value as a list of words.

    If the value is attached, as in `--output=json`, the list has only `option`. Otherwise the value is taken from
    `words`, unless no word is left.
    """
    if option != _flag_of(option):
        return [option]
    return [option, *islice(words, 1)]


def _takes_value(command: click.Command, flag: str) -> bool:
    return any(isinstance(param, click.Option) and flag in param.opts and not param.is_flag for param in command.params)


def _argument_names(command: click.Command) -> list[str]:
    return [str(param.name) for param in command.params if isinstance(param, click.Argument)]


def _is_program(command: click.Command, position: int) -> bool:
    """Return whether the positional argument at `position` is COMMAND, the user's program to run."""
    return _argument_names(command)[position:] == ["command"]


def _check_arguments_before_program(command: click.Command, position: int, rest: list[str]) -> None:
    """Raise a usage error if an argument is missing before the `--` that introduces the user's program.

    For example, VALUE is missing in `elect NAME -- ./server`. Click would take `./server` as the VALUE, and would run
    no program.
    """
    names = _argument_names(command)[position:]
    # Check nothing if `--` comes before all positional arguments (`position` is 0). In `lock -- -name ./job`, for
    # example, the `--` only keeps NAME from being read as an option.
    if "command" not in names or position == 0:
        return
    missing_names = names[: names.index("command")]
    # In `elect NAME -- -1`, the `--` does not announce a program. It keeps the VALUE -1 from being read as an option.
    escapes_a_dash = any(word.startswith("-") for word in rest[: len(missing_names)])
    if missing_names and rest and not escapes_a_dash:
        raise click.UsageError(
            f"{command.name} needs {' and '.join(missing_names).upper()} before --, and COMMAND after it"
        )
