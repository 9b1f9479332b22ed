"""The fixed overhead of an unbatched put, measured in function calls so that machine load does not matter.

An *iteration* is one pass of a node's main loop.
"""

import sys
from types import FrameType

from kvstore.sim.engine import process, state_file
from tests.replica.cluster import Cluster, session_put

PUTS = 20
SIMULATED_MAIN_LOOP_MODULE = process.__name__


class CallCounter:
    """Counts the calls made by the replica and its log, leaving out those of the simulator and its checkers."""

    calls = 0

    def __enter__(self) -> None:
        sys.setprofile(self._count)

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def _count(self, frame: FrameType | None, event: str, _argument: object) -> None:
        if frame and frame.f_globals is vars(state_file):  # the simulator's stand-in for the database file
            return
        while frame and event in ("call", "c_call"):
            module = frame.f_globals.get("__name__", "")
            if module.startswith(("kvstore.replica", "kvstore.acceptor_log")):
                self.calls += 1
                return
            if module.startswith(("kvstore.sim.checkers", SIMULATED_MAIN_LOOP_MODULE)):
                return
            frame = frame.f_back


def test_single_put_stays_within_call_and_iteration_budget(cluster: Cluster) -> None:
    """The leader needs one iteration to propose and one to apply. A follower needs one."""
    leader, follower, other = cluster.elect_and_put_via_each_member()
    session = cluster.open_session(leader)
    cluster.run_until(cluster.converged)
    counters = {member.node_id: CallCounter() for member in cluster.up}
    iterations = dict.fromkeys(counters, 0)

    def run_loop_iteration(node_id: int) -> None:
        iterations[node_id] += 1
        with counters[node_id]:
            cluster.run_loop_iteration(node_id)
        due = cluster[node_id].replica.next_deadline()
        assert due > cluster.now, "the iteration must leave no work that is already due"

    for sequence in range(1, PUTS + 1):
        leader.replica.writes.submit(session, [session_put(session, sequence, "k")])
        run_loop_iteration(leader.node_id)
        while cluster.in_flight:
            packet = cluster.in_flight[0]
            if cluster[packet.to].replica.is_redundant_vote(packet.message):  # its slots are already decided
                cluster.in_flight.pop(0)
                continue
            with counters[packet.to]:
                cluster.deliver()
            run_loop_iteration(packet.to)
        assert (session, sequence) in leader.session_results

    calls = {node_id: counter.calls / PUTS for node_id, counter in counters.items()}
    assert iterations == {leader.node_id: 2 * PUTS, follower.node_id: PUTS, other.node_id: PUTS}
    assert calls[leader.node_id] < 700
    assert calls[follower.node_id] < 400
