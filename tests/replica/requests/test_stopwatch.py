"""The interval that a leader writes into each batch, and the slot at which that interval began."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
from kvproto.command_pb2 import Origin

from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Noop, Payload
from kvstore.replica.requests.stopwatch import Downtime, Stopwatch


def stopwatch_of(
    *,
    leader: int | None = 2,
    downtime: Downtime | None = None,
    suspended_ms: Callable[[], int] = lambda: 0,
    members: tuple[int, ...] = (1,),
) -> Stopwatch:
    paxos = Mock(leader=leader, decided_end=5, proposal_configuration=Mock(members=members))
    return Stopwatch(paxos, Mock(leases=Mock(clock_update_ms=10_000)), downtime, suspended_ms)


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


def test_suspend_counts_once_and_never_ahead_of_the_clock() -> None:
    suspended_ms = Mock(return_value=500_000)  # before the node started
    stopwatch = stopwatch_of(suspended_ms=suspended_ms)

    def interval_ms(now: float) -> int:
        stopwatch.on_decided([DecidedValue(5, Noop(), None)], now)
        return stamp(stopwatch, now)[0]

    assert interval_ms(1000.0) == 0
    stall_ms = interval_ms(2000.0)
    assert stall_ms < 20_000
    suspended_ms.return_value += 3_600_000  # just after the loop has read its clock
    assert interval_ms(2001.0) == 1000
    assert interval_ms(5602.0) == 3_601_000
    assert interval_ms(9000.0) == stall_ms


def test_suspend_is_an_ordinary_stall_if_there_are_other_members() -> None:
    suspended_ms = Mock(return_value=0)
    stopwatch = stopwatch_of(suspended_ms=suspended_ms, members=(1, 2))
    stamp(stopwatch, 1000.0)
    suspended_ms.return_value = 3_600_000
    assert stamp(stopwatch, 4601.0)[0] < 20_000
