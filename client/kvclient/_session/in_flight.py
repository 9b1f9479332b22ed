"""The server's window on one stream: what is before it, in number and bytes, and how much of either it takes.

An answer gives its request's room back, also where nobody waits for it any more; the end of the stream gives back all.
A server that keeps silent with requests before it is one to leave; one with nothing before it has nothing to say.
While the window is held nothing new goes out, so that what is before the server drains: before a renewal of the
session or a move to another server, lest copies are doubted for it. That does not last: see ``is_held_long_enough``.

The reads that are before the server, by their numbers. A number is never used twice.

The numbered writes of a session, and what a lost stream or the end of the session makes of them.

A write gets its sequence when it is first sent, and keeps it as long as the session lasts: every copy carries it, so
that the write is applied once (L12) whatever became of the copies before.

**What is certain.** A write that is on the stream, or was on one that was lost (``doubted``), may be applied at any
moment; every other write is not and will not be. A refusal speaks of the copy that was sent on this stream. So a
refused write of which no other copy exists was certainly not done: it may go out again, or into the next session where
its own has expired. Close to its deadline it is kept back instead, for a copy whose answer comes too late would turn
that certainty into doubt. Of a doubted one another copy is sent until its deadline: the answer tells.

**The floor.** ``unanswered_from`` tells the servers which answers need not be kept. A call that nobody waits for any
more counts as answered there, yet it is here, and has its room in the window, until the server has answered it.

**The next session** begins with those writes of the last that were certainly not done, numbered anew in their order.
Of the doubted ones nobody can tell any more.

Calls that the server refused for the moment: when they are sent again, and when it is enough.

They go out together after one pause, which doubles with each round and begins anew once something succeeds.
"""

import math
from collections import deque
from random import Random
from typing import Any, Final

from kvproto.session_pb2 import GetResults, Opened

from kvclient._retry import BACKOFF_INITIAL_S
from kvclient._session.pending import Kind, PendingCall, State
from kvclient.results import KeyValue

__all__ = [
    "DRAIN_TIMEOUT_S",
    "FAILOVER_AFTER_S",
    "IDLE_MAX_S",
    "REQUESTS_MAX",
    "WRITE_RETRY_MARGIN_S",
    "BackoffQueue",
    "InFlightReads",
    "InFlightWrites",
    "SendWindow",
]

REQUESTS_MAX: Final = 4096  # never more between the lowest unanswered sequence and the newest, whatever the server says
DEFAULT_WINDOW_BYTES: Final = 3 * 512 * 1024  # where the server says nothing
DRAIN_TIMEOUT_S: Final = 0.5


class SendWindow:
    """``silence_s``: how long a server may keep silent with requests before it.

    Whoever sends and receives many keeps ``requests`` and ``size``, what is before the server, and ``quiet_since``.
    """

    __slots__ = (
        "_drain_deadline",
        "_stall_timeout_s",
        "bytes_max",
        "is_open",
        "last_activity_at",
        "requests",
        "requests_max",
        "size",
    )

    def __init__(self, *, stall_timeout_s: float) -> None:
        self._stall_timeout_s = stall_timeout_s
        self._drain_deadline = math.inf
        self.is_open = False
        self.requests_max = 0
        self.bytes_max = 0
        self.requests = 0
        self.size = 0
        self.last_activity_at = 0.0

    def open(self, opened: Opened, now: float) -> None:
        """A stream serves."""
        assert not self.is_open, "one stream at a time"
        assert not self.requests, "nothing was sent on it"
        self.is_open = True
        self.requests_max = min(opened.requests_max or REQUESTS_MAX, REQUESTS_MAX)
        self.bytes_max = opened.bytes_max or DEFAULT_WINDOW_BYTES
        self.last_activity_at = now

    def close(self) -> None:
        """The stream is over, and nothing is before a server."""
        self.is_open = False
        self.requests = self.size = 0
        self._drain_deadline = math.inf

    def remove(self, call: PendingCall) -> None:
        """A call that was before the server is answered."""
        self.requests -= 1
        self.size -= call.size

    def pause(self, now: float) -> None:
        """Nothing new goes out from now on."""
        if self._drain_deadline == math.inf:
            self._drain_deadline = now + DRAIN_TIMEOUT_S

    def resume(self) -> None:
        """It does again."""
        self._drain_deadline = math.inf

    @property
    def is_paused(self) -> bool:
        """Whether nothing new goes out."""
        return self._drain_deadline < math.inf

    def is_drain_finished(self, now: float) -> bool:
        """It is held, and the server has answered everything, or takes too long."""
        return self.is_paused and (not self.requests or now >= self._drain_deadline)

    def is_stalled(self, now: float) -> bool:
        """The server keeps silent for too long."""
        return self.requests > 0 and now >= self.last_activity_at + self._stall_timeout_s

    def next_deadline(self) -> float:
        """When the two above change without an input; infinity for never."""
        if not self.is_open:
            return math.inf
        stall_at = self.last_activity_at + self._stall_timeout_s if self.requests else math.inf
        return min(stall_at, self._drain_deadline)


class InFlightReads:
    """``by_number`` may contain some that are done. Whoever sends many keeps ``next_number``."""

    __slots__ = ("by_number", "next_number")

    def __init__(self) -> None:
        self.by_number: dict[int, PendingCall] = {}
        self.next_number = 1

    def on_get_results(self, response: GetResults, window: SendWindow, results: list[tuple[PendingCall, Any]]) -> None:
        """Answers to gets, in columns: gives their room back, and adds those that somebody waits for to ``done``."""
        reads = self.by_number
        numbers, values, versions, leases = response.numbers, response.values, response.versions, response.leases
        columns = (numbers, values, response.create_revisions, response.mod_revisions, versions, leases)
        requests, size = window.requests, window.size
        for number, value, create_revision, mod_revision, version, lease in zip(*columns, strict=False):
            call = reads.get(number)
            if call is None or call.kind is not Kind.GET:
                continue
            del reads[number]
            requests -= 1
            size -= call.size
            if call.state is State.DONE:
                continue
            call.state = State.DONE
            if version:
                results.append((call, KeyValue(call.key, value, create_revision, mod_revision, version, lease)))
            else:
                results.append((call, None))
        window.requests, window.size = requests, size

    def on_stream_lost(self) -> list[PendingCall]:
        """Those that somebody waits for: they are asked anew, under other numbers."""
        calls = [call for call in self.by_number.values() if call.state is not State.DONE]
        self.by_number.clear()
        return calls


IDLE_MAX_S: Final = 300.0  # servers keep an idle session for ten minutes at least
WRITE_RETRY_MARGIN_S: Final = (
    0.05  # a write that is certainly not done is not sent again so shortly before its deadline
)


class InFlightWrites:
    """``session`` is 0 until a server has opened one.

    ``by_sequence`` is in the order of the sequences; a write there that is done is still before the server. ``again``
    are those to send once more, and may contain some that are done. Whoever sends many keeps ``next_sequence``.
    """

    __slots__ = ("by_sequence", "last_write_at", "needs_renewal", "next_sequence", "retries", "session")

    def __init__(self) -> None:
        self.session = 0
        self.by_sequence: dict[int, PendingCall] = {}
        self.retries: deque[PendingCall] = deque()
        self.next_sequence = 1
        self.last_write_at = 0.0  # when the servers heard of it last
        self.needs_renewal = False  # the session has expired, or is about to

    def first_unacknowledged(self) -> int:
        """The lowest sequence whose answer somebody waits for; the next one, if there is none."""
        for sequence, call in self.by_sequence.items():
            if call.state is not State.DONE:
                return sequence
        return self.next_sequence

    def is_idle(self, now: float) -> bool:
        """Servers may be about to forget a session that has nothing to remember."""
        return now >= self.last_write_at + IDLE_MAX_S and not self.by_sequence

    def remove(self, call: PendingCall) -> None:
        """It is answered, or ends where no server has it."""
        self.by_sequence.pop(call.number, None)

    def clear(self) -> None:
        """Forgets all."""
        self.by_sequence.clear()
        self.retries.clear()

    def on_stream_lost(self) -> None:
        """All that somebody waits for goes out again; what was on the stream is doubted."""
        self.by_sequence = {number: call for number, call in self.by_sequence.items() if call.state is not State.DONE}
        for call in self.by_sequence.values():
            if call.state is State.SENT:
                call.state = State.RETRY
                call.in_doubt = True
        self.retries = deque(self.by_sequence.values())

    def drop_late_retries(self, now: float) -> None:
        """Those that are certainly not done, and had better end like that: they wait for their deadline here."""
        if self.retries:
            min_deadline = now + WRITE_RETRY_MARGIN_S
            self.retries = deque(call for call in self.retries if call.in_doubt or call.deadline >= min_deadline)

    def reset_session(self) -> list[PendingCall]:
        """Without a stream: leaves the session for the next. Returns the doubted writes: they end here."""
        calls = [call for call in self.by_sequence.values() if call.state is not State.DONE]
        in_doubt = [call for call in calls if call.in_doubt]
        unapplied = [call for call in calls if not call.in_doubt]
        for call in in_doubt:
            call.state = State.DONE
        for number, call in enumerate(unapplied, start=1):
            assert call.state is State.RETRY, f"on no stream: {call.state}"
            call.number = number
        self.by_sequence = {call.number: call for call in unapplied}
        self.retries = deque(unapplied)
        self.next_sequence = len(unapplied) + 1
        self.session = 0
        self.needs_renewal = False
        return in_doubt


FAILOVER_AFTER_S: Final = 0.5
REJECTION_BACKOFF_MAX_S: Final = 0.25


class BackoffQueue:
    """``alone``: there is no other server to go to, and patience does not end."""

    def __init__(self, *, single_endpoint: bool, rng: Random) -> None:
        self._failover_after_s = math.inf if single_endpoint else FAILOVER_AFTER_S
        self._rng = rng
        self._rounds = 0
        self.calls: list[PendingCall] = []
        self.retry_at = math.inf  # when they go out
        self.failover_at = math.inf  # when the server is left

    def add(self, call: PendingCall, now: float) -> None:
        """One more."""
        if self.failover_at == math.inf and not self._rounds:
            self.failover_at = now + self._failover_after_s
        if not self.calls:
            backoff_s = min(REJECTION_BACKOFF_MAX_S, BACKOFF_INITIAL_S * 2.0 ** min(self._rounds, 10))
            self.retry_at = now + self._rng.uniform(0.5, 1.0) * backoff_s
            self._rounds += 1
        self.calls.append(call)

    def reset(self) -> None:
        """The server takes requests."""
        self.failover_at = math.inf
        self._rounds = 0

    def take(self) -> list[PendingCall]:
        """Those that somebody still waits for; they are refused no more."""
        calls, self.calls = self.calls, []
        self.retry_at = math.inf
        return [call for call in calls if call.state is not State.DONE]
