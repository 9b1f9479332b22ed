"""The interval that a leader writes into each batch, and the slot at which that interval began."""

from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import Origin

from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Noop, Payload
from kvstore.replica.requests.stopwatch import Downtime, Stopwatch


def stopwatch_of(*, leader: int | None = 2, downtime: Downtime | None = None) -> Stopwatch:
    return Stopwatch(Mock(leader=leader, decided_end=5), Mock(leases=Mock(tick_ms=10_000)), downtime)


def stamp(stopwatch: Stopwatch, now: float) -> tuple[int, int]:
    origin = Origin()
    stopwatch.stamp(origin, now)
    return origin.elapsed_ms, origin.decided_end


@pytest.mark.parametrize(
    ("decided", "leader", "expected"),
    [
        pytest.param(DecidedValue(5, Payload(b""), None), 2, (1000, 5), id="another leader's batch"),
        pytest.param(DecidedValue(5, Payload(b""), None), None, (3000, 5), id="replayed batch"),
        pytest.param(DecidedValue(5, Payload(b""), 1), 2, (3000, 6), id="own batch"),
        pytest.param(DecidedValue(5, Noop(), None), 2, (3000, 6), id="no-op"),
        pytest.param(DecidedValue(6, Noop(), None), 2, (3000, 5), id="no-op after an unseen slot"),
    ],
)
def test_no_time_is_counted_twice_or_lost(decided: DecidedValue, leader: int | None, expected: tuple[int, int]) -> None:
    stopwatch = stopwatch_of(leader=leader)
    assert stamp(stopwatch, 10.0) == (0, 0)
    stopwatch.on_decided([decided], 12.0)
    assert stamp(stopwatch, 13.0) == expected


@pytest.mark.parametrize(("slot", "expected"), [(2, (60_000, 3)), (3, (1000, 5))])
def test_downtime_counts_unless_a_later_batch_is_decided(slot: int, expected: tuple[int, int]) -> None:
    stopwatch = stopwatch_of(downtime=Downtime(batches_end=3, elapsed_ms=lambda: 60_000))
    stopwatch.on_decided([DecidedValue(slot, Payload(b""), None)], 12.0)
    assert stamp(stopwatch, 13.0) == expected
