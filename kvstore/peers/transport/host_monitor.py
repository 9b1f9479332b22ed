"""Detects that the leader's host has vanished, because it has lost power or its network. Free of I/O.

A vanished host closes no connections. Judged by its missing heartbeats alone, it looks like a busy leader, which should
be given the whole election timeout. But a busy leader's kernel still acknowledges TCP segments. So once a heartbeat is
overdue, a follower sends *probes*, which are empty messages. It then reads its own kernel's TCP counters to see whether
any segment has come back.

If the probes go unanswered, the follower starts a pre-vote early, as it does when the connection closes. A false alarm
cannot depose the leader unless a quorum has lost the leader too.
"""

import socket
import struct
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.paxos.types import AcceptorId

# How many probes in a row must go unanswered. With 2 % packet loss in each direction, the chance that a live host
# misses all of them is one in ten million.
_UNANSWERED_PROBES: Final = 5
# The interval between probes. The series of `_UNANSWERED_PROBES` probes must last longer than a live host may delay its
# TCP acknowledgement (40 ms on Linux). The series must also end before TCP's first retransmission timeout (200 ms),
# because after that timeout TCP sends only one segment at a time, at doubling intervals.
_POLL_INTERVAL_S: Final = 0.025
# The leader is not reported as vanished until its heartbeat is overdue by at least 1/10 of the election timeout. With
# an election timeout of 1 s, that is 100 ms.
_PATIENCE_DIVISOR: Final = 10
_TCP_INFO: Final = struct.Struct("68xII60xII")  # Linux's tcpi_rtt, tcpi_rttvar, tcpi_segs_out and tcpi_segs_in


class Traffic(NamedTuple):
    """The state of a connection. Only changes of the two counters matter, not their values.

    Attributes:
        sent: Changes when a segment leaves this host.
        received: Changes when anything arrives from the other host.
        answer_timeout_s: How long an acknowledgement may take, judging by recent round trips.
    """

    sent: int
    received: int
    answer_timeout_s: float


def read_traffic(sock: socket.socket) -> Traffic | None:
    """Return the kernel's counters for a TCP connection, or None if the socket is closed or they are unavailable."""
    if sys.platform != "linux":
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        round_trip_us, variation_us, sent, received = _TCP_INFO.unpack(info)
    except (OSError, struct.error):
        return None
    # A real count is never 0, because it includes the TCP handshake. Sandboxes such as gVisor leave the field empty.
    if not received:
        return None
    # This is the formula for TCP's retransmission timeout (RFC 6298), except that the round-trip time is multiplied by
    # three. The margin is needed when a new transfer is filling a queue on the network path, because each round trip
    # can take twice as long as the previous round trip.
    answer_timeout_us = 3 * round_trip_us + 4 * variation_us
    return Traffic(sent, received, answer_timeout_us / 1e6)


class HostMonitor:
    """Watches the leader's host. Call `poll` every `interval_s`.

    The monitor measures the leader's silence by counting calls of `poll`, instead of reading a clock. So if this
    process is suspended for a while, that time does not count as silence of the leader.

    Args:
        heartbeat_s: The configured heartbeat interval.
        election_timeout_s: The configured election timeout. The monitor waits for at least a fixed fraction of it
            before it calls `on_vanished`.
        traffic: Returns the state of the consensus connection to a peer, or None if it is unknown.
        send_probe: Writes a few bytes to that connection.
        on_vanished: Called with the leader when the probes go unanswered, once for each period of silence.
    """

    def __init__(
        self,
        *,
        heartbeat_s: float,
        election_timeout_s: float,
        traffic: Callable[[AcceptorId], Traffic | None],
        send_probe: Callable[[AcceptorId], None],
        on_vanished: Callable[[AcceptorId], None],
    ) -> None:
        self.interval_s = _POLL_INTERVAL_S
        self._patience_s = election_timeout_s / _PATIENCE_DIVISOR
        self._heartbeat_s = heartbeat_s
        self._traffic = traffic
        self._send_probe = send_probe
        self._on_vanished = on_vanished
        self._last_heard: tuple[AcceptorId, int] | None = None  # the leader, and its `Traffic.received`
        # `Traffic.sent` just before the latest probe, or None if no probe has been sent since the leader was last
        # heard.
        self._sent: int | None = None
        # These three describe the current period of silence, and are reset when anything arrives from the leader.
        self._silent_polls = 0
        self._unanswered = 0
        self._has_reported = False

    def poll(self, leader: AcceptorId | None) -> None:
        """Check on the presumed leader, and probe it if its heartbeat is overdue."""
        traffic = None if leader is None else self._traffic(leader)
        if leader is None or traffic is None:
            self._last_heard = None
            return

        if self._last_heard != (leader, traffic.received):
            self._last_heard = (leader, traffic.received)
            self._silent_polls = 0
            self._unanswered = 0
            self._sent = None
            self._has_reported = False
            return

        self._silent_polls += 1
        overdue_s = self._silent_polls * self.interval_s - self._heartbeat_s
        if overdue_s < 0 or self._has_reported:
            return

        # Count the previous probe as unanswered only if it has really left this host, that is, if `traffic.sent` has
        # changed. The probe may not have left, because TCP holds data back in two cases: while it recovers from a lost
        # segment, and while the leader's receive buffer is full because the leader's process is not reading.
        if self._sent not in (None, traffic.sent):
            self._unanswered += 1
        self._sent = traffic.sent

        has_waited_enough = overdue_s >= max(traffic.answer_timeout_s, self._patience_s)
        if self._unanswered >= _UNANSWERED_PROBES and has_waited_enough:
            self._has_reported = True
            self._on_vanished(leader)
        else:
            self._send_probe(leader)
