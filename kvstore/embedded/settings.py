"""Converts the keyword arguments of `kvstore.open` to the TOML settings of an embedded node.

The *given* settings are the arguments of the current call. The *kept* settings come from earlier calls, and are stored
in the directory's `settings.toml`. `EmbeddedNode` merges the two. For example, `peers={1: "a:2380", 2: "b:2380"}` is
kept as `peers = "1=a:2380,2=b:2380"`, and still applies when a later call omits it.
"""

import os
import tomllib
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import tomli_w
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text
from kvcommon.paths import refuse_carriage_return

Settings = dict[str, str | int]

# The settings that `EmbeddedNode` derives from the directory's path. A caller cannot set them.
OWN_SETTINGS: Final = ("data_dir", "owners_dir", "embedded_socket")
# The settings that say how a node finds its cluster. If a call of `open` passes `peers` or `join`, the saved values of
# all these settings are discarded, because they could conflict with the new values.
_MEMBERSHIP: Final = frozenset(("peers", "auto_join", "join", "replace", "learner"))


class OpenError(Exception):
    """A store cannot be opened. The message says why; the data is unchanged."""


def convert(keywords: Mapping[str, Any]) -> dict[str, str | int | None]:
    """Convert the keyword arguments of `open` to settings. None is passed through, and restores the default."""
    if reserved := keywords.keys() & OWN_SETTINGS:
        raise OpenError(f"{min(reserved)} cannot be set, because it follows from the path")
    return {name: None if value is None else _to_setting(name, value) for name, value in keywords.items()}


def merge(kept: Settings, given: Mapping[str, str | int | None]) -> Settings:
    """Return the saved settings `kept`, overridden by `given`. A value of None in `given` removes the setting."""
    # Drop any setting from an earlier call whose value is empty, because a node may refuse an empty value.
    kept = {name: value for name, value in kept.items() if value != ""}
    if any(given.get(name) for name in ("peers", "join")):
        kept = {name: value for name, value in kept.items() if name not in _MEMBERSHIP}
    return {name: value for name, value in {**kept, **given}.items() if value is not None}


def to_toml(settings: Settings) -> str:
    """Format settings as TOML, sorted so that equal settings give equal text."""
    return tomli_w.dumps(dict(sorted(settings.items())))


def from_toml(text: str) -> Settings:
    """Parse settings from TOML, leaving out `OWN_SETTINGS`."""
    try:
        return {name: value for name, value in tomllib.loads(text).items() if name not in OWN_SETTINGS}
    except tomllib.TOMLDecodeError as error:
        raise OpenError(f"the store's settings are not TOML: {error}; correct or delete its settings.toml") from error


def check_path(path: str | os.PathLike[str], settings: Mapping[str, Any]) -> None:
    """Raise `OpenError` if a store's path is empty, has a carriage return, or looks like a network address.

    With `auto_join` or `replace`, a relative path is refused too.
    """
    text = os.fspath(path)
    if not text or ":" in text.partition("/")[0]:
        raise OpenError(
            f"cannot open {text!r}: expected the path of a directory. To reach a running store by its address, use "
            "kvclient.Client. For a directory with a colon in its name, pass an absolute path"
        )
    try:
        refuse_carriage_return(text)
    except ValueError as error:
        raise OpenError(f"cannot open the store: {error}") from None
    may_replace_itself = settings.get("auto_join") or settings.get("replace")
    if may_replace_itself and not os.path.isabs(os.path.expanduser(text)):
        raise OpenError(
            f"cannot open {text}: auto_join and replace need an absolute path. With a relative path, a program that "
            "is started in another working directory would find no data and rejoin the cluster as a replacement, "
            "after which the node's real data directory would no longer count as a member"
        )


def resolve(path: str | os.PathLike[str], resolve_links: Callable[[Path], Path] = Path.absolute) -> Path:
    """Expand `~` and return an absolute path, or raise `OpenError`.

    By default symbolic links are not resolved, so that the code that opens the path can still check them.
    """
    try:
        resolved = resolve_links(Path(path).expanduser())
        str(resolved).encode()  # the path must be valid UTF-8, because the node reads it from a TOML file
    except (RuntimeError, UnicodeError) as error:  # `~NAME` refers to an unknown user, or the path is not UTF-8
        raise OpenError(f"cannot resolve {os.fspath(path)!r}: {str(error).rstrip('.')}; use another path") from error
    except OSError as error:
        raise OpenError(f"cannot open {os.fspath(path)}: {error}") from error
    return resolved


def _to_setting(name: str, value: object) -> str | int:
    """Convert a keyword's value to what the configuration file expects."""
    if has_key_text(value):
        raise OpenError(f"{name} {KEY_TEXT_PROBLEM}")
    match value:
        case str() | os.PathLike() if name.endswith(("_dir", "_file", "_log")) and value not in ("", "-"):
            return str(resolve(value))  # the processes that share the node may have different working directories
        case str() | int():
            return value
        case timedelta():
            return f"{value.total_seconds():f}s"
        case Mapping():
            return ",".join(f"{key}={item}" for key, item in sorted(value.items()))
        case list() | tuple():
            return ",".join(map(str, value))
        case _:
            raise OpenError(f"{name} is {value!r}; expected a string, integer, boolean, timedelta, list or dict")
