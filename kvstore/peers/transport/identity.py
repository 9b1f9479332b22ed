"""Matches a verified peer certificate with the member that its holder claims to be.

A certificate from `kv-admin certs` contains the id of its node. Any other certificate must match the host of the
member's peer address, which this node takes from its own member list or flags.

A matching host does not prove that the holder is a node, since the CA may also certify clients and other servers. A
certificate *proves* that its holder is a node if it contains either of these:

- A node id.
- A name that is listed in `--peer-cert-allowed-cn` or `--peer-cert-allowed-hostname`.

A caller with such proof may claim an id that is not in the member list. It may also replace a member while running on a
different host than that member. In those two cases, this node relies on the address that the caller states.

A caller without proof must first be added to the cluster by an administrator. A node that has missed the addition
refuses the caller until another member sends the updated list.

Every node is a TLS server for its peers, so `Certificate.node_mismatch_reason` accepts only server certificates.

Peers make four calls: `Link` streams messages, `Snapshot` downloads the database, `Hello` asks for a node's identity,
and `Join` asks to become a member.
"""

from collections.abc import Callable, Mapping

from kvcommon import shell
from kvproto import paxos_pb2 as pb

from kvstore.net.tls import Certificate
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import NodeId, node_id_of
from kvstore.peers.transport.handshake import Handshake, HandshakeRejection


class PeerCertificateChecker:
    """Checks certificates against the members' ids and addresses. Each check returns why it failed, or None.

    Args:
        initial: Peer addresses by node id, used until `set_members` is called.
        overrides: Addresses from `--peer-addresses`. Each is accepted in addition to the address in the member list,
            until the listed address changes.
        has_name_allowlist: Whether `--peer-cert-allowed-cn` or `--peer-cert-allowed-hostname` is set. If so,
            certificates without an allowed name have been rejected before these checks.
        is_unprivileged_user: Returns whether a common name identifies a user without the root role.
    """

    def __init__(
        self,
        initial: Mapping[NodeId, str],
        overrides: Mapping[NodeId, str],
        *,
        has_name_allowlist: bool = False,
        is_unprivileged_user: Callable[[str], bool] = lambda _name: False,
    ) -> None:
        self._has_name_allowlist = has_name_allowlist
        self._is_unprivileged_user = is_unprivileged_user
        self._listed_addresses: dict[int, str] = dict(initial.items())
        self._overrides: dict[int, str] = dict(overrides.items())
        self._configuration: ClusterConfiguration | None = None

    def set_members(self, configuration: ClusterConfiguration) -> None:
        """Adopt a newer member list. If a member has moved or been removed, drop any override of its address."""
        listed: dict[int, str] = {node_id_of(member): address for member, address in configuration.addresses.items()}
        if self._configuration is not None:
            moved_or_removed = self._listed_addresses.items() - listed.items()
            for node_id, _address in moved_or_removed:
                self._overrides.pop(node_id, None)
        self._configuration = configuration
        self._listed_addresses = listed

    def check_member(self, certificate: Certificate, node_id: int, *, claimed_address: str = "") -> str | None:
        """Return why `certificate` cannot belong to the node `node_id`, or None if the certificate is acceptable.

        `claimed_address` is the address that the connecting node states for itself. It is used only if this node knows
        no address for `node_id`.
        """
        known_addresses = [
            addresses[node_id] for addresses in (self._listed_addresses, self._overrides) if node_id in addresses
        ]
        if certificate.is_server_certificate and not self._proves_holder_is_node(certificate):
            # Reject a user's certificate here. A client may run on the same host as a member, so the check of the
            # certificate's host below would not reject it.
            if self._is_unprivileged_user(certificate.common_name):
                return f"{certificate} belongs to a user; if it is a node's, list all nodes in --peer-cert-allowed-cn"
            if not known_addresses:
                return (
                    f"{certificate} is valid only for known members, and node {node_id} is not one; if the node that "
                    "refuses it has missed its addition and cannot catch up, give it the address in --peer-addresses"
                )

        problem = certificate.node_mismatch_reason(node_id, known_addresses or [claimed_address])
        is_identified_by_host = certificate.is_server_certificate and not certificate.node_ids
        if problem and known_addresses and is_identified_by_host:
            return f"{problem}, the host of node {node_id}; if that node has moved, run 'kv-client member update'"
        return problem

    def check_handshake(self, certificate: Certificate, handshake: Handshake) -> HandshakeRejection | None:
        """Check the caller of `Link` or `Snapshot`."""
        problem = self.check_member(certificate, node_id_of(handshake.acceptor_id), claimed_address=handshake.address)
        return None if problem is None else HandshakeRejection(problem)

    def check_hello(self, certificate: Certificate, request: pb.HelloRequest) -> str | None:
        """Check the caller of `Hello`.

        Unlike a handshake, the request does not include the caller's address. `request.node_id` is 0 if the caller only
        wants to find out which node answers at this address.
        """
        if request.node_id in self._listed_addresses:
            return self.check_member(certificate, request.node_id)
        return certificate.node_mismatch_reason(request.node_id or None, addresses=())

    def check_join(self, certificate: Certificate, request: pb.JoinRequest) -> str | None:
        """Check the certificate of a caller of `Join`, and return the reason for refusing the caller, or None.

        An empty request only asks for the member list, so any node's certificate is accepted for it.
        """
        if not request.HasField("join"):
            return certificate.node_mismatch_reason(node_id=None, addresses=())  # any node's certificate will do
        join = request.join
        if problem := certificate.node_mismatch_reason(join.node_id, [join.address]):
            return problem

        assert self._configuration is not None, "only members serve Join"
        if self._proves_holder_is_node(certificate):
            is_new_replacement = join.replace and join.storage_id not in self._configuration.storage_ids.values()
            if is_new_replacement:
                # The caller is replacing a member, and may run on a different host than that member. So skip
                # `check_member`, which uses the member's listed address. The leader admits the replacement only if the
                # old member is down.
                return None
        elif join.node_id not in self._listed_addresses:
            return (
                f"{certificate} is valid only for known members, and node {join.node_id} is not one; "
                f"first run `kv-client member add --id {join.node_id} {shell.quote(join.address)}` as root"
            )
        return self.check_member(certificate, join.node_id, claimed_address=join.address)

    def _proves_holder_is_node(self, certificate: Certificate) -> bool:
        return bool(certificate.node_ids) or self._has_name_allowlist
