"""The `kv-client group` commands, for service discovery. A member of a group is a key with a lease."""

from functools import partial

import click
import kvclient.types  # noqa: F401  # a member may run through an upgrade, so it imports nothing later
from kvclient.tools import Holding

from kvcli.commands.holding import NAME_ARGUMENT, TTL_OPTION
from kvcli.common import (
    COMMAND_ARGUMENT,
    KEEP_ORDER_OPTION,
    Settings,
    parse_value,
    until_interrupted,
)
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup
from kvcli.processes.runner import exit_like_command, interrupt_on_termination, run_while_held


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
@click.argument("data", type=parse_value)
@COMMAND_ARGUMENT
@click.option("--id", "member_id", metavar="ID", help="The member's id, without a slash.  [default: random]")
@TTL_OPTION
@KEEP_ORDER_OPTION
@click.pass_obj
def join(
    settings: Settings,
    name: bytes,
    data: bytes,
    command: tuple[bytes, ...],
    *,
    member_id: str | None,
    ttl: int,
    keep_endpoint_order: bool,
) -> None:
    """Be a member of the group NAME, with DATA, while COMMAND runs.

    DATA is what other clients see for this member, such as its address. COMMAND receives the member's id in
    KV_MEMBER_ID, and kv-client exits with COMMAND's exit code. Without COMMAND, kv-client prints the id and stays in
    the group until interrupted.

    If the member's lease or key is lost, the member rejoins, and COMMAND keeps running. If another member has taken the
    same id, this member rejoins after the other member has left.

    On SIGTERM, the member first leaves the group. COMMAND then gets the signal, and may take as long as it needs to
    exit. The member also leaves as soon as COMMAND's own process exits. Any processes that COMMAND leaves behind are
    waited for or stopped, as "kv-client lock --help" describes.

    \b
    Example:
      kv-client group join web 10.0.0.7:8080 -- ./server
    """
    if member_id and "/" in member_id:
        raise click.UsageError(f"--id {member_id!r} contains '/', which separates the names of nested groups")
    named_group = settings.connect(writes=True, spreads=not keep_endpoint_order).group(name, ttl)
    exit_code = 0
    with until_interrupted(), interrupt_on_termination():
        with named_group.join(data, member_id=member_id) as member:
            if command:
                # `leave` leaves the group by calling `__exit__` as if Ctrl-C had interrupted the `with` block. Unlike
                # `member.release`, that call waits only briefly if the cluster is unreachable.
                leave = partial(member.__exit__, KeyboardInterrupt)
                exit_code = run_while_held(
                    command, {"KV_MEMBER_ID": member.member_id.encode()}, Holding(member), on_ending=leave
                )
            else:
                click.echo(member.member_id)
                member.wait_until_lost()
        exit_like_command(exit_code)


@group.command(name="list")
@NAME_ARGUMENT
@click.option("--watch", is_flag=True, help="After each change, print an empty line and the new list of members.")
@KEEP_ORDER_OPTION
@click.pass_obj
def list_(settings: Settings, name: bytes, *, watch: bool, keep_endpoint_order: bool) -> None:
    """Print the id and data of each member of the group NAME.

    Each member is a key under NAME/ that has a lease. If a key there has no lease, it is not listed, and a warning is
    printed on standard error.

    \b
    Example:
      kv-client group list web
    """
    named_group = settings.connect(writes=False, spreads=watch and not keep_endpoint_order).group(name)
    with until_interrupted():
        listings = named_group.watch() if watch else [named_group.members()]
        for index, members in enumerate(listings):
            if index and settings.output != "json":
                click.echo()
            render.print_group(members, settings.output)
