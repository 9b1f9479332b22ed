"""Blocking helpers for membership changes in a simulated cluster, whose invariant checkers stay active.

Node n runs on machine n, at the address "node<n>:2380", unless a test puts it on another machine.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any

from kvproto import paxos_pb2 as pb
from kvproto.command_pb2 import Entry
from kvproto.etcd.rpc_pb2 import PutRequest

from kvstore.acceptor_log.memory_log import MemoryAcceptorLog
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import NodeId, node_id_of
from kvstore.peers.bootstrap.join import Joiner
from kvstore.peers.transport.codec import PeerMessage, decode_messages, encode
from kvstore.peers.transport.wire import encode_frame, parse_frame
from kvstore.replica.membership.changes import Change, ChangeOutcome
from kvstore.sim import World, WorldConfig
from kvstore.sim.engine.addresses import address_of
from kvstore.sim.engine.machine import Machine
from kvstore.sim.engine.peer_calls import JoinOptions
from kvstore.sim.events import Call, ProcessExited, Reply
from tests.sim.helpers import collect_events, wait


def configuration_of(machine: Machine) -> ClusterConfiguration:
    """Return the newest member list that the running node has stored."""
    return machine.process.log.cluster_info.configuration


@contextmanager
def opened_log(machine: Machine) -> Iterator[MemoryAcceptorLog]:
    """Open the log of a node that is not running."""
    try:
        yield machine.disk.open()
    finally:
        machine.disk.crash()


class Cluster(World):
    """Five machines. The first `size` are members, led by node 1. `drop_if(sender, to, message)` loses messages."""

    def __init__(self, size: int = 3, *, start: bool = True) -> None:
        config = WorldConfig(
            nodes=5,
            initial_members=size,
            reconfig_delay_slots=8,  # a membership change takes effect this many slots after its own
            inflight_slots_max=4,
            state_checkpoint_chance=0.0,  # SQLite never syncs the state database of its own accord
        )
        super().__init__(seed=1, config=config)
        self.drop_if: Callable[[int, int, PeerMessage], bool] = lambda *_: False
        self._exits = collect_events(self, ProcessExited)
        self._unique_ids = count(1)
        self._send, self.network.send = self.network.send, self._send_through_codec
        if start:
            self.start()
            self.transfer_leadership(to=self[1])

    def __getitem__(self, machine_id: int) -> Machine:
        return self.machines[machine_id]

    def _send_through_codec(self, sender: int, to: int, message: PeerMessage, **options: Any) -> None:
        if not self.drop_if(sender, to, message):
            self._send(sender, to, decode_messages(parse_frame(encode_frame([encode(message)])))[0], **options)

    # Nodes

    def power_off(self, machine_id: int, *, erase_state_db: bool = False) -> Machine:
        self.crash(machine_id, power_lost=True)
        if erase_state_db:
            self[machine_id].state_file.erase()
        return self[machine_id]

    def reset_log(self, machine: Machine) -> Machine:
        """Replace the log of a stopped node with an empty one, as the node does when it finds corruption."""
        # The callback must return whether it changed the files.
        machine.disk.corrupt(lambda files, rng: files.reset(rng) or True, self.rng(f"reset {next(self._unique_ids)}"))
        return machine

    def empty_node(self, node_id: int, *, machine_id: int | None = None) -> Machine:
        """Give a machine an empty data directory for this node id."""
        machine = self[machine_id or node_id]
        machine.erase_and_prepare_join(NodeId(node_id), JoinOptions())
        return machine

    def admit(self, machine: Machine, **options: Any) -> None:
        """Run the join protocol, with these options of `Joiner`, but do not start the node."""
        with opened_log(machine) as log:
            joiner = Joiner(log, address=address_of(machine.id), seeds=["seed:2380"], **options)
            # With `auto_join`, a node first asks to be added. If its id is taken, it asks to replace that member.
            attempts = 2 if options.get("auto_join") else 1
            assert any(joiner.on_reply(self.answer_join(joiner.request)) for _ in range(attempts))

    def admit_and_start(self, machine: Machine, **options: Any) -> Machine:
        """Let the node join, and wait until it is running and has become a voter (unless it stays a learner)."""
        self.admit(machine, **options)
        machine.start()
        wait(self, lambda: not self.unfinished_membership_changes())
        return machine

    def add_node(self, node_id: int, **options: Any) -> Machine:
        return self.admit_and_start(self.empty_node(node_id), **options)

    def wait_for_leader(self) -> Machine:
        wait(self, lambda: len(self.leaders()) == 1)
        return self[self.leader()]

    def transfer_leadership(self, *, to: Machine) -> None:
        self.wait_for_leader()
        self.run_for(0.3)  # lets all peers connect
        if (leader := self.wait_for_leader()) is not to:
            leader.run_on_replica(lambda replica, now: replica.transfer_leadership(now, to=to.acceptor_id))
            self.run_for(0.3)
        assert self.wait_for_leader() is to

    def wait_for_exit(self, machine_id: int) -> str:
        """Wait until the node stops by itself, and return its reason."""
        wait(self, lambda: not self[machine_id].is_in_service)
        return next(event.reason for event in self._exits if event.node == machine_id)

    def voters(self) -> list[int]:
        """Return the node ids of the voters in effect."""
        return sorted(map(node_id_of, self.wait_for_leader().replica.configurations()[0].configuration.voters))

    # Requests

    def wait_for_reply(self, replies: list[Any]) -> Any:
        wait(self, lambda: bool(replies))
        return replies[0]

    def answer_join(self, request: pb.JoinRequest) -> pb.JoinReply:
        replies: list[object] = []
        self.wait_for_leader().serve_join(request, replies.append)
        return self.wait_for_reply(replies)

    def change(self, change: Change, *, via: int | None = None) -> ChangeOutcome:
        return self.wait_for_reply(self.change_membership(via or self.wait_for_leader().id, change))

    def start_write(self, entry: Entry) -> list[Reply]:
        leader, replies = self.wait_for_leader(), []
        leader.call(Call(entry, replies.append))
        return replies

    def write(self, entry: Entry) -> Reply:
        return self.wait_for_reply(self.start_write(entry))

    def put(self) -> Reply:
        return self.write(Entry(put=PutRequest(key=b"key", value=b"value")))
