"""Answers the command names that other tools have taught with the whole equivalent command."""

import shlex
from typing import Final

import click

_DELETE: Final = ("del", "delete", "remove", "revoke")
_LIST: Final = ("list", "get --prefix --keys-only", "get --prefix --keys-only ''", "status")
# For each name, the first replacement is chosen that the group has, and that accepts the other arguments.
_REPLACEMENTS: Final = {
    **dict.fromkeys(("set", "write", "store", "insert"), ("put",)),
    **dict.fromkeys(("read", "cat", "show"), ("get",)),
    **dict.fromkeys(("del", "delete", "remove", "rm", "unset"), _DELETE),
    **dict.fromkeys(("list", "ls", "keys", "scan"), _LIST),
    **dict.fromkeys(("health", "ping", "info", "endpoint health", "endpoint status"), ("status", "doctor")),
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
    """A group that knows other names for its commands. click suggests only similar spellings: `get` for `set`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Remember the outermost group's arguments, because a suggestion must keep options such as `--endpoints`."""
        ctx.meta.setdefault(_COMMAND_LINE, list(args))
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command, or raise a usage error."""
        is_unknown = args[0] not in self.commands and not ctx.resilient_parsing
        if is_unknown and (corrected := self._correct(args)) is not None:
            before = _without_password(ctx.meta[_COMMAND_LINE][: -len(args)])
            command = shlex.join([str(ctx.find_root().info_name), *before, *corrected])
            ctx.fail(f"No such command {args[0]!r}. Did you mean `{command}`?")
        return super().resolve_command(ctx, args)

    def _correct(self, args: list[str]) -> list[str] | None:
        name_words = 2 if " ".join(args[:2]) in _REPLACEMENTS else 1
        name = " ".join(args[:name_words]).lower()
        rest = args[name_words:]
        candidates = [shlex.split(text) for text in _REPLACEMENTS[name]] if name in _REPLACEMENTS else [[name]]
        known = [[*words, *rest] for words in candidates if words[0] in self.commands]
        return next(filter(self._accepts, known), known[0] if known else None)

    def _accepts(self, words: list[str]) -> bool:
        """Return whether the command `words[0]` has the options in `words`, and finds the arguments that it needs."""
        parameters = self.commands[words[0]].params
        required = sum(isinstance(each, click.Argument) and each.required for each in parameters)
        options = [each for each in parameters if isinstance(each, click.Option)]
        takes_value = {flag for option in options if not option.is_flag for flag in option.opts}
        given = sum(not word.startswith("-") for word in words[1:]) - sum(word in takes_value for word in words)
        flags = {word.partition("=")[0] for word in words if word.startswith("--")}
        return given >= required and flags <= {flag for option in options for flag in option.opts}


def _without_password(options: list[str]) -> list[str]:
    """Reduce `--user NAME:PASSWORD` to `--user NAME`, which prompts for the password."""
    return [
        word.partition(":")[0] if previous == "--user" or word.startswith("--user=") else word
        for previous, word in zip(["", *options], options, strict=False)
    ]
