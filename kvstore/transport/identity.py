"""Matches a verified peer certificate with the member that its holder claims to be.

A certificate from `kv-admin certs` names its node id. Any other must be valid for the host of the member's peer
address. That address comes from this node's own member list or flags, never from the message being checked.

The exception is a node id that is not in the list: a node that is joining, or a new member that this node has not heard
of yet. It is checked against the address that it gives. This grants nothing extra, since any peer certificate may join.

Peers make four calls: `Link` streams messages, `Snapshot` downloads the database, `Hello` asks for a node's identity,
and `Join` asks to become a member. A node's *number* is its `--id`, and its *storage id* identifies its data directory.
"""

from collections.abc import Mapping

from kvproto import paxos_pb2 as pb

from kvstore.net.tls import Certificate
from kvstore.paxos.types import Configuration, NodeId, node_number
from kvstore.transport.handshake import Handshake, HandshakeRejection


class PeerIdentities:
    """The addresses by which members are recognized. Each check returns why it failed, or None.

    Args:
        initial: Peer addresses by `--id`, which apply until `set_members`.
        overrides: Addresses from `--peer-addresses`. Each also applies until that member's listed address changes.
    """

    def __init__(self, initial: Mapping[NodeId, str], overrides: Mapping[NodeId, str]) -> None:
        self._listed: dict[int, str] = dict(initial.items())
        self._overrides: dict[int, str] = dict(overrides.items())
        self._configuration: Configuration | None = None

    def set_members(self, configuration: Configuration) -> None:
        """Adopt a newer member list."""
        listed: dict[int, str] = {node_number(member): address for member, address in configuration.addresses.items()}
        if self._configuration is not None:
            for number, _ in self._listed.items() - listed.items():
                self._overrides.pop(number, None)
        self._configuration, self._listed = configuration, listed

    def check_member(self, certificate: Certificate, number: int, *, claimed_address: str = "") -> str | None:
        """Check that `certificate` belongs to the node whose `--id` is `number`."""
        known = [addresses[number] for addresses in (self._listed, self._overrides) if number in addresses]
        problem = certificate.check_node(number, known or [claimed_address])
        if problem and known and certificate.is_for_nodes and not certificate.node_ids:
            return f"{problem}, the host of node {number}; if that node has moved, run 'kv-client member update'"
        return problem

    def check_handshake(self, certificate: Certificate, handshake: Handshake) -> HandshakeRejection | None:
        """Check the caller of `Link` or `Snapshot`."""
        problem = self.check_member(certificate, node_number(handshake.node_id), claimed_address=handshake.address)
        return None if problem is None else HandshakeRejection(problem)

    def check_hello(self, certificate: Certificate, request: pb.HelloRequest) -> str | None:
        """Check the caller of `Hello`, which gives no address. A liveness probe has node id 0."""
        if request.node_id in self._listed:
            return self.check_member(certificate, request.node_id)
        return certificate.check_node(request.node_id or None, ())

    def check_join(self, certificate: Certificate, request: pb.JoinRequest) -> str | None:
        """Check the caller of `Join`. An empty request only asks for the member list."""
        if not request.HasField("join"):
            return certificate.check_node(None, ())
        join = request.join
        if problem := certificate.check_node(join.number, [join.address]):
            return problem
        assert self._configuration is not None, "only members serve Join"
        if join.replace and join.storage_id not in self._configuration.storage_ids.values():
            return None  # a replacement may run on another host; the leader admits it only if the old node is down
        return self.check_member(certificate, join.number, claimed_address=join.address)
