"""Start-up and crash recovery: builds a replica from the files in a node's data directory.

`open_log` and `open_store` open the acceptor log and the state database. Each replaces its database if the database is
corrupt. `recover_replica` reconciles the log with the state and builds the replica. It needs no files, clock or network
of its own, so the server, the simulator and the tests all run the same recovery.

A node can apply a decided slot before the slot's record is durable in its own log. Such a record is called *unlogged*.
The state database keeps a copy of it, so that recovery can append it to the log after a crash.
"""

import logging
import sqlite3
import struct
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Final

from kvcommon import shell

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.directory import (
    RESTORE_MARKER,
    RESTORE_SCRATCH_PREFIX,
    RESTORED_MARKER,
    DataDirectory,
    holds_log,
    is_state_lost,
    open_state_read_only,
    set_aside,
    sync_directory,
    translate_os_errors,
)
from kvstore.acceptor_log.errors import (
    DirectoryUnusable,
    LogRollbackDetected,
    StorageError,
    UnfinishedReset,
    UnrecoverableLog,
)
from kvstore.acceptor_log.log import AcceptorLog
from kvstore.acceptor_log.meta import LogMetadata
from kvstore.acceptor_log.opening import reset_log, try_read_meta
from kvstore.acceptor_log.records import decode_value, encode_value
from kvstore.acceptor_log.schema import SQLITE_READ_ERRORS
from kvstore.acceptor_log.types import RecoveredLog
from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.core import Paxos
from kvstore.paxos.durability import (
    AcceptedValue,
    AcceptRecord,
    EffectiveConfiguration,
    LearnRecord,
    LogWrite,
    RecoveredState,
)
from kvstore.paxos.types import AcceptorId, Ballot, NodeId, PaxosConfig, Payload, Slot, WriteId, make_acceptor_id
from kvstore.recovery.integrity import check_pages, check_thoroughly
from kvstore.replica.config import ReplicaConfig
from kvstore.replica.leadership.handover import campaign_delay_s
from kvstore.replica.replica import Replica
from kvstore.replica.requests.cluster_clock import ClusterClock
from kvstore.replica.requests.stopwatch import Downtime
from kvstore.state.apply import decode_batch
from kvstore.state.database.connection import open_state
from kvstore.state.database.tables import MEMBERS
from kvstore.state.errors import StateCorrupt, StateFailed, StateFormatError
from kvstore.state.reader import StoreReader
from kvstore.state.slots.unlogged import NOTHING_UNLOGGED
from kvstore.state.store import Store
from kvstore.system.read_errors import ReadFailed, rule_out_read_errors
from kvstore.system.sqlite import SNAPSHOT_MAGIC
from kvstore.system.timing import StageTimers

logger = logging.getLogger(__name__)

_LOG_READ_BYTES: Final = 1 << 20
_PROGRESS_INTERVAL_S: Final = 5.0  # the time between progress messages during a long start
_BALLOT: Final = struct.Struct("<QQ")  # an unlogged record is stored as this ballot, followed by its value
# Marker files that make the next start replace a database.
_CORRUPT_STATE_MARKER: Final = "state-corrupt"
_LOG_ROLLBACK_MARKER: Final = "log-rolled-back"
# A marker file that makes the next start run every check of the state, and replace the state only if a check fails.
_SUSPECT_STATE_MARKER: Final = "state-suspect"

_ONLY_COPY_ADVICE: Final = (
    "no peer has a copy, so keep this directory, and restore a backup into a new one with kv-admin restore, "
    "or see docs/guides/last-copy.md"
)
_UNFINISHED_SWAP: Final = "kv-admin force-new-cluster has not finished; run it again"


class HistoryDiverged(Exception):
    """The node has applied different values than its cluster in some slots.

    The node must neither vote nor serve, and its files must be kept.
    """


class SnapshotNeeded(Exception):
    """The node cannot start until it has installed a peer's snapshot of all slots below `min_applied_end`."""

    def __init__(self, reason: str, *, min_applied_end: Slot) -> None:
        super().__init__(reason)
        self.min_applied_end = min_applied_end


def open_log(directory: Path, *, node_id: NodeId, has_peers: bool) -> SqliteAcceptorLog:
    """Open the acceptor log, resetting it if it is corrupt or was rolled back.

    A node with a reset log must join the cluster again as a new acceptor, because it has forgotten its promises and
    votes.

    Args:
        node_id: The node that must own the log.
        has_peers: Whether the command line lists other nodes. This matters only if the log's member list is unreadable.

    Raises:
        UnrecoverableLog: If the log needs a reset, but the other members are not a quorum without this node, or the
            files no longer show which node they belong to.
        StorageError: If the directory is unusable, or belongs to another node or cluster.
        DirectoryUnusable: If `kv-admin force-new-cluster` was interrupted.
    """
    with translate_os_errors(directory):
        # `kv-admin force-new-cluster` prepares its result at this path before moving it into place.
        if DataDirectory(directory).staged_new_cluster.exists():
            raise DirectoryUnusable(directory, reason=_UNFINISHED_SWAP)

    marker = directory / _LOG_ROLLBACK_MARKER
    try:
        with translate_os_errors(marker):
            if marker.exists():
                raise LogRollbackDetected(marker.read_text(errors="replace"))
        open_existing = partial(SqliteAcceptorLog.open, directory, node_id=node_id)
        return rule_out_read_errors(open_existing, directory / "acceptor.db")
    except ReadFailed as error:
        raise StorageError(f"{error}; {advise_on_read_error(is_log=True)}") from error
    except StorageError as error:
        if not error.is_corruption:
            raise
        _check_replaceable(directory, error, has_peers=has_peers)
        was_reset = reset_log(directory, node_id=node_id)
        if not was_reset:
            reason = "the node's identity is lost too"
            remedy = "use --join and --replace with an empty directory"
            raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error
        with translate_os_errors(marker):
            marker.unlink(missing_ok=True)
        logger.error(
            "reset the acceptor log; this node will join the cluster again as its own replacement",
            extra={"reason": error, "old_file": "acceptor.db.damaged*"},
        )
    return SqliteAcceptorLog.open(directory, node_id=node_id)


def describe_missing_data(directory: Path) -> str | None:
    """Check a directory whose state is empty or missing for signs of earlier data or of a restore.

    A node must not create a new cluster in such a directory (the invariant *Never empty* of
    `docs/internals/protocol.md`). The new cluster would have no keys, and would let in clients without a password.

    Returns:
        A message that says what was found and what the operator should do, or None if the directory is really new.
    """

    def find(*patterns: str) -> str | None:
        return min((path.name for pattern in patterns for path in directory.glob(pattern)), default=None)

    if find("new-cluster"):
        return _UNFINISHED_SWAP
    restore_trace = find(RESTORE_MARKER, f"{RESTORE_SCRATCH_PREFIX}*")
    if restore_trace and not find("state.db", "acceptor.db"):
        return (
            "kv-admin restore has not finished, or its state.db is lost; wait for the restore, or run it again. "
            "To join a running cluster or start a new store instead, use an empty directory"
        )
    trace = restore_trace or find("state.db.damaged*", "old-cluster-*", RESTORED_MARKER)
    if not holds_log(directory):
        trace = trace or find("state.db*", "state-*", "acceptor.db*")
    if trace is None:
        return None
    return (
        f"its data is missing or damaged, and {trace} shows that it is no new store; keep this directory, and restore "
        "a backup into a new one with kv-admin restore, or see docs/guides/last-copy.md. "
        "To join a running cluster or start a new store instead, use an empty directory"
    )


def reset_log_if_removed(directory: Path, *, node_id: NodeId) -> None:
    """Reset the log if it shows that this node was removed or replaced, so that it can join again as a new acceptor.

    The state and the cluster id are kept. Because of the cluster id, the node can rejoin only the same cluster, and
    cannot create a new cluster.
    """
    data = DataDirectory(directory)
    meta = try_read_log_metadata(data.path)
    if meta is None or meta.cluster_info is None:
        return
    if make_acceptor_id(node_id, meta.cluster_info.generation) in meta.cluster_info.configuration.members:
        return
    was_reset = reset_log(directory, node_id=node_id)
    if was_reset:
        logger.warning("this node was removed or replaced; joining the cluster again with a new acceptor log")


def try_read_log_metadata(directory: Path) -> LogMetadata | None:
    """Return the metadata of a data directory's acceptor log, or None if it is unreadable."""
    # If there is no WAL file, SQLite's immutable mode avoids creating one.
    return try_read_meta(directory / "acceptor.db", immutable=not (directory / "acceptor.db-wal").exists())


def knows_peers(directory: Path) -> bool:
    """Return whether a data directory shows that its cluster has other members, which may have the data too."""
    meta = try_read_log_metadata(directory)
    if meta is not None and meta.cluster_info is not None:
        return len(meta.cluster_info.configuration.storage_ids) > 1
    is_rejoining = meta is not None and meta.replaced_log is not None
    return is_rejoining or _state_has_peers(directory / "state.db")


def advise_without_peers(directory: Path) -> str:
    """Return advice for the operator if the state is damaged or missing, and no known peer or log can rebuild it."""
    meta = try_read_log_metadata(directory)
    if meta is None or meta.cluster_info is None:
        return f"if the node has peers, start it while they run, and it repairs itself; otherwise {_ONLY_COPY_ADVICE}"
    return _ONLY_COPY_ADVICE


def advise_on_read_error(*, is_log: bool = False) -> str:
    """Return advice for the operator if the disk fails to read the state or, with `is_log`, the acceptor log."""
    return (
        "the file may be intact, so try again once the disk works; if it stays unreadable and the other nodes are "
        f"ready, run kv-admin rebuild{' --log' if is_log else ''}"
    )


def _check_replaceable(directory: Path, error: StorageError, *, has_peers: bool) -> None:
    """Raise `UnrecoverableLog` if the other members could never admit a replacement for this node."""
    data = DataDirectory(directory)
    meta = try_read_log_metadata(data.path)
    if meta is not None and meta.cluster_info is not None:
        configuration = meta.cluster_info.configuration
        has_peers = len(configuration.storage_ids) > 1
        # A learner that awaits promotion counts as a voter here, because it may have been promoted without this node's
        # knowledge.
        voter_count = len(configuration.voters + configuration.promoting)
        is_voter = configuration.acceptor_id_of(meta.identity.node_id) in configuration.voters
        is_needed_for_quorum = is_voter and voter_count - 1 <= voter_count // 2
        if has_peers and is_needed_for_quorum:
            reason = "there is no quorum without it"
            remedy = "run kv-admin force-new-cluster on another node"
            raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error
    # The log's member list is unreadable, and the command line lists no peers. The node may have peers nevertheless:
    # the first node of a cluster that has grown is often still started with its original flags. So look at the member
    # list in the state too.
    elif not has_peers:
        has_peers = _state_has_peers(data.state)

    # A node without peers must not reset its log. The exception is a reset that had already begun and was interrupted,
    # which must be finished.
    if not has_peers and not isinstance(error, UnfinishedReset):
        reason = "there is no peer to recover from"
        command = shell.join(["kv-admin", "force-new-cluster", str(directory)])
        remedy = f"keep the rest with `{command}`, or restore a backup: kv-admin restore"
        raise UnrecoverableLog(error, reason=reason, remedy=remedy) from error


def _state_has_peers(state_db: Path) -> bool:
    """Return whether the state database lists several members. Return False if the database is unreadable."""
    with suppress(*SQLITE_READ_ERRORS, StateCorrupt), closing(open_state_read_only(state_db)) as connection:
        return len(list(MEMBERS.read(connection, "ORDER BY node_id"))) > 1
    return False


def mark_log_rolled_back(directory: Path, reason: str) -> None:
    """Durably mark the acceptor log as an outdated copy, so that the next start resets it."""
    with translate_os_errors(directory / _LOG_ROLLBACK_MARKER):
        (directory / _LOG_ROLLBACK_MARKER).write_text(reason)
        sync_directory(directory)


def mark_diverged(directory: Path, finding: str) -> HistoryDiverged:
    """Durably mark a data directory as having a history that has diverged from its cluster's.

    Returns:
        The error that every later start on this directory raises.
    """
    quoted = shell.quote(str(directory))
    reason = (
        f"{finding}; this node serves nothing and keeps its files, which may hold acknowledged writes that the others "
        f"lack; stop it, save those with `kv-admin force-new-cluster {quoted} --to-backup FILE`, then run "
        f"`kv-admin rebuild --log {quoted}`"
    )
    marker = DataDirectory(directory).diverged_marker
    with translate_os_errors(marker):
        marker.write_text(reason)
        sync_directory(directory)
    return HistoryDiverged(reason)


def check_not_diverged(directory: DataDirectory) -> None:
    """Raise `HistoryDiverged` if `mark_diverged` was called for this data directory."""
    marker = directory.diverged_marker
    with translate_os_errors(marker):
        if marker.exists():
            raise HistoryDiverged(marker.read_text(errors="replace") or f"this node's history has diverged: {marker}")


def mark_state_corrupt(directory: Path, *, may_be_read_error: bool = False) -> None:
    """Durably mark the state database as corrupt, so that the next start rebuilds it.

    With `may_be_read_error`, the next start checks the database first, and keeps it if it is intact.
    """
    marker = directory / (_SUSPECT_STATE_MARKER if may_be_read_error else _CORRUPT_STATE_MARKER)
    with translate_os_errors(marker):
        marker.touch(mode=0o600)
        sync_directory(directory)


def is_state_marked_corrupt(directory: Path) -> bool:
    """Return whether the state in a data directory was found corrupt and has not been rebuilt since."""
    return (directory / _CORRUPT_STATE_MARKER).exists()


def open_store(
    log: SqliteAcceptorLog, timers: StageTimers | None = None, *, after_crash: bool = False
) -> tuple[sqlite3.Connection, Store]:
    """Open the state database. If it is corrupt, replace it with an empty one for the log or a snapshot to fill.

    Args:
        log: The open acceptor log in the same data directory.
        timers: Timers that measure the store's SQLite commits.
        after_crash: Whether to check the file's pages, which is done in a second thread while the key index loads.

    Raises:
        StateFailed: If the database is corrupt or lost, and neither the log nor a peer can rebuild it. Also if the
            disk fails to read it.
        StateFormatError: If the file is a backup.
        DirectoryUnusable: If the corrupt file cannot be moved aside.
    """
    state_db = log.directory.state
    marker = state_db.with_name(_CORRUPT_STATE_MARKER)
    suspect_marker = state_db.with_name(_SUSPECT_STATE_MARKER)
    first_slot, _ = log.slot_range
    has_peers = log.cluster_info is None or len(log.cluster_info.configuration.storage_ids) > 1
    is_only_copy = first_slot > 0 and not has_peers
    if is_only_copy and is_state_lost(log.directory.path):
        raise StateFailed(f"{state_db} is missing or empty; {_ONLY_COPY_ADVICE}")
    try:
        # A state that is marked as corrupt is checked again only if it cannot be rebuilt. The earlier fault may have
        # been in memory and not on the disk.
        needs_check = is_only_copy if marker.exists() else suspect_marker.exists()
        if needs_check:
            check_thoroughly(state_db)
            logger.info("state.db was reported as corrupt, but passes every check; using it")
            with translate_os_errors(marker):
                marker.unlink(missing_ok=True)
                suspect_marker.unlink(missing_ok=True)
        if not marker.exists():
            min_applied_end = first_slot if is_only_copy else 0
            load = partial(_load_store, state_db, timers, after_crash=after_crash, min_applied_end=min_applied_end)
            return rule_out_read_errors(load, state_db)
        corruption = StateCorrupt("it was quarantined before this start")  # that is, `mark_state_corrupt` was called
    except ReadFailed as error:
        raise StateFailed(f"{error}; {advise_on_read_error()}") from error
    except StateCorrupt as error:
        with translate_os_errors(state_db), suppress(FileNotFoundError), state_db.open("rb") as file:
            if file.read(len(SNAPSHOT_MAGIC)) == SNAPSHOT_MAGIC:
                raise StateFormatError(f"{state_db} is a backup; move it away and run kv-admin restore") from error
        corruption = error

    if is_only_copy:
        raise StateFailed(f"{corruption}; {_ONLY_COPY_ADVICE}") from corruption
    old_file = set_state_aside(log.directory)
    logger.error("rebuilding state.db", extra={"reason": corruption, "old_file": old_file.name if old_file else None})
    return _load_store(state_db, timers)


def set_state_aside(directory: DataDirectory) -> Path | None:
    """Rename the state database to `state.db.damaged` or a numbered variant, and remove the corruption marker.

    The database must be closed, and the directory must be locked.

    Returns:
        The new path, or None if there was no database.
    """
    with translate_os_errors(directory.state):
        old_file = set_aside(directory.state)
        for marker in (_CORRUPT_STATE_MARKER, _SUSPECT_STATE_MARKER):
            (directory.path / marker).unlink(missing_ok=True)
        sync_directory(directory.path)
    return old_file


def _load_store(
    state_db: Path, timers: StageTimers | None, *, after_crash: bool = False, min_applied_end: int = 0
) -> tuple[sqlite3.Connection, Store]:
    """Open the state database and load its store. See `open_store` for `timers` and `after_crash`.

    Raises:
        StateCorrupt: If the database is corrupt, or has not applied all slots below `min_applied_end`.
    """
    with ExitStack() as on_failure:
        connection = open_state(state_db)
        on_failure.callback(connection.close)
        with ThreadPoolExecutor(1) as thread:
            check = thread.submit(check_pages, state_db) if after_crash else None
            store = Store(connection, timers=timers, on_progress=_progress_logger())
            if check is not None:
                # SQLite's check reports no progress, so log at intervals that it is still running.
                while wait([check], timeout=_PROGRESS_INTERVAL_S).not_done:
                    logger.info("checking the pages of state.db, which was not closed cleanly")
                check.result()
        # Recovery needs these rows later. Read them now, so that any corruption in them is found while `open_store` can
        # still replace the database.
        store.configurations()
        store.unlogged_records()
        if store.applied_end < min_applied_end:
            raise StateCorrupt(f"its applied index is {store.applied_end}, but the log begins at {min_applied_end}")
        on_failure.pop_all()
    return connection, store


def _progress_logger() -> Callable[[float], None]:
    """Return a progress callback for loading the store. It logs the percentage of loaded rows at intervals."""
    next_line_at = time.monotonic() + _PROGRESS_INTERVAL_S

    def log_if_due(share: float) -> None:
        nonlocal next_line_at
        if time.monotonic() >= next_line_at:
            next_line_at = time.monotonic() + _PROGRESS_INTERVAL_S
            logger.info("loading state.db", extra={"percent": int(100 * share)})

    return log_if_due


def recover_replica(
    log: AcceptorLog,
    store: Store,
    *,
    paxos_config: PaxosConfig,
    replica_config: ReplicaConfig,
    rng: Random,
    now: float,
    clock: ClusterClock | None = None,
    make_paxos: Callable[..., Paxos] = Paxos,
) -> Replica:
    """Build a replica from its acceptor log and its state.

    Args:
        log: The open log of a bootstrapped cluster. Any records that `missing_records` finds are appended to it.
        paxos_config: Consensus settings. The acceptor id and `reconfig_delay_slots` (how many slots later a decided
            configuration takes effect) are taken from the log.
        replica_config: Replica settings. The acceptor id and incarnation (start count) are taken from the log.
        rng: Source of election jitter.
        now: Monotonic time in seconds.
        clock: See `Replica`.
        make_paxos: Called like `Paxos`; the simulator passes an instrumented subclass.

    Raises:
        SnapshotNeeded: If the log starts after the first slot that the state has not applied, or if the node has joined
            an existing cluster and has no state yet. Install a snapshot and call again.
    """
    identity = log.identity
    cluster = log.cluster_info
    assert cluster is not None, "the cluster is not bootstrapped"
    recovered = _reconcile(log, store)
    if not store.configurations():
        if not cluster.is_initial_member(identity):  # only the initial members may start from an empty state
            raise SnapshotNeeded("state.db is empty", min_applied_end=Slot(store.applied_end + 1))
        first_configuration = EffectiveConfiguration(Slot(0), cluster.initial_configuration)
        store.set_configurations(_encode_configurations([first_configuration]))
        store.commit_to_sqlite(NOTHING_UNLOGGED)

    durable = RecoveredState(
        configurations=load_configurations(store),
        promised=recovered.promised,
        accepted=_mark_decided(recovered.accepted, cluster.configuration, log.acceptor_id),
        first_slot=recovered.first_slot,
        decided_end=Slot(store.applied_end),
    )
    paxos_config = replace(
        paxos_config,
        acceptor_id=log.acceptor_id,
        reconfig_delay_slots=cluster.reconfig_delay_slots,
        campaign_delay_s=campaign_delay_s(replica_config.leader_priority, paxos_config.election_timeout_s),
    )
    is_sole_voter = cluster.configuration.voters == (log.acceptor_id,)
    return Replica(
        replace(replica_config, acceptor_id=log.acceptor_id, incarnation=identity.incarnation),
        make_paxos(paxos_config, durable, rng=rng, now=now),
        store,
        configurations=durable.configurations,
        latest_configuration=cluster.configuration,
        encode_configurations=_encode_configurations,
        encode_record=_encode_unlogged,
        log_bytes=log.stats().bytes_on_disk,
        clock=clock,
        downtime=_find_downtime(log, durable, clock) if is_sole_voter else None,
    )


def _encode_unlogged(record: AcceptRecord | LearnRecord) -> bytes:
    return _BALLOT.pack(*record.ballot) + encode_value(record.value)


def _decode_unlogged(slot: Slot, encoded: bytes) -> LearnRecord:
    ballot = Ballot._make(_BALLOT.unpack_from(encoded))
    return LearnRecord(slot, ballot, decode_value(encoded[_BALLOT.size :]))


def missing_records(log: AcceptorLog, store: StoreReader) -> tuple[LearnRecord, ...]:
    """Return the log records that a crash removed from the log, but of which the state has a copy.

    When the state commits slots whose records the log has not synced yet, it saves copies of those records.

    Each record is returned as a `LearnRecord`, even if it was originally a vote. That is safe because a vote is sent
    only once it is durable in the log, so no other node has heard of a vote that the log has lost.
    """
    first_slot, _ = log.slot_range
    missing = []
    for slot, encoded in store.unlogged_records():
        if slot >= first_slot and not log.read_decided(Slot(slot), Slot(slot + 1), bytes_max=0):
            missing.append(_decode_unlogged(Slot(slot), encoded))
    return tuple(missing)


def _find_downtime(log: AcceptorLog, durable: RecoveredState, clock: ClusterClock | None) -> Downtime | None:
    """Return a `Downtime` that measures the time since the last batch. Call this only for a sole voter.

    The result is None if the log holds no batch, or if the last batch has no reading of this node's clock.

    The last batch in the log counts even if it is not applied yet, because the only voter's vote is enough to choose a
    value.
    """
    if clock is None:
        return None
    end = max(durable.accepted, default=durable.decided_end - 1) + 1
    for slot in reversed(range(durable.first_slot, end)):
        entries = log.read_decided(Slot(slot), Slot(slot + 1), bytes_max=0)
        if not entries:
            return None
        value = entries[0].value
        if isinstance(value, Payload):
            origin = decode_batch(value.data).origin
            has_usable_time = origin.acceptor_id == log.acceptor_id and origin.uptime_ms > 0
            return Downtime(slot + 1, partial(clock.since_ms, origin)) if has_usable_time else None
    return None


def load_configurations(store: StoreReader) -> tuple[EffectiveConfiguration, ...]:
    """Return the membership configurations recorded in the state, in slot order."""
    configurations = []
    for from_slot, encoded in store.configurations():
        configuration = decode_value(encoded)
        assert isinstance(configuration, ClusterConfiguration), (
            f"invalid configuration at slot {from_slot}: {configuration}"
        )
        configurations.append(EffectiveConfiguration(Slot(from_slot), configuration))
    return tuple(configurations)


def _reconcile(log: AcceptorLog, store: Store) -> RecoveredLog:
    """Make the log consistent with the state, by appending missing records or by truncating the log.

    Afterwards the log has the decided value of every applied slot from its `first_slot` on. This is the invariant
    *Whole log* of `docs/internals/protocol.md`.

    Returns:
        The log's promise and first slot, and its votes in the slots that are not applied yet.

    Raises:
        SnapshotNeeded: If the log starts after the first slot that the state has not applied.
    """
    if missing := missing_records(log, store):
        log.append(LogWrite(WriteId(0), missing))
    applied_end = Slot(store.applied_end)
    recovered = log.recover(from_slot=applied_end)
    if recovered.first_slot > applied_end:
        gap = f"state.db has applied index {applied_end}, but the log is truncated up to index {recovered.first_slot}"
        raise SnapshotNeeded(gap, min_applied_end=recovered.first_slot)

    # If a peer's snapshot was installed, drop the slots that it covered from the log. This node skipped those slots, so
    # the values that it accepted there may differ from the decided values. A lagging peer that fetched them would apply
    # the wrong values.
    first_slot = max(recovered.first_slot, store.installed_snapshot_end)
    # If some applied slots have no record, truncate the log past them. This happens only after a restore or the loss of
    # the log, and never after a mere crash.
    if not _is_replayable(log, Slot(first_slot), applied_end):
        # Sync the state first, because the deleted slots cannot be replayed from the log afterwards.
        store.checkpoint()
        first_slot = max(first_slot, store.durable_end)  # the synced state covers all slots below `durable_end`
        logger.info("truncating the log, which cannot replay all applied slots", extra={"first_index": first_slot})
    if first_slot == recovered.first_slot:
        return recovered
    log.truncate(first_slot=Slot(first_slot))
    return log.recover(from_slot=applied_end)


def _is_replayable(log: AcceptorLog, start: Slot, end: Slot) -> bool:
    """Return whether each slot in [start, end) has a record, so that peers can catch up from this log."""
    while start < end:
        page = log.read_decided(start, end, bytes_max=_LOG_READ_BYTES)
        if not page:
            return False
        start = Slot(page[-1].slot + 1)
    return True


def _mark_decided(
    accepted: dict[Slot, AcceptedValue], latest: ClusterConfiguration, acceptor_id: AcceptorId
) -> dict[Slot, AcceptedValue]:
    """If the configuration `latest` makes this node the only voter, mark the values in earlier slots as chosen.

    The result is `accepted`, in which each value before the slot of `latest` is marked as `learned`. If `latest` has
    other voters, or still lists a former voter as `leaving`, `accepted` is returned unchanged.

    This is needed if the cluster has shrunk to this one node, and the node is rebuilding its state from its log. The
    node must decide the earlier slots again, but it cannot run Paxos for them, because their other voters have left the
    cluster. It is safe to take the values from the log instead. The node proposed `latest` itself, and did so only
    after it had durably decided all earlier slots.
    """
    if latest.voters != (acceptor_id,) or latest.leaving:  # `leaving`: former voters still being removed
        return accepted
    end = min((slot for slot, stored in accepted.items() if stored.value == latest), default=0)
    return {slot: replace(stored, learned=True) if slot < end else stored for slot, stored in accepted.items()}


def _encode_configurations(configurations: Sequence[EffectiveConfiguration]) -> list[tuple[int, bytes]]:
    return [(entry.from_slot, encode_value(entry.configuration)) for entry in configurations]
