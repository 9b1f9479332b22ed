"""The wall-clock time that a leader writes into its batches, for `kvstore.state.mvcc.stamps`.

The *cluster's time* is the latest time that a majority of the voters' clocks have reached. If three clocks show 10:00,
10:01 and 17:00, the cluster's time is 10:01. So as long as a majority of the clocks is correct, the time in the batches
stays within a second of the range of the correct clocks, even if the leader's own clock is wrong. Nodes learn each
other's clock readings from their handshakes, which are refreshed each second.

A sole voter also writes its monotonic clock into each batch. After a restart, it uses that reading to find out how long
it was down.
"""

from collections.abc import Callable
from typing import Final

from kvproto.command_pb2 import Origin

from kvstore.paxos.types import AcceptorId, Configuration
from kvstore.state.mvcc.clock_jumps import SET_BACK_MIN_MS

# A node estimates the cluster's time from readings of the voters' clocks. The peers' readings are delayed by the
# network, so the estimate is not exact. If the node's own clock is within this distance of the estimate, the node uses
# its own clock instead.
_TOLERANCE_MS: Final = 1000
# The start of 2026. An earlier reading comes from a clock that was never set.
_PLAUSIBLE_FROM_MS: Final = 1_767_225_600_000


class ClusterClock:
    """Combines a node's wall clock with its peers' wall clocks.

    Args:
        wall: Returns the Unix time in seconds.
        monotonic: Returns the seconds since the machine booted.
        suspended: Returns how many of those seconds the machine has spent suspended.
        boot_id: Identifies that boot, or is 0 if the system has no boot ids.
        has_remote_clients: Whether clients may run on other machines. Such a client can keep running, and still hold a
            lease, while this machine reboots.
    """

    def __init__(
        self,
        *,
        wall: Callable[[], float],
        monotonic: Callable[[], float],
        suspended: Callable[[], float] = lambda: 0.0,
        boot_id: int = 0,
        has_remote_clients: bool = True,
    ) -> None:
        self._boot_id = boot_id
        self.has_remote_clients = has_remote_clients
        self._wall = wall
        self._monotonic = monotonic
        self._suspended = suspended
        # For each peer, its wall-clock time minus this node's monotonic time. The monotonic clock is used so that these
        # offsets stay valid when this node's wall clock is set.
        self._offsets_ms: dict[AcceptorId, int] = {}

    def local_ms(self) -> int:
        """Return the Unix time on this node's own clock."""
        return max(0, int(self._wall() * 1000))

    def _monotonic_ms(self) -> int:
        return int(self._monotonic() * 1000)

    def shared_suspend_ms(self) -> int:
        """Return how long this node and all its clients have been suspended together since the machine booted.

        The result is 0 if the node can have clients on other machines, because those clients keep running.
        """
        return 0 if self.has_remote_clients else int(self._suspended() * 1000)

    def on_peer_reading(self, peer: AcceptorId, time_ms: int) -> None:
        """Record a peer's `local_ms`."""
        self._offsets_ms[peer] = time_ms - self._monotonic_ms()

    def now_ms(self, configuration: Configuration) -> int:
        """Return the cluster's Unix time or, while fewer than a majority of the clocks are known, the local time."""
        time_ms, _upper_ms = self._read(configuration)
        return time_ms

    def stamp(self, origin: Origin, configuration: Configuration, *, latest_ms: int) -> None:
        """Write the cluster's time into `origin`, the header of a batch.

        `latest_ms` is the *state's time*: the latest time that any applied batch has recorded. The state's time
        normally never decreases. But if `latest_ms` is far ahead of both the local clock and the clocks of a majority,
        this method sets `origin.resets_time`. Applying the batch then sets the state's time back.
        """
        origin.time_ms, upper_ms = self._read(configuration)
        # If the state's time is only a little ahead, the clocks will soon catch up with it.
        if upper_ms is not None and _PLAUSIBLE_FROM_MS <= upper_ms < latest_ms - SET_BACK_MIN_MS:
            origin.time_ms = upper_ms
            origin.resets_time = True
        if len(configuration.voters) == 1:
            origin.uptime_ms = self._monotonic_ms()
            origin.boot_id = self._boot_id

    def since_ms(self, origin: Origin) -> int:
        """Return the time since a batch that this node proposed as sole voter, before its restart.

        `origin` is the batch's header. The result is used to age the leases. If the time is uncertain, the result
        therefore errs on the low side, so that no lease expires early.

        If the machine has not rebooted, the monotonic clock gives the exact answer. After a reboot, the wall clock must
        be used, but the wall clock may have been set forward. The result is then capped at the machine's uptime, if
        either of these conditions holds:

        - The node can have clients on other machines, which may have survived the reboot and still need their leases.
        - The batch's time came from a clock that had not been set yet.
        """
        uptime_ms = self._monotonic_ms()
        if origin.boot_id == self._boot_id and origin.uptime_ms <= uptime_ms:
            return uptime_ms - origin.uptime_ms
        wall_ms = max(0, self.local_ms() - origin.time_ms)
        was_clock_unset = origin.time_ms < _PLAUSIBLE_FROM_MS
        return min(wall_ms, uptime_ms) if self.has_remote_clients or was_clock_unset else wall_ms

    def agreed_ms(self, configuration: Configuration) -> int | None:
        """Return the cluster's Unix time, or None while fewer than a majority of the clocks are known."""
        time_ms, upper_ms = self._read(configuration)
        return None if upper_ms is None else time_ms

    def _read(self, configuration: Configuration) -> tuple[int, int | None]:
        """Return the cluster's time, and the time to which a reset would set the state back.

        The state records a time too. If that time is far in the future, `stamp` orders a *reset*, which replaces it
        with the second value that this method returns. To keep a reset from going back too far, that value is no
        earlier than the local clock, and a majority of the voters' clocks are at or before it.

        While fewer than a majority of the clocks are known, return the local time and None.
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
        # Include the local clock, so that the state's time is never set back because of the peers' readings alone.
        # Those readings are stale after this node has been paused.
        upper_ms = max(local_ms, readings[majority - 1])
        return time_ms, upper_ms
