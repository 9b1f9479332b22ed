"""Randomized cluster bootstrap with message loss, reordering, restarts and wiped disks.

The initial members must agree on one set of *storage ids*, which identify their disks. The cluster id is the hash of
that set. Nodes poll each other with `Hello` calls. A node's `outcome` is None at first, and then becomes either the
agreed `ClusterIdentity` or a failure.
"""

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.peers.bootstrap.initial_cluster import ClusterBootstrap, ClusterIdentity, HelloQuery, derive_cluster_id
from tests.faults import Fault
from tests.peers.bootstrap.helpers import failure_reason, make_storage_id, peers
from tests.peers.transport.messages import HYPOTHESIS_SETTINGS


@dataclass
class Disk:
    storage_id: bytes
    identity: ClusterIdentity | None = None


@dataclass
class World:
    """Nodes and the messages in flight between them. Each tuple starts with the caller and the callee's id."""

    rng: Random
    size: int
    disks: dict[NodeId, Disk] = field(default_factory=dict)
    running: dict[NodeId, ClusterBootstrap] = field(default_factory=dict)
    requests: list[tuple[ClusterBootstrap, NodeId, HelloQuery]] = field(default_factory=list)
    replies: list[tuple[ClusterBootstrap, NodeId, HelloQuery, pb.HelloReply]] = field(default_factory=list)
    disks_created: int = 0

    def __post_init__(self) -> None:
        for node_id in map(NodeId, range(1, self.size + 1)):
            self.wipe(node_id)

    def wipe(self, node_id: NodeId) -> None:
        self.disks_created += 1
        self.disks[node_id] = Disk(make_storage_id(self.disks_created))
        self.restart(node_id)

    def restart(self, node_id: NodeId) -> None:
        disk = self.disks[node_id]
        addresses = peers(*range(1, self.size + 1))
        self.running[node_id] = ClusterBootstrap(
            node_id=node_id, storage_id=disk.storage_id, peers=addresses, identity=disk.identity
        )

    def send_queries(self, node_id: NodeId, chance: float = 1.0) -> None:
        caller = self.running[node_id]
        self.requests += [
            (caller, other, caller.make_query()) for other in caller.other_nodes if self.rng.random() < chance
        ]

    def deliver_request(self) -> None:
        caller, node_id, query = self.requests.pop(self.rng.randrange(len(self.requests)))
        self.replies.append((caller, node_id, query, self.running[node_id].handle_hello(query.request)))

    def deliver_reply(self) -> None:
        caller, node_id, query, reply = self.replies.pop(self.rng.randrange(len(self.replies)))
        if self.running[caller.node_id] is caller:  # otherwise the process has restarted
            caller.on_reply(node_id, query, reply)

    def persist_outcome(self, node_id: NodeId) -> None:
        running, disk = self.running[node_id], self.disks[node_id]
        if isinstance(running.outcome, ClusterIdentity) and disk.identity is None:
            disk.identity = running.outcome
            running.on_persisted(running.outcome)

    def step(self, *, wipes: bool) -> None:
        node_id = NodeId(self.rng.randint(1, self.size))
        weights = {"query": 8, "request": 18, "reply": 18, "persist": 2, "lose": 2, "restart": 1, "wipe": 1}
        match self.rng.choices(list(weights), list(weights.values()))[0]:
            case "query":
                self.send_queries(node_id, chance=0.7)
            case "request" if self.requests:
                self.deliver_request()
            case "reply" if self.replies:
                self.deliver_reply()
            case "persist":
                self.persist_outcome(node_id)
            case "lose":
                loss = Fault()
                in_flight = self.rng.choice((self.requests, self.replies))
                if in_flight:
                    in_flight.pop(self.rng.randrange(len(in_flight)))
                    loss.record_effect()
            case "restart":
                self.restart(node_id)
            case "wipe" if wipes:
                self.wipe(node_id)

    def run_without_faults(self) -> None:
        """Let all nodes poll each other without faults, for enough rounds that each reaches an outcome."""
        for _ in range(6):
            for node_id in self.running:
                self.send_queries(node_id)
            while self.requests:
                self.deliver_request()
            while self.replies:
                self.deliver_reply()
            for node_id in self.running:
                self.persist_outcome(node_id)

    def cluster_ids(self) -> set[bytes]:
        stored = [disk.identity for disk in self.disks.values() if disk.identity]
        in_memory = [node.outcome for node in self.running.values() if isinstance(node.outcome, ClusterIdentity)]
        return {identity.cluster_id for identity in stored + in_memory}


@HYPOTHESIS_SETTINGS
@given(seed=st.integers(0, 2**32), size=st.integers(1, 5))
def test_bootstrap_completes_despite_loss_and_restarts(seed: int, size: int) -> None:
    world = World(Random(seed), size)

    for _ in range(150):
        world.step(wipes=False)
        assert len(world.cluster_ids()) <= 1
    world.run_without_faults()

    storage_ids = {node_id: disk.storage_id for node_id, disk in world.disks.items()}
    identity = ClusterIdentity(derive_cluster_id(storage_ids), storage_ids)
    assert [disk.identity for disk in world.disks.values()] == [identity] * size
    assert [node.outcome for node in world.running.values()] == [identity] * size


@pytest.mark.slow
@HYPOTHESIS_SETTINGS
@given(seed=st.integers(0, 2**32), size=st.integers(2, 4))
@example(seed=1, size=2)  # has a late wipe, which the drawn examples may all lack
def test_wiped_disks_never_cause_a_second_cluster(seed: int, size: int) -> None:
    rng = Random(seed)
    late_wipe = Fault()  # some example must wipe a disk that the cluster's identity already names
    for _ in range(4):  # several short runs, because the races occur before the first node finishes
        world = World(rng, size)
        for _ in range(80):
            world.step(wipes=True)
            assert len(world.cluster_ids()) <= 1
        world.run_without_faults()

        assert len(world.cluster_ids()) <= 1
        for node_id, disk in world.disks.items():
            for other in world.disks.values():
                if other.identity is not None and other.identity.storage_ids[node_id] != disk.storage_id:
                    assert disk.identity is None
                    assert "was wiped or replaced" in failure_reason(world.running[node_id])
                    late_wipe.record_effect()
