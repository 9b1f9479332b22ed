"""The certificate and password options of every command that connects to a cluster."""

import functools
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar, Unpack

import click
from click.core import ParameterSource

from kvclient._connection.credentials import read_password
from kvclient._secrets import KEY_TEXT_PROBLEM, has_key_text
from kvclient.async_client import AsyncClient
from kvclient.blocking.client import Client
from kvclient.options import ClientOptions, warn_of_ignored_ca

_AnyClient = TypeVar("_AnyClient", Client, AsyncClient)

# The help text of each option, by the name of its field in `CredentialOptions`.
_OPTIONS: Final = {
    "cacert": "CA certificates that verify the servers. Enables TLS.",
    "cert": "Client certificate. Enables TLS.",
    "key": "Private key of the client certificate.",
    "user": "User to log in as. The password comes from NAME:PASSWORD, --password-file, KV_PASSWORD or a prompt.",
    "password_file": "File whose first line is the password.",
}


@dataclass
class CredentialOptions:
    """The values of the options that `credential_options` adds."""

    cacert: str | None = None
    cert: str | None = None
    key: str | None = field(default=None, repr=False)  # may be the key itself, by mistake
    user: str | None = field(default=None, repr=False)  # may include the password
    password_file: str | None = field(default=None, repr=False)
    on_command_line: frozenset[str] = frozenset()  # the names of the fields above that were given as options

    def connect(
        self, client_class: type[_AnyClient], endpoints: str | Sequence[str], **options: Unpack[ClientOptions]
    ) -> _AnyClient:
        """Create a client. The first call prompts for the password if necessary.

        Raises:
            click.UsageError: If an endpoint or a file is invalid, or the password is missing.
        """
        options.update({"ca_cert": self.cacert or None, "cert": self.cert or None, "key": self.key or None})
        options.setdefault("shuffle_endpoints", False)
        if self.password_file and not self.user:
            raise click.UsageError("--password-file needs --user")
        try:
            if self.user:
                options["user"], options["password"] = self._user_and_password
            warn_of_ignored_ca(endpoints, options)
            return client_class(endpoints, **options)
        except ValueError as error:
            raise click.UsageError(str(error)) from None

    def public_arguments(self) -> list[str]:
        """Return these options as arguments for a suggested command line: with absolute paths, and no password.

        Those from the environment are left out, because they would override the variables of whoever runs the command.
        """
        arguments = []
        files = {"cacert": self.cacert}
        if "cert" in self.on_command_line:
            files |= {"cert": self.cert, "key": self.key}
        if self.user and "user" in self.on_command_line:
            arguments += ["--user", self.user.partition(":")[0]]
            files["password_file"] = self.password_file
        for name, path in files.items():
            if name in self.on_command_line and path and os.path.isfile(path):  # a pipe cannot be read again
                arguments += [_flag_of(name), os.path.abspath(path)]
        return arguments

    @functools.cached_property
    def _user_and_password(self) -> tuple[str, str]:
        """The user's name and password. They are cached, so that the user is prompted only once."""
        name, colon, password = (self.user or "").partition(":")
        if colon:
            return name, password
        if self.password_file:
            return name, read_password(self.password_file)
        if password := os.environ.get("KV_PASSWORD", ""):
            return name, password
        # The prompt reads directly from the terminal, so it works even if standard input is redirected.
        has_terminal = any(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))
        if not has_terminal:
            raise click.UsageError(f"no password for the user {name}; use --password-file or set KV_PASSWORD")
        return name, click.prompt(f"Password for {name}", hide_input=True, err=True)


def credential_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--cacert`, `--cert`, `--key`, `--user` and `--password-file`, passed to `command` as `credentials`."""

    @functools.wraps(command)
    def wrapper(*arguments: Any, **options: Any) -> None:
        source_of = click.get_current_context().get_parameter_source
        given = frozenset(name for name in _OPTIONS if source_of(name) is ParameterSource.COMMANDLINE)
        credentials = CredentialOptions(**{name: options.pop(name) for name in _OPTIONS}, on_command_line=given)
        command(*arguments, credentials=credentials, **options)

    for name, help_text in reversed(_OPTIONS.items()):
        flag = _flag_of(name)
        metavar = "NAME" if name == "user" else "FILE"
        variable = f"KV_{name.upper()}"
        click.option(flag, envvar=variable, show_envvar=True, metavar=metavar, callback=_check, help=help_text)(wrapper)
    return wrapper


def _check(_ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    """Refuse the text of a key and, as etcdctl does, an empty path that would turn off TLS (a click callback)."""
    is_split_key = value == "-----BEGIN"  # a shell splits a variable that is not quoted
    if option.name != "user" and (is_split_key or has_key_text(value)):
        raise click.BadParameter(f"it {KEY_TEXT_PROBLEM}")
    if option.name in ("cacert", "cert", "key") and value == "":
        raise click.BadParameter("it is empty; give it a path, or leave it out")
    return value


def _flag_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"
