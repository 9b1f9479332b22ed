"""The timeline: a compact identity of the applied slots, by which nodes can tell whether they decided the same ones.

Paxos guarantees that they did, unless an acceptor has forgotten votes, as after its directory was restored from an old
copy. The state hash cannot settle the question when nodes connect, because it compares only states at the same slot.

A *run* is a longest series of consecutive slots whose batches one process proposed in one ballot, or which hold no
batch. That process proposed one value per slot, so two nodes have applied the same values up to a slot if their runs
start at the same slots with the same proposers. Each run's digest covers all runs before it, so one comparison is
enough, however far apart the nodes are. Raft's log matching and Kafka's leader epochs rest on the same argument.
"""

import sqlite3
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch
from xxhash import xxh3_64_digest

from kvstore.state.database.tables import RUNS

RUNS_MAX: Final = 4096
"""Older runs are forgotten. An election starts one or two, so only a node that has missed thousands is not compared."""

TAIL_RUNS_MAX: Final = 32


class Run(NamedTuple):
    """A run, which lasts until the next one starts."""

    first_slot: int
    digest: bytes


class TimelineTail(NamedTuple):
    """What a node tells its peers: how far it has applied the log, and its newest runs, in order."""

    applied_end: int = 0
    runs: tuple[Run, ...] = ()


class Timeline:
    """The runs of the slots below `applied_end`. Reading never touches the database."""

    def __init__(self, connection: sqlite3.Connection, *, applied_end: int) -> None:
        self._connection = connection
        self._applied_end = applied_end
        rows = list(RUNS.read(connection, "ORDER BY first_slot"))
        self._runs = [Run(first_slot, digest) for first_slot, _, digest in rows]
        self._proposer: str | None = rows[-1][1] if rows else None

    def add_slot(self, slot: int, batch: CommandBatch | None, configuration: bytes | None) -> None:
        """Record an applied slot in the open transaction."""
        self._applied_end = slot + 1
        if batch is not None:
            origin = batch.origin
            proposer = f"{origin.round}.{origin.acceptor_id} {origin.start_id}"
        elif configuration is None:
            proposer = "no-op"
        else:
            proposer = f"configuration {xxh3_64_digest(configuration).hex()}"
        if proposer == self._proposer:
            return

        previous = self._runs[-1].digest if self._runs else b""
        run = Run(slot, xxh3_64_digest(previous + proposer.encode(), slot))
        self._proposer = proposer
        RUNS.write(self._connection, [(slot, proposer, run.digest)])
        self._runs.append(run)
        if len(self._runs) > RUNS_MAX:
            oldest = self._runs.pop(0)
            self._connection.execute("DELETE FROM runs WHERE first_slot = ?", (oldest.first_slot,))

    @property
    def last_run(self) -> Run | None:
        """The run of the newest applied slot."""
        return self._runs[-1] if self._runs else None

    def tail(self, runs_max: int = TAIL_RUNS_MAX) -> TimelineTail:
        """Return the end of the timeline, by default the part to send to a peer."""
        return TimelineTail(self._applied_end, tuple(self._runs[-runs_max:]))

    def find_divergence(self, peer: TimelineTail) -> int | None:
        """Return a slot at or before which a peer has applied another value than this node, or None if there is none.

        None is also the answer if the peer is more than `TAIL_RUNS_MAX` runs ahead. That peer then finds the divergence
        when it gets this node's tail.
        """
        end = min(self._applied_end, peer.applied_end)
        ours = last_run_below(self._runs, end)
        theirs = last_run_below(peer.runs, end)
        if ours is None or theirs is None or ours == theirs:
            return None
        return max(ours.first_slot, theirs.first_slot)


def last_run_below(runs: Sequence[Run], end: int) -> Run | None:
    """Return the run of slot `end - 1`, which identifies all slots below `end`, or None if `runs` start later."""
    count = bisect_left(runs, (end,))
    return runs[count - 1] if count else None
