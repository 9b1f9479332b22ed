"""etcd's Cluster service. Members come from the Paxos configuration; each publishes its own name and URLs."""

from typing import NoReturn

from kvproto.command_pb2 import PublishMember
from kvproto.etcd.rpc_pb2 import Member, MemberListRequest, MemberListResponse
from kvproto.status import Code

from kvstore.api.backend import ConfiguredMember
from kvstore.api.base import Context, Service
from kvstore.api.errors import ApiError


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

    async def change_members(self, _request: object, _context: Context) -> NoReturn:
        """Reject MemberAdd, MemberRemove, MemberUpdate and MemberPromote, which are not implemented."""
        raise ApiError(Code.UNIMPLEMENTED, "kvstore: members cannot be changed yet; membership is fixed at bootstrap")


def _member(configured: ConfiguredMember, published: PublishMember | None) -> Member:
    member = Member(ID=configured.node_id, isLearner=configured.is_learner)
    if published is not None:
        member.name = published.name
        member.clientURLs.extend(published.client_urls)
        member.peerURLs.extend(published.peer_urls)
    if not member.peerURLs and not configured.peer_address.startswith(("0.0.0.0:", "[::]:")):
        member.peerURLs.append(f"http://{configured.peer_address}")
    return member
