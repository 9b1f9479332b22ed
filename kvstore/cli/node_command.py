"""Sets up a node's process and reports its start-up errors, for both `kv-server` and `kvstore-etcd`."""

import asyncio
import os
import ssl
import sys
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NoReturn

import click
import uvloop
from click.core import ParameterSource

from kvstore.acceptor_log.errors import StorageError
from kvstore.net.tls import TlsConfigError
from kvstore.server.config.server_config import ConfigError
from kvstore.server.config.settings import StartError
from kvstore.server.memory import tune_gc_and_malloc
from kvstore.state.errors import StateUnusable
from kvstore.system import platform
from kvstore.system.node_output import JSON_START_ERROR_VARIABLE, encode_start_error
from kvstore.system.output import stderr_in_background
from kvstore.system.sqlite import describe_unsuitable_sqlite

_EXIT_CANNOT_START: Final = 2
_OPEN_FILES_MIN: Final = 128  # a node with eight peers keeps about 70 files open
HELP_SETTINGS: Final = {"help_option_names": ["-h", "--help"], "show_default": True}


class InvalidSetting(click.ClickException):
    """The configuration file `path` has an unknown key, or a value of the wrong type."""

    def __init__(self, problem: str, path: str) -> None:
        super().__init__(problem)
        self.path = path


def run_command(command: click.Command, name: str, arguments: Sequence[str] | None = None) -> NoReturn:
    """Run `command` as the program `name` and exit. A start-up error prints its message and exits with status 2."""
    if sys.flags.optimize:
        _exit_with_error(name, f"python -O removes the assertions that protect consistency; start {name} without it")
    if problem := describe_unsuitable_sqlite():
        _exit_with_error(name, problem)
    _restore_standard_tls()
    with stderr_in_background():
        try:
            sys.exit(command.main(arguments, prog_name=name, standalone_mode=False))
        except click.ClickException as error:
            _exit_with_error(name, error.format_message(), _describe_source(error))
        except (StartError, TlsConfigError, StorageError, StateUnusable) as error:
            _exit_with_error(name, str(error))


def _restore_standard_tls() -> None:
    """Undo what pip-system-certs does to every process: its subclass trusts the machine's CAs besides the named one."""
    standard = next(base for base in ssl.SSLContext.__mro__ if base.__module__ == "ssl")
    ssl.SSLContext = standard  # type: ignore[misc, assignment]


def run_node(node: Coroutine[Any, Any, None]) -> None:
    """Tune the process for many short requests and many connections, then run `node` on uvloop.

    Raises:
        ConfigError: If the hard limit on open files is too low.
    """
    os.umask(0o077)  # keep new files private, because other users may be able to read the data directory
    limit = platform.raise_open_file_limit()
    if limit < _OPEN_FILES_MIN:
        node.close()  # avoids Python's warning about a coroutine that was never awaited
        raise ConfigError(f"the open file limit is {limit}, but {_OPEN_FILES_MIN} is required; raise ulimit -n")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        tune_gc_and_malloc(runner.get_loop())
        runner.run(node)


def _describe_source(error: click.ClickException) -> str:
    """Name the variable or file that supplied an invalid value, since click mentions only the flag."""
    if isinstance(error, InvalidSetting):
        return f" (set in --config {error.path})"
    if not isinstance(error, click.BadParameter) or error.ctx is None or error.param is None:
        return ""
    name = str(error.param.name)
    source = error.ctx.get_parameter_source(name)
    if source is ParameterSource.ENVIRONMENT:
        return f" (set by {error.ctx.auto_envvar_prefix}_{name.upper()})"
    return " (set in the --config file)" if source is ParameterSource.DEFAULT_MAP else ""


def _exit_with_error(name: str, problem: str, source: str = "") -> NoReturn:
    # A parent program that asks for JSON errors has generated the settings itself. `source` is then left out, because
    # that program's user has never seen the file or variable.
    is_json = JSON_START_ERROR_VARIABLE in os.environ
    click.echo(encode_start_error(problem) if is_json else f"{name}: {problem}{source}", err=True)
    sys.exit(_EXIT_CANNOT_START)
