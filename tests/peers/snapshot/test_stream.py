"""The snapshot format, on real files: consistency under writes, bounded frames, verification and damaged streams."""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest
from kvproto.command_pb2 import CommandBatch, Entry

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.peers.snapshot.files import DiskSnapshotFiles
from kvstore.peers.snapshot.stream import (
    Frame,
    FrameDecoder,
    FrameKind,
    InvalidSnapshot,
    SnapshotReader,
    SnapshotWriter,
)
from kvstore.state.database.connection import open_state
from kvstore.state.database.verification import Verification
from kvstore.state.errors import StateCorrupt, StateFormatError
from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED, Unlogged, save_unlogged
from kvstore.state.store import Store
from tests.seeds import seeds
from tests.state.helpers import collect_garbage, compact, delete, get, grant, put, revoke, run_in_one_slot

ALL_KEYS = get(b"\0", b"\0")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "sender").mkdir()
    return tmp_path / "sender" / "state.db"


@pytest.fixture
def store(path: Path) -> Iterator[Store]:
    """A store with overwritten, deleted, leased and garbage-collected keys, and a revoked lease."""
    with closing(Store(open_state(path))) as store:
        run_in_one_slot(store, grant(7), grant(-8), *(put(b"%d" % n, b"old", lease=(7, -8)[n % 2]) for n in range(20)))
        run_in_one_slot(store, *(put(b"%d" % n, b"value") for n in range(10)), delete(b"3"), compact(25), revoke(-8))
        collect_garbage(store)
        store.commit_to_sqlite(NOTHING_UNLOGGED)
        yield store


def read_frames(store: Store, path: Path, between: Callable[[], None] = lambda: None, **options: int) -> list[Frame]:
    reader = SnapshotReader(store, partial(open_state_read_only, path), **{"frame_rows_max": 4, **options})
    frames = [reader.read()]
    while frames[-1].kind is not FrameKind.END:
        between()
        frames.append(reader.read())
    return frames


def encode(frames: Iterable[Frame]) -> bytes:
    return b"".join(frame.header() + frame.payload for frame in frames)


def write_frames(frames: Iterable[Frame], limits: StateLimits = StateLimits()) -> Store:  # noqa: B008
    writer = SnapshotWriter(sqlite3.connect(":memory:", isolation_level=None), limits)
    for frame in frames:
        writer.write(frame)
    verification = Verification()
    while not verification.step(writer.connection, rows_max=1000):
        pass
    copy = Store(writer.connection)
    assert copy.key_index == writer.index
    return copy


def contents(store: Store) -> tuple[object, ...]:
    return store.applied_end, store.state_hash, store.range(ALL_KEYS), store.leases.all()


def put_large_values(store: Store, count: int, value_bytes: int = 1 << 20) -> None:
    entries = [Entry(put=put(b"large/%d" % n, bytes(value_bytes))) for n in range(count)]
    store.apply(store.applied_end, CommandBatch(entries=entries))
    store.commit_to_sqlite(NOTHING_UNLOGGED)


def test_snapshot_is_the_state_at_its_start_whatever_is_written_meanwhile(store: Store, path: Path) -> None:
    expected = contents(store)

    def write() -> None:
        run_in_one_slot(store, put(b"1", b"later"), delete(b"5"), grant(100 + store.applied_end))
        store.commit_to_sqlite(NOTHING_UNLOGGED)

    stream, decoder = encode(read_frames(store, path, write)), FrameDecoder()
    frames = [frame for start in range(0, len(stream), 999) for frame in decoder.feed(stream[start : start + 999])]
    assert contents(write_frames(frames)) == expected != contents(store)


def test_snapshot_of_an_empty_store(path: Path) -> None:
    with closing(Store(open_state(path))) as store:
        assert contents(write_frames(read_frames(store, path))) == contents(store)


def test_resumed_snapshot_is_the_state_at_the_resumption(store: Store, path: Path) -> None:
    first = read_frames(store, path)[:4]
    assert first[-1].kind is not FrameKind.END
    writer = SnapshotWriter(sqlite3.connect(":memory:", isolation_level=None), StateLimits())
    for frame in first:
        writer.write(frame)
    run_in_one_slot(store, put(b"1", b"later"), revoke(7))
    rest = read_frames(store, path, first_row=writer.next_row)
    assert contents(write_frames(first + rest)) == contents(store)


@pytest.mark.long
@pytest.mark.parametrize("frames_before_break", range(1, 6))
@pytest.mark.parametrize("change", ["grows", "shrinks"])
def test_snapshot_resumes_after_a_table_has_changed_its_size(
    store: Store, path: Path, change: str, frames_before_break: int
) -> None:
    """The tables that follow it then start on other pages of the frame."""
    leases = range(100, 1600)
    if change == "shrinks":
        run_in_one_slot(store, *map(grant, leases))
    first = read_frames(store, path)[:frames_before_break]
    assert first[-1].kind is not FrameKind.END
    writer = SnapshotWriter(sqlite3.connect(":memory:", isolation_level=None), StateLimits())
    for frame in first:
        writer.write(frame)
    run_in_one_slot(store, put(b"1", b"later"), *map(grant if change == "grows" else revoke, leases))
    rest = read_frames(store, path, first_row=writer.next_row)
    assert contents(write_frames(first + rest)) == contents(store)


def test_stalled_reader_needs_no_disk_space_and_delays_no_checkpoint(store: Store, path: Path) -> None:
    reader = SnapshotReader(store, partial(open_state_read_only, path), frame_rows_max=4)
    assert [reader.read().kind for _ in range(3)][-1] is FrameKind.HISTORY
    for _ in range(20):
        put_large_values(store, 1)
    assert sorted(file.name for file in path.parent.iterdir()) == ["state.db", "state.db-shm", "state.db-wal"]
    assert path.with_name("state.db-wal").stat().st_size < 8 << 20


@pytest.mark.slow
def test_frames_stay_small_when_large_values_follow_small_ones(store: Store, path: Path) -> None:
    put_large_values(store, 10)
    frames = read_frames(store, path, frame_rows_max=1000)
    assert max(len(frame.payload) for frame in frames) < 3 << 20
    assert contents(write_frames(frames)) == contents(store)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE revisions SET record = CAST(replace(record, 'value', 'valve') AS BLOB) WHERE id = 27",
        "UPDATE revisions SET key = x'00' WHERE id = 27",
        "UPDATE revisions SET version = 9 WHERE id = 27",
        "UPDATE revisions SET lease = '' WHERE id = 27",
        "DELETE FROM revisions WHERE id = 27",
        "DELETE FROM revisions WHERE id = (SELECT max(id) FROM revisions)",
        "UPDATE leases SET ttl_s = 1",
        "DELETE FROM leases",
        "DELETE FROM progress",
    ],
)
def test_corrupt_state_is_never_read_to_the_end(store: Store, path: Path, damage: str) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        assert connection.execute(damage).rowcount
    with pytest.raises(StateCorrupt):
        read_frames(store, path)


@pytest.mark.parametrize("mistake", ["omitted", "repeated", "swapped"])
def test_receiver_notices_a_wrong_sequence_of_frames(store: Store, path: Path, mistake: str) -> None:
    frames = read_frames(store, path)
    first, second = frames[2:4]
    frames[2:4] = {"omitted": [second], "repeated": [first, first, second], "swapped": [second, first]}[mistake]
    with pytest.raises(StateCorrupt):
        write_frames(frames)


def test_snapshot_with_other_limits_is_refused_before_its_history(store: Store, path: Path) -> None:
    with pytest.raises(StateFormatError, match="limits"):
        write_frames(read_frames(store, path)[:2], StateLimits(sessions_max=5))


@pytest.mark.parametrize("seed", seeds([1], "bit-flips", per_run=10))
def test_flipped_bit_never_gives_a_complete_stream(store: Store, path: Path, seed: int) -> None:
    stream, rng = encode(read_frames(store, path, frame_rows_max=1000)), Random(seed)
    for offset in [*range(40), *rng.sample(range(len(stream)), 50), *range(len(stream) - 13, len(stream))]:
        damaged, decoder = bytearray(stream), FrameDecoder()
        damaged[offset] ^= 1 << rng.randrange(8)
        try:
            list(decoder.feed(damaged))
        except InvalidSnapshot:
            continue
        assert not decoder.has_ended, offset


def test_download_replaces_the_database_and_has_its_file_settings(store: Store, path: Path, tmp_path: Path) -> None:
    def file_settings(database: Path) -> list[object]:
        with closing(open_state_read_only(database)) as connection:
            pragmas = ("page_size", "auto_vacuum", "journal_mode", "application_id")
            return [connection.execute(f"PRAGMA {pragma}").fetchone() for pragma in pragmas]

    state_db = tmp_path / "state.db"
    (tmp_path / "state.db.incoming").write_bytes(b"left by a crash")
    files = DiskSnapshotFiles(state_db, lambda: 1 << 30)
    with closing(Store(open_state(state_db))) as receiver:
        writer = SnapshotWriter(files.create(), receiver.limits)
        for frame in read_frames(store, path):
            writer.write(frame)
        assert receiver.applied_end == 0
        files.install(receiver, writer.index)
        assert contents(receiver) == contents(store)
        assert file_settings(state_db) == file_settings(path)
    assert sorted(file.name for file in tmp_path.iterdir() if file.suffix != ".db-shm") == ["sender", "state.db"]


def test_unlogged_records_stay_with_the_sender(store: Store, path: Path) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        save_unlogged(connection, Unlogged(0, [(1, b"record")]))
    assert store.unlogged_records()
    assert write_frames(read_frames(store, path)).unlogged_records() == []
