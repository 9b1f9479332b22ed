"""Describes an unfinished upgrade of a cluster, for `kv-client status` and `kv-admin doctor`."""

from collections.abc import Sequence

from kvclient.model.results import Member


def _name_nodes(members: Sequence[Member]) -> str:
    """Return a phrase such as "node 1" or "nodes 1, 3"."""
    noun = "node" if len(members) == 1 else "nodes"
    ids = ", ".join(str(member.member_id) for member in members)
    return f"{noun} {ids}"


def describe_pending_upgrade(members: Sequence[Member]) -> tuple[str, str] | None:
    """Describe an unfinished upgrade to an operator.

    Returns:
        Two messages: the state of the upgrade, and what to do next. None if no member supports a newer cluster version.
    """
    newest = max((member.supported_version for member in members), default=0)
    current = max((member.cluster_version for member in members), default=0)
    if newest <= current:
        return None
    state = f"an upgrade from cluster version {current} to {newest} is pending, and can still be rolled back"

    # A member without a name has never started. Leave it out of the advice on which nodes to upgrade, because the
    # member cannot join the cluster with an older release anyway.
    started_members = [member for member in members if member.name]
    outdated_members = [member for member in started_members if 0 < member.supported_version < newest]
    silent_members = [member for member in started_members if not member.supported_version]

    steps = []
    if outdated_members:
        steps.append(f"run the new release on {_name_nodes(outdated_members)} too")
    if silent_members:
        steps.append(f"start {_name_nodes(silent_members)} with the new release")
    if steps:
        return state, f"{' and '.join(steps)}, then run kv-client finalize-upgrade"
    return state, "once you trust the new release, run kv-client finalize-upgrade"
