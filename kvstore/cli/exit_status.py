"""Gives `kv-admin` and `kv-cluster` the exit statuses of `kv-client`."""

from typing import Any, ClassVar

import click
from kvclient.cli.common import ExitCode, exit_after_broken_pipe, exit_by_signal
from kvclient.cli.sections import SectionedGroup


class NegativeResult(click.ClickException):
    """The command ran to its end, and found damage in the data that it examined."""

    exit_code = ExitCode.NEGATIVE_RESULT


class _Failed(click.ClickException):
    exit_code = ExitCode.FAILED


class ReportingGroup(SectionedGroup):
    """Reports an `OSError` or one of `expected_errors` as a failure, in one line. click alone would exit with 1."""

    expected_errors: ClassVar[tuple[type[Exception], ...]]

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand and map its exceptions to exit statuses."""
        try:
            return super().invoke(ctx)
        except self.expected_errors as error:
            raise _Failed(str(error)) from error
        except KeyboardInterrupt as interrupt:
            click.echo("\ninterrupted", err=True)
            exit_by_signal(interrupt)
        except BrokenPipeError:
            exit_after_broken_pipe()
        except OSError as error:
            where = "" if error.filename is None else f"{error.filename}: "
            raise _Failed(f"{where}{error.strerror or error}") from error
