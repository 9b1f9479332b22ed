"""Reads configuration files, within limits that keep a wrong or endless file from exhausting the memory."""

import codecs
import io
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from kvstore.server.config.settings import ConfigError

FILE_BYTES_MAX: Final = 256 << 10
NESTING_MAX: Final = 32
TOO_DEEP: Final = f"the file is nested more than {NESTING_MAX} levels deep"

# A key such as a.b.c with too many parts. It must be found before parsing, because tomllib's memory grows with the
# square of the number of parts.
_KEY_PART: Final = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_LONG_DOTTED_KEY: Final = re.compile(rf"\.(?:[ \t]*+{_KEY_PART}[ \t]*+\.){{{NESTING_MAX}}}")
# What TOML 1.1 has added: a line break or a final comma in an inline table, and the escapes \e and \xHH.
_TOML_1_1: Final = re.compile(r"=[ \t]*+\{[^{}\n]*+\n|,[ \t]*+\}|\\e|\\x[0-9a-fA-F]{2}")


def read_limited(path: Path, *, flag: str) -> bytes:
    """Return the content of a configuration file or pipe, or raise a `ConfigError` that mentions `flag`."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{flag} {path}: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"{flag} {path}: the file is larger than the limit of {FILE_BYTES_MAX >> 10} KiB")
    return content


def looks_like_utf16(content: bytes) -> bool:
    """Return whether UTF-16 is the likely reason why a file could not be parsed. Windows PowerShell writes UTF-16."""
    return content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in content[:2]


def describe_odd_character(text: str) -> str:
    """Return a sentence to append to a syntax error if `text` has a curly quote or an invisible character, else ""."""
    for number, line in enumerate(text.split("\n"), start=1):
        if odd := re.search(r"[\ufeff\u00a0\u200b\u2018\u2019\u201c\u201d]", line.partition("#")[0]):
            return f". Line {number} has the character U+{ord(odd[0]):04X}; use only plain spaces and straight quotes"
    return ""


def load_toml(path: Path) -> dict[str, Any]:
    """Read the `--config` file, or raise `ConfigError`. Keys are long flag names, with dashes or underscores."""
    content = read_limited(path, flag="--config")
    try:
        document = _parse_toml(content)
    except ValueError as error:
        raise ConfigError(f"--config {path}: {error}") from error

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


def _parse_toml(content: bytes) -> dict[str, Any]:
    """Parse a TOML file, or raise a `ValueError` that names the cause."""
    if looks_like_utf16(content):
        raise ValueError("not TOML: the file is in UTF-16; save it as UTF-8")
    try:
        text = io.TextIOWrapper(io.BytesIO(content), encoding="utf-8-sig").read()  # also converts the line ends
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"not TOML: line {line} is not UTF-8; save the file as UTF-8") from error
    if _LONG_DOTTED_KEY.search(text):
        raise ValueError(TOO_DEEP)
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"not TOML: {error}{_explain_syntax_error(text)}") from error
    _check_limits(document, depth=0)
    return document


def _explain_syntax_error(text: str) -> str:
    """Name a likely cause of a syntax error that is hard to see, or return ""."""
    if _TOML_1_1.search(text):
        return (
            ". The file seems to use TOML 1.1, but must be TOML 1.0: write each { } table on one line and without a "
            "final comma, and write \\u001b instead of \\e or \\x1b"
        )
    return describe_odd_character(text)


def _check_limits(value: object, *, depth: int) -> None:
    if depth > NESTING_MAX:
        raise ValueError(TOO_DEEP)
    if isinstance(value, int) and value.bit_length() > 256:  # Python refuses to print an integer of many digits
        raise ValueError("a number does not fit in 64 bits")
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            _check_limits(item, depth=depth + 1)
