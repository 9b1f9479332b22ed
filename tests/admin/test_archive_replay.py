"""Replaying a slot up to a revision inside an entry that makes several."""

import pytest
from kvproto.command_pb2 import Increment, OpenRetrySession, PutBatch, UpdateLeases
from kvproto.etcd.rpc_pb2 import LeaseGrantRequest, PutRequest, RangeRequest

from kvstore.admin.archive import _entries_up_to, _StandIn
from tests.state.helpers import apply_batches, batch, entry, let_leases_become_due, new_store, run

LARGEST = 2**63 - 1


def prepare():
    store = new_store()
    session = run(store, OpenRetrySession()).session
    for lease in range(1, 6):
        run(store, LeaseGrantRequest(ID=lease, TTL=5))
        if lease != 2:
            run(store, PutRequest(key=b"leased%d" % lease, value=b"text", lease=lease))
    let_leases_become_due(store)
    first = entry(Increment(key=b"n", deltas=[1]), session=session, sequence=1)
    return store, batch(
        first,
        first,  # a retry
        entry(Increment(key=b"n", deltas=[LARGEST]), session=session, sequence=2),
        entry(Increment(key=b"leased1", deltas=[1])),
        entry(Increment(key=b"", deltas=[1])),
        entry(UpdateLeases(renew=[3], expire=[1, 2, 3, 4, 5])),
        entry(PutBatch(keys=[b"a", b"b"], values=[b"1", b"2"]), session=session, sequence=3),
    )


@pytest.mark.parametrize("count", range(1, 7))
def test_every_revision_equals_the_history_of_the_whole_slot(count):
    (whole, commands), (cut, _) = prepare(), prepare()
    revision = cut.revision + count
    apply_batches(whole, commands)
    apply_batches(cut, _StandIn(commands, entries=_entries_up_to(commands, cut, revision)))
    everything = {"key": b"\0", "range_end": b"\0"}
    assert cut.revision == revision
    assert cut.range(RangeRequest(**everything)).kvs == whole.range(RangeRequest(revision=revision, **everything)).kvs
