"""The state machine's entry point: an MVCC store with etcd's data model, driven by decided slots.

The store has no access to consensus, clients or a clock. Given the same batches, two stores hold the same data and the
same state hash, a running digest of all changes.

The replica applies slots between `begin_applying` and `end_applying`. They accumulate in one SQLite transaction until
`commit_to_sqlite`, so a crash never leaves part of a slot in the database. That call can be infrequent, because the
slots lost in a crash are replayed from the log. Reads through the store see every applied command, and never a partly
applied one. Other connections see only what was committed to SQLite.

Methods named `*_in_steps` are `Resumable`. Those that read raise `ReadInterruptedBySnapshot` if a snapshot replaces the
database meanwhile.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TypeVar

from kvproto.command_pb2 import CommandBatch
from kvproto.etcd.rpc_pb2 import (
    AlarmRequest,
    KeyValue,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)

from kvstore.state.alarms import Alarms, AlarmTable
from kvstore.state.apply import Executor
from kvstore.state.auth import Auth
from kvstore.state.cost_budget import CostBudget
from kvstore.state.database.checkpointer import Checkpointer
from kvstore.state.database.connection import Database
from kvstore.state.database.schema import (
    Progress,
    create_or_validate,
    installed_snapshot_end,
    read_progress,
    write_progress,
)
from kvstore.state.database.tables import CONFIGURATIONS, META, delete_meta_value, read_meta_value
from kvstore.state.errors import (
    KeyNotProvided,
    LimitExceeded,
    ReadInterruptedBySnapshot,
    RequestRejected,
    StateCorrupt,
    UnknownCommand,
    translate_open_error,
)
from kvstore.state.leases import LeaseClock, Leases, LeaseTable
from kvstore.state.limits import RESPONSE_BYTES_MAX, StateLimits
from kvstore.state.members import Members, MemberSet, MemberTable
from kvstore.state.mvcc.garbage_collection import GarbageCollector, ScatteredWrites
from kvstore.state.mvcc.history_scans import ChangeReader, KvHash, measure_usage
from kvstore.state.mvcc.history_table import HistoryTable
from kvstore.state.mvcc.key_index import KeyIndex, load_key_index
from kvstore.state.mvcc.keyspace import Keyspace
from kvstore.state.mvcc.ranges import RangeScan
from kvstore.state.results import Result
from kvstore.state.resumable import STEP_WORK_MIN, Resumable, finish
from kvstore.state.retry_sessions import RetrySessions
from kvstore.state.stamps import IMPORT, RESTORE, Stamp, Stamper, Stamps
from kvstore.state.state_hash import StateHash
from kvstore.state.timeline import Timeline
from kvstore.state.txn import (
    cheap_read_bytes,
    execute_txn,
    plan_txn,
    read_bytes_bound,
    scanned_keys_bound,
    txn_is_readonly,
)
from kvstore.state.unlogged import Unlogged, load_unlogged, save_unlogged
from kvstore.state.validation import check_range, check_txn, parse_txn
from kvstore.system.timing import StageTimers
from kvstore.system.versions import LATEST_CLUSTER_VERSION

# Up to this size, decoding a range's pairs into the response is cheaper than sending their stored bytes separately.
_PARSED_BYTES_MAX = 2048
_BUMPED_TO = "revision_bumped_to"  # the `meta` row that holds the first revision after a restore
_GC_RESUME_ROW = "gc_resume_row"  # without this `meta` row, a series of short runs would never finish a long pass


T = TypeVar("T")


class Store:
    """Applies decided slots to the state database and serves reads from it.

    Any method may raise `StateUnusable`. After an exception other than `RequestRejected`, the store must not be used
    again: the node exits and recovers from the last commit.

    The parts `leases`, `members`, `alarms`, `stamps`, `changes`, `auth`, `timeline` and `key_index` are for reading.
    Installing a snapshot replaces them, so callers must not keep them.

    Args:
        connection: The database. The store takes ownership, and must be used from one thread only.
        limits: Must equal the limits that the database was created with.
        timers: Measure the duration of commits, for metrics. They have no influence on the state.

    Attributes:
        applied_end: The first slot that has not been applied.
        sqlite_committed_end: `applied_end` as of the last SQLite commit. Earlier slots survive a process crash.
        durable_end: `applied_end` as of the last `checkpoint`. Earlier slots survive a power loss.
        scattered_writes: What garbage collection and vacuuming have cost. Whoever sets its limit must clear it.
        is_slot_partly_applied: Whether `apply_in_steps` is paused.
        is_checkpointing: Whether the store is between `begin_checkpoint` and `end_checkpoint`, and so can only be read.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        limits: StateLimits = StateLimits(),  # noqa: B008 - frozen
        *,
        timers: StageTimers | None = None,
    ) -> None:
        self.limits = limits
        self.timers = timers or StageTimers()
        self._is_applying = False
        self.is_slot_partly_applied = False
        self.is_checkpointing = False
        self._checkpointer: Checkpointer | None = None
        self._load_count = 0
        self.scattered_writes = ScatteredWrites()
        self._row_observer: Callable[[bytes, int], None] | None = None
        self._find_unlogged: Callable[[range], Unlogged] | None = None
        self.load_database(connection)

    def _load(self, index: KeyIndex | None) -> None:
        self._load_count += 1
        progress = read_progress(self._connection)
        self._hash = StateHash(bytes.fromhex(progress.state_hash))
        self._rows = HistoryTable(self._connection, self._hash, next_row_id=progress.next_row_id)
        self._rows.observer = self._row_observer
        if index is None:
            index = load_key_index(self._rows.all_keys_and_headers())
            granted = {lease_id for (lease_id,) in self._connection.execute("SELECT id FROM leases")}
            if not granted.issuperset(index.lease_ids()):
                raise StateCorrupt("a key is attached to a missing lease")
        index.detached_leases.clear()  # of the history from which the index was built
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
        self._keyspace = Keyspace(
            self._rows,
            index,
            self._hash,
            self._leases,
            revision=progress.revision,
            compacted_revision=progress.compacted_revision,
        )
        resume_row = int(read_meta_value(self._connection, _GC_RESUME_ROW) or 0)
        self._gc = GarbageCollector(
            self._keyspace, self.scattered_writes, gc_revision=progress.gc_revision, resume_row=resume_row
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
        self._executor = Executor(
            self._keyspace,
            self._members,
            self._alarms,
            self._sessions,
            self.limits,
            budget=self._budget,
            auth=self.auth,
            stamps=self._stamps,
        )
        self.leases: Leases = self._leases
        self.members: Members = self._members
        self.alarms: Alarms = self._alarms
        self.stamps: Stamps = self._stamps
        self._mark_committed()

    def _mark_committed(self) -> None:
        self.sqlite_committed_end, self._first_uncommitted_row = self.applied_end, self._rows.next_row_id

    # Status

    @property
    def changes_since_sqlite_commit(self) -> int:
        """The number of key changes since the last SQLite commit."""
        return self._rows.next_row_id - self._first_uncommitted_row

    @property
    def installed_snapshot_end(self) -> int:
        """Slots below this one came from a peer's snapshot; 0 if none did."""
        with self._database.translated_errors():
            return installed_snapshot_end(self._connection)

    @property
    def revision(self) -> int:
        """The revision of the newest write; 1 in an empty store."""
        return self._keyspace.revision

    @property
    def key_change_count(self) -> int:
        """The number of times that any key was put or deleted, including compacted history."""
        return self._rows.next_row_id - 1

    @property
    def compacted_revision(self) -> int:
        """The oldest readable revision, or 0 before the first compaction."""
        return self._keyspace.compacted_revision

    @property
    def history_version(self) -> tuple[int, int]:
        """Rises whenever rows of the history may have been deleted or replaced."""
        return self._load_count, self._gc.step_count

    @property
    def is_blocked_by_corruption(self) -> bool:
        """Whether CORRUPT alarms block all writes, including compactions."""
        return self._alarms.blocks_all_writes

    @property
    def state_hash(self) -> bytes:
        """The digest of the changes in the slots below `applied_end`."""
        return self._hash.digest

    @property
    def put_count(self) -> int:
        """The number of puts applied since the database was opened, including increments and those of transactions."""
        return self._keyspace.put_count

    # Applying slots

    def observe_rows(self, observer: Callable[[bytes, int], None]) -> None:
        """Call `observer`, in place of any earlier one, with the key and id of each new row before it can be read."""
        self._row_observer = self._rows.observer = observer

    def carry_unlogged(self, find: Callable[[range], Unlogged]) -> None:
        """Call `find` with the slots of each commit, and commit its result too. See `kvstore.state.unlogged`."""
        self._find_unlogged = find

    def unlogged_records(self) -> list[tuple[int, bytes]]:
        """Return the (slot, record) pairs that the commits have carried."""
        with self._database.translated_errors():
            return load_unlogged(self._connection)

    def begin_applying(self) -> None:
        """Prepare for calls of `apply`, opening an SQLite transaction if none is open."""
        assert not self._is_applying, "begin_applying was called twice"
        assert not self.is_checkpointing, "begin_applying before end_checkpoint"
        if not self._database.in_transaction():
            with self._database.translated_errors():
                self._connection.execute("BEGIN IMMEDIATE")
        self._is_applying = True

    def apply(
        self,
        slot: int,
        batch: CommandBatch | None,
        *,
        configuration: bytes | None = None,
        members: MemberSet | None = None,
    ) -> list[Result]:
        """Run `apply_in_steps` to its end without pausing."""
        return finish(self.apply_in_steps(slot, batch, configuration=configuration, members=members))

    def apply_in_steps(
        self,
        slot: int,
        batch: CommandBatch | None,
        *,
        configuration: bytes | None = None,
        members: MemberSet | None = None,
    ) -> Resumable[list[Result]]:
        """Apply the value decided in a slot: a batch, a configuration, or neither for a no-op.

        Args:
            slot: Must equal `applied_end`.
            configuration: The decided cluster membership. It is hashed, so its encoding must be canonical.
            members: The members of that configuration. All other nodes lose their published URLs and their alarms.

        Returns:
            One result per entry of the batch.

        Raises:
            UnknownCommand: If the batch needs another release.
        """
        assert self._is_applying, "apply before begin_applying"
        assert slot == self.applied_end, f"slot {slot} applied out of order, expected {self.applied_end}"
        assert batch is None or configuration is None, f"slot {slot} decided two values"
        self.is_slot_partly_applied = True
        results = []
        try:
            if batch is not None:
                self._begin_batch(slot, batch)
                for entry in batch.entries:  # a restore passes a generator, which stops at its target revision
                    if self._budget.work >= STEP_WORK_MIN:
                        yield self._budget.take_work()
                    results.append((yield from self._executor.apply(slot, entry)))
                    self._budget.work += 1
            if configuration is not None:
                self._hash.add_event("configuration", configuration)
            if members is not None:
                # `reconfigure` returns the members that were removed or replaced.
                for node_id in self._members.reconfigure(members):
                    self._alarms.apply(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=node_id))
            self._hash.end_slot(slot)
            self.timeline.add_slot(slot, batch, configuration)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error
        self.is_slot_partly_applied = False
        self.applied_end = slot + 1
        return results

    def _begin_batch(self, slot: int, batch: CommandBatch) -> None:
        version, origin = batch.version, batch.origin
        if version > LATEST_CLUSTER_VERSION:
            raise UnknownCommand(
                f"slot {slot} needs cluster version {version}, but this release supports {LATEST_CLUSTER_VERSION}: "
                "upgrade this node"
            )
        self._budget.begin_slot()
        self._leases.clock.advance(slot, origin)
        self._stamps.begin_batch(origin)
        self._executor.version = self._leases.version = version
        self._alarms.begin_batch(batch)

    def set_configurations(self, configurations: Sequence[tuple[int, bytes]]) -> None:
        """Replace the stored (first slot in effect, encoded configuration) pairs, without changing the state hash."""
        assert self._is_applying, "set_configurations before begin_applying"
        with self._database.translated_errors():
            self._connection.execute("DELETE FROM configurations")
            CONFIGURATIONS.write(self._connection, configurations)

    def end_applying(self) -> None:
        """End the series of `apply` calls that `begin_applying` started, and leave the SQLite transaction open."""
        assert self._is_applying, "end_applying before begin_applying"
        self._is_applying = False

    def commit_to_sqlite(self) -> None:
        """Commit the SQLite transaction that holds the applied slots. This implies `end_applying`.

        Does nothing while a slot is partly applied, because only whole slots may be committed.
        """
        if self.is_slot_partly_applied:
            return
        self._is_applying = False
        if not self._database.in_transaction():
            return
        with self._database.translated_errors(), self.timers.committing():
            self._rows.flush()
            self._leases.flush()
            self._sessions.flush()
            if self._find_unlogged is not None:
                save_unlogged(self._connection, self._find_unlogged(range(self.sqlite_committed_end, self.applied_end)))
            write_progress(self._connection, self._progress_to_persist())
            self._connection.execute("COMMIT")
        self._mark_committed()

    def _progress_to_persist(self) -> Progress:
        clock = self._leases.clock
        return Progress(
            applied_end=self.applied_end,
            revision=self._keyspace.revision,
            compacted_revision=self._keyspace.compacted_revision,
            gc_revision=self._gc.gc_revision,
            next_row_id=self._rows.next_row_id,
            sessions_opened=self._sessions.last_id,
            clock_ms=clock.now_ms,
            clock_round=clock.round,
            clock_acceptor_id=clock.acceptor_id,
            clock_batches_end=clock.batches_end,
            clock_other_ballots_end=clock.other_ballots_end,
            time_ms=self._stamps.time_ms,
            state_hash=self._hash.digest.hex(),
        )

    def checkpoint(self) -> None:
        """Commit durably, which advances `durable_end`, and copy SQLite's WAL into the database file."""
        assert not self._is_applying, "checkpoint before end_applying"
        self.commit_to_sqlite()
        with self.timers.committing():
            self._database.checkpoint()
        self.durable_end = self.sqlite_committed_end

    def disable_automatic_checkpoints(self) -> None:
        """Keep commits from waiting for the disk. The caller must call `begin_checkpoint` when `is_checkpoint_due`."""
        self._checkpointer = Checkpointer(self._connection)

    def is_checkpoint_due(self) -> bool:
        """Return whether SQLite's WAL has grown long while automatic checkpoints are disabled."""
        return self._checkpointer is not None and self._checkpointer.is_due()

    def begin_checkpoint(self) -> Callable[[], None]:
        """Commit, and return the part of `checkpoint` that waits for the disk, for any thread to call.

        Nothing may be written until `end_checkpoint` reports that this call has returned.
        """
        self.commit_to_sqlite()
        self.is_checkpointing = True
        return self._checkpoint_job()

    def _checkpoint_job(self) -> Callable[[], None]:
        assert self._checkpointer is not None, "begin_checkpoint before disable_automatic_checkpoints"
        return self._checkpointer.run

    def end_checkpoint(self) -> None:
        """Advance `durable_end`, and allow writes again."""
        self.is_checkpointing = False
        self.durable_end = self.sqlite_committed_end  # a database that was loaded meanwhile came from a synced file

    @property
    def is_checkpoint_blocked(self) -> bool:
        """Whether the last checkpoint left part of the WAL uncopied, and no other is running."""
        return self._checkpointer is not None and self._checkpointer.is_blocked and not self.is_checkpointing

    def copy_if_blocked(self, copy: Path) -> bool:
        """Commit, and if a reader then blocks the checkpoint, copy the database to a new file and return True.

        Raises:
            sqlite3.Error: If the copy cannot be written. The store remains usable.
        """
        self.commit_to_sqlite()
        if self.is_slot_partly_applied or self.is_checkpointing or self._database.checkpoint():
            return False
        self._connection.execute("VACUUM INTO ?", (str(copy),))
        return True

    def load_database(self, connection: sqlite3.Connection, index: KeyIndex | None = None) -> None:
        """Validate and load a database. To switch to another one, call `close` first.

        Args:
            index: The index of another store that has just closed this database. If None, it is rebuilt.

        Raises:
            StateUnusable: If the database is corrupt, unreadable or in an unsupported format.
        """
        connection.isolation_level = None  # disable implicit transactions
        self._connection = connection
        self._database = Database(connection)
        self.durable_end = 0
        try:
            create_or_validate(connection, self.limits)
            self._load(index)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise translate_open_error(error) from error
        if self._checkpointer is not None:
            self.disable_automatic_checkpoints()

    def bump_revision_to(self, revision: int) -> None:
        """Advance to `revision`, mark all earlier history compacted, and commit.

        This bypasses the log, so every node of a restored cluster must make the same call before it applies a slot.
        If an SQLite transaction is already open, the change is committed as part of it.

        Args:
            revision: New current revision; not lower than the present one.
        """
        self.begin_applying()
        self._rows.set_stamp(self._stamps.time_ms, RESTORE)
        self._keyspace.bump_revision_to(revision)
        META.write(self._connection, [(_BUMPED_TO, str(revision))])
        self.commit_to_sqlite()
        self._load(self.key_index)

    def import_keys(
        self, pairs: Iterable[KeyValue], leases: Iterable[tuple[int, int]], revision: int, *, time_ms: int = 0
    ) -> None:
        """Fill an empty store with another system's data, outside the log, and commit.

        Args:
            pairs: The live keys, sorted by mod revision. They keep their revisions, versions and leases.
            leases: The id and TTL in seconds of each lease.
            revision: New current and compacted revision; not lower than any mod revision.
            time_ms: Unix time of the import, for the stamps.
        """
        assert self.key_change_count == 0, "the store is not empty"
        self.begin_applying()
        with self._database.translated_errors():
            self._stamps.time_ms = time_ms
            self._rows.set_stamp(time_ms, IMPORT)
            for lease_id, ttl_s in leases:
                self._leases.grant(lease_id, ttl_s)
            for pair in pairs:
                self._keyspace.import_pair(pair)
            self._keyspace.bump_revision_to(revision)
        self.applied_end = max(self.applied_end, 1)  # the imported data is not in the log
        self.commit_to_sqlite()
        self._load(self.key_index)  # keeps the imported data out of the next slot's state hash

    def verify_key_index(self) -> None:
        """Derive the key index from the database again, and raise `StateCorrupt` if the one in use differs."""
        with self._database.translated_errors():
            self._rows.flush()
            derived = load_key_index(self._rows.all_keys_and_headers())
        if derived != self.key_index:
            raise StateCorrupt("the key index does not match the revisions table")

    def close(self) -> None:
        """Close the database without committing. Safe to call twice."""
        if self._checkpointer is not None:
            self._checkpointer.close()
        self._connection.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Join the open transaction, or run in a new one."""
        assert not self.is_checkpointing, "a write before end_checkpoint"
        joins = self._database.in_transaction()
        with self._database.translated_errors():
            if not joins:
                self._connection.execute("BEGIN IMMEDIATE")
            yield
            if not joins:
                write_progress(self._connection, self._progress_to_persist())
                self._connection.execute("COMMIT")

    # Disk space

    def collect_garbage(self, *, rows_max: int, ignore_pause: bool = False) -> bool:
        """Examine up to `rows_max` rows and delete those that compaction made unreadable.

        Returns:
            Whether garbage remains, including rows that a read in progress still needs.
        """
        if not (self._gc.has_garbage and self._may_free_space):
            return self._gc.has_garbage
        if self._is_garbage_collection_paused and not ignore_pause:
            return True
        assert not self._is_applying, "garbage collection before end_applying"
        with self._transaction():
            self._gc.step(rows_max)
            if self._gc.resume_row:
                META.write(self._connection, [(_GC_RESUME_ROW, str(self._gc.resume_row))])
            else:
                delete_meta_value(self._connection, _GC_RESUME_ROW)
        return self._gc.has_garbage

    @property
    def has_garbage(self) -> bool:
        """Whether compacted rows remain to be deleted."""
        return self._gc.has_garbage

    @property
    def _may_free_space(self) -> bool:
        return not (self.is_slot_partly_applied or self.is_checkpointing or self.scattered_writes.is_at_limit)

    @property
    def is_garbage_collection_blocked(self) -> bool:
        """Whether `collect_garbage` and `vacuum` must wait for a read, a snapshot or a checkpoint."""
        if self.is_checkpointing or self.scattered_writes.is_at_limit:
            return True
        return self._gc.has_garbage and (self._gc.is_blocked or self._is_garbage_collection_paused)

    def pause_garbage_collection(self, owner: object, *, size_bytes_max: int) -> None:
        """Delete no row until `owner` resumes collection, or `size_in_use_bytes` exceeds `size_bytes_max`."""
        self._gc.pause(owner, size_bytes_max=size_bytes_max)

    def resume_garbage_collection(self, owner: object) -> None:
        """End the pause of `owner`, if it has one."""
        self._gc.paused_by.discard(owner)

    @property
    def _is_garbage_collection_paused(self) -> bool:
        return bool(self._gc.paused_by) and self.size_in_use_bytes() <= self._gc.paused_size_bytes_max

    def vacuum(self, *, pages_max: int = 16) -> bool:
        """Release up to `pages_max` free pages to the file system, and return whether more remain."""
        pages = self._database.excess_free_pages()
        if not pages or not self._may_free_space:
            return pages > 0
        assert not self._is_applying, "vacuum before end_applying"
        with self._transaction():
            self._database.vacuum(min(pages, pages_max))
        self.scattered_writes.count += min(pages, pages_max)  # each may move a page into a gap
        return pages > pages_max

    def size_bytes(self) -> int:
        """Return the size of the database, including free pages but not the WAL."""
        return self._database.size_bytes()

    def size_in_use_bytes(self) -> int:
        """Return the size of the database without free pages, including everything that has been applied."""
        with self._database.translated_errors():
            self._rows.flush()
            self._leases.flush()
        return self._database.size_bytes() - self._database.free_bytes()

    def index_size_in_use_bytes(self) -> int:
        """Return the memory of the key index that counts toward its quota."""
        # Keys deleted at the compacted revision stay in the index until a later revision is compacted. The NOSPACE
        # alarm blocks the puts that would create that revision, so counting these keys could make the alarm permanent.
        # They stay exempt until the garbage collection for the next compaction has finished.
        exempt_bytes = sum(map(self.key_index.deleted_bytes, {self.compacted_revision, self._gc.gc_revision}))
        return self.key_index.memory_bytes - exempt_bytes

    # Reads. These are local: for a linearizable read, the caller first waits for the read index to be applied.

    def get(self, key: bytes, *, as_record: bool = False) -> tuple[bytes, int, int, int, int]:
        """Return a key's current (value, create revision, mod revision, version, lease). An absent key has version 0.

        With `as_record`, the value is replaced by the whole pair, encoded as an item of `RangeResponse.kvs`.

        Raises:
            KeyNotProvided: If `key` is empty.
        """
        if not key:
            raise KeyNotProvided
        try:
            return self._keyspace.get(key, as_record=as_record)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def range(self, request: RangeRequest) -> RangeResponse:
        """Run `range_in_steps` to its end without pausing."""
        return finish(self.range_in_steps(request))

    def range_in_steps(self, request: RangeRequest) -> Resumable[RangeResponse]:
        """Read a range as of the revision at which the work starts.

        Raises:
            RequestRejected: If the request is invalid or its revision is unavailable.
        """
        return (yield from self._read(self._scan(request))).fill(RangeResponse())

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
            A response whose `count` covers only the pairs read, and whose `more` is set if others remain.
        """
        return (yield from self._read(self._scan(request, bytes_max))).fill(RangeResponse())

    def _scan(self, request: RangeRequest, bytes_max: int | None = None) -> Resumable[RangeScan]:
        check_range(request)
        scan = RangeScan(self._keyspace, request, current_revision=self.revision, bytes_max=bytes_max)
        yield from scan.run(with_count=bytes_max is None)
        return scan

    def _read(self, work: Resumable[T]) -> Resumable[T]:
        """Run a resumable read. Translate its SQLite errors, and end it if a snapshot replaces the database."""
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

    def value_length(self, key: bytes) -> int:
        """Return the length of a key's current value, or 0 if the key is absent, without reading the value."""
        return self.key_index.value_length(key)

    def cheap_read_bytes(self, request: object) -> int | None:
        """Run `kvstore.state.txn.cheap_read_bytes`."""
        return cheap_read_bytes(self.key_index, request)

    def dry_run_txn_in_steps(self, request: TxnRequest) -> Resumable[tuple[int, int, int]]:
        """Measure a validated transaction against the current state.

        Returns:
            The number of its compares and operations, the keys that it may scan, and the bytes that it may read or
            return.

        Raises:
            LimitExceeded: If that is too much.
        """
        revision = self.revision
        parsed, budget = parse_txn(request, self.limits), CostBudget(self._keyspace)
        try:
            with self.pin(revision):
                yield from self._read(plan_txn(self._keyspace, parsed, budget, revision))
        except LimitExceeded:
            raise
        except RequestRejected:  # it may succeed after the writes that are ahead of it, at an unknown cost
            return parsed.total, 0, RESPONSE_BYTES_MAX
        size_bytes = read_bytes_bound(self.key_index, parsed)  # those writes may also make it take other branches
        keys = yield from self._read(scanned_keys_bound(self.key_index, parsed))
        return parsed.total, keys, max(budget.measured_bytes, min(size_bytes, RESPONSE_BYTES_MAX))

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

    def usage_in_steps(self, prefix: bytes) -> Resumable[dict[bytes, list[int]]]:
        """Run `measure_usage`."""
        return self._read(measure_usage(self._keyspace, prefix))

    def read_txn_in_steps(self, request: TxnRequest, operations_max: int = 0) -> Resumable[TxnResponse]:
        """Run a read-only transaction. All its compares and ranges see the revision at which the work starts.

        Args:
            operations_max: The node's `--max-txn-ops`, or 0 for the default.

        Raises:
            RequestRejected: In the same cases as `range_in_steps`.
        """
        parsed = check_txn(request, self.limits, operations_max=operations_max)
        assert txn_is_readonly(request), "a transaction that may write must be decided first"
        revision = self.revision
        budget = CostBudget(self._keyspace)
        with self.pin(revision):
            plan = yield from self._read(plan_txn(self._keyspace, parsed, budget, revision))
            return (yield from self._read(execute_txn(self._keyspace, plan, budget, revision)))

    def pin(self, revision: int) -> AbstractContextManager[None]:
        """Protect `revision` and later ones from garbage collection during a `with` block."""
        return self._keyspace.pin(revision)

    def is_unchanged_until_compaction(self, key: bytes, *, since: int) -> bool:
        """Return whether `key` existed, and was not changed, from revision `since` through the compacted revision."""
        with self._database.translated_errors():
            # Before a restore, the key may have had changes that the backup lacks.
            if not int(read_meta_value(self._connection, _BUMPED_TO) or 0) <= since < self.compacted_revision:
                return False
        pairs = self.range(RangeRequest(key=key, revision=self.compacted_revision, keys_only=True)).kvs
        return bool(pairs) and pairs[0].mod_revision < since

    def stamps_in_steps(self, credential: int, changes: Sequence[tuple[bytes, int]]) -> Resumable[list[Stamp]]:
        """Return the stamp of each (key, revision), or an empty one unless the history has such a change.

        Raises:
            RequestRejected: If `credential` may not read a key.
        """
        for key, _ in changes:
            self.auth.check_get(credential, key)
        return (yield from self._read(self._stamps.find(changes)))

    def lease_keys_in_steps(self, lease_id: int) -> Resumable[list[bytes]]:
        """List a lease's keys, sorted, as of the revision at which the work starts."""
        return (yield from self._read(self._keyspace.lease_keys(lease_id)))

    def lease_ids_in_steps(self) -> Resumable[Iterator[int]]:
        """Run `Leases.ids_by_expiry`."""
        return self._read(self.leases.ids_by_expiry())

    def authorize_in_steps(self, credential: int, request: object) -> Resumable[None]:
        """Run `Auth.check_in_steps`."""
        return self._read(self.auth.check_in_steps(credential, request))

    def authorize_lease_in_steps(self, credential: int, lease_id: int, *, read: bool = False) -> Resumable[None]:
        """Check that a user may write all keys of a lease, or read them if `read` is set.

        Raises:
            RequestRejected: If access is denied.
        """
        return self._read(self.auth.check_lease(credential, lease_id, read=read))

    def session_token_hash(self, session: int) -> bytes:
        """Return the hash of the secret needed to resume the session, or empty bytes if it cannot be resumed."""
        with self._database.translated_errors():
            return self._sessions.token_hash(session)

    def has_session_unused_since(self, slot: int) -> bool:
        """Return whether any session was last used before `slot`."""
        return self._sessions.has_unused_since(slot)

    def configurations(self) -> list[tuple[int, bytes]]:
        """Return the stored (first slot in effect, encoded configuration) pairs, sorted by slot."""
        with self._database.translated_errors():
            return list(CONFIGURATIONS.read(self._connection, "ORDER BY from_slot"))
