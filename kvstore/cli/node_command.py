"""The options and the process set-up that `kv-server` and `kvstore-etcd` share."""

import asyncio
import os
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

import click
import uvloop
from click.core import ParameterSource

from kvstore import platform
from kvstore.api.auth.tokens import TOKEN_TTL_S
from kvstore.net.tls import TlsConfigError
from kvstore.server.config import (
    DEFAULT_RETENTION_BY_MODE,
    INDEX_QUOTA_BYTES,
    WARNING_APPLY_DURATION,
    WARNING_REQUEST_DURATION,
    ConfigError,
)
from kvstore.server.memory import tune_gc_and_malloc
from kvstore.server.startup import ClusterMismatch
from kvstore.state.errors import StateUnusable
from kvstore.state.limits import REQUEST_BYTES_MAX, TXN_OPERATIONS_MAX, TXN_TOTAL_OPERATIONS_MAX
from kvstore.storage.errors import StorageError

_EXIT_CANNOT_START: Final = 2
_OPEN_FILES_MIN: Final = 128  # a node with eight peers keeps about 70 files open
_REQUEST_BYTES_CEILING: Final = 32 << 20  # half of the largest message between peers
HELP_SETTINGS: Final = {"help_option_names": ["-h", "--help"], "show_default": True}
RETENTION_HELP: Final = (
    "MVCC history to keep: a duration such as 30m in periodic mode (a bare number means hours), or a number of "
    "revisions. 0 disables auto-compaction."
)
WATCH_PROGRESS_HELP: Final = "Interval between progress notifications on idle watches, such as 5s. At least 100ms."

compaction_mode_option = click.option(
    "--auto-compaction-mode",
    type=click.Choice(list(DEFAULT_RETENTION_BY_MODE)),
    default="periodic",
    help="Compact MVCC history by age or by number of revisions.",
)


_LIMIT_AUTH_AND_MONITORING_OPTIONS: Final = (
    click.option(
        "--quota-index-bytes",
        default=INDEX_QUOTA_BYTES,
        help="Memory of the key index (210 bytes per key plus its length) that raises the NOSPACE alarm. 0: no quota.",
    ),
    click.option(
        "--max-request-bytes",
        type=click.IntRange(1, _REQUEST_BYTES_CEILING),
        default=REQUEST_BYTES_MAX,
        help="Size of the largest write that this node accepts.",
    ),
    click.option(
        "--max-txn-ops",
        type=click.IntRange(1, TXN_TOTAL_OPERATIONS_MAX),
        default=TXN_OPERATIONS_MAX,
        help="Maximum number of compares, and of operations per branch, in a transaction sent to this node.",
    ),
    click.option(
        "--auth-token-ttl",
        type=click.IntRange(1, 10**9),
        default=TOKEN_TTL_S,
        metavar="SECONDS",
        help="How long an auth token stays valid without being used.",
    ),
    click.option(
        "--audit-log",
        type=click.Path(path_type=Path, dir_okay=False),
        show_default="audit.log in the data directory",
        help="File that records logins, denials and administrative calls, or - for standard error.",
    ),
    click.option(
        "--host-whitelist",
        metavar="HOST,…",
        help="Names under which browsers may call the API without TLS, or * for any. IP addresses, localhost and the "
        "advertised names always work. Other clients are not checked.",
    ),
    click.option(
        "--warning-unary-request-duration",
        metavar="DURATION",
        default=WARNING_REQUEST_DURATION,
        help="Log requests that take longer than this, with the time per stage. 0: never.",
    ),
    click.option(
        "--warning-apply-duration",
        metavar="DURATION",
        default=WARNING_APPLY_DURATION,
        help="Log when applying decided writes blocks the node for longer than this. 0: never.",
    ),
    click.option(
        "--listen-metrics-urls",
        metavar="URL,…",
        help="Further URLs that serve only /metrics, /health, /livez, /readyz and /version.",
    ),
)


def limit_auth_and_monitoring_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the flags for limits, access control and monitoring. `ServerConfig.build` takes their values by name."""
    for option in reversed(_LIMIT_AUTH_AND_MONITORING_OPTIONS):
        command = option(command)
    return command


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
    os.umask(0o077)  # keep new files private, because other users may be able to read the data directory
    if (limit := platform.raise_open_file_limit()) < _OPEN_FILES_MIN:
        node.close()
        raise ConfigError(f"the open file limit is {limit}, but {_OPEN_FILES_MIN} is required; raise ulimit -n")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        tune_gc_and_malloc(runner.get_loop())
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
    sys.exit(_EXIT_CANNOT_START)
