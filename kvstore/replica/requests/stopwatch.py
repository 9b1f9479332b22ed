"""Measures how far each proposed batch advances the lease clock (`kvstore.state.leases.LeaseClock`).

The state machine reads no real clock. Instead, `Proposals` stamps each batch with the time since the previous batch,
and the lease clock adds up these intervals. While any lease has a deadline, that clock must run even if there are no
writes. An idle leader then proposes an empty batch, a *clock update*, every `clock_update_ms`.
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Final, NamedTuple

from kvproto.command_pb2 import Origin

from kvstore.paxos.core import Paxos
from kvstore.paxos.effects import DecidedValue
from kvstore.paxos.types import Payload
from kvstore.state.reader import StoreReader

_LATE_MAX_MS: Final = 600
"""While no slot is decided, the lease clock may advance by at most `clock_update_ms` plus this margin.

The limit applies to the total of all batches that are proposed between two decisions. A longer gap between decisions
means a stall or an outage. No holder could renew its lease during that time, so the rest of the gap is not counted.

For example, while a lease with the shortest TTL (2 s) has a deadline, `clock_update_ms` is 400, so a gap counts as at
most 1 s. A holder that renews three times per TTL always has at least 1.5 s left, so no single gap makes its lease
expire.
"""


class Downtime(NamedTuple):
    """The time for which a sole voter was down.

    Unlike other gaps between batches, the downtime advances the lease clock in full. Otherwise leases would never
    expire in an embedded store that is open only briefly each time.

    Attributes:
        batches_end: The slot after the last batch that the voter proposed before it stopped.
        elapsed_ms: Returns the time since that batch.
    """

    batches_end: int
    elapsed_ms: Callable[[], int]


class Stopwatch:
    """Measures the time since the latest batch in the log.

    Followers run a stopwatch too, so that a new leader's first interval includes the election.

    If the cluster has only one member, the time for which that member and all its clients were suspended counts in
    full, as `Downtime` does. `suspended_ms` returns the total of that time since the machine booted.

    Attributes:
        started_ms: The local time at which the stopwatch last restarted, or -inf if this process has seen no batch.
    """

    def __init__(
        self, paxos: Paxos, store: StoreReader, downtime: Downtime | None, suspended_ms: Callable[[], int]
    ) -> None:
        self._paxos = paxos
        self._store = store
        self._suspended_ms = suspended_ms
        self._past_suspended_ms = 0.0  # the part of `suspended_ms` that lies before `started_ms`
        self.downtime = downtime
        self.started_ms = -inf
        # The slots below this one were proposed before the stopwatch last restarted.
        self._decided_end = downtime.batches_end if downtime else 0
        self._stamped_ms = 0  # the sum of the intervals stamped on batches since a slot was last decided

    def elapsed_ms(self, now: float) -> int:
        """Return how far a batch that is proposed now would advance the lease clock."""
        if self.started_ms == -inf:
            return self.downtime.elapsed_ms() if self.downtime else 0
        elapsed_max_ms = self._store.leases.clock_update_ms + _LATE_MAX_MS - self._stamped_ms
        suspend_ms = self._suspend_ms(now)
        if suspend_ms and len(self._paxos.proposal_configuration.members) > 1:
            suspend_ms = 0  # the clients of the other members were not suspended, so this was an ordinary outage
        measured_ms = int(now * 1000) - self.started_ms - suspend_ms
        capped_ms = min(measured_ms, elapsed_max_ms)
        return int(suspend_ms + max(0, capped_ms))

    def stamp(self, origin: Origin, now: float) -> None:
        """Write the elapsed time into `origin`, the header of a new batch, and restart the stopwatch.

        The method also sets `origin.decided_end`. This field tells the lease clock that all slots below `decided_end`
        were proposed before the elapsed time began. `LeaseClock` needs to know that, so that it does not count the same
        period twice.
        """
        origin.elapsed_ms = self.elapsed_ms(now)
        origin.decided_end = self._decided_end
        self._stamped_ms += origin.elapsed_ms
        self._restart(now)

    def on_decided(self, decided: Iterable[DecidedValue], now: float) -> None:
        """Restart the stopwatch if one of the `decided` slots holds another node's batch, and a leader is known."""
        for item in decided:
            self._stamped_ms = 0
            if self.downtime and item.slot < self.downtime.batches_end:
                continue  # replayed from this node's own log
            if item.proposal_id is not None or not isinstance(item.value, Payload):
                # The slot holds this node's own batch, a no-op or a configuration, so the stopwatch keeps running. But
                # `_decided_end` must still move past the slot, because `stamp` copies it into the next batch. The lease
                # clock ignores that batch's interval if a batch of another ballot lies between `_decided_end` and that
                # batch. After a re-election, this node's own earlier batches count as batches of another ballot too.
                if item.slot == self._decided_end:
                    self._decided_end += 1
            # The slot holds another node's batch, which normally restarts the stopwatch. But while there is no leader,
            # the batch is an old one from the log. The stopwatch keeps running in that case, so that it measures the
            # whole outage.
            elif self._paxos.leader is not None:
                self._restart(now)
                return

    def _suspend_ms(self, now: float) -> float:
        """Return how much of the time between `started_ms` and `now` was spent suspended."""
        # The machine may have been suspended after `now` was read. The limit leaves that time for the next interval.
        interval_ms = int(now * 1000) - self.started_ms
        return max(0, min(self._suspended_ms() - self._past_suspended_ms, interval_ms))

    def _restart(self, now: float) -> None:
        self._past_suspended_ms += self._suspend_ms(now)
        self.started_ms = max(self.started_ms, int(now * 1000))
        self._decided_end = self._paxos.decided_end
