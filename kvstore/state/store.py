"""The state machine: an MVCC store with etcd's data model, driven by decided slots.

It knows the slots it has applied and everything they brought forth. It does not know how slots are decided, who waits
for an answer, or what time it is. Given the same batches, two stores hold the same rows and the same state hash (L8).

A turn is ``begin``, any number of ``apply`` and ``set_configurations``, ``end_turn``. ``commit`` makes all turns since
the last one a single SQLite transaction, which changes data, sessions, members, configurations, the state hash and
``applied_end`` together (L9). How often is for the owner to say: the log has everything, and what a crash takes back is
applied again. After an exception other than a refusal the store must not be used any more: a node ends its process, and
the next one goes on from the last commit.

Every read here sees all that has been applied so far, committed or not. Other connections see what was committed.

A slot can be applied in steps (``apply_in_steps``). Between steps, reads see the revision of the last finished command
and nothing is committed, so a half-applied command is visible neither here nor in the database file.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

from kvproto.command_pb2 import CommandBatch, PublishMember
from kvproto.etcd.rpc_pb2 import AlarmMember, KeyValue, RangeRequest, RangeResponse, TxnRequest, TxnResponse

from kvstore.state.apply import Executor
from kvstore.state.budget import Budget
from kvstore.state.checksums import CONFIGURATIONS
from kvstore.state.cluster import Alarms, Members
from kvstore.state.errors import KeyNotProvided, StateReplaced, UnknownCommand, translate_error, translate_open_error
from kvstore.state.history import Change, ChangeReader, GarbageCollector, KvHash
from kvstore.state.leases import Lease, LeaseTable
from kvstore.state.ranges import execute_range
from kvstore.state.results import Result
from kvstore.state.revisions import Pin, Revisions
from kvstore.state.schema import Pages, Progress, installed_end, prepare, read_progress, write_progress
from kvstore.state.sessions import Sessions
from kvstore.state.state_hash import EMPTY_DIGEST, HASH_VERSION, StateHash
from kvstore.state.txn import execute_txn, txn_is_readonly
from kvstore.state.validation import LIMITS_VERSION, Limits, check_range, check_txn
from kvstore.state.work import Work, finish

__all__ = ["Store"]

_BUSY_TIMEOUT_MS = 5000  # what Python gives a connection

T = TypeVar("T")


class Store:
    """Owns ``connection``, which only one thread may use. Raises ``StateUnusable`` where the database cannot go on."""

    # What ``_load`` makes of a database, at the start and when another state has arrived.
    _applied_end: int
    _committed_end: int
    _committed_rows_end: int
    _hash: StateHash
    _revisions: Revisions
    _leases: LeaseTable
    _pages: Pages
    _gc: GarbageCollector
    _changes: ChangeReader
    _sessions: Sessions
    _members: Members
    _alarms: Alarms
    _budget: Budget
    _executor: Executor

    def __init__(self, connection: sqlite3.Connection, limits: Limits = Limits()) -> None:  # noqa: B008 - frozen
        self.limits = limits
        self._in_iteration = False
        self.is_applying = False
        """Whether a slot is partly applied."""
        self.attach(connection)

    # What it knows

    @property
    def applied_end(self) -> int:
        """The first slot that has not been applied."""
        return self._applied_end

    @property
    def committed_end(self) -> int:
        """What ``applied_end`` was at the last commit: a crash of the process takes nothing back below."""
        return self._committed_end

    @property
    def uncommitted_rows(self) -> int:
        """How many changes of keys wait for the next commit."""
        return self._revisions.rows_end - self._committed_rows_end

    @property
    def durable_end(self) -> int:
        """No loss of power takes back a slot below: its effects are in the database, not in the WAL alone."""
        return self._durable_end

    @property
    def installed_end(self) -> int:
        """Slots below this one came from a peer's snapshot; 0 if none did."""
        with _translated_errors():
            return installed_end(self._connection)

    @property
    def revision(self) -> int:
        """The revision of the newest write; 1 in an empty store."""
        return self._revisions.revision

    @property
    def rows_end(self) -> int:
        """The number of changes of keys that there ever were, and one."""
        return self._revisions.rows_end

    @property
    def compacted_revision(self) -> int:
        """Revisions below cannot be read; 0: all can."""
        return self._revisions.compacted_revision

    @property
    def state_hash(self) -> bytes:
        """32 bytes that cover everything applied from ``hash_begun_at`` to ``applied_end``."""
        return self._hash.digest

    @property
    def hash_start_slot(self) -> int:
        """The first slot that the state hash covers. Others can be compared with it only if they began there too."""
        return self._hash.start_slot

    @property
    def corrupt_activations(self) -> int:
        """How often the alarm CORRUPT was raised, again or for the first time, since this state was opened."""
        return self._alarms.corrupt_activations

    # A turn

    def begin(self) -> None:
        """Begins a turn."""
        assert not self._in_iteration, "begin within a turn"
        if not self._connection.in_transaction:
            try:
                self._connection.execute("BEGIN IMMEDIATE")
            except sqlite3.Error as error:
                raise translate_error(error) from error
        self._leases.take_changes()  # whoever wanted them took them
        self._in_iteration = True

    def apply(self, slot: int, batch: CommandBatch | None, *, configuration: bytes | None = None) -> list[Result]:
        """Run `apply_in_steps` to its end without pausing."""
        return finish(self.apply_in_steps(slot, batch, configuration=configuration))

    def apply_in_steps(
        self, slot: int, batch: CommandBatch | None, *, configuration: bytes | None = None
    ) -> Work[list[Result]]:
        """Applies what was decided in ``slot``: a batch, a configuration, or neither (a no-op).

        Returns a result per entry. ``configuration`` must be in a canonical encoding: it is hashed.
        """
        assert self._in_iteration, "apply outside of a turn"
        assert slot == self._applied_end, f"L6: slot {slot} is not the next one, {self._applied_end}"
        assert batch is None or configuration is None, f"slot {slot} decided two values"
        self.is_applying = True
        results = []
        try:
            if batch is not None:
                self._select_limits(slot, batch)
                self._leases.begin_batch((batch.origin.round, batch.origin.node_id))
                for entry in batch.entries:
                    yield 1
                    results.append((yield from self._executor.apply(slot, entry)))
            if configuration is not None:
                self._hash.add_event("configuration", configuration)
            yield from self._hash.end_slot(slot, self._revisions.rows)
        except sqlite3.Error as error:
            raise translate_error(error) from error
        self.is_applying = False
        self._applied_end = slot + 1
        return results

    def _select_limits(self, slot: int, batch: CommandBatch) -> None:
        """Apply a batch under the limits that it was proposed under, so that replaying it gives the same state."""
        version = batch.origin.limits_version if batch.HasField("origin") else LIMITS_VERSION
        if version > LIMITS_VERSION:
            raise UnknownCommand(f"slot {slot} needs limits version {version}, not {LIMITS_VERSION}: upgrade this node")
        self._budget.begin_slot(enforced=version > 0)

    def set_configurations(self, configurations: Sequence[tuple[int, bytes]]) -> None:
        """Replaces the live configurations, as (from_slot, encoded). Not hashed: which ones live differs by node."""
        assert self._in_iteration, "set_configurations outside of a turn"
        try:
            self._connection.execute("DELETE FROM configurations")
            CONFIGURATIONS.write(self._connection, configurations)
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def end_iteration(self) -> None:
        """What it did waits for the next commit."""
        assert self._in_iteration, "a turn ends that never began"
        self._in_iteration = False

    def commit(self) -> None:
        """All that was applied is in the database. Ends the turn, if there is one.

        Does nothing while a slot is partly applied (Atomic apply); ``committed_end`` tells what the database holds.
        """
        if self.is_applying:
            return
        self._in_iteration = False
        if not self._connection.in_transaction:
            return
        try:
            self._revisions.flush()
            self._sessions.flush()
            write_progress(self._connection, self._progress())
            self._connection.execute("COMMIT")
        except sqlite3.Error as error:
            raise translate_error(error) from error
        self._mark_committed()

    def _progress(self) -> Progress:
        leader_round, leader_node = self._leases.highest_ballot
        return Progress(
            applied_end=self._applied_end,
            revision=self._revisions.revision,
            compacted_revision=self._revisions.compacted_revision,
            gc_revision=self._gc.gc_revision,
            rows_end=self._revisions.rows_end,
            sessions_opened=self._sessions.last_id,
            leader_round=leader_round,
            leader_node=leader_node,
            state_hash=self._hash.digest.hex(),
            hash_start_slot=self._hash.start_slot,
        )

    def checkpoint(self) -> None:
        """Moves what was committed from the WAL into the database; ``durable_end`` rises, unless a reader delays it."""
        assert not self._in_iteration, "checkpoint within a turn"
        self.commit()
        try:
            _, frames, moved = self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        except sqlite3.Error as error:
            raise translate_error(error) from error
        if moved == frames:
            self._durable_end = self._committed_end

    def detach(self) -> bool:
        """Closes the database, whole without its WAL. False, and nothing is closed, while somebody else reads it."""
        assert not self._in_iteration, "detach within a turn"
        self.commit()
        try:
            self._connection.execute("PRAGMA busy_timeout = 0")
            busy, _, _ = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
            if busy:
                self._connection.execute(f"PRAGMA busy_timeout = {_BUSY_TIMEOUT_MS}")
            else:
                self._connection.close()
        except sqlite3.Error as error:
            raise translate_error(error) from error
        return not busy

    def attach(self, connection: sqlite3.Connection) -> None:
        """Goes on with another state, that of a snapshot, after ``detach``. Raises ``StateUnusable``."""
        connection.isolation_level = None  # transactions are ours to begin and end
        self._connection = connection
        self._durable_end = 0
        try:
            prepare(connection, self.limits)
            self._load()
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise translate_open_error(error) from error

    def bump_revision(self, revision: int) -> None:
        """Advance to `revision`, mark all earlier history compacted, and commit.

        This bypasses the log, so every node of a restored cluster must make the same call before it applies a slot.
        It joins a transaction that is open on the connection.

        Args:
            revision: New current revision; not lower than the present one.
        """
        self.begin()
        self._revisions.bump(revision)
        self.commit()
        self._load()  # discards the input to the state hash, which belongs to no slot

    def close(self) -> None:
        """Again: nothing."""
        self._connection.close()

    def _load(self) -> None:
        progress = read_progress(self._connection)
        self._applied_end = progress.applied_end
        if progress.hash_version == HASH_VERSION:
            self._hash = StateHash(bytes.fromhex(progress.state_hash), start_slot=progress.hash_start_slot)
        else:
            self._hash = StateHash(EMPTY_DIGEST, start_slot=progress.applied_end)
        self._leases = LeaseTable(
            self._connection, self._hash, highest_ballot=(progress.leader_round, progress.leader_node)
        )
        self._revisions = Revisions(
            self._connection,
            self._hash,
            self._leases,
            revision=progress.revision,
            compacted_revision=progress.compacted_revision,
            rows_end=progress.rows_end,
        )
        self._pages = Pages(self._connection)
        self._gc = GarbageCollector(self._revisions, gc_revision=progress.gc_revision)
        self._changes = ChangeReader(self._revisions, self._gc)
        self._budget = Budget(self._revisions, self._gc)
        self._sessions = Sessions(
            self._connection, self._hash, self.limits, self._budget, last_id=progress.sessions_opened
        )
        self._members = Members(self._connection, self._hash)
        self._alarms = Alarms(self._connection, self._hash, self._members)
        self._executor = Executor(
            self._revisions, self._members, self._alarms, self._sessions, self.limits, budget=self._budget
        )
        self._mark_committed()

    def _mark_committed(self) -> None:
        self._committed_end, self._committed_rows_end = self._applied_end, self._revisions.rows_end

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Joins the one that is open, or makes one of its own."""
        joins = self._connection.in_transaction
        try:
            if not joins:
                self._connection.execute("BEGIN IMMEDIATE")
            yield
            if not joins:
                write_progress(self._connection, self._progress())
                self._connection.execute("COMMIT")
        except sqlite3.Error as error:
            raise translate_error(error) from error

    # Room

    def collect_garbage(self, *, rows_max: int) -> bool:
        """Looks at this many rows that a compaction may have made unreadable, and deletes those that it did.

        Between turns. True while there is more to do, be it that a range which is being read must end first.
        """
        if self.is_applying or not self._gc.is_due:
            return self._gc.is_due
        assert not self._in_iteration, "sweep within a turn"
        with self._transaction():
            self._revisions.flush()
            self._gc.step(rows_max)
        return self._gc.is_due

    def vacuum(self, *, pages_max: int) -> bool:
        """Gives so many free pages back to the file system, beyond those that new rows will soon need.

        Between turns. True while there is more to give back.
        """
        assert not self._in_iteration, "vacuum within a turn"
        with self._transaction():
            return self._pages.give_back(pages_max)

    def size_bytes(self) -> int:
        """The database's pages, free ones included; without its WAL."""
        with _translated_errors():
            return self._pages.size_bytes()

    def size_in_use_bytes(self) -> int:
        """The database's pages without free ones."""
        with _translated_errors():
            return self._pages.size_in_use_bytes()

    # Reads

    def get(self, key: bytes) -> tuple[bytes, int, int, int, int]:
        """One key now, the commonest read: its value, create revision, mod revision, version and lease.

        Version 0: there is no such key. Raises ``Refused``.
        """
        if not key:
            raise KeyNotProvided
        try:
            return self._revisions.get(key)
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def range(self, request: RangeRequest) -> RangeResponse:
        """Raises ``Refused``. The caller saw to it that this state may answer (L7)."""
        return finish(self.range_in_steps(request))

    def range_in_steps(self, request: RangeRequest) -> Work[RangeResponse]:
        """Read a range as of the revision at which the work starts.

        Raises:
            Refused: If the request is invalid, its revision is unavailable, or a snapshot replaces the database.
        """
        check_range(request)
        return (yield from _reading(execute_range(self._revisions, request, at=self.revision)))

    def begin_hash(self, revision: int) -> KvHash:
        """Of the keys as they were then, ≤ 0: are now; continue with ``hash_in_steps``. Raises ``Refused``.

        First ``sweep`` to the end, so that all replicas hash the same rows.
        """
        assert not self._gc.is_due, "a hash before the end of a sweep"
        try:
            return KvHash(self._revisions, revision)
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def hash_in_steps(self, scan: KvHash) -> Work[int]:
        """Compute the hash that `begin_hash` started.

        Raises:
            StateReplaced: If a snapshot replaces the database meanwhile.
        """
        return _reading(scan.run())

    def read_txn(self, request: TxnRequest) -> TxnResponse:
        """A transaction that cannot write in either branch: it needs no slot. Raises ``Refused``."""
        return finish(self.read_txn_in_steps(request))

    def read_txn_in_steps(self, request: TxnRequest) -> Work[TxnResponse]:
        """Run a read-only transaction. All its compares and ranges see the revision at which the work starts.

        Raises:
            Refused: In the same cases as `range_in_steps`.
        """
        check_txn(request, self.limits)
        assert txn_is_readonly(request), "a transaction that may write must be decided first"
        pin = self.pin(self.revision)
        return (yield from _reading(execute_txn(self._revisions, request, Budget(self._revisions), at=pin.revision)))

    def pin(self, revision: int) -> Pin:
        """Keep the rows of `revision` and later ones from being swept while the result is referenced."""
        return Pin(self._revisions, revision)

    def changes(self, *, from_revision: int, rows_max: int, bytes_max: int, from_row: int = 0) -> list[Change]:
        """What happened from this revision on, in order.

        It ends with the revision in which a limit is reached, or inside one that exceeds a limit by itself.
        `position_after` tells where to continue. Raises ``Compacted``.
        """
        try:
            return self._changes.read(
                from_revision=from_revision, rows_max=rows_max, bytes_max=bytes_max, from_row=from_row
            )
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def position_after(self, change: Change) -> tuple[int, int]:
        """Return the `from_revision` and `from_row` that follow `change`. The row is 0 at the start of a revision."""
        try:
            return self._changes.next_position(change)
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def key_value(self, row: int) -> KeyValue | None:
        """What ``Change.previous`` refers to; None where there was nothing or it was compacted."""
        try:
            return self._changes.key_value(row)
        except sqlite3.Error as error:
            raise translate_error(error) from error

    def leases(self) -> list[Lease]:
        """By id."""
        with _translated_errors():
            return self._leases.all()

    def lease(self, lease_id: int) -> Lease | None:
        with _translated_errors():
            return self._leases.get(lease_id)

    def lease_keys(self, lease_id: int) -> list[bytes]:
        """The keys that go with the lease, in order."""
        return finish(self.lease_keys_in_steps(lease_id))

    def lease_keys_in_steps(self, lease_id: int) -> Work[list[bytes]]:
        """List a lease's keys as of the revision at which the work starts.

        Raises:
            StateReplaced: If a snapshot replaces the database meanwhile.
        """
        return _reading(self._revisions.lease_keys(lease_id))

    @property
    def highest_ballot(self) -> tuple[int, int]:
        """The highest (round, node) in which any batch was proposed that is applied; (0, 0): there is none yet."""
        return self._leases.highest_ballot

    def take_lease_changes(self) -> list[Lease]:
        """The leases that the last turn granted, and with ``ttl_s`` 0 those that it ended: for the leader's timers."""
        return self._leases.take_changes()

    def session_token_hash(self, session: int) -> bytes:
        """Return the hash of the session's token, or empty bytes if no client may resume the session."""
        return self._sessions.token_hash(session)

    def has_session_unused_since(self, slot: int) -> bool:
        """Whether there is a session that was last used in a slot below this one."""
        return self._sessions.oldest_used_slot < slot

    def alarms(self) -> list[AlarmMember]:
        """By member, then by kind."""
        return self._alarms.all()

    def members(self) -> list[PublishMember]:
        """By node id."""
        with _translated_errors():
            return self._members.all()

    def configurations(self) -> list[tuple[int, bytes]]:
        """(from_slot, encoded), by from_slot."""
        with _translated_errors():
            return list(CONFIGURATIONS.read(self._connection, "ORDER BY from_slot"))


def _reading(work: Work[T]) -> Work[T]:
    """Translate the SQLite errors of a resumable read."""
    try:
        return (yield from work)
    except sqlite3.ProgrammingError:  # its connection is closed
        raise StateReplaced from None
    except sqlite3.Error as error:
        raise translate_error(error) from error


@contextmanager
def _translated_errors() -> Iterator[None]:
    """Raise `StateUnusable` for SQLite errors. Hot paths use a plain `try`, which is faster."""
    try:
        yield
    except sqlite3.Error as error:
        raise translate_error(error) from error
