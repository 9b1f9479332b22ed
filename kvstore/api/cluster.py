"""etcd's Cluster service. Members come from the Paxos configuration; each publishes its own name and URLs."""

from kvproto.command_pb2 import PublishMember
from kvproto.etcd.rpc_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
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

from kvstore.api.backend import ConfiguredMember
from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError


class MembershipChangeUnsupported(ApiError):
    def __init__(self) -> None:
        message = "kvstore: members cannot be changed yet: a cluster keeps those that it was formed of"
        super().__init__(Code.UNIMPLEMENTED, message)


class ClusterService(Service):
    """Handlers of `etcdserverpb.Cluster`."""

    async def member_list(self, request: MemberListRequest, context: Context) -> MemberListResponse:
        """List members by node id. One that has published nothing yet has no name; etcdctl shows it as unstarted."""
        await self._check_call(context)
        if request.linearizable:
            await self._read_barrier(context)
        store = self._backend.store
        published = {member.node_id: member for member in store.members()}
        response = MemberListResponse(
            members=[_member(member, published.get(member.node_id)) for member in self._backend.configuration()]
        )
        response.header.revision = store.revision
        return self._fill_header(response)

    async def member_add(self, _request: MemberAddRequest, _context: Context) -> MemberAddResponse:
        raise MembershipChangeUnsupported

    async def member_remove(self, _request: MemberRemoveRequest, _context: Context) -> MemberRemoveResponse:
        raise MembershipChangeUnsupported

    async def member_update(self, _request: MemberUpdateRequest, _context: Context) -> MemberUpdateResponse:
        raise MembershipChangeUnsupported

    async def member_promote(self, _request: MemberPromoteRequest, _context: Context) -> MemberPromoteResponse:
        raise MembershipChangeUnsupported


def _member(configured: ConfiguredMember, published: PublishMember | None) -> Member:
    member = Member(ID=configured.node_id, isLearner=configured.is_learner)
    if published is not None:
        member.name = published.name
        member.clientURLs.extend(published.client_urls)
        member.peerURLs.extend(published.peer_urls)
    if not member.peerURLs and not configured.peer_address.startswith(("0.0.0.0:", "[::]:")):
        member.peerURLs.append(f"http://{configured.peer_address}")
    return member
