"""The `kv-server` command, which runs one node."""

import os
import shlex
import sys
from pathlib import Path
from typing import Any, Final

import click

from kvstore import failpoints
from kvstore.cli.node_command import (
    HELP_SETTINGS,
    RETENTION_HELP,
    WATCH_PROGRESS_HELP,
    compaction_mode_option,
    limit_auth_and_monitoring_options,
    run_command,
    run_node,
)
from kvstore.cli.tls_flags import TlsFlags, tls_options
from kvstore.net.tls import CertsDirectory
from kvstore.replica.log_truncation import LOG_BYTES_MAX, LOG_SLOTS_MAX
from kvstore.server.config import (
    DEFAULT_RETENTION_BY_MODE,
    DISK_FREE_MIN_MIB,
    QUOTA_BYTES,
    WATCH_PROGRESS_INTERVAL,
    ConfigError,
    ServerConfig,
    load_toml,
)
from kvstore.server.logs import LogFormat, configure_logging
from kvstore.server.process import serve
from kvstore.server.startup import ClusterMismatch, ReplacementNeeded

EPILOG: Final = """\b
Examples:
  # A single node on 127.0.0.1:2379
  kv-server
  # Node 1 of three, also serving clients on port 2379
  kv-server --id 1 --peers 1=127.0.0.1:2380,2=127.0.0.1:2390,3=127.0.0.1:2400
  # Add node 4 to that cluster while it runs
  kv-server --id 4 --listen-peer 127.0.0.1:2410 --join 127.0.0.1:2379
  # Replace node 3, which has lost its data directory
  kv-server --id 3 --listen-peer 127.0.0.1:2400 --join 127.0.0.1:2379 --replace
  # Node 1 of three machines, with certificates from `kv-admin certs init`
  kv-server --id 1 --peers 1=db1:2380,2=db2:2380,3=db3:2380 --certs-dir certs
  # Settings from a file, with lines such as: heartbeat-ms = 50
  kv-server --config node1.toml

Every flag has an environment variable: --data-dir is KV_DATA_DIR. Flags override the environment, which overrides the
configuration file. The exit status is 0 after SIGTERM, SIGINT or removal from the cluster, 1 after a fatal error, and
2 if the settings or the data directory prevent the start."""


def _load_config(context: click.Context, _parameter: click.Parameter, path: str | None) -> None:
    if path is None:
        return
    settings = load_toml(Path(path))
    valid_names = sorted(str(option.name) for option in context.command.params if option.expose_value)
    booleans = {option.name for option in context.command.params if option.type.name == "boolean"}
    for name, value in settings.items():
        if name not in valid_names:
            raise ConfigError(f"--config {path}: unknown setting {name!r}; expected one of {', '.join(valid_names)}")
        if (isinstance(value, bool) and name not in booleans) or not isinstance(value, str | int):
            raise ConfigError(f"--config {path}: {name} is {value!r}; expected a string or an integer")
    context.default_map = {**settings, **(context.default_map or {})}


@click.command(epilog=EPILOG, context_settings={"auto_envvar_prefix": "KV", **HELP_SETTINGS})
@click.option(
    "--config",
    metavar="FILE",
    is_eager=True,
    expose_value=False,
    callback=_load_config,
    help="TOML file whose keys are the names of these flags.",
)
@click.option("--id", type=int, help="Id of this node, starting at 1. Required with --peers or --join.")
@click.option(
    "--peers",
    metavar="ID=HOST:PORT,…",
    help="Peer addresses of the initial members of a new cluster, including this node. Must be equal on all of them. "
    "Later starts use the stored member list.  [default: 1=127.0.0.1:2380]",
)
@click.option(
    "--join",
    metavar="HOST:PORT,…",
    help="Client endpoints of a running cluster to join. The node fetches a snapshot and votes once it has caught up. "
    "The same command restarts it. If the cluster has authentication but no TLS, also pass --peer-addresses.",
)
@click.option("--learner", is_flag=True, help="Join as a read replica, which does not vote until it is promoted.")
@click.option(
    "--replace",
    is_flag=True,
    help="With an empty data directory, take the place of the failed member with this --id. Its old directory can "
    "never be used again.",
)
@click.option(
    "--auto-join",
    is_flag=True,
    help="For orchestrators. If no node in --peers has data, they form a new cluster. Otherwise a node without data "
    "joins the existing cluster, or replaces the failed member with its --id. Keep --peers complete: an outdated list "
    "can create a second cluster. A removed node idles instead of exiting, and joins again at its next start.",
)
@click.option(
    "--listen-client",
    metavar="HOST:PORT",
    help="Address to listen on for clients.  [default: this node's peer address, with the port minus 1; "
    "without --id, the host is 127.0.0.1]",
)
@click.option(
    "--listen-peer",
    metavar="HOST:PORT",
    help="Address to listen on for peers.  [default: from --advertise-peer or --peers]",
)
@click.option(
    "--advertise-peer",
    metavar="HOST:PORT",
    help="Address at which peers reach this node. The node updates the member list if that has another address.  "
    "[default: --listen-peer, unless --peers is given]",
)
@click.option(
    "--peer-addresses",
    metavar="ID=HOST:PORT,…",
    help="New peer addresses of members that have moved at the same time. This node's entry acts as --advertise-peer.",
)
@click.option(
    "--advertise-client",
    metavar="URL,…",
    help="Client URLs in the member list. A host such as 0.0.0.0 is replaced by this machine's address.  "
    "[default: from --listen-client]",
)
@click.option("--data-dir", metavar="DIR", help="Data directory, created with mode 0700.  [default: kv-data/ID]")
@click.option(
    "--certs-dir",
    metavar="DIR",
    help="Use mutual TLS on both ports, with the files from `kv-admin certs`. The flags below override single files. "
    "With --client-cert-auth=false, client certificates are optional.",
)
@tls_options
@click.option("--insecure", is_flag=True, help="Allow listening without TLS on addresses other than loopback.")
@click.option("--heartbeat-ms", default=100, help="Heartbeat interval in milliseconds.")
@click.option("--election-timeout-ms", default=1000, help="Election timeout in milliseconds. At least 3 heartbeats.")
@click.option(
    "--read-mode",
    type=click.Choice(["quorum", "lease"]),
    default="quorum",
    help="How the leader confirms its leadership for linearizable reads: by a quorum round trip, or by a lease of half "
    "the election timeout, which is safe only if clock rates differ by less than 10%. Must be equal on all nodes, and "
    "cannot be changed after the cluster is created.",
)
@click.option(
    "--log-retention-slots",
    default=LOG_SLOTS_MAX,
    help="Number of decided log slots kept so that lagging followers can catch up without a snapshot. At least 100.",
)
@click.option("--log-retention-mib", default=LOG_BYTES_MAX >> 20, help="Size limit of the retained log in MiB.")
@compaction_mode_option
@click.option(
    "--auto-compaction-retention",
    metavar="DURATION|N",
    help=f"{RETENTION_HELP}  [default: {DEFAULT_RETENTION_BY_MODE['periodic']}, "
    f"or {DEFAULT_RETENTION_BY_MODE['revision']} revisions]",
)
@click.option(
    "--quota-backend-bytes",
    default=QUOTA_BYTES,
    help="Database size in bytes above which writes that add data are rejected (NOSPACE alarm). 0 disables the quota.",
)
@limit_auth_and_monitoring_options
@click.option(
    "--watch-progress-interval", metavar="DURATION", default=WATCH_PROGRESS_INTERVAL, help=WATCH_PROGRESS_HELP
)
@click.option(
    "--disk-free-min-mib",
    default=DISK_FREE_MIN_MIB,
    help="Free disk space in MiB below which the node raises the NOSPACE alarm. The alarm clears when space recovers.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"], case_sensitive=False),
    default="info",
    help="Lowest level to log to standard error.",
)
@click.option("--log-format", type=click.Choice(["text", "json"]), default="text", help="key=value text or JSON lines.")
@click.version_option(package_name="paxos-kvstore", message="%(prog)s %(version)s")
def command(*, log_level: str, log_format: LogFormat, certs_dir: str | None, insecure: bool, **settings: Any) -> None:
    """Run one node of a replicated key-value store with the etcd v3 API."""
    node_id, tls = settings.pop("id"), TlsFlags.pop_from(settings)
    client_tls, peer_tls = (
        tls.with_certs_dir(CertsDirectory(Path(certs_dir)), node_id or 1) if certs_dir else (tls.client(), tls.peer())
    )
    config = ServerConfig.build(node_id=node_id, client_tls=client_tls, peer_tls=peer_tls, **settings)
    if not insecure and (exposed := config.exposed_plaintext_addresses()):
        raise ConfigError(
            f"refusing to listen on {' and '.join(map(str, exposed))} without TLS. Either create certificates with "
            f"'kv-admin certs init {config.node_id}=HOST ...' and add --certs-dir certs, or add --insecure if everyone "
            "on the network may read and change all data"
        )
    try:
        failpoints.arm(os.environ.get(failpoints.FAILPOINTS_ENV_VAR, ""))  # lets tests inject crashes
    except ValueError as error:
        raise ConfigError(str(error)) from error
    configure_logging(level=log_level, log_format=log_format, node_id=config.node_id)
    try:
        run_node(serve(config))
    except ReplacementNeeded as error:
        # Suggest --replace, unless the flags already allow this node to replace the member with its id.
        if config.replace or config.auto_join:
            raise
        command_line = shlex.join(["kv-server", *sys.argv[1:], "--replace"])
        raise ClusterMismatch(f"{error}. If node {config.node_id} has lost its data, run: {command_line}") from error


def main() -> None:
    """Run `kv-server`."""
    run_command(command, "kv-server")


if __name__ == "__main__":
    main()
