"""Adds the user and the keys to the message of a permission error.

The server cannot add these details, because etcd's clients recognize the error by its exact text. Instead, a running
command records its name with `note_command` and its keys with `note_keys`. If the server denies the request, the error
handler calls `describe` to build the message.
"""

from collections.abc import Iterable
from typing import Final

import click
from kvclient.model.keys import to_printable
from kvcommon.shell import quote

from kvcli.parsing.credentials import CredentialOptions

# Keys of click's `Context.meta`, a dictionary that all nested contexts share.
_COMMAND: Final = "kvclient.command"
_KEYS: Final = "kvclient.keys"

_NAMED_KEYS_MAX: Final = 10


def note_command() -> None:
    """Save the running command's click context for the error handler, which runs after click has left that context."""
    ctx = click.get_current_context()
    ctx.meta[_COMMAND] = ctx


def note_keys(keys: Iterable[tuple[bytes, bool]]) -> None:
    """Remember a request's keys, as pairs of (key, is_prefix), for a command whose arguments do not show them."""
    click.get_current_context().meta[_KEYS] = list(dict.fromkeys(keys))


def describe(credentials: CredentialOptions) -> str:
    """Return a message that says which user was denied which command and keys, and how to look up the permissions."""
    ctx = click.get_current_context()
    ctx = ctx.meta.get(_COMMAND, ctx)
    keys = ctx.meta.get(_KEYS) or _keys_in_arguments(ctx)
    target = f" on {_describe_keys(keys)}" if keys else ""
    name = (credentials.user or "").partition(":")[0]
    if name:
        user = name
    elif credentials.cert:
        user = f"of the certificate {credentials.cert}"
    else:
        user = "of this connection"
    argument = f"-- {quote(name)}" if name.startswith("-") else quote(name or "NAME")
    return (
        f"the user {user} may not run `{ctx.command_path}`{target}. "
        f"See `kv-client user get {argument}` and `kv-client role get ROLE`"
    )


def _describe_keys(keys: list[tuple[bytes, bool]]) -> str:
    names = []
    for key, is_prefix in keys[:_NAMED_KEYS_MAX]:
        kind = "prefix" if is_prefix else "key"
        names.append(f"the {kind} '{to_printable(key)}'")
    more = f" and {len(keys) - len(names)} more" if len(keys) > len(names) else ""
    listing = ", ".join(names) + more
    return listing if len(keys) == 1 else f"at least one of {listing}"


def _keys_in_arguments(ctx: click.Context) -> list[tuple[bytes, bool]]:
    """Infer the (key, is_prefix) pairs of a command from the names of its parameters."""
    match ctx.params:
        case {"key": bytes(key)}:
            return [(key, bool(ctx.params.get("prefix")))]
        case {"prefix": bytes(prefix)} | {"folder": bytes(prefix)}:
            return [(prefix, True)]
        case {"name": bytes(name)}:  # the name of a lock, election or group
            return [(name + b"/", True)]
        case _:
            return []
