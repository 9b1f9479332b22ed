"""The `kv-client lock` and `elect` commands.

They run the user's command through `kvcli.processes.runner`, which stops it if the lease is lost.
"""

import math
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from random import SystemRandom
from typing import Final

import click
from kvclient import Lock
from kvclient.errors import ClusterChanged, DeadlineExceeded, LeaseLost, Unavailable, UnknownOutcome
from kvclient.model.arguments import DEFAULT_TTL_S, to_wait_s
from kvclient.shared.backoff import restart_delay_s
from kvclient.shared.clock import remaining_s, since_boot
from kvclient.shared.outage import Outage
from kvclient.tools import CONNECTION_FAILURES, CommandClient, Holding

from kvcli.common import (
    BYTES,
    COMMAND_ARGUMENT,
    Settings,
    parse_key,
    parse_ttl,
    parse_value,
    print_warning,
    until_interrupted,
)
from kvcli.output import render
from kvcli.processes.runner import exit_like_command, interrupt_on_termination, load_helpers, run_while_held

# How long `lock` and `elect` wait before they print who holds the lock. `_QUIET_S` applies on a terminal, and
# `_UNATTENDED_QUIET_S` otherwise. The unattended delay is longer because cron sends an email whenever a job prints
# anything, and a short wait does not deserve an email.
_QUIET_S: Final = 1.0
_UNATTENDED_QUIET_S: Final = 60.0

TTL_OPTION: Final = click.option(
    "--ttl",
    type=parse_ttl,
    default=DEFAULT_TTL_S,
    show_default=True,
    metavar="S",
    help="Lease TTL in seconds. If this process dies, its lock, leadership or group membership normally "
    "expires after about this time.",
)
WAIT_OPTION: Final = click.option(
    "--wait",
    type=lambda text: to_wait_s(float(text)),
    metavar="S",
    help="Maximum time to wait in seconds, including any time in which the cluster is down.  [default: no limit]",
)


def check_name(ctx: click.Context, param: click.Parameter, name: bytes) -> bytes:
    """Reject an empty NAME (a click callback)."""
    if not name:
        raise click.BadParameter("the name is empty", ctx=ctx, param=param)
    return name


NAME_ARGUMENT: Final = click.argument("name", type=parse_key, callback=check_name)


@click.command()
@NAME_ARGUMENT
@COMMAND_ARGUMENT
@TTL_OPTION
@WAIT_OPTION
@click.option(
    "--holder",
    type=BYTES,
    metavar="TEXT",
    help='A description of this holder that other clients can see; "" records none.  '
    "[default: the host and process id]",
)
@click.pass_obj
def lock(
    settings: Settings, name: bytes, command: tuple[bytes, ...], *, ttl: int, wait: float | None, holder: bytes | None
) -> None:
    """Run COMMAND while holding the lock NAME.

    Without COMMAND, prints the lock's key and holds the lock until interrupted. The lock is compatible with etcdctl.

    COMMAND receives the lock's key in KV_LOCK_KEY, and a fencing token in KV_FENCING_TOKEN. The token is a number that
    increases with each holder. Pass it to the protected resource, which should reject tokens lower than the highest it
    has seen. COMMAND gets the same signals and file descriptors as if you had run it directly, and kv-client exits with
    COMMAND's exit status.

    After 60 s of waiting for the lock, or 1 s on a terminal, kv-client prints on standard error who holds it. If the
    lock is not acquired within --wait, kv-client reports the holder and exits with 1. Without --wait, it exits with 3
    if the cluster is unavailable at the start.

    COMMAND may leave processes behind. If COMMAND exits with 0, the lock is held until these processes have exited too.
    If COMMAND fails or was told to stop, they get SIGTERM, and SIGKILL 30 s later.

    Daemons, which are processes that have started a session of their own, are not waited for. If COMMAND succeeds,
    kv-client lists them and leaves them running without the lock. Otherwise they are stopped like the other processes.

    If the lock is lost or cannot be renewed, all of COMMAND's processes get SIGTERM, and then SIGKILL before the lease
    can expire. The exit code is then 3. The processes are also stopped if kv-client is killed.

    kv-client uses this machine's clock to stop COMMAND in time. If the clock stands still, as in a paused virtual
    machine, COMMAND can still be running after the lease has expired and the next holder has started. Use the fencing
    token to protect against that.

    On systems other than Linux, kv-client waits for and stops only the process that it started itself. If kv-client is
    killed there, that process keeps running.

    \b
    Examples:
      kv-client lock nightly-report -- ./report.sh
      kv-client lock --wait 0 backup -- \\
        sh -c 'tar c data | upload --token "$KV_FENCING_TOKEN"'
    """
    client = settings.connect(writes=True)
    with until_interrupted(), interrupt_on_termination():
        with ExitStack() as stack:

            def acquire(left_s: float | None) -> Lock:
                named_lock = client.lock(name, ttl, timeout=left_s, holder=... if holder is None else holder)
                return stack.enter_context(named_lock)

            named_lock = _wait_for_turn(client, acquire, wait)
            exit_code = _run_with_lock(named_lock, command)
        exit_like_command(exit_code)


@click.command()
@NAME_ARGUMENT
@click.argument("value", type=parse_value, required=False)
@COMMAND_ARGUMENT
@click.option(
    "--listen",
    is_flag=True,
    help="Observe instead of campaigning: print each leader's VALUE, or an empty line when there is no leader.",
)
@TTL_OPTION
@WAIT_OPTION
@click.pass_obj
def elect(
    settings: Settings,
    name: bytes,
    value: bytes | None,
    command: tuple[bytes, ...],
    *,
    listen: bool,
    ttl: int,
    wait: float | None,
) -> None:
    """Campaign in or observe the leader election NAME.

    Waits to become the leader, then publishes VALUE until COMMAND exits or kv-client is interrupted. The environment
    variables and exit codes are the same as for kv-client lock.

    If a candidate loses its lease before it becomes the leader, it campaigns again. If you set a time limit with
    --wait, the candidate campaigns again only after an outage, and not if its lease was revoked, for example.

    \b
    Examples:
      kv-client elect scheduler 10.0.0.7:8080
      kv-client elect scheduler 10.0.0.7:8080 -- ./scheduler
      kv-client elect --listen scheduler
    """
    is_candidate = value is not None
    if listen == is_candidate:
        raise click.UsageError("elect takes NAME VALUE, or --listen NAME")
    client = settings.connect(writes=is_candidate)
    with until_interrupted(), interrupt_on_termination():
        election = client.election(name, ttl)
        if value is not None:
            leadership = _wait_for_turn(
                client, lambda left_s: election.campaign(value, timeout=left_s), wait, is_standby=wait is None
            )
            with leadership:
                exit_code = _run_with_lock(leadership, command)
            exit_like_command(exit_code)
        else:
            for leader in election.observe():
                render.print_leader(leader, settings.output)


def _wait_for_turn(
    client: CommandClient, acquire: Callable[[float | None], Lock], wait_s: float | None, *, is_standby: bool = False
) -> Lock:
    """Acquire a lock or a leadership within `wait_s`, and tell the user about any holder or outage that delays it.

    If `wait_s` is given, connection errors are retried until the time is up.

    If `wait_s` is None, a connection error is normally raised, because the endpoints may be wrong. That changes once an
    attempt has obtained a lease and lost it again. The lease proves that the endpoints are right, so all later
    connection errors are retried.

    Args:
        acquire: Makes one attempt. Its argument is the remaining time in seconds, or None for no limit.
        is_standby: Whether to try again after any loss of the lease, such as a revocation or a restore of the cluster.
            If false, try again only if the lease was lost because of an outage.
    """
    load_helpers()
    outage = Outage("join the queue", quiet_s=0, report=print_warning)

    def on_wait(text: str) -> None:
        outage.on_success()
        print_warning(text)

    is_terminal = sys.stderr is not None and sys.stderr.isatty()
    client.report_lock_waits(on_wait, after_s=_QUIET_S if is_terminal else _UNATTENDED_QUIET_S)
    deadline = math.inf if wait_s is None else since_boot() + wait_s
    retries_outages = wait_s is not None
    left_s = wait_s
    while True:
        try:
            holder = acquire(left_s)
        except LeaseLost as error:
            is_outage = error.code in CONNECTION_FAILURES
            if not (is_standby or is_outage) or since_boot() >= deadline:
                raise
            retries_outages = True
            print_warning(f"{error}; joining the queue again")
        except (Unavailable, DeadlineExceeded, UnknownOutcome, ClusterChanged) as error:
            if not retries_outages or since_boot() >= deadline:
                raise
            outage.on_failure(error)
        else:
            outage.on_success()
            return holder
        time.sleep(min(restart_delay_s(SystemRandom()), remaining_s(deadline, since_boot())))
        client.end_first_contact()  # only the first attempt gets extra time to connect to the cluster
        # The user has just seen a warning about the failure. The next attempt may find the lock held by another client.
        # Print who holds it after a wait of `_QUIET_S`, even without a terminal, where the wait is normally longer.
        # That message shows the user that the failure is over.
        client.report_lock_waits(on_wait, after_s=_QUIET_S)
        if wait_s is not None:
            left_s = max(0.1, round(deadline - since_boot(), 1))


def _run_with_lock(named_lock: Lock, command: tuple[bytes, ...]) -> int:
    """Run `command` with `run_while_held`, and return its exit code.

    If `command` is empty, print the lock's key and wait until the lock or leadership is lost.
    """
    if command:
        environment = {"KV_FENCING_TOKEN": b"%d" % named_lock.fencing_token, "KV_LOCK_KEY": named_lock.key}
        return run_while_held(command, environment, Holding(named_lock))
    click.echo(named_lock.key)
    named_lock.wait_until_lost()
    return 0
