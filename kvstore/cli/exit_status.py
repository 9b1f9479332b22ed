"""Gives `kv-admin` and `kv-cluster` the exit statuses of `kv-client`."""

from typing import Any, ClassVar

import click
from kvcli.common import ExitCode, exit_after_broken_pipe, exit_by_signal
from kvcli.parsing.sections import SectionedGroup
from kvcommon.key_text import KEY_TEXT_PROBLEM, has_key_text


class NegativeResult(click.ClickException):
    """The command has run to completion, and found damage in the data that it examined."""

    exit_code = ExitCode.NEGATIVE_RESULT


class _Failed(click.ClickException):
    exit_code = ExitCode.FAILED


class ReportingGroup(SectionedGroup):
    """A click group that reports an `OSError` or any of `expected_errors` in one line, with exit status 3.

    An unhandled error would give status 1, which is reserved for a check that finds a problem (`NegativeResult`).
    """

    expected_errors: ClassVar[tuple[type[Exception], ...]]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuse any argument that contains the text of a private key, before an error message can quote it."""
        if has_key_text(" ".join(args)):  # a shell may have split the key into words
            ctx.fail(f"an argument {KEY_TEXT_PROBLEM}")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand and map its exceptions to exit statuses."""
        try:
            return super().invoke(ctx)
        except self.expected_errors as error:
            raise _Failed(_with_notes(str(error), error)) from error
        except click.UsageError as error:
            if not hasattr(error, "__notes__"):
                raise
            raise click.UsageError(_with_notes(error.format_message(), error), error.ctx) from error
        except KeyboardInterrupt as interrupt:
            click.echo("\ninterrupted", err=True)
            exit_by_signal(interrupt)
        except BrokenPipeError:
            exit_after_broken_pipe()
        except OSError as error:
            file_prefix = "" if error.filename is None else f"{error.filename}: "
            raise _Failed(_with_notes(f"{file_prefix}{error.strerror or error}", error)) from error


def _with_notes(message: str, error: Exception) -> str:
    """Append what `add_note` has added to the error."""
    return ". ".join([message, *getattr(error, "__notes__", ())])
