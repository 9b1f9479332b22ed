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

from kvproto.session_pb2 import Found, Opened

from kvclient._retry import PAUSE_FIRST_S
from kvclient._session.pending import Kind, Pending, State
from kvclient.results import KeyValue

__all__ = [
    "HOLD_MAX_S",
    "IDLE_MAX_S",
    "LAST_COPY_S",
    "REFUSED_MAX_S",
    "REQUESTS_MAX",
    "Patience",
    "Reads",
    "Window",
    "Writes",
]

REQUESTS_MAX: Final = 4096  # never more between the lowest unanswered sequence and the newest, whatever the server says
BYTES_MAX: Final = 3 * 512 * 1024  # where the server says nothing
HOLD_MAX_S: Final = 0.5


class Window:
    """``silence_s``: how long a server may keep silent with requests before it.

    Whoever sends and receives many keeps ``requests`` and ``size``, what is before the server, and ``quiet_since``.
    """

    __slots__ = ("_held_until", "_silence_s", "bytes_max", "is_open", "quiet_since", "requests", "requests_max", "size")

    def __init__(self, *, silence_s: float) -> None:
        self._silence_s = silence_s
        self._held_until = math.inf
        self.is_open = False
        self.requests_max = 0
        self.bytes_max = 0
        self.requests = 0
        self.size = 0
        self.quiet_since = 0.0

    def opened(self, opened: Opened, now: float) -> None:
        """A stream serves."""
        assert not self.is_open, "one stream at a time"
        assert not self.requests, "nothing was sent on it"
        self.is_open = True
        self.requests_max = min(opened.requests_max or REQUESTS_MAX, REQUESTS_MAX)
        self.bytes_max = opened.bytes_max or BYTES_MAX
        self.quiet_since = now

    def closed(self) -> None:
        """The stream is over, and nothing is before a server."""
        self.is_open = False
        self.requests = self.size = 0
        self._held_until = math.inf

    def returned(self, call: Pending) -> None:
        """A call that was before the server is answered."""
        self.requests -= 1
        self.size -= call.size

    def hold(self, now: float) -> None:
        """Nothing new goes out from now on."""
        if self._held_until == math.inf:
            self._held_until = now + HOLD_MAX_S

    def release(self) -> None:
        """It does again."""
        self._held_until = math.inf

    @property
    def is_held(self) -> bool:
        """Whether nothing new goes out."""
        return self._held_until < math.inf

    def is_held_long_enough(self, now: float) -> bool:
        """It is held, and the server has answered everything, or takes too long."""
        return self.is_held and (not self.requests or now >= self._held_until)

    def is_silent(self, now: float) -> bool:
        """The server keeps silent for too long."""
        return self.requests > 0 and now >= self.quiet_since + self._silence_s

    def next_deadline(self) -> float:
        """When the two above change without an input; infinity for never."""
        if not self.is_open:
            return math.inf
        silent_at = self.quiet_since + self._silence_s if self.requests else math.inf
        return min(silent_at, self._held_until)


class Reads:
    """``by_number`` may contain some that are done. Whoever sends many keeps ``next_number``."""

    __slots__ = ("by_number", "next_number")

    def __init__(self) -> None:
        self.by_number: dict[int, Pending] = {}
        self.next_number = 1

    def found(self, found: Found, window: Window, done: list[tuple[Pending, Any]]) -> None:
        """Answers to gets, in columns: gives their room back, and adds those that somebody waits for to ``done``."""
        reads = self.by_number
        numbers, values, versions, leases = found.numbers, found.values, found.versions, found.leases
        columns = (numbers, values, found.create_revisions, found.mod_revisions, versions, leases)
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
                done.append((call, KeyValue(call.key, value, create_revision, mod_revision, version, lease)))
            else:
                done.append((call, None))
        window.requests, window.size = requests, size

    def stream_lost(self) -> list[Pending]:
        """Those that somebody waits for: they are asked anew, under other numbers."""
        calls = [call for call in self.by_number.values() if call.state is not State.DONE]
        self.by_number.clear()
        return calls


IDLE_MAX_S: Final = 300.0  # servers keep an idle session for ten minutes at least
LAST_COPY_S: Final = 0.05  # a write that is certainly not done is not sent again so shortly before its deadline


class Writes:
    """``session`` is 0 until a server has opened one.

    ``by_sequence`` is in the order of the sequences; a write there that is done is still before the server. ``again``
    are those to send once more, and may contain some that are done. Whoever sends many keeps ``next_sequence``.
    """

    __slots__ = ("again", "by_sequence", "is_over", "next_sequence", "session", "written_at")

    def __init__(self) -> None:
        self.session = 0
        self.by_sequence: dict[int, Pending] = {}
        self.again: deque[Pending] = deque()
        self.next_sequence = 1
        self.written_at = 0.0  # when the servers heard of it last
        self.is_over = False  # the session has expired, or is about to

    def unanswered_from(self) -> int:
        """The lowest sequence whose answer somebody waits for; the next one, if there is none."""
        for sequence, call in self.by_sequence.items():
            if call.state is not State.DONE:
                return sequence
        return self.next_sequence

    def is_idle(self, now: float) -> bool:
        """Servers may be about to forget a session that has nothing to remember."""
        return now >= self.written_at + IDLE_MAX_S and not self.by_sequence

    def forget(self, call: Pending) -> None:
        """It is answered, or ends where no server has it."""
        self.by_sequence.pop(call.number, None)

    def clear(self) -> None:
        """Forgets all."""
        self.by_sequence.clear()
        self.again.clear()

    def stream_lost(self) -> None:
        """All that somebody waits for goes out again; what was on the stream is doubted."""
        self.by_sequence = {number: call for number, call in self.by_sequence.items() if call.state is not State.DONE}
        for call in self.by_sequence.values():
            if call.state is State.SENT:
                call.state = State.AGAIN
                call.doubted = True
        self.again = deque(self.by_sequence.values())

    def keep_back(self, now: float) -> None:
        """Those that are certainly not done, and had better end like that: they wait for their deadline here."""
        if self.again:
            latest = now + LAST_COPY_S
            self.again = deque(call for call in self.again if call.doubted or call.deadline >= latest)

    def renew(self) -> list[Pending]:
        """Without a stream: leaves the session for the next. Returns the doubted writes: they end here."""
        calls = [call for call in self.by_sequence.values() if call.state is not State.DONE]
        doubted = [call for call in calls if call.doubted]
        certain = [call for call in calls if not call.doubted]
        for call in doubted:
            call.state = State.DONE
        for number, call in enumerate(certain, start=1):
            assert call.state is State.AGAIN, f"on no stream: {call.state}"
            call.number = number
        self.by_sequence = {call.number: call for call in certain}
        self.again = deque(certain)
        self.next_sequence = len(certain) + 1
        self.session = 0
        self.is_over = False
        return doubted


REFUSED_MAX_S: Final = 0.5
PAUSE_MAX_S: Final = 0.25


class Patience:
    """``alone``: there is no other server to go to, and patience does not end."""

    def __init__(self, *, alone: bool, rng: Random) -> None:
        self._max_s = math.inf if alone else REFUSED_MAX_S
        self._rng = rng
        self._rounds = 0
        self.calls: list[Pending] = []
        self.again_at = math.inf  # when they go out
        self.ends_at = math.inf  # when the server is left

    def refused(self, call: Pending, now: float) -> None:
        """One more."""
        if self.ends_at == math.inf and not self._rounds:
            self.ends_at = now + self._max_s
        if not self.calls:
            pause_s = min(PAUSE_MAX_S, PAUSE_FIRST_S * 2.0 ** min(self._rounds, 10))
            self.again_at = now + self._rng.uniform(0.5, 1.0) * pause_s
            self._rounds += 1
        self.calls.append(call)

    def succeeded(self) -> None:
        """The server takes requests."""
        self.ends_at = math.inf
        self._rounds = 0

    def take(self) -> list[Pending]:
        """Those that somebody still waits for; they are refused no more."""
        taken, self.calls = self.calls, []
        self.again_at = math.inf
        return [call for call in taken if call.state is not State.DONE]
