"""The `kv-server` command, and the process set-up that it shares with `kvstore-etcd`."""

import asyncio
import os
import shlex
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import click
import uvloop
from click.core import ParameterSource

from kvstore import failpoints, platform
from kvstore.api.auth.tokens import TOKEN_TTL_S
from kvstore.cli.tls_flags import TlsFlags, tls_options
from kvstore.net.tls import CertsDirectory, TlsConfigError
from kvstore.replica.log_truncation import LOG_BYTES_MAX, LOG_SLOTS_MAX
from kvstore.server.config import (
    DEFAULT_RETENTION,
    DISK_FREE_MIN_MIB,
    INDEX_QUOTA_BYTES,
    QUOTA_BYTES,
    WARNING_APPLY_DURATION,
    WARNING_REQUEST_DURATION,
    WATCH_PROGRESS_INTERVAL,
    ConfigError,
    ServerConfig,
    load_toml,
)
from kvstore.server.logs import LogFormat, configure
from kvstore.server.memory import tune_memory
from kvstore.server.server import serve
from kvstore.server.startup import ClusterMismatch, ReplacementNeeded
from kvstore.state.errors import StateUnusable
from kvstore.state.limits import REQUEST_BYTES_MAX, TXN_NESTED_OPERATIONS_MAX, TXN_OPERATIONS_MAX
from kvstore.storage.errors import StorageError

EXIT_CANNOT_START: Final = 2
_OPEN_FILES_MIN: Final = 128  # a node with eight peers keeps about 70 files open
_REQUEST_BYTES_CEILING: Final = 32 << 20  # half of the largest message between peers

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

HELP_SETTINGS: Final = {"help_option_names": ["-h", "--help"], "show_default": True}
RETENTION_HELP: Final = (
    "MVCC history to keep: a duration such as 30m in periodic mode (a bare number means hours), or a number of "
    "revisions. 0 disables auto-compaction."
)
WATCH_PROGRESS_HELP: Final = "Interval between progress notifications on idle watches, such as 5s. At least 100ms."

token_ttl_option = click.option(
    "--auth-token-ttl",
    type=click.IntRange(1, 10**9),
    default=TOKEN_TTL_S,
    metavar="SECONDS",
    help="How long an auth token stays valid without being used.",
)
audit_log_option = click.option(
    "--audit-log",
    type=click.Path(path_type=Path, dir_okay=False),
    show_default="audit.log in the data directory",
    help="File that records logins, denials and administrative calls, or - for standard error.",
)
host_whitelist_option = click.option(
    "--host-whitelist",
    metavar="HOST,…",
    help="Names under which browsers may call the API without TLS, or * for any. IP addresses, localhost and the "
    "advertised names always work. Other clients are not checked.",
)
METRICS_URLS_HELP: Final = "Further URLs that serve only /metrics, /health, /livez, /readyz and /version."
index_quota_option = click.option(
    "--quota-index-bytes",
    default=INDEX_QUOTA_BYTES,
    help="Memory of the key index (210 bytes per key plus its length) that raises the NOSPACE alarm. 0: no quota.",
)
compaction_mode_option = click.option(
    "--auto-compaction-mode",
    type=click.Choice(list(DEFAULT_RETENTION)),
    default="periodic",
    help="Compact MVCC history by age or by number of revisions.",
)


def request_limit_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add `--max-request-bytes` and `--max-txn-ops` to a command."""
    size = click.option(
        "--max-request-bytes",
        type=click.IntRange(1, _REQUEST_BYTES_CEILING),
        default=REQUEST_BYTES_MAX,
        help="Size of the largest write that this node accepts.",
    )
    operations = click.option(
        "--max-txn-ops",
        type=click.IntRange(1, TXN_NESTED_OPERATIONS_MAX),
        default=TXN_OPERATIONS_MAX,
        help="Most compares, or operations per branch, in a transaction that this node accepts.",
    )
    return size(operations(function))


def slow_log_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add `--warning-unary-request-duration` and `--warning-apply-duration` to a command."""
    request = click.option(
        "--warning-unary-request-duration",
        metavar="DURATION",
        default=WARNING_REQUEST_DURATION,
        help="Log requests that take longer than this, with the time per stage. 0: never.",
    )
    apply = click.option(
        "--warning-apply-duration",
        metavar="DURATION",
        default=WARNING_APPLY_DURATION,
        help="Log when applying committed writes blocks the node for longer than this. 0: never.",
    )
    return request(apply(function))


def run_command(command: click.Command, name: str, arguments: Sequence[str] | None = None) -> NoReturn:
    """Run `command` as the program `name` and exit. A start-up error prints one line and exits with status 2."""
    if sys.flags.optimize:
        _exit_with_error(name, f"python -O removes the assertions that protect consistency; start {name} without it")
    try:
        sys.exit(command.main(arguments, prog_name=name, standalone_mode=False))
    except click.ClickException as error:
        _exit_with_error(name, error.format_message() + _describe_source(error))
    except (ConfigError, TlsConfigError, StorageError, StateUnusable, ClusterMismatch) as error:
        _exit_with_error(name, str(error))


def run_node(node: Coroutine[Any, Any, None]) -> None:
    """Tune the process for many short requests and many connections, then run `node` on uvloop.

    Raises:
        ConfigError: If the hard limit on open files is too low.
    """
    os.umask(0o077)  # the data directory itself may be a volume that others can read
    if (limit := platform.raise_open_file_limit()) < _OPEN_FILES_MIN:
        node.close()
        raise ConfigError(f"the open file limit is {limit}, but {_OPEN_FILES_MIN} is required; raise ulimit -n")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        tune_memory(runner.get_loop())
        runner.run(node)


def _describe_source(error: click.ClickException) -> str:
    """Name the variable or file that supplied an invalid value, since click mentions only the flag."""
    if not isinstance(error, click.BadParameter) or error.ctx is None or error.param is None:
        return ""
    name = str(error.param.name)
    source = error.ctx.get_parameter_source(name)
    if source is ParameterSource.ENVIRONMENT:
        return f" (set by {error.ctx.auto_envvar_prefix}_{name.upper()})"
    return " (set in the --config file)" if source is ParameterSource.DEFAULT_MAP else ""


def _exit_with_error(name: str, line: str) -> NoReturn:
    click.echo(f"{name}: {line}", err=True)
    sys.exit(EXIT_CANNOT_START)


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
    "The same command restarts it.",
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
    help="For orchestrators. If all nodes in --peers are empty, they form a cluster, so keep that list complete: "
    "an outdated one can create a second cluster. "
    "Otherwise an empty node joins, or replaces the failed member with its --id. A removed node idles instead of "
    "exiting, and joins again at its next start.",
)
@click.option(
    "--listen-client",
    metavar="HOST:PORT",
    help="Address to listen on for clients.  [default: this node's peer address, with the port minus 1; "
    "on 127.0.0.1 without --id]",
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
@click.option("--listen-metrics-urls", metavar="URL,…", help=METRICS_URLS_HELP)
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
    help=f"{RETENTION_HELP}  [default: {DEFAULT_RETENTION['periodic']}, or {DEFAULT_RETENTION['revision']} revisions]",
)
@click.option(
    "--quota-backend-bytes",
    default=QUOTA_BYTES,
    help="Database size in bytes above which writes that add data are rejected (NOSPACE alarm). 0 disables the quota.",
)
@index_quota_option
@request_limit_options
@token_ttl_option
@audit_log_option
@host_whitelist_option
@slow_log_options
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
    if not insecure and (exposed := config.exposed_plaintext()):
        raise ConfigError(
            f"refusing to listen on {' and '.join(map(str, exposed))} without TLS. Either create certificates with "
            f"'kv-admin certs init {config.node_id}=HOST ...' and add --certs-dir certs, or add --insecure if everyone "
            "on the network may read and change all data"
        )
    try:
        failpoints.arm(os.environ.get(failpoints.ENV_VAR, ""))  # crashes that tests inject
    except ValueError as error:
        raise ConfigError(str(error)) from error
    configure(level=log_level, log_format=log_format, node_id=config.node_id)
    try:
        run_node(serve(config))
    except ReplacementNeeded as error:
        if config.replace or config.auto_join:
            raise
        command_line = shlex.join(["kv-server", *sys.argv[1:], "--replace"])
        raise ClusterMismatch(f"{error}. If node {config.node_id} has lost its data, run: {command_line}") from error


def main() -> None:
    """Run `kv-server`."""
    run_command(command, "kv-server")


if __name__ == "__main__":
    main()
