"""Distinguishes a member from a clone of it. Free of I/O, so that the simulator runs it too.

A cloned machine has all the identifiers and the certificate of its original. Only the *start id* differs, a random
number that each process draws when it starts. When a process calls and claims to be node 2, this node therefore calls
node 2's address. The caller is *confirmed* only if a process with the same start id answers there (see *Stable
identity* in docs/internals/protocol.md). The address comes from this node's member list or flags, and never from the
caller, because a node that claims to have moved cannot be distinguished from a clone.

The call to node 2's address is simply this node's ordinary link to node 2. Every reply to a handshake carries the start
id of the process that replies, even if the reply is a rejection. Suppose that nodes A and B have just started, and A
calls first. B rejects A as unconfirmed, but the reply tells A the start id at B's address. So when B calls A, A accepts
the call, and B learns A's start id from A's reply.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, NodeId, node_id_of
from kvstore.peers.transport.handshake import Handshake, HandshakeRejection
from kvstore.replica.membership.changes import MEMBERS_MAX

PERSISTENT_S: Final = 4.0
"""How long a caller must keep being rejected as unconfirmed before it is reported as a possible clone.

A member that has restarted is confirmed in less time than this. A caller that is silent for this long is forgotten,
since a running clone would have called again.
"""


class Confirmations:
    """Remembers the start id of the process that has answered at each peer's address."""

    def __init__(self) -> None:
        self._start_ids: dict[AcceptorId, int] = {}

    def on_answer(self, member: AcceptorId, start_id: int) -> None:
        """Record the start id of the process that has answered as `member` at that member's address.

        A `start_id` of 0 means that the process reports no start id. Any caller then counts as confirmed for `member`.
        """
        self._start_ids[member] = start_id

    def check(
        self,
        handshake: Handshake,
        rejection: HandshakeRejection | None,
        configuration: ClusterConfiguration,
        *,
        is_cut_off: bool,
    ) -> HandshakeRejection | None:
        """Return the final rejection of a handshake, or None, depending on whether the caller is confirmed.

        If the caller is confirmed, `rejection` is returned unchanged. An unconfirmed caller is never accepted:

        - If `rejection` is None, the result says that the caller is unconfirmed.
        - If `rejection` says that the caller has diverged or runs on an old copy of its data directory, the result also
          says only that the caller is unconfirmed.
        - Any other rejection, such as for a wrong cluster or a non-member, is returned unchanged. A removed node has no
          listed address at which it could be confirmed, and it must still learn of its removal.

        Args:
            rejection: The result of checking the handshake's contents, or None if they are acceptable.
            configuration: The newest configuration that this node knows.
            is_cut_off: Whether this node has dialed all members that it knows, and is still not connected to a quorum.
        """
        if rejection is not None and not rejection.is_about_history:
            return rejection
        if self._is_confirmed(handshake, configuration, is_cut_off=is_cut_off):
            return rejection
        return HandshakeRejection(
            f"node {node_id_of(handshake.to_acceptor_id)} has not reached this process at the address that it has for "
            f"node {node_id_of(handshake.acceptor_id)}",
            is_unconfirmed=True,
        )

    def _is_confirmed(self, handshake: Handshake, configuration: ClusterConfiguration, *, is_cut_off: bool) -> bool:
        caller = handshake.acceptor_id
        if caller in configuration.storage_ids:
            return self._start_ids.get(caller) in (handshake.start_id, 0)

        # The caller claims to have joined in a configuration that this node has not seen yet, so this node has no
        # address at which to confirm the caller. Normally the caller is rejected until this node has learned the new
        # configuration. This node can learn it from a known member. If the caller has replaced a member at the same
        # address, this node can also learn it by dialing that address. If neither way is possible, there is no other
        # node to ask, and the caller may be the leader. The caller is then trusted without confirmation, unless the
        # following check of the addresses fails.
        claimed = handshake.configuration.addresses
        if any(claimed.get(member, address) != address for member, address in configuration.addresses.items()):
            # The caller and this node have different addresses for a member that both know. That member may have moved.
            # But the caller may also belong to a separate cluster that consists of clones of the members, so do not
            # trust the caller.
            return False
        predecessor = configuration.acceptor_id_of(node_id_of(caller))
        if predecessor is not None and predecessor in configuration.storage_ids:
            has_same_address = configuration.addresses[predecessor] == claimed.get(caller)
            return is_cut_off and not has_same_address
        # Trust an unknown caller if this node is cut off, or if this node is the only voter. A sole voter may be
        # running on a copy of its data directory from before the cluster grew, in which case the caller is a real
        # member. That case needs its own test, because a sole voter is a quorum by itself, and never counts as cut off.
        return is_cut_off or set(configuration.voters) == {handshake.to_acceptor_id}


@dataclass(slots=True)
class UnconfirmedCaller:
    """A process that claims to be node `node_id`, but has not answered at that node's `address`.

    `origin` says where the process calls from. Times are in seconds.
    """

    node_id: NodeId
    address: str
    origin: str
    first_called_at: float
    last_called_at: float


class UnconfirmedCallers:
    """Collects the callers that were rejected as unconfirmed, in order to report the persistent ones."""

    def __init__(self) -> None:
        self._callers: dict[int, UnconfirmedCaller] = {}  # by start id

    def add(self, start_id: int, node_id: NodeId, *, address: str, origin: str, now: float) -> None:
        """Record a rejected call. A new caller is ignored if `MEMBERS_MAX` callers are already recorded."""
        self._forget_silent(now)
        if start_id in self._callers:
            self._callers[start_id].last_called_at = now
        elif len(self._callers) < MEMBERS_MAX:
            self._callers[start_id] = UnconfirmedCaller(node_id, address, origin, now, now)

    def persistent(self, now: float) -> list[UnconfirmedCaller]:
        """Return the callers that have been rejected for at least `PERSISTENT_S`, and are still calling."""
        self._forget_silent(now)
        return [each for each in self._callers.values() if each.last_called_at - each.first_called_at >= PERSISTENT_S]

    def _forget_silent(self, now: float) -> None:
        recent = (start_id for start_id, each in self._callers.items() if now - each.last_called_at < PERSISTENT_S)
        self._callers = {start_id: self._callers[start_id] for start_id in recent}
