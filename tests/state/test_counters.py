"""The limits, permissions and deduplication of the `Increment` command."""

import pytest
from kvproto.command_pb2 import Entry, Increment, OpenRetrySession
from kvproto.etcd.rpc_pb2 import NOSPACE, AlarmRequest, Permission

from kvstore.state.permissions import Permissions
from kvstore.state.results import Rejection
from tests.state.helpers import batch, crash_and_reopen, run


def increment(store, key: bytes, deltas: list[int], **fields: int):
    store.begin_applying()
    (result,) = store.apply(store.applied_end, batch(Entry(increment=Increment(key=key, deltas=deltas), **fields)))
    store.commit_to_sqlite()
    return result


def test_retry_gets_the_first_values_after_a_restart(store):
    session = run(store, OpenRetrySession()).session
    first = increment(store, b"n", [2, 3], session=session, sequence=1)
    store = crash_and_reopen(store)
    assert increment(store, b"n", [2, 3], session=session, sequence=1) == first
    assert (list(first.values), store.get(b"n")[0], store.revision) == ([2, 5], b"5", 3)


def test_stored_increment_with_several_deltas_makes_a_revision_for_each_that_fits(store):
    result = increment(store, b"n", [2, 2**63 - 1, 3])
    assert (list(result.values), list(result.overflowed)) == ([2, 2, 5], [1])
    assert (store.get(b"n")[0], store.revision) == (b"5", 3)


def test_empty_key_is_rejected(store):
    assert isinstance(increment(store, b"", [1]), Rejection)
    assert store.revision == 1


def test_nospace_blocks_increments(store):
    run(store, AlarmRequest(action=AlarmRequest.ACTIVATE, alarm=NOSPACE))
    assert "space exceeded" in increment(store, b"n", [1]).message


@pytest.mark.parametrize("kind", [Permission.READ, Permission.WRITE, Permission.READWRITE])
def test_increment_needs_both_permissions(kind):
    permissions = Permissions([(b"n", b"", kind)])
    assert permissions.allows(Increment(key=b"n")) == (kind == Permission.READWRITE)
    assert not permissions.allows(Increment(key=b"other"))
