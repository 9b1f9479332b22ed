"""What a node remembers of writes that are resent, cancelled or decided twice."""

from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import PutResponse
from kvproto.status import Code

from kvstore.replica.requests.abandoned import AbandonedWrites
from kvstore.replica.requests.writes import WriteTracker
from kvstore.state.results import Rejection, RetrySessionOpened
from tests.replica.cluster import put, replica_config, session_put


def open_own_session(tracker: WriteTracker) -> None:
    batch = tracker.queue.take(0.0).batch
    for session in (1, 2):  # the request may be decided twice
        tracker.on_applied(batch, [RetrySessionOpened(session)])


@pytest.fixture
def tracker() -> WriteTracker:
    return WriteTracker(replica_config(), window=64)


def test_ordinary_rejection_of_a_resent_write_is_certain(tracker: WriteTracker) -> None:
    tracker.add(put("k"))
    open_own_session(tracker)
    tracker.resend([tracker.queue.take(0.0)])
    rejection = Rejection(Code.NOT_FOUND, "no such lease")
    tracker.on_applied(tracker.queue.take(0.0).batch, [rejection])
    assert [response.result for response in tracker.responses] == [rejection]


def test_write_that_was_never_sent_is_not_abandoned_and_does_not_stay_queued(tracker: WriteTracker) -> None:
    tracker.attach(1)
    tracker.submit(1, [session_put(1, sequence, "k") for sequence in range(1, 2000)])
    tracker.detach(1)
    assert not tracker.abandoned
    assert not tracker.queue.request_count


def test_entry_without_a_session_is_not_resent(tracker: WriteTracker) -> None:
    tracker.submit_without_deduplication(put("k"))
    tracker.resend([tracker.queue.take(0.0)])
    assert tracker.queue.take(0.0) is None


@pytest.mark.parametrize("kind", ["write", "abandoned write", "new session"])
def test_forward_can_time_out_until_its_entry_is_applied(tracker: WriteTracker, kind: str) -> None:
    tracker.attach(1)
    if kind == "new session":
        tracker.open_session()
    else:
        tracker.submit(1, [session_put(1, 1, "k")])
    tracker.forwards.track(tracker.queue.take(0.0).local, 0.0)
    if kind == "abandoned write":
        tracker.detach(1)
    tracker.on_applied(CommandBatch(), [])
    tracker.forget_applied_forwards()
    assert tracker.forwards.unanswered


def test_applied_forward_is_released_while_later_writes_are_pending(tracker: WriteTracker) -> None:
    tracker.attach(1)
    tracker.submit(1, [session_put(1, 1, "k")])
    forward = tracker.queue.take(0.0)
    tracker.forwards.track(forward.local, 0.0)
    tracker.submit(1, [session_put(1, 2, "k")])
    tracker.on_applied(forward.batch, [PutResponse()])
    tracker.forget_applied_forwards()
    assert not tracker.forwards.unanswered


def test_caller_is_charged_until_all_its_abandoned_writes_have_settled() -> None:
    abandoned, callback = AbandonedWrites(), Mock()
    entries = [session_put(1, sequence, "k") for sequence in (1, 2)]
    for entry in entries:
        abandoned.add(entry)
    abandoned.when_settled(callback)
    for entry in entries:
        callback.assert_not_called()
        abandoned.settle(entry)
    callback.assert_called_once()
