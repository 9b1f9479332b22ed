"""The client calls with which local clusters change their membership and enable authentication.

Failures raise `ClusterError`. `certs` holds the certificates of a secured cluster, and is None for any other.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from kvclient import Client, KvError, NotFound

from kvstore.devcluster.state import ClusterError
from kvstore.net.tls import CertsDirectory

NODES_MAX: Final = 9
_TIMEOUT_S: Final = 30.0
_POLL_TIMEOUT_S: Final = 2.0
_VOTING_ROLES: Final = ("leader", "voter")


def root_client_options(certs: CertsDirectory | None) -> dict[str, Any]:
    """Return the keyword arguments with which a `Client` connects as the user root."""
    if certs is None:
        return {}
    root = certs.client("root")
    return {"ca_cert": str(certs.ca.cert), "cert": str(root.cert), "key": str(root.key)}


def _connect(endpoints: Iterable[str], certs: CertsDirectory | None, *, timeout_s: float = _TIMEOUT_S) -> Client:
    # Use unary RPCs. A pipelined client makes an extra write to register itself, so that retries can be deduplicated.
    return Client(endpoints, timeout=timeout_s, pipelined=False, **root_client_options(certs))


def enable_auth(endpoints: Sequence[str], certs: CertsDirectory) -> None:
    """Enable authentication, with a user root that has a certificate and no password. Idempotent."""
    for attempts_left in reversed(range(3)):  # a leader change can leave the outcome of a step unknown
        try:
            with _connect(endpoints, certs) as client:
                if "root" not in client.auth.users():
                    client.auth.add_user("root", password=None)
                if "root" not in client.auth.roles():
                    client.auth.add_role("root")
                client.auth.grant_role("root", "root")
                client.auth.enable()
                return
        except KvError as error:
            if not attempts_left:
                raise ClusterError(f"cannot enable authentication: {error}") from error


def next_node_id(node_ids: Collection[int]) -> int:
    """Return the id after the highest one. Ids determine ports, so after `NODES_MAX` the lowest free one is reused."""
    free = [i for i in range(1, NODES_MAX + 1) if i not in node_ids]
    if not free:
        raise ClusterError(f"a local cluster has at most {NODES_MAX} nodes: remove one first")
    return next((i for i in free if i > max(node_ids)), free[0])


def has_joined(node_id: int, endpoint: str, certs: CertsDirectory | None) -> bool:
    """Return whether the node is now a voter (or learner, if added as one) and has published its client address."""
    with _connect([endpoint], certs, timeout_s=_POLL_TIMEOUT_S) as client, suppress(KvError):
        return any(m.member_id == node_id and m.role != "joining" and m.client_urls for m in client.members())
    return False


def remove_member(node_id: int, endpoints: Mapping[int, str], certs: CertsDirectory | None) -> None:
    """Remove a node from the member list, if it is listed. `endpoints` has the client addresses by node id."""
    # Ask the other nodes first, because this one exits when it is removed.
    node_ids = sorted(endpoints, key=lambda i: i == node_id)
    try:
        with _connect((endpoints[i] for i in node_ids), certs) as client, suppress(NotFound):
            client.membership.remove(node_id)
    except KvError as error:
        raise ClusterError(f"cannot remove node {node_id}: {error}") from error


def check_replaceable(node_id: int, live_endpoints: Mapping[int, str], certs: CertsDirectory | None) -> None:
    """Check that the other running nodes are a quorum, which the cluster needs to admit the node's replacement."""
    others = {i: endpoint for i, endpoint in live_endpoints.items() if i != node_id}
    if not others:
        raise ClusterError(f"cannot replace node {node_id}: no other node is running")
    try:
        with _connect(others.values(), certs) as client:
            voters = {m.member_id for m in client.members(serializable=True) if m.role in _VOTING_ROLES}
    except KvError as error:
        raise ClusterError(f"cannot replace node {node_id}: {error}") from error
    if (remaining := len(voters & others.keys())) <= len(voters) // 2:
        raise ClusterError(
            f"cannot replace node {node_id}: that leaves {remaining} of {len(voters)} voters running, "
            "which is no quorum; restart or add a node first"
        )
