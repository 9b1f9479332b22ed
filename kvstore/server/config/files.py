"""Reads configuration files, within limits that keep a wrong or endless file from exhausting the memory."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvcommon import toml
from kvcommon.characters import decode
from kvcommon.limits import InputTooLarge, read_limited

from kvstore.server.config.settings import ConfigError

FILE_BYTES_MAX: Final = 256 << 10


def read_settings_file(path: Path, *, flag: str) -> bytes:
    """Return the content of a configuration file or pipe, or raise a `ConfigError` that mentions `flag`."""
    try:
        with path.open("rb") as file:
            return read_limited(file, limit_bytes=FILE_BYTES_MAX, subject="the file")
    except OSError as error:
        raise ConfigError(f"{flag} {path}: {error.strerror}") from error
    except InputTooLarge as error:
        raise ConfigError(f"{flag} {path}: {error}") from error


def load_toml(path: Path) -> dict[str, Any]:
    """Read the `--config` file, or raise `ConfigError`. Keys are long flag names, with dashes or underscores."""
    content = read_settings_file(path, flag="--config")
    try:
        document = toml.load_toml(decode(content))
    except ValueError as error:
        raise ConfigError(f"--config {path}: not TOML: {error}") from error

    peers = document.get("peers")
    if isinstance(peers, Mapping):
        document["peers"] = ",".join(f"{node_id}={address}" for node_id, address in peers.items())
    settings = {}
    for key, value in document.items():
        name = key.replace("-", "_")
        if name in settings:
            raise ConfigError(f"--config {path}: {key} is set twice, with dashes and with underscores; keep one")
        settings[name] = value
    return settings
