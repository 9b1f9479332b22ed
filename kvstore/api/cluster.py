"""etcd's Cluster service, which lists, adds, removes, updates and promotes members.

The members come from the Paxos configuration. Their names and client URLs come from the replicated state, where each
member writes (*publishes*) its own name and URLs.

Unlike in etcd, a member that is added as a voter does not count towards a quorum until it has caught up. Until then,
etcd's clients see it as an unstarted voter. So once the member is listed as started, a tool can be sure that the member
votes.

The member id that clients see is the node id, the node's `--id`. The configuration lists acceptor ids instead.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvproto.etcd.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberDetails,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
)
from kvproto.status import Code
from kvproto.upgrade_pb2 import UpgradeFinalizeRequest, UpgradeFinalizeResponse

from kvstore.api.backend import Backend, NodeStatus
from kvstore.api.base import Service, fill_header
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import NODE_ID_MAX, AcceptorId, NodeId, node_id_of
from kvstore.replica.membership.changes import (
    AddMember,
    Change,
    ChangeOutcome,
    ListMembers,
    PromoteMember,
    RaiseVersion,
    RefusalReason,
    RemoveMember,
    UpdateMember,
)
from kvstore.system.release import RELEASE

_DETAILS_TIMEOUT_S: Final = 2.0  # how long `MemberList` waits for the leader to report reachability and lag
_CATCH_UP_TIMEOUT_S: Final = 1.0  # how long `MemberList` waits to catch up when a member's name is missing
_PEER_URL: Final = re.compile(r"https?://(\[[0-9a-fA-F:.]{2,45}\]|[\w.-]{1,253}):(\d{1,5})", re.ASCII)
_WILDCARD_PREFIXES: Final = ("0.0.0.0:", "[::]:")  # addresses that a node can listen on, but a peer cannot dial

_INVALID_URLS: Final = (Code.INVALID_ARGUMENT, "given member URLs are invalid")
_ETCD_ERRORS: Final = {
    RefusalReason.ID_EXISTS: (Code.FAILED_PRECONDITION, "member ID already exist"),
    RefusalReason.ADDRESS_EXISTS: (Code.FAILED_PRECONDITION, "Peer URLs already exists"),
    RefusalReason.NOT_FOUND: (Code.NOT_FOUND, "member not found"),
    RefusalReason.LAST_VOTER: (Code.FAILED_PRECONDITION, "re-configuration failed due to not enough started members"),
    RefusalReason.NO_QUORUM: (Code.UNAVAILABLE, "unhealthy cluster"),
    RefusalReason.NOT_LEARNER: (Code.FAILED_PRECONDITION, "can only promote a learner member"),
    RefusalReason.LEARNER_NOT_READY: (
        Code.FAILED_PRECONDITION,
        "can only promote a learner member which is in sync with leader",
    ),
}


class ClusterService(Service):
    """Handlers of `etcdserverpb.Cluster` and `kvstore.upgrade.v1.Upgrade`. A change returns once it is in effect.

    Args:
        peer_scheme: `https` if this node dials its peers with TLS, else `http`.
    """

    def __init__(self, backend: Backend, *, peer_scheme: str = "http") -> None:
        super().__init__(backend)
        self._scheme = peer_scheme

    async def member_list(self, request: MemberListRequest, context: Context) -> MemberListResponse:
        """List the members in order of id. Until a member publishes its name, etcdctl shows it as unstarted."""
        if request.linearizable:
            await self._waits.wait_for_read_index(context)
        elif self._may_lack_names():
            # A member's name is missing from the local state, perhaps only because this node is lagging. Even a
            # serializable listing must show the name of every member that has reported that it is ready, so try briefly
            # to catch up.
            with suppress(ApiError):
                timeout_s = min(context.timeout_s / 2, _CATCH_UP_TIMEOUT_S)
                await self._waits.wait_for_read_index(replace(context, timeout_s=timeout_s))
            # `wait_for_read_index` also checks the caller's access. Check again, in case `suppress` has hidden a
            # denial.
            context.check_policy(self._backend.store.auth)

        if request.with_details:
            members = await self._detailed_members(context)
        else:
            members = self._members(self._backend.configuration())
        return MemberListResponse(header=self._header(), members=members)

    async def member_add(self, request: MemberAddRequest, context: Context) -> MemberAddResponse:
        """Add a member to the configuration. The operator starts the member's node afterwards.

        Raises:
            ApiError: If the request is invalid, or the change is refused or times out.
        """
        address = _parse_peer_urls(request.peerURLs, self._scheme, context)
        if request.ID > NODE_ID_MAX:
            raise ApiError(Code.INVALID_ARGUMENT, f"kvstore: member id {request.ID} is above {NODE_ID_MAX}")
        members = await self._change_and_list(AddMember(address, request.isLearner, NodeId(request.ID)), context)
        peer_url = f"{self._scheme}://{address}"
        added = next((member for member in members if peer_url in member.peerURLs), None)
        return fill_header(self._backend, MemberAddResponse(member=added, members=members))

    async def member_remove(self, request: MemberRemoveRequest, context: Context) -> MemberRemoveResponse:
        """Remove a member. Its node exits, after transferring leadership if it is the leader."""
        node_id = _parse_member_id(request.ID, context)
        members = await self._change_and_list(RemoveMember(node_id), context)
        return fill_header(self._backend, MemberRemoveResponse(members=members))

    async def member_update(self, request: MemberUpdateRequest, context: Context) -> MemberUpdateResponse:
        """Change a member's peer address. Established connections stay open."""
        address = _parse_peer_urls(request.peerURLs, self._scheme, context)
        node_id = _parse_member_id(request.ID, context)
        members = await self._change_and_list(UpdateMember(node_id, address), context)
        return fill_header(self._backend, MemberUpdateResponse(members=members))

    async def member_promote(self, request: MemberPromoteRequest, context: Context) -> MemberPromoteResponse:
        """Promote a learner to a voter. The learner must have caught up."""
        node_id = _parse_member_id(request.ID, context)
        members = await self._change_and_list(PromoteMember(node_id), context)
        return fill_header(self._backend, MemberPromoteResponse(members=members))

    async def finalize_upgrade(self, _request: UpgradeFinalizeRequest, context: Context) -> UpgradeFinalizeResponse:
        """Raise the cluster version to the newest version that a member supports, provided that all members support it.

        Otherwise the change is refused with an error that lists the members that do not support that version.
        """
        listing = await self._carry_out(ListMembers(), context)
        newest_version = max(progress.version for progress in listing.progress)
        outcome = await self._carry_out(RaiseVersion(newest_version), context)
        return UpgradeFinalizeResponse(cluster_version=outcome.configuration.version)

    async def _change_and_list(self, change: Change, context: Context) -> list[Member]:
        """Carry out a change and return the resulting members, or raise `ApiError`."""
        outcome = await self._carry_out(change, context)
        return self._members(outcome.configuration)

    async def _carry_out(self, change: Change, context: Context) -> ChangeOutcome:
        """Have the leader make a change and return its outcome, or raise `ApiError` if the leader refuses."""
        # Unlike a write, a membership change is not authorized again when it is applied. So catch up first, and let
        # `wait_for_read_index` check the caller against up-to-date users and roles.
        await self._waits.wait_for_read_index(context)
        outcome = await self._with_deadline(self._backend.change_members(change), context)
        refusal = outcome.refusal
        if refusal is None:
            return outcome
        if refusal.reason in _ETCD_ERRORS:
            raise _etcd_error(*_ETCD_ERRORS[refusal.reason], refusal.message, context)
        raise ApiError(Code.FAILED_PRECONDITION, f"kvstore: {refusal.message}")

    def _may_lack_names(self) -> bool:
        """Return whether the local state lacks a started member's name, and there is a leader to catch up with."""
        configuration = self._backend.configuration()
        started_ids = set(map(node_id_of, configuration.storage_ids))
        has_unnamed = any(member.ID in started_ids and not member.name for member in self._members(configuration))
        return has_unnamed and self._backend.status().leader is not None

    async def _detailed_members(self, context: Context) -> list[Member]:
        """List the members with their roles and, if a leader answers, their reachability and replication lag."""
        outcome = ChangeOutcome(self._backend.configuration())
        if self._backend.status().leader is not None:
            with suppress(ApiError):
                context = replace(context, timeout_s=min(context.timeout_s / 2, _DETAILS_TIMEOUT_S))
                # `ListMembers` changes nothing. It is sent like a change so that the leader answers it.
                outcome = await self._with_deadline(self._backend.change_members(ListMembers()), context)

        members = {member.ID: member for member in self._members(outcome.configuration, with_details=True)}
        for member in members.values():
            member.details.cluster_version = outcome.configuration.version
        for progress in outcome.progress:
            details = members[node_id_of(progress.acceptor_id)].details
            details.is_reachable = progress.is_reachable
            details.supported_version = progress.version
            if progress.is_reachable or progress.lag_slots:
                details.lag_slots = progress.lag_slots
            if progress.impairment:
                details.impairment = str(progress.impairment)
        return list(members.values())

    def _members(self, configuration: ClusterConfiguration, *, with_details: bool = False) -> list[Member]:
        """Return the members as etcd's messages, in order of id. `with_details` adds kvstore's `details` field."""
        published = {member.node_id: member for member in self._backend.store.members.all()}
        members = []
        status = self._backend.status()
        for acceptor_id in sorted(configuration.members, key=node_id_of):
            role = _role(configuration, acceptor_id, status)
            details = None
            if with_details:
                details = MemberDetails(role=role, is_connected=acceptor_id in status.connected)
            member = Member(
                ID=node_id_of(acceptor_id),
                isLearner=role in (MemberDetails.LEARNER, MemberDetails.LEAVING),
                details=details,
            )

            address = configuration.addresses[acceptor_id]
            if not address.startswith(_WILDCARD_PREFIXES):
                member.peerURLs.append(f"{self._scheme}://{address}")
            # Report the release only for a connected member. A disconnected member may have been upgraded since it was
            # last seen.
            if member.details.is_connected:
                is_this_node = acceptor_id not in status.peer_releases
                member.details.release = RELEASE if is_this_node else status.peer_releases[acceptor_id]

            attributes = published.get(member.ID)
            # A joining member is listed without a name, so that etcd's clients see it as unstarted.
            shows_name = with_details or role != MemberDetails.JOINING
            if attributes is not None and shows_name:
                member.name = attributes.name
                member.clientURLs.extend(attributes.client_urls)
                if not member.peerURLs:
                    member.peerURLs.extend(attributes.peer_urls)
            members.append(member)
        return members


def _role(configuration: ClusterConfiguration, acceptor_id: AcceptorId, status: NodeStatus) -> "MemberDetails.Role":
    if acceptor_id in status.pending_voters:  # promotion decided, but not yet in effect
        return MemberDetails.JOINING
    if acceptor_id in configuration.voters:
        return MemberDetails.LEADER if node_id_of(acceptor_id) == status.leader else MemberDetails.VOTER
    if acceptor_id in configuration.leaving:  # no longer votes, and is about to be removed
        return MemberDetails.LEAVING
    return MemberDetails.JOINING if acceptor_id in configuration.promoting else MemberDetails.LEARNER


def _parse_member_id(member_id: int, context: Context) -> NodeId:
    if not 0 < member_id <= NODE_ID_MAX:
        raise _etcd_error(*_ETCD_ERRORS[RefusalReason.NOT_FOUND], f"there is no node {member_id}", context)
    return NodeId(member_id)


def _parse_peer_urls(urls: Sequence[str], scheme: str, context: Context) -> str:
    """Return the `host:port` of a member's only peer URL, or raise `ApiError`."""
    is_one_url_with_scheme = len(urls) == 1 and f"{scheme}://" in urls[0]
    match = _PEER_URL.fullmatch(urls[0].strip()) if is_one_url_with_scheme else None
    if match is not None:
        host, port = match[1], int(match[2])
        is_wildcard = f"{host}:" in _WILDCARD_PREFIXES
        if 0 < port < 65536 and not is_wildcard:
            return f"{host}:{port}"
    details = f"expected one {scheme}://HOST:PORT that peers can reach, got {','.join(urls)[:300]!r}"
    raise _etcd_error(*_INVALID_URLS, details, context)


def _etcd_error(code: Code, text: str, details: str, context: Context) -> ApiError:
    """Build an etcd error. Append `details` only if the call's metadata asks for them.

    etcd's clients recognize an error by comparing its whole message, so they must get etcd's exact text.
    """
    wants_details = ("kvstore-error-details", "true") in context.metadata
    return ApiError(code, f"etcdserver: {text}: {details}" if wants_details else f"etcdserver: {text}")
