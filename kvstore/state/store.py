"""The state machine's entry point: an MVCC store with etcd's data model, driven by decided slots.

The store has no access to consensus, clients or a clock. Given the same batches, two stores hold the same data and the
same state hash, a running digest of all changes.

The replica applies slots between `begin_applying` and `end_applying`. They accumulate in one SQLite transaction until
`commit_to_sqlite`, so a crash never leaves part of a slot in the database. That call can be infrequent, because the
slots lost in a crash are replayed from the log. Reads through the store see every applied command, and never a partly
applied one. Other connections see only what was committed to SQLite.

Methods named `*_in_steps` are generators that the caller can pause, so that long operations do not delay heartbeats.
They yield the cost of each step in *units of work*, where one unit is about the cost of writing one small row.

A *session* is unrelated to leases: it caches the responses to a client's writes, so that a retry is not applied again.
"""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from kvproto.command_pb2 import CommandBatch, PublishMember
from kvproto.etcd.rpc_pb2 import (
    AlarmMember,
    AlarmRequest,
    KeyValue,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)

from kvstore.state.alarms import Alarms
from kvstore.state.apply import Executor
from kvstore.state.auth import Auth
from kvstore.state.cost_budget import CostBudget
from kvstore.state.database.connection import Database
from kvstore.state.database.migration import migrate
from kvstore.state.database.schema import (
    FORMAT_VERSION,
    Progress,
    create_or_validate,
    installed_snapshot_end,
    read_progress,
    write_progress,
)
from kvstore.state.database.tables import CONFIGURATIONS
from kvstore.state.errors import (
    KeyNotProvided,
    ReadInterruptedBySnapshot,
    StateCorrupt,
    UnknownCommand,
    translate_open_error,
)
from kvstore.state.leases import Lease, LeaseTable
from kvstore.state.limits import COST_LIMITS_VERSION, StateLimits
from kvstore.state.members import Members, MemberSet
from kvstore.state.mvcc.garbage_collection import GarbageCollector
from kvstore.state.mvcc.history_scans import ChangeReader, KvHash
from kvstore.state.mvcc.history_table import Change, HistoryTable
from kvstore.state.mvcc.key_index import KeyIndex
from kvstore.state.mvcc.keyspace import Keyspace, RevisionPin
from kvstore.state.mvcc.ranges import RangeScan
from kvstore.state.results import Result
from kvstore.state.resumable import Resumable, finish
from kvstore.state.sessions import Sessions
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION, StateHash
from kvstore.state.txn import execute_txn, plan_txn, txn_is_readonly
from kvstore.state.validation import check_range, check_txn, parse_txn
from kvstore.timing import StageTimers

# Up to this size, decoding a range's pairs into the response is cheaper than sending their stored bytes separately.
_PARSED_BYTES_MAX = 2048


T = TypeVar("T")


class Store:
    """Applies decided slots to the state database and serves reads from it.

    Any method may raise `StateUnusable`. After an exception other than `RequestRejected`, the store must not be used
    again: the node exits and recovers from the last commit.

    Args:
        connection: The database. The store takes ownership, and must be used from one thread only.
        limits: Must equal the limits that the database was created with.
        in_background: Load the in-memory index of all keys more slowly, but without blocking other threads.
        timers: Measure the duration of commits, for metrics. They have no influence on the state.

    Attributes:
        applied_end: The first slot that has not been applied.
        sqlite_committed_end: `applied_end` as of the last SQLite commit. Earlier slots survive a process crash.
        durable_end: `applied_end` as of the last complete `checkpoint`. Earlier slots survive a power loss.
        is_slot_partly_applied: Whether `apply_in_steps` is paused.
        auth: Users, roles and tokens. Installing a snapshot replaces this object, so callers must not keep it.
    """

    def __init__(
        self,
        connection: sqlite3.Connection,
        limits: StateLimits = StateLimits(),  # noqa: B008 - frozen
        *,
        in_background: bool = False,
        timers: StageTimers | None = None,
    ) -> None:
        self.limits = limits
        self.timers = timers or StageTimers()
        self._is_applying = False
        self.is_slot_partly_applied = False

        self.load_database(connection, in_background=in_background)

    def _load(self, index: KeyIndex | None, *, in_background: bool = False) -> None:
        progress = read_progress(self._connection)
        self._rows = HistoryTable(self._connection, next_row_id=progress.next_row_id)
        if index is None:
            index = KeyIndex()
            index.load(self._rows.all_keys_and_headers(), in_background=in_background)
            granted = {lease_id for (lease_id,) in self._connection.execute("SELECT id FROM leases")}
            if not granted.issuperset(index.lease_ids()):
                raise StateCorrupt("a key is attached to a missing lease")
        self.key_index = index
        self.applied_end = progress.applied_end
        if progress.hash_version == HASH_VERSION:
            self._hash = StateHash(bytes.fromhex(progress.state_hash), start_slot=progress.state_hash_start_slot)
        else:
            self._hash = StateHash(EMPTY_DIGEST, start_slot=progress.applied_end)
        self._leases = LeaseTable(
            self._connection,
            self._hash,
            highest_ballot=(progress.highest_ballot_round, progress.highest_ballot_acceptor),
        )
        self._keyspace = Keyspace(
            self._rows,
            index,
            self._hash,
            self._leases,
            revision=progress.revision,
            compacted_revision=progress.compacted_revision,
        )
        # `gc_revision` is the latest compacted revision whose garbage has been deleted completely.
        self._gc = GarbageCollector(self._keyspace, gc_revision=progress.gc_revision)
        self._changes = ChangeReader(self._keyspace, self._gc)
        self._budget = CostBudget(self._keyspace, self._gc)  # limits how much a batch may read and return
        self._sessions = Sessions(
            self._connection, self._hash, self.limits, self._budget, last_id=progress.sessions_opened
        )
        self._members = Members(self._connection, self._hash)
        self._alarms = Alarms(self._connection, self._hash, self._members)
        self.auth = Auth(self._connection, self._hash, self._keyspace)
        self._executor = Executor(
            self._keyspace,
            self._members,
            self._alarms,
            self._sessions,
            self.limits,
            budget=self._budget,
            auth=self.auth,
        )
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
    def state_hash(self) -> bytes:
        """The digest of the slots from `state_hash_start_slot` to `applied_end`."""
        return self._hash.digest

    @property
    def state_hash_start_slot(self) -> int:
        """The first slot that `state_hash` covers. Only hashes with the same start slot are comparable."""
        return self._hash.start_slot

    @property
    def corrupt_alarm_activation_count(self) -> int:
        """The number of CORRUPT alarm activations since the database was opened, including repeated ones."""
        return self._alarms.corrupt_alarm_activation_count

    @property
    def highest_ballot(self) -> tuple[int, int]:
        """The highest (round, acceptor id) in which an applied batch was proposed; initially (0, 0)."""
        return self._leases.highest_ballot

    # Applying slots

    def begin_applying(self) -> None:
        """Prepare for calls of `apply`, opening an SQLite transaction if none is open."""
        assert not self._is_applying, "begin_applying was called twice"
        if not self._database.in_transaction():
            with self._database.translated_errors():
                self._connection.execute("BEGIN IMMEDIATE")
        self._leases.take_changes()  # discard the changes that nobody took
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
            batch: The decided commands.
            configuration: The decided cluster membership. It is hashed, so its encoding must be canonical.
            members: The members of that configuration. All other nodes lose their published URLs and their alarms.

        Yields:
            The units of work done in each step.

        Returns:
            One result per entry of the batch.

        Raises:
            UnknownCommand: If the batch needs a newer release.
        """
        assert self._is_applying, "apply before begin_applying"
        assert slot == self.applied_end, f"slot {slot} applied out of order, expected {self.applied_end}"
        assert batch is None or configuration is None, f"slot {slot} decided two values"
        self.is_slot_partly_applied = True
        results = []
        try:
            if batch is not None:
                self._select_limits(slot, batch)
                # The lease table needs the ballot, so that it can ignore expiries proposed by a deposed leader.
                self._leases.begin_batch((batch.origin.round, batch.origin.acceptor_id))
                for entry in batch.entries:
                    yield 1
                    results.append((yield from self._executor.apply(slot, entry)))
            if configuration is not None:
                self._hash.add_event("configuration", configuration)
            if members is not None:
                # `reconfigure` returns the members that were removed or replaced.
                for node_id in self._members.reconfigure(members):
                    self._alarms.apply(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=node_id))
            # Add the slot's changes to the state hash. The callback reads back rows that the hash did not buffer.
            yield from self._hash.end_slot(slot, self._keyspace.decoded_row_pages)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error
        self.is_slot_partly_applied = False
        self.applied_end = slot + 1
        return results

    def _select_limits(self, slot: int, batch: CommandBatch) -> None:
        """Select the limits on how much the batch may read and return.

        They are the limits that its proposer recorded in `batch.origin`, so that a replay gives the same state.

        Raises:
            UnknownCommand: If they come from a newer release.
        """
        version = batch.origin.cost_limits_version if batch.HasField("origin") else COST_LIMITS_VERSION
        if version > COST_LIMITS_VERSION:
            raise UnknownCommand(f"slot {slot} needs cost limits version {version}: upgrade this node")
        # Version 0 predates these limits. Its writes may have been acknowledged, so a replay must not reject them.
        self._budget.begin_slot(enforced=version > 0)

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
        with self._database.translated_errors(), self.timers.state_commit:
            self._rows.flush()
            self._leases.flush()
            self._sessions.flush()
            write_progress(self._connection, self._progress_to_persist())
            self._connection.execute("COMMIT")
        self._mark_committed()

    def _progress_to_persist(self) -> Progress:
        highest_ballot_round, highest_ballot_acceptor = self._leases.highest_ballot
        return Progress(
            applied_end=self.applied_end,
            revision=self._keyspace.revision,
            compacted_revision=self._keyspace.compacted_revision,
            gc_revision=self._gc.gc_revision,
            next_row_id=self._rows.next_row_id,
            sessions_opened=self._sessions.last_id,
            highest_ballot_round=highest_ballot_round,
            highest_ballot_acceptor=highest_ballot_acceptor,
            state_hash=self._hash.digest.hex(),
            state_hash_start_slot=self._hash.start_slot,
        )

    def checkpoint(self) -> None:
        """Commit, and copy SQLite's WAL into the database file.

        This advances `durable_end`, unless another connection's read transaction keeps part of the WAL from being
        copied.
        """
        assert not self._is_applying, "checkpoint before end_applying"
        self.commit_to_sqlite()
        with self.timers.state_commit:
            if self._database.checkpoint():
                self.durable_end = self.sqlite_committed_end

    def try_checkpoint_and_close(self) -> bool:
        """Commit, move SQLite's WAL into the database file and close it, so that the file can be renamed or replaced.

        Returns:
            False if another connection is still reading from the WAL. The database then stays open.
        """
        assert not self._is_applying, "try_checkpoint_and_close before end_applying"
        self.commit_to_sqlite()
        return self._database.close_without_wal()

    def load_database(
        self, connection: sqlite3.Connection, index: KeyIndex | None = None, *, in_background: bool = False
    ) -> None:
        """Validate, migrate and load a database. To switch to a snapshot, call `try_checkpoint_and_close` first.

        Args:
            connection: The database.
            index: The index of another store that has just closed this database. If None, it is rebuilt.
            in_background: See the constructor.

        Raises:
            StateUnusable: If the database is corrupt, unreadable or in an unsupported format.
        """  # noqa: DOC501 - ruff takes the factory function for an exception class
        connection.isolation_level = None  # disable implicit transactions
        self._connection = connection
        self._database = Database(connection)
        self.durable_end = 0
        try:
            if create_or_validate(connection, self.limits) < FORMAT_VERSION:
                migrate(connection)
            self._load(index, in_background=in_background)
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise translate_open_error(error) from error

    def bump_revision_to(self, revision: int) -> None:
        """Advance to `revision`, mark all earlier history compacted, and commit.

        This bypasses the log, so every node of a restored cluster must make the same call before it applies a slot.
        If an SQLite transaction is already open, the change is committed as part of it.

        Args:
            revision: New current revision; not lower than the present one.
        """
        self.begin_applying()
        self._keyspace.bump_revision_to(revision)
        self.commit_to_sqlite()
        self._load(self.key_index)

    def import_keys(self, pairs: Iterable[KeyValue], leases: Iterable[tuple[int, int]], revision: int) -> None:
        """Fill an empty store with another system's data, outside the log, and commit.

        Args:
            pairs: The live keys, sorted by mod revision. They keep their revisions, versions and leases.
            leases: The id and TTL in seconds of each lease.
            revision: New current and compacted revision; not lower than any mod revision.
        """
        assert self.key_change_count == 0, "the store is not empty"
        self.begin_applying()
        with self._database.translated_errors():
            for lease_id, ttl_s in leases:
                self._leases.grant(slot=0, lease_id=lease_id, ttl_s=ttl_s)
            for pair in pairs:
                self._keyspace.import_pair(pair)
            self._keyspace.bump_revision_to(revision)
        self.applied_end = max(self.applied_end, 1)  # the leases count as granted in slot 0
        self.commit_to_sqlite()
        self._load(self.key_index)  # keeps the imported data out of the next slot's state hash

    def verify_key_index(self) -> None:
        """Derive the key index from the database again, and raise `StateCorrupt` if the one in use differs."""
        derived = KeyIndex()
        with self._database.translated_errors():
            self._rows.flush()
            derived.load(self._rows.all_keys_and_headers())
        if derived != self.key_index:
            raise StateCorrupt("the key index does not match the revisions table")

    def close(self) -> None:
        """Close the database without committing. Safe to call twice."""
        self._connection.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Join the open transaction, or run in a new one."""
        joins = self._database.in_transaction()
        with self._database.translated_errors():
            if not joins:
                self._connection.execute("BEGIN IMMEDIATE")
            yield
            if not joins:
                write_progress(self._connection, self._progress_to_persist())
                self._connection.execute("COMMIT")

    # Disk space

    def collect_garbage(self, *, rows_max: int) -> bool:
        """Examine up to `rows_max` rows and delete those that compaction made unreadable.

        Returns:
            Whether garbage remains, including rows that a read in progress still needs.
        """
        if self.is_slot_partly_applied or not self._gc.has_garbage:
            return self._gc.has_garbage
        assert not self._is_applying, "garbage collection before end_applying"
        with self._transaction():
            self._gc.step(rows_max)
        return self._gc.has_garbage

    @property
    def is_garbage_needed_by_reads(self) -> bool:
        """Whether `collect_garbage` can delete no more until a read in progress has finished."""
        return self._gc.is_blocked

    def vacuum(self, *, pages_max: int) -> bool:
        """Release up to `pages_max` free pages to the file system.

        A file created without incremental vacuum never shrinks. To convert it, stop the node and run
        `PRAGMA auto_vacuum = 2; VACUUM`.

        Returns:
            Whether more pages can be released.
        """
        assert not self._is_applying, "vacuum before end_applying"
        with self._transaction():
            return self._database.vacuum(pages_max)

    def size_bytes(self) -> int:
        """Return the size of the database, including free pages but not the WAL."""
        return self._database.size_bytes()

    def size_in_use_bytes(self) -> int:
        """Return the size of the database without free pages."""
        return self._database.size_bytes() - self._database.free_bytes()

    def is_within_quotas(self, *, database_bytes: int | None, index_bytes: int | None) -> bool:
        """Return whether the database's used pages and the key index's memory are within the given quotas."""
        # Keys deleted at the compacted revision stay in the index until a later revision is compacted. The NOSPACE
        # alarm blocks the puts that would create that revision, so counting these keys could make the alarm permanent.
        # They stay exempt until the garbage collection for the next compaction has finished.
        exempt_bytes = sum(map(self.key_index.deleted_bytes, {self.compacted_revision, self._gc.gc_revision}))
        if index_bytes is not None and self.key_index.memory_bytes - exempt_bytes > index_bytes:
            return False
        return database_bytes is None or self.size_in_use_bytes() <= database_bytes

    # Reads. These are local: for a linearizable read, the caller first waits for the read index to be applied.

    def get(self, key: bytes) -> tuple[bytes, int, int, int, int]:
        """Return a key's current (value, create revision, mod revision, version, lease). An absent key has version 0.

        Raises:
            KeyNotProvided: If `key` is empty.
        """
        if not key:
            raise KeyNotProvided
        try:
            return self._keyspace.get(key)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def range(self, request: RangeRequest) -> RangeResponse:
        """Run `range_in_steps` to its end without pausing."""
        return finish(self.range_in_steps(request))

    def range_in_steps(self, request: RangeRequest) -> Resumable[RangeResponse]:
        """Read a range as of the revision at which the work starts.

        Yields:
            The units of work done in each step.

        Returns:
            The response, with its key-value pairs decoded.

        Raises:
            RequestRejected: If the request is invalid, its revision is unavailable, or a snapshot replaces the database
                meanwhile.
        """
        return (yield from self._read(self._scan(request))).fill(RangeResponse())

    def encoded_range_in_steps(self, request: RangeRequest) -> Resumable[tuple[list[bytes], RangeResponse]]:
        """Read like `range_in_steps`, but leave the pairs encoded as they are stored.

        Yields:
            The units of work done in each step.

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

        Yields:
            The units of work done in each step.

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
        index = self.key_index
        try:
            while index is self.key_index:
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

    def dry_run_txn_in_steps(self, request: TxnRequest) -> Resumable[None]:
        """Check a validated transaction against the current state without executing it.

        Yields:
            The units of work done in each step.

        Raises:
            RequestRejected: If the transaction would be rejected, for example with `LimitExceeded`.
        """
        pin = self.pin(self.revision)
        parsed = parse_txn(request, self.limits)
        yield from self._read(plan_txn(self._keyspace, parsed, CostBudget(self._keyspace), pin.revision))

    def begin_hash_kv(self, revision: int) -> KvHash:
        """Start the scan for etcd's HashKV.

        The caller must finish garbage collection first, so that all replicas hash the same rows.

        Returns:
            The scan to pass to `hash_kv_in_steps`.
        """
        assert not self._gc.has_garbage, "garbage collection must finish before hashing"
        with self._database.translated_errors():
            return KvHash(self._keyspace, revision)

    def hash_kv_in_steps(self, scan: KvHash) -> Resumable[int]:
        """Compute the hash that `begin_hash_kv` started.

        Returns:
            Resumable work that returns the hash.

        Raises:
            ReadInterruptedBySnapshot: If a snapshot replaces the database meanwhile.
        """
        return self._read(scan.run())

    def read_txn_in_steps(self, request: TxnRequest, operations_max: int = 0) -> Resumable[TxnResponse]:
        """Run a read-only transaction. All its compares and ranges see the revision at which the work starts.

        Args:
            request: The transaction.
            operations_max: The node's `--max-txn-ops`, or 0 for the default.

        Yields:
            The units of work done in each step.

        Returns:
            Whether the compares succeeded, and the responses of the branch that ran.

        Raises:
            RequestRejected: In the same cases as `range_in_steps`.
        """
        parsed = check_txn(request, self.limits, operations_max=operations_max)
        assert txn_is_readonly(request), "a transaction that may write must be decided first"
        pin = self.pin(self.revision)
        budget = CostBudget(self._keyspace)
        plan = yield from self._read(plan_txn(self._keyspace, parsed, budget, pin.revision))
        return (yield from self._read(execute_txn(self._keyspace, plan, budget, pin.revision)))

    def pin(self, revision: int) -> RevisionPin:
        """Protect `revision` and later ones from garbage collection while the result is referenced."""
        return RevisionPin(self._keyspace, revision)

    def changes(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """Return a page of the changes since `from_revision`, inclusive, in order.

        Once a limit is reached, the page continues to the end of that revision. A revision is split across pages only
        if it exceeds a limit by itself. Use `position_after` to continue.

        Args:
            from_revision: First revision to return.
            rows_max: Limit on the number of changes.
            bytes_max: Limit on their encoded size.
            from_row: Row id at which to resume inside `from_revision`, or 0 for its start.

        Raises:
            Compacted: If garbage collection may have deleted some of the changes.
        """
        try:
            return self._changes.read(
                from_revision=from_revision, rows_max=rows_max, bytes_max=bytes_max, from_row=from_row
            )
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def position_after(self, change: Change) -> tuple[int, int]:
        """Return the `from_revision` and `from_row` that follow `change`. The row is 0 at the start of a revision."""
        try:
            return self._changes.next_position(change)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def encoded_prev_kv(self, change: Change) -> bytes:
        """Return the encoded pair that `change` replaced, or empty bytes if there was none or it is compacted."""
        try:
            return self._changes.encoded_prev_kv(change)
        except sqlite3.Error as error:
            raise self._database.on_error(error) from error

    def leases(self) -> list[Lease]:
        """Return the leases, sorted by id."""
        with self._database.translated_errors():
            return self._leases.all()

    def lease_count(self) -> int:
        """Return the number of leases, without reading them."""
        with self._database.translated_errors():
            return self._leases.count()

    def lease(self, lease_id: int) -> Lease | None:
        """Return the lease, or None if it does not exist."""
        with self._database.translated_errors():
            return self._leases.get(lease_id)

    def lease_keys_in_steps(self, lease_id: int) -> Resumable[list[bytes]]:
        """List a lease's keys as of the revision at which the work starts.

        Yields:
            The units of work done in each step.

        Returns:
            The sorted keys.

        Raises:
            ReadInterruptedBySnapshot: If a snapshot replaces the database meanwhile.
        """
        return (yield from self._read(self._keyspace.lease_keys(lease_id)))

    def authorize_lease_in_steps(self, credential: int, lease_id: int, *, read: bool = False) -> Resumable[None]:
        """Check that a user may write all keys of a lease, or read them if `read` is set.

        `credential` is the number by which `auth` identifies the user who sent the request.

        Returns:
            Resumable work that performs the check.

        Raises:
            RequestRejected: If access is denied, or a snapshot replaces the database meanwhile.
        """
        return self._read(self.auth.check_lease(credential, lease_id, read=read))

    def take_lease_changes(self) -> list[Lease]:
        """Return the leases that were granted or removed since `begin_applying`. A removed one has `ttl_s` 0."""
        return self._leases.take_changes()

    def session_token_hash(self, session: int) -> bytes:
        """Return the hash of the secret needed to resume the session, or empty bytes if it cannot be resumed."""
        with self._database.translated_errors():
            return self._sessions.token_hash(session)

    def has_session_unused_since(self, slot: int) -> bool:
        """Return whether any session was last used before `slot`."""
        return self._sessions.has_unused_since(slot)

    def alarms(self) -> list[AlarmMember]:
        """Return the active alarms, sorted by member and type."""
        return self._alarms.all()

    def members(self) -> list[PublishMember]:
        """Return the names and URLs that members have announced, sorted by node id."""
        with self._database.translated_errors():
            return self._members.all()

    def configurations(self) -> list[tuple[int, bytes]]:
        """Return the stored (first slot in effect, encoded configuration) pairs, sorted by slot."""
        with self._database.translated_errors():
            return list(CONFIGURATIONS.read(self._connection, "ORDER BY from_slot"))
