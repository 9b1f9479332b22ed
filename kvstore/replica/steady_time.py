"""A node's half of the steady clock, which `kvstore.state.steady_clock` describes."""

from math import inf
from typing import Final

from kvproto.command_pb2 import Origin

from kvstore.paxos.types import Configuration
from kvstore.replica.cluster_clock import ClusterClock
from kvstore.state.steady_clock import SteadyReading
from kvstore.state.store import Store

_RECENT_MS: Final = 1000  # a batch that is older when it is applied was replayed, or fetched to catch up
_STEP_MS: Final = 3 * _RECENT_MS  # more than the readings of two healthy nodes differ by


class SteadyTime:
    """Continues the steady clock from the latest batch with this node's monotonic clock.

    A batch is proposed before it is applied, so the result is never ahead of the clock of the batch's leader.

    Args:
        stall_s: A longer pause between two calls of `note_running` is an outage.
    """

    def __init__(self, clock: ClusterClock, store: Store, *, stall_s: float) -> None:
        self._clock = clock
        self._store = store
        self._stall_ms = stall_s * 1000
        self._followed: SteadyReading | None = None
        self._offset_ms = -inf  # from the monotonic clock
        self._is_synchronized = False  # whether the offset is from a recent batch, and not just a lower bound
        self._running_at_ms = inf
        self._round = 0  # in which this node last led
        self._resumed_at_ms: int | None = None

    def follow(self, configuration: Configuration, *, is_leader: bool) -> None:
        """Learn from the latest applied batch."""
        reading = self._store.steady
        if reading is self._followed:
            return
        is_from_before_start, self._followed = self._followed is None, reading
        offset_ms = reading.now_ms - self._clock.monotonic_ms()
        self._offset_ms = max(self._offset_ms, offset_ms)
        if is_from_before_start or (is_leader and self._is_synchronized):
            return
        here = self._read_clocks(configuration)
        if reading.is_same_boot(here):
            self._offset_ms, self._is_synchronized = reading.now_ms - reading.uptime_ms, True
        elif abs(here.time_ms - reading.time_ms) <= _RECENT_MS:  # even backwards, or the nodes would drift apart
            self._offset_ms, self._is_synchronized = offset_ms, True

    def now_ms(self, configuration: Configuration) -> int:
        """Return the steady time."""
        reading = self._store.steady
        known_ms = int(max(reading.now_ms, self._offset_ms + self._clock.monotonic_ms()))
        if self._is_synchronized:
            return known_ms
        return max(known_ms, reading.estimate_ms(self._read_clocks(configuration)))

    def needs_batch(self, configuration: Configuration) -> bool:
        """Return whether a leader should propose, so that no step of the wall clock is later taken for downtime."""
        reading, here = self._store.steady, self._read_clocks(configuration)
        if not reading.now_ms:
            return False
        if not self._is_synchronized and not reading.is_same_boot(here):
            return True
        elapsed_ms = self.now_ms(configuration) - reading.now_ms
        return abs(here.time_ms - reading.time_ms - elapsed_ms) > _STEP_MS

    def note_running(self) -> None:
        """Record that the node's loop runs."""
        now_ms = self._clock.monotonic_ms()
        if now_ms - self._running_at_ms > self._stall_ms:
            self._resumed_at_ms = now_ms
        self._running_at_ms = now_ms

    def note_leading(self, ballot_round: int, configuration: Configuration) -> None:
        """Record that this node leads. An election ends an outage. A sole voter's downtime is none, as for leases."""
        if ballot_round != self._round and len(configuration.voters) > 1:
            self._resumed_at_ms = self._clock.monotonic_ms()
        self._round = ballot_round

    def stamp(self, origin: Origin, configuration: Configuration) -> None:
        """Write the steady time, if this node knows it, and the time since the last outage into a batch."""
        self.note_running()
        self.note_leading(origin.round, configuration)
        now_ms = self._clock.monotonic_ms()
        if self._is_synchronized:
            origin.steady_ms = max(0, int(self._offset_ms) + now_ms)
        if self._resumed_at_ms is not None:
            origin.since_outage_ms = now_ms - self._resumed_at_ms + 1

    def _read_clocks(self, configuration: Configuration) -> Origin:
        origin = Origin()
        self._clock.stamp(origin, configuration, latest_ms=self._store.stamps.time_ms)
        return origin
