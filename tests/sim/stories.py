"""What stories in a world need: a leader, a write, a read, and how they ended."""

from dataclasses import dataclass, field

from kvproto.etcd.rpc_pb2 import RangeResponse

from kvstore.paxos.types import NodeId
from kvstore.sim import World, WorldConfig
from kvstore.sim.engine.events import Consistency, Reply
from kvstore.sim.linearizability.model import Action, Put, Range
from kvstore.sim.workloads.clients import Attempt, Script, outcome_of

__all__ = ["PendingRequest", "elect", "read", "send", "start_world", "write"]


@dataclass
class PendingRequest:
    """A request on its way: ``replies`` has one reply once it came back."""

    replies: list[Reply] = field(default_factory=list)

    @property
    def reply(self) -> Reply:
        (reply,) = self.replies
        return reply


def start_world(*, seed: int = 1, **settings: object) -> World:
    """A world whose nodes have just been started."""
    world = World(seed, WorldConfig(**settings))  # type: ignore[arg-type]
    world.start()
    return world


def elect(world: World) -> NodeId:
    """Waits for a leader that all members who run follow."""

    def has_leader() -> bool:
        leader = world.leader()
        members = [n for n in world.up if n in world.consensus.members()]
        return leader is not None and all(world.processes[n].status().leader == leader for n in members)

    assert world.run_until(has_leader, within_s=world.config.liveness_bound_s)
    leader = world.leader()
    assert leader is not None
    return leader


def send(
    world: World,
    node_id: NodeId,
    action: Action,
    *,
    timeout_s: float = 1000.0,
    session: int = 0,
    sequence: int = 0,
    serializable: bool = False,
) -> PendingRequest:
    """Sends one request to one node and does not wait."""
    request = PendingRequest()
    client = world.client(f"asker{len(world.clients) + 1}")
    consistency = Consistency.SERIALIZABLE if serializable else Consistency.LINEARIZABLE

    def script() -> Script:
        operation = None if serializable else client.begin(action, session=session, sequence=sequence)
        reply = yield Attempt(node_id, action, timeout_s, session, sequence, consistency)
        assert reply is not None
        request.replies.append(reply)
        if operation is not None:
            client.end(operation, outcome_of(reply))

    client.run(script())
    return request


def write(world: World, node_id: NodeId, key: bytes, value: bytes) -> PendingRequest:
    """A put that is waited for."""
    request = send(world, node_id, Put(key, value))
    assert world.run_until(lambda: bool(request.replies), within_s=world.config.liveness_bound_s)
    return request


def read(world: World, node_id: NodeId, key: bytes, *, serializable: bool = False) -> bytes | None:
    """The value of a key, waited for."""
    request = send(world, node_id, Range(key), serializable=serializable)
    assert world.run_until(lambda: bool(request.replies), within_s=world.config.liveness_bound_s)
    reply = request.reply
    assert isinstance(reply, RangeResponse), reply
    return reply.kvs[0].value if reply.kvs else None
