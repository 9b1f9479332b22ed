"""Lease grants, key attachment, revocation and expiry in the state machine.

`grant(7)` grants lease 7 for 60 s. An entry with the `session` and `sequence` of an earlier one is a retry. A ballot is
written as (round, acceptor id). `to_model_format` converts a rejection to (status name, message).
`run` applies one command in a slot of its own, and `run_in_one_slot` applies several in one slot.
"""

import pytest
from kvproto.command_pb2 import CommandBatch, ExpireLeases, OpenSession
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader

from kvstore.state import Lease, LeasesExpired
from tests.state.helpers import (
    apply_batches,
    batch,
    crash_and_reopen,
    delete,
    entry,
    get,
    grant,
    lease_keys,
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
    assert (store.leases(), store.lease(7), store.lease(8)) == ([Lease(7, 60)], Lease(7, 60), None)


@pytest.mark.parametrize(("ttl_s", "granted"), [(-(2**63), 2), (0, 2), (1, 2), (3, 3), (9_000_000_000, 9_000_000_000)])
def test_ttl_is_raised_to_the_minimum(store, ttl_s, granted):
    lease = run(store, grant(7, ttl_s))
    assert lease == LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=granted)


def test_grant_rejects_huge_ttl_and_zero_id(store):
    assert to_model_format(run(store, grant(7, 9_000_000_001))) == ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
    assert to_model_format(run(store, grant(0))) == LEASE_NOT_FOUND
    assert store.leases() == []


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
    changes = store.changes(from_revision=8, rows_max=100, bytes_max=100)
    assert [(c.revision, c.version, c.key) for c in changes] == [(8, 0, bytes([key])) for key in b"abcde"]
    assert store.range(get(b"\0", b"\0")).count == 1
    assert (store.leases(), lease_keys(store, 7)) == ([], [])
    assert to_model_format(run(store, revoke(7))) == LEASE_NOT_FOUND


def test_revoking_empty_lease_keeps_revision(store):
    run(store, grant(7))
    assert run(store, revoke(7)).header.revision == store.revision == 1


def test_each_expired_lease_takes_one_revision(store):
    """Unknown and repeated ids are ignored."""
    for lease in (7, 8, 9):
        run_in_one_slot(store, grant(lease), put(b"of %d" % lease, lease=lease))
    assert run(store, ExpireLeases(ids=[8, 5, 8, 7])) == LeasesExpired((8, 7))
    changes = store.changes(from_revision=5, rows_max=100, bytes_max=100)
    assert [(c.revision, c.key) for c in changes] == [(5, b"of 8"), (6, b"of 7")]
    assert store.leases() == [Lease(9, 60)]


def test_lease_is_usable_in_the_slot_that_grants_it(store):
    results = run_in_one_slot(store, grant(7), txn(success=[put(b"a", lease=7), put(b"b", lease=7)]), revoke(7))
    assert results[2].header.revision == 3
    assert store.range(get(b"a")).count == 0


def test_lease_changes_cover_only_the_slots_since_begin_applying(store):
    """`run` and `apply_batches` each call `begin_applying` once. A TTL of 0 reports a revoked lease."""
    run(store, grant(1))
    apply_batches(
        store, batch(entry(grant(7)), entry(grant(8)), entry(revoke(1))), batch(entry(revoke(8)), entry(grant(9, 5)))
    )
    assert sorted(store.take_lease_changes()) == [Lease(1, 0), Lease(7, 60), Lease(8, 0), Lease(9, 5)]
    assert store.take_lease_changes() == []


def test_retried_lease_request_gets_cached_response(store):
    session = run(store, OpenSession()).session
    requests = (grant(7), revoke(7), ExpireLeases(ids=[7]))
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
    assert (again.leases(), lease_keys(again, 7)) == ([Lease(7, 60)], [b"a"])
    run(again, revoke(7))
    assert again.range(get(b"a")).count == 0


def test_crash_discards_uncommitted_grant(store):
    store.begin_applying()
    store.apply(0, batch(entry(grant(7)), entry(put(b"a", lease=7))))
    store = crash_and_reopen(store)
    assert (store.leases(), lease_keys(store, 7), store.take_lease_changes()) == ([], [], [])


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


def batch_in_ballot(ballot, command):
    """Return a batch with `command`, as proposed by the leader of `ballot`."""
    return CommandBatch(entries=[entry(command)], origin={"round": ballot[0], "acceptor_id": ballot[1]})


def test_expiry_from_stale_ballot_is_ignored(store):
    """A later leader may have renewed the lease, which leaves no trace in the log."""
    apply_batches(store, batch_in_ballot((3, 1), grant(7)), batch_in_ballot((3, 2), put(b"a")))
    assert store.highest_ballot == (3, 2)
    assert apply_batches(store, batch_in_ballot((3, 1), ExpireLeases(ids=[7]))) == [LeasesExpired(())]
    again = crash_and_reopen(store)
    assert again.highest_ballot == (3, 2)
    assert apply_batches(again, batch_in_ballot((2, 9), ExpireLeases(ids=[7]))) == [LeasesExpired(())]
    assert apply_batches(again, batch_in_ballot((3, 2), ExpireLeases(ids=[7]))) == [LeasesExpired((7,))]


def test_expiry_skips_regranted_id(store):
    """Slot 2 grants the id again. An expiry proposed before the leader applied slot 2 refers to the earlier lease.

    `applied_end` is the first slot that the leader had not applied when it proposed the expiry.
    """
    apply_batches(store, *(batch(entry(command)) for command in (grant(7), revoke(7), grant(7))))
    assert run(store, ExpireLeases(ids=[7], applied_end=2)) == LeasesExpired(())
    assert run(store, ExpireLeases(ids=[7], applied_end=3)) == LeasesExpired((7,))
