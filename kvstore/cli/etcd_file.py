"""Reads etcd's YAML configuration file, and translates its settings to the flags of `kvstore-etcd`."""

import io
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml
from kvcommon.characters import describe_character, find_invisible
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text
from kvcommon.limits import DEPTH_MAX, too_deep

from kvstore.cli.etcd_flags import NEVER_MISSPELLED
from kvstore.cli.near_misses import find_intended
from kvstore.server.config.files import read_settings_file
from kvstore.server.config.settings import ConfigError

# etcd's parser is a port of libyaml. Like etcd, and unlike PyYAML's own parser, libyaml accepts a tab after a colon and
# in JSON. PyYAML lacks libyaml only if it was built from source without that library.
_LOADER: Final[Any] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_VALUES_MAX: Final = 10_000  # an alias counts as all the values that it stands for
_VALUE_LENGTH_MAX: Final = 16 << 10

# A flag whose name has one of these suffixes can take a number.
_NUMERIC_SUFFIXES: Final = ("-bytes", "-interval", "-duration", "-timeout", "-retention", "-ops", "-ttl")
_NANOSECOND_SUFFIXES: Final = ("-notify-interval", "-duration")
_SCIENTIFIC_NOTATION: Final = re.compile(r"\d+(\.\d+)?[eE]\+?\d\d?")
# A setting inside a section of the configuration file corresponds to the flag with the section's prefix. For example,
# `cert-file` under `peer-transport-security` is --peer-cert-file.
_PREFIX_BY_SECTION: Final = {
    "client-transport-security": "",
    "peer-transport-security": "peer-",
    "socket-options": "socket-",
    "discovery-config": "discovery-",
}
_TLS_SECTIONS: Final = ("client-transport-security", "peer-transport-security")
_TLS_SETTINGS: Final = (
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "allowed-cn",
    "allowed-hostname",
)
# The settings of the configuration file whose flag has a different name. Each key is the setting's name with the prefix
# from `_PREFIX_BY_SECTION` already added.
_FLAG_BY_SETTING: Final = {
    "allowed-cn": "client-cert-allowed-cn",
    "allowed-hostname": "client-cert-allowed-hostname",
    "peer-allowed-cn": "peer-cert-allowed-cn",
    "peer-allowed-hostname": "peer-cert-allowed-hostname",
    "discovery-discovery-token": "discovery-token",
}
_OBSOLETE: Final = ("ca-file", "peer-ca-file")  # found in old files, and ignored since etcd 3.4


@dataclass(slots=True)
class ConfigFile:
    """The settings of a configuration file.

    Attributes:
        flags: The value of each setting by the name of its flag, which may be unknown. A null becomes an empty string.
        doubts: Describes each line that is unknown or out of place. Such a line may be the cause of a later error.
    """

    flags: dict[str, str] = field(default_factory=dict)
    doubts: list[str] = field(default_factory=list)


class _Setting(NamedTuple):
    """One `name: value` line. `section` is empty at the top level."""

    line: int
    section: str
    name: str  # in lower case, because etcd ignores the case
    value: object

    @property
    def flag(self) -> str:
        name = _PREFIX_BY_SECTION.get(self.section, "") + self.name
        return _FLAG_BY_SETTING.get(name, name).removeprefix("experimental-")

    def __str__(self) -> str:
        name = self.name if self.name.isprintable() else ascii(self.name)
        return f"{name} on line {self.line}" + (f", under {self.section}," if self.section else "")


def read_config_file(path: Path, known_flags: Collection[str]) -> ConfigFile:
    """Read etcd's YAML or JSON configuration file. `known_flags` are the names of all flags, without leading dashes.

    Raises:
        ConfigError: If the file is unreadable or malformed, or misspells a setting that must not be ignored.
    """
    content = read_settings_file(path, flag="--config-file")
    try:
        _check_limits(content)
        return _translate(list(_parse(content)), known_flags)
    except yaml.YAMLError as error:
        raise ConfigError(f"--config-file {path}: not YAML: {_explain(error, content)}") from error
    except ValueError as error:  # PyYAML raises it too, for an invalid date for example
        raise ConfigError(f"--config-file {path}: {error}") from error


def _open(content: bytes) -> io.BytesIO:
    """Wrap `content` in a file. If PyYAML is given a string, its errors quote a line, which may hold a private key."""
    file = io.BytesIO(content)
    file.name = "the file"
    return file


def _check_limits(content: bytes) -> None:
    """Raise `ValueError` if building the document would take too much time, memory or stack."""
    count = 0
    enclosing: list[tuple[str | None, int]] = []  # the anchor of each open list or mapping, and `count` at its start
    count_by_anchor: dict[str | None, int] = {}
    for event in yaml.parse(_open(content), _LOADER):
        match event:
            case yaml.ScalarEvent() if len(event.value) > _VALUE_LENGTH_MAX:
                raise ValueError(f"a value is longer than the limit of {_VALUE_LENGTH_MAX:,} characters")
            case yaml.ScalarEvent():
                count += 1
            case yaml.AliasEvent():
                count += count_by_anchor.get(event.anchor, 1)
            case yaml.CollectionStartEvent():
                enclosing.append((event.anchor, count))
                count_by_anchor[event.anchor] = _VALUES_MAX  # an alias inside its own anchor stands for endless values
                count += 1
            case yaml.CollectionEndEvent():
                anchor, count_at_start = enclosing.pop()
                count_by_anchor[anchor] = count - count_at_start
        if len(enclosing) > DEPTH_MAX:
            raise too_deep()
        if count > _VALUES_MAX:
            raise ValueError(f"the file has more than the limit of {_VALUES_MAX:,} values")


def _explain(error: yaml.YAMLError, content: bytes) -> str:
    """Return the cause of a syntax error in one line."""
    if isinstance(error, yaml.reader.ReaderError):
        if b"\0" in content[:2]:  # PyYAML itself reads UTF-16 that has a byte order mark
            return "the file is in UTF-16; save it as UTF-8"
        line = content.count(b"\n", 0, error.position) + 1
        return f"line {line} is not UTF-8, or has a control character; save the file as UTF-8"
    if isinstance(error, yaml.MarkedYAMLError) and error.problem_mark is not None:
        index = error.problem_mark.line
        if re.match(rb" *\t", b"".join(content.splitlines()[index : index + 1])):
            return f"line {index + 1} is indented with a tab; use spaces"
    problem = " ".join(str(error).split())
    for number, text in enumerate(content.decode("utf-8-sig", "replace").split("\n"), start=1):
        if invisible := find_invisible(text.partition("#")[0].replace("\t", " ")):
            return f"{problem}; line {number} has {describe_character(invisible)}"
    return problem


def _parse(content: bytes) -> Iterator[_Setting]:
    """Yield the settings. Of two settings for one flag, the one that counts comes last."""
    loader = _LOADER(_open(content))

    def entries(node: yaml.Node, section: str) -> Iterator[tuple[_Setting, yaml.Node]]:
        if not isinstance(node, yaml.MappingNode):
            place = f"indented `name: value` lines under {section}" if section else "lines of the form `name: value`"
            raise ValueError(f"expected {place}")
        loader.flatten_mapping(node)  # resolves the merge key, <<
        nodes = {str(loader.construct_object(key, deep=True)): (key, value) for key, value in node.value}
        # etcd sorts the names, so `name` overrides `Name`.
        for name, (key, value) in sorted(nodes.items()):
            line = key.start_mark.line + 1
            yield _Setting(line, section, name.lower(), loader.construct_object(value, deep=True)), value

    root = loader.get_single_node()
    if root is None or not loader.construct_object(root, deep=True):
        return
    sections = []
    for setting, node in entries(root, ""):
        if setting.name in _PREFIX_BY_SECTION and setting.value is not None:
            sections.append(entries(node, setting.name))
        else:
            yield setting
    for section in sections:
        yield from (setting for setting, _ in section)


def _translate(settings: list[_Setting], known_flags: Collection[str]) -> ConfigFile:
    """Convert the settings to flags, or raise `ValueError`."""
    file = ConfigFile()
    unknown = []
    for setting in settings:
        flag = setting.flag
        text = _flag_value(flag, setting.value)
        if has_key_text(text):
            raise ValueError(f"{setting.name} {KEY_TEXT_PROBLEM}")
        if "\0" in text:
            raise ValueError(f"{setting} contains a NUL character")
        if flag.endswith("client-cert-auth") and not isinstance(setting.value, bool | None):  # as in etcd
            raise ValueError(f"{setting} is {setting.value!r}; expected true or false, without quotes")
        if flag in known_flags and text and isinstance(setting.value, dict):
            raise ValueError(f"{setting} takes one value, but has `name: value` lines below it; indent them less")
        # The file may set one flag under several spellings. A blank value must not erase an earlier value.
        file.flags[flag] = text or file.flags.get(flag, "")

        if text and flag not in known_flags:
            unknown.append(setting)
        elif text and not setting.section and setting.name in _TLS_SETTINGS:
            file.doubts.append(f"{setting} belongs under {' or '.join(_TLS_SECTIONS)}")

    for setting in settings:
        prefix = _PREFIX_BY_SECTION.get(setting.section, "")
        partner = {"cert-file": "key-file", "key-file": "cert-file"}.get(setting.name)
        if partner and setting.value and not file.flags.get(prefix + partner):
            file.doubts.append(f"{setting} has no {partner} beside it")

    for setting in unknown:
        _check_spelling(setting, file, known_flags, sections={setting.section for setting in settings})
        is_misplaced = setting.name in known_flags
        file.doubts.append(f"{setting} is ignored, because it is {'out of place' if is_misplaced else 'unknown'}")
    return file


def _check_spelling(setting: _Setting, file: ConfigFile, known_flags: Collection[str], *, sections: set[str]) -> None:
    """Raise `ValueError` if an unknown setting seems to stand for one that is missing, and must not be ignored."""
    if setting.section and setting.name in NEVER_MISSPELLED and not file.flags.get(setting.name):
        raise ValueError(f"{setting} is out of place; move it out of that section")
    # The file's own names come first. Inside its section, `crl-file` is the obvious spelling of --client-crl-file.
    flag_by_name = _FLAG_BY_SETTING | {"crl-file": "client-crl-file"}
    name = find_intended(setting.flag, [*_OBSOLETE, *flag_by_name, *_TLS_SECTIONS, *known_flags]) or ""
    flag = flag_by_name.get(name, name)
    is_missing_section = flag in _TLS_SECTIONS and flag not in sections
    if is_missing_section or (flag in NEVER_MISSPELLED and not file.flags.get(flag)):
        intended = (flag if name == "crl-file" else name).removeprefix(_PREFIX_BY_SECTION.get(setting.section, ""))
        raise ValueError(f"{setting} is not a setting; correct it to {intended}, or remove it")


def _flag_value(flag: str, value: object) -> str:
    """Convert a YAML value to the text that `flag` takes on the command line, or to "" if it is unset."""
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case float() if value.is_integer():  # tools that convert through JSON write large integers with an exponent
            return _flag_value(flag, int(value))
        case str() if flag.endswith(_NUMERIC_SUFFIXES) and _SCIENTIFIC_NOTATION.fullmatch(value):
            return _flag_value(flag, float(value))  # PyYAML parses 8e9 and 1e+09 as strings
        case int() if flag.endswith(_NANOSECOND_SUFFIXES):
            return f"{value}ns" if value else ""  # Go writes durations as nanoseconds
        case list():
            return ",".join(map(str, value))
        case _:
            return str(value)
