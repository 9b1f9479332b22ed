"""The `kv-client user`, `role` and `auth` commands, which take the same arguments as etcdctl's."""

import sys
from collections.abc import Callable
from functools import partial

import click
from kvclient.model.keys import KeyRange, prefix_range, to_bytes
from kvclient.model.permissions import ACCESS_TYPES, Access, permission_range
from kvclient.shared.credentials import read_password_line
from kvclient.tools import CommandClient

from kvcli.common import (
    ALL_OPTION,
    BYTES,
    ExitCode,
    Settings,
    advise_on_prefix,
    check_prefix,
    fail,
    is_bare_name,
    is_needless_star,
    key_argument,
    parse_value,
    prefix_hint,
    preview,
    print_error,
    refuse_carriage_return,
    run_writes,
    to_plain_prefix,
)
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup


def _read_new_password(name: str) -> str:
    """Prompt for a password, or read the first line of standard input if that is not a terminal."""
    if sys.stdin is not None and sys.stdin.isatty():
        return str(click.prompt(f"New password for {name}", hide_input=True, confirmation_prompt=True, err=True))
    try:
        password = "" if sys.stdin is None else read_password_line(sys.stdin.buffer)
    except ValueError as error:
        fail(ExitCode.USAGE, f"standard input: {error}")
    if not password:
        raise click.UsageError("expected the new password on standard input")
    return password


def _key_arguments(command: Callable[..., None]) -> Callable[..., None]:
    """Add the parameters that select a permission's keys: KEY, END, `--prefix` and `--from-key`."""
    command = click.option("--from-key", is_flag=True, help="Cover KEY and all greater keys.")(command)
    command = click.option("--prefix", is_flag=True, help="Treat KEY as a prefix; '' covers all keys.")(command)
    command = click.argument("end", type=BYTES, required=False)(command)
    return click.argument("key", type=BYTES)(command)


def _range_end(end: bytes | None, *, prefix: bool, from_key: bool) -> bytes:
    """Return etcd's `range_end` for END or `--from-key`. It is empty for a single key and for `--prefix`."""
    given = [option for option in (end, prefix, from_key) if option]
    if len(given) > 1:
        raise click.UsageError("END, --prefix and --from-key are mutually exclusive")
    if from_key:
        return b"\0"  # in etcd's API, this means that the range has no upper bound
    return end or b""


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def user() -> None:
    """Manage users and their roles.

    \b
    Examples:
      kv-client user add web
      kv-client user grant-role web shop
    """


@user.command(name="add")
@click.argument("name")
@click.option("--no-password", is_flag=True, help="Identify the user only by a client certificate's common name.")
@click.pass_obj
def add_user(settings: Settings, name: str, *, no_password: bool) -> None:
    """Create the user NAME.

    The password is prompted for, or read from standard input if that is not a terminal. NAME:PASSWORD also works, but
    shows the password to other users of this machine. A password on standard input is the first line, which must be
    UTF-8 and at most 1 MiB long.

    \b
    Examples:
      kv-client user add web
      kv-client user add web < password.txt
      kv-client user add --no-password backup
    """
    client = settings.connect(writes=True)
    password = None
    # With --no-password, NAME is not split: it is a certificate's common name, which may contain a colon.
    if not no_password:
        name, _, password = name.partition(":")
        parse_value(password)  # raises if a script's line end has become part of the password
    refuse_carriage_return(to_bytes(name))
    if password == "":
        password = _read_new_password(name)
    client.auth.add_user(name, password)
    render.print_ok(settings.output)


@user.command(name="delete")
@click.argument("name")
@click.pass_obj
def delete_user(settings: Settings, name: str) -> None:
    """Delete the user NAME.

    \b
    Example:
      kv-client user delete web
    """
    settings.connect(writes=True).auth.delete_user(name)
    render.print_ok(settings.output)


@user.command(name="passwd")
@click.argument("name")
@click.pass_obj
def change_password(settings: Settings, name: str) -> None:
    """Change the password of the user NAME.

    The new password is prompted for, or read from standard input if that is not a terminal.

    \b
    Example:
      kv-client user passwd web
    """
    settings.connect(writes=True).auth.change_password(name, _read_new_password(name))
    render.print_ok(settings.output)


@user.command(name="list")
@click.pass_obj
def list_users(settings: Settings) -> None:
    """List all users.

    \b
    Example:
      kv-client user list
    """
    render.print_names("users", settings.connect(writes=False).auth.users(), settings.output)


@user.command(name="get")
@click.argument("name")
@click.pass_obj
def get_user(settings: Settings, name: str) -> None:
    """List the roles of the user NAME.

    \b
    Example:
      kv-client user get web
    """
    render.print_names("roles", settings.connect(writes=False).auth.user_roles(name), settings.output)


@user.command(name="grant-role")
@click.argument("name")
@click.argument("role")
@click.pass_obj
def grant_role(settings: Settings, name: str, role: str) -> None:
    """Give ROLE to the user NAME.

    \b
    Example:
      kv-client user grant-role web shop
    """
    settings.connect(writes=True).auth.grant_role(name, role)
    render.print_ok(settings.output)


@user.command(name="revoke-role")
@click.argument("name")
@click.argument("role")
@click.pass_obj
def revoke_role(settings: Settings, name: str, role: str) -> None:
    """Take ROLE from the user NAME.

    \b
    Example:
      kv-client user revoke-role web shop
    """
    settings.connect(writes=True).auth.revoke_role(name, role)
    render.print_ok(settings.output)


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def role() -> None:
    """Manage roles and their access to keys.

    \b
    Examples:
      kv-client role add shop
      kv-client role grant-permission shop readwrite --prefix shop/
    """


@role.command(name="add")
@click.argument("name")
@click.pass_obj
def add_role(settings: Settings, name: str) -> None:
    """Create the role NAME.

    \b
    Example:
      kv-client role add shop
    """
    refuse_carriage_return(to_bytes(name))
    settings.connect(writes=True).auth.add_role(name)
    render.print_ok(settings.output)


@role.command(name="delete")
@click.argument("name")
@click.pass_obj
def delete_role(settings: Settings, name: str) -> None:
    """Delete the role NAME and take it from all users.

    \b
    Example:
      kv-client role delete shop
    """
    settings.connect(writes=True).auth.delete_role(name)
    render.print_ok(settings.output)


@role.command(name="list")
@click.pass_obj
def list_roles(settings: Settings) -> None:
    """List all roles.

    \b
    Example:
      kv-client role list
    """
    render.print_names("roles", settings.connect(writes=False).auth.roles(), settings.output)


@role.command(name="get")
@click.argument("name")
@click.pass_obj
def get_role(settings: Settings, name: str) -> None:
    """List the permissions of the role NAME.

    \b
    Example:
      kv-client role get shop
    """
    render.print_permissions(settings.connect(writes=False).auth.role_permissions(name), settings.output)


@role.command(name="grant-permission")
@click.argument("name")
@click.argument("access", type=click.Choice(ACCESS_TYPES))
@_key_arguments
@ALL_OPTION
@click.pass_obj
def grant_permission(
    settings: Settings,
    name: str,
    access: Access,
    key: bytes,
    end: bytes | None,
    *,
    prefix: bool,
    from_key: bool,
    allows_all: bool,
) -> None:
    """Give the role NAME access to keys.

    The permission covers the single key KEY or, if END is given, the keys from KEY up to but not including END.

    With --prefix, write app/ for the folder app/, or 'app*' for all keys that begin with "app", including app2/port.
    A bare name such as app is refused. A "*" anywhere else has no special meaning.

    If the role already has a permission for exactly the same keys, the new permission replaces it. For example,
    granting read reduces readwrite to read. Replacing read with write, or write with read, is refused.

    \b
    Examples:
      kv-client role grant-permission shop read motd
      kv-client role grant-permission shop readwrite --prefix shop/
    """
    range_end = _range_end(end, prefix=prefix, from_key=from_key)
    refuse_carriage_return(key)
    refuse_carriage_return(range_end)
    if prefix:
        if is_bare_name(key):
            raise click.UsageError(f"the prefix '{preview(key)}' is ambiguous; {advise_on_prefix(key)}")
        key = to_plain_prefix(key)
    if prefix or from_key:
        check_prefix(key, allows_all=allows_all)
    elif not key:
        raise click.UsageError("KEY is empty; for all keys, use --prefix '' --all")
    elif not range_end and (hint := prefix_hint(key)):
        fail(ExitCode.USAGE, f"this would cover only the single key '{preview(key)}'{hint}")

    client = settings.connect(writes=True)
    held = _access_by_keys(client, name).get(permission_range(key, range_end, prefix=prefix))
    if {held, access} == {"read", "write"}:
        fail(
            ExitCode.FAILED,
            f"granting {access} would withdraw the role's {held} permission for these keys, so nothing was changed; "
            "to allow both, grant readwrite, and to replace the permission, revoke it first",
        )
    client.auth.grant_permission(name, access, key, prefix=prefix, range_end=range_end)

    if held == "readwrite" and access != held:
        print_error(f"granting {access} withdraws {'write' if access == 'read' else 'read'} for these keys")
    if not range_end and b"*" in key:
        print_error(f"the * in '{preview(key)}' is not a wildcard, and matches only itself")
    render.print_ok(settings.output)


def _access_by_keys(client: CommandClient, role_name: str) -> dict[KeyRange, Access]:
    return {KeyRange(each.key, each.range_end): each.access for each in client.auth.role_permissions(role_name)}


@role.command(name="revoke-permission")
@click.argument("name")
@_key_arguments
@click.pass_obj
def revoke_permission(
    settings: Settings, name: str, key: bytes, end: bytes | None, *, prefix: bool, from_key: bool
) -> None:
    """Remove a permission of the role NAME.

    Give KEY, END and the options as you did when you granted the permission, or as kv-client role get shows them.

    \b
    Example:
      kv-client role revoke-permission shop --prefix shop/
    """
    range_end = _range_end(end, prefix=prefix, from_key=from_key)
    client = settings.connect(writes=True)
    if prefix and key.endswith(b"*") and not is_needless_star(key):
        key = _choose_granted_prefix(client, name, key)
    client.auth.revoke_permission(name, key, prefix=prefix, range_end=range_end)
    render.print_ok(settings.output)


def _choose_granted_prefix(client: CommandClient, role_name: str, pattern: bytes) -> bytes:
    """Return the prefix that `app*` names: `app`, or `app*` itself if the role got that prefix, as from etcdctl."""
    stem = pattern[:-1]
    held = _access_by_keys(client, role_name)
    if prefix_range(pattern) in held and prefix_range(stem) in held:
        fail(
            ExitCode.FAILED,
            f"the role has both the prefix '{preview(stem)}' and the prefix '{preview(pattern)}'; revoke the first "
            f"with `--prefix {key_argument(stem)}`, or the second with `--prefix {key_argument(pattern + b'*')}`",
        )
    return pattern if prefix_range(pattern) in held else stem


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def auth() -> None:
    """Enable, disable or show authentication.

    \b
    Examples:
      kv-client user add root
      kv-client auth enable
      kv-client --user root auth status
    """


@auth.command(name="enable")
@click.pass_obj
def enable(settings: Settings) -> None:
    """Require authentication. The user root must exist, and is given the role root.

    \b
    Example:
      kv-client auth enable
    """
    client = settings.connect(writes=True)
    preparations = []
    if "root" in client.auth.users() and "root" not in client.auth.user_roles("root"):
        if "root" not in client.auth.roles():
            preparations.append(partial(client.auth.add_role, "root"))
        preparations.append(partial(client.auth.grant_role, "root", "root"))
    run_writes(settings, [*preparations, client.auth.enable])
    render.print_ok(settings.output)


@auth.command(name="disable")
@click.pass_obj
def disable(settings: Settings) -> None:
    """Stop requiring authentication. Users and roles are kept.

    \b
    Example:
      kv-client --user root auth disable
    """
    settings.connect(writes=True).auth.disable()
    render.print_ok(settings.output)


@auth.command(name="status")
@click.pass_obj
def status(settings: Settings) -> None:
    """Print "enabled" or "disabled".

    \b
    Example:
      kv-client auth status
    """
    render.print_auth_status(settings.connect(writes=False).auth.status(), settings.output)
