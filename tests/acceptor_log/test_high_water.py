"""The high-water file: immediate writes, background syncs and block rotation.

The file holds a *mark*: the identity of a node's Paxos log and the number (`sequence`) of its last record, by which a
restart detects lost records. Of its three blocks, one is durable, one may be syncing, and the *active* one takes
new marks.
"""

import os
import threading
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.acceptor_log.errors import (
    LogIntegrityError,
    LogWriteFailed,
    UnknownFormat,
)
from kvstore.acceptor_log.high_water import BLOCK_BYTES, BLOCKS, HighWaterFile, HighWaterMark, read_mark
from kvstore.paxos.types import NodeId, Slot
from tests.acceptor_log.helpers import ballot


def mark(sequence: int) -> HighWaterMark:
    """Return a mark for a log with `sequence` records. The other fields are arbitrary."""
    return HighWaterMark(
        node_id=NodeId(1),
        storage_id=b"b" * 16,
        incarnation=3,
        cluster_id=b"cluster",
        sequence=sequence,
        chain_hash=b"h" * 16,
        promised=ballot(4, 2),
        highest_slot=sequence - 1,
        first_slot=Slot(0),
    )


@pytest.fixture
def path(tmp_path: Path) -> Path:
    HighWaterFile.create(tmp_path / "high-water", mark(0))
    return tmp_path / "high-water"


def read_blocks(path: Path) -> list[bytes]:
    content = path.read_bytes()
    return [content[block * BLOCK_BYTES :][:BLOCK_BYTES] for block in range(BLOCKS)]


def test_mark_is_readable_before_sync(path: Path) -> None:
    file = HighWaterFile(path)
    file.write_durably(mark(1))
    for sequence in range(2, 9):
        file.write(mark(sequence))
        assert read_mark(path) == mark(sequence)
    file.close()
    assert read_mark(path) == mark(8)


def test_close_writes_mark_to_every_block(path: Path) -> None:
    file = HighWaterFile(path)
    file.write_durably(mark(1))
    file.write(mark(2))
    file.close()
    for intact_block in range(BLOCKS):
        content = bytearray(path.read_bytes())
        for block in range(BLOCKS):
            if block != intact_block:
                content[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] = bytes(BLOCK_BYTES)
        copy = path.with_name(f"only-{intact_block}")
        copy.write_bytes(content)
        assert read_mark(copy) == mark(2)


def test_writes_never_touch_durable_or_syncing_block(path: Path) -> None:
    concurrent_marks: list[HighWaterMark] = []
    active_blocks: list[int] = []

    def fdatasync(fd: int) -> None:
        for concurrent_mark in concurrent_marks:
            file.write(concurrent_mark)
        concurrent_marks.clear()
        os.fdatasync(fd)

    file = HighWaterFile(path, fdatasync=fdatasync)
    file.write_durably(mark(1))
    sequence = 1
    for _ in range(7):
        durable = read_blocks(path)[file._durable_block]
        for _ in range(2):
            sequence += 1
            file.write(mark(sequence))
        under_sync = read_blocks(path)[file._active_block]
        concurrent_marks += [mark(sequence + 1), mark(sequence + 2)]
        sequence += 2
        file.sync()
        after = read_blocks(path)
        active_blocks.append(file._active_block)
        assert durable in after
        assert under_sync in after
        assert read_mark(path) == mark(sequence)
    assert set(active_blocks) == set(range(BLOCKS)), "the blocks must rotate"
    file.close()


def test_background_thread_syncs(path: Path) -> None:
    synced = threading.Event()

    def fdatasync(fd: int) -> None:
        os.fdatasync(fd)
        if threading.current_thread() is not threading.main_thread():
            synced.set()

    file = HighWaterFile(path, fdatasync=fdatasync)
    file.write_durably(mark(1))
    file.start_sync_thread()
    file.write(mark(2))
    assert synced.wait(timeout=30)
    file.close()


def test_requests_for_a_sync_do_not_pile_up(path: Path) -> None:
    with closing(HighWaterFile(path)) as file:
        for sequence in range(1, 4):
            file.write(mark(sequence))
        assert file._wakeups.qsize() == 1


def test_failed_sync_fails_next_write_without_retry(path: Path) -> None:
    calls: list[int] = []

    def fdatasync(fd: int) -> None:
        if threading.current_thread() is threading.main_thread():
            return
        calls.append(fd)
        raise OSError(5, "Input/output error")

    file = HighWaterFile(path, fdatasync=fdatasync)
    file.write_durably(mark(1))
    file.start_sync_thread()
    file.write(mark(2))
    file._thread.join()
    with pytest.raises(LogWriteFailed, match="high-water: Input/output error"):
        file.write(mark(3))
    before = path.read_bytes()
    file.close()
    assert len(calls) == 1
    assert path.read_bytes() == before


def test_short_write_is_a_failure(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pwrite", lambda *_: 1)
    with closing(HighWaterFile(path)) as file, pytest.raises(LogWriteFailed):
        file.write(mark(1))


def test_file_without_new_marks_is_left_alone(path: Path) -> None:
    with closing(HighWaterFile(path)) as file:
        file.sync()
    assert read_mark(path) == mark(0)


@pytest.mark.parametrize("content", [b"", b"garbage" * 100], ids=["empty", "garbage"])
def test_overwritten_file_is_corrupt_rather_than_of_a_newer_format(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(LogIntegrityError):
        read_mark(path)


def test_intact_mark_of_a_newer_format_is_refused(path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvstore.acceptor_log.high_water._ENCODED_PREFIX", b"KVHIGHWM" + (99).to_bytes(4, "little"))
        HighWaterFile.create(path, mark(1))
    with pytest.raises(UnknownFormat):
        read_mark(path)
