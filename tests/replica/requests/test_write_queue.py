"""The queue of pending writes: order, cancellation and forwards. `test_writes.py` covers the limits of a batch."""

from math import inf

import pytest
from kvproto.command_pb2 import CommandBatch

from kvstore.paxos.types import AcceptorId
from kvstore.replica.requests.write_queue import ReceivedForward, Write, WriteQueue
from tests.replica.cluster import put


def queue_of(keys: str, *, unwanted: str = "") -> WriteQueue:
    queue = WriteQueue(requests_max=3, bytes_max=999)
    for key in keys:
        queue.add(write := Write(put(key)))
        write.is_wanted = key not in unwanted
    return queue


def drain(queue: WriteQueue) -> list[bytes]:
    batches = [
        b"".join(entry.put.key for entry in taken.batch.entries) for taken in iter(lambda: queue.take(0.0), None)
    ]
    assert queue.request_count == queue.forwarded_count == 0
    return batches


def test_put_back_inserts_at_head_in_order() -> None:
    queue = queue_of("abcd")
    queue.put_back(queue.take(0.0).local[1:])
    assert queue.request_count == 3
    assert drain(queue) == [b"bcd"]


def test_unwanted_writes_take_no_room_in_a_batch() -> None:
    assert drain(queue_of("abcdefg", unwanted="acg")) == [b"bde", b"f"]


def test_purge_removes_unwanted_writes() -> None:
    queue = queue_of("abc", unwanted="b")
    queue.purge()
    assert queue.request_count == 2
    assert drain(queue) == [b"ac"]


def test_taking_the_forwards_leaves_the_local_writes() -> None:
    queue = queue_of("a")
    queue.add(forward := ReceivedForward(AcceptorId(2), 1, CommandBatch(entries=[put("x"), put("y")])))
    queue.add(Write(put("b")))
    assert (queue.request_count, queue.forwarded_count) == (4, 2)
    assert queue.take_received_forwards() == [forward]
    assert drain(queue) == [b"ab"]


@pytest.mark.parametrize(
    ("keys", "in_flight", "is_log_syncing", "is_due"),
    [
        ("a", 1, False, True),
        ("a", 2, False, False),
        ("a", 1, True, False),
        ("a", 0, True, True),
        ("abc", 9, True, True),
    ],
)
def test_small_batch_grows_behind_earlier_ones(
    keys: str, in_flight: int, *, is_log_syncing: bool, is_due: bool
) -> None:
    queue = queue_of("xyz" + keys)
    queue.take(0.0)
    due_at = queue.due_at(in_flight=in_flight, round_trip_s=0, is_log_syncing=is_log_syncing)
    assert due_at == -inf if is_due else 0 < due_at < 0.1
