"""Alarms: who raises them, what they forbid, and how they end."""

import sqlite3

import pytest
from kvproto.command_pb2 import ExpireLeases, OpenSession, PublishMember, PutBatch
from kvproto.etcd.rpc_pb2 import CORRUPT, NONE, NOSPACE, AlarmMember, AlarmRequest, AlarmResponse, ResponseHeader

from kvstore.state import PutBatchResult, Store
from tests.state.helpers import (
    apply_batches,
    batch,
    compact,
    delete,
    entry,
    get,
    grant,
    new_store,
    normalize,
    put,
    revoke,
    run,
    txn,
)

NO_SPACE = ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded")
CORRUPTED = ("DATA_LOSS", "etcdserver: corrupt cluster")


def asked(action, member_id, alarm) -> AlarmRequest:
    return AlarmRequest(action=action, memberID=member_id, alarm=alarm)


def raised(member_id, alarm) -> AlarmRequest:
    return asked("ACTIVATE", member_id, alarm)


def ended(member_id, alarm) -> AlarmRequest:
    return asked("DEACTIVATE", member_id, alarm)


def with_members(store: Store) -> Store:
    apply_batches(store, batch(*(entry(PublishMember(node_id=node_id)) for node_id in (1, 2, 3))))
    return store


def answer(*alarms) -> AlarmResponse:
    return AlarmResponse(
        header=ResponseHeader(revision=1), alarms=[AlarmMember(memberID=who, alarm=what) for who, what in alarms]
    )


def test_a_full_cluster_refuses_what_grows_and_lets_the_rest_pass():
    store = with_members(new_store())
    apply_batches(store, batch(entry(grant(7)), entry(grant(8)), entry(put(b"a"))))
    run(store, raised(2, NOSPACE))
    nested = txn(failure=[txn(success=[get(b"a"), put(b"a")])])
    for growing in (put(b"a"), grant(9), txn(success=[put(b"b")]), nested):
        assert normalize(run(store, growing)) == NO_SPACE
    assert run(store, txn(success=[delete(b"b"), get(b"a")])).succeeded
    assert run(store, delete(b"a")).deleted == 1
    for shrinking in (compact(3), revoke(7), ExpireLeases(ids=[8])):
        assert not isinstance(normalize(run(store, shrinking)), tuple)
    assert store.range(get(b"a")).count == 0

    run(store, ended(2, NOSPACE))
    assert run(store, put(b"a")).header.revision == 4


def test_a_run_of_puts_is_refused_put_by_put():
    store = with_members(new_store())
    session = run(store, OpenSession()).session
    run(store, raised(1, NOSPACE))
    puts = run(store, PutBatch(keys=[b"a", b"b"], values=[b"", b""]), session=session, sequence=1)
    assert isinstance(puts, PutBatchResult)
    assert [normalize(one) for one in puts.results()] == [NO_SPACE, NO_SPACE]


def test_a_corrupt_cluster_refuses_every_change():
    """Once no majority of the members is left whose states are right. Until then the others go on."""
    store = with_members(new_store())
    apply_batches(store, batch(entry(grant(7)), entry(put(b"a"))))
    apply_batches(store, batch(entry(raised(1, NOSPACE)), entry(raised(1, CORRUPT))))
    assert run(store, delete(b"b")).deleted == 0
    run(store, raised(3, CORRUPT))
    for change in (put(b"a"), delete(b"a"), txn(success=[get(b"a")]), grant(8), revoke(7), compact(2)):
        assert normalize(run(store, change)) == CORRUPTED
    assert store.range(get(b"a")).count == 1
    run(store, ended(1, CORRUPT))
    assert normalize(run(store, put(b"a"))) == NO_SPACE


def test_alarms_are_listed_by_member_and_kind():
    """Zero means all of either; a second alarm of a kind by one member is the first."""
    store = with_members(new_store())
    for who, what in ((3, NOSPACE), (1, CORRUPT), (1, NOSPACE), (1, NOSPACE)):
        assert run(store, raised(who, what)) == answer((who, what))
    assert run(store, asked("GET", 0, NONE)) == answer((1, NOSPACE), (1, CORRUPT), (3, NOSPACE))
    assert run(store, asked("GET", 0, NOSPACE)) == answer((1, NOSPACE), (3, NOSPACE))
    assert run(store, asked("GET", 1, NONE)) == answer((1, NOSPACE), (1, CORRUPT))
    assert run(store, ended(2, NOSPACE)) == answer()
    assert run(store, ended(0, NOSPACE)) == answer((1, NOSPACE), (3, NOSPACE))
    assert store.alarms() == list(answer((1, CORRUPT)).alarms)


@pytest.mark.parametrize("who", [0, 9, 2**64 - 1])
def test_only_members_raise_alarms(who):
    store = with_members(new_store())
    assert normalize(run(store, raised(who, NOSPACE))) == ("NOT_FOUND", "etcdserver: member not found")
    assert run(store, raised(1, NONE)) == answer()
    assert store.alarms() == []


def test_alarms_are_part_of_the_state():
    """They survive a restart, a retry gets the first answer, and the hash covers them."""
    connection = sqlite3.connect(":memory:")
    store, other = with_members(Store(connection)), with_members(new_store())
    sessions = [run(one, OpenSession()).session for one in (store, other)]
    first = run(store, raised(1, NOSPACE), session=sessions[0], sequence=1)
    assert run(store, raised(1, NOSPACE), session=sessions[0], sequence=1) == first
    run(other, raised(1, CORRUPT), session=sessions[1], sequence=1)
    run(other, raised(1, CORRUPT), session=sessions[1], sequence=1)
    assert store.state_hash != other.state_hash
    again = Store(connection)
    assert normalize(run(again, put(b"a"))) == NO_SPACE
