"""The proposer's half of the lease clock, which `kvstore.state.leases.LeaseClock` describes."""

from collections.abc import Callable, Iterable
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import Origin

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Payload
from kvstore.state.reader import StoreReader

_LATE_MAX_MS: Final = 600
"""Until another slot is decided, batches advance the clock by at most a tick and this, all together.

A longer gap is a stall or an outage, when nobody could renew.

A holder that renews after a third of the shortest TTL has 1.5 s left at worst, so no single gap costs it the lease.
"""


class Downtime(NamedTuple):
    """What a sole voter knows at its start: the slot after its last batch, and how to measure the time since then.

    That time counts in full. Otherwise the leases of a store that is open only for moments would never end.
    """

    batches_end: int
    elapsed_ms: Callable[[], int]


class Stopwatch:
    """Measures the time since the latest batch in the log. Followers run it too, so that it spans an election.

    Attributes:
        started_ms: The local time of the last restart, or -inf if this process has seen no batch.
    """

    def __init__(self, paxos: Paxos, store: StoreReader, downtime: Downtime | None) -> None:
        self._paxos = paxos
        self._store = store
        self.downtime = downtime
        self.started_ms = -inf
        # The slots below this were proposed before the last restart.
        self._decided_end = downtime.batches_end if downtime else 0
        self._stamped_ms = 0  # since a slot was last decided

    def elapsed_ms(self, now: float) -> int:
        """Return how far a batch that is proposed now would advance the lease clock."""
        if self.started_ms == -inf:
            return self.downtime.elapsed_ms() if self.downtime else 0
        elapsed_max_ms = self._store.leases.tick_ms + _LATE_MAX_MS - self._stamped_ms
        return int(max(0, min(int(now * 1000) - self.started_ms, elapsed_max_ms)))

    def stamp(self, origin: Origin, now: float) -> None:
        """Record the elapsed time in a batch that is about to be proposed, and restart."""
        origin.elapsed_ms = self.elapsed_ms(now)
        origin.decided_end = self._decided_end
        self._stamped_ms += origin.elapsed_ms
        self._restart(now)

    def on_decided(self, decided: Iterable[DecidedValue], now: float) -> None:
        """Restart if another node proposed a batch among these slots."""
        for item in decided:
            self._stamped_ms = 0
            if self.downtime and item.slot < self.downtime.batches_end:
                continue  # replayed from this node's own log
            if item.proposal_id is not None or not isinstance(item.value, Payload):
                # Keep the interval valid even if this node goes on in another ballot.
                if item.slot == self._decided_end:
                    self._decided_end += 1
            elif self._paxos.leader is not None:  # else the node is replaying its log, which is part of an outage
                self._restart(now)
                return

    def _restart(self, now: float) -> None:
        self.started_ms = max(self.started_ms, int(now * 1000))
        self._decided_end = self._paxos.decided_end
