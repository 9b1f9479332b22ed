"""A replica whose state is not that of the others finds out, and answers nobody until it has a right one."""

import pytest
from kvproto.command_pb2 import Entry, PublishMember
from kvproto.etcd.rpc_pb2 import CORRUPT, PutResponse

from kvstore.paxos.types import NodeId, Slot
from kvstore.replica.corruption import CHECK_INTERVAL_SLOTS, DigestTable, corrupt_alarm_entry
from kvstore.replica.messages import StateDigest
from kvstore.state.errors import StateCorrupt
from kvstore.state.results import Rejection
from tests.replica.cluster import Cluster, Member, put

END = Slot(CHECK_INTERVAL_SLOTS)
VOTERS = tuple(map(NodeId, (1, 2, 3)))


def told(digest: bytes, *, version: int = 1, begun_at: int = 0) -> StateDigest:
    return StateDigest(END, digest, version, Slot(begun_at))


def hearing(**digests: bytes) -> DigestTable:
    """Node 1, whose own hash is ``one``, hears those of the others."""
    agreement = DigestTable()
    for name, node_id in (("two", 2), ("three", 3), ("four", 4)):
        if name in digests:
            agreement.add_remote(NodeId(node_id), told(digests[name]))
    agreement.add_local(told(digests["one"]))
    return agreement


def test_a_majority_outvotes_one() -> None:
    found = hearing(one=b"\1", two=b"\2", three=b"\2").find_mismatch(VOTERS)
    assert found == "at slot 1000 its hash is 01, and 02 with a majority"


@pytest.mark.parametrize(
    "digests",
    [
        {"one": b"\1", "two": b"\1", "three": b"\2"},
        {"one": b"\1", "two": b"\2"},
        {"one": b"\1", "two": b"\2", "three": b"\3"},
        {"one": b"\1", "two": b"\2", "four": b"\2"},
    ],
    ids=["it is in the majority", "one other is none", "nobody has one", "who does not vote does not count"],
)
def test_without_a_majority_against_it_a_replica_goes_on(digests: dict[str, bytes]) -> None:
    assert hearing(**digests).find_mismatch(VOTERS) is None


def test_where_nobody_has_a_majority_all_have_to_have_told() -> None:
    """Who is silent may settle it."""
    assert hearing(one=b"\1", two=b"\2", three=b"\3").find_split(VOTERS) == END
    assert hearing(one=b"\1", two=b"\2").find_split(VOTERS) is None
    assert hearing(one=b"\1", two=b"\1", three=b"\3").find_split(VOTERS) is None
    assert hearing(one=b"\1", two=b"\2").find_split(VOTERS[:2]) == END


@pytest.mark.parametrize("others", [{"version": 2}, {"begun_at": 500}], ids=["another version", "another beginning"])
def test_in_a_rolling_upgrade_nobody_is_outvoted(others: dict[str, int]) -> None:
    """What two hashes cannot say of each other is no reason to stop, nor to raise an alarm."""
    agreement = DigestTable()
    agreement.add_local(told(b"\1"))
    for voter in VOTERS[1:]:
        agreement.add_remote(voter, told(b"\2", **others))
    assert agreement.find_mismatch(VOTERS) is None
    assert agreement.find_split(VOTERS) is None


@pytest.fixture
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replicas compare at every tenth slot."""
    monkeypatch.setattr("kvstore.replica.corruption.CHECK_INTERVAL_SLOTS", 10)


def published(**limits: object) -> tuple[Cluster, Member, Member, Member]:
    """A cluster whose members have names, since only those have alarms; the leader comes first."""
    cluster = Cluster(check_state=False, **limits)  # type: ignore[arg-type]
    leader, second, third = cluster.ready()
    for member in (leader, second, third):
        cluster.write(leader, Entry(publish_member=PublishMember(node_id=member.node_id, name="a node")))
    cluster.run_until(cluster.agreed)
    return cluster, leader, second, third


def flip(member: Member, bit: bytes = b"flipped") -> None:
    """The state has something that nobody wrote."""
    member.store.begin()
    member.store._hash.add_event("a bit", bit)
    list(member.store._hash.end_slot(0, lambda _ids: ()))
    member.store.end_iteration()


def work(cluster: Cluster, through: Member, *, puts: int = 20) -> None:
    """They are answered, each of them."""
    for number in range(puts):
        answer = cluster.write(through, put("key", str(number)))
        assert isinstance(answer, PutResponse), answer


def corrupt_members(member: Member) -> list[int]:
    return [alarm.memberID for alarm in member.store.alarms() if alarm.alarm == CORRUPT]


@pytest.mark.usefixtures("often")
def test_where_nobody_knows_whose_state_is_right_every_change_is_refused() -> None:
    """Three replicas, three states: each raises the alarm CORRUPT, and an operator has to decide.

    As soon as two of them have the same state again, both take their alarms back, and writes go on.
    """
    cluster, leader, second, third = published()
    members = (leader, second, third)
    for member in members:
        flip(member, bytes([member.node_id]))
    for _ in range(20):
        leader.replica.write(put("key"))
        cluster.run(0.05)
    for member in members:
        assert corrupt_members(member) == [1, 2, 3]
        assert not member.fenced
    assert isinstance(cluster.write(leader, put("key")), Rejection)

    state = cluster.copy_of_state(leader.node_id)
    cluster.crash(second.node_id, state=state)
    cluster.start(second.node_id)
    cluster.run_until(lambda: corrupt_members(leader) == [third.node_id], within_s=120)
    work(cluster, leader, puts=1)


@pytest.mark.usefixtures("often")
def test_a_replica_that_came_to_another_state_is_fenced_and_the_others_go_on() -> None:
    """It says so to all and answers nobody. Started anew with a right state, it takes its alarm back by itself."""
    cluster, leader, wrong, other = published()
    flip(wrong)
    work(cluster, leader)
    assert [step.alarm_decided for step in wrong.fenced] == [False, True]
    assert "with a majority" in str(wrong.fenced[0].reason)
    assert corrupt_members(leader) == corrupt_members(other) == [wrong.node_id]
    applied_end = wrong.store.applied_end
    ticket = wrong.replica.write(put("key"))
    read = wrong.replica.read()
    work(cluster, leader)
    assert wrong.store.applied_end == applied_end
    assert ticket not in wrong.results
    assert read not in wrong.allowed

    cluster.crash(wrong.node_id, state=cluster.copy_of_state(other.node_id))
    cluster.start(wrong.node_id)
    cluster.run_until(lambda: not corrupt_members(leader))
    cluster.run_until(cluster.agreed)
    assert not wrong.fenced


def test_a_fenced_replica_votes_and_leads_until_it_has_handed_over() -> None:
    """With one of three nodes away, the vote of the one whose state is damaged is needed, whoever leads."""
    cluster, leader, other, away = published()
    cluster.crash(away.node_id)
    leader.replica.quarantine(StateCorrupt("a test says so"))
    cluster.run_until(lambda: corrupt_members(other) == [leader.node_id])
    assert [step.alarm_decided for step in leader.fenced] == [False, True]
    assert leader.replica.transfer_leadership(cluster.now) == other.node_id
    cluster.run_until(lambda: other.replica.status().leader == other.node_id)
    work(cluster, other)


def test_an_alarm_that_came_late_ends_by_itself() -> None:
    """A node that is well has the alarm: all compare where it was raised, and the node finds that it is unfounded."""
    cluster, leader, second, _ = published()
    cluster.write(leader, corrupt_alarm_entry(second.node_id))
    cluster.run_until(lambda: not corrupt_members(leader))
    work(cluster, second, puts=1)
