"""Membership changes through etcd's Cluster service: add, promote, update and remove members."""

from typing import Any

from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS, message_classes
from kvproto.upgrade_pb2 import UpgradeFinalizeRequest, UpgradeFinalizeResponse

from kvclient._connection.calls import Call, parse_member
from kvclient._connection.manager import ConnectionManager
from kvclient.model.arguments import Duration
from kvclient.model.results import Member


def _to_url(address: str, connections: ConnectionManager) -> str:
    """Add `http://` or `https://` to an address that has no scheme. Assume that peers use TLS if this client does."""
    scheme = "https" if connections.context.uses_tls else "http"
    return address if "://" in address else f"{scheme}://{address}"


class AsyncCluster:
    """The asyncio version of `Cluster`, available as `AsyncClient.cluster`."""

    def __init__(self, connections: ConnectionManager) -> None:
        self._connections = connections

    async def add_member(
        self, peer_address: str, *, learner: bool = False, member_id: int = 0, timeout: Duration | None = None
    ) -> Member:
        """Register a new member before you start its node, and return the member.

        This call is optional for a node that is started with `kv-server --join`, which can register itself.

        Args:
            peer_address: The `host:port` or URL at which other members reach the node.
            learner: Keep the member a non-voting replica. Otherwise it starts to vote once it has caught up.
            member_id: The new member's id; 0 lets the cluster choose. An etcd server ignores this argument.

        Raises:
            InvalidArgument: If the address is malformed.
            FailedPrecondition: If the id or the address is in use.
        """
        url = _to_url(peer_address, self._connections)
        request = rpc.MemberAddRequest(peerURLs=[url], isLearner=learner, ID=member_id)
        response = await self._change("MemberAdd", request, timeout)
        return parse_member(response.member)

    async def promote_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Make a learner a voter.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member already votes or has not caught up.
        """
        await self._change("MemberPromote", rpc.MemberPromoteRequest(ID=member_id), timeout)

    async def update_member(self, member_id: int, peer_address: str, *, timeout: Duration | None = None) -> None:
        """Change the address at which other members reach a member. Restart its node on that address afterwards.

        Args:
            peer_address: The new address as `host:port`.

        Raises:
            NotFound: If there is no such member.
            InvalidArgument: If the address is malformed.
            FailedPrecondition: If the address is in use.
        """
        url = _to_url(peer_address, self._connections)
        request = rpc.MemberUpdateRequest(ID=member_id, peerURLs=[url])
        await self._change("MemberUpdate", request, timeout)

    async def remove_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Remove a member. Its node exits, after transferring leadership if it is the leader.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member is the last voter.
        """
        await self._change("MemberRemove", rpc.MemberRemoveRequest(ID=member_id), timeout)

    async def finalize_upgrade(self, *, timeout: Duration | None = None) -> int:
        """Raise the cluster version to the newest version that the members support, and return that version.

        This enables the features of a new release. No node can go back to the previous release afterwards. The call is
        safe to repeat.

        Raises:
            FailedPrecondition: If a member runs an older release than the others, or does not respond.
        """
        call = Call(
            PATHS["Upgrade/UpgradeFinalize"],
            UpgradeFinalizeRequest(),
            UpgradeFinalizeResponse,
            lambda response: int(response.cluster_version),
            is_read=False,
            wants_error_details=True,
        )
        return await self._connections.run_unary(call, timeout)

    async def _change(self, name: str, request: Message, timeout: Duration | None) -> Any:
        """Call the Cluster method `name`, and return its protobuf response."""
        method = PATHS[f"Cluster/{name}"]
        _, response_class = message_classes(f"Cluster/{name}")
        call = Call(method, request, response_class, lambda response: response, is_read=False, wants_error_details=True)
        return await self._connections.run_unary(call, timeout)
