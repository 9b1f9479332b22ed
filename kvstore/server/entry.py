"""How the commands that run a node begin and end: with one clear line and status 2 where something said is wrong."""

import asyncio
import gc
import resource
import sys
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NoReturn

import click
import uvloop
from click.core import ParameterSource

from kvstore.mvcc.errors import StateUnusable
from kvstore.server.assembly import FormationFailed
from kvstore.server.config import ConfigError
from kvstore.storage.errors import StorageError

__all__ = ["EXIT_REFUSED", "run_command", "run_node"]

EXIT_REFUSED: Final = 2
_OPEN_FILES_MIN: Final = 128
"""With eight peers a node has some seventy open, and a few more now and then."""


def run_command(command: click.Command, name: str, arguments: Sequence[str] | None = None) -> NoReturn:
    """With the process's own arguments, if there are no others. Always exits."""
    if sys.flags.optimize:
        _refuse(name, f"python -O removes the assertions that stop a wrong replica; start {name} without it")
    try:
        sys.exit(command.main(arguments, prog_name=name, standalone_mode=False))
    except click.ClickException as error:
        _refuse(name, error.format_message() + _origin(error))
    except (ConfigError, StorageError, StateUnusable, FormationFailed) as error:
        _refuse(name, str(error))


def run_node(node: Coroutine[Any, Any, None]) -> None:
    """In a process made for many short calls and many connections, on uvloop.

    Python looks for cycles among young objects every 700 of them, which is every few calls; what a call leaves dies
    without that, and looking less often saved a tenth of a put's processor time.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 50, 100)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < _OPEN_FILES_MIN:
        node.close()
        raise ConfigError(
            f"it may open {hard} files, and needs {_OPEN_FILES_MIN}, and one more for each client: raise ulimit -n"
        )
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(node)


def _origin(error: click.ClickException) -> str:
    """Where a wrong value was said, unless by a flag: the message names the flag alone."""
    if not isinstance(error, click.BadParameter) or error.ctx is None or error.param is None:
        return ""
    name = str(error.param.name)
    source = error.ctx.get_parameter_source(name)
    if source is ParameterSource.ENVIRONMENT:
        return f" ({error.ctx.auto_envvar_prefix}_{name.upper()} says so)"
    return " (the --config file says so)" if source is ParameterSource.DEFAULT_MAP else ""


def _refuse(name: str, line: str) -> NoReturn:
    click.echo(f"{name}: {line}", err=True)
    sys.exit(EXIT_REFUSED)
