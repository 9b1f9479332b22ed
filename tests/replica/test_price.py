"""The fixed price of a round, in calls of functions: they can be counted, whatever else the machine does.

A put that is alone pays it whole. What a replica asks itself in every turn, whether or not there is anything to do, is
soon most of it.
"""

import sys
from types import FrameType

from kvstore.sim.engine import node, state_file
from tests.replica.cluster import Cluster, of_session

PUTS = 20


class CallCounter:
    """Counts the calls made by the replica and its log, leaving out those of the simulator and its checkers."""

    calls = 0

    def __enter__(self) -> None:
        sys.setprofile(self._count)

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def _count(self, frame: FrameType | None, event: str, _argument: object) -> None:
        if frame and frame.f_globals is vars(state_file):
            return
        while frame and event in ("call", "c_call"):
            module = frame.f_globals.get("__name__", "")
            if module.startswith(("kvstore.replica", "kvstore.storage")):
                self.calls += 1
                return
            if module == node.__name__:
                return
            frame = frame.f_back


def test_a_put_that_is_alone_takes_few_calls_and_few_turns() -> None:
    """Two turns at the leader: one proposes, one decides. One at a follower, which answers before it applies."""
    cluster = Cluster()
    leader, follower, other = cluster.ready()
    session = cluster.open_session(leader)
    cluster.run_until(cluster.agreed)
    profiles = {member.node_id: CallCounter() for member in cluster.up}
    turns = dict.fromkeys(profiles, 0)

    def turn(node_id: int) -> None:
        turns[node_id] += 1
        with profiles[node_id]:
            cluster.turn(node_id)
        due = cluster[node_id].replica.next_deadline()
        assert due > cluster.now, "nothing is left to do"

    for sequence in range(1, PUTS + 1):
        leader.replica.writes.submit(session, [of_session(session, sequence, "k")])
        turn(leader.node_id)
        while cluster.wires:
            wire = cluster.wires[0]
            if cluster[wire.to].replica.is_redundant(wire.message):
                cluster.wires.pop(0)
                continue
            with profiles[wire.to]:
                cluster.deliver()
            turn(wire.to)
        assert (session, sequence) in leader.answers

    calls = {node_id: profile.calls / PUTS for node_id, profile in profiles.items()}
    assert turns == {leader.node_id: 2 * PUTS, follower.node_id: PUTS, other.node_id: PUTS}
    assert calls[leader.node_id] < 700
    assert calls[follower.node_id] < 400
