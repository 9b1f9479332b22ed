"""The `kv-client queue` and `group` commands."""

import sys
from typing import Final

import click

from kvclient.cli import render
from kvclient.cli.common import BYTES, ExitCode, Settings, print_error, raise_on_sigterm, run_command
from kvclient.cli.leases import TTL_OPTION, WAIT_OPTION, check_name
from kvclient.errors import DeadlineExceeded, QueueEmpty
from kvclient.work_queue import DEFAULT_ATTEMPTS

NAME_ARGUMENT: Final = click.argument("name", type=BYTES, callback=check_name)
COMMAND_ARGUMENT: Final = click.argument("command", type=BYTES, nargs=-1, metavar="[-- COMMAND...]")


@click.group(no_args_is_help=False)
def queue() -> None:
    """Add jobs to a work queue, and run them.

    \b
    Example:
      kv-client queue put thumbnails cat.jpg
      kv-client queue get thumbnails -- xargs ./resize
    """


@queue.command(name="put")
@NAME_ARGUMENT
@click.argument("value", type=BYTES)
@click.pass_obj
def put_job(settings: Settings, name: bytes, value: bytes) -> None:
    """Add VALUE to the queue NAME and print the job's id. If VALUE is "-", it is read from standard input.

    \b
    Example:
      kv-client queue put thumbnails cat.jpg
    """
    value = sys.stdin.buffer.read() if value == b"-" else value
    render.print_number("id", settings.connect().queue(name).put(value), settings.output)


@queue.command(name="get")
@NAME_ARGUMENT
@COMMAND_ARGUMENT
@click.option(
    "--attempts",
    type=click.IntRange(min=1),
    default=DEFAULT_ATTEMPTS,
    show_default=True,
    metavar="N",
    help="How often a job is tried before it is set aside.",
)
@TTL_OPTION
@WAIT_OPTION
@click.pass_context
def get_job(
    ctx: click.Context, name: bytes, command: tuple[bytes, ...], *, attempts: int, ttl: int, wait: float | None
) -> None:
    """Take the oldest job from the queue NAME, and run COMMAND with its value on standard input.

    The job is removed if COMMAND succeeds, and returns to the queue otherwise. COMMAND receives KV_JOB_ID and
    KV_JOB_ATTEMPT. Without COMMAND, prints the value and removes the job.

    Exits with COMMAND's exit code, or with 1 if there is no job within --wait.

    \b
    Examples:
      kv-client queue get --wait 0 thumbnails
      while :; do kv-client queue get thumbnails -- xargs ./resize; done
    """
    settings: Settings = ctx.obj
    code = 0
    try:
        with raise_on_sigterm(), settings.connect().queue(name, ttl, attempts=attempts).get(timeout=wait) as job:
            if not command:
                render.print_job(job.job_id, job.value, settings.output)
                return
            environment = {"KV_JOB_ID": b"%d" % job.job_id, "KV_JOB_ATTEMPT": b"%d" % job.attempt}
            if code := run_command(command, environment, stdin=job.value, lock=job):
                job.release()
    except QueueEmpty as error:
        print_error(error.message)
        code = ExitCode.NEGATIVE_RESULT
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    ctx.exit(code)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def size(settings: Settings, name: bytes) -> None:
    """Print the number of jobs that are waiting or being worked on.

    \b
    Example:
      kv-client queue size thumbnails
    """
    render.print_number("size", settings.connect().queue(name).size(), settings.output)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def failed(settings: Settings, name: bytes) -> None:
    """Print the id and value of each job that was set aside.

    \b
    Example:
      kv-client queue failed thumbnails
    """
    render.print_by_id(settings.connect().queue(name).failed(), settings.output)


@queue.command()
@NAME_ARGUMENT
@click.argument("job_id", type=click.IntRange(min=0), metavar="ID")
@click.option("--discard", is_flag=True, help="Delete the job instead.")
@click.pass_context
def retry(ctx: click.Context, name: bytes, job_id: int, *, discard: bool) -> None:
    """Return a job that was set aside to the queue. Exits with 1 if there is no such job.

    \b
    Example:
      kv-client queue retry thumbnails 17
    """
    settings: Settings = ctx.obj
    jobs = settings.connect().queue(name)
    if not (jobs.discard if discard else jobs.retry)(job_id):
        print_error(f"no failed job has the id {job_id}")
        ctx.exit(ExitCode.NEGATIVE_RESULT)
    render.print_ok(settings.output)


@click.group(no_args_is_help=False)
def group() -> None:
    """Join and observe groups of live members.

    \b
    Example:
      kv-client group join web 10.0.0.7:8080 -- ./server
      kv-client group list web
    """


@group.command()
@NAME_ARGUMENT
@click.argument("data", type=BYTES)
@COMMAND_ARGUMENT
@click.option("--id", "member_id", metavar="ID", help="The member's id, without a slash.  [default: random]")
@click.option("--barrier", type=click.IntRange(min=1), metavar="N", help="Run COMMAND only once there are N members.")
@TTL_OPTION
@click.pass_context
def join(
    ctx: click.Context,
    name: bytes,
    data: bytes,
    command: tuple[bytes, ...],
    *,
    member_id: str | None,
    barrier: int | None,
    ttl: int,
) -> None:
    """Be a member of the group NAME, with DATA, while COMMAND runs.

    COMMAND receives the member's id in KV_MEMBER_ID. Without COMMAND, prints that id and stays until interrupted.
    Exits with COMMAND's exit code. A member whose lease is lost rejoins. If another has taken its id meanwhile, COMMAND
    receives SIGTERM and the exit code is 3.

    \b
    Example:
      kv-client group join web 10.0.0.7:8080 -- ./server
    """
    if member_id and "/" in member_id:
        raise click.UsageError(f"--id {member_id!r} contains '/', which separates the names of nested groups", ctx)
    settings: Settings = ctx.obj
    members, code = settings.connect().group(name, ttl), 0
    try:
        with raise_on_sigterm(), members.join(data, member_id=member_id) as member:
            if barrier:
                members.wait_for(barrier)
            if command:
                code = run_command(command, {"KV_MEMBER_ID": member.member_id.encode()}, lock=member)
            else:
                click.echo(member.member_id)
                member.wait_until_lost()
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    ctx.exit(code)


@group.command(name="list")
@NAME_ARGUMENT
@click.option("--watch", is_flag=True, help="Print the members again after each change, following an empty line.")
@click.pass_context
def list_(ctx: click.Context, name: bytes, *, watch: bool) -> None:
    """Print the id and data of each member of the group NAME.

    \b
    Example:
      kv-client group list web
    """
    settings: Settings = ctx.obj
    named = settings.connect().group(name)
    try:
        for index, members in enumerate(named.watch() if watch else [named.members()]):
            if index and settings.output != "json":
                click.echo()
            render.print_by_id(members, settings.output)
    except KeyboardInterrupt:
        ctx.exit(ExitCode.INTERRUPTED)


@group.command(name="wait")
@NAME_ARGUMENT
@click.argument("count", type=click.IntRange(min=0))
@WAIT_OPTION
@click.pass_context
def wait_for(ctx: click.Context, name: bytes, count: int, *, wait: float | None) -> None:
    """Wait until the group NAME has COUNT members, and print them. Exits with 1 if it has fewer after --wait.

    \b
    Example:
      kv-client group wait web 3 --wait 60
    """
    settings: Settings = ctx.obj
    try:
        render.print_by_id(settings.connect().group(name).wait_for(count, timeout=wait), settings.output)
    except DeadlineExceeded as error:
        print_error(error.message)
        ctx.exit(ExitCode.NEGATIVE_RESULT)
