"""Activation, listing and effects of the NOSPACE and CORRUPT alarms.

A write with the `session` and `sequence` number of an earlier one is a retry, and gets the earlier response.
"""

import sqlite3

import pytest
from kvproto.command_pb2 import DiskAlarm, Entry, OpenRetrySession, PublishMember, PutBatch, UpdateLeases
from kvproto.etcd.rpc_pb2 import CORRUPT, NONE, NOSPACE, AlarmMember, AlarmRequest, AlarmResponse, ResponseHeader

from kvstore.state.results import PutBatchResult, Rejection
from kvstore.state.store import Store
from kvstore.state.transactions.put_batch import split_result
from tests.state.helpers import (
    apply_batches,
    batch,
    compact,
    delete,
    get,
    grant,
    new_store,
    put,
    revoke,
    run,
    run_in_one_slot,
    to_model_format,
    txn,
)

# Rejections as `to_model_format` returns them: (gRPC status name, message).
NO_SPACE = ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded")
CORRUPTED = ("DATA_LOSS", "etcdserver: corrupt cluster")

LEASE_A, LEASE_B, LEASE_C = 7, 8, 9


def activate(member_id, alarm) -> AlarmRequest:
    return AlarmRequest(action="ACTIVATE", memberID=member_id, alarm=alarm)


def deactivate(member_id, alarm) -> AlarmRequest:
    return AlarmRequest(action="DEACTIVATE", memberID=member_id, alarm=alarm)


def with_members(store: Store) -> Store:
    """Add nodes 1, 2 and 3 to the store's member list."""
    run_in_one_slot(store, *(PublishMember(node_id=node_id) for node_id in (1, 2, 3)))
    return store


@pytest.fixture
def store() -> Store:
    return with_members(new_store())


def alarm_response(*alarms) -> AlarmResponse:
    return AlarmResponse(
        header=ResponseHeader(revision=1),
        alarms=[AlarmMember(memberID=member_id, alarm=alarm) for member_id, alarm in alarms],
    )


def test_nospace_blocks_only_commands_that_add_data(store):
    run_in_one_slot(store, grant(LEASE_A), grant(LEASE_B), put(b"a"))
    run(store, activate(2, NOSPACE))
    nested = txn(failure=[txn(success=[get(b"a"), put(b"a")])])
    for command in (put(b"a"), grant(LEASE_C), txn(success=[put(b"b")]), nested):
        assert to_model_format(run(store, command)) == NO_SPACE
    assert run(store, txn(success=[delete(b"b"), get(b"a")])).succeeded
    assert run(store, delete(b"a")).deleted == 1
    for command in (compact(3), revoke(LEASE_A), UpdateLeases(expire=[LEASE_B])):
        assert not isinstance(run(store, command), Rejection)
    assert store.range(get(b"a")).count == 0

    run(store, deactivate(2, NOSPACE))
    assert run(store, put(b"a")).header.revision == 4


def test_nospace_rejects_each_put_of_a_batch(store):
    session = run(store, OpenRetrySession()).session
    run(store, activate(1, NOSPACE))
    puts = run(store, PutBatch(keys=[b"a", b"b"], values=[b"", b""]), session=session, sequence=1)
    assert isinstance(puts, PutBatchResult)
    assert [to_model_format(one) for one in split_result(puts, 2)] == [NO_SPACE, NO_SPACE]


def test_corrupt_majority_blocks_all_writes(store):
    run_in_one_slot(store, grant(LEASE_A), put(b"a"))
    run_in_one_slot(store, activate(1, NOSPACE), activate(1, CORRUPT))
    assert run(store, delete(b"b")).deleted == 0
    run(store, activate(3, CORRUPT))
    for change in (put(b"a"), delete(b"a"), txn(success=[get(b"a")]), grant(LEASE_B), revoke(LEASE_A), compact(2)):
        assert to_model_format(run(store, change)) == CORRUPTED
    assert store.range(get(b"a")).count == 1
    run(store, deactivate(1, CORRUPT))
    assert to_model_format(run(store, put(b"a"))) == NO_SPACE


def test_alarms_are_deduplicated_and_filtered_by_member_and_type(store):
    for member_id, alarm in ((3, NOSPACE), (1, CORRUPT), (1, NOSPACE), (1, NOSPACE)):
        assert run(store, activate(member_id, alarm)) == alarm_response((member_id, alarm))
    assert run(store, AlarmRequest(action="GET")) == alarm_response((1, NOSPACE), (1, CORRUPT), (3, NOSPACE))
    assert run(store, AlarmRequest(action="GET", alarm=NOSPACE)) == alarm_response((1, NOSPACE), (3, NOSPACE))
    assert run(store, AlarmRequest(action="GET", memberID=1)) == alarm_response((1, NOSPACE), (1, CORRUPT))
    assert run(store, deactivate(2, NOSPACE)) == alarm_response()
    assert run(store, deactivate(0, NOSPACE)) == alarm_response((1, NOSPACE), (3, NOSPACE))  # 0 means all members
    assert store.alarms.all() == list(alarm_response((1, CORRUPT)).alarms)


@pytest.mark.parametrize("member_id", [9, 2**64 - 1])
def test_activation_requires_known_member_and_type(store, member_id):
    assert to_model_format(run(store, activate(member_id, NOSPACE))) == ("NOT_FOUND", "etcdserver: member not found")
    assert run(store, activate(1, NONE)) == alarm_response()
    assert store.alarms.all() == []


def test_alarms_are_persistent_hashed_and_retryable():
    connection = sqlite3.connect(":memory:")
    store, other = with_members(Store(connection)), with_members(new_store())
    sessions = [run(one, OpenRetrySession()).session for one in (store, other)]
    first = run(store, activate(1, NOSPACE), session=sessions[0], sequence=1)
    assert run(store, activate(1, NOSPACE), session=sessions[0], sequence=1) == first
    run(other, activate(1, CORRUPT), session=sessions[1], sequence=1)
    run(other, activate(1, CORRUPT), session=sessions[1], sequence=1)
    assert store.state_hash != other.state_hash
    reopened = Store(connection)
    assert to_model_format(run(reopened, put(b"a"))) == NO_SPACE


def test_disk_alarm_leaves_other_nospace_alarms_alone(store):
    def set_out_of_disk(*member_ids):
        apply_batches(store, batch(Entry(disk_alarm=DiskAlarm(member_ids=member_ids))))
        return [(alarm.memberID, alarm.alarm) for alarm in store.alarms.all()]

    assert set_out_of_disk(1, 2) == [(1, NOSPACE), (2, NOSPACE)]
    assert to_model_format(run(store, put(b"a"))) == NO_SPACE
    run(store, activate(1, NOSPACE))
    assert set_out_of_disk(1, 3) == [(1, NOSPACE), (3, NOSPACE)]
    assert set_out_of_disk() == [(1, NOSPACE)]
    set_out_of_disk(2)
    run(store, deactivate(0, NOSPACE))
    assert store.alarms.all() == []
