"""`OutboundQueue`: its limits, and which messages it drops when it is full.

A full queue of consensus messages (votes, heartbeats) drops the oldest, because the newest matter most. A full queue of
bulk messages (catch-up data, forwarded writes) drops the new one, because later messages build on earlier ones.
"""

from collections import deque

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.peers.transport.handshake import Channel
from kvstore.peers.transport.link import OutboundQueue
from tests.peers.transport.messages import HYPOTHESIS_SETTINGS


def make_queue(channel: Channel, *, messages_max: int = 3, bytes_max: int = 100) -> OutboundQueue:
    return OutboundQueue(channel, messages_max=messages_max, bytes_max=bytes_max)


def drain(queue: OutboundQueue) -> list[bytes]:
    return queue.take(bytes_max=1 << 30)


def test_large_message_evicts_only_as_much_as_needed() -> None:
    queue = make_queue(Channel.CONSENSUS, messages_max=10, bytes_max=100)
    for letter in (b"a", b"b", b"c"):
        queue.push(letter * 30)

    queue.push(b"d" * 60)

    assert drain(queue) == [b"c" * 30, b"d" * 60]
    assert queue.dropped == 2


@pytest.mark.parametrize("channel", Channel)
def test_oversized_message_fits_empty_queue(channel: Channel) -> None:
    queue = make_queue(channel, bytes_max=10)

    queue.push(b"x" * 50)

    assert queue.take(bytes_max=1) == [b"x" * 50]
    assert queue.dropped == 0


@HYPOTHESIS_SETTINGS
@given(
    channel=st.sampled_from(Channel),
    messages_max=st.integers(1, 5),
    bytes_max=st.integers(0, 60),
    steps=st.lists(
        st.integers(0, 40).map(lambda size: ("push", size)) | st.integers(0, 80).map(lambda size: ("take", size)),
        max_size=40,
    ),
)
def test_queue_matches_model(channel: Channel, messages_max: int, bytes_max: int, steps: list[tuple[str, int]]) -> None:
    queue = make_queue(channel, messages_max=messages_max, bytes_max=bytes_max)
    model: deque[bytes] = deque()
    pushed = taken = 0

    def is_full(model: deque[bytes], size: int) -> bool:
        return bool(model) and (len(model) >= messages_max or sum(map(len, model)) + size > bytes_max)

    for step, (operation, size) in enumerate(steps):
        if operation == "push":
            message = bytes([step]) * size
            pushed += 1
            queue.push(message)
            while channel is Channel.CONSENSUS and is_full(model, size):
                model.popleft()
            if not is_full(model, size):
                model.append(message)
        else:
            batch = queue.take(bytes_max=size)
            assert batch == [model.popleft() for _ in batch]
            assert sum(map(len, batch)) <= size or len(batch) == 1
            assert not model or sum(map(len, batch)) + len(model[0]) > size, "the batch could have been larger"
            taken += len(batch)
        assert len(queue) == len(model) <= messages_max
        assert queue.size_bytes == sum(map(len, model))
        assert queue.size_bytes <= bytes_max or len(queue) == 1
        assert pushed == taken + len(queue) + queue.dropped

    assert drain(queue) == list(model)
