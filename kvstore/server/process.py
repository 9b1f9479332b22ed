"""The server process: runs a `Server` until a signal arrives, and exits or restarts when the server fails.

After a fatal error the process exits without any cleanup, because its in-memory state cannot be trusted.
"""

import asyncio
import logging
import os
import signal
import sqlite3
import sys
from dataclasses import replace
from typing import Final, NoReturn

from kvstore.acceptor_log.errors import DirectoryUnusable, DiskFull, LogRollbackDetected, StorageError
from kvstore.net.partitions import Partitions
from kvstore.recovery.markers import HistoryDiverged
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.embedding.owners import EMBEDDED_CONFIG, terminate_when_dismissed, terminate_without_owners
from kvstore.server.server import Server
from kvstore.server.startup.ports import serving_probes_only
from kvstore.server.startup.refusals import ClusterExists, ClusterMismatch, NodeRemoved
from kvstore.server.tls import NodeTls
from kvstore.state.errors import StateCorrupt, StateFull, StateUnusable
from kvstore.system.output import flush_logs
from kvstore.system.platform import monotonic_clock
from kvstore.system.release import RELEASE

logger = logging.getLogger(__name__)

# SQLite errors that point to the disk or the file system, and are logged without a traceback.
_DISK_ERROR_CODES: Final = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY)


async def serve(config: ServerConfig) -> None:
    """Run a node until SIGTERM or SIGINT. Without `--auto-join`, also return once the node has been removed.

    If the key-value database (state.db) is corrupt, or the acceptor log (the Paxos log) has lost its latest records,
    the process restarts and repairs the damage at start-up. If the disk is full, the node closes its databases, and
    recovers once there is free space. If the node's history has diverged from the cluster's, the process stays up but
    answers only health probes. After any other failure of a running node, the process exits with status 1.

    Raises:
        ConfigError: If a port cannot be bound.
        TlsConfigError: If a certificate or key is unusable.
        StorageError: If the data directory or the acceptor log cannot be opened.
        StateUnusable: If the state database cannot be opened.
        ClusterMismatch: If the node cannot join its peers.
    """
    logger.info("starting", extra={"release": RELEASE, "data_dir": str(config.data_dir.absolute())})
    stop = _listen_for_stop(config)
    message_filter = Partitions(config.partitions_file).can_send if config.partitions_file else None

    disk_space = None  # passed from each server to the next, to remember that the disk was full
    while not stop.is_set():
        server = Server(config, message_filter=message_filter, disk_space=disk_space, owns_process=True)
        disk_space = server.disk_space
        try:
            await _run(server, stop)
        except (DiskFull, StateFull) as error:
            disk_space.on_write_failed(monotonic_clock())
            logger.warning("a write found the disk full; closed the databases", extra={"reason": error})
        except ClusterExists:
            logger.info("found an existing cluster; joining it")
            config = replace(config, may_bootstrap=False)
        except HistoryDiverged as divergence:
            logger.critical("history has diverged; idling until stopped", extra={"reason": divergence})
            await _idle(config, stop, str(divergence))
        except NodeRemoved as removal:
            if not config.auto_join:
                logger.warning("no longer a member; exiting", extra={"reason": removal})
                return
            # With --auto-join, what happens next depends on when the node was removed. If it was removed while this
            # server ran, it idles, because joining again would undo the removal. If it was removed before this start,
            # the next iteration of this loop joins the cluster again.
            if server.has_been_member:
                logger.warning("no longer a member; idling until stopped")
                await _idle(config, stop, "this node was removed from the cluster; restart it to join again")


def _listen_for_stop(config: ServerConfig) -> asyncio.Event:
    """Return an event that is set when the process receives SIGTERM or SIGINT.

    If `config.owners_dir` is set, also make the process send SIGTERM to itself once its *owners* no longer need it. The
    owners are the processes that hold a lock in that directory, such as the clients of an embedded store.
    """
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    if config.owners_dir is not None:
        terminate_without_owners(config.owners_dir)
        if config.embedded_socket is not None:
            terminate_when_dismissed(config.owners_dir / EMBEDDED_CONFIG)
    return stop


async def _run(server: Server, stop: asyncio.Event) -> None:
    """Run `server` until `stop` is set, or raise the reason why it cannot continue."""
    loop = asyncio.get_running_loop()
    stop_task = loop.create_task(stop.wait())
    start_task = loop.create_task(server.start())
    shut_down = server.stop
    try:
        await asyncio.wait((start_task, server.failure, stop_task), return_when=asyncio.FIRST_COMPLETED)
        if start_task.done():
            start_task.result()
            await asyncio.wait((server.failure, stop_task), return_when=asyncio.FIRST_COMPLETED)

        if server.failure.done():
            failure = server.failure.result()
            if isinstance(failure, ClusterMismatch | DiskFull | StateFull | HistoryDiverged):
                raise failure  # `serve` handles a full disk, a divergence, `ClusterExists` and `NodeRemoved`
            if isinstance(failure, StateCorrupt | LogRollbackDetected):
                _restart_process(failure)
            _abort_process(failure)
        logger.info("stopping")
    except (DiskFull, StateFull):
        # SQLite has rolled back its transaction, so the state in memory is ahead of the state on disk, and must not be
        # committed.
        shut_down = server.crash
        raise
    finally:
        for task in (start_task, stop_task):
            task.cancel()
        await asyncio.gather(start_task, stop_task, return_exceptions=True)
        # If a mount or unmount has put another data directory at this path, exit without closing the databases. When
        # SQLite closes a database, it deletes the WAL by its path, and that path may now lead to another node's WAL.
        if server.directory is not None and server.directory.is_on_another_volume():
            reason = "a volume was mounted or unmounted there while the node ran; start the node after its volume"
            _abort_process(DirectoryUnusable(server.directory.path, reason=reason))
        await shut_down()


async def _idle(config: ServerConfig, stop: asyncio.Event, reason: str) -> None:
    """Refuse all calls, and answer health probes with `reason`, until `stop` is set.

    The process stays up because an orchestrator would restart it if it exited. A node that was removed from the cluster
    would join again at that restart.
    """
    async with serving_probes_only(config, NodeTls(config), reason):
        await stop.wait()


def _abort_process(error: BaseException) -> NoReturn:
    """Log `error`, and exit with status 1 without any cleanup."""
    sqlite_code = getattr(error.__cause__, "sqlite_errorcode", 0) & 0xFF  # the low byte is the primary result code
    if isinstance(error, StorageError):
        logger.critical("storage failure; exiting", extra={"reason": error})
    elif isinstance(error, StateUnusable) and sqlite_code in _DISK_ERROR_CODES:
        logger.critical("state.db failure; exiting, acknowledged writes are safe in the log", extra={"reason": error})
    else:
        logger.critical("fatal error in the replica; exiting", exc_info=error)
    flush_logs()
    os._exit(1)


def _restart_process(error: StateCorrupt | LogRollbackDetected) -> NoReturn:
    """Replace this process by a new run of the same command, which repairs the damage at start-up."""
    if isinstance(error, StateCorrupt):
        logger.critical("restarting to rebuild state.db", extra={"reason": error})
    else:
        logger.critical("restarting to reset the acceptor log", extra={"reason": error})
    flush_logs()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606  this process's own command line
