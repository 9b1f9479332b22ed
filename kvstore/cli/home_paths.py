"""Expands a leading `~` in the paths of a node's settings.

A shell does not expand the tilde in `--data-dir=~/kv-data`, and no shell is involved in a configuration file or in the
variables that systemd or Docker set.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvcommon import shell
from kvcommon.paths import refuse_carriage_return

from kvstore.net import unix
from kvstore.server.config.settings import ConfigError, flag_of

PATH_SUFFIXES: Final = ("_dir", "_file", "_log")
"""A setting whose name has one of these endings is a path."""
_SOCKET_SETTINGS: Final = ("listen_client", "listen_client_urls", "listen_client_http_urls")


def expand_paths(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return `settings` with `~` expanded in each path, or raise `ConfigError`."""
    expanded = dict(settings)
    for name, value in settings.items():
        if isinstance(value, str) and name.endswith(PATH_SUFFIXES):
            expanded[name] = expand_home(value, flag=flag_of(name))
        elif isinstance(value, str) and name in _SOCKET_SETTINGS:
            expanded[name] = ",".join(_expand_socket(address, flag=flag_of(name)) for address in value.split(","))
    if (settings["data_dir"] or "").startswith("~"):
        _check_nothing_hidden(Path(settings["data_dir"]), Path(expanded["data_dir"]))
    return expanded


def expand_home(path: str, *, flag: str) -> str:
    """Expand `~` or `~USER` at the start of `path`, or raise a `ConfigError` that mentions `flag`."""
    try:
        os.fsencode(path)
        refuse_carriage_return(path)
    except UnicodeEncodeError:  # a configuration file is UTF-8 in every locale
        raise ConfigError(f"{flag} {path!a} cannot be written in this locale; set LC_ALL=C.UTF-8") from None
    except ValueError as error:
        raise ConfigError(f"{flag} {error}") from None
    if path.startswith("./~"):
        # `Path` would drop the "./", and a command that a message suggests would then lead to the home directory.
        return os.path.abspath(path)
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        user = path.partition("/")[0]
        raise ConfigError(
            f"{flag} {path}: cannot find the home directory {user}; give an absolute path, or write ./{path} for a "
            "name that begins with a tilde"
        )
    return expanded


def _expand_socket(address: str, *, flag: str) -> str:
    if not address.strip().startswith(f"{unix.SCHEME}~"):
        return address
    return unix.SCHEME + expand_home(address.strip().removeprefix(unix.SCHEME), flag=flag)


def _check_nothing_hidden(literal: Path, expanded: Path) -> None:
    """Raise `ConfigError` if the data directory also exists, with files in it, below a folder named `~`."""
    has_files = os.path.isdir(literal) and any(literal.glob("*"))
    if has_files and os.path.realpath(literal) != os.path.realpath(expanded):
        found = shell.quote(str(literal.absolute()))
        raise ConfigError(
            f"--data-dir {literal} means {expanded}, but there is data in {found}, below a folder named "
            f"{literal.parts[0]}. To use that data, set the data directory to {found}. Otherwise move that data away"
        )
