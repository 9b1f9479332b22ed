"""The thresholds of `DiskSpace`, and its protection against restarting in a loop."""

from pathlib import Path

from kvstore.acceptor_log.space import DirectoryVolume, DiskSpace
from kvstore.sim.engine.disk import SimulatedVolume

MIB = 1 << 20


def leave(volume: SimulatedVolume, mib: int) -> None:
    volume.clear()
    volume.fill(leave_bytes=mib * MIB)


def test_low_space_counts_the_reserve_and_does_not_flap() -> None:
    volume = SimulatedVolume()
    space = DiskSpace(volume, free_min_bytes=64 * MIB)
    assert space.check() is None
    assert volume.usage().reserve_bytes == 16 * MIB
    for free_mib, is_low in ((48, False), (47, True), (55, True), (56, False), (50, False)):
        leave(volume, free_mib)
        assert (space.check() is not None) == is_low, free_mib


def test_node_waits_for_more_space_than_it_failed_with() -> None:
    volume = SimulatedVolume()
    space = DiskSpace(volume, free_min_bytes=64 * MIB)
    leave(volume, 9)  # closing the databases has freed this much
    space.on_write_failed(0.0)
    assert space.reason_not_to_start(1000.0) == "the disk is full: 9.0 MiB free, 11.0 MiB needed"
    leave(volume, 11)
    assert space.reason_not_to_start(1000.0) is None


def test_retries_slow_down_if_the_disk_does_not_look_full() -> None:
    space = DiskSpace(SimulatedVolume(), free_min_bytes=64 * MIB)
    starts = []
    for now in range(200):
        if space.reason_not_to_start(now) is None:
            starts.append(now)
            space.on_write_failed(now)
    assert starts == [0, 1, 2, 4, 8, 16, 32, 64, 124, 184]


def test_volume_of_a_directory_that_does_not_exist_yet(tmp_path: Path) -> None:
    assert DirectoryVolume(tmp_path / "a" / "b").usage().free_bytes > 0
    assert not (tmp_path / "a").exists()
