"""Recording client operations for the linearizability checker."""

from dataclasses import replace

import pytest
from kvsim.linearizability.history import Operation, Recorder, Unknown
from kvsim.linearizability.model import Delete, Put, Response

from tests.sim.linearizability.histories import KEY, VALUE, put
from tests.sim.linearizability.without_logs import check


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"returned_at": None}, "must have an unknown outcome"),
        ({"returned_at": -1}, "is before"),
        ({"session": 4}, "set together"),  # a session id needs a sequence number, which identifies retries
        ({"action": Delete(KEY)}, "requires 'count'"),  # the response lacks the number of deleted keys
    ],
)
def test_inconsistent_operation_is_rejected(fields, message):
    with pytest.raises(ValueError, match=message):
        replace(put(VALUE, during=(0, 1), revision=2), **fields)


def test_recorder_reports_pending_operations_as_unknown():
    recorder = Recorder()
    first = recorder.record_invocation("a", Put(b"k", b"v"), at=0)
    recorder.record_invocation("b", Put(b"k", b"w"), at=0.5)
    recorder.record_return(first, Response(revision=3), at=1)
    history = recorder.history()

    assert history.operations == [
        Operation("a", invoked_at=0, returned_at=1, action=Put(b"k", b"v"), outcome=Response(revision=3)),
        Operation("b", invoked_at=0.5, returned_at=None, action=Put(b"k", b"w"), outcome=Unknown("pending")),
    ]
    assert check(history).ok, "the pending write accounts for revision 2"
    with pytest.raises(KeyError):
        recorder.record_return(first, Response(revision=3), at=2)
