"""The `kvstore-etcd` command: runs a node with etcd's flags, for tools that launch an etcd binary.

Identity, address and timing flags have their etcd meaning. Flags that tune etcd's internals are ignored and logged.
Flags that would be unsafe to ignore, such as those for TLS and discovery, are rejected.
"""

import asyncio
import itertools
import logging
import re
import sys
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click

from kvstore.api import ETCD_API_VERSION
from kvstore.cli.server import (
    HELP_SETTINGS,
    RETENTION_HELP,
    WATCH_PROGRESS_HELP,
    compaction_mode_option,
    run_command,
    run_node,
)
from kvstore.net import is_wildcard
from kvstore.server.config import (
    QUOTA_BYTES,
    WATCH_PROGRESS_INTERVAL,
    Address,
    ConfigError,
    ServerConfig,
)
from kvstore.server.logs import configure
from kvstore.server.server import serve
from kvstore.server.startup import ClusterMismatch, ReplacementNeeded, find_member_number
from kvstore.storage.recovery import read_node_id

logger = logging.getLogger(__name__)

_CLIENT_URL: Final = "http://localhost:2379"
_PEER_URL: Final = "http://localhost:2380"

EPILOG: Final = """\b
Example:
  kvstore-etcd --name a --data-dir a.etcd --initial-cluster a=http://127.0.0.1:2380

\b
To replace etcd for tools that look it up on PATH:
  ln -s "$(command -v kvstore-etcd)" ~/.local/bin/etcd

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
    """Translate etcd's flags to a `ServerConfig`.

    The initial members are numbered in the order of their names. A later member asks its peers for the id that
    MemberAdd assigned. After the first start, the id comes from the data directory.

    Raises:
        ConfigError: If a flag is invalid.
        ClusterMismatch: If the member is to join a cluster that cannot be reached or has not added it.
    """
    advertised = _parse_single_url(initial_advertise_peer_urls or _PEER_URL, "--initial-advertise-peer-urls")
    members = _parse_members(initial_cluster or f"{name}=http://{advertised}")
    if name not in members:
        raise ConfigError(f"--name {name} is not in --initial-cluster, which lists {', '.join(members)}")
    if initial_advertise_peer_urls and members[name].port != advertised.port:  # a host may have several names
        raise ConfigError(
            f"--initial-cluster has {members[name]} for {name}, --initial-advertise-peer-urls has {advertised}"
        )
    directory = Path(data_dir or f"{name}.etcd")
    if directory.is_dir() and not any(directory.iterdir()):
        directory.chmod(0o700)  # launchers often create the directory with default permissions
    is_new, position = initial_cluster_state == "new", list(members).index(name)
    addresses = [address for other, address in members.items() if other != name]
    node_id: int | None = read_node_id(directory)
    if node_id is None and not is_new and not addresses:
        raise ConfigError(
            f"--initial-cluster-state existing: {directory} has no data, and --initial-cluster lists no other member"
        )
    if node_id is None:
        node_id = 1 + position if is_new else asyncio.run(find_member_number(members[name], addresses))
    # The other members' numbers matter only for bootstrap.
    peers = dict(zip((n for n in itertools.count(1) if n != node_id), addresses, strict=False))
    peers[node_id] = members[name]
    clients = _parse_urls(listen_client_urls, "--listen-client-urls")
    config = ServerConfig.build(
        node_id=node_id,
        peers=",".join(f"{number}={address}" for number, address in peers.items()),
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
    return replace(
        config,
        name=name,
        may_bootstrap=is_new,
        extra_listen_client=tuple(clients[1:]),
        cluster_token=initial_cluster_token,
    )


def _parse_members(text: str) -> dict[str, Address]:
    members: dict[str, Address] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        name, _, url = part.partition("=")
        if name in members:
            raise ConfigError(f"--initial-cluster lists {name} twice; only one peer URL per member is supported")
        members[name] = _parse_url(url, "--initial-cluster")
    return dict(sorted(members.items()))


def _parse_single_url(text: str, flag: str) -> Address:
    addresses = _parse_urls(text, flag)
    if len(addresses) != 1:
        raise ConfigError(f"{flag} has {len(addresses)} URLs; only one is supported")
    return addresses[0]


def _parse_urls(text: str, flag: str) -> list[Address]:
    """Parse URLs and drop duplicates. Both wildcards are the same address, since either covers IPv4 and IPv6."""
    addresses = [_parse_url(url, flag) for url in text.split(",")]
    return list({("" if is_wildcard(item.host) else item.host, item.port): item for item in addresses}.values())


def _parse_url(url: str, flag: str) -> Address:
    parts = urlsplit(url.strip())
    if parts.scheme != "http" or parts.path.strip("/"):
        raise ConfigError(f"{flag}: {url!r} is not http://HOST:PORT; TLS and Unix sockets are not supported")
    return Address.parse(parts.netloc, flag=flag)


@click.command(epilog=EPILOG, context_settings={"auto_envvar_prefix": "ETCD", **HELP_SETTINGS})
@click.option("--name", default="default", help="Name of this member.")
@click.option("--data-dir", metavar="DIR", help="Data directory.  [default: NAME.etcd]")
@click.option("--listen-client-urls", metavar="URL,…", default=_CLIENT_URL, help="URLs to listen on for clients.")
@click.option("--advertise-client-urls", metavar="URL,…", default=_CLIENT_URL, help="Client URLs in the member list.")
@click.option("--listen-peer-urls", metavar="URL", default=_PEER_URL, help="URL to listen on for peers.")
@click.option("--initial-advertise-peer-urls", metavar="URL", help=f"URL that peers dial.  [default: {_PEER_URL}]")
@click.option("--initial-cluster", metavar="NAME=URL,…", help="Peer URLs of all members.  [default: this member only]")
@click.option("--initial-cluster-token", default="etcd-cluster", help="Token that all members must share.")
@click.option(
    "--initial-cluster-state",
    type=click.Choice(["new", "existing"]),
    default="new",
    help="With 'existing', join a running cluster after 'etcdctl member add'.",
)
@click.option("--heartbeat-interval", default=100, help="Heartbeat interval in milliseconds.")
@click.option("--election-timeout", default=1000, help="Election timeout in milliseconds.")
@compaction_mode_option
@click.option("--auto-compaction-retention", metavar="DURATION|N", default="0", help=RETENTION_HELP)
@click.option("--quota-backend-bytes", default=0, help=f"Size limit in bytes. 0: {QUOTA_BYTES >> 30} GiB; -1: none.")
@click.option(
    "--watch-progress-notify-interval",
    "--experimental-watch-progress-notify-interval",
    "watch_progress_interval",
    metavar="DURATION",
    default=WATCH_PROGRESS_INTERVAL,
    help=WATCH_PROGRESS_HELP,
)
@click.option("--log-level", default="info", help="Log level: debug, info, warn or error.")
@click.option("--version", is_flag=True, help="Show the etcd API version and the kvstore version, and exit.")
@click.pass_context
def command(context: click.Context, /, *, log_level: str, version: bool, **settings: Any) -> None:
    """Run a kvstore node with etcd's command-line flags.

    Flags that tune etcd's internals are ignored. TLS, authentication, discovery and proxy flags are rejected.
    """
    ignored_flags = [name for name in IGNORED_FLAGS if settings.pop(name.replace("-", "_")) is not None]
    for name in REJECTED_FLAGS:
        value = settings.pop(name.replace("-", "_"))
        if value is not None and value != "false":
            raise ConfigError(f"--{name} {value} is not supported and cannot be safely ignored")
    if version:
        click.echo(f"etcd Version: {ETCD_API_VERSION}\nkvstore Version: {metadata.version('paxos-kvstore')}")
        context.exit()
    level = {"warn": "warning", "panic": "error", "fatal": "error"}.get(log_level, log_level)
    try:
        config = build_config(**settings)
        configure(level=level, log_format="text", node_id=config.node_id)
        if ignored_flags:
            logger.info("ignoring unsupported flags", extra={"flags": ignored_flags})
        run_node(serve(config))
    except ReplacementNeeded as error:
        raise ClusterMismatch(
            f"member {settings['name']} has already been bootstrapped with another data directory. To replace it, run "
            "'etcdctl member remove' and 'etcdctl member add', then start it with an empty directory and "
            "--initial-cluster-state existing"
        ) from error


for _name in (*IGNORED_FLAGS, *REJECTED_FLAGS):
    # etcd's flags can appear with or without a value.
    command.params.append(click.Option([f"--{_name}"], is_flag=False, flag_value="true", hidden=True))


def main() -> None:
    """Run `kvstore-etcd`. Like etcd, accept `-name` as well as `--name`."""
    arguments = [f"-{argument}" if re.match(r"-[a-z]{2}", argument) else argument for argument in sys.argv[1:]]
    run_command(command, "kvstore-etcd", arguments)


if __name__ == "__main__":
    main()
