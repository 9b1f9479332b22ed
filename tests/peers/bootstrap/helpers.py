"""Builders for the cluster bootstrap tests."""

import hashlib

from kvstore.paxos.types import NodeId
from kvstore.peers.bootstrap.initial_cluster import BootstrapFailure, ClusterBootstrap


def address(node_id: int) -> str:
    return f"host{node_id}:7000"


def peers(*node_ids: int) -> dict[NodeId, str]:
    return {NodeId(node_id): address(node_id) for node_id in node_ids}


def make_storage_id(name: object) -> bytes:
    """Derive from `name` the id that a real node generates at random when it creates its data directory."""
    return hashlib.sha256(str(name).encode()).digest()[:16]


def new_node(node_id: int, addresses: dict[NodeId, str], disk: object = None) -> ClusterBootstrap:
    """Create a node whose data directory is identified by the label `disk`, by default its node id."""
    return ClusterBootstrap(node_id=NodeId(node_id), storage_id=make_storage_id(disk or node_id), peers=addresses)


def failure_reason(bootstrap: ClusterBootstrap) -> str:
    assert isinstance(bootstrap.outcome, BootstrapFailure), bootstrap.outcome
    return bootstrap.outcome.reason
