"""Lease grants, key attachment, revocation and expiry in the state machine.

`grant(7)` grants lease 7 for 60 s. An entry with the `session` and `sequence` of an earlier one is a retry. A ballot is
written as (round, acceptor id). `to_model_format` converts a rejection to (status name, message).
`run` applies one command in a slot of its own, and `run_in_one_slot` applies several in one slot.
"""

import pytest
from kvproto.command_pb2 import CommandBatch, Increment, OpenRetrySession, PutBatch, UpdateLeases
from kvproto.etcd.rpc_pb2 import (
    NOSPACE,
    AlarmRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    Permission,
    ResponseHeader,
)

from kvstore.state.auth.permissions import Permissions
from kvstore.state.leases import Lease, restart_leases
from kvstore.state.results import LeasesExpired, Rejection
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.state.helpers import (
    apply_batches,
    batch,
    crash_and_reopen,
    delete,
    entry,
    footprint,
    get,
    grant,
    lease_keys,
    let_leases_become_due,
    new_store,
    put,
    revoke,
    run,
    run_in_one_slot,
    to_model_format,
    txn,
)
from tests.state.model import LEASE_EXISTS, LEASE_NOT_FOUND


def test_duplicate_grant_is_rejected(store):
    assert run(store, grant(7, 60)) == LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=60)
    assert to_model_format(run(store, grant(7, 5))) == LEASE_EXISTS
    assert (store.leases.all(), store.leases.get(7), store.leases.get(8)) == ([Lease(7, 60)], Lease(7, 60), None)


@pytest.mark.parametrize(("ttl_s", "granted"), [(-(2**63), 2), (0, 2), (1, 2), (3, 3), (9_000_000_000, 9_000_000_000)])
def test_ttl_is_raised_to_the_minimum(store, ttl_s, granted):
    lease = run(store, grant(7, ttl_s))
    assert lease == LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=granted)


def test_grant_rejects_huge_ttl_and_zero_id(store):
    assert to_model_format(run(store, grant(7, 9_000_000_001))) == ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
    assert to_model_format(run(store, grant(0))) == LEASE_NOT_FOUND
    assert store.leases.all() == []


def test_key_is_attached_to_lease_of_latest_put(store):
    apply_batches(store, *(batch(entry(grant(lease))) for lease in (7, -8)))
    for key in (b"stays", b"moves", b"freed", b"deleted"):
        run(store, put(key, lease=7))
    run(store, put(b"moves", lease=-8))
    run(store, put(b"freed"))
    run(store, delete(b"deleted"))
    run(store, put(b"stays", b"new", ignore_lease=True))
    assert (lease_keys(store, 7), lease_keys(store, -8)) == ([b"stays"], [b"moves"])
    assert store.range(get(b"moves")).kvs[0].lease == -8
    assert to_model_format(run(store, put(b"a", lease=9))) == LEASE_NOT_FOUND
    assert to_model_format(run(store, txn(success=[put(b"a"), put(b"b", lease=9)]))) == LEASE_NOT_FOUND
    assert store.range(get(b"a")).count == 0


def test_revoke_deletes_keys_in_order_in_one_revision(store, monkeypatch):
    monkeypatch.setattr("kvstore.state.mvcc.keyspace._PAGE_ROWS", 2)  # fetch the lease's keys two at a time
    run(store, grant(7))
    for key in (b"c", b"a", b"e", b"b", b"d"):
        run(store, put(key, lease=7))
    run(store, put(b"other"))
    assert run(store, revoke(7)) == LeaseRevokeResponse(header=ResponseHeader(revision=8))
    changes = store.changes.read(from_revision=8, rows_max=100, bytes_max=100)
    assert [(c.revision, c.version, c.key) for c in changes] == [(8, 0, bytes([key])) for key in b"abcde"]
    assert store.range(get(b"\0", b"\0")).count == 1
    assert (store.leases.all(), lease_keys(store, 7)) == ([], [])
    assert to_model_format(run(store, revoke(7))) == LEASE_NOT_FOUND


def test_revoking_empty_lease_keeps_revision(store):
    run(store, grant(7))
    assert run(store, revoke(7)).header.revision == store.revision == 1


def test_each_expired_lease_takes_one_revision(store):
    """Unknown and repeated ids are ignored."""
    for lease in (7, 8, 9):
        run_in_one_slot(store, grant(lease), put(b"of %d" % lease, lease=lease))
    let_leases_become_due(store)
    assert run(store, UpdateLeases(expire=[8, 5, 8, 7])) == LeasesExpired((8, 7))
    changes = store.changes.read(from_revision=5, rows_max=100, bytes_max=100)
    assert [(c.revision, c.key) for c in changes] == [(5, b"of 8"), (6, b"of 7")]
    assert store.leases.all() == [Lease(9, 60)]


def test_lease_is_usable_in_the_slot_that_grants_it(store):
    results = run_in_one_slot(store, grant(7), txn(success=[put(b"a", lease=7), put(b"b", lease=7)]), revoke(7))
    assert results[2].header.revision == 3
    assert store.range(get(b"a")).count == 0


def test_retried_lease_request_gets_cached_response(store):
    session = run(store, OpenRetrySession()).session
    requests = (grant(7), revoke(7), UpdateLeases(expire=[7]))
    first = [run(store, request, session=session, sequence=n) for n, request in enumerate(requests, start=1)]
    again = [run(store, request, session=session, sequence=n) for n, request in enumerate(requests, start=1)]
    assert first == again == [
        LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=60),
        LeaseRevokeResponse(header=ResponseHeader(revision=1)),
        LeasesExpired(()),
    ]  # fmt: skip


def test_leases_survive_reopening(store):
    run_in_one_slot(store, grant(7), put(b"a", lease=7))
    again = crash_and_reopen(store)
    assert (again.leases.all(), lease_keys(again, 7)) == ([Lease(7, 60)], [b"a"])
    run(again, revoke(7))
    assert again.range(get(b"a")).count == 0


def test_crash_discards_uncommitted_grant(store):
    store.apply(0, batch(entry(grant(7)), entry(put(b"a", lease=7))))
    store = crash_and_reopen(store)
    assert (store.leases.all(), lease_keys(store, 7), store.leases.count) == ([], [], 0)


def test_state_hash_covers_leases():
    digests = set()
    for commands in ([grant(7)], [grant(-7)], [grant(7, 61)], [grant(7), revoke(7)], [grant(7), grant(8)]):
        store = new_store()
        run_in_one_slot(store, *commands)
        digests.add(store.state_hash)
    assert len(digests) == 5


def test_compare_on_lease(store):
    run_in_one_slot(store, grant(7), put(b"a", lease=7))
    request = txn(success=[put(b"b")])
    request.compare.add(key=b"a", target="LEASE", lease=7)
    assert run(store, request).succeeded


def apply_after(store, elapsed_ms, *commands, ballot=(1, 1), decided_end=None, version=LATEST_CLUSTER_VERSION):
    """Apply a batch whose interval began when the slots below `decided_end`, by default all, were decided."""
    origin = {"round": ballot[0], "acceptor_id": ballot[1], "elapsed_ms": elapsed_ms}
    origin["decided_end"] = store.applied_end if decided_end is None else decided_end
    return apply_batches(store, CommandBatch(entries=map(entry, commands), origin=origin, version=version))


@pytest.mark.parametrize(("ttl_s", "lifetime_ms"), [(2, 2224), (9, 10_000), (86_400, 86_401_000)])
def test_lease_is_due_after_its_ttl_and_a_margin_for_clock_drift(store, ttl_s, lifetime_ms):
    apply_after(store, 500, grant(7, ttl_s))
    assert apply_after(store, lifetime_ms - 1, UpdateLeases(expire=[7])) == [LeasesExpired(())]
    assert apply_after(crash_and_reopen(store), 1, UpdateLeases(expire=[7])) == [LeasesExpired((7,))]


@pytest.mark.parametrize("restart", [[UpdateLeases(renew=[7, 8])], [revoke(7), grant(7, 9)]], ids=["renew", "regrant"])
def test_expiry_spares_a_restarted_lease(store, restart):
    apply_after(store, 0, grant(7, 9))
    assert apply_after(store, 20_000, *restart, UpdateLeases(expire=[7]))[-1] == LeasesExpired(())
    store = crash_and_reopen(store)
    assert (store.leases.all(), store.leases.due(29_999, count_max=9)) == ([Lease(7, 9)], [])
    assert store.leases.due(30_000, count_max=9) == [7]


def test_due_leases_are_listed_earliest_first(store):
    apply_after(store, 0, grant(1, 30), grant(2, 10), grant(3, 20), grant(4, 40))
    assert store.leases.due(35_000, count_max=9) == [2, 3, 1]
    assert store.leases.due(35_000, count_max=2) == [2, 3]
    assert store.leases.earliest_expiry_ms == 11_000
    apply_after(store, 0, grant(5, 9))
    assert store.leases.earliest_expiry_ms == 10_000


def test_remaining_time_allows_for_the_next_clock_update(store):
    apply_after(store, 0, grant(7, 10))
    remaining = []
    for elapsed_ms in (0, 600, 1, 8_000, 60_000):
        apply_after(store, elapsed_ms)
        remaining.append(store.leases.remaining_s(7))
    assert remaining == [9, 9, 8, 0, 0]


def test_clock_ignores_intervals_that_may_overlap_another_leader(store):
    """Phase 1 can interleave the batches of two leaders that were active at the same time."""
    apply_after(store, 1, ballot=(2, 2))
    apply_after(store, 2, ballot=(2, 2), decided_end=0)  # follows only its own ballot
    apply_after(store, 100, grant(7), ballot=(1, 1), decided_end=0)
    apply_after(store, 100, ballot=(2, 2), decided_end=2)
    store = crash_and_reopen(store)
    apply_after(store, 100, ballot=(2, 2), decided_end=2)  # may have begun before the grant was even sent
    apply_after(store, 4, ballot=(2, 2), decided_end=3)
    apply_after(store, 8, ballot=(3, 1))  # a new leader that had seen all earlier batches
    assert store.leases.clock.now_ms == 1 + 2 + 4 + 8


def ends_after_ms(store, *, ballot=(1, 1)):
    """Advance the clock in steps of 100 ms until lease 7 can be expired. Return None if 20 s do not suffice."""
    for step in range(1, 201):
        if apply_after(store, 100, UpdateLeases(expire=[7]), ballot=ballot) == [LeasesExpired((7,))]:
            return step * 100
    return None


@pytest.mark.parametrize(
    ("command", "expected_ms"),
    [
        (UpdateLeases(), None),
        (UpdateLeases(renew=[7]), None),
        (UpdateLeases(recall=[7, 8]), 3400),
        (UpdateLeases(inherit=[7, 8]), 10_000),
        (UpdateLeases(recall=[7], renew=[7]), 10_000),
        (UpdateLeases(inherit=[7], renew=[7], delegates=True), None),
    ],
    ids=["idle", "renew", "recall", "inherit", "recall and renew", "inherit and delegate"],
)
def test_delegated_lease_has_no_deadline_until_it_is_recalled_or_inherited(store, command, expected_ms):
    apply_after(store, 0, grant(7, 9), UpdateLeases(renew=[7], delegates=True))
    store = crash_and_reopen(store)
    apply_after(store, 60_000, command)
    assert ends_after_ms(store) == expected_ms


@pytest.mark.parametrize("command", [UpdateLeases(recall=[7]), UpdateLeases(inherit=[7])], ids=["recall", "inherit"])
def test_lease_with_a_deadline_is_neither_recalled_nor_inherited(store, command):
    apply_after(store, 0, grant(7, 9))
    apply_after(store, 1000, command)
    assert ends_after_ms(store) == 9000


def test_lease_that_ends_with_its_keys_is_not_delegated(store):
    apply_after(store, 0, txn(success=[LeaseGrantRequest(ID=7, TTL=9, ends_with_keys=True), put(b"a", lease=7)]))
    apply_after(store, 0, UpdateLeases(renew=[7], delegates=True))
    assert ends_after_ms(store) == 10_000


@pytest.mark.parametrize(
    "command",
    [UpdateLeases(recall=[7]), UpdateLeases(inherit=[7]), UpdateLeases(renew=[7], delegates=True)],
    ids=["recall", "inherit", "renew"],
)
@pytest.mark.parametrize(("is_delegated", "expected_ms"), [(True, None), (False, 10_000)])
def test_stale_batch_neither_starts_nor_ends_a_delegation(store, command, is_delegated, expected_ms):
    apply_after(store, 0, grant(7, 9), UpdateLeases(renew=[7], delegates=is_delegated), ballot=(2, 2))
    apply_after(store, 5000, ballot=(2, 1))  # must not make its ballot the one that counts
    store = crash_and_reopen(store)
    apply_after(store, 5000, command, ballot=(2, 1))
    assert store.leases.clock.now_ms == 0
    assert ends_after_ms(store, ballot=(3, 1)) == expected_ms


def test_batch_of_an_older_cluster_version_is_not_stale(store):
    apply_after(store, 1, ballot=(2, 2), version=13)
    apply_after(store, 2, ballot=(1, 1), version=13)
    assert (store.leases.clock.now_ms, store.leases.clock.ballot) == (3, (1, 1))


def test_transaction_grants_only_the_leases_of_the_branch_that_runs(store):
    response = run(store, txn(success=[grant(7, 1), txn(success=[put(b"a", lease=7)]), grant(8)], failure=[grant(9)]))
    assert response.responses[0].response_lease_grant == LeaseGrantResponse(ID=7, TTL=2)
    assert (store.leases.all(), lease_keys(store, 7)) == ([Lease(7, 2), Lease(8, 60)], [b"a"])


def test_rejected_transaction_grants_no_lease(store):
    run(store, grant(1))
    for invalid in (grant(0), grant(1), grant(7), grant(8, 2**62), put(b"b", lease=9), get(b"a", revision=99)):
        assert isinstance(run(store, txn(success=[grant(7), put(b"a", lease=7), invalid, grant(9)])), Rejection)
        assert (store.revision, store.leases.all()) == (1, [Lease(1, 60)])
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE))
    assert "space exceeded" in run(store, txn(success=[grant(7)])).message


def test_count_sees_the_live_keys_before_its_transaction_and_needs_read_permission(store):
    run(store, txn(success=[put(key) for key in (b"a", b"b", b"c", b"e")]))
    run(store, delete(b"b"))
    request = txn(success=[put(b"d")])
    request.success.add(request_count=get(b"a", b"e"))
    assert run(store, request).responses[1].response_count.count == 2
    assert not Permissions([(b"a", b"e", Permission.WRITE)]).allows(footprint(request))
    assert Permissions([(b"a", b"e", Permission.READWRITE)]).allows(footprint(request))


# Leases that end with their keys


def key_ttl(lease_id: int) -> LeaseGrantRequest:
    return LeaseGrantRequest(ID=lease_id, TTL=60, ends_with_keys=True)


GRANTS = {
    "transaction": [txn(success=[key_ttl(7), put(b"a", b"1", lease=7)])],
    "separate grant": [key_ttl(7), put(b"a", b"1", lease=7)],
    "increment": [Increment(key=b"a", deltas=[1], lease_if_missing=key_ttl(7))],
}
REMOVALS = {
    "put": put(b"a"),
    "put on another lease": put(b"a", lease=8),
    "put batch": PutBatch(keys=[b"a", b"b"], values=[b"", b""]),
    "many puts": txn(success=[put(bytes([key])) for key in b"abcdefghij"]),
    "delete": delete(b"a"),
    "delete of a range": delete(b"\0", b"\0"),
    "nested delete": txn(success=[txn(success=[delete(b"a")])]),
}


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("how", GRANTS)
def test_lease_for_a_ttl_ends_with_its_last_key_after_a_renewal_a_restart_and_a_restore(store, how, removal):
    run_in_one_slot(store, grant(8), *GRANTS[how], *(put(b"other/%d" % n) for n in range(10)), UpdateLeases(renew=[7]))
    restart_leases(store._connection, clock_ms=0)
    store = crash_and_reopen(store)
    assert (store.leases.all(), store.leases.remaining_s(7)) == ([Lease(7, 60), Lease(8, 60)], 59)
    assert store.leases.due(59_000, count_max=9) == []
    run(store, REMOVALS[removal])
    assert (store.leases.all(), store.leases.count) == ([Lease(8, 60)], 1)


def test_lease_for_a_ttl_lasts_while_it_has_a_key(store):
    run(store, txn(success=[key_ttl(7), put(b"a", lease=7), put(b"b", lease=7)]))
    for request in delete(b"a"), put(b"b", ignore_lease=True), txn(success=[delete(b"b"), put(b"c", lease=7)]):
        run(store, request)
        assert store.leases.all() == [Lease(7, 60)]
    result = run(store, PutBatch(keys=[b"c", b"d"], values=[b"", b""], leases=[0, 7]))  # as if sent one by one
    assert (to_model_format(result.rejections[1]), store.leases.all()) == (LEASE_NOT_FOUND, [])
