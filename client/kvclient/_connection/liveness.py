"""Tells a dead server from a slow link, for one `grpc.Connection`.

A large message may take long on a slow link, so `Stream.advanced_at` tells callers when the transfer last made
progress. Buffers and proxies hide the progress of an upload. The client therefore inserts *marks* into the upload:
empty SETTINGS frames, which the server must acknowledge. Each acknowledgement shows that the data before the mark has
arrived.

A load balancer that speaks HTTP/2 acknowledges the marks itself, so this module cannot notice that the node behind it
has vanished. Unless the balancer closes that node's streams, each stream moves only after its own timeout:

- The renewals of a lease move after a third of the lease's remaining time.
- A wait for a lock or a leadership moves after the TTL, but at least 4 s and at most 20 s.
- A watch moves after 20 s. A client with more than 500 watches and leases takes longer.
- Key-value calls normally move after 10 s. If the client keeps writing about 8 kB/s or more, they take 20 s, and
  sometimes over 40 s.
- `usage` and `hash_kv` never move, and fail at their timeout.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from kvclient._connection.stream import Stream
from kvclient.errors import Code

# During an upload, the client sends a *mark* each time it has sent this many bytes. A mark is an empty SETTINGS frame.
# The server must acknowledge it, which shows that the upload is making progress. The same number limits how much unsent
# data the kernel holds for a TCP socket (`TCP_NOTSENT_LOWAT`).
UPLOAD_PIECE_BYTES: Final = 128 << 10

# The client tests a silent server with a *probe*, a frame that the server must acknowledge. The probe is sent after
# `PROBE_AFTER_S` of silence if a call is waiting for data, and otherwise after `IDLE_PROBE_AFTER_S`.
LIVENESS_TICK_S: Final = 0.25
PROBE_AFTER_S: Final = 0.75
IDLE_PROBE_AFTER_S: Final = 10.0  # a connection without any stream is closed instead of probed
# If a probe goes unanswered for this long, the calls that are safe to retry fail, so that they can move to another
# server.
PROBE_TIMEOUT_S: Final = 1.0
# Calls that are not safe to retry keep waiting for this much longer after a probe has timed out, and then fail too.
# This is also the time limit for connecting.
DEAD_AFTER_S: Final = 10.0
# A probe must wait behind the data that was sent before it. Its timeout is therefore extended by the time that this
# data would take to upload at this rate.
SLOW_LINK_BYTES_PER_S: Final = 100_000

# A new connection starts by sending two SETTINGS frames. The server acknowledges them in the same way as the *marks*
# (empty SETTINGS frames) that track an upload's progress. So the count of marks sent starts at 2.
_PREFACE_MARKS: Final = 2


class Liveness:
    """Probes a silent server, and tracks the progress of uploads.

    Args:
        streams: The connection's running RPCs, which the connection keeps up to date.
        send_mark: Sends an empty SETTINGS frame.
        drain: Makes the connection start no more RPCs.
    """

    def __init__(
        self, streams: Mapping[int, Stream[Any]], *, send_mark: Callable[[], None], drain: Callable[[], None]
    ) -> None:
        self._streams = streams
        self._send_mark = send_mark
        self._drain = drain
        self._handshake_duration_s = 0.0

        # The progress of uploads. A *mark* is an empty SETTINGS frame. When the server acknowledges a mark, the client
        # knows that all data before the mark has arrived.
        self._marks_sent = _PREFACE_MARKS
        self._marks_acknowledged = 0
        self._last_upload_mark = 0  # the number of the latest mark that was sent within an upload
        self._bytes_since_mark = 0

        # The next three fields are reset whenever anything is received.
        self._silent_s = 0.0
        self._probe_timeout_at_s: float | None = None  # the value of `_silent_s` at which the pending probe times out
        self._bytes_sent_since_receive = 0

    @property
    def is_preface_acknowledged(self) -> bool:
        """Whether the server has acknowledged the first settings, so that any further acknowledgement is for a mark."""
        return self._marks_acknowledged >= _PREFACE_MARKS

    def on_handshake(self, duration_s: float) -> None:
        """Record how long connecting took, as a measure of the link's latency."""
        self._handshake_duration_s = duration_s

    def on_received(self) -> None:
        """Record that the server has sent something."""
        self._silent_s = 0.0
        self._probe_timeout_at_s = None
        self._bytes_sent_since_receive = 0

    def before_sending(self, stream: Stream[Any], size_bytes: int) -> None:
        """Count a piece of a request that is about to be sent, and first send a mark if one is due."""
        if self._bytes_since_mark >= UPLOAD_PIECE_BYTES:
            # Insert a mark, a frame whose acknowledgement will show that the upload has progressed this far. If no
            # earlier mark is still awaiting its acknowledgement, an upload is just starting, and the first sign of
            # progress can only come with this new mark. So count the start of the upload as progress.
            if self._marks_acknowledged == self._marks_sent:
                stream.note_progress()
            self._mark()
            self._last_upload_mark = self._marks_sent
        self._bytes_sent_since_receive += size_bytes
        self._bytes_since_mark += size_bytes
        stream.note_sent(self._marks_sent)

    def on_mark_acknowledged(self, *, is_socket_full: bool) -> None:
        """Handle the acknowledgement of a mark, an empty SETTINGS frame that the client has sent.

        The acknowledgement shows that all data before the mark has arrived. If an upload is in progress, the requests
        that are queued behind the mark have therefore moved forward, so record that they have made progress.
        """
        self._marks_acknowledged += 1
        # The client also sends marks as liveness probes, outside any upload. A proxy acknowledges those probes even if
        # the node behind it has vanished. If that counted as progress, a busy stream would wait for the vanished node
        # forever. So `is_uploading` is true only for the marks within an upload.
        is_uploading = self._marks_acknowledged <= self._last_upload_mark
        for stream in self._streams.values():
            is_behind_mark = stream.marks_ahead >= self._marks_acknowledged
            waits_for_socket = is_socket_full and bool(stream.unsent)
            if (is_uploading and is_behind_mark) or waits_for_socket:
                stream.note_progress()

    def check(self, *, stays_open: bool) -> None:
        """Probe the server if it has been silent for too long. Call this method every `LIVENESS_TICK_S`.

        If the probe goes unanswered, the connection is drained, and the calls that are safe to retry fail. The other
        calls fail only after `DEAD_AFTER_S` more of silence.

        Silence is counted in timer ticks instead of clock time, so that a pause of this process does not count as
        silence.
        """
        self._silent_s += LIVENESS_TICK_S
        if not self._streams and self._silent_s >= IDLE_PROBE_AFTER_S and not stays_open:
            self._drain()
        elif self._probe_timeout_at_s is None:
            has_reader = any(stream.awaits_data for stream in self._streams.values())
            awaits_data = has_reader or self._bytes_sent_since_receive > 0
            probe_after_s = PROBE_AFTER_S if awaits_data else IDLE_PROBE_AFTER_S
            if self._silent_s >= probe_after_s:
                self._send_probe()
        elif self._silent_s >= self._probe_timeout_at_s:
            self._drain()
            is_dead = self._silent_s >= self._probe_timeout_at_s + DEAD_AFTER_S
            for stream in list(self._streams.values()):
                if stream.is_safe_to_retry or is_dead:
                    stream.fail(Code.UNAVAILABLE, "the server is not responding")

    def _send_probe(self) -> None:
        """Test a silent server by sending a mark, an empty SETTINGS frame that the server must acknowledge.

        The probe's timeout allows for the link's latency, and for data that is still uploading.
        """
        latency_s = min(self._handshake_duration_s, PROBE_TIMEOUT_S)
        piece_bytes = UPLOAD_PIECE_BYTES if self._marks_acknowledged < self._marks_sent else 0
        upload_s = max(self._bytes_sent_since_receive, piece_bytes) / SLOW_LINK_BYTES_PER_S
        extra_ticks = (latency_s + upload_s) // LIVENESS_TICK_S
        self._probe_timeout_at_s = self._silent_s + PROBE_TIMEOUT_S + extra_ticks * LIVENESS_TICK_S
        self._mark()
        # An upload shows its progress by sending a mark after every `UPLOAD_PIECE_BYTES`, which the server
        # acknowledges. The probe is a mark too, so it has restarted that count of bytes and postponed the upload's next
        # mark. If an upload is under way, the probe's acknowledgement must therefore count as progress of the upload.
        if self._marks_acknowledged < self._last_upload_mark or any(stream.unsent for stream in self._streams.values()):
            self._last_upload_mark = self._marks_sent

    def _mark(self) -> None:
        self._send_mark()
        self._marks_sent += 1
        self._bytes_since_mark = 0
