"""Leases: grants, the keys that go with them, and their end."""

import sqlite3

import pytest
from kvproto.command_pb2 import ExpireLeases, OpenSession
from kvproto.etcd.rpc_pb2 import LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader

from kvstore.state import Lease, LeasesExpired, Store
from tests.state.helpers import (
    apply_batches,
    batch,
    crash_and_reopen,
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

LEASE_EXISTS = ("FAILED_PRECONDITION", "etcdserver: lease already exists")
LEASE_NOT_FOUND = ("NOT_FOUND", "etcdserver: requested lease not found")


def test_a_lease_is_granted_once():
    store = new_store()
    assert run(store, grant(7, 60)) == LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=60)
    assert normalize(run(store, grant(7, 5))) == LEASE_EXISTS
    assert (store.leases(), store.lease(7), store.lease(8)) == ([Lease(7, 60)], Lease(7, 60), None)


@pytest.mark.parametrize(("asked", "granted"), [(-(2**63), 2), (0, 2), (1, 2), (3, 3), (9_000_000_000, 9_000_000_000)])
def test_a_lease_lives_two_seconds_at_least(asked, granted):
    lease = run(new_store(), grant(7, asked))
    assert lease == LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=granted)


def test_what_cannot_be_granted():
    store = new_store()
    assert normalize(run(store, grant(7, 9_000_000_001))) == ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
    assert normalize(run(store, grant(0))) == LEASE_NOT_FOUND
    assert store.leases() == []


def test_a_key_goes_with_the_lease_of_its_newest_put():
    """Puts attach and detach, deletes detach, ``ignore_lease`` keeps."""
    store = new_store()
    apply_batches(store, *(batch(entry(grant(lease))) for lease in (7, -8)))
    for key in (b"stays", b"moves", b"freed", b"deleted"):
        run(store, put(key, lease=7))
    run(store, put(b"moves", lease=-8))
    run(store, put(b"freed"))
    run(store, delete(b"deleted"))
    run(store, put(b"stays", b"new", ignore_lease=True))
    assert (store.lease_keys(7), store.lease_keys(-8)) == ([b"stays"], [b"moves"])
    assert store.range(get(b"moves")).kvs[0].lease == -8
    assert normalize(run(store, put(b"a", lease=9))) == LEASE_NOT_FOUND
    assert normalize(run(store, txn(success=[put(b"a"), put(b"b", lease=9)]))) == LEASE_NOT_FOUND
    assert store.range(get(b"a")).count == 0


def test_all_keys_of_a_revoked_lease_go_in_one_revision_and_in_their_order(monkeypatch):
    monkeypatch.setattr("kvstore.state.revisions._PAGE", 2)
    store = new_store()
    run(store, grant(7))
    for key in (b"c", b"a", b"e", b"b", b"d"):
        run(store, put(key, lease=7))
    run(store, put(b"other"))
    assert run(store, revoke(7)) == LeaseRevokeResponse(header=ResponseHeader(revision=8))
    changes = store.changes(from_revision=8, rows_max=100, bytes_max=100)
    assert [(c.revision, c.version, c.key) for c in changes] == [(8, 0, bytes([key])) for key in b"abcde"]
    assert store.range(get(b"\0", b"\0")).count == 1
    assert (store.leases(), store.lease_keys(7)) == ([], [])
    assert normalize(run(store, revoke(7))) == LEASE_NOT_FOUND


def test_a_lease_without_keys_ends_without_a_revision():
    store = new_store()
    run(store, grant(7))
    assert run(store, revoke(7)).header.revision == store.revision == 1


def test_expired_leases_go_in_a_revision_each():
    """What the leader names may have been revoked meanwhile, or named twice."""
    store = new_store()
    for lease in (7, 8, 9):
        apply_batches(store, batch(entry(grant(lease)), entry(put(b"of %d" % lease, lease=lease))))
    assert run(store, ExpireLeases(ids=[8, 5, 8, 7])) == LeasesExpired((8, 7))
    changes = store.changes(from_revision=5, rows_max=100, bytes_max=100)
    assert [(c.revision, c.key) for c in changes] == [(5, b"of 8"), (6, b"of 7")]
    assert store.leases() == [Lease(9, 60)]


def test_a_lease_works_within_the_turn_and_the_slot_that_grants_it():
    store = new_store()
    answers = apply_batches(
        store, batch(entry(grant(7)), entry(txn(success=[put(b"a", lease=7), put(b"b", lease=7)])), entry(revoke(7)))
    )
    assert answers[2].header.revision == 3
    assert store.range(get(b"a")).count == 0


def test_the_leaders_timers_learn_what_a_turn_granted_and_ended():
    """Once each; nobody has to ask."""
    store = new_store()
    run(store, grant(1))
    apply_batches(
        store, batch(entry(grant(7)), entry(grant(8)), entry(revoke(1))), batch(entry(revoke(8)), entry(grant(9, 5)))
    )
    assert sorted(store.take_lease_changes()) == [(1, 0), (7, 60), (8, 0), (9, 5)]
    assert store.take_lease_changes() == []


def test_a_retried_request_gets_its_first_answer():
    """A lease that was granted is granted, whoever asks again (L12)."""
    store = new_store()
    session = run(store, OpenSession()).session
    requests = (grant(7), revoke(7), ExpireLeases(ids=[7]))
    first = [run(store, request, session=session, sequence=n) for n, request in enumerate(requests, start=1)]
    again = [run(store, request, session=session, sequence=n) for n, request in enumerate(requests, start=1)]
    assert first == again == [
        LeaseGrantResponse(header=ResponseHeader(revision=1), ID=7, TTL=60),
        LeaseRevokeResponse(header=ResponseHeader(revision=1)),
        LeasesExpired(()),
    ]  # fmt: skip


def test_leases_survive_reopening():
    connection = sqlite3.connect(":memory:")
    store = Store(connection)
    apply_batches(store, batch(entry(grant(7)), entry(put(b"a", lease=7))))
    again = Store(connection)
    assert (again.leases(), again.lease_keys(7)) == ([Lease(7, 60)], [b"a"])
    run(again, revoke(7))
    assert again.range(get(b"a")).count == 0


def test_a_rolled_back_turn_grants_nothing():
    store = new_store()
    store.begin()
    store.apply(0, batch(entry(grant(7)), entry(put(b"a", lease=7))))
    store = crash_and_reopen(store)
    assert (store.leases(), store.lease_keys(7), store.take_lease_changes()) == ([], [], [])


def test_the_state_hash_tells_leases_apart():
    digests = set()
    for commands in ([grant(7)], [grant(-7)], [grant(7, 61)], [grant(7), revoke(7)], [grant(7), grant(8)]):
        store = new_store()
        apply_batches(store, batch(*map(entry, commands)))
        digests.add(store.state_hash)
    assert len(digests) == 5


def test_compares_see_the_lease():
    store = new_store()
    apply_batches(store, batch(entry(grant(7)), entry(put(b"a", lease=7))))
    held = txn(success=[put(b"b")])
    held.compare.add(key=b"a", target="LEASE", lease=7)
    assert run(store, held).succeeded


def led(leadership, command):
    """A slot that was proposed in this (round, node)."""
    made = batch(entry(command))
    made.origin.round, made.origin.node_id = leadership
    return made


def test_an_expiry_of_an_earlier_leadership_ends_nothing():
    """A later leader may have renewed the lease, which leaves no trace in the log."""
    connection = sqlite3.connect(":memory:")
    store = Store(connection)
    apply_batches(store, led((3, 1), grant(7)), led((3, 2), put(b"a")))
    assert store.highest_ballot == (3, 2)
    assert apply_batches(store, led((3, 1), ExpireLeases(ids=[7]))) == [LeasesExpired(())]
    again = Store(connection)
    assert again.highest_ballot == (3, 2)
    assert apply_batches(again, led((2, 9), ExpireLeases(ids=[7]))) == [LeasesExpired(())]
    assert apply_batches(again, led((3, 2), ExpireLeases(ids=[7]))) == [LeasesExpired((7,))]


def test_an_expiry_spares_what_was_granted_again_behind_its_leaders_back():
    store = new_store()
    apply_batches(store, *(batch(entry(command)) for command in (grant(7), revoke(7), grant(7))))
    assert run(store, ExpireLeases(ids=[7], applied_end=2)) == LeasesExpired(())
    assert run(store, ExpireLeases(ids=[7], applied_end=3)) == LeasesExpired((7,))
