"""The simulated network calls of a starting node: joining, and fetching the first snapshot.

As in the real server, the decisions are made by `kvstore.membership.join` and `kvstore.recovery`.

Each step is a generator that yields calls to other machines and is sent their replies. A crash drops the generator, so
start-up can be interrupted at every call.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Final

from kvproto import paxos_pb2 as pb

from kvstore.membership.handshaker import LogHandshaker
from kvstore.membership.join import Joiner, store_reported_membership
from kvstore.recovery import load_configurations
from kvstore.sim.engine.addresses import address_of, machine_of, machines_of_peers
from kvstore.sim.engine.events import MachineId
from kvstore.state.store import Store
from kvstore.storage.memory_log import MemoryAcceptorLog
from kvstore.transport.handshake import Handshake

RPC_TIMEOUT_IN_ELECTION_TIMEOUTS: Final = 5
"""The time limit of a `PeerRpc`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinOptions:
    """A node's `--join`, `--learner` and `--replace` flags, which it keeps across restarts."""

    seeds: tuple[MachineId, ...] = ()  # the machines named by --join
    is_learner: bool = False
    replace: bool = False  # whether to take the place of an existing member with the same node id


@dataclass(frozen=True, slots=True)
class PeerRpc:
    """A call to a machine's peer port. The reply is None if the call fails."""

    machine_id: MachineId
    request: pb.JoinRequest | Handshake
    """A request to join, or a request for a snapshot, which consists only of the caller's `Handshake`."""


StartupSteps = Generator[PeerRpc | None, Any, None]
"""A generator that yields an RPC to send, or None to wait before a retry."""


def join(log: MemoryAcceptorLog, store: Store, machine_id: MachineId, options: JoinOptions) -> StartupSteps:
    """Ask members to admit the node until one does. Raises `JoinFailed` if the cluster refuses it for good."""
    joiner = Joiner(
        log,
        address=address_of(machine_id),
        seeds=[address_of(seed) for seed in options.seeds],
        stored_configurations=load_configurations(store),  # member lists, which supply more addresses to try
        has_applied_entries=store.applied_end > 0,
        is_learner=options.is_learner,
        replace=options.replace,
    )
    # `on_reply` returns whether the node has been admitted.
    while not joiner.on_reply((yield PeerRpc(machine_of(joiner.next_address()), joiner.request))):
        yield None


def fetch_first_snapshot(log: MemoryAcceptorLog, install: Callable[[MachineId, bytes], bool]) -> StartupSteps:
    """Ask each member for a snapshot until `install` accepts one. If that fails, refresh the member list."""
    handshaker = LogHandshaker(log)  # introduces this node to peers by the identity stored in its log
    peer_machines = machines_of_peers(log)
    for member, machine_id in peer_machines.items():
        content = yield PeerRpc(machine_id, handshaker.create(member))
        if content is not None and install(machine_id, content):
            return
    for machine_id in peer_machines.values():
        # An empty join request only asks for the member list.
        if (reply := (yield PeerRpc(machine_id, pb.JoinRequest()))) is not None:
            store_reported_membership(log, reply)
    yield None
