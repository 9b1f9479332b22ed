"""The context, certificate and password options of every command that connects to a cluster."""

import functools
import os
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeVar, Unpack

import click
from click.core import ParameterSource
from kvclient.options import (
    ClientOptions,
    blank_certificates,
    refuse_blank_user,
    refuse_http_with,
    refuse_password_without_tls,
)
from kvclient.shared.contexts import TLS_VARIABLES, choose_context, variables_in_effect, variables_set
from kvclient.shared.credentials import read_password
from kvclient.shared.variables import refuse_misspelled_variables
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text

_AnyClient = TypeVar("_AnyClient")

# The help text of each option, by the name of its field in `CredentialOptions`.
_OPTIONS: Final = {
    "cacert": "CA certificates that verify the servers. Enables TLS.",
    "cert": "Client certificate. Enables TLS.",
    "key": "Private key of the client certificate.",
    "user": "User to log in as. The password comes from --password-file, KV_PASSWORD or a prompt.",
    "password_file": "File whose first line is the password.",
}


@dataclass
class CredentialOptions:
    """The values of the options that `credential_options` adds."""

    cacert: str | None = None
    cert: str | None = None
    key: str | None = field(default=None, repr=False)  # hidden: a user may pass the key's text instead of a path
    user: str | None = field(default=None, repr=False)  # hidden: it may be NAME:PASSWORD
    password_file: str | None = field(default=None, repr=False)
    # The names of the options that were given on the command line: the fields above, "endpoints", "timeout".
    on_command_line: frozenset[str] = frozenset()
    context_option: str | None = None  # the value of --context
    context_name: str | None = None  # the context that applies; set by `apply_context`

    def apply_context(self, endpoints: str) -> tuple[str, "CredentialOptions"]:
        """Return the endpoints and credentials to connect with.

        If a context applies, they come from the context. Command-line options then override its credentials, but
        environment variables do not. If no context applies, return `endpoints` and these credentials unchanged.

        Raises:
            click.UsageError: If it is not certain which cluster is meant.
        """
        overridden = [_variable_of(name) for name in self.on_command_line]
        if ":" in (self.user or ""):
            overridden.append("KV_PASSWORD")
        try:
            refuse_misspelled_variables(variables_in_effect(self.context_option, overridden=overridden))
            context = choose_context(self.context_option, has_endpoints_option="endpoints" in self.on_command_line)
        except ValueError as error:
            raise click.UsageError(str(error)) from None
        if context is None:
            return endpoints, self
        options = self.options_given()
        settings = context.settings_beside(options) | options
        values: dict[str, Any] = {name: settings.get(name) for name in _OPTIONS}
        return context.endpoints, replace(self, context_name=context.name, **values)

    def options_given(self) -> dict[str, str]:
        """Return the credentials on the command line, by the names of their fields."""
        return {name: getattr(self, name) for name in _OPTIONS if name in self.on_command_line}

    def tls_variables(self) -> list[str]:
        """Return the names of the environment variables, such as KV_CACERT, that supply this command's TLS files."""
        overridden = {_variable_of(name) for name in self.options_given()}
        return [] if self.context_name else [name for name in variables_set(TLS_VARIABLES) if name not in overridden]

    def connect(
        self, client_class: Callable[..., _AnyClient], endpoints: str | Sequence[str], **options: Unpack[ClientOptions]
    ) -> _AnyClient:
        """Create a client. The first call prompts for the password if necessary.

        Raises:
            click.UsageError: If an endpoint or a file is invalid, or the password is missing.
        """
        blanks = ClientOptions() if self.context_name else blank_certificates()
        options["ca_cert"] = self.cacert or blanks.get("ca_cert")
        options["cert"] = self.cert or blanks.get("cert")
        options["key"] = self.key or None
        options.setdefault("shuffle_endpoints", False)
        if self.password_file and not self.user:
            raise click.UsageError("--password-file needs --user")
        try:
            refuse_http_with(endpoints, self.tls_variables())
            self._check_login(endpoints, options)
            if self.user:
                options["user"], options["password"] = self._user_and_password
                if re.search(r"[\ud800-\udfff]", ":".join(self._user_and_password)):  # bytes that are not UTF-8
                    raise click.UsageError("names and passwords must be valid UTF-8")
            return client_class(endpoints, **options)
        except ValueError as error:
            raise click.UsageError(
                f"context {self.context_name}: {error}" if self.context_name else str(error)
            ) from None

    def _check_login(self, endpoints: str | Sequence[str], options: ClientOptions) -> None:
        """Raise ValueError if the user's name is empty by mistake, or the environment's password would be exposed."""
        if self.context_name or self.user == "":  # `--user ""` turns off the login of KV_USER
            return
        if self.user is None:
            refuse_blank_user()
            return

        if "user" not in self.on_command_line:
            is_from_environment = ":" in self.user or "password_file" not in self.on_command_line
        elif ":" in self.user or "password_file" in self.on_command_line:
            is_from_environment = False
        else:
            is_from_environment = bool(self.password_file or os.environ.get("KV_PASSWORD"))
        if is_from_environment:
            refuse_password_without_tls(endpoints, options)

    @property
    def in_context(self) -> str:
        """A phrase such as " in the context prod" for a prompt or an error, or "" if no context applies."""
        return f" in the context {self.context_name}" if self.context_name else ""

    def public_arguments(self) -> list[str]:
        """Return these options as arguments for a suggested command line, with absolute paths and without a password.

        Settings that came from environment variables are left out. The suggested command may be run by someone else,
        whose own environment variables should apply. Explicit options would override those variables.
        """
        arguments = []
        files = {"cacert": self.cacert}
        if "cert" in self.on_command_line:
            files |= {"cert": self.cert, "key": self.key}
        if self.user and "user" in self.on_command_line:
            arguments += ["--user", self.user.partition(":")[0]]
            files["password_file"] = self.password_file
        # A context can supply the certificate or the user name. So with a context, include --key even without --cert,
        # and --password-file even without --user.
        if self.context_name:
            files |= {"key": self.key, "password_file": self.password_file}
        for name, path in files.items():
            # Leave out a path that is not a regular file. A pipe, for example, has already been read, and the suggested
            # command could not read it again.
            if name in self.on_command_line and path and os.path.isfile(path):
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
        if not self.context_name and (password := os.environ.get("KV_PASSWORD", "")):
            return name, password
        # The prompt reads directly from the terminal, so it works even if standard input is redirected.
        has_terminal = any(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))
        if not has_terminal:
            advice = "--password-file" if self.context_name else "--password-file or set KV_PASSWORD"
            raise click.UsageError(f"no password for the user {name}{self.in_context}; use {advice}")
        return name, click.prompt(f"Password for {name}{self.in_context}", hide_input=True, err=True)


def credential_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--context`, `--cacert`, `--cert`, `--key`, `--user` and `--password-file`, passed as `credentials`.

    The command must have a parameter `endpoints`, and call `apply_context` before it connects.
    """

    @functools.wraps(command)
    def wrapper(*arguments: Any, **options: Any) -> None:
        source_of = click.get_current_context().get_parameter_source
        names = (*_OPTIONS, "endpoints", "timeout")
        given = frozenset(name for name in names if source_of(name) is ParameterSource.COMMANDLINE)
        values = {name: options.pop(name) for name in _OPTIONS}
        credentials = CredentialOptions(**values, on_command_line=given, context_option=options.pop("context"))
        command(*arguments, credentials=credentials, **options)

    for name, help_text in reversed(_OPTIONS.items()):
        flag = _flag_of(name)
        metavar = "NAME" if name == "user" else "FILE"
        variable = _variable_of(name)
        click.option(flag, envvar=variable, show_envvar=True, metavar=metavar, callback=_check, help=help_text)(wrapper)
    # KV_CONTEXT is not declared as the option's `envvar`. An empty KV_CONTEXT must be an error, but click would treat
    # it as unset. `choose_context` reads the variable instead.
    help_text = "Saved endpoints and credentials to use; see kv-client context.  [env var: KV_CONTEXT]"
    click.option("--context", metavar="NAME", help=help_text)(wrapper)
    return wrapper


def _check(_ctx: click.Context, option: click.Parameter, value: str | None) -> str | None:
    """Reject two mistakes in the value of a credential option, and expand a leading `~` (a click callback).

    One mistake is the text of a key or certificate in place of a file's path. The other is an empty path for a TLS
    file, which would turn off TLS. etcdctl rejects an empty path too.
    """
    # With an unquoted `--key $KEY`, the shell splits the text of a PEM key into words, and the option gets only the
    # first word.
    is_split_key = value == "-----BEGIN"
    if option.name != "user" and (is_split_key or has_key_text(value)):
        raise click.BadParameter(f"it {KEY_TEXT_PROBLEM}")
    if option.name in ("cacert", "cert", "key") and value == "":
        raise click.BadParameter("it is empty; give it a path, or leave it out")
    return os.path.expanduser(value) if value and option.name != "user" else value


def _variable_of(name: str) -> str:
    return f"KV_{name.upper()}"


def _flag_of(name: str) -> str:
    return f"--{name.replace('_', '-')}"
