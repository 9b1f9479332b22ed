"""Detection of on-disk corruption: verification after an unclean shutdown, and a periodic background scrub.

A corrupt SQLite page can hide rows without any read failing. Missing key revisions are noticed at every start, when the
in-memory key index is loaded. The server verifies the other tables before serving from them. It skips that verification
if a clean shutdown left a marker file that matches the database's current size and mtime.

After an unclean shutdown, the structure of SQLite's pages is checked too, before anything is written. This finds damage
that leaves all row checksums intact:

- A wrong list of free pages lets a later write overwrite intact rows.
- A wrong interior page of a B-tree hides a row from garbage collection, but not from the scan that loads the key index.
  A deleted key can then return at the next start.

A clean shutdown does not rule out bit rot. The *scrub* finds bit rot by re-reading both databases, at about 2% of one
core.

A check that cannot read the database proves nothing, so it is repeated until the disk works again.

Nothing is repaired here. A node with a corrupt state still votes, but serves no clients until the state is rebuilt. A
node with a corrupt log stops voting, since it may have forgotten earlier votes.
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from kvstore.acceptor_log.directory import open_state_read_only
from kvstore.acceptor_log.errors import StorageError
from kvstore.paxos.effects import Status
from kvstore.paxos.messages import DecidedEntry
from kvstore.paxos.types import Slot
from kvstore.state.database.verification import Verification
from kvstore.state.errors import PageCorrupt, StateCorrupt, StateFailed, StateUnusable, translate_check_error
from kvstore.system.read_errors import ReadFailed, rule_out_read_errors
from kvstore.system.sqlite import find_page_error

logger = logging.getLogger(__name__)

T = TypeVar("T")
ReadDecided = Callable[[Slot, Slot, int], Awaitable[Sequence[DecidedEntry]]]
FindLostFiles = Callable[[], Sequence[Path]]
"""Returns the files of the node's open state database that another program has deleted or replaced."""

_SHUTDOWN_MARKER: Final = "state-clean-shutdown"
_ROWS_PER_STEP: Final = 5000  # amortizes opening the database and switching threads

# The pace of the scrub.
_SCRUB_ROWS_PER_STEP: Final = 500  # small, because a step competes with client requests for the GIL
_LOG_READ_BYTES: Final = 64 << 10
_LOG_READ_PAUSE_S: Final = 0.1
# The fraction of one core that the scrub spends on checking the state's rows. The checks of SQLite's pages and of the
# log are not included.
_SCRUB_CPU_SHARE: Final = 0.0125
_SCRUB_INTERVAL_S: Final = 600.0

_RETRY_S: Final = 5.0  # the pause before a check tries again to read a database


def mark_clean_shutdown(state_db: Path) -> None:
    """Write the clean-shutdown marker, provided that all connections to the database `state_db` are closed."""
    if state_db.exists() and not state_db.with_name(f"{state_db.name}-wal").exists():
        state_db.with_name(_SHUTDOWN_MARKER).write_bytes(_fingerprint(state_db))


def has_shutdown_marker(state_db: Path) -> bool:
    """Return whether the node of the database `state_db` has stopped cleanly, and has not started since."""
    return state_db.with_name(_SHUTDOWN_MARKER).exists()


def consume_shutdown_marker(state_db: Path) -> bool:
    """Delete the clean-shutdown marker, and return whether the verification of `state_db` can be skipped.

    It can be skipped if the marker matched the database's size and modification time, or if there is no database. Call
    this before opening the database.
    """
    marker = state_db.with_name(_SHUTDOWN_MARKER)
    fingerprint = marker.read_bytes() if marker.exists() else None
    marker.unlink(missing_ok=True)
    return not state_db.exists() or fingerprint == _fingerprint(state_db)


def _fingerprint(state_db: Path) -> bytes:
    """Return the content of the shutdown marker: the database's size and modification time."""
    status = state_db.stat()
    return b"%d bytes, changed at %d\n" % (status.st_size, status.st_mtime_ns)


async def verify_state(
    state_db: Path,
    *,
    cpu_share: float = 1.0,
    rows_per_step: int = _ROWS_PER_STEP,
    with_history: bool = True,
    find_lost_files: FindLostFiles = list,
) -> None:
    """Check a state database's row checksums and cross-table references, in a worker thread.

    Args:
        state_db: The database file. The node may keep writing to it during the check.
        cpu_share: Fraction of one core to spend on the rows.
        rows_per_step: Number of rows to check in one read transaction.
        with_history: Whether to check the key revisions too. Pass False if a `Store` has just loaded them.
        find_lost_files: The check waits while this returns any file.

    Raises:
        StateCorrupt: If the database is corrupt.
    """
    verification = Verification(with_history=with_history)
    step = partial(_verify_step, state_db, verification, rows_per_step)
    is_done = False
    while not is_done:
        is_done, elapsed_s = await _run_check(step, state_db, find_lost_files)
        # Pause for so long that the step makes up only `cpu_share` of the total time.
        await asyncio.sleep(elapsed_s * (1 / cpu_share - 1))


async def scrub(
    state_db: Path,
    read_decided: ReadDecided,
    status: Callable[[], Status],
    are_pages_checked: bool = False,
    find_lost_files: FindLostFiles = list,
) -> None:
    """Verify the state database and the decided slots of the log periodically, until cancelled.

    Args:
        read_decided: Reads the log, given a start, an end and a limit in bytes.
        status: Returns the current Paxos status, which gives the range of decided slots in the log.
        are_pages_checked: Whether `check_pages` has just been run at startup. The first round then skips that check,
            which is not throttled like the other checks.
        find_lost_files: The checks of the state wait while this returns any file.

    Raises:
        StateCorrupt: If the state database is corrupt.
        StorageError: If the log is corrupt.
    """
    while True:
        if not are_pages_checked:
            await _run_check(partial(check_pages, state_db), state_db, find_lost_files)
        are_pages_checked = False
        await verify_state(
            state_db, cpu_share=_SCRUB_CPU_SHARE, rows_per_step=_SCRUB_ROWS_PER_STEP, find_lost_files=find_lost_files
        )
        await _verify_log(read_decided, status)
        await asyncio.sleep(_SCRUB_INTERVAL_S)


async def _verify_log(read_decided: ReadDecided, status: Callable[[], Status]) -> None:
    """Read all decided slots of the log, with pauses. Reading a record verifies its checksum."""
    start = status().first_slot
    end = status().decided_end
    while start < end:
        try:
            entries = await read_decided(start, end, _LOG_READ_BYTES)
        except StorageError as error:
            if error.is_corruption:
                raise
            logger.warning("cannot read acceptor.db for verification; retrying", extra={"reason": error})
            await asyncio.sleep(_RETRY_S)
        else:
            start = Slot(entries[-1].slot + 1 if entries else start + 1)
            await asyncio.sleep(_LOG_READ_PAUSE_S)
        start = max(start, status().first_slot)  # the log may have been truncated meanwhile


async def _run_check(check: Callable[[], T], state_db: Path, find_lost_files: FindLostFiles) -> tuple[T, float]:
    """Run `check` in a thread, and return its result and how many seconds it took.

    If `check` cannot open or read the database, wait and run it again. The failed attempts do not count towards the
    duration.

    The check opens `state_db` by its path. While a file is lost, that path does not lead to the node's database, so
    the check waits until the node has written the file again.
    """
    while True:
        start_time = time.monotonic()
        try:
            if not find_lost_files():
                result = await asyncio.to_thread(rule_out_read_errors, check, state_db)
                return result, time.monotonic() - start_time
        except StateCorrupt:
            if not find_lost_files():
                raise
        except (StateUnusable, ReadFailed) as error:
            logger.warning("cannot read state.db for verification; retrying", extra={"reason": error})
        await asyncio.sleep(_RETRY_S)


def _open(state_db: Path) -> sqlite3.Connection:
    """Open the database read-only. Raise `StateCorrupt`, or another `StateUnusable` if a retry may help."""
    try:
        return open_state_read_only(state_db)
    except OSError as error:  # opening may import a module, which also needs a file descriptor
        raise StateFailed(f"cannot open {state_db}: {error.strerror}") from error
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        raise (translate_check_error(error) if state_db.exists() else StateCorrupt(error)) from error


def _verify_step(state_db: Path, verification: Verification, rows_max: int) -> bool:
    """Verify the next rows on a new connection, and return whether the verification is complete."""
    with closing(_open(state_db)) as connection:
        return verification.step(connection, rows_max=rows_max)


def verify_rows(state_db: Path, *, with_history: bool = True) -> None:
    """Check a state database's row checksums and cross-table references, or raise `StateCorrupt`."""
    with closing(_open(state_db)) as connection:
        verification = Verification(with_history=with_history)
        while not verification.step(connection, rows_max=10_000):
            pass


def check_pages(state_db: Path, *, with_indexes: bool = False) -> None:
    """Run SQLite's structural check, and raise `StateCorrupt` if it fails. Blocks, but lets other threads run."""
    try:
        with closing(_open(state_db)) as connection:
            page_error = find_page_error(connection, with_indexes=with_indexes)
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        raise translate_check_error(error) from error
    if page_error is not None:
        raise PageCorrupt(page_error)


def check_thoroughly(state_db: Path) -> None:
    """Run every check of a state database, to find out whether a report of damage is true. This blocks.

    Raises:
        StateCorrupt: If the database is corrupt.
        StateUnusable: If it cannot be opened.
        ReadFailed: If it cannot be read.
    """
    rule_out_read_errors(partial(check_pages, state_db, with_indexes=True), state_db)
    rule_out_read_errors(partial(verify_rows, state_db), state_db)
