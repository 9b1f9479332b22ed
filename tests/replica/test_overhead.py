"""The passes of a node's main loop that an unbatched put takes."""

from tests.replica.cluster import Cluster, session_put

PUTS = 20


def test_single_put_takes_the_fewest_iterations(cluster: Cluster) -> None:
    """The leader needs one iteration to propose and one to apply. A follower needs one."""
    leader, follower, other = cluster.elect_and_put_via_each_member()
    session = cluster.open_session(leader)
    cluster.run_until(cluster.converged)
    iterations = {member.node_id: 0 for member in cluster.up}

    def run_loop_iteration(node_id: int) -> None:
        iterations[node_id] += 1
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
            cluster.deliver()
            run_loop_iteration(packet.to)
        assert (session, sequence) in leader.session_results

    assert iterations == {leader.node_id: 2 * PUTS, follower.node_id: PUTS, other.node_id: PUTS}
