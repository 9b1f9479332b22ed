"""The thresholds of `DiskSpace`, and its protection against restarting in a loop."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from kvsim.engine.disk import SimulatedVolume

from kvstore.acceptor_log.space import DirectoryVolume, DiskSpace, Usage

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


def test_reserve_is_released_once_the_disk_stays_full() -> None:
    volume = SimulatedVolume()
    space = DiskSpace(volume, free_min_bytes=0)
    for free_mib, has_reserve in ((99, True), (0, True), (2, True), (0, True), (0, False), (5, False)):
        leave(volume, free_mib)
        space.check()
        assert bool(volume.usage().reserve_bytes) == has_reserve


def test_node_on_a_full_disk_starts_on_its_reserve() -> None:
    volume = SimulatedVolume()
    space = DiskSpace(volume, free_min_bytes=64 * MIB)
    for has_failed in (False, True):
        leave(volume, 99)
        space.check()
        leave(volume, 0)
        if has_failed:
            space.on_write_failed(0.0)
        assert space.reason_not_to_start(0.0) is None
        assert volume.usage().reserve_bytes == 0


def test_lack_of_inodes_counts_as_a_full_disk() -> None:
    space = DiskSpace(Mock(usage=lambda: Usage(999 * MIB, free_inodes=1, reserve_bytes=0)), free_min_bytes=MIB)
    assert space.check()
    assert space.reason_not_to_start(0.0)


@pytest.mark.parametrize(("total_inodes", "may_start"), [(0, True), (1000, False)])
def test_free_inodes_count_only_if_the_file_system_limits_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total_inodes: int, may_start: bool
) -> None:
    """Btrfs reports that 0 of 0 inodes are free."""
    status = Mock(f_files=total_inodes, f_favail=0, f_bavail=999, f_frsize=MIB)
    monkeypatch.setattr("os.statvfs", lambda _path: status)
    space = DiskSpace(DirectoryVolume(tmp_path), free_min_bytes=MIB)
    assert (space.reason_not_to_start(0.0) is None) == may_start


def test_reserve_is_left_alone_while_there_is_space() -> None:
    volume = Mock(wraps=SimulatedVolume())
    space = DiskSpace(volume, free_min_bytes=64 * MIB)
    for _ in range(2):
        assert space.reason_not_to_start(0.0) is None
        assert space.check() is None
    volume.set_reserve.assert_called_once()


def test_reserve_file_is_created_and_deleted(tmp_path: Path) -> None:
    volume = DirectoryVolume(tmp_path)
    volume.set_reserve(4096)
    assert volume.usage().reserve_bytes == 4096
    volume.set_reserve(0)
    assert not any(tmp_path.iterdir())
