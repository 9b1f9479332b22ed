"""A read-only transaction of plain gets takes a short cut, which must answer as a logged transaction does."""

import pytest
from kvproto.etcd.rpc_pb2 import RequestOp, TxnRequest

from kvstore.state.errors import LimitExceeded
from kvstore.state.store import Store
from tests.state.helpers import delete, footprint, get, grant, put, read_txn, run

KEYS = [b"leased", b"absent", b"empty", b"deleted", b"twice", b"leased"]


def gets(keys: list[bytes], **options: object) -> TxnRequest:
    return TxnRequest(success=[RequestOp(request_range=get(key, **options)) for key in keys])


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"limit": 1, "serializable": True, "sort_order": "DESCEND", "sort_target": "VALUE"},
        {"revision": 3},
        {"keys_only": True},
        {"count_only": True},
        {"min_mod_revision": 4},
        {"max_create_revision": 3},
    ],
    ids=str,
)
def test_response_is_that_of_a_logged_transaction(store: Store, options: dict[str, object]) -> None:
    writes = [grant(7), put(b"leased", b"v", lease=7), put(b"twice", b"1"), put(b"empty", b""), put(b"deleted")]
    for write in [*writes, put(b"twice", b"2"), delete(b"deleted")]:
        run(store, write)

    assert read_txn(store, gets(KEYS, **options)) == run(store, gets(KEYS, **options))


def test_small_values_are_read_in_one_step(store: Store) -> None:
    run(store, put(b"key", bytes(256)))
    assert len(list(store.read_txn_in_steps(footprint(gets([b"key"] * 100))))) == 1


def test_large_values_are_read_in_steps_and_within_the_limit(store: Store) -> None:
    run(store, put(b"key", bytes(1 << 20)))
    assert len(list(store.read_txn_in_steps(footprint(gets([b"key"] * 10))))) >= 10
    with pytest.raises(LimitExceeded):
        read_txn(store, gets([b"key"] * 20))
