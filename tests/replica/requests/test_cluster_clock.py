"""The time that a leader writes into its batches."""

from types import SimpleNamespace

import pytest
from kvproto.command_pb2 import Origin

from kvstore.paxos.types import Configuration
from kvstore.replica.requests.cluster_clock import ClusterClock

NOW_S = 2_000_000_000
YEAR_S = 365 * 86_400


@pytest.mark.parametrize(
    ("voters", "errors_s", "latest_s", "expected_s", "resets_time"),
    [
        pytest.param(3, [0, -1, -1], 0, 0, False, id="own clock within the tolerance"),
        pytest.param(3, [YEAR_S, 0], 0, 0, False, id="leader ahead, one peer unknown"),
        pytest.param(3, [-YEAR_S, 0], 0, -YEAR_S, False, id="leader behind, one peer unknown"),
        pytest.param(3, [0, -YEAR_S, -YEAR_S], 0, -YEAR_S, False, id="stale readings"),
        pytest.param(3, [0], YEAR_S, 0, False, id="no majority known"),
        pytest.param(3, [0, 0, YEAR_S], YEAR_S, 0, True, id="majority corrected"),
        pytest.param(1, [0], YEAR_S, 0, True, id="lone node corrected"),
        pytest.param(1, [0], 30, 0, False, id="small correction"),
        pytest.param(1, [-NOW_S + 5], 0, -NOW_S + 5, False, id="clock never set"),
    ],
)
def test_stamp(voters: int, errors_s: list[int], latest_s: int, expected_s: int, *, resets_time: bool) -> None:
    """`errors_s` starts with the leader's clock. All times are relative to the true one."""
    clock, origin = ClusterClock(wall=lambda: NOW_S + errors_s[0], monotonic=lambda: 17.0), Origin()
    for peer, error_s in enumerate(errors_s[1:], 2):
        clock.on_peer_reading(peer, (NOW_S + error_s) * 1000)
    configuration = SimpleNamespace(voters=range(1, voters + 1), quorum_size=voters // 2 + 1)
    clock.stamp(origin, configuration, latest_ms=(NOW_S + latest_s) * 1000)
    assert (origin.time_ms / 1000 - NOW_S, origin.resets_time) == (expected_s, resets_time)


@pytest.mark.parametrize(
    ("boot_id", "uptime_s", "wall_s", "has_remote_clients", "expected_s"),
    [
        pytest.param(1, 130, YEAR_S, False, 30, id="set forward"),
        pytest.param(1, 130, -YEAR_S, False, 30, id="set back"),
        pytest.param(2, 20, 900, False, 900, id="reboot"),
        pytest.param(2, 20, -900, False, 0, id="reboot and set back"),
        pytest.param(2, 20, 900, True, 20, id="reboot with holders elsewhere"),
        pytest.param(2, YEAR_S, 900, True, 900, id="another machine"),
    ],
)
def test_downtime(boot_id: int, uptime_s: int, wall_s: int, has_remote_clients: bool, expected_s: int) -> None:
    origin, alone = Origin(), SimpleNamespace(voters=[1], quorum_size=1)
    ClusterClock(wall=lambda: NOW_S, monotonic=lambda: 100, boot_id=1).stamp(origin, alone, latest_ms=0)
    later = ClusterClock(
        wall=lambda: NOW_S + wall_s, monotonic=lambda: uptime_s, boot_id=boot_id, has_remote_clients=has_remote_clients
    )
    assert later.since_ms(origin) == expected_s * 1000


def test_reboot_is_noticed_without_a_boot_id() -> None:
    clock = ClusterClock(wall=lambda: NOW_S + 900, monotonic=lambda: 20)
    assert clock.since_ms(Origin(time_ms=NOW_S * 1000, uptime_ms=100_000)) == 20_000


def test_one_of_several_voters_needs_a_majority_for_the_time_and_records_no_uptime() -> None:
    clock, origin = ClusterClock(wall=lambda: NOW_S, monotonic=lambda: 17.0), Origin()
    configuration = Configuration(1, (1, 2, 3))
    assert clock.agreed_ms(configuration) is None
    clock.on_peer_reading(2, NOW_S * 1000)
    assert clock.agreed_ms(configuration) == NOW_S * 1000
    clock.stamp(origin, configuration, latest_ms=0)
    assert not origin.uptime_ms


@pytest.mark.parametrize("unset_s", [0, 30, 30 * YEAR_S, 50 * YEAR_S])
def test_boot_with_an_unset_clock_adds_no_downtime(unset_s: int) -> None:
    origin, alone = Origin(), SimpleNamespace(voters=[1], quorum_size=1)
    for boot_id, wall_s in enumerate([NOW_S, unset_s, NOW_S + 900], start=1):
        clock = ClusterClock(wall=lambda s=wall_s: s, monotonic=lambda: 20, boot_id=boot_id, has_remote_clients=False)
        assert boot_id == 1 or clock.since_ms(origin) <= 900_000
        clock.stamp(origin, alone, latest_ms=0)


@pytest.mark.parametrize(("has_remote_clients", "expected_ms"), [(False, 60_000), (True, 0)])
def test_only_local_clients_share_a_suspend(has_remote_clients: bool, expected_ms: int) -> None:
    clock = ClusterClock(
        wall=lambda: NOW_S, monotonic=lambda: 20, suspended=lambda: 60, has_remote_clients=has_remote_clients
    )
    assert clock.shared_suspend_ms() == expected_ms
