"""The `kv-client lease` commands."""

import time

import click

from kvcli.common import (
    ExitCode,
    Settings,
    fail,
    parse_ttl,
    until_interrupted,
)
from kvcli.lease_ids import format_lease_id, parse_lease_id
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def lease() -> None:
    """Manage leases, which give keys a time to live.

    Lease ids are hexadecimal, as in etcdctl, but -o json prints them as decimal numbers. An id without a letter, such
    as 16, could be either, so it is refused unless it begins with 0 or 0x.

    \b
    Example: keep a key until the keep-alive process stops.
      id=$(kv-client lease grant 30)
      kv-client put --lease $id hosts/7 here
      kv-client lease keep-alive $id
    """


@lease.command()
@click.argument("ttl", type=parse_ttl, metavar="SECONDS")
@click.pass_obj
def grant(settings: Settings, ttl: int) -> None:
    """Create a lease with a TTL of SECONDS and print its id.

    \b
    Example:
      kv-client lease grant 30
    """
    render.print_grant(settings.connect(writes=True).grant_lease(ttl), settings.output)


@lease.command()
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.pass_obj
def revoke(settings: Settings, lease_id: int) -> None:
    """Revoke a lease and delete its keys.

    \b
    Example:
      kv-client lease revoke 694d8a1f0c3e
    """
    render.print_ok(settings.output, revision=settings.connect(writes=True).revoke_lease(lease_id))


@lease.command()
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.option("--keys", is_flag=True, help="Also print the attached keys.")
@click.pass_obj
def timetolive(settings: Settings, lease_id: int, *, keys: bool) -> None:
    """Print the remaining TTL of a lease in seconds.

    Exits with 1 if the lease does not exist.

    \b
    Example:
      kv-client lease timetolive 694d8a1f0c3e --keys
    """
    status = settings.connect(writes=False).get_lease(lease_id, keys=keys)
    if status is None:
        fail(ExitCode.NEGATIVE_RESULT, f"lease not found: {format_lease_id(lease_id)}")
    render.print_time_to_live(status, settings.output)


@lease.command(name="list")
@click.pass_obj
def list_(settings: Settings) -> None:
    """List the ids of all leases.

    \b
    Example:
      kv-client lease list
    """
    render.print_lease_ids(settings.connect(writes=False).list_leases(), settings.output)


@lease.command(name="keep-alive")
@click.argument("lease_id", type=parse_lease_id, metavar="ID")
@click.option("--once", is_flag=True, help="Renew the lease once and exit.")
@click.pass_obj
def keep_alive(settings: Settings, lease_id: int, *, once: bool) -> None:
    """Renew a lease until interrupted.

    Exits with 1 if the lease does not exist, expires or is revoked.

    \b
    Examples:
      kv-client lease keep-alive 694d8a1f0c3e
      kv-client lease keep-alive --once 694d8a1f0c3e
    """
    timeout_s = settings.timeout_s
    client = settings.connect(writes=True)
    with until_interrupted():
        while ttl_s := client.renew_lease(lease_id, timeout=timeout_s):
            if once:
                return
            timeout_s = max(settings.timeout_s, ttl_s * 2 / 3)  # keep retrying for as long as the lease can last
            time.sleep(ttl_s / 3)
    fail(ExitCode.NEGATIVE_RESULT, f"lease not found: {format_lease_id(lease_id)}")
