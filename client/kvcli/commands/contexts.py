"""The `kv-client context` commands, which edit the file of saved contexts (see `kvclient.shared.contexts`).

These commands do not contact a cluster.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click
from kvclient import AsyncClient
from kvclient.shared.contexts import (
    DEFAULT_CONTEXT,
    PATH_SETTINGS,
    Context,
    choose_context,
    editing_contexts,
    read_contexts,
)
from kvclient.shared.credentials import read_password
from kvclient.shared.endpoints import absolute_urls
from kvcommon.shell import quote

from kvcli.common import ExitCode, Settings, fail, print_error
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def context() -> None:
    """Save the settings of clusters under names, and select one.

    A context holds the endpoints and credentials of one cluster. kv-client, kv-admin and Python's Client.from_env
    choose their cluster from the first of these sources that is present:

    \b
      1. The option --context or --endpoints.
      2. The environment variable KV_CONTEXT or KV_ENDPOINTS.
      3. The context that you selected with "kv-client context use".

    A context is never combined with credentials from environment variables, and its own credentials are never sent to
    other endpoints. The name "default" means that no context is used.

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

    The context stores the options --endpoints, --cacert, --cert, --key, --user and --password-file that you pass to
    this command. Environment variables are ignored. For a file, the context stores the absolute path.

    A password is never saved. If the context has a user but no password file, each command prompts for the password.

    \b
    Examples:
      kv-client context add dev --endpoints 127.0.0.1:2379
      kv-client context add prod --endpoints db1:2379,db2:2379,db3:2379 \\
        --cacert ca.crt --user ada --password-file ada.password
    """
    given = settings.given_credentials
    if "endpoints" not in given.on_command_line or given.context_option is not None:
        raise click.UsageError(
            "a new context needs --endpoints on the command line; it cannot copy settings from environment variables "
            "or from --context"
        )
    options = given.options_given()
    for setting, value in options.items():
        if not value:
            raise click.UsageError(f"--{setting.replace('_', '-')} is empty; give it a value, or leave it out")
        if setting in PATH_SETTINGS:
            # The error does not quote the value, because the user may have passed a secret instead of a path.
            if not os.path.isfile(value):
                raise click.UsageError(f"--{setting.replace('_', '-')} must be the path of an existing file")
            options[setting] = os.path.abspath(value)

    with _reporting_errors():
        new = Context(name, absolute_urls(settings.given_endpoints), **options)
        _check_usable(new)
        with editing_contexts() as file:
            if name in file.contexts:
                raise ValueError(
                    f"the context {name} exists; to replace it, run `kv-client context remove {quote(name)}`"
                )
            file.contexts[name] = new
    render.print_ok(settings.output)


def _check_usable(new: Context) -> None:
    """Raise ValueError if no client can be created from the context's settings.

    This does not contact the cluster, because a client connects only when it is first used.
    """
    if new.password_file:
        read_password(new.password_file)
    AsyncClient(new.endpoints, ca_cert=new.cacert or None, cert=new.cert or None, key=new.key or None)


@context.command(name="list")
@click.pass_obj
def list_contexts(settings: Settings) -> None:
    """List the contexts, and mark the one in use in this shell.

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

    The selection applies in all your shells, to every command and program that does not specify a cluster itself. To
    switch only the current shell, export KV_CONTEXT instead. This command fails if KV_CONTEXT or KV_ENDPOINTS would
    override the selection in the current shell.

    \b
    Example:
      kv-client context use prod
    """
    with _reporting_errors(), editing_contexts() as file:
        file.selected = name if name == DEFAULT_CONTEXT else file.find(name).name
        if variable := _find_overriding_variable(name):
            raise ValueError(
                f"{variable} is set, so commands in this shell would not use {name}; run `unset {variable}` first"
            )
    _name_in_use(settings, selected=name)  # called only to warn if other variables conflict with the selection
    render.print_ok(settings.output)


@context.command()
@click.argument("name")
@click.pass_obj
def remove(settings: Settings, name: str) -> None:
    """Remove a context.

    The cluster is not affected, and the context's certificate and password files are not deleted. If the context was
    selected, commands fail until you select another context or add this one again.

    \b
    Example:
      kv-client context remove dev
    """
    with _reporting_errors(), editing_contexts() as file:
        del file.contexts[file.find(name).name]
    if file.selected == name:
        print_error(
            f"warning: {name} was the selected context, so commands will fail until you add it again "
            f"or run `kv-client context use {DEFAULT_CONTEXT}`"
        )
    render.print_ok(settings.output)


def _find_overriding_variable(selected: str) -> str | None:
    """Return the environment variable that would send commands to another cluster than the `selected` context's."""
    if "KV_CONTEXT" in os.environ:
        return "KV_CONTEXT" if os.environ["KV_CONTEXT"] != selected else None
    return "KV_ENDPOINTS" if os.environ.get("KV_ENDPOINTS") and selected != DEFAULT_CONTEXT else None


def _name_in_use(settings: Settings, *, selected: str) -> str | None:
    """Return the name of the context that a command would use with the current options and environment.

    The name is "default" if the command would use no context. Warn if an environment variable overrides the `selected`
    context. If the choice fails, for example because the settings conflict, warn and return None.
    """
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
