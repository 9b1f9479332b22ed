"""Bookkeeping for the session stream: the send window, outstanding reads and writes, and retry backoff.

For speed, `SessionEngine`, which builds the batches, updates the public counters of these classes directly.

A call is *abandoned* if its caller has stopped waiting for it. A write is *in doubt* if an earlier attempt may have
been applied. A stream is *stalled* if the server stays silent for too long while requests are in flight. Before a
stream is replaced, it is *drained*: the client pauses sending, and waits for the outstanding responses.
"""

import math
from collections import deque
from random import Random
from typing import Any, Final

from kvproto.session_pb2 import GetResults, Opened

from kvclient._connection.failover import WRITE_RETRY_MARGIN_S
from kvclient._connection.session.pending import Kind, PendingCall, State
from kvclient.model.results import KeyValue
from kvclient.shared.backoff import (
    backoff_delay_s,
)

# The most requests in flight, even if the server allows more. It also limits how far the sequence number of a new write
# may be ahead of the oldest unanswered write.
REQUESTS_MAX: Final = 4096
DEFAULT_WINDOW_BYTES: Final = 3 * 512 * 1024  # used if the server announces no limit
DRAIN_TIMEOUT_S: Final = 0.5  # how long a stream that is about to be replaced waits for outstanding responses
# After this long without a write, the client opens a new session before it writes again. Servers keep an idle session
# for at least ten minutes.
SESSION_IDLE_MAX_S: Final = 300.0
FAILOVER_AFTER_S: Final = 0.5  # how long a server may keep rejecting calls before another is tried


class SendWindow:
    """Flow control for one stream: the number and total size of the requests in flight.

    A request counts as in flight until its response arrives or the stream closes, even if the call was abandoned.
    """

    __slots__ = (
        "_drain_timeout_s",
        "_stall_timeout_s",
        "bytes_in_flight",
        "bytes_max",
        "drain_deadline",
        "is_open",
        "last_activity_at",
        "requests_in_flight",
        "requests_max",
    )

    def __init__(self) -> None:
        self._stall_timeout_s = math.inf
        self._drain_timeout_s = DRAIN_TIMEOUT_S
        self.drain_deadline = math.inf  # when a paused stream stops waiting for responses; inf while not paused
        self.is_open = False
        self.requests_max = 0
        self.bytes_max = 0
        self.requests_in_flight = 0
        self.bytes_in_flight = 0
        self.last_activity_at = 0.0

    def open(self, opened: Opened, now: float, *, stall_timeout_s: float) -> None:
        """Adopt the limits that the server announced for a new stream."""
        assert not self.is_open, "a stream is already open"
        assert not self.requests_in_flight, "requests are in flight without a stream"
        self.is_open = True
        # Extend the timeouts by two round trips. Even a healthy server is silent while it waits for the leader (one
        # round trip), and the leader in turn waits for a quorum (another round trip).
        travel_s = 2 * opened.round_trip_timeout_ms / 1000
        self._stall_timeout_s = stall_timeout_s + travel_s
        self._drain_timeout_s = DRAIN_TIMEOUT_S + travel_s
        self.requests_max = min(opened.requests_max or REQUESTS_MAX, REQUESTS_MAX)
        self.bytes_max = opened.bytes_max or DEFAULT_WINDOW_BYTES
        self.last_activity_at = now

    def close(self) -> None:
        """Reset the window after the stream has ended."""
        self.is_open = False
        self.requests_in_flight = 0
        self.bytes_in_flight = 0
        self.drain_deadline = math.inf

    def remove(self, call: PendingCall) -> None:
        """Stop counting a call whose response has arrived."""
        self.requests_in_flight -= 1
        self.bytes_in_flight -= call.size_bytes

    def pause(self, now: float) -> None:
        """Block new requests, and start the time limit for the outstanding responses. Do nothing if already paused."""
        if self.drain_deadline == math.inf:
            self.drain_deadline = now + self._drain_timeout_s

    def note_progress(self, at: float) -> None:
        """Record that a large message made progress at time `at`.

        This postpones two deadlines: when the server counts as unresponsive, and when a paused stream stops waiting for
        responses.
        """
        self.last_activity_at = max(self.last_activity_at, at)
        self.drain_deadline = max(self.drain_deadline, at + self._stall_timeout_s)

    def resume(self) -> None:
        """Allow new requests again."""
        self.drain_deadline = math.inf

    @property
    def is_paused(self) -> bool:
        """Whether new requests are blocked."""
        return self.drain_deadline < math.inf

    def is_stalled(self, now: float) -> bool:
        """Return whether requests are in flight and the stall timeout has passed."""
        return self.requests_in_flight > 0 and now >= self.last_activity_at + self._stall_timeout_s

    def next_deadline(self) -> float:
        """Return when the server will count as unresponsive, or when a paused stream will stop waiting for responses.

        The result is the earlier of these two times, or infinity if neither applies.
        """
        if not self.is_open:
            return math.inf
        stall_at = self.last_activity_at + self._stall_timeout_s if self.requests_in_flight else math.inf
        return min(stall_at, self.drain_deadline)


class InFlightReads:
    """The reads that await a response, including abandoned reads. A read's sequence number is its `read_id`."""

    __slots__ = ("by_sequence", "next_sequence")

    def __init__(self) -> None:
        self.by_sequence: dict[int, PendingCall] = {}
        self.next_sequence = 1

    def on_get_results(self, response: GetResults, window: SendWindow, results: list[tuple[PendingCall, Any]]) -> None:
        """Remove the answered gets from `window`, and append `(call, result)` to `results`.

        Nothing is appended for a get that was abandoned.
        """
        reads = self.by_sequence
        columns = (
            response.read_ids[:],
            response.values,
            response.create_revisions,
            response.mod_revisions,
            response.versions,
            response.leases,
        )
        requests = window.requests_in_flight
        size_bytes = window.bytes_in_flight

        for sequence, value, create_revision, mod_revision, version, lease in zip(*columns, strict=False):
            call = reads.get(sequence)
            if call is None or call.kind is not Kind.GET:
                continue
            del reads[sequence]
            requests -= 1
            size_bytes -= call.size_bytes
            if call.state is State.DONE:  # abandoned
                continue
            call.state = State.DONE
            if version:  # 0 means that the key does not exist
                results.append((call, KeyValue(call.key, value, create_revision, mod_revision, version, lease)))
            else:
                results.append((call, None))

        window.requests_in_flight = requests
        window.bytes_in_flight = size_bytes

    def on_stream_lost(self) -> list[PendingCall]:
        """Forget all reads, and return those to resend."""
        calls = [call for call in self.by_sequence.values() if call.state is not State.DONE]
        self.by_sequence.clear()
        return calls


class InFlightWrites:
    """The unacknowledged writes of a session.

    A write gets its sequence number when first sent and keeps it for the whole session, so the server applies it at
    most once.

    Whether a write can be retried depends on its earlier attempts:

    - A write is *in doubt* if it was in flight when its stream was lost, or if the server rejected it with
      `outcome_unknown`. That earlier attempt may still be applied at any time, even if a server refuses a later
      attempt. The write is therefore retried only in its original session, until a response reveals the outcome or the
      write's deadline passes.
    - A rejected write that is not in doubt was never applied. It may be retried even in a new session.

    Attributes:
        session: The session id, or 0 until a server has opened one.
        by_sequence: The writes in sequence order. This includes writes in flight whose callers have stopped waiting.
        retries: The writes to resend. Finished writes are removed lazily.
    """

    __slots__ = ("by_sequence", "last_write_at", "needs_new_session", "next_sequence", "retries", "session")

    def __init__(self) -> None:
        self.session = 0
        self.by_sequence: dict[int, PendingCall] = {}
        self.retries: deque[PendingCall] = deque()
        self.next_sequence = 1
        self.last_write_at = 0.0
        self.needs_new_session = False  # the session has expired, or is about to

    def first_unacknowledged(self) -> int:
        """Return the lowest sequence number still awaited. Servers may discard cached responses below it."""
        for sequence, call in self.by_sequence.items():
            if call.state is not State.DONE:
                return sequence
        return self.next_sequence

    def session_may_expire_soon(self, now: float) -> bool:
        """Return whether the session has been unused for so long that servers may soon expire it."""
        return now >= self.last_write_at + SESSION_IDLE_MAX_S and not self.by_sequence

    def remove(self, call: PendingCall) -> None:
        """Remove a finished write that is no longer in flight."""
        self.by_sequence.pop(call.sequence, None)

    def clear(self) -> None:
        """Remove all writes."""
        self.by_sequence.clear()
        self.retries.clear()

    def on_stream_lost(self) -> None:
        """Mark in-flight writes as in doubt and queue all unfinished writes for retry."""
        self.by_sequence = {
            sequence: call for sequence, call in self.by_sequence.items() if call.state is not State.DONE
        }
        for call in self.by_sequence.values():
            if call.state is State.SENT:
                call.state = State.RETRY
                call.in_doubt = True
        self.retries = deque(self.by_sequence.values())

    def drop_retries_near_deadline(self, now: float) -> None:
        """Stop retrying the writes that are near their deadline and are known not to have been applied.

        When the deadline passes, each of these writes fails with an error that says that it was not applied. If it were
        retried and timed out in flight, its outcome would be unknown.
        """
        if self.retries:
            min_deadline = now + WRITE_RETRY_MARGIN_S
            self.retries = deque(call for call in self.retries if call.in_doubt or call.deadline >= min_deadline)

    def reset_session(self) -> list[PendingCall]:
        """Prepare for a new session, and return the writes that must fail because they may have been applied.

        The writes that were certainly not applied get new sequence numbers, to be sent in the new session.
        """
        calls = [call for call in self.by_sequence.values() if call.state is not State.DONE]
        in_doubt = [call for call in calls if call.in_doubt]
        unapplied = [call for call in calls if not call.in_doubt]
        for call in in_doubt:
            call.state = State.DONE

        for sequence, call in enumerate(unapplied, start=1):
            assert call.state is State.RETRY, f"session reset with a write in state {call.state}"
            call.sequence = sequence
        self.by_sequence = {call.sequence: call for call in unapplied}
        self.retries = deque(unapplied)
        self.next_sequence = len(unapplied) + 1
        self.session = 0
        self.needs_new_session = False
        return in_doubt


class BackoffQueue:
    """Holds calls that were rejected as UNAVAILABLE, and retries them together after an exponential backoff.

    A server rejects calls in this way when it has no leader, for example.

    Args:
        rng: Source of backoff jitter.
    """

    def __init__(self, *, rng: Random) -> None:
        self._rng = rng
        self._rounds = 0  # the number of backoffs since the last `reset`
        self.calls: list[PendingCall] = []
        self.retry_at = math.inf  # when to resend `calls`; inf while there are none
        self.no_leader_failover_at = math.inf  # when to try another server; inf until a call is rejected

    def add(self, call: PendingCall, now: float) -> None:
        """Queue a rejected call, starting the retry and failover timers if necessary."""
        if self.no_leader_failover_at == math.inf and not self._rounds:
            self.no_leader_failover_at = now + FAILOVER_AFTER_S
        if not self.calls:
            self.retry_at = now + backoff_delay_s(self._rng, self._rounds)
            self._rounds += 1
        self.calls.append(call)

    def reset(self) -> None:
        """Reset the backoff and the failover timer after a successful response."""
        self.no_leader_failover_at = math.inf
        self._rounds = 0

    def pop_all(self) -> list[PendingCall]:
        """Empty the queue and return its unfinished calls."""
        calls = self.calls
        self.calls = []
        self.retry_at = math.inf
        return [call for call in calls if call.state is not State.DONE]
