"""Every way to check a request gives the same answer, for every kind of request and of permission."""

from itertools import combinations, product

import pytest
from kvproto.command_pb2 import Entry, Increment, OpenRetrySession, PutBatch
from kvproto.etcd.rpc_pb2 import Compare, RequestOp, TxnRequest

from kvstore.state.auth.access_control import AccessDenied
from kvstore.state.auth.permissions import KeySet
from kvstore.state.mvcc.stamps import NO_AUTHOR
from kvstore.state.results import Rejection
from kvstore.state.resumable import finish
from kvstore.state.transactions.intervals import interval
from tests.state.accounts import auth_entry, enable_auth
from tests.state.helpers import (
    apply_batches,
    batch,
    compact,
    delete,
    entry,
    footprint,
    get,
    grant,
    put,
    revoke,
    run,
    txn,
)

LEASE_ID = 7


def requests_on(key: bytes) -> list[tuple[object, set[str]]]:
    """Return requests, each with the access to `key` that it needs. The lease has that key."""
    read, write, both = {"read"}, {"write"}, {"read", "write"}
    operations = [
        (get(key), read),
        (put(key), write),
        (put(key, prev_kv=True), both),
        (put(b"a/other", lease=LEASE_ID), write),
        (delete(key), write),
        (delete(key, prev_kv=True), both),
        (txn(compare=[Compare(key=key)]), read),
        (TxnRequest(success=[RequestOp(request_count=get(key))]), read),
        (TxnRequest(success=[RequestOp(request_increment={"key": key, "delta": 1})]), both),
        (TxnRequest(success=[RequestOp(request_lease_grant=grant(8))]), set()),
    ]
    transactions = [(txn(failure=[operation]), needs) for operation, needs in operations]
    return [
        *operations,
        *transactions,
        *((footprint(request), needs) for request, needs in transactions),
        (Increment(key=key), both),
        (PutBatch(keys=[b"a/other", key]), write),
        (PutBatch(keys=[b"a/other"], leases=[LEASE_ID]), write),
        (revoke(LEASE_ID), write),
        (grant(8), set()),
        (compact(1), {"root"}),
    ]


def passes(check, *arguments, **options) -> bool:
    try:
        if steps := check(*arguments, **options):
            finish(steps)
    except AccessDenied:
        return False
    return True


@pytest.mark.parametrize(
    ("user", "key", "granted"),
    [
        ("alice", b"a/k", {"read", "write"}),
        ("alice", b"r/k", {"read"}),
        ("alice", b"w/k", {"write"}),
        ("alice", b"b/k", set()),
        ("root", b"b/k", {"read", "write", "root"}),
    ],
)
def test_request_is_permitted_exactly_if_its_access_is_granted(store, user, key, granted):
    commands = grant(LEASE_ID), put(b"a/first", lease=LEASE_ID), put(key, lease=LEASE_ID)
    apply_batches(store, batch(*map(entry, commands), *enable_auth()))
    auth = store.auth
    principal = auth.users[user].id
    for request, needs in requests_on(key):
        assert passes(auth.check_in_steps, principal, request) == (needs <= granted), request
        assert auth.permits(principal, request) == (needs <= granted), request
    may_read = "read" in granted
    assert passes(auth.check, principal, footprint(txn(success=[get(key)]))) == may_read
    assert passes(auth.check_get, principal, key) == may_read
    assert passes(auth.check_lease, principal, LEASE_ID, read=True) == may_read
    assert auth.may_get(principal, [key]) == may_read
    assert auth.may_put(principal, [key]) == ("write" in granted)
    assert passes(auth.check_root, principal) == ("root" in granted)


def test_key_set_covers_a_range_exactly_if_it_has_all_its_keys():
    bounds = [b"a", b"b", b"c", b"d"]
    ranges = [*combinations(bounds, 2), *product(bounds, [b"", b"\0"])]
    samples = [bound + suffix for bound in bounds for suffix in (b"", b"x")]
    keys_of = {
        (start, end): {key for key in samples if key == start or (key > start and (end == b"\0" or key < end))}
        for start, end in ranges
    }
    for one, other in combinations(ranges, 2):
        key_set, keys = KeySet([interval(*one), interval(*other)]), keys_of[one] | keys_of[other]
        for asked in ranges:
            assert key_set.covers(*asked) == (keys_of[asked] <= keys), (one, other, asked)
        assert key_set.covers(b"c", b"c") == (b"c" in keys)
        assert not key_set.covers(b"c", b"b")


@pytest.mark.parametrize(
    ("operations", "is_read_only", "is_serializable", "read_keys"),
    [
        ([], True, False, []),
        ([get(b"k", serializable=True)], True, True, [b"k"]),
        ([get(b"k", serializable=True), get(b"l")], True, False, [b"k", b"l"]),
        ([get(b"k", b"l")], True, False, None),
        ([get(b"k")] * 100, True, False, None),
        ([put(b"k"), delete(b"l")], False, False, []),
        (
            [put(b"k", prev_kv=True), put(b"l", ignore_value=True), delete(b"m", prev_kv=True)],
            False,
            False,
            [b"k", b"l", b"m"],
        ),
        ([txn(success=[put(b"k")])], False, False, None),
    ],
)
def test_footprint_tells_what_a_transaction_may_read_and_write(operations, is_read_only, is_serializable, read_keys):
    found = footprint(txn(success=operations))
    assert (found.is_read_only, found.is_serializable, found.read_keys) == (is_read_only, is_serializable, read_keys)


@pytest.mark.parametrize(
    ("fields", "read_keys"), [({}, []), ({"target": "VALUE"}, [b"k"]), ({"range_end": b"l"}, None)]
)
def test_footprint_includes_the_values_that_are_compared(fields, read_keys):
    assert footprint(txn(compare=[Compare(key=b"k", **fields)])).read_keys == read_keys


@pytest.fixture
def secured(store):
    apply_batches(store, batch(*enable_auth()))
    return store


def test_put_batch_with_a_permitted_lease_is_still_authorized_and_applied_once(secured):
    alice = secured.auth.users["alice"].id
    session = run(secured, OpenRetrySession(), principal=alice).session
    run(secured, grant(LEASE_ID), principal=alice)
    for sequence, key in ((1, b"b/k"), (2, b"a/k"), (2, b"a/k")):
        puts = PutBatch(keys=[key], values=[b""], leases=[LEASE_ID])
        run(secured, puts, principal=alice, session=session, sequence=sequence)
    assert [(kv.key, kv.version) for kv in secured.range(get(b"a", b"c")).kvs] == [(b"a/k", 1)]


@pytest.mark.parametrize("user", ["root", "alice"])
def test_only_root_may_read_a_range_that_ends_before_its_start(secured, user):
    auth, request = secured.auth, get(b"a/2", b"a/1")
    principal = auth.users[user].id
    assert passes(auth.check, principal, request) == (user == "root")
    assert passes(auth.check_in_steps, principal, request) == (user == "root")
    assert auth.permits(principal, request) == (user == "root")


def is_refused(store, *changes: dict) -> bool:
    """Apply changes of users and roles, and return whether the last one is refused."""
    *earlier, last = apply_batches(store, batch(*(auth_entry(**change) for change in changes)))
    assert not any(isinstance(result, Rejection) for result in earlier)
    return isinstance(last, Rejection)


DISABLE = {"disable": {}}
DELETE_ROOT = {"user_delete": {"name": "root"}}
DEMOTE_ROOT = {"user_revoke_role": {"name": "root", "role": "root"}}


def grant_to_bob(**permission) -> dict:
    return {"role_grant_permission": {"name": "bob", "perm": permission}}


@pytest.mark.parametrize(
    "changes",
    [
        [DELETE_ROOT],
        [DEMOTE_ROOT],
        [DISABLE, DELETE_ROOT, {"enable": {}}],
        [DISABLE, DEMOTE_ROOT, {"enable": {}}],
        [DISABLE, {"store_token": {}}],
        *([{kind: {"name": name}}] for kind in ("user_add", "role_add") for name in ("", "bob")),
        [{"user_grant_role": {"user": "bob", "role": "missing"}}],
        [{"user_revoke_role": {"name": "bob", "role": "alice"}}],
        [{"role_revoke_permission": {"role": "bob", "key": b"other"}}],
        [grant_to_bob(key=b"")],
        [grant_to_bob(key=b"b", range_end=b"a")],
        [grant_to_bob(key=b"a", permType=9)],
    ],
    ids=str,
)
def test_invalid_change_of_users_and_roles_is_refused(secured, changes):
    assert is_refused(secured, *changes)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"role_grant_permission": {"name": "bob"}}, "etcdserver: permission not given"),
        (grant_to_bob(key=b""), "etcdserver: invalid auth management"),
    ],
)
def test_missing_permission_and_invalid_one_get_the_errors_of_etcd(secured, change, message):
    """etcd's Go client recognizes an error by its text."""
    (result,) = apply_batches(secured, batch(auth_entry(**change)))
    assert result.message == message


def test_nothing_grows_the_users_and_roles_beyond_their_limit(secured, monkeypatch):
    monkeypatch.setattr("kvstore.state.auth.access_control.USERS_AND_ROLES_BYTES_MAX", 0)
    assert is_refused(secured, {"user_add": {"name": "new"}})
    assert is_refused(secured, {"user_grant_role": {"user": "bob", "role": "alice"}})
    assert is_refused(secured, grant_to_bob(key=b"a"))


def test_root_role_need_not_be_added(store):
    assert not is_refused(store, {"user_add": {"name": "root"}}, {"user_grant_role": {"user": "root", "role": "root"}})


def test_repeated_change_counts_once_and_a_revocation_keeps_the_other_roles(secured):
    before, granting = secured.auth.revision, {"user_grant_role": {"user": "bob", "role": "alice"}}
    assert not is_refused(
        secured, granting, granting, DISABLE, DISABLE, {"user_revoke_role": {"name": "bob", "role": "bob"}}
    )
    assert (secured.auth.revision, secured.auth.users["bob"].roles) == (before + 3, ["alice"])


@pytest.mark.parametrize(("last_key", "is_permitted"), [(b"a/k", True), (b"forbidden", False)])
def test_transaction_as_long_as_etcd_allows_gets_an_answer_at_once(secured, last_key, is_permitted):
    """Without an answer, a transaction that will be denied counts against the estimate of the quota."""
    auth, request = secured.auth, txn(success=[*[get(b"a/k")] * 127, put(last_key)])
    assert auth.permits(auth.users["alice"].id, request) is is_permitted


def test_caches_and_quick_checks_are_bounded(secured, monkeypatch):
    monkeypatch.setattr("kvstore.state.auth.access_control._CACHE_MAX", 1)
    monkeypatch.setattr("kvstore.state.auth.access_control._QUICK_CHECK_STEPS", 0)
    auth = secured.auth
    assert auth.permits(auth.users["alice"].id, footprint(txn(success=[get(b"a/k")] * 100))) is None
    auth.permissions(auth.users["bob"].id)
    assert len(auth._permissions) == 1
    assert not is_refused(secured, {"store_token": {}}, DISABLE)
    assert not auth._tokens_by_expiry


def test_commands_of_a_newer_release_pass_the_check_and_are_left_to_the_executor(secured):
    assert passes(secured.auth.authorize, Entry())
    assert passes(secured.auth.check_in_steps, secured.auth.users["bob"].id, TxnRequest(success=[RequestOp()]))


def test_write_names_its_user_only_while_authentication_is_on(secured):
    alice = secured.auth.users["alice"].id
    write = entry(put(b"a/k"), principal=alice)
    apply_batches(secured, batch(write))
    assert secured.stamps.author == alice
    apply_batches(secured, batch(write, auth_entry(**DISABLE), write))
    assert secured.stamps.author == NO_AUTHOR
