"""The flags of etcd 3.4 to 3.6 that `kvstore-etcd` ignores or refuses, and etcd's YAML configuration file.

A flag is ignored only if that can neither lose data nor let in a client that etcd would keep out. The flags that take
effect are the options of `kvstore.cli.etcd.command`.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import yaml

from kvstore.server.config.server_config import ConfigError
from kvstore.system.key_text import KEY_TEXT_PROBLEM, has_key_text


def _reason_by_flag(flags_by_reason: Mapping[str, str]) -> dict[str, str]:
    """Invert a table that maps each reason to the names of its flags, separated by white space."""
    return {flag: reason for reason, flags in flags_by_reason.items() for flag in flags.split()}


IGNORED: Final = _reason_by_flag(
    {
        "it tunes etcd's storage engine": """
            backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bootstrap-defrag-threshold-megabytes
            compaction-batch-limit compaction-sleep-interval max-snapshots max-wals memory-mlock
            snapshot-catchup-entries snapshot-count stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer""",
        "it tunes etcd's internals": """
            downgrade-check-time feature-gates initial-election-tick-advance raft-read-timeout raft-write-timeout""",
        "this check is always on": """
            compact-hash-check-enabled compact-hash-check-time corrupt-check-time initial-corrupt-check pre-vote
            strict-reconfig-check""",
        "connection settings are fixed": """
            grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout max-concurrent-streams
            socket-reuse-address socket-reuse-port""",
        "logs go to standard error, filtered by --log-level": """
            debug enable-log-rotation log-output log-outputs log-package-levels log-rotation-config-json logger""",
        "there is no tracing or Go profiling": """
            distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate
            distributed-tracing-service-name enable-distributed-tracing enable-pprof""",
        "it only applies to discovery": """
            discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback discovery-insecure-skip-tls-verify
            discovery-insecure-transport discovery-keepalive-time discovery-keepalive-timeout discovery-key
            discovery-password discovery-proxy discovery-request-timeout discovery-srv-name discovery-user""",
        "there is no v2 API": """
            enable-v2 enable-v2v3 proxy-dial-timeout proxy-failure-wait proxy-read-timeout proxy-refresh-interval
            proxy-write-timeout v2-deprecation""",
        "leases keep their remaining TTL through elections and restarts, unless the leader renews them in memory": """
            enable-lease-checkpoint enable-lease-checkpoint-persist""",
        "the JSON gateway needs no certificate of its own": "client-cert-file client-key-file",
        "certificates are matched with peer URLs, not source addresses": "peer-skip-client-san-verification",
        "all metrics are always exported": "metrics",
        "any number of members can be learners": "max-learners",
        "browsers are never granted cross-origin access": "cors",
        "it only applies to --auto-tls": "self-signed-cert-validity",
        "passwords are hashed with Argon2": "bcrypt-cost",
        "the cluster issues its own tokens, which every member accepts": "auth-token",
        "the JSON gateway is always on, with the same access control as gRPC": "enable-grpc-gateway",
        "the log is always kept in --data-dir": "wal-dir",
        "the log is always synced": "unsafe-no-fsync",
    }
)
"""Why each flag has no effect."""

REFUSED: Final = _reason_by_flag(
    {
        "list the members in --initial-cluster": "discovery discovery-endpoints discovery-srv discovery-token",
        "stop the node and run `kv-admin force-new-cluster DIR` once": "force-new-cluster",
        "there is no v2 proxy; connect clients to the members": "proxy",
        "enable authentication, which maps common names to users": "client-cert-allowed-cn",
        "unverified certificates identify nobody; create real ones with `kv-admin certs`": "auto-tls peer-auto-tls",
        "give --peer-cert-file both serverAuth and clientAuth usage": "peer-client-cert-file peer-client-key-file",
    }
)
"""For each unsupported flag, what to do instead.

If such a flag is given, the node refuses to start, unless the flag's value turns the feature off.
"""

# A flag whose name has one of these suffixes can take a number.
_NUMERIC_SUFFIXES: Final = ("-bytes", "-interval", "-duration", "-timeout", "-retention", "-ops", "-ttl")
_NANOSECOND_SUFFIXES: Final = ("-notify-interval", "-duration")
_SCIENTIFIC_NOTATION: Final = re.compile(r"\d+(\.\d+)?[eE]\+?\d\d?")
_OFF: Final = ("", "0", "f", "false", "off")
# A setting inside a section of the configuration file corresponds to the flag with the section's prefix. For example,
# `cert-file` under `peer-transport-security` is --peer-cert-file.
_PREFIX_BY_SECTION: Final = {
    "client-transport-security": "",
    "peer-transport-security": "peer-",
    "socket-options": "socket-",
    "discovery-config": "discovery-",
}
# The settings of the configuration file whose flag has a different name. Each key is the setting's name with the prefix
# from `_PREFIX_BY_SECTION` already added.
_FLAG_BY_SETTING: Final = {
    "allowed-cn": "client-cert-allowed-cn",
    "allowed-hostname": "client-cert-allowed-hostname",
    "peer-allowed-cn": "peer-cert-allowed-cn",
    "peer-allowed-hostname": "peer-cert-allowed-hostname",
    "discovery-discovery-token": "discovery-token",
}


def is_enabled(value: str) -> bool:
    """Return whether a flag's value turns its feature on."""
    return value.lower() not in _OFF


def read_config_file(path: Path) -> dict[str, str]:
    """Read etcd's YAML or JSON configuration file, and return its settings as flag values by flag name.

    A null value becomes an empty string.

    Raises:
        ConfigError: If the file is unreadable or malformed.
    """
    try:
        # Give PyYAML the open file instead of a string. When PyYAML parses a string, its errors quote the offending
        # line, which may hold a private key.
        with path.open("rb") as file:
            document = yaml.safe_load(file) or {}
    except OSError as error:
        raise ConfigError(f"--config-file {path}: {error.strerror}") from error
    except (yaml.YAMLError, ValueError) as error:  # `ValueError` is raised for an invalid date, for example
        problem = " ".join(str(error).split())  # joins the message into one line
        raise ConfigError(f"--config-file {path}: not YAML: {problem}") from error
    if not isinstance(document, dict):
        raise ConfigError(f"--config-file {path}: expected lines of the form `name: value`")

    for section, prefix in _PREFIX_BY_SECTION.items():
        if document.get(section) is None:
            continue
        settings = document.pop(section)
        if not isinstance(settings, dict):
            raise ConfigError(f"--config-file {path}: expected indented `name: value` lines under {section}")
        document |= {f"{prefix}{name}": value for name, value in settings.items()}

    flags: dict[str, str] = {}
    for setting, value in document.items():
        flag = _FLAG_BY_SETTING.get(setting, str(setting)).removeprefix("experimental-")
        text = _flag_value(flag, value)
        if has_key_text(text):
            raise ConfigError(f"--config-file {path}: {setting} {KEY_TEXT_PROBLEM}")
        if "\0" in text:
            raise ConfigError(f"--config-file {path}: {setting} contains a NUL character")
        if flag.endswith("client-cert-auth") and not isinstance(value, bool | None):  # as in etcd
            raise ConfigError(f"--config-file {path}: {setting} is {value!r}; expected true or false, without quotes")
        # The file may set one flag under several spellings. A blank value must not erase an earlier value.
        flags[flag] = text or flags.get(flag, "")
    return flags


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
