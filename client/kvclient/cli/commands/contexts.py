"""The `kv-client context` commands, which edit the file of `kvclient._contexts`. They contact no cluster."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from kvclient._connection.credentials import read_password
from kvclient._connection.endpoints import absolute_urls
from kvclient._contexts import (
    DEFAULT_CONTEXT,
    PATH_SETTINGS,
    Context,
    choose_context,
    editing_contexts,
    read_contexts,
)
from kvclient.async_client import AsyncClient
from kvclient.cli.common import ExitCode, Settings, fail, print_error
from kvclient.cli.output import render
from kvclient.cli.parsing.suggestions import SuggestingGroup


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def context() -> None:
    """Save the settings of clusters under names, and select one.

    A command uses --context or --endpoints; or else KV_CONTEXT or KV_ENDPOINTS; or else the selected context. So do
    kv-admin and Client.from_env. A context takes no credentials from variables, and gives none to other endpoints.
    The name "default" stands for no context.

    Contexts are kept in $XDG_CONFIG_HOME/kvstore/contexts.toml, by default under ~/.config.

    \b
    Example:
      kv-client context list
    """


@context.command()
@click.argument("name")
@click.pass_obj
def add(settings: Settings, name: str) -> None:
    """Save a context, without selecting it.

    It has the options --endpoints, --cacert, --cert, --key, --user and --password-file of this command line, and
    nothing from variables. Files are saved as absolute paths. A password is never saved: without --password-file,
    commands prompt for it.

    \b
    Examples:
      kv-client context add dev --endpoints 127.0.0.1:2379
      kv-client context add prod --endpoints db1:2379,db2:2379,db3:2379 \\
        --cacert ca.crt --user ada --password-file ada.password
    """
    given = settings.given_credentials
    if "endpoints" not in given.on_command_line or given.context_option is not None:
        raise click.UsageError("a new context needs --endpoints, and takes nothing from variables or from --context")
    options = given.options_given()
    for setting, value in options.items():
        if not value:
            raise click.UsageError(f"--{setting.replace('_', '-')} is empty; give it a value, or leave it out")
        if setting in PATH_SETTINGS:
            if not os.path.isfile(value):  # the error leaves out the value, which may be a secret
                raise click.UsageError(f"--{setting.replace('_', '-')} must be the path of an existing file")
            options[setting] = os.path.abspath(value)

    with _reporting_errors():
        new = Context(name, absolute_urls(settings.given_endpoints), **options)
        _check_usable(new)
        with editing_contexts() as file:
            if name in file.contexts:
                raise ValueError(f"the context {name} exists; to replace it, run `kv-client context remove {name}`")
            file.contexts[name] = new
    render.print_ok(settings.output)


def _check_usable(new: Context) -> None:
    """Raise ValueError if no client could be created. A client connects only when it is used."""
    if new.password_file:
        read_password(new.password_file)
    AsyncClient(new.endpoints, ca_cert=new.cacert, cert=new.cert, key=new.key)


@context.command(name="list")
@click.pass_obj
def list_contexts(settings: Settings) -> None:
    """List the contexts, and mark the one that commands use here.

    \b
    Examples:
      kv-client context list
      kv-client -o json context list
    """
    with _reporting_errors():
        file = read_contexts()
    in_use = _name_in_use(settings, selected=file.selected)
    render.print_contexts(list(file.contexts.values()), in_use, settings.output)


@context.command()
@click.argument("name")
@click.pass_obj
def use(settings: Settings, name: str) -> None:
    """Select a context, or "default" for none.

    The selection holds for all your shells and programs that name no cluster. For one shell, export KV_CONTEXT.

    \b
    Example:
      kv-client context use prod
    """
    with _reporting_errors(), editing_contexts() as file:
        file.selected = name if name == DEFAULT_CONTEXT else file.find(name).name
    _name_in_use(settings, selected=name)  # for its warnings
    render.print_ok(settings.output)


@context.command()
@click.argument("name")
@click.pass_obj
def remove(settings: Settings, name: str) -> None:
    """Remove a context. Its cluster and its files stay.

    If it was selected, commands fail until you select another, or add it again.

    \b
    Example:
      kv-client context remove dev
    """
    with _reporting_errors(), editing_contexts() as file:
        del file.contexts[file.find(name).name]
    if file.selected == name:
        print_error(f"warning: {name} was selected; add it again, or run `kv-client context use {DEFAULT_CONTEXT}`")
    render.print_ok(settings.output)


def _name_in_use(settings: Settings, *, selected: str) -> str | None:
    """Return the name of the context that applies here, if any. Warn if commands would not use the selected one."""
    given = settings.given_credentials
    has_endpoints_option = "endpoints" in given.on_command_line
    try:
        chosen = choose_context(given.context_option, has_endpoints_option=has_endpoints_option)
    except ValueError as error:
        print_error(f"warning: {error}")
        return None
    name = DEFAULT_CONTEXT if chosen is None else chosen.name
    if name != selected and given.context_option is None and not has_endpoints_option:
        variable = "KV_CONTEXT" if "KV_CONTEXT" in os.environ else "KV_ENDPOINTS"
        print_error(f"warning: {variable} overrides the selected context; to use {selected}, run `unset {variable}`")
    return name


@contextmanager
def _reporting_errors() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        fail(ExitCode.USAGE, str(error))
