"""``kv-client lease``: leases one by one. The ids are hexadecimal, as etcdctl's.

``kv-client lock`` and ``kv-client elect``: one at a time, for programs that know nothing of the store.
"""

import time
from typing import Final

import click

from kvclient.cli import render
from kvclient.cli.common import BYTES, ExitCode, Settings, parse_lease_id, print_error, raise_on_sigterm, run_command
from kvclient.concurrency import Lock
from kvclient.errors import NotAcquired
from kvclient.lease import DEFAULT_TTL_S

__all__ = ["elect", "lease", "lock"]


@click.group(no_args_is_help=False)
def lease() -> None:
    """Leases: time to live for keys. See put --lease.

    \b
    Example: a key for as long as a program lives.
      id=$(kv-client lease grant 30)
      kv-client put --lease $id worker/7 here
      kv-client lease keep-alive $id
    """


@lease.command()
@click.argument("ttl", type=click.IntRange(min=1), metavar="SECONDS")
@click.pass_obj
def grant(settings: Settings, ttl: int) -> None:
    """Make a lease that ends after SECONDS unless it is kept alive. Prints its id.

    \b
    Example:
      kv-client lease grant 30
    """
    with settings.client() as client:
        render.print_grant(client.leases.grant(ttl), settings.output)


@lease.command()
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.pass_obj
def revoke(settings: Settings, lease_id: int) -> None:
    """End a lease now, and delete its keys. Prints OK.

    \b
    Example:
      kv-client lease revoke 694d8a1f0c3e
    """
    with settings.client() as client:
        render.print_ok(client.leases.revoke(lease_id), settings.output)


@lease.command()
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.option("--keys", is_flag=True, help="The names of its keys too.")
@click.pass_context
def timetolive(ctx: click.Context, lease_id: int, *, keys: bool) -> None:
    """Print how many seconds a lease has left, then its keys if asked for. Exits with 1 if there is no such lease.

    \b
    Example:
      kv-client lease timetolive 694d8a1f0c3e --keys
    """
    settings: Settings = ctx.obj
    with settings.client() as client:
        status = client.leases.time_to_live(lease_id, keys=keys)
    if status is None:
        _exit_not_found(ctx, lease_id)
    else:
        render.print_time_to_live(status, settings.output)


@lease.command(name="list")
@click.pass_obj
def list_(settings: Settings) -> None:
    """Print the ids of all leases, a line each.

    \b
    Example:
      kv-client lease list
    """
    with settings.client() as client:
        render.print_lease_ids(client.leases.all(), settings.output)


@lease.command(name="keep-alive")
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.option("--once", is_flag=True, help="Once, and that is it.")
@click.pass_context
def keep_alive(ctx: click.Context, lease_id: int, *, once: bool) -> None:
    """Keep a lease alive until interrupted. Exits with 1 when there is no such lease, or no more.

    \b
    Examples:
      kv-client lease keep-alive 694d8a1f0c3e
      kv-client lease keep-alive --once 694d8a1f0c3e
    """
    settings: Settings = ctx.obj
    timeout_s = settings.timeout_s
    with settings.client() as client:
        try:
            while ttl_s := client.leases.keep_alive(lease_id, timeout=timeout_s):
                if once:
                    return
                timeout_s = max(settings.timeout_s, ttl_s * 2 / 3)
                time.sleep(ttl_s / 3)
        except KeyboardInterrupt:
            ctx.exit(ExitCode.INTERRUPTED)
    _exit_not_found(ctx, lease_id)


def _exit_not_found(ctx: click.Context, lease_id: int) -> None:
    print_error(f"there is no lease {lease_id:x}")
    ctx.exit(ExitCode.NEGATIVE)


TTL_OPTION: Final = click.option(
    "--ttl",
    type=click.IntRange(min=1),
    default=DEFAULT_TTL_S,
    show_default=True,
    metavar="S",
    help="Seconds after which others get it if this program or machine dies.",
)
WAIT_OPTION: Final = click.option(
    "--wait", type=click.FloatRange(min=0), metavar="S", help="Seconds to wait for it at most.  [default: for ever]"
)


@click.command()
@click.argument("name", type=BYTES)
@click.argument("command", type=BYTES, nargs=-1, metavar="[-- COMMAND...]")
@TTL_OPTION
@WAIT_OPTION
@click.pass_context
def lock(ctx: click.Context, name: bytes, command: tuple[bytes, ...], *, ttl: int, wait: float | None) -> None:
    """Run COMMAND while holding the lock NAME, and exit with its exit code.

    Whoever else wants the lock waits, etcdctl lock included. KV_FENCING_TOKEN is a number that grows from holder to
    holder: hand it to what the lock guards, and have lower ones refused there. KV_LOCK_KEY is the key that exists while
    the lock is held. If the lock is lost, because no server can be reached, COMMAND is sent SIGTERM, and the exit code
    is 3. It is 1 if the lock was not free within --wait.

    Without a COMMAND, prints that key and holds the lock until interrupted.

    \b
    Examples:
      kv-client lock nightly-report -- ./report.sh
      kv-client lock --wait 0 backup -- sh -c 'tar c data | upload --token "$KV_FENCING_TOKEN"'
    """
    settings: Settings = ctx.obj
    with raise_on_sigterm(), settings.client() as client:
        _hold(ctx, client.lock(name, ttl, wait=wait), command)


@click.command()
@click.argument("name", type=BYTES)
@click.argument("value", type=BYTES, required=False)
@click.argument("command", type=BYTES, nargs=-1, metavar="[-- COMMAND...]")
@click.option(
    "--listen",
    is_flag=True,
    help="Take no part: print the leader's VALUE, and every later one's; an empty line while nobody leads.",
)
@TTL_OPTION
@WAIT_OPTION
@click.pass_context
def elect(
    ctx: click.Context,
    name: bytes,
    value: bytes | None,
    command: tuple[bytes, ...],
    *,
    listen: bool,
    ttl: int,
    wait: float | None,
) -> None:
    """Become the leader in the election NAME, and lead until interrupted, or until COMMAND ends.

    Others see VALUE. All else is as with kv-client lock.

    \b
    Examples:
      kv-client elect scheduler 10.0.0.7:8080
      kv-client elect scheduler 10.0.0.7:8080 -- ./scheduler
      kv-client elect --listen scheduler
    """
    if listen == (value is not None):
        raise click.UsageError("elect takes NAME VALUE, or --listen NAME", ctx)
    settings: Settings = ctx.obj
    with raise_on_sigterm(), settings.client() as client:
        election = client.election(name, ttl)
        if value is not None:
            _hold(ctx, election.campaign(value, wait=wait), command)
            return
        try:
            for leader in election.observe():
                render.print_leader(leader, settings.output)
        except KeyboardInterrupt:
            ctx.exit(ExitCode.INTERRUPTED)


def _hold(ctx: click.Context, wanted: Lock, command: tuple[bytes, ...]) -> None:
    code = 0
    try:
        with wanted as held:
            if command:
                environment = {"KV_FENCING_TOKEN": b"%d" % held.fencing_token, "KV_LOCK_KEY": held.key}
                code = run_command(command, environment, lock=held)
            else:
                click.echo(held.key)
                held.wait_until_lost()
    except NotAcquired as error:
        print_error(error.message)
        code = ExitCode.NEGATIVE
    except KeyboardInterrupt:
        code = ExitCode.INTERRUPTED
    ctx.exit(code)
