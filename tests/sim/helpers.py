"""Helpers for scripted scenarios in a simulated cluster (`World`). All waits are in simulated time."""

from collections.abc import Callable
from dataclasses import dataclass, field

from kvproto.etcd.rpc_pb2 import RangeResponse
from kvsim import World, WorldConfig
from kvsim.events import Attempt, Event, LeaseOrLockRequest, Reply
from kvsim.linearizability.model import Action, Put, Range
from kvsim.workloads.clients import Script


@dataclass
class PendingRequest:
    """A request that a client has sent. `replies` is empty until the request completes."""

    replies: list[Reply] = field(default_factory=list)

    @property
    def reply(self) -> Reply:
        (reply,) = self.replies
        return reply


def start_world(*, seed: int = 1, **settings: object) -> World:
    world = World(seed, WorldConfig(**settings))  # type: ignore[arg-type]
    world.start()
    return world


def wait(world: World, condition: Callable[[], bool]) -> None:
    """Run until `condition` holds. Fail if that takes longer than a cluster may take to recover from faults."""
    assert world.run_until(condition, within_s=world.config.recovery_timeout_s)


def wait_until_caught_up(world: World) -> None:
    wait(world, lambda: world.caught_up(world.members()))


def any_follower(world: World) -> int:
    return next(n for n in world.members() if n != world.leader())


def collect_events(world: World, *kinds: type[Event]) -> list[Event]:
    """Return a list that collects later events of the given kinds, or all events."""
    events: list[Event] = []
    world.trace.subscribe(lambda event: events.append(event) if isinstance(event, kinds or Event) else None)
    return events


def wait_for_election(world: World) -> int:
    """Wait for a leader that all live members follow, and return its node id."""

    def has_leader() -> bool:
        leader = world.leader()
        members = [n for n in world.up_nodes if n in world.members()]
        return leader is not None and all(
            world.machines[n].status().leader == world.machines[leader].acceptor_id for n in members
        )

    wait(world, has_leader)
    leader = world.leader()
    assert leader is not None
    return leader


def send(
    world: World,
    node_id: int,
    action: Action | LeaseOrLockRequest,
    *,
    timeout_s: float = 1000.0,
    serializable: bool = False,
    prev_kv: bool = True,
) -> PendingRequest:
    """Send one request to one node without retrying it or waiting for the reply."""
    request = PendingRequest()
    client = world.add_client(f"client{len(world.clients) + 1}")

    def script() -> Script:
        # The request and its reply are recorded for the checkers.
        attempt = Attempt(node_id, action, timeout_s, serializable=serializable, prev_kv=prev_kv)
        reply = yield from client.send_and_record(attempt)
        assert reply is not None
        request.replies.append(reply)

    client.run(script())
    return request


def call(world: World, node_id: int, action: Action | LeaseOrLockRequest, *, serializable: bool = False) -> Reply:
    request = send(world, node_id, action, serializable=serializable)
    wait(world, lambda: bool(request.replies))
    return request.reply


def write(world: World, node_id: int, key: bytes, value: bytes) -> Reply:
    return call(world, node_id, Put(key, value))


def read(world: World, node_id: int, key: bytes, *, serializable: bool = False) -> bytes | None:
    reply = call(world, node_id, Range(key), serializable=serializable)
    assert isinstance(reply, RangeResponse), reply
    return reply.kvs[0].value if reply.kvs else None
