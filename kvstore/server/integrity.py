"""Whether the state's file is the one that an orderly stop left.

A damaged page can hide rows: SQLite reads on as if they had never been. So after anything else than an orderly stop (a
crash, a loss of power, a file that was put back or edited) the state is verified before it is trusted (``scrub``). An
orderly stop leaves a note with the file's size and time, and the next start takes it away.

It proves that the file was closed whole and that nobody has written to it since. It says nothing of a disk that changes
bits by itself: that is what checksums and the scrub are for.

Re-reads what lies on the disk, slowly and for ever, so that damage is found before it is needed (L11).

The state is read over a connection of its own, in a thread, some rows at a time; the log through its owner, a page at
a time. Both are compared with their checksums, and the state's tables with each other; its file is checked as a
database first. So rows that a damaged page hides are missed. Together that takes about a fiftieth of a core.

What is damaged cannot be mended here. The state is derived, so the node begins anew and gets another one, from its log
or from another node (``kvstore.server.quarantine``); the log is not, so a node whose log is damaged ends, and does not
vote again.
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final, TypeVar

from kvstore.paxos.types import Slot
from kvstore.state.errors import StateCorrupt
from kvstore.state.verification import Verification
from kvstore.storage import SqliteAcceptorLog
from kvstore.storage.directory import open_state_read_only

__all__ = ["consume_shutdown_marker", "mark_clean_shutdown", "scrub", "verify_state"]

_NOTE: Final = "state-closed"


def mark_clean_shutdown(state: Path) -> None:
    """The state was closed: nobody has it open."""
    if state.exists() and not state.with_name(f"{state.name}-wal").exists():
        state.with_name(_NOTE).write_bytes(_described(state))


def consume_shutdown_marker(state: Path) -> bool:
    """Before the state is opened. A state that does not exist yet hides nothing."""
    note = state.with_name(_NOTE)
    said = note.read_bytes() if note.exists() else None
    note.unlink(missing_ok=True)
    return not state.exists() or said == _described(state)


def _described(state: Path) -> bytes:
    status = state.stat()
    return b"%d bytes, changed at %d\n" % (status.st_size, status.st_mtime_ns)


logger = logging.getLogger(__name__)

_ROWS: Final = 500
_LOG_PAGE_BYTES: Final = 64 << 10
_PAUSE_S: Final = 0.1
_SHARE: Final = 0.0125
"""Of a core, for the rows. With the pages and the log, a pass stays below a fiftieth."""
_PASS_EVERY_S: Final = 600.0
_AGAIN_S: Final = 5.0

_Found = TypeVar("_Found")


async def verify_state(state: Path, *, cpu_share: float = 1.0) -> None:
    """Check a state database's pages, row checksums and cross-table references, in a worker thread.

    Args:
        state: The database file. Its owner may keep writing to it.
        cpu_share: Fraction of one core to spend on the rows.

    Raises:
        StateDamaged: If the database is corrupt.
    """
    await _once_opened(_check_database, state)
    verification, is_done = Verification(), False
    while not is_done:
        is_done, took_s = await _once_opened(_verify_some, state, verification)
        await asyncio.sleep(took_s * (1 / cpu_share - 1))


async def scrub(log: SqliteAcceptorLog) -> None:
    """Verify the log and the state database next to it periodically, until cancelled.

    Raises:
        StateDamaged: If the state database is corrupt.
        StorageError: If the log is corrupt or unreadable.
    """
    while True:
        await verify_state(log.directory.state, cpu_share=_SHARE)
        await _verify_log(log)
        await asyncio.sleep(_PASS_EVERY_S)


async def _verify_log(log: SqliteAcceptorLog) -> None:
    start, end = log.slot_range
    while (start := max(start, log.slot_range[0])) < end:  # the log may be truncated meanwhile
        page = log.read_decided(start, end, bytes_max=_LOG_PAGE_BYTES)
        start = Slot(page[-1].slot + 1 if page else start + 1)
        await asyncio.sleep(_PAUSE_S)


class _Unopened(Exception):
    """The state is there and cannot be opened: clients have all the descriptors. That is no damage."""


async def _once_opened(look: Callable[..., _Found], *arguments: Any) -> tuple[_Found, float]:
    """What ``look`` finds, in a thread, and the seconds that it looked; however long it takes until it can."""
    while True:
        began = time.monotonic()
        try:
            return await asyncio.to_thread(look, *arguments), time.monotonic() - began
        except _Unopened as error:
            logger.warning("the state cannot be verified now: %s; too many open files?", error)
            await asyncio.sleep(_AGAIN_S)


def _open(state: Path) -> sqlite3.Connection:
    try:
        return open_state_read_only(state)
    except OSError as error:  # Python itself opens files, when it imports something for the first time
        raise _Unopened(error.strerror) from error
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CANTOPEN and state.exists():
            raise _Unopened(str(error)) from error
        raise StateCorrupt(error) from error


def _verify_some(state: Path, verification: Verification) -> bool:
    """True at the end."""
    with closing(_open(state)) as connection:
        return verification.step(connection, rows_max=_ROWS)


def _check_database(state: Path) -> None:
    try:
        with closing(_open(state)) as connection:
            verdict = str(connection.execute("PRAGMA quick_check(1)").fetchone()[0])
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        raise StateCorrupt(error) from error
    if verdict != "ok":
        raise StateCorrupt(" ".join(verdict.split()))
