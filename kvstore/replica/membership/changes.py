"""Membership changes as pure functions from one `ClusterConfiguration` to the next.

A member goes through these states, one configuration per step:

    added ──Join──▶ learner ──caught up──▶ voter ──RemoveMember──▶ leaving ──▶ removed

A configuration lists its members by *acceptor id*: the node id (etcd's member ID) plus a *generation*, which counts
replacements of the node's disk. An added member has an address but no disk yet. When the member joins, its acceptor id
is permanently bound to the *storage id* that identifies the log on its disk. So a node that has lost its log, and with
it its votes, cannot return as the same acceptor. A leaving member is a learner that stays until the remaining voters no
longer need its copy of the log.

A change refers to a member by its node id. `reconfiguration.py` decides when a change is safe to make.

A configuration's `epoch` is its sequence number. Its `version`, the *cluster version*, is the protocol version in use,
which all members support. The `promoting` field lists the learners that become voters automatically once they have
caught up.
"""

import enum
import itertools
from dataclasses import dataclass, replace
from typing import Final, assert_never

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import (
    NODE_ID_MAX,
    AcceptorId,
    NodeId,
    generation_of,
    make_acceptor_id,
    node_id_of,
)
from kvstore.replica.leadership.member_state import Impairment
from kvstore.system.versions import LATEST_CLUSTER_VERSION

MEMBERS_MAX: Final = 32
CHANGE_IDS_MAX: Final = 16  # a configuration keeps the ids of this many recent changes, to detect repeated requests
_ADDRESS_LENGTH_MAX: Final = 300

NEXT_UNUSED_NODE_ID: Final = NodeId(0)
"""Pass this as `AddMember.node_id` to let the cluster choose the id of the new member."""


@dataclass(frozen=True, slots=True)
class AddMember:
    """Reserve an address and a node id for a node that will join later."""

    address: str
    is_learner: bool = False
    node_id: NodeId = NEXT_UNUSED_NODE_ID


@dataclass(frozen=True, slots=True)
class Join:
    """Admit node `node_id`, whose log has the id `storage_id`. A node that is not a member yet is added first.

    Attributes:
        is_learner: Do not promote the node. This is ignored if the member already exists.
        replace: Replace the existing member with this node id, whichever log it had.
        replaced_storage_ids: The ids of logs that the node found corrupt and discarded. If the existing member had one
            of these logs, the member is replaced even without `replace`.
        was_member: The node belonged to the cluster before. If it is not a member now, it must have been removed, so
            the request is refused.
        version: Highest cluster version that the node supports.
    """

    node_id: NodeId
    address: str
    storage_id: bytes
    is_learner: bool = False
    replace: bool = False
    replaced_storage_ids: tuple[bytes, ...] = ()
    was_member: bool = False
    version: int = LATEST_CLUSTER_VERSION


@dataclass(frozen=True, slots=True)
class PromoteMember:
    """Make a learner a voter."""

    node_id: NodeId


@dataclass(frozen=True, slots=True)
class RemoveMember:
    """Remove a member.

    A learner is dropped at once. A voter first becomes a learner that is marked as `leaving`, and is dropped in a
    second step.
    """

    node_id: NodeId


@dataclass(frozen=True, slots=True)
class UpdateMember:
    """Change a member's peer address."""

    node_id: NodeId
    address: str


@dataclass(frozen=True, slots=True)
class RaiseVersion:
    """Raise the cluster version to `version`, unless it is that high already.

    Afterwards, no member can go back to a release that does not support this version.
    """

    version: int


@dataclass(frozen=True, slots=True)
class ListMembers:
    """Change nothing; only get the leader's view of the members."""


Change = AddMember | Join | PromoteMember | RemoveMember | UpdateMember | RaiseVersion | ListMembers


class RefusalReason(enum.Enum):
    """Why a change was refused. The values are part of the peer protocol."""

    INVALID = 1
    ID_EXISTS = 2
    ADDRESS_EXISTS = 3
    NOT_FOUND = 4
    LAST_VOTER = 5
    NO_QUORUM = 6
    IN_PROGRESS = 7
    NOT_LEARNER = 8
    LEARNER_NOT_READY = 9
    STILL_ALIVE = 10
    TOO_MANY_MEMBERS = 11
    VERSION = 12
    WRONG_CLUSTER = 13
    NOT_RESPONDING = 14


@dataclass(frozen=True, slots=True)
class Refusal:
    """A change was not made. `message` is for the operator."""

    reason: RefusalReason
    message: str


@dataclass(frozen=True, slots=True)
class MemberProgress:
    """The leader's view of a member.

    Attributes:
        lag_slots: How many decided slots the member lacked, according to its last report. For an unreachable member, 0
            means unknown, because the member may never have reported to this leader.
        impairment: The worst of the member's impairments.
        version: The highest cluster version that the member supports, or 0 if the member is unreachable.
    """

    acceptor_id: AcceptorId
    is_reachable: bool
    lag_slots: int
    impairment: Impairment = Impairment.NONE
    version: int = 0


@dataclass(frozen=True, slots=True)
class ChangeOutcome:
    """The membership after a change has taken effect or was refused."""

    configuration: ClusterConfiguration
    refusal: Refusal | None = None
    progress: tuple[MemberProgress, ...] = ()


def next_configuration(
    current: ClusterConfiguration, change: Change, *, change_id: str = ""
) -> ClusterConfiguration | Refusal:
    """Return the configuration that `change` leads to, which is `current` itself if there is nothing to do."""
    match change:
        case ListMembers():
            return current
        case AddMember():
            changed = _add(current, change)
        case Join():
            changed = _join(current, change)
        case PromoteMember() | RemoveMember() | UpdateMember():
            changed = _change_member(current, change)
        case RaiseVersion():
            changed = replace(current, version=max(current.version, change.version))
        case _:
            assert_never(change)
    if isinstance(changed, Refusal):
        return changed
    return current if changed == current else next_epoch(changed, change_id=change_id)


def next_epoch(changed: ClusterConfiguration, *, change_id: str = "") -> ClusterConfiguration:
    """Give a modified configuration the next epoch, and record the id of the change that led to it."""
    change_ids = (*changed.change_ids, change_id)
    return replace(changed, epoch=changed.epoch + 1, change_ids=change_ids[-CHANGE_IDS_MAX:])


def reason_node_must_exit(
    configuration: ClusterConfiguration, acceptor_id: AcceptorId, *, uses_etcd_flags: bool = False
) -> str | None:
    """Return why a node that was once admitted can no longer take part in the cluster, or None if it can."""
    node_id = node_id_of(acceptor_id)
    if acceptor_id in configuration.members:
        return check_version(configuration, node_id, LATEST_CLUSTER_VERSION)
    if (successor := configuration.acceptor_id_of(node_id)) is not None:
        return (
            f"node {node_id} was replaced by a node at {configuration.addresses.get(successor)}; "
            "the cluster no longer accepts this data directory. Keep it until all members are healthy"
        )
    remedy = "use --join"
    if uses_etcd_flags:
        remedy = "run 'etcdctl member add', and then use --initial-cluster-state existing"
    return f"node {node_id} was removed from the cluster; to add it again, {remedy} with an empty data directory"


def check_version(configuration: ClusterConfiguration, node_id: NodeId, version: int) -> str | None:
    """Return an error message if a node that supports cluster versions up to `version` is too old."""
    if version >= configuration.version:
        return None
    return (
        f"node {node_id} supports version {version}, but the cluster is at version {configuration.version}; upgrade it"
    )


def format_nodes(nodes: tuple[AcceptorId, ...]) -> str:
    """Return the sorted node ids, separated by commas."""
    node_ids = sorted(map(node_id_of, nodes))
    return ", ".join(map(str, node_ids))


def _unused_node_id(current: ClusterConfiguration) -> NodeId:
    """Return the highest node id ever used plus one. If that id is too large, return the lowest id never used."""
    used = set(map(node_id_of, current.members + current.removed))
    first = max(used) + 1 if max(used) < NODE_ID_MAX else 1
    return next(NodeId(node_id) for node_id in itertools.count(first) if node_id not in used)


def _add(current: ClusterConfiguration, change: AddMember) -> ClusterConfiguration | Refusal:
    """Add a learner. If a removed member had the same node id, the learner gets the next generation of that id."""
    node_id = change.node_id or _unused_node_id(current)
    if not 0 < node_id <= NODE_ID_MAX:
        return Refusal(RefusalReason.INVALID, f"node id {node_id} is not from 1 to {NODE_ID_MAX}")
    if current.acceptor_id_of(node_id) is not None:
        return Refusal(RefusalReason.ID_EXISTS, f"node {node_id} is already a member; choose another id")
    if len(current.members) >= MEMBERS_MAX:
        return Refusal(
            RefusalReason.TOO_MANY_MEMBERS, f"the cluster has the maximum of {MEMBERS_MAX} members; remove one"
        )

    old_generations = [generation_of(removed) for removed in current.removed if node_id_of(removed) == node_id]
    generation = max(old_generations, default=-1) + 1
    member = make_acceptor_id(node_id, generation)
    added = replace(
        current,
        learners=_with(current.learners, member),
        promoting=current.promoting if change.is_learner else _with(current.promoting, member),
        removed=tuple(removed for removed in current.removed if node_id_of(removed) != node_id),
    )
    return _set_address(added, member, change.address)


def _join(current: ClusterConfiguration, join: Join) -> ClusterConfiguration | Refusal:
    """Return a configuration that records the joining node's storage id, or a refusal.

    If necessary, the node is first added as a new member, or replaces the member that has its node id.
    """
    if join.node_id == 0:
        return _not_found(current, join.node_id)
    if too_old := check_version(current, join.node_id, join.version):
        return Refusal(RefusalReason.VERSION, too_old)

    member = current.acceptor_id_of(join.node_id)
    if member is None:
        if join.replace or join.was_member:
            return _not_found(current, join.node_id, "; to add it, use --join with an empty directory and no --replace")
        added = _add(current, AddMember(join.address, join.is_learner, join.node_id))
    elif member in current.leaving:
        return Refusal(RefusalReason.IN_PROGRESS, f"node {join.node_id} is being removed")
    elif current.storage_ids.get(member, join.storage_id) == join.storage_id and member in current.learners:
        # The learner is joining for the first time, or is repeating its request with the same log.
        added = _set_address(current, member, join.address)
    else:
        added = _replace_member(current, member, join)
    if isinstance(added, Refusal):
        return added

    member = added.acceptor_id_of(join.node_id)
    assert member is not None
    return replace(added, storage_ids={**added.storage_ids, member: join.storage_id})


def _replace_member(current: ClusterConfiguration, member: AcceptorId, join: Join) -> ClusterConfiguration | Refusal:
    """Drop `member`, and add the joining node with the next generation of the same node id.

    Return a refusal if the request does not justify a replacement.
    """
    # If the storage ids match, the joining node has the log of `member`. That member is a voter, because `_join` has
    # already handled a learner with a matching storage id. But a voter's data directory records that the node has
    # joined, so the voter itself would not ask to join again. The request must come from an old copy of that directory.
    if current.storage_ids.get(member) == join.storage_id:
        return Refusal(
            RefusalReason.ID_EXISTS,
            f"the data directory of node {join.node_id} is a copy from before it joined; empty it and use --replace",
        )
    if not join.replace and current.storage_ids.get(member) not in join.replaced_storage_ids:
        if join.was_member:
            return Refusal(
                RefusalReason.NOT_FOUND,
                f"node {join.node_id} was replaced by a node at {current.addresses[member]}; this data directory can "
                "never be used again. If that node has lost its data too, replace it from an empty directory",
            )
        return Refusal(
            RefusalReason.ID_EXISTS,
            f"node {join.node_id} is already a member, with another data directory; "
            "choose another id, or use --replace if that directory is lost",
        )
    # If the member to be replaced is the only voter, that member is the leader. This code runs on the leader, so the
    # member is evidently still running.
    if current.voters == (member,):
        return Refusal(
            RefusalReason.STILL_ALIVE, f"node {join.node_id} is running and is the only voter; choose another id"
        )

    is_learner = member not in current.voters + current.promoting
    return _add(_drop(current, member), AddMember(join.address, is_learner, join.node_id))


def _change_member(
    current: ClusterConfiguration, change: PromoteMember | RemoveMember | UpdateMember
) -> ClusterConfiguration | Refusal:
    member = current.acceptor_id_of(change.node_id)
    if member is None:
        return _not_found(current, change.node_id)
    match change:
        case PromoteMember():
            return _promote(current, member)
        case RemoveMember():
            return _remove(current, member)
        case UpdateMember():
            return _set_address(current, member, change.address)
        case _:
            assert_never(change)


def _promote(current: ClusterConfiguration, member: AcceptorId) -> ClusterConfiguration | Refusal:
    if member in current.voters:
        return Refusal(RefusalReason.NOT_LEARNER, f"node {node_id_of(member)} is already a voter")
    if member not in current.storage_ids:
        return Refusal(RefusalReason.LEARNER_NOT_READY, f"node {node_id_of(member)} has not joined yet; start it first")
    return replace(
        current,
        voters=_with(current.voters, member),
        learners=_without(current.learners, member),
        promoting=_without(current.promoting, member),
        leaving=_without(current.leaving, member),
    )


def _remove(current: ClusterConfiguration, member: AcceptorId) -> ClusterConfiguration | Refusal:
    """Take one step of a removal: turn a voter into a leaving learner, or drop a learner."""
    if member in current.learners:
        return _drop(current, member)
    if current.voters == (member,):
        return Refusal(RefusalReason.LAST_VOTER, f"node {node_id_of(member)} is the last voter; add another one first")
    return replace(
        current,
        voters=_without(current.voters, member),
        learners=_with(current.learners, member),
        leaving=_with(current.leaving, member),
    )


def _drop(current: ClusterConfiguration, member: AcceptorId) -> ClusterConfiguration:
    """Delete a member from the configuration at once, and record it as removed."""
    return replace(
        current,
        voters=_without(current.voters, member),
        learners=_without(current.learners, member),
        promoting=_without(current.promoting, member),
        leaving=_without(current.leaving, member),
        addresses={other: address for other, address in current.addresses.items() if other != member},
        storage_ids={other: storage_id for other, storage_id in current.storage_ids.items() if other != member},
        removed=_with(current.removed, member),
    )


def _set_address(current: ClusterConfiguration, member: AcceptorId, address: str) -> ClusterConfiguration | Refusal:
    if not 0 < len(address) <= _ADDRESS_LENGTH_MAX:
        return Refusal(
            RefusalReason.INVALID, f"a peer address has 1 to {_ADDRESS_LENGTH_MAX} characters, not {len(address)}"
        )
    owner = current.member_at_address(address)
    if owner is not None and owner != member:
        return Refusal(
            RefusalReason.ADDRESS_EXISTS, f"{address} is already the peer address of node {node_id_of(owner)}"
        )
    return replace(current, addresses={**current.addresses, member: address})


def _not_found(current: ClusterConfiguration, node_id: NodeId, advice: str = "") -> Refusal:
    members = format_nodes(current.members)
    return Refusal(RefusalReason.NOT_FOUND, f"node {node_id} is not a member: the cluster has nodes {members}{advice}")


def _with(nodes: tuple[AcceptorId, ...], acceptor_id: AcceptorId) -> tuple[AcceptorId, ...]:
    return tuple(sorted((*nodes, acceptor_id)))


def _without(nodes: tuple[AcceptorId, ...], acceptor_id: AcceptorId) -> tuple[AcceptorId, ...]:
    return tuple(other for other in nodes if other != acceptor_id)
