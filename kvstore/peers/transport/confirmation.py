"""Tells a member from a copy of it. Free of I/O, so that the simulator runs it too.

A cloned machine has all the identifiers and the certificate of its original. It lacks only the *start id*, which each
process draws at random. So a caller is *confirmed* as a member only if this node's own call to that member's address
has met the same start id (*Stable identity*). The address comes from this node's member list or flags, and never from
the caller: a node that claims to have moved cannot be told from a copy.

Every reply to a handshake carries the listener's start id. Of two nodes that have not met, the first to call is turned
away, but has thereby met the other, and accepts the call that the other makes in return.
"""

from dataclasses import dataclass
from typing import Final

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId, NodeId, node_id_of
from kvstore.peers.transport.handshake import Handshake, HandshakeRejection
from kvstore.replica.membership.changes import MEMBERS_MAX

PERSISTENT_S: Final = 4.0
"""A member that has restarted is confirmed in less time than this, and a copy calls again in less."""


class Confirmations:
    """The processes that this node has met at its peers' addresses."""

    def __init__(self) -> None:
        self._start_ids: dict[AcceptorId, int] = {}

    def on_answer(self, member: AcceptorId, start_id: int) -> None:
        """Record the process that has answered as `member` at its address. 0 stands for one that does not say."""
        self._start_ids[member] = start_id

    def check(
        self,
        handshake: Handshake,
        rejection: HandshakeRejection | None,
        configuration: ClusterConfiguration,
        *,
        is_cut_off: bool,
    ) -> HandshakeRejection | None:
        """Return the final verdict on a handshake, which the checks of its contents have answered with `rejection`.

        An unconfirmed caller is neither accepted, nor is its history compared with this node's memory. It may learn
        that it is in the wrong cluster or is no member, since a removed node has no address at which to confirm it.

        Args:
            configuration: The newest that this node knows.
            is_cut_off: Whether this node has tried the members that it knows, and has found no quorum among them.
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

        # The caller claims to have joined since. If so, a quorum will report that, and so will the caller itself if it
        # has replaced a member at the same address. Otherwise there is no one to ask, and it may be the leader.
        claimed = handshake.configuration.addresses
        if any(claimed.get(member, address) != address for member, address in configuration.addresses.items()):
            return False  # it has joined members that have moved, or else their copies
        predecessor = configuration.acceptor_id_of(node_id_of(caller))
        if predecessor is not None and predecessor in configuration.storage_ids:
            has_same_address = configuration.addresses[predecessor] == claimed.get(caller)
            return is_cut_off and not has_same_address
        # A sole voter is its own quorum, also if its directory was put back to a time before the cluster grew.
        return is_cut_off or set(configuration.voters) == {handshake.to_acceptor_id}


@dataclass(slots=True)
class UnconfirmedCaller:
    """A process that calls as node `node_id` from `origin`, but has not answered at `address`. Times are in seconds."""

    node_id: NodeId
    address: str
    origin: str
    first_called_at: float
    last_called_at: float


class UnconfirmedCallers:
    """Collects the callers that were turned away, to report those that keep calling."""

    def __init__(self) -> None:
        self._callers: dict[int, UnconfirmedCaller] = {}  # by start id

    def add(self, start_id: int, node_id: NodeId, *, address: str, origin: str, now: float) -> None:
        """Record a call. It is ignored if there are too many such callers."""
        self._forget_silent(now)
        if start_id in self._callers:
            self._callers[start_id].last_called_at = now
        elif len(self._callers) < MEMBERS_MAX:
            self._callers[start_id] = UnconfirmedCaller(node_id, address, origin, now, now)

    def persistent(self, now: float) -> list[UnconfirmedCaller]:
        """Return the callers that have been turned away for some time, and still are."""
        self._forget_silent(now)
        return [each for each in self._callers.values() if each.last_called_at - each.first_called_at >= PERSISTENT_S]

    def _forget_silent(self, now: float) -> None:
        recent = (start_id for start_id, each in self._callers.items() if now - each.last_called_at < PERSISTENT_S)
        self._callers = {start_id: self._callers[start_id] for start_id in recent}
