"""The wall-clock time that a leader writes into its batches, for `kvstore.state.stamps`.

It is a time that a majority of the voters' clocks have reached. A minority with wrong clocks, even if the leader is
among them, therefore moves it by a second at most. Nodes learn each other's clocks from their handshakes, which are
refreshed each second.

A sole voter also writes its monotonic clock, from which its next process learns how long the store was down.
"""

from collections.abc import Callable
from typing import Final

from kvproto.command_pb2 import Origin

from kvstore.paxos.types import AcceptorId, Configuration

_TOLERANCE_MS: Final = 1000  # within this, a node prefers its own clock, whose reading no network has delayed
_RESET_MS: Final = 60_000  # stamps that are less than this far ahead are not reset: the clocks will catch up
_PLAUSIBLE_FROM_MS: Final = 1_767_225_600_000  # 2026: an earlier reading is from a clock that was never set


class ClusterClock:
    """Combines a node's wall clock with those of its peers.

    Args:
        wall: Returns the Unix time in seconds.
        monotonic: Returns the seconds since the machine booted.
        boot_id: Identifies that boot, or is 0 if the system has no boot ids.
        has_remote_clients: Whether the holder of a lease can outlive a reboot of this machine.
    """

    def __init__(
        self,
        *,
        wall: Callable[[], float],
        monotonic: Callable[[], float],
        boot_id: int = 0,
        has_remote_clients: bool = True,
    ) -> None:
        self._boot_id = boot_id
        self._has_remote_clients = has_remote_clients
        self._wall = wall
        self._monotonic = monotonic
        # Each peer's time minus the local monotonic time, so that setting the local wall clock changes no offset.
        self._offsets_ms: dict[AcceptorId, int] = {}

    def local_ms(self) -> int:
        """Return the Unix time on this node's own clock."""
        return max(0, int(self._wall() * 1000))

    def _monotonic_ms(self) -> int:
        return int(self._monotonic() * 1000)

    def on_peer_reading(self, peer: AcceptorId, time_ms: int) -> None:
        """Record a peer's `local_ms`."""
        self._offsets_ms[peer] = time_ms - self._monotonic_ms()

    def now_ms(self, configuration: Configuration) -> int:
        """Return the cluster's Unix time, or the local one while fewer than a majority of the clocks are known."""
        time_ms, _upper_ms = self._read(configuration)
        return time_ms

    def stamp(self, origin: Origin, configuration: Configuration, *, latest_ms: int) -> None:
        """Write the time into a batch. Order a reset if the state's time, `latest_ms`, is far ahead of a majority."""
        origin.time_ms, upper_ms = self._read(configuration)
        if upper_ms is not None and _PLAUSIBLE_FROM_MS <= upper_ms < latest_ms - _RESET_MS:
            origin.time_ms = upper_ms
            origin.resets_time = True
        if len(configuration.voters) == 1:
            origin.uptime_ms = self._monotonic_ms()
            origin.boot_id = self._boot_id

    def since_ms(self, origin: Origin) -> int:
        """Return the time since an earlier process stamped a batch as sole voter, or less if that is uncertain.

        The wall clock may have been set forward, so it is trusted alone only if no lease can have a live holder.
        """
        uptime_ms = self._monotonic_ms()
        if origin.boot_id == self._boot_id and origin.uptime_ms <= uptime_ms:
            return uptime_ms - origin.uptime_ms
        wall_ms = max(0, self.local_ms() - origin.time_ms)
        return min(wall_ms, uptime_ms) if self._has_remote_clients else wall_ms

    def agreed_ms(self, configuration: Configuration) -> int | None:
        """Return the cluster's Unix time, or None while fewer than a majority of the clocks are known."""
        time_ms, upper_ms = self._read(configuration)
        return None if upper_ms is None else time_ms

    def _read(self, configuration: Configuration) -> tuple[int, int | None]:
        """Return the cluster's time, and an upper bound on the local clock and on the clocks of a majority.

        The bound is None while fewer than a majority of the clocks are known.
        """
        local_ms = self.local_ms()
        monotonic_ms = self._monotonic_ms()
        offsets = self._offsets_ms
        readings = [offsets[voter] + monotonic_ms for voter in configuration.voters if voter in offsets]
        readings.append(local_ms)
        majority = configuration.quorum_size
        if len(readings) < majority:
            return local_ms, None

        readings.sort()
        reached_ms = readings[-majority]
        is_local_close = abs(local_ms - reached_ms) <= _TOLERANCE_MS
        time_ms = local_ms if is_local_close else max(0, reached_ms)
        # The local clock must agree to a reset, because after a pause the peers' readings are stale.
        upper_ms = max(local_ms, readings[majority - 1])
        return time_ms, upper_ms
