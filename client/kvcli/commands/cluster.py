"""The `kv-client` commands for the cluster itself: status, member and finalize-upgrade."""

from typing import Final

import click
from kvclient.errors import Code, NoLeader

from kvcli.common import Settings, fail_on_errors
from kvcli.output import render
from kvcli.parsing.suggestions import SuggestingGroup

_ID: Final = click.IntRange(1, 2**64 - 1)
_NEW_ID: Final = click.IntRange(1, 2**31 - 1)  # kvstore's ids fit in 31 bits; `_ID` also accepts etcd's 64-bit ids
_member_id_argument = click.argument("member_id", type=_ID, metavar="ID")


@click.command()
@click.pass_obj
def status(settings: Settings) -> None:
    """Print the status of each endpoint.

    Exits with 3 if any endpoint does not respond or has no leader, or if the endpoints belong to different clusters.
    To ask only whether the cluster serves, use health.

    \b
    Examples:
      kv-client --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 status
      kv-client -o json status
    """
    statuses = settings.connect(writes=False).status()
    render.print_statuses(statuses, settings.output)
    errors = [settings.explain(status.error) for status in statuses if status.error is not None]
    for status in statuses:
        if status.error is None and not status.leader:
            error = NoLeader(code=Code.UNAVAILABLE, message="this node has no leader", endpoint=status.endpoint)
            errors.append(settings.explain(error))
    clusters = {status.endpoint: status.cluster_id for status in statuses if status.error is None}
    if len(set(clusters.values())) > 1:
        listing = ", ".join(f"{cluster_id:016x} at {endpoint}" for endpoint, cluster_id in clusters.items())
        errors.append(
            f"the endpoints belong to different clusters, which share no keys or locks: {listing}; correct the "
            "endpoints, or see docs/operate/recover.md#quorum-loss if these nodes should be one cluster"
        )
    fail_on_errors(errors)


@click.group(cls=SuggestingGroup, no_args_is_help=False)
def member() -> None:
    """List, add, promote, update and remove cluster members.

    Member ids are decimal. A command that changes the membership waits until the change has taken effect.

    \b
    Example:
      kv-client member list
    """


@member.command(name="list")
@click.pass_obj
def list_members(settings: Settings) -> None:
    """List the members with their role, reachability, lag and release.

    The leader reports whether it can reach each member, and by how many log entries the member lags behind. If the node
    that answers has no leader, these two columns show "-", and the list may be out of date. The release is shown as "-"
    for a member that the answering node is not connected to.

    If an upgrade is pending, a line after the list says what to do next.

    \b
    Examples:
      kv-client member list
      kv-client -o json member list
    """
    members = settings.connect(writes=False).members(serializable=True)
    render.print_members(members, settings.output, settings.connection_options())


@member.command()
@click.argument("peer_address")
@click.option("--id", "member_id", type=_NEW_ID, metavar="ID", help="Member id.  [default: the next unused one]")
@click.option("--learner", is_flag=True, help="Keep the member a non-voting replica until it is promoted.")
@click.pass_obj
def add(settings: Settings, peer_address: str, *, member_id: int | None, learner: bool) -> None:
    """Register a member and print its id.

    PEER_ADDRESS is the HOST:PORT at which the other members reach the new member. Afterwards, start the new node with
    kv-server --join. The member does not vote until it has caught up.

    You usually do not need this command, because a joining node registers itself. You need it only if the node's TLS
    certificate contains a host name but no member id. The cluster accepts such a certificate only from a member that is
    already registered.

    \b
    Example:
      kv-client member add 10.0.0.4:2380
    """
    added = settings.connect(writes=True).cluster.add_member(peer_address, learner=learner, member_id=member_id or 0)
    render.print_added_member(added, settings.output)


@member.command()
@_member_id_argument
@click.pass_obj
def promote(settings: Settings, member_id: int) -> None:
    """Promote the learner with the given ID to a voter.

    The learner must have caught up with the leader.

    \b
    Example:
      kv-client member promote 4
    """
    settings.connect(writes=True).cluster.promote_member(member_id)
    render.print_ok(settings.output)


@member.command()
@_member_id_argument
@click.argument("peer_address")
@click.pass_obj
def update(settings: Settings, member_id: int, peer_address: str) -> None:
    """Change the peer address of member ID.

    Restart its node on the new address afterwards.

    \b
    Example:
      kv-client member update 4 10.0.1.4:2380
    """
    settings.connect(writes=True).cluster.update_member(member_id, peer_address)
    render.print_ok(settings.output)


@member.command()
@_member_id_argument
@click.pass_obj
def remove(settings: Settings, member_id: int) -> None:
    """Remove member ID.

    The member's node exits, and its data directory cannot be used again. A node that runs with --auto-join idles
    instead, and adds itself to the cluster again if it is restarted.

    \b
    Example:
      kv-client member remove 4
    """
    settings.connect(writes=True).cluster.remove_member(member_id)
    render.print_ok(settings.output)


@click.command(name="finalize-upgrade")
@click.pass_obj
def finalize_upgrade(settings: Settings) -> None:
    """Raise the cluster version after an upgrade.

    This enables the features of the new release. Every member must already be running that release. Before you run this
    command, the nodes can go back to the previous release without losing a write. Afterwards, they cannot go back. If
    no upgrade is pending, nothing changes.

    \b
    Example:
      kv-client finalize-upgrade
    """
    render.print_cluster_version(settings.connect(writes=True).cluster.finalize_upgrade(), settings.output)
