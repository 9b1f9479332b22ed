"""What members say about themselves in the context of their heartbeats."""

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.replica.leadership.member_state import Impairment, MemberState, publish
from tests.paxos.cluster import start_cluster
from tests.paxos.harness import node


def test_leader_sees_what_each_part_of_a_member_has_published() -> None:
    cluster = start_cluster()
    publish(cluster.paxos(2), version=7, priority=3)
    publish(cluster.paxos(2), impairments=(Impairment.SLOW_DISK,))
    cluster.run(0.2)
    progress = cluster.paxos(1).progress()
    assert progress is not None
    assert MemberState.decode(progress.reports[node(2)].context) == MemberState(
        version=7, impairments=(Impairment.SLOW_DISK,), priority=3
    )
    assert MemberState.decode(progress.reports[node(3)].context) == MemberState()


@pytest.mark.parametrize("context", [b"\xff", pb.MemberState(impairments=[99], priority=5).SerializeToString()])
def test_malformed_context_claims_nothing(context: bytes) -> None:
    assert MemberState.decode(context) == MemberState()
