"""The state hash corruption check, quarantine and the CORRUPT alarm.

Replicas compare hashes of their states at the same slots (log positions). One that differs from the majority is
*quarantined*: it still votes, but applies nothing and serves no clients. A *split* means that no hash has a majority.

A member's `quarantine_reports` lists the reports of its quarantine since it last started: one when the quarantine
begins, and another, with `alarm_decided` set, once the cluster has agreed on its CORRUPT alarm.
"""

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import CORRUPT, PutResponse

from kvstore.paxos.types import NodeId, Slot
from kvstore.replica.messages import StateDigest
from kvstore.replica.storage.corruption import CHECK_INTERVAL_SLOTS, DigestTable, corrupt_alarm_entry
from kvstore.state.errors import StateCorrupt
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put

CHECKED_SLOT = Slot(CHECK_INTERVAL_SLOTS)
VOTERS = tuple(map(NodeId, (1, 2, 3)))


def make_digest(digest: bytes) -> StateDigest:
    return StateDigest(CHECKED_SLOT, digest)


def make_table(voters: tuple[int, ...] = VOTERS, **digests: bytes) -> DigestTable:
    """Return the table of node 1, given the hashes of nodes 1 to 4 as the keywords `one` to `four`."""
    table = DigestTable(NodeId(1))
    for name, node_id in (("two", 2), ("three", 3), ("four", 4)):
        if name in digests:
            table.add_remote(NodeId(node_id), make_digest(digests[name]))
    table.add_local(make_digest(digests["one"]), voters)
    return table


def test_majority_with_another_hash_is_a_mismatch() -> None:
    mismatch = make_table(one=b"\1", two=b"\2", three=b"\2").find_mismatch()
    assert mismatch == "state hash mismatch at slot 1000: local 01, majority 02"


@pytest.mark.parametrize(
    "digests",
    [
        {"one": b"\1", "two": b"\1", "three": b"\2"},
        {"one": b"\1", "two": b"\2"},
        {"one": b"\1", "two": b"\2", "three": b"\3"},
        {"one": b"\1", "two": b"\2", "four": b"\2"},
    ],
    ids=["in the majority", "one peer differs", "all differ", "non-voter"],
)
def test_no_mismatch_without_opposing_majority(digests: dict[str, bytes]) -> None:
    assert make_table(**digests).find_mismatch() is None


def test_split_needs_hashes_from_all_voters() -> None:
    assert make_table(one=b"\1", two=b"\2", three=b"\3").find_split() == CHECKED_SLOT
    assert make_table(one=b"\1", two=b"\2").find_split() is None
    assert make_table(one=b"\1", two=b"\1", three=b"\3").find_split() is None
    assert make_table(VOTERS[:2], one=b"\1", two=b"\2").find_split() == CHECKED_SLOT


def test_learner_does_not_count_its_own_hash() -> None:
    assert make_table((2, 3, 4), one=b"a", two=b"a").find_slot_matching_majority(since=CHECKED_SLOT) is None
    assert make_table((2, 3, 4), one=b"a", two=b"b", three=b"c").find_split() is None
    assert (
        make_table((2, 3, 4), one=b"a", two=b"a", three=b"a").find_slot_matching_majority(since=CHECKED_SLOT)
        == CHECKED_SLOT
    )


def test_hashes_are_counted_among_the_voters_of_their_slot() -> None:
    table = make_table(one=b"a", two=b"b")
    table.add_local(StateDigest(Slot(2 * CHECKED_SLOT), b"c"), (NodeId(2),))
    assert table.find_mismatch() is None


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.replica.storage.corruption.CHECK_INTERVAL_SLOTS", 10)


def cluster_with_published_members(**limits: object) -> tuple[Cluster, Member, Member, Member]:
    """Return a cluster and its members, leader first. Each has registered its name, so that it can have an alarm."""
    # The state checker would fail a test as soon as the replicas differ, which these tests cause on purpose.
    cluster = Cluster(use_state_checker=False, **limits)  # type: ignore[arg-type]
    leader, second, third = cluster.elect_and_put_via_each_member()
    for member in (leader, second, third):
        cluster.write(leader, Entry(publish_member=PublishMember(node_id=member.node_id, name="a node")))
    cluster.run_until(cluster.converged)
    return cluster, leader, second, third


def make_hash_diverge(member: Member, extra: bytes = b"flipped") -> None:
    """Mix `extra` into the member's state hash, as if it had applied a change that the others did not."""
    member.store._hash.add_event("any label", extra)
    member.store._hash.end_slot(0)


def assert_puts_succeed(cluster: Cluster, member: Member, *, puts: int = 20) -> None:
    for number in range(puts):
        result = cluster.write(member, put("key", str(number)))
        assert isinstance(result, PutResponse), result


def alarmed_ids(member: Member) -> list[int]:
    return [alarm.memberID for alarm in member.store.alarms.all() if alarm.alarm == CORRUPT]


@pytest.mark.usefixtures("frequent_checks")
def test_split_rejects_writes_until_a_majority_matches() -> None:
    cluster, leader, second, third = cluster_with_published_members()
    members = (leader, second, third)
    for member in members:
        make_hash_diverge(member, bytes([member.node_id]))
    for _ in range(20):
        leader.replica.writes.add(put("key"))
        cluster.run(0.05)
    for member in members:
        assert alarmed_ids(member) == [1, 2, 3]
        assert not member.quarantine_reports
    assert isinstance(cluster.write(leader, put("key")), Rejection)

    state = leader.copy_database()
    cluster.crash(second.node_id, replace_database_with=state)
    cluster.start(second.node_id)
    cluster.run_until(lambda: alarmed_ids(leader) == [third.node_id], within_s=120)
    assert_puts_succeed(cluster, leader, puts=1)


@pytest.mark.usefixtures("frequent_checks")
def test_diverged_replica_is_quarantined_and_clears_alarm_after_repair() -> None:
    cluster, leader, victim, other = cluster_with_published_members()
    make_hash_diverge(victim)
    assert_puts_succeed(cluster, leader)
    assert [report.alarm_decided for report in victim.quarantine_reports] == [False, True]
    assert "state hash mismatch" in str(victim.quarantine_reports[0].reason)
    assert alarmed_ids(leader) == alarmed_ids(other) == [victim.node_id]
    applied_end = victim.store.applied_end
    request_id = victim.replica.writes.add(put("key"))
    read = victim.replica.read()
    assert_puts_succeed(cluster, leader)
    assert victim.store.applied_end == applied_end
    assert request_id not in victim.results
    assert read not in victim.allowed_reads

    cluster.crash(victim.node_id, replace_database_with=other.copy_database())
    cluster.start(victim.node_id)
    cluster.run_until(lambda: not alarmed_ids(leader))
    cluster.run_until(cluster.converged)
    assert not victim.quarantine_reports


def test_quarantined_leader_hands_over_and_keeps_voting() -> None:
    cluster, leader, other, offline = cluster_with_published_members()
    cluster.crash(offline.node_id)
    leader.replica.quarantine(StateCorrupt("injected"))
    cluster.run_until(lambda: alarmed_ids(other) == [leader.node_id])
    cluster.run_until(lambda: [report.alarm_decided for report in leader.quarantine_reports] == [False, True])
    cluster.run_until(lambda: other.replica.status().leader == other.node_id)
    assert_puts_succeed(cluster, other)


def test_alarm_on_healthy_node_clears_itself() -> None:
    cluster, leader, second, _ = cluster_with_published_members()
    raised = cluster.write(leader, corrupt_alarm_entry(second.node_id))
    assert [alarm.memberID for alarm in raised.alarms] == [second.node_id]
    cluster.run_until(lambda: not alarmed_ids(leader))
    assert_puts_succeed(cluster, second, puts=1)
