"""Suggests the equivalent command line when the user types a command name from another tool, such as `set`."""

import shlex
from itertools import pairwise
from typing import Final

import click
from kvcommon.key_text import is_surely_path
from kvcommon.shell import join

_DELETE: Final = ("del", "delete", "remove", "revoke")
_LIST: Final = ("list", "get --prefix --keys-only", "get --prefix --keys-only ''", "status")
# Maps a command name from another tool to the commands that may replace it. Only the commands that exist in the click
# group are considered. The suggestion is the first command that accepts the user's other arguments. If no command
# accepts them, the first command is suggested anyway.
_REPLACEMENTS: Final = {
    **dict.fromkeys(("set", "write", "store", "insert"), ("put",)),
    **dict.fromkeys(("read", "cat", "show"), ("get",)),
    **dict.fromkeys(("del", "delete", "remove", "rm", "unset"), _DELETE),
    **dict.fromkeys(("ls", "keys", "scan"), _LIST),
    "list": ("ls", *_LIST),
    **dict.fromkeys(("health", "ping", "endpoint health"), ("health", "status", "doctor")),
    **dict.fromkeys(("info", "endpoint status"), ("status", "doctor")),
    "copy": ("cp",),
    **dict.fromkeys(("move", "rename"), ("mv",)),
    "create": ("add", "grant", "init", "put"),
    "members": ("member list",),
    "compact": ("compaction",),
    "snapshot save": ("backup",),
    "snapshot status": ("check",),
    "snapshot restore": ("restore",),
    "start": ("restart", "up"),
    "stop": ("kill", "down"),
}
_COMMAND_LINE: Final = "kvclient.command_line"  # a key of `Context.meta`


class SuggestingGroup(click.Group):
    """A click group that suggests a command with the same meaning as an unknown command, such as `put` for `set`.

    click's own suggestions compare spellings, and would offer `get` for `set`.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Remember the outermost group's arguments, because a suggestion must keep options such as `--endpoints`."""
        ctx.meta.setdefault(_COMMAND_LINE, list(args))
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or raise a usage error."""
        is_unknown = args[0] not in self.commands and not ctx.resilient_parsing
        corrected = self._correct(args) if is_unknown else None
        if corrected is not None:
            leading_words = _without_password(ctx.meta[_COMMAND_LINE][: -len(args)])
            command = join([str(ctx.find_root().info_name), *leading_words, *corrected])
            ctx.fail(f"No such command {args[0]!r}. Did you mean `{command}`?")
        return super().resolve_command(ctx, args)

    def _correct(self, args: list[str]) -> list[str] | None:
        """Return `args` with the unknown command replaced by its equivalent in this group, or None if it has none."""
        name_words = 2 if " ".join(args[:2]) in _REPLACEMENTS else 1
        name = " ".join(args[:name_words]).lower()
        rest = args[name_words:]
        candidates = [shlex.split(text) for text in _REPLACEMENTS[name]] if name in _REPLACEMENTS else [[name]]
        command_lines = [[*words, *rest] for words in candidates if words[0] in self.commands]
        for words in command_lines:
            if self._accepts(words):
                return words
        return command_lines[0] if command_lines else None

    def _accepts(self, words: list[str]) -> bool:
        """Return whether `words` looks like a valid call of the command `words[0]`.

        The command must know all long options in `words`, and `words` must supply its required arguments.
        """
        parameters = self.commands[words[0]].params
        required_count = sum(isinstance(param, click.Argument) and param.required for param in parameters)
        known_flags: set[str] = set()
        flags_with_value: set[str] = set()
        for parameter in parameters:
            if isinstance(parameter, click.Option):
                known_flags.update(parameter.opts)
                if not parameter.is_flag:
                    flags_with_value.update(parameter.opts)

        plain_words = [word for word in words[1:] if not word.startswith("-")]
        option_value_count = sum(word in flags_with_value for word in words)
        has_enough_arguments = len(plain_words) - option_value_count >= required_count
        given_flags = {word.partition("=")[0] for word in words if word.startswith("--")}
        return has_enough_arguments and given_flags <= known_flags


def _without_password(options: list[str]) -> list[str]:
    """Remove secrets from the options of a suggested command line.

    `--user NAME:PASSWORD` becomes `--user NAME`, which prompts for the password. The value of `--key` or
    `--password-file` becomes `FILE` if it may be the secret itself instead of a path.
    """
    words = []
    for previous, word in pairwise(["", *options]):
        flag, _, value = word.partition("=") if word.startswith("--") else (previous, "", word)
        if flag == "--user":
            words.append(word.partition(":")[0])
        elif flag in ("--key", "--password-file") and value and not is_surely_path(value):
            words.append(word.removesuffix(value) + "FILE")
        else:
            words.append(word)
    return words
