"""The simulated `state.db` of a node: the key-value database that results from applying the slots below `applied_end`.

Production does not sync this database on every commit, because the Paxos log is the durable copy. The last commit
survives a crash of the process. After a power loss, however, the database may revert to any commit since the last
complete checkpoint. The simulation approximates this by taking checkpoints at random. After a power loss, its database
is either at the last commit or at one of the latest two checkpoints.
"""

import sqlite3
from random import Random

from kvstore.state.limits.state_limits import StateLimits
from kvstore.state.store import Store

_CHECKPOINTS_KEPT = 2
_LAST_COMMIT_SURVIVES_CHANCE = 0.3  # the probability that the last commit survives a power loss


class StateFile:
    """An in-memory SQLite database that is checkpointed after a commit with probability `checkpoint_chance`."""

    def __init__(self, rng: Random, *, checkpoint_chance: float) -> None:
        self._rng = rng
        self._checkpoint_chance = checkpoint_chance
        self.connection = open_in_memory(None)
        self._checkpoints: list[bytes] = []
        self.durable_end = 0
        """The `applied_end` at the last checkpoint that the node requested.

        The random background checkpoints that `on_state_commit` takes do not change this value.
        """

    def erase(self) -> None:
        """Start again with an empty database."""
        self.overwrite(None)
        self._checkpoints.clear()
        self.durable_end = 0

    def on_state_commit(self) -> None:
        """Possibly take a background checkpoint."""
        if self._rng.random() < self._checkpoint_chance:
            self._checkpoints.append(self.connection.serialize())
            del self._checkpoints[:-_CHECKPOINTS_KEPT]

    def is_checkpoint_due(self) -> bool:
        """Decide at random whether the node should checkpoint, as it would if its write-ahead log had grown long."""
        return self._rng.random() < self._checkpoint_chance

    def on_checkpoint(self) -> None:
        """Make all commits so far survive a power loss."""
        self._checkpoints = [self.connection.serialize()] * _CHECKPOINTS_KEPT
        (self.durable_end,) = self.connection.execute("SELECT applied_end FROM progress").fetchone()

    def replace(self, content: bytes) -> None:
        """Durably replace the database with a snapshot."""
        self.overwrite(content)
        self.on_checkpoint()

    def connect(self) -> sqlite3.Connection:
        """Return a connection to a copy of the database, because an in-memory database allows only one connection."""
        return open_in_memory(self.connection.serialize())

    def crash(self) -> None:
        """Roll back the open transaction and reopen the database."""
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")
        self.overwrite(self.connection.serialize())

    def lose_power(self) -> None:
        """Reopen the database at the last commit or at a recent checkpoint."""
        if self._rng.random() < _LAST_COMMIT_SURVIVES_CHANCE:
            self.crash()
        else:
            # If fewer than two checkpoints have been taken, the database may also revert to being empty (None).
            survivors: list[bytes | None] = [*self._checkpoints]
            if len(survivors) < _CHECKPOINTS_KEPT:
                survivors.insert(0, None)
            self.overwrite(self._rng.choice(survivors))

    def rows_from_unapplied_slots(self) -> list[str]:
        """Look for rows that were written by slots that the `progress` table does not count as applied.

        Return a description of each problem that is found.
        """
        # The `progress` table records the next slot to apply, the next row id in `revisions` and the number of sessions
        # opened. The store must commit these counters in the same transaction as the rows of the other tables. A row
        # that is ahead of its counter therefore reveals a bug.
        applied_end, next_row_id, sessions_opened = self.connection.execute(
            "SELECT applied_end, next_row_id, sessions_opened FROM progress"
        ).fetchone()
        checks = (
            ("revisions row", "SELECT max(id) FROM revisions", next_row_id),
            ("session used in slot", "SELECT max(last_slot) FROM retry_sessions", applied_end),
            ("session", "SELECT max(id) FROM retry_sessions", sessions_opened + 1),
        )
        problems = []
        for label, query, end in checks:
            (newest,) = self.connection.execute(query).fetchone()
            if newest is not None and newest >= end:
                problems.append(f"{label} {newest}")
        return problems

    def exceeded_limits(self, limits: StateLimits) -> list[str]:
        """Describe the session tables that exceed `limits`, and any stored responses whose session no longer exists."""
        checks = (
            (
                "sessions",
                "SELECT count(*) FROM retry_sessions",
                limits.sessions_max + limits.transient_sessions_max,
            ),
            (
                "responses per session",
                "SELECT max(number) FROM (SELECT count(*) AS number FROM responses GROUP BY session)",
                limits.responses_per_session_max,
            ),
            (
                "orphaned responses",
                "SELECT count(*) FROM responses WHERE session NOT IN (SELECT id FROM retry_sessions)",
                0,
            ),
        )
        problems = []
        for label, query, allowed in checks:
            (row_count,) = self.connection.execute(query).fetchone()
            if row_count is not None and row_count > allowed:
                problems.append(f"{label}: {row_count}")
        return problems

    def read_progress(self, limits: StateLimits) -> tuple[int, bytes]:
        """Return the `applied_end` and the state hash that a starting process would find in the database."""
        store = Store(self.connection, limits)
        return store.applied_end, store.state_hash

    def overwrite(self, content: bytes | None) -> None:
        """Close the database, and open a copy of `content`, or an empty database, in its place."""
        self.connection.close()
        self.connection = open_in_memory(content)


def open_in_memory(content: bytes | None) -> sqlite3.Connection:
    """Open an in-memory copy of the serialized database `content`, or an empty database if `content` is None."""
    connection = sqlite3.connect(":memory:", isolation_level=None, cached_statements=256)
    if content:
        connection.deserialize(content)
    return connection
