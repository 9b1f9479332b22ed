"""The proposer's half of the lease clock, which `kvstore.state.leases.LeaseClock` describes."""

from collections.abc import Iterable
from math import inf
from typing import Final

from kvproto.command_pb2 import Origin

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Payload

_ELAPSED_MAX_MS: Final = 1000
"""The most that one batch advances the clock. A longer gap is a stall or an outage, in which nobody could renew.

A holder that renews after a third of the shortest TTL has 1.5 s left at worst, so no single gap costs it the lease.
"""


class Stopwatch:
    """Measures the time since the latest batch in the log. Followers run it too, so that it spans an election.

    Attributes:
        started_ms: The local time of the last restart, or -inf if this process has seen no batch.
    """

    def __init__(self, paxos: Paxos) -> None:
        self._paxos = paxos
        self.started_ms = -inf
        self._decided_end = 0  # the slots below were proposed before the last restart

    def elapsed_ms(self, now: float) -> int:
        """Return how far a batch that is proposed now would advance the lease clock."""
        return 0 if self.started_ms == -inf else int(min(max(0, int(now * 1000) - self.started_ms), _ELAPSED_MAX_MS))

    def stamp(self, origin: Origin, now: float) -> None:
        """Record the elapsed time in a batch that is about to be proposed, and restart."""
        origin.elapsed_ms, origin.decided_end = self.elapsed_ms(now), self._decided_end
        self._restart(now)

    def on_decided(self, decided: Iterable[DecidedValue], now: float) -> None:
        """Restart if another node proposed a batch among these slots."""
        for item in decided:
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
