"""The timeline: a compact summary of the applied slots, by which nodes check that they decided the same values.

Paxos guarantees that all nodes decide the same values, unless an acceptor has forgotten votes. That can happen if its
directory was restored from an old copy, for example. When two nodes connect, they cannot use the state hash to detect
such a divergence: state hashes are comparable only at the same slot, and one node may be ahead.

A *proposer* here means one process in one ballot. A *run* is a maximal series of consecutive slots with the same
proposer. Consecutive no-ops also form a run, and a slot with a configuration is a run of its own.

A proposer proposes only one value per slot. If the runs of two nodes start at the same slots and have the same
proposers, the nodes have therefore applied the same values. Each run has a digest that also covers all earlier runs. So
it is enough to compare one digest: the digest of the run that contains the last slot that both nodes have applied.
Raft's log matching and Kafka's leader epochs rest on the same argument.
"""

import sqlite3
from bisect import bisect_left
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvproto.command_pb2 import CommandBatch
from xxhash import xxh3_64_digest

from kvstore.state.database.tables import RUNS

RUNS_MAX: Final = 4096
"""The number of runs that a node keeps.

An election starts one or two runs. A node can therefore compare its timeline with the timeline of a lagging peer,
unless the peer has missed thousands of elections.
"""

TAIL_RUNS_MAX: Final = 32
"""The number of runs that a node sends to a peer.
"""


class Run(NamedTuple):
    """The start of a run, and a digest of this run and all earlier runs. A run lasts until the next run starts."""

    first_slot: int
    digest: bytes


class TimelineTail(NamedTuple):
    """The part of a timeline that a node sends to its peers: how far it has applied, and its newest runs in order."""

    applied_end: int = 0
    runs: tuple[Run, ...] = ()


class Timeline:
    """The runs of the slots below `applied_end`. Reading never touches the database."""

    def __init__(self, connection: sqlite3.Connection, *, applied_end: int) -> None:
        self._connection = connection
        self._applied_end = applied_end
        rows = list(RUNS.read(connection, "ORDER BY first_slot"))
        self._runs = [Run(first_slot, digest) for first_slot, _, digest in rows]
        self._proposer: str | None = rows[-1][1] if rows else None  # the proposer of the newest run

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

        previous_digest = self._runs[-1].digest if self._runs else b""
        run = Run(slot, xxh3_64_digest(previous_digest + proposer.encode(), slot))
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
        """Return the newest `runs_max` runs of the timeline. The default is the number that is sent to a peer."""
        return TimelineTail(self._applied_end, tuple(self._runs[-runs_max:]))

    def find_divergence(self, peer: TimelineTail) -> int | None:
        """Compare a peer's timeline with this node's timeline.

        `peer` holds only the peer's newest runs, so no comparison is possible if the peer is more than `TAIL_RUNS_MAX`
        runs ahead. In that case, the peer finds any divergence when it makes the same comparison with this node's runs.

        Returns:
            None if no difference is found or no comparison is possible. Otherwise a slot number: the two nodes have
            applied different values in that slot or in an earlier slot.
        """
        end = min(self._applied_end, peer.applied_end)
        our_run = last_run_below(self._runs, end)
        peer_run = last_run_below(peer.runs, end)
        if our_run is None or peer_run is None or our_run == peer_run:
            return None
        return max(our_run.first_slot, peer_run.first_slot)


def last_run_below(runs: Sequence[Run], end: int) -> Run | None:
    """Return the run that contains slot `end - 1`, or None if all `runs` start after that slot.

    That run's digest identifies the values of all slots below `end`.
    """
    count = bisect_left(runs, (end,))
    return runs[count - 1] if count else None
