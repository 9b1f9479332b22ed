"""``kvstore-etcd``: starts a node by etcd's own flags, for tools that launch an etcd.

The flags that say who a member is, where it listens and who else there is mean what they mean to etcd. Those about
etcd's inner workings are taken and named once in the log, so that nobody believes them at work. Those that would weaken
or change what was asked for if they were ignored (TLS, discovery, …) are refused.
"""

import logging
import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click

from kvstore.api import ETCD_API_VERSION
from kvstore.cli.server import run_command, run_node
from kvstore.net import is_wildcard
from kvstore.server.config import (
    DEFAULT_RETENTION,
    QUOTA_BYTES,
    WATCH_PROGRESS_INTERVAL,
    Address,
    ConfigError,
    ServerConfig,
)
from kvstore.server.logs import configure
from kvstore.server.server import serve

__all__ = ["build_config", "main"]

logger = logging.getLogger(__name__)

_PEER_URL: Final = "http://localhost:2380"

EPILOG: Final = """\b
Example:
  kvstore-etcd --name a --data-dir a.etcd --initial-cluster a=http://127.0.0.1:2380

\b
Tools that start etcd from the PATH find this one there after
  ln -s "$(command -v kvstore-etcd)" SOMEWHERE/ON/THE/PATH/etcd

Every flag is also an environment variable, as for etcd: --data-dir is ETCD_DATA_DIR."""

IGNORED_FLAGS: Final = [
    "backend-batch-interval",
    "backend-batch-limit",
    "cors",
    "debug",
    "enable-pprof",
    "enable-v2",
    "experimental-backend-bbolt-freelist-type",
    "experimental-compaction-batch-limit",
    "experimental-corrupt-check-time",
    "experimental-initial-corrupt-check",
    "experimental-warning-apply-duration",
    "grpc-keepalive-interval",
    "grpc-keepalive-min-time",
    "grpc-keepalive-timeout",
    "host-whitelist",
    "initial-election-tick-advance",
    "log-format",
    "log-outputs",
    "log-package-levels",
    "logger",
    "max-concurrent-streams",
    "max-request-bytes",
    "max-snapshots",
    "max-txn-ops",
    "max-wals",
    "metrics",
    "pre-vote",
    "snapshot-count",
    "strict-reconfig-check",
    "unsafe-no-fsync",
    "wal-dir",
]

REJECTED_FLAGS: Final = [
    "auth-token",
    "auto-tls",
    "cert-file",
    "client-cert-allowed-hostname",
    "client-cert-auth",
    "client-crl-file",
    "config-file",
    "discovery",
    "discovery-srv",
    "force-new-cluster",
    "key-file",
    "listen-metrics-urls",
    "peer-auto-tls",
    "peer-cert-allowed-cn",
    "peer-cert-file",
    "peer-client-cert-auth",
    "peer-key-file",
    "peer-trusted-ca-file",
    "proxy",
    "trusted-ca-file",
]


def build_config(
    *,
    name: str,
    data_dir: str | None,
    listen_client_urls: str,
    advertise_client_urls: str,
    listen_peer_urls: str,
    initial_advertise_peer_urls: str | None,
    initial_cluster: str | None,
    initial_cluster_token: str,
    initial_cluster_state: str,
    heartbeat_interval: int,
    election_timeout: int,
    auto_compaction_mode: str,
    auto_compaction_retention: str,
    quota_backend_bytes: int,
    watch_progress_interval: str,
) -> ServerConfig:
    """What the same words would make of an etcd. Members are numbered by the order of their names.

    Raises ConfigError.
    """
    advertised = _parse_single_url(initial_advertise_peer_urls or _PEER_URL, "--initial-advertise-peer-urls")
    members = _parse_members(initial_cluster or f"{name}=http://{advertised}")
    if name not in members:
        raise ConfigError(f"--name {name} is not in --initial-cluster, which names {', '.join(members)}")
    if initial_advertise_peer_urls and members[name].port != advertised.port:  # a host may have several names
        raise ConfigError(
            f"--initial-cluster has {members[name]} for {name}, --initial-advertise-peer-urls has {advertised}"
        )
    directory = Path(data_dir or f"{name}.etcd")
    if initial_cluster_state == "existing" and not (directory / "acceptor.db").exists():
        raise ConfigError(f"--initial-cluster-state existing: {directory} holds no member; none can be added yet")
    clients = _parse_urls(listen_client_urls, "--listen-client-urls")
    config = ServerConfig.build(
        node_id=1 + list(members).index(name),
        peers=",".join(f"{number}={address}" for number, address in enumerate(members.values(), 1)),
        listen_client=str(clients[0]),
        listen_peer=str(_parse_single_url(listen_peer_urls, "--listen-peer-urls")),
        advertise_client=advertise_client_urls,
        data_dir=str(directory),
        heartbeat_ms=heartbeat_interval,
        election_timeout_ms=election_timeout,
        auto_compaction_mode=auto_compaction_mode,
        auto_compaction_retention=auto_compaction_retention,
        quota_backend_bytes=quota_backend_bytes or QUOTA_BYTES,
        watch_progress_interval=watch_progress_interval,
    )
    return replace(config, name=name, extra_listen_client=tuple(clients[1:]), cluster_token=initial_cluster_token)


def _parse_members(text: str) -> dict[str, Address]:
    """``a=http://HOST:PORT,b=…``, in the order of the names."""
    members: dict[str, Address] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, _, url = part.partition("=")
        if name in members:
            raise ConfigError(f"--initial-cluster names {name} twice; a member has one peer URL here")
        members[name] = _parse_url(url, "--initial-cluster")
    return dict(sorted(members.items()))


def _parse_single_url(text: str, flag: str) -> Address:
    addresses = _parse_urls(text, flag)
    if len(addresses) != 1:
        raise ConfigError(f"{flag} has {len(addresses)} URLs; a member has one here")
    return addresses[0]


def _parse_urls(text: str, flag: str) -> list[Address]:
    """Parse URLs and drop duplicates. Both wildcards are the same address, since either covers IPv4 and IPv6."""
    addresses = [_parse_url(url, flag) for url in text.split(",")]
    return list({("" if is_wildcard(one.host) else one.host, one.port): one for one in addresses}.values())


def _parse_url(url: str, flag: str) -> Address:
    parts = urlsplit(url.strip())
    if parts.scheme != "http" or parts.path.strip("/"):
        raise ConfigError(f"{flag}: {url!r} is not http://HOST:PORT; there is no TLS yet, and no socket file")
    return Address.parse(parts.netloc, flag=flag)


@click.command(epilog=EPILOG, context_settings={"auto_envvar_prefix": "ETCD", "help_option_names": ["-h", "--help"]})
@click.option("--name", default="default", show_default=True, help="This member's name.")
@click.option("--data-dir", metavar="DIR", help="The member's data.  [default: NAME.etcd]")
@click.option("--listen-client-urls", metavar="URLS", default="http://localhost:2379", show_default=True)
@click.option("--advertise-client-urls", metavar="URLS", default="http://localhost:2379", show_default=True)
@click.option("--listen-peer-urls", metavar="URL", default=_PEER_URL, show_default=True)
@click.option("--initial-advertise-peer-urls", metavar="URL", help="Where the others connect.  [default: as above]")
@click.option("--initial-cluster", metavar="NAME=URL,…", help="All members.  [default: this one alone]")
@click.option("--initial-cluster-token", default="etcd-cluster", show_default=True, help="The same on all members.")
@click.option("--initial-cluster-state", type=click.Choice(["new", "existing"]), default="new", show_default=True)
@click.option("--heartbeat-interval", type=int, default=100, show_default=True, help="Milliseconds.")
@click.option("--election-timeout", type=int, default=1000, show_default=True, help="Milliseconds.")
@click.option(
    "--auto-compaction-mode", type=click.Choice(list(DEFAULT_RETENTION)), default="periodic", show_default=True
)
@click.option("--auto-compaction-retention", default="0", show_default=True, help="0: all history stays.")
@click.option("--quota-backend-bytes", type=int, default=0, help=f"0: {QUOTA_BYTES}; less: no quota.")
@click.option(
    "--watch-progress-notify-interval",
    "--experimental-watch-progress-notify-interval",
    "watch_progress_interval",
    default=WATCH_PROGRESS_INTERVAL,
    show_default=True,
)
@click.option("--log-level", default="info", show_default=True, help="debug, info, warn, error.")
@click.option("--version", is_flag=True, help="Show the versions and exit.")
@click.pass_context
def command(context: click.Context, /, *, log_level: str, version: bool, **settings: Any) -> None:
    """A node of kvstore in the place of an etcd."""
    ignored = [name for name in IGNORED_FLAGS if settings.pop(name.replace("-", "_")) is not None]
    for name in REJECTED_FLAGS:
        value = settings.pop(name.replace("-", "_"))
        if value is not None and value != "false":
            raise ConfigError(f"--{name} {value} cannot be honoured, and to ignore it would not be what was asked for")
    if version:
        click.echo(_versions())
        context.exit()
    config = build_config(**settings)
    level = {"warn": "warning", "panic": "error", "fatal": "error"}.get(log_level, log_level)
    configure(level=level, log_format="text", node_id=config.node_id)
    if ignored:
        logger.info("without meaning here: --%s", ", --".join(ignored))
    _prepare(config.data_dir)
    run_node(serve(config))


for _name in (*IGNORED_FLAGS, *REJECTED_FLAGS):
    # A flag of etcd's may stand alone or have a value: both are taken.
    command.params.append(click.Option([f"--{_name}"], is_flag=False, flag_value="true", hidden=True))


def _versions() -> str:
    return f"etcd Version: {ETCD_API_VERSION}\nkvstore Version: {version('kvstore')}"


def _prepare(directory: Path) -> None:
    """Whoever launches an etcd may have made its directory, with the rights that are usual."""
    if directory.is_dir() and not any(directory.iterdir()):
        directory.chmod(0o700)


def _with_two_dashes(arguments: Sequence[str]) -> list[str]:
    """etcd takes ``-name`` for ``--name``."""
    return [f"-{one}" if re.match(r"-[a-z]{2}", one) else one for one in arguments]


def main() -> None:
    """The entry point. Always exits."""
    run_command(command, "kvstore-etcd", _with_two_dashes(sys.argv[1:]))


if __name__ == "__main__":
    main()
