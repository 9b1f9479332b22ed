"""The `kv-client queue` and `group` commands."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from itertools import islice
from typing import Any, Literal, get_args

import click

from kvclient.cli import render
from kvclient.cli.common import (
    BYTES,
    COMMAND_ARGUMENT,
    ExitCode,
    Settings,
    fail,
    raise_on_sigterm,
    read_value,
    run_command,
    until_interrupted,
)
from kvclient.cli.leases import NAME_ARGUMENT, TTL_OPTION, WAIT_OPTION
from kvclient.cli.suggestions import SuggestingGroup
from kvclient.errors import DeadlineExceeded
from kvclient.recipes.work_queue import JobInfo, JobState

_JOB_ID = click.IntRange(min=0, max=2**64 - 1)


def _job_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that a producer stores with a job, and that a worker applies to the jobs without them."""
    attempts = "How often a job is tried before it is set aside.  [default: 5]"
    for option in (
        click.option("--time-limit", type=float, metavar="SECONDS", help="Stop and fail a job after this time."),
        click.option("--backoff", type=float, metavar="SECONDS", help="First retry delay.  [default: 10]"),
        click.option("--attempts", type=click.IntRange(min=1), metavar="N", help=attempts),
    ):
        command = option(command)
    return command


@contextmanager
def _as_usage_error() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise click.UsageError(str(error)) from None


@click.group(cls=SuggestingGroup, no_args_is_help=False)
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
@click.option("--delay", type=float, default=0, metavar="SECONDS", help="Time until the job is due.")
@click.option("--unique", type=BYTES, metavar="KEY", help="Add nothing if a waiting or delayed job has this key.")
@_job_options
@click.pass_obj
def put_job(
    settings: Settings, /, name: bytes, value: bytes, *, delay: float, unique: bytes | None, **options: Any
) -> None:
    """Add VALUE to the queue NAME and print the job's id. If VALUE is "-", it is read from standard input.

    \b
    Example:
      kv-client queue put thumbnails cat.jpg
    """
    value = read_value(value)
    with _as_usage_error():
        render.print_number(
            "id", settings.connect().queue(name, **options).put(value, delay=delay, unique=unique), settings.output
        )


@queue.command(name="get")
@NAME_ARGUMENT
@COMMAND_ARGUMENT
@_job_options
@click.option(
    "--no-retry-code", type=click.IntRange(1, 255), metavar="N", help="Set the job aside if COMMAND exits with this."
)
@TTL_OPTION
@WAIT_OPTION
@click.pass_obj
def get_job(
    settings: Settings,
    /,
    name: bytes,
    command: tuple[bytes, ...],
    *,
    wait: float | None,
    no_retry_code: int | None,
    **options: Any,
) -> None:
    """Take the oldest job from the queue NAME, and run COMMAND with its value on standard input.

    The job is removed if COMMAND succeeds, and is tried again later otherwise. COMMAND receives KV_JOB_ID,
    KV_JOB_ATTEMPT and the idempotency key KV_JOB_KEY. Without COMMAND, prints the value and removes the job. Options
    that were given to `queue put` take precedence.

    Exits with COMMAND's exit code, or with 1 if there is no job within --wait.

    \b
    Examples:
      kv-client queue get --wait 0 thumbnails
      while :; do kv-client queue get thumbnails -- xargs ./resize; done
    """
    with _as_usage_error():
        jobs = settings.connect().queue(name, **options)
    code = 0
    with until_interrupted(), raise_on_sigterm(), jobs.get(timeout=wait) as job:
        if not command:
            render.print_job(job.job_id, job.value, settings.output)
            return
        limit_s = job.time_limit_s
        environment = {
            "KV_JOB_ID": b"%d" % job.job_id,
            "KV_JOB_ATTEMPT": b"%d" % job.attempt,
            "KV_JOB_KEY": job.idempotency_key.encode(),
        }
        try:
            code = run_command(command, environment, stdin=job.value, lock=job, as_group=bool(limit_s))
        except click.UsageError:  # the fault of this worker, not of the job
            job.release()
            raise
        if limit_s and not job.is_held:
            job.fail(f"exceeded the time limit of {limit_s:g} s")
            code = code or ExitCode.FAILED
        elif code:
            job.fail(f"exit code {code}", retry=code != no_retry_code)
    sys.exit(code)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def size(settings: Settings, name: bytes) -> None:
    """Print the number of jobs that are waiting, delayed or taken.

    \b
    Example:
      kv-client queue size thumbnails
    """
    render.print_number("size", settings.connect().queue(name).size(), settings.output)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def failed(settings: Settings, name: bytes) -> None:
    """Print the id, attempts, last error and value of each job that was set aside.

    \b
    Example:
      kv-client queue failed thumbnails
    """
    jobs = settings.connect().queue(name).jobs("failed")
    render.print_records((_job_record(job, settings) for job in jobs), settings.output)


def _job_record(job: JobInfo[bytes], settings: Settings) -> dict[str, Any]:
    record = {"id": job.job_id, "attempts": job.attempts, "error": job.error, "value": job.value}
    return record | {"traceback": job.traceback} if settings.output == "json" else record


@queue.command(name="list")
@NAME_ARGUMENT
@click.option("--state", type=click.Choice(get_args(JobState)), help="Only the jobs in this state.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Print at most this many jobs.")
@click.pass_obj
def list_jobs(settings: Settings, name: bytes, state: JobState | None, limit: int | None) -> None:
    """Print the id, state, seconds until due, attempts, last error and value of each job. JSON adds the traceback.

    \b
    Example:
      kv-client queue list thumbnails --state delayed --limit 20
    """
    jobs = islice(settings.connect().queue(name).jobs(state, page_size=min(limit or 500, 500)), limit)
    records = (
        {"id": job.job_id, "state": job.state, "due_in_s": job.due_in_s} | _job_record(job, settings) for job in jobs
    )
    render.print_records(records, settings.output)


@queue.command()
@NAME_ARGUMENT
@click.argument("job_id", type=_JOB_ID, metavar="ID")
@click.pass_obj
def cancel(settings: Settings, name: bytes, job_id: int) -> None:
    """Delete a job that is waiting or delayed. Exits with 1 if there is no such job.

    \b
    Example:
      kv-client queue cancel thumbnails 17
    """
    if not settings.connect().queue(name).cancel(job_id):
        fail(ExitCode.NEGATIVE_RESULT, f"no waiting or delayed job has the id {job_id}")
    render.print_ok(settings.output)


@queue.command()
@NAME_ARGUMENT
@click.option("--state", type=click.Choice(["waiting", "delayed", "failed"]), help="Delete the jobs in this state.")
@click.pass_obj
def purge(settings: Settings, name: bytes, state: Literal["waiting", "delayed", "failed"] | None) -> None:
    """Delete the jobs that are waiting or delayed, and print their number.

    \b
    Example:
      kv-client queue purge thumbnails --state failed
    """
    render.print_number("purged", settings.connect().queue(name).purge(state), settings.output)


@queue.command(name="retry-all")
@NAME_ARGUMENT
@click.pass_obj
def retry_all(settings: Settings, name: bytes) -> None:
    """Give each job that was set aside new attempts, and print their number.

    \b
    Example:
      kv-client queue retry-all thumbnails
    """
    render.print_number("retried", settings.connect().queue(name).retry_all(), settings.output)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def stats(settings: Settings, name: bytes) -> None:
    """Print the number of jobs in each state, and for how many seconds the oldest has been waiting.

    \b
    Example:
      kv-client queue stats thumbnails
    """
    render.print_fields(asdict(settings.connect().queue(name).stats()), settings.output)


@queue.command(name="schedule")
@NAME_ARGUMENT
@click.argument("schedule")
@click.argument("value", type=BYTES)
@click.option("--every", type=float, metavar="SECONDS", help="The period.")
@click.option("--cron", metavar="EXPRESSION", help="The times, instead of --every.")
@click.option("--timezone", default="UTC", show_default=True, metavar="ZONE", help="The time zone of --cron.")
@click.pass_obj
def set_schedule(settings: Settings, /, name: bytes, schedule: str, value: bytes, **rule: Any) -> None:
    """Create or change SCHEDULE, by which the workers of the queue NAME get the job VALUE once per period.

    \b
    Example:
      kv-client queue schedule mail nightly digest --cron "0 3 * * *"
    """
    with _as_usage_error():
        settings.connect().queue(name).schedule(schedule, value, **rule)
    render.print_ok(settings.output)


@queue.command()
@NAME_ARGUMENT
@click.pass_obj
def schedules(settings: Settings, name: bytes) -> None:
    """Print the name, value, next due time, period, cron expression and time zone of each schedule.

    \b
    Example:
      kv-client queue schedules mail
    """
    found = settings.connect().queue(name).schedules().items()
    records = [{"name": key} | asdict(each) | {"next_due": each.next_due.isoformat()} for key, each in found]
    render.print_records(records, settings.output)


@queue.command()
@NAME_ARGUMENT
@click.argument("schedule")
@click.pass_obj
def unschedule(settings: Settings, name: bytes, schedule: str) -> None:
    """Remove SCHEDULE from the queue NAME. Exits with 1 if there is no such schedule.

    \b
    Example:
      kv-client queue unschedule mail nightly
    """
    if not settings.connect().queue(name).unschedule(schedule):
        fail(ExitCode.NEGATIVE_RESULT, f"no schedule has the name {schedule!r}")
    render.print_ok(settings.output)


@queue.command()
@NAME_ARGUMENT
@click.argument("job_id", type=_JOB_ID, metavar="ID")
@click.option("--discard", is_flag=True, help="Delete the job instead.")
@click.pass_obj
def retry(settings: Settings, name: bytes, job_id: int, *, discard: bool) -> None:
    """Return a job that was set aside to the queue. Exits with 1 if there is no such job.

    \b
    Example:
      kv-client queue retry thumbnails 17
    """
    jobs = settings.connect().queue(name)
    if not (jobs.discard if discard else jobs.retry)(job_id):
        fail(ExitCode.NEGATIVE_RESULT, f"no failed job has the id {job_id}")
    render.print_ok(settings.output)


@click.group(cls=SuggestingGroup, no_args_is_help=False)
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
@click.pass_obj
def join(
    settings: Settings,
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
        raise click.UsageError(f"--id {member_id!r} contains '/', which separates the names of nested groups")
    members, code = settings.connect().group(name, ttl), 0
    with until_interrupted(), raise_on_sigterm(), members.join(data, member_id=member_id) as member:
        if barrier:
            members.wait_for(barrier)
        if command:
            code = run_command(command, {"KV_MEMBER_ID": member.member_id.encode()}, lock=member)
        else:
            click.echo(member.member_id)
            member.wait_until_lost()
    sys.exit(code)


@group.command(name="list")
@NAME_ARGUMENT
@click.option("--watch", is_flag=True, help="Print the members again after each change, following an empty line.")
@click.pass_obj
def list_(settings: Settings, name: bytes, *, watch: bool) -> None:
    """Print the id and data of each member of the group NAME.

    \b
    Example:
      kv-client group list web
    """
    named = settings.connect().group(name)
    with until_interrupted():
        for index, members in enumerate(named.watch() if watch else [named.members()]):
            if index and settings.output != "json":
                click.echo()
            render.print_by_id(members, settings.output)


@group.command(name="wait")
@NAME_ARGUMENT
@click.argument("count", type=click.IntRange(min=0))
@WAIT_OPTION
@click.pass_obj
def wait_for(settings: Settings, name: bytes, count: int, *, wait: float | None) -> None:
    """Wait until the group NAME has COUNT members, and print them. Exits with 1 if it has fewer after --wait.

    \b
    Example:
      kv-client group wait web 3 --wait 60
    """
    try:
        render.print_by_id(settings.connect().group(name).wait_for(count, timeout=wait), settings.output)
    except DeadlineExceeded as error:
        fail(ExitCode.NEGATIVE_RESULT, error.message)
