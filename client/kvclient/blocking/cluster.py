"""`Cluster`, the blocking twin of `AsyncCluster`."""

from kvclient.api.cluster import AsyncCluster
from kvclient.blocking._base import Blocking
from kvclient.model.arguments import Duration
from kvclient.model.results import Member


class Cluster(Blocking[AsyncCluster]):
    """Membership changes, available as `Client.cluster`. Each method returns once its change is in effect.

    A change raises `Unavailable` if it would leave no quorum of running voters, and `FailedPrecondition` if another
    change is in progress. After an `UnknownOutcome`, `Client.members` shows whether the change was made.
    Timeouts are as for `Client`.
    """

    # `make blocking` generates the rest of this class from its asyncio twin. Do not edit it.

    def add_member(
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
        return self._run(self._inner.add_member(peer_address, learner=learner, member_id=member_id, timeout=timeout))

    def promote_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Make a learner a voter.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member already votes or has not caught up.
        """
        self._run(self._inner.promote_member(member_id, timeout=timeout))

    def update_member(self, member_id: int, peer_address: str, *, timeout: Duration | None = None) -> None:
        """Change the address at which other members reach a member. Restart its node on that address afterwards.

        Args:
            peer_address: The new address as `host:port`.

        Raises:
            NotFound: If there is no such member.
            InvalidArgument: If the address is malformed.
            FailedPrecondition: If the address is in use.
        """
        self._run(self._inner.update_member(member_id, peer_address, timeout=timeout))

    def remove_member(self, member_id: int, *, timeout: Duration | None = None) -> None:
        """Remove a member. Its node exits, after transferring leadership if it is the leader.

        Raises:
            NotFound: If there is no such member.
            FailedPrecondition: If the member is the last voter.
        """
        self._run(self._inner.remove_member(member_id, timeout=timeout))

    def finalize_upgrade(self, *, timeout: Duration | None = None) -> int:
        """Raise the cluster version to the newest version that the members support, and return that version.

        This enables the features of a new release. No node can go back to the previous release afterwards. The call is
        safe to repeat.

        Raises:
            FailedPrecondition: If a member runs an older release than the others, or does not respond.
        """
        return self._run(self._inner.finalize_upgrade(timeout=timeout))
