"""`StoreReader`, the reading interface of the store: its keys, history, sizes and applied position.

Reads use only this node's state. For a linearizable read, the caller must first wait until the node has applied the
slots up to the read index. Reads are allowed at any time, even while a slot is being applied or a checkpoint is
running. They see every applied command, whether or not it has been committed to SQLite, and they never see a partly
applied command.

Methods named `*_in_steps` are generators that can be paused (`Resumable`). They raise `ReadInterruptedBySnapshot` if a
snapshot replaces the database during a pause.
"""

import sqlite3
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import TypeVar

from kvproto.etcd.rpc_pb2 import DeleteRangeRequest, RangeRequest, RangeResponse, TxnResponse

from kvstore.state.alarms import Alarms, AlarmTable
from kvstore.state.auth.access_control import Auth
from kvstore.state.auth.footprint import Footprint
from kvstore.state.auth.permissions import KeySet
from kvstore.state.database.connection import PAGE_BYTES, Database
from kvstore.state.database.schema import (
    BUMPED_TO_ROW,
    GC_RESUME_ROW,
    RESTORED_FROM_ROW,
    installed_snapshot_end,
    read_progress,
)
from kvstore.state.database.tables import CONFIGURATIONS, read_meta_value
from kvstore.state.errors import KeyNotProvided, LimitExceeded, ReadInterruptedBySnapshot, RequestRejected, StateCorrupt
from kvstore.state.leases import LeaseClock, Leases, LeaseTable
from kvstore.state.limits.cost_budget import CostBudget
from kvstore.state.limits.folder_measurement import Measurement, measure_folder
from kvstore.state.limits.folder_quotas import FolderQuotas, FolderQuotaTable
from kvstore.state.limits.state_limits import RESPONSE_BYTES_MAX, StateLimits
from kvstore.state.members import Members, MemberTable
from kvstore.state.mvcc.garbage_collection import GarbageCollector, ScatteredWrites
from kvstore.state.mvcc.history_scans import ChangeReader, KvHash, Usage, measure_usage
from kvstore.state.mvcc.history_size import ROW_OVERHEAD_BYTES
from kvstore.state.mvcc.history_table import HistoryTable, Pair, PairColumns
from kvstore.state.mvcc.key_index import KeyIndex, load_key_index
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.mvcc.listings import Deletion, find_deletions, find_locks
from kvstore.state.mvcc.ranges import RangeScan
from kvstore.state.mvcc.stamps import Stamp, Stamper, Stamps
from kvstore.state.resumable import Resumable, finish
from kvstore.state.retry_sessions import RetrySessions
from kvstore.state.slots.state_hash import StateHash
from kvstore.state.slots.timeline import Timeline
from kvstore.state.slots.unlogged import load_unlogged
from kvstore.state.transactions.gets import keys_of_plain_gets, read_plain_gets
from kvstore.state.transactions.txn import execute_txn, plan_txn, read_bytes_bound, scanned_keys_bound
from kvstore.state.transactions.validation import ParsedTxn, check_range

# `encoded_range_in_steps` normally returns the key-value pairs as they are stored, separately from the response
# message. If the pairs take at most this many bytes, it decodes them into the message instead, which is cheaper for a
# small result.
_PARSED_BYTES_MAX = 2048

T = TypeVar("T")


class StoreReader:
    """The read-only interface of a `kvstore.state.store.Store`. Any method may raise `StateUnusable`.

    Installing a snapshot replaces the attributes `leases`, `members`, `alarms`, `quotas`, `stamps`, `changes`, `auth`,
    `timeline` and `key_index` with new objects, so callers must not keep references to them.

    Attributes:
        applied_end: The first slot that has not been applied.
    """

    def __init__(self, limits: StateLimits) -> None:
        self.limits = limits
        self._row_observer: Callable[[bytes, int], None] | None = None

    def _load_parts(
        self,
        database: Database,
        index: KeyIndex | None,
        scattered_writes: ScatteredWrites,
        on_progress: Callable[[float], None],
    ) -> None:
        """Build all parts of the state from `database`. If `index` is None, rebuild the key index from the rows."""
        self._database = database
        self._connection = database.connection
        progress = read_progress(self._connection)
        self._hash = StateHash(bytes.fromhex(progress.state_hash))
        self._rows = HistoryTable(self._connection, self._hash, next_row_id=progress.next_row_id)
        self._rows.observer = self._row_observer

        if index is None:
            index = load_key_index(self._rows.all_keys_and_headers(on_progress))
            granted_ids = {lease_id for (lease_id,) in self._connection.execute("SELECT id FROM leases")}
            if not granted_ids.issuperset(index.lease_ids()):
                raise StateCorrupt("a key is attached to a missing lease")
        # `detached_leases` holds the leases that the current command has taken a key away from. Loading the index
        # replays old changes, which can also add leases to the set, so empty it.
        index.detached_leases.clear()
        self.key_index = index

        self.applied_end = progress.applied_end
        self.timeline = Timeline(self._connection, applied_end=progress.applied_end)
        clock = LeaseClock(
            progress.clock_ms,
            progress.clock_round,
            progress.clock_acceptor_id,
            progress.clock_batches_end,
            progress.clock_other_ballots_end,
        )
        self._leases = LeaseTable(self._database, self._hash, clock)
        self._quotas = FolderQuotaTable(self._connection, self._hash, index)
        self._keyspace = Keyspace(
            self._rows,
            index,
            self._hash,
            self._leases,
            quotas=self._quotas,
            revision=progress.revision,
            compacted_revision=progress.compacted_revision,
        )

        resume_row = int(read_meta_value(self._connection, GC_RESUME_ROW) or 0)
        self._gc = GarbageCollector(
            self._keyspace, scattered_writes, gc_revision=progress.gc_revision, resume_row=resume_row
        )
        self.changes = ChangeReader(self._database, self._keyspace, self._gc)
        self._budget = CostBudget(self._keyspace, self._gc)  # limits how much a batch may read and return
        self._sessions = RetrySessions(
            self._connection, self._hash, self.limits, self._budget, last_id=progress.sessions_opened
        )
        self._members = MemberTable(self._database, self._hash)
        self._alarms = AlarmTable(self._connection, self._hash, self._members, index)
        self.auth = Auth(self._connection, self._hash, self._keyspace)
        self._stamps = Stamper(self._database, self._hash, self._keyspace, progress.time_ms)

        # The public attributes hold the same objects, but their types expose only the methods that read.
        self.leases: Leases = self._leases
        self.members: Members = self._members
        self.alarms: Alarms = self._alarms
        self.quotas: FolderQuotas = self._quotas
        self.stamps: Stamps = self._stamps

    # Status

    @property
    def revision(self) -> int:
        """The revision of the newest write; 1 in an empty store."""
        return self._keyspace.revision

    @property
    def compacted_revision(self) -> int:
        """The oldest readable revision, or 0 before the first compaction."""
        return self._keyspace.compacted_revision

    @property
    def key_change_count(self) -> int:
        """The number of times that any key was put or deleted, including compacted history."""
        return self._rows.next_row_id - 1

    @property
    def put_count(self) -> int:
        """The number of puts applied since the database was opened, including increments and those of transactions."""
        return self._keyspace.put_count

    @property
    def state_hash(self) -> bytes:
        """The digest of the changes in the slots below `applied_end`."""
        return self._hash.digest

    @property
    def is_blocked_by_corruption(self) -> bool:
        """Whether CORRUPT alarms block all writes, including compactions."""
        return self._alarms.blocks_all_writes

    @property
    def installed_snapshot_end(self) -> int:
        """The `applied_end` of the last snapshot that was installed from a peer, or 0 if there was none."""
        with self._database.translated_errors():
            return installed_snapshot_end(self._connection)

    @property
    def is_restored(self) -> bool:
        """Whether the cluster began from a backup, and not as an empty store."""
        with self._database.translated_errors():
            return bool(read_meta_value(self._connection, RESTORED_FROM_ROW))

    @property
    def has_garbage(self) -> bool:
        """Whether compacted rows remain to be deleted."""
        return self._gc.has_garbage

    def size_bytes(self) -> int:
        """Flush the buffered writes, and return the size of the database, including free pages but not the WAL."""
        with self._database.translated_errors():
            self._rows.flush()
            self._leases.flush()
        return self._database.size_bytes()

    def used_pages_bytes(self) -> int:
        """Return `size_bytes` minus the free pages. A copy of the database needs at most this much space."""
        return self.size_bytes() - self._database.free_bytes()

    def live_bytes(self) -> int:
        """Return the size of the rows of the current keys and leases, plus one page for all other tables."""
        return self.key_index.live_bytes + self._leases.count * ROW_OVERHEAD_BYTES + PAGE_BYTES

    def history_bytes(self) -> int:
        """Return the size of the rows of old values and deletions that have not been compacted."""
        return self.key_index.history_in_database.kept_bytes(self.compacted_revision)

    def size_in_use_bytes(self) -> int:
        """Return the size that the quota limits. It depends on the retained data, not on the file's layout."""
        return self.live_bytes() + self.history_bytes()

    def index_size_in_use_bytes(self) -> int:
        """Return how many bytes of the key index's memory count toward the index's quota."""
        # Do not count the keys that were deleted at exactly the compacted revision. Such keys stay in the index until a
        # later revision is compacted. But there may be no later revision, and a NOSPACE alarm blocks the puts that
        # would create one. If these keys counted toward the quota, the alarm could therefore become permanent.
        #
        # The keys that were deleted at `gc_revision` are not counted either. That keeps the same keys exempt after the
        # next compaction, until garbage collection has finished.
        exempt_bytes = sum(map(self.key_index.deleted_bytes, {self.compacted_revision, self._gc.gc_revision}))
        return self.key_index.memory_bytes - exempt_bytes

    # Keys

    def get(self, key: bytes) -> Pair:
        """Return a key's current value, revisions, version and lease. An absent key has version 0.

        Raises:
            KeyNotProvided: If `key` is empty.
        """
        if not key:
            raise KeyNotProvided
        try:
            return self._keyspace.get(key)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def get_first(self, keys: Sequence[bytes], bytes_max: int, *, as_records: bool) -> PairColumns:
        """Call `get` for each of `keys` in turn, and stop once the values exceed `bytes_max` in total.

        No key may be empty. With `as_records`, each value is replaced by the whole pair, encoded as an item of
        `RangeResponse.kvs`.
        """
        try:
            return self._keyspace.get_first(keys, bytes_max, as_records=as_records)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def range(self, request: RangeRequest) -> RangeResponse:
        """Run `range_in_steps` to its end without pausing."""
        return finish(self.range_in_steps(request))

    def range_in_steps(self, request: RangeRequest) -> Resumable[RangeResponse]:
        """Read a range as of the revision at which the read starts.

        Raises:
            RequestRejected: If the request is invalid or its revision is unavailable.
        """
        scan = yield from self._read(self._scan(request))
        return scan.fill(RangeResponse())

    def encoded_range_in_steps(self, request: RangeRequest) -> Resumable[tuple[list[bytes], RangeResponse]]:
        """Read like `range_in_steps`, but leave the pairs encoded as they are stored.

        Returns:
            A list of byte strings that hold the pairs, and a response with the other fields. Concatenating the strings
            and the encoded response gives one valid message. If the result is small, the list is empty and the
            response holds the pairs too.
        """
        scan = yield from self._read(self._scan(request))
        response = scan.fill(RangeResponse(), with_pairs=scan.response_bytes <= _PARSED_BYTES_MAX)
        return scan.parts, response

    def range_page_in_steps(self, request: RangeRequest, bytes_max: int) -> Resumable[RangeResponse]:
        """Read like `range_in_steps`, but stop after about `bytes_max` bytes.

        Returns:
            A response whose `count` covers only the pairs read, and whose `more` is set if further pairs remain.
        """
        scan = yield from self._read(self._scan(request, bytes_max))
        return scan.fill(RangeResponse())

    def _scan(self, request: RangeRequest, bytes_max: int | None = None) -> Resumable[RangeScan]:
        """Validate and run a range read, and return the finished scan."""
        check_range(request)
        scan = RangeScan(self._keyspace, request, current_revision=self.revision, bytes_max=bytes_max)
        yield from scan.run(with_count=bytes_max is None)
        return scan

    def _read(self, work: Resumable[T]) -> Resumable[T]:
        """Run a resumable read. Translate its SQLite errors, and abort it if a snapshot replaces the database."""
        keyspace = self._keyspace
        try:
            while keyspace is self._keyspace:
                yield next(work)
        except StopIteration as done:
            result: T = done.value
            return result
        except sqlite3.ProgrammingError:  # the connection that `work` reads from has been closed
            if self._database.failure is not None:
                raise self._database.failure from None
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error
        finally:
            work.close()
        raise ReadInterruptedBySnapshot

    def read_txn_in_steps(self, footprint: Footprint) -> Resumable[TxnResponse]:
        """Run a read-only transaction. All its compares and ranges see the revision at which the transaction starts.

        Raises:
            RequestRejected: In the same cases as `range_in_steps`.
        """
        assert footprint.is_read_only, "a transaction that may write must be decided first"
        if keys := keys_of_plain_gets(self._keyspace, footprint.txn):
            return (yield from self._read(read_plain_gets(self._keyspace, keys)))
        revision = self.revision
        budget = CostBudget(self._keyspace)
        with self.pin(revision):
            plan = yield from self._read(plan_txn(self._keyspace, footprint.txn, budget, revision))
            return (yield from self._read(execute_txn(self._keyspace, plan, budget, revision)))

    def dry_run_in_steps(self, request: ParsedTxn | DeleteRangeRequest) -> Resumable[tuple[int, int, int]]:
        """Estimate the cost of a valid transaction or delete on the current state, without executing it.

        Returns:
            Three numbers: how many compares and operations the request has, how many keys it may scan, and how many
            bytes it may read or return.

        Raises:
            LimitExceeded: If the request would read or return too much.
        """
        revision = self.revision
        if isinstance(request, ParsedTxn):
            parsed = request
        else:
            parsed = ParsedTxn(compares=[], success=[("request_delete_range", request)], failure=[], total=1)

        budget = CostBudget(self._keyspace)
        try:
            with self.pin(revision):
                yield from self._read(plan_txn(self._keyspace, parsed, budget, revision))
        except LimitExceeded:
            raise
        # The request would be rejected on the current state. It may still succeed, because other writes may be applied
        # before it. Its cost is therefore unknown, so assume the largest possible response.
        except RequestRejected:
            return parsed.total, 0, RESPONSE_BYTES_MAX

        # Other writes may be applied before this request, and may change the results of its compares. The request may
        # thus take other branches than in this dry run, so include all branches in the estimate.
        size_bytes = read_bytes_bound(self.key_index, parsed)
        keys = yield from self._read(scanned_keys_bound(self.key_index, parsed))
        return parsed.total, keys, max(budget.measured_bytes, min(size_bytes, RESPONSE_BYTES_MAX))

    # History

    def pin(self, revision: int) -> AbstractContextManager[None]:
        """Protect `revision` and later ones from garbage collection during a `with` block."""
        return self._keyspace.pin(revision)

    def observe_rows(self, observer: Callable[[bytes, int], None]) -> None:
        """Have `observer` called with the key and id of each new row, before the row can be read.

        There is only one observer, so this replaces any earlier observer.
        """
        self._row_observer = observer
        self._rows.observer = observer

    def is_unchanged_until_compaction(self, key: bytes, *, since: int) -> bool:
        """Return whether `key` existed, and was not changed, from revision `since` through the compacted revision."""
        with self._database.translated_errors():
            # A restore from a backup makes the revision jump ahead. The old cluster may have changed the key in the
            # skipped revisions, after the backup was taken. If `since` is from before the restore, the key is therefore
            # not known to be unchanged.
            restored_revision = int(read_meta_value(self._connection, BUMPED_TO_ROW) or 0)
            if not restored_revision <= since < self.compacted_revision:
                return False
        pairs = self.range(RangeRequest(key=key, revision=self.compacted_revision, keys_only=True)).kvs
        return bool(pairs) and pairs[0].mod_revision < since

    def stamps_in_steps(self, principal: int, changes: Sequence[tuple[bytes, int]]) -> Resumable[list[Stamp]]:
        """Return the stamp of each (key, revision), or an empty stamp if the history has no such change.

        Raises:
            RequestRejected: If `principal` may not read a key.
        """
        for key, _ in changes:
            self.auth.check_get(principal, key)
        return (yield from self._read(self._stamps.find(changes)))

    def earliest_revision_in_steps(self, time_ms: int, *, now_ms: int) -> Resumable[int | None]:
        """Return the earliest revision that may have been current at a Unix time, if that time is ambiguous.

        A time can be ambiguous if the clock was set back. For any other time, return None.
        `Stamps.earliest_revision_at` has an example.
        """
        return self._read(self._stamps.earliest_revision_at(time_ms, now_ms=now_ms))

    def usage_in_steps(self, prefix: bytes) -> Resumable[dict[bytes, Usage]]:
        """Measure the space that the keys under `prefix` take. See `measure_usage`."""
        return self._read(measure_usage(self._keyspace, prefix))

    def measure_folder_in_steps(self, prefix: bytes) -> Resumable[Measurement]:
        """Measure the live keys under `prefix`, for a new quota. See `measure_folder`."""
        return self._read(measure_folder(self._keyspace, prefix))

    def deletions_in_steps(self, keys: KeySet, start: Deletion | None, count: int) -> Resumable[list[Deletion]]:
        """List the deleted keys among `keys`. See `find_deletions`."""
        return self._read(find_deletions(self._keyspace, keys, start, count))

    def begin_hash_kv(self, revision: int) -> KvHash:
        """Start the scan for etcd's HashKV.

        The caller must finish garbage collection first, so that all replicas hash the same rows.
        """
        assert not self._gc.has_garbage, "garbage collection must finish before hashing"
        with self._database.translated_errors():
            return KvHash(self._keyspace, revision)

    def hash_kv_in_steps(self, scan: KvHash) -> Resumable[int]:
        """Compute the hash that `begin_hash_kv` started."""
        return self._read(scan.run())

    def verify_key_index(self) -> None:
        """Derive the key index from the database again, and raise `StateCorrupt` if the one in use differs."""
        with self._database.translated_errors():
            self._rows.flush()
            rebuilt_index = load_key_index(self._rows.all_keys_and_headers())
            # Garbage collection removes a tombstone from the key index first, and deletes the tombstone's row only
            # later. The rebuilt index comes from the rows, so it still has such tombstones. Remove them before
            # comparing the two indexes.
            end = self._gc.unindexed_tombstones_end
            for key, header in self._rows.page(0, end, rows_max=end, bytes_max=sys.maxsize):
                if not header.version:
                    rebuilt_index.remove_tombstone(key, header.row)
        if rebuilt_index != self.key_index:
            raise StateCorrupt("the key index does not match the revisions table")

    # Leases, permissions, sessions and recovery

    def lease_keys_in_steps(self, lease_id: int) -> Resumable[list[bytes]]:
        """List a lease's keys, sorted, as of the revision at which the listing starts."""
        return (yield from self._read(self._keyspace.lease_keys(lease_id)))

    def lease_ids_in_steps(self) -> Resumable[Iterator[int]]:
        """List the leases' ids in order of expiry. See `Leases.ids_by_expiry`."""
        return self._read(self.leases.ids_by_expiry())

    def locks_in_steps(self, keys: KeySet, start: bytes, count: int) -> Resumable[list[bytes]]:
        """List the locks that have a contender among `keys`. See `find_locks`."""
        return self._read(find_locks(self._keyspace, keys, start, count))

    def authorize_in_steps(self, principal: int, request: object) -> Resumable[None]:
        """Raise `AccessDenied` unless the principal has permission for `request`. See `Auth.check_in_steps`."""
        return self._read(self.auth.check_in_steps(principal, request))

    def authorize_lease_in_steps(self, principal: int, lease_id: int, *, read: bool = False) -> Resumable[None]:
        """Check that a user may write all keys of a lease, or read them if `read` is set.

        Raises:
            RequestRejected: If access is denied.
        """
        return self._read(self.auth.check_lease(principal, lease_id, read=read))

    def session_token_hash(self, session: int) -> bytes:
        """Return the hash of the secret needed to resume the session, or empty bytes if it cannot be resumed."""
        with self._database.translated_errors():
            return self._sessions.token_hash(session)

    def has_session_unused_since(self, slot: int) -> bool:
        """Return whether any session was last used before `slot`."""
        return self._sessions.has_unused_since(slot)

    def configurations(self) -> list[tuple[int, bytes]]:
        """Return the stored configurations in order, each as (first slot in which it applies, encoded form)."""
        with self._database.translated_errors():
            return list(CONFIGURATIONS.read(self._connection, "ORDER BY from_slot"))

    def unlogged_records(self) -> list[tuple[int, bytes]]:
        """Return the records of the acceptor log that have a copy in the state database, as (slot, record) pairs.

        A commit of the state saves the records that the acceptor log has not synced yet (see `slots.unlogged`).
        """
        with self._database.translated_errors():
            return load_unlogged(self._connection)
