"""A deterministic cluster whose nodes come and go. Every message passes the real handshake check and codec.

A *node id* is its member id. Its *acceptor id* identifies it in Paxos, and changes when the node is replaced. A
*storage id* identifies a node's log, and the *incarnation* counts its starts. A replica yields its I/O as *steps*,
which this cluster performs.
"""

import sqlite3
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.membership.join import Joiner, make_join_reply, parse_join_request
from kvstore.paxos.effects import Role
from kvstore.paxos.membership import Change, ChangeOutcome, Join, exit_reason
from kvstore.paxos.types import LATEST_CLUSTER_VERSION, Configuration, NodeId, PaxosConfig, node_id_of
from kvstore.recovery import SnapshotNeeded, recover_replica
from kvstore.replica import steps
from kvstore.replica.config import ReplicaConfig
from kvstore.state import Store
from kvstore.state.results import Result
from kvstore.storage.memory_log import MemoryAcceptorLog, MemoryDisk
from kvstore.storage.types import ClusterInfo
from kvstore.transport.codec import PeerMessage, decode, encode
from kvstore.transport.handshake import Channel, Handshake, HandshakeContext, verify_handshake

CLUSTER_ID = b"cluster1"


class VolatileStore(Store):
    """Starts from the database image `durable`, and updates the image only at checkpoints."""

    def __init__(self, durable: bytes = b"") -> None:
        self.durable = durable
        self.blocks_checkpoints = False
        self.connection = sqlite3.connect(":memory:")
        if durable:
            self.connection.deserialize(durable)
        super().__init__(self.connection)

    def checkpoint(self) -> None:
        if not self.blocks_checkpoints:
            super().checkpoint()
            self.durable = self.connection.serialize()


class Node:
    def __init__(self, node_id: int, rng: Random) -> None:
        self.node_id = NodeId(node_id)
        self.disk = MemoryDisk()
        self.log = MemoryAcceptorLog.open(self.disk, node_id=self.node_id, rng=rng)
        self.store = VolatileStore()
        self.exit_reason: str | None = None
        self.version = LATEST_CLUSTER_VERSION

    @property
    def configuration(self) -> Configuration:
        return self.log.cluster_info.configuration

    def load_state(self, image: bytes) -> None:
        self.store.close()
        self.store = VolatileStore(image)

    def recover(self, rng: Random, now: float) -> None:
        self.outcomes: dict[int, ChangeOutcome] = {}
        self.results: dict[int, Result] = {}
        self.replica = recover_replica(
            self.log,
            self.store,
            paxos_config=PaxosConfig(acceptor_id=self.node_id, inflight_slots_max=4, version=self.version),
            replica_config=ReplicaConfig(acceptor_id=self.node_id, incarnation=1),
            rng=rng,
            now=now,
        )


class Cluster:
    """Starts nodes 1 to `size`, with node 1 as the leader. `drop` selects messages to lose, by node ids."""

    def __init__(self, size: int = 3, *, read_lease_ms: int = 0) -> None:
        self.rng = Random(0)
        self.now = 0.0
        self.drop: Callable[[int, int, PeerMessage], bool] = lambda *_: False
        self.running: dict[NodeId, Node] = {}
        self._network: deque[tuple[Node, NodeId, PeerMessage]] = deque()
        self.nodes = {node_id: Node(node_id, self.rng) for node_id in range(1, size + 1)}
        initial_members = ClusterInfo(
            cluster_id=CLUSTER_ID,
            storage_ids={node.node_id: node.log.identity.storage_id for node in self.nodes.values()},
            peers={node.node_id: f"node{node.node_id}:1" for node in self.nodes.values()},
            reconfig_delay_slots=8,
            read_lease_ms=read_lease_ms,  # duration of the leader's read lease
        )
        for node in self.nodes.values():
            node.log.store_cluster_info(initial_members)
            self.start(node)
        self.elect(1)

    def __getitem__(self, node_id: int) -> Node:
        return self.nodes[node_id]

    # Nodes

    def start(self, node: Node) -> None:
        """Start or restart a node as after a power failure."""
        node.log = MemoryAcceptorLog.open(node.disk, node_id=node.node_id, rng=self.rng)
        node.load_state(node.store.durable)
        try:
            node.recover(self.rng, self.now)
        except SnapshotNeeded:
            source = self.leader().store
            source.commit_to_sqlite()
            node.load_state(source.connection.serialize())
            node.recover(self.rng, self.now)
        for other in self.running.values():
            other.replica.link_up(node.log.acceptor_id)
            node.replica.link_up(other.log.acceptor_id)
        self.running[node.log.acceptor_id] = node

    def stop(self, node_id: int) -> Node:
        return self.running.pop(self[node_id].log.acceptor_id)

    def admit(self, node: Node, **options: Any) -> None:
        """Run the join protocol without starting the node."""
        joiner = Joiner(node.log, address=f"node{node.node_id}:1", seeds=["seed:1"], **options)
        cluster = self.leader().log.cluster_info
        request = parse_join_request(joiner.request, cluster)
        assert joiner.on_reply(make_join_reply(cluster, self.change(request)) if isinstance(request, Join) else request)
        self.nodes[node.node_id] = node

    def join(self, node_id: int, **options: Any) -> Node:
        node = Node(node_id, self.rng)
        self.admit(node, **options)
        self.start(node)
        self.run(1.0)
        return node

    def leader(self) -> Node:
        def leaders() -> list[Node]:
            return [node for node in self.running.values() if node.replica.status().role is Role.LEADER]

        self.run_until(lambda: len(leaders()) == 1)
        return leaders()[0]

    def elect(self, node_id: int) -> None:
        if (leader := self.leader()) is not self[node_id]:
            leader.replica.transfer_leadership(self.now, to=self[node_id].log.acceptor_id)
        self.run(0.3)
        assert self.leader() is self[node_id]

    def voters(self) -> list[int]:
        """Return the numbers of the voters in effect."""
        return sorted(map(node_id_of, self.leader().replica.configurations()[0].configuration.voters))

    # Requests

    def change(self, change: Change, *, via: int | None = None) -> ChangeOutcome:
        node = self[via] if via else self.leader()
        return self.outcome(node, node.replica.membership.request(change))

    def outcome(self, node: Node, request_id: int) -> ChangeOutcome:
        self.run_until(lambda: request_id in node.outcomes)
        return node.outcomes[request_id]

    def write(self, entry: Entry) -> Result:
        node = self.leader()
        request_id = node.replica.write(entry)
        self.run_until(lambda: request_id in node.results)
        return node.results[request_id]

    def put(self, key: bytes = b"key") -> Result:
        return self.write(Entry(put=PutRequest(key=key, value=b"value")))

    # Time

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        self.run_until(lambda: self.now >= end)

    def run_until(self, done: Callable[[], object]) -> None:
        for _ in range(2000):
            if done():
                return
            self.now += 0.001 if self._network else 0.05
            while self._network:
                self._deliver(*self._network.popleft())
            for node in list(self.running.values()):
                for step in node.replica.run_iteration(self.now):
                    self._perform(node, step)
        raise AssertionError("the condition never became true")

    def _deliver(self, sender: Node, to: NodeId, message: PeerMessage) -> None:
        receiver = self.running.get(to)
        if (
            not receiver
            or to not in sender.configuration.members
            or self.drop(sender.node_id, receiver.node_id, message)
        ):
            return
        handshake = Handshake(
            cluster_id=CLUSTER_ID,
            acceptor_id=sender.log.acceptor_id,
            storage_id=sender.log.identity.storage_id,
            incarnation=1,
            configuration=sender.configuration,
            log_sequence=0,
            to_acceptor_id=to,
            channel=Channel.CONSENSUS,
            version=sender.version,
        )
        context = HandshakeContext(
            acceptor_id=to,
            cluster_id=CLUSTER_ID,
            configuration=receiver.configuration,
            incarnation_seen=0,
            log_sequence_seen=0,
            version=receiver.version,
        )
        if rejection := verify_handshake(handshake, context):
            sender.replica.membership.learn(rejection.configuration)
        else:
            receiver.replica.membership.learn(handshake.configuration)
            receiver.replica.receive(handshake.acceptor_id, decode(encode(message)), self.now)

    def _perform(self, node: Node, step: steps.Step) -> None:
        match step:
            case steps.Send(messages):
                self._network += [(node, envelope.to, envelope.message) for envelope in messages]
            case steps.AppendLog(write):
                node.log.append(write)
                node.replica.on_persisted(write.write_id, self.now)
            case steps.ReadLog(read):
                page = node.replica.catch_up_reply(read, node.log.read_decided(read.start, read.end, bytes_max=1 << 20))
                self._network.append((node, page.to, page.message))
            case steps.Respond(responses):
                node.outcomes |= {r.request_id: r.outcome for r in responses if isinstance(r, steps.MembershipResult)}
                node.results |= {r.request_id: r.result for r in responses if isinstance(r, steps.WriteApplied)}
            case steps.MembershipChanged(configuration):
                node.log.store_configuration(configuration)
                node.exit_reason = exit_reason(configuration, node.log.acceptor_id, version=node.version)
                if node.exit_reason:
                    del self.running[node.log.acceptor_id]
            case steps.StateQuarantined(reason):
                raise reason
