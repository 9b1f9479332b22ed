"""Parses client settings from a URL or from environment variables, for `Client.from_url` and `Client.from_env`.

Throughout this module, `overrides` are the keyword arguments that the user passed. They take precedence.
"""

import logging
import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypedDict, cast
from urllib.parse import parse_qsl, unquote

from kvclient._connection.credentials import read_password
from kvclient._connection.endpoints import DEFAULT_ENDPOINTS, split_urls, url_scheme
from kvclient._contexts import TLS_VARIABLES, Context, choose_context, variables_set
from kvclient.model.arguments import Duration

__all__ = ["ClientOptions"]

logger = logging.getLogger(__name__)

_CONTEXT_ARGUMENT: Final = "the argument `context`"
# KV_CACERT and its likely misspellings.
_CA_VARIABLE: Final = re.compile(r"KV_?CA_?(CE?RTS?)?(_?(FILE|PATH))?", re.IGNORECASE)


class ClientOptions(TypedDict, total=False):
    """The keyword arguments of `Client` and `AsyncClient`, other than `values`."""

    context: str | None  # the name of settings that `kv-client context add` has saved
    timeout: Duration | None
    exactly_once: bool  # whether to use a session (a kvstore extension), in which writes can be retried safely
    refresh_members: Duration | None  # seconds between updates of the endpoints from the member list
    shuffle_endpoints: bool  # False tries the endpoints in the given order
    ca_cert: str | os.PathLike[str] | None
    cert: str | os.PathLike[str] | None
    key: str | os.PathLike[str] | None
    user: str | None
    password: str | None


def _parse_bool(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError(f"expected true or false, not {text!r}")
    return text.lower() == "true"


# Maps a URL parameter or environment variable to the option that it sets and the parser of its value.
# If two entries set the same option, the later one wins.
_Sources = dict[str, tuple[str, Callable[[str], Any]]]
_QUERY_PARAMETERS: Final[_Sources] = {
    "timeout": ("timeout", float),
    "exactly_once": ("exactly_once", _parse_bool),
    "refresh_members": ("refresh_members", float),
    "shuffle_endpoints": ("shuffle_endpoints", _parse_bool),
    "ca_cert": ("ca_cert", str),
    "cert": ("cert", str),
    "key": ("key", str),
    "password_file": ("password", read_password),
}
# Unlike the other variables below, `KV_TIMEOUT` applies even if the client uses a context.
_TIMEOUT_VARIABLE: Final[_Sources] = {"KV_TIMEOUT": ("timeout", float)}
_VARIABLES: Final[_Sources] = {
    **_TIMEOUT_VARIABLE,
    "KV_CACERT": ("ca_cert", str),
    "KV_CERT": ("cert", str),
    "KV_KEY": ("key", str),
    "KV_USER": ("user", str),
    "KV_PASSWORD": ("password", str),
    "KV_PASSWORD_FILE": ("password", read_password),
}
_CONTEXT_SETTINGS: Final[_Sources] = {
    "cacert": ("ca_cert", str),
    "cert": ("cert", str),
    "key": ("key", str),
    "user": ("user", str),
    "password_file": ("password", read_password),
}


def parse_environment(overrides: ClientOptions) -> tuple[str | tuple[str, ...], ClientOptions]:
    """Return the endpoints and options in the environment. See `Client.from_env`."""
    context = choose_context(overrides.get("context"), option_name=_CONTEXT_ARGUMENT)
    overrides = overrides.copy()
    # Leave `context` out of the returned options. They are passed to a client together with the returned endpoints, and
    # a client refuses to be given both endpoints and a context.
    overrides.pop("context", None)
    if context is not None:
        options = _parse(dict(os.environ), _TIMEOUT_VARIABLE, overrides)
        return context.endpoints, options | _parse_context(context, overrides) | overrides

    options = _parse(dict(os.environ), _VARIABLES, overrides)
    name, colon, password = (options.get("user") or "").partition(":")
    if colon:
        options["user"] = name
        options["password"] = password

    options.update(overrides)
    if not options.get("user") and "password" not in overrides:
        options.pop("password", None)
    endpoints = os.environ.get("KV_ENDPOINTS") or DEFAULT_ENDPOINTS
    refuse_http_with(endpoints, [name for name in variables_set(TLS_VARIABLES) if _VARIABLES[name][0] not in overrides])
    warn_of_ignored_ca(endpoints, options)
    return endpoints, options


def refuse_context_with_endpoints(context: str | None) -> None:
    """Raise ValueError if a client that was given endpoints was also given the name of a context."""
    choose_context(context, has_endpoints_option=True, option_name=_CONTEXT_ARGUMENT)


def _parse_context(context: Context, overrides: ClientOptions) -> ClientOptions:
    settings = context.settings_beside(overrides)
    try:
        options = _parse(settings, _CONTEXT_SETTINGS, overrides)
    except ValueError as error:
        raise ValueError(f"in the context {context.name}, {error}") from None
    if "user" in options and "password" not in options and "password" not in overrides:
        raise ValueError(
            f"the context {context.name} has no password file; "
            "add the context again with a password file, or pass `password`"
        )
    return options


def refuse_http_with(endpoints: str | Iterable[str], tls_variables: Sequence[str]) -> None:
    """Raise ValueError if an endpoint uses `http://` although the variables `tls_variables` turn TLS on."""
    if tls_variables and "http" in map(url_scheme, split_urls(endpoints)):
        # The advice includes unsetting KV_USER. If the user unset only the certificate variables, the client would send
        # the password that is meant for the TLS cluster to this `http://` endpoint, unencrypted.
        names = " ".join([*tls_variables, *variables_set(("KV_USER",))])
        raise ValueError(
            f"http:// endpoints cannot be combined with the certificates in the environment; run `unset {names}`, "
            "or give each cluster a context with `kv-client context add`"
        )


def warn_of_ignored_ca(endpoints: str | Iterable[str], options: ClientOptions) -> None:
    """Warn if `KV_CACERT` is empty or its name is misspelled, and the connection is less secure as a result."""
    variables = sorted(filter(_CA_VARIABLE.fullmatch, os.environ))
    if options.get("ca_cert") or not variables:
        return
    schemes = set(map(url_scheme, split_urls(endpoints)))
    if "https" in schemes or options.get("cert"):
        effect = "every CA of this machine is trusted"
    elif "" in schemes and options.get("user"):
        effect = "the password is sent without TLS"
    else:
        return
    logger.warning("ignoring %s, so %s; set KV_CACERT to the path of a CA certificate", ", ".join(variables), effect)


def parse_url(url: str, overrides: ClientOptions) -> tuple[list[str], ClientOptions]:
    """Return the endpoints and options in a URL. See `Client.from_url`. Errors never quote the password."""
    scheme, _, rest = url.partition("://")  # urlsplit rejects a list of hosts that includes an IPv6 address
    if scheme.lower() not in ("http", "https", "unix"):
        raise ValueError("the URL must start with http://, https:// or unix://")
    location, _, query = rest.partition("?")
    if "@" in query:
        raise ValueError("the URL is ambiguous; write ? in the password as %3F, and @ in the query as %40")

    credentials, endpoints = _parse_location(scheme, location)
    options = _parse_query(query, overrides)
    name, colon, password = credentials.partition(":")
    if name:
        options["user"] = unquote(name)
    if colon:
        options["password"] = unquote(password)
    options.update(overrides)
    return endpoints, options


def _parse_location(scheme: str, location: str) -> tuple[str, list[str]]:
    """Split `[credentials@]host[,...]` into the credentials and the endpoints, each with the scheme."""
    is_unix = scheme.lower() == "unix"
    if is_unix and location.startswith("/"):  # any @ is part of the path
        credentials = ""
        hosts = location
    else:
        credentials, _, hosts = location.rpartition("@")

    endpoints = []
    for host in hosts.split(","):
        address = host.strip().removeprefix(f"{scheme}://").removesuffix("/")
        if "/" in address and not is_unix:
            raise ValueError("the URL must have one scheme and no path; for a key prefix, use client.namespace(prefix)")
        endpoints.append(f"{scheme}://{address}")
    return credentials, endpoints


def _parse_query(query: str, overrides: ClientOptions) -> ClientOptions:
    parameters = dict(parse_qsl(query, keep_blank_values=True))
    unknown = parameters.keys() - _QUERY_PARAMETERS.keys()
    if unknown:
        raise ValueError(f"unknown URL parameter {min(unknown)!r}; expected one of {', '.join(_QUERY_PARAMETERS)}")
    for name in ("ca_cert", "cert", "key"):
        if parameters.get(name) == "" and name not in overrides:
            raise ValueError(f"the URL parameter {name} is empty; give it a path, or leave it out")
    return _parse(parameters, _QUERY_PARAMETERS, overrides)


def _parse(values: dict[str, str], sources: _Sources, overrides: ClientOptions) -> ClientOptions:
    """Convert URL parameters or environment variables to options. Skip empty values and overridden options."""
    options = {}
    for name, (option, parse) in sources.items():
        if values.get(name) and option not in overrides:
            try:
                options[option] = parse(values[name])
            except ValueError as error:
                raise ValueError(f"{name}: {error}") from None
    return cast("ClientOptions", options)
