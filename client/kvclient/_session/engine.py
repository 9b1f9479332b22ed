"""A session's rules, without I/O: time is an argument, and so is whatever the stream brings.

Calls come in and wait. ``take_batch`` puts everything that waits into one message, as far as the server's window has
room (``window.py``), and only there a write gets its sequence (``writes.py``). Answers come in any order. A lost stream
loses nothing: what is not answered goes out again on the next one, a write in the same session under the same sequence,
a read is asked anew.

**How a write ends** that has no result: one that was certainly not done is ``Unavailable`` at its deadline; one that is
on the stream, or doubted, is an ``UnknownOutcome``. ``writes.py`` has what is certain and why.

**Leaving a stream** is decided here as well: when a server keeps silent with requests before it, when it refuses for
want of a leader for too long, when the session has to be renewed. Before a renewal or a move to another server the
engine holds new batches back until the stream is drained, so that no copy is doubted for it.
"""

import enum
import math
from collections import deque
from collections.abc import Iterable
from random import Random
from typing import Any, Final

from kvproto.session_pb2 import ClientBatch, Error, Opened, ReadResponse, ServerBatch, WriteResponse

from kvclient import errors
from kvclient._calls import parse_put
from kvclient._retry import TOO_EXPENSIVE, Failure, to_error_code
from kvclient._session import pending
from kvclient._session.in_flight import BackoffQueue, InFlightReads, InFlightWrites, SendWindow
from kvclient._session.pending import BatchBuilder, Kind, PendingCall, State, parse_response
from kvclient.errors import Code, KvError
from kvclient.results import PutResult

__all__ = ["BATCH_BYTES_MAX", "QUEUED_CALLS_MAX", "DisconnectReason", "SessionEngine"]

QUEUED_CALLS_MAX: Final = 100_000  # calls that wait to be sent
BATCH_BYTES_MAX: Final = 3 * 512 * 1024  # gRPC servers refuse messages above 2 MiB or so
DEADLINE_RESOLUTION_S: Final = 0.01

_SENT, _DONE, _QUEUED, _RETRY = State.SENT, State.DONE, State.QUEUED, State.RETRY


class DisconnectReason(enum.Enum):
    """Why the present stream had better be left."""

    STALLED = "the server does not answer"
    NO_LEADER = "the server refuses for want of a leader"
    RENEW_SESSION = "the session has expired or was idle for long"


class SessionEngine:
    """``silence_s``: how long a server may keep silent with requests before it. ``alone``: it is the only one known.

    ``endpoint`` is who serves the stream, or did last: for errors' sake.
    """

    def __init__(self, *, endpoint: str, stall_timeout_s: float, single_endpoint: bool, rng: Random) -> None:
        self.endpoint = endpoint
        self._window = SendWindow(stall_timeout_s=stall_timeout_s)
        self._backoff = BackoffQueue(single_endpoint=single_endpoint, rng=rng)
        self._failure: Failure | None = None  # of the last stream, while none is open
        self._queue: deque[PendingCall] = deque()  # some may be done: they are passed over when their turn comes
        self._writes = InFlightWrites()
        self._token = b""  # required to resume the session
        self._reads = InFlightReads()
        self._deadline = math.inf  # not later than any call's
        self._results: list[tuple[PendingCall, Any]] = []
        self._errors: list[tuple[PendingCall, KvError]] = []

    # Calls

    def submit(self, call: PendingCall) -> None:
        """A call begins. Raises ``ResourceExhausted`` if too many wait already."""
        if len(self._queue) >= QUEUED_CALLS_MAX:
            raise errors.ResourceExhausted(
                code=Code.RESOURCE_EXHAUSTED, message=f"{QUEUED_CALLS_MAX} calls wait already", endpoint=self.endpoint
            )
        self._queue.append(call)
        if call.deadline < self._deadline:  # noqa: PLR1730  # half the price of min()
            self._deadline = call.deadline

    def abandon(self, call: PendingCall) -> None:
        """Nobody waits for it any more. If it was not sent, it will not be."""
        if call.state is _RETRY:
            self._writes.remove(call)
        call.state = _DONE

    # The stream

    @property
    def is_open(self) -> bool:
        """Whether there is a stream."""
        return self._window.is_open

    @property
    def is_idle(self) -> bool:
        """There is a stream, and nothing before the server."""
        return self._window.is_open and not self._window.requests

    @property
    def needs_stream(self) -> bool:
        """There is something to send, or to wait for."""
        queues = (self._writes.retries, self._backoff.calls, self._queue)
        return any(call.state is not _DONE for calls in queues for call in calls)

    def open_request(self, now: float) -> ClientBatch:
        """What a new stream begins with."""
        if not self._window.is_open and self._writes.is_idle(now):
            self._reset_session("the session was idle")
        batch = ClientBatch()
        batch.open.session = self._writes.session
        if self._writes.session:
            batch.open.token = self._token
        return batch

    def on_opened(self, opened: Opened, *, endpoint: str, now: float) -> None:
        """A stream serves this session; if it is another one than was asked for, the old one is gone."""
        self._window.open(opened, now)
        if opened.session != self._writes.session:
            self._reset_session("the session is not known any more")
            self._writes.session = opened.session
            self._token = opened.token
            self._writes.last_write_at = now
        self.endpoint = endpoint
        self._failure = None
        self._backoff.reset()

    def on_batch(self, batch: ServerBatch, now: float) -> None:
        """Answers."""
        self._window.last_activity_at = now
        for put_batch in zip(batch.put_sequences, batch.put_revisions, batch.put_counts, strict=False):
            self._on_put_results(*put_batch)
        if batch.HasField("get_results"):
            self._reads.on_get_results(batch.get_results, self._window, self._results)
            self._backoff.reset()
        for write in batch.writes:
            call = self._writes.by_sequence.get(write.sequence)
            if call is not None and self._release_window(call):
                self._on_response(call, write, now)
        for read in batch.reads:
            call = self._reads.by_number.get(read.number)
            if call is not None and self._release_window(call):
                self._on_response(call, read, now)

    def on_stream_lost(self, failure: Failure | None, now: float) -> None:
        """The stream has ended, or none could be had. What was before the server goes out again."""
        self._failure = failure or self._failure
        self._window.close()
        self._writes.on_stream_lost()
        reads = self._reads.on_stream_lost()
        reads += [call for call in self._backoff.take() if call.is_read]
        for call in reads:
            call.state = _QUEUED
        self._queue.extendleft(reversed(reads))
        if self._writes.needs_renewal:
            self._reset_session("the session has expired")
        self.tick(now)

    def on_resume_rejected(self, failure: Failure) -> None:
        """Abandon a session that the server no longer knows. Call only while no stream is open."""
        self._reset_session(failure.message)

    def on_cluster_changed(self, failure: Failure) -> None:
        """Fail all pending writes and abandon the session; reads are retried. Call only while no stream is open."""
        for call in list(self._active_calls()):
            if not call.is_read:
                kind = errors.ClusterChangedUnknownOutcome if call.in_doubt else errors.ClusterChanged
                self._fail(call, kind(code=failure.code, message=failure.message, endpoint=failure.endpoint))
        self._reset_session(failure.message)

    def pause(self, now: float) -> None:
        """Before a move: sends nothing new, until the stream is drained or time is up; see ``is_drained``."""
        self._window.pause(now)

    def resume(self) -> None:
        """There will be no move after all."""
        if not self._writes.needs_renewal:
            self._window.resume()

    def is_drained(self, now: float) -> bool:
        """Held back long enough: nothing that somebody waits for is before the server, or that took too long."""
        if self._window.is_drain_finished(now):
            return True
        in_flight = (*self._writes.by_sequence.values(), *self._reads.by_number.values())
        return self._window.is_paused and not any(call.state is _SENT for call in in_flight)

    def disconnect_reason(self, now: float) -> DisconnectReason | None:
        """Whether to leave the stream; if so, end it and say so to ``lost``."""
        if not self._window.is_open:
            return None
        if self._writes.needs_renewal:
            return DisconnectReason.RENEW_SESSION if self.is_drained(now) else None
        if self._window.is_stalled(now):
            return DisconnectReason.STALLED
        if now >= self._backoff.failover_at:
            return DisconnectReason.NO_LEADER
        return None

    # Outputs

    def take_batch(self, now: float) -> ClientBatch | None:
        """All that waits and has room, in one message; None if that is nothing."""
        window, writes = self._window, self._writes
        if now >= self._backoff.retry_at:
            for call in self._backoff.take():
                (writes.retries if call.state is _RETRY else self._queue).append(call)
        writes.drop_late_retries(now)
        if not window.is_open or not (writes.retries or self._queue):
            return None
        self._renew_if_idle(now)
        if window.is_paused:
            return None
        batch = BatchBuilder(writes.session)
        requests = window.requests
        self._fill(batch, writes.retries)
        if not writes.retries:
            self._fill(batch, self._queue)
        if window.requests == requests:
            return None
        batch.finish()
        message = batch.message
        if not requests:
            window.last_activity_at = now
        if message.entries:
            writes.last_write_at = now
        message.unanswered_from = writes.first_unacknowledged()
        return message

    def take_results(self) -> list[tuple[PendingCall, Any]]:
        """Calls that have a result."""
        results, self._results = self._results, []
        return results

    def take_errors(self) -> list[tuple[PendingCall, KvError]]:
        """Calls that have an error."""
        failures, self._errors = self._errors, []
        return failures

    def tick(self, now: float) -> None:
        """Ends the calls whose time is up."""
        if now < self._deadline:
            return
        next_deadline = math.inf
        for call in self._active_calls():
            if call.deadline <= now:
                error = pending.timeout_error(call, stream_failure=self._failure, endpoint=self.endpoint)
                self._fail(call, error, in_flight=call.state is _SENT)
            elif call.deadline < next_deadline:
                next_deadline = call.deadline
        self._deadline = max(next_deadline, now + DEADLINE_RESOLUTION_S)
        if self._queue:
            self._queue = deque(call for call in self._queue if call.state is not _DONE)

    def next_deadline(self) -> float:
        """When something changes without an input; infinity for never."""
        deadline = min(self._deadline, self._backoff.retry_at, self._window.next_deadline())
        return min(deadline, self._backoff.failover_at) if self._window.is_open else deadline

    def fail_all(self, failure: Failure, error: KvError | None = None) -> None:
        """Ends every call: with ``error``, or what the failure means; a write that may be done, as unknown."""
        for call in list(self._active_calls()):
            self._fail(call, pending.abort_error(call, failure, error))
        self._window.close()
        self._writes.clear()
        self._reads.by_number.clear()
        self._queue.clear()
        self._backoff.take()

    # Sending

    def _fill(self, batch: BatchBuilder, source: deque[PendingCall]) -> None:
        """Moves calls from the front of ``source`` into the batch, up to the first that has no room."""
        window, writes, reads = self._window, self._writes, self._reads
        by_sequence, next_sequence = writes.by_sequence, writes.next_sequence
        requests, size, requests_max = window.requests, window.size, window.requests_max
        size_max = min(window.bytes_max, size + BATCH_BYTES_MAX)
        sequence_end = writes.first_unacknowledged() + requests_max
        while source and requests < requests_max:
            call = source[0]
            if call.state is _DONE:
                source.popleft()
                continue
            if size + call.size > size_max:
                if requests or call.size <= size_max:
                    break
                self._fail(call, pending.too_large_error(call, endpoint=self.endpoint, bytes_max=window.bytes_max))
                continue
            if call.is_read:
                call.number = number = reads.next_number
                reads.next_number = number + 1
                reads.by_number[number] = call
                if call.kind is Kind.GET:
                    batch.add_get(call)
                else:
                    batch.add_read(call)
            else:
                if not call.number:
                    if next_sequence >= sequence_end:
                        break
                    call.number = number = next_sequence
                    next_sequence = number + 1
                    by_sequence[number] = call
                if call.kind is Kind.PUT:
                    batch.add_put(call)
                else:
                    batch.add_write(call)
            source.popleft()
            call.state = _SENT
            requests += 1
            size += call.size
        writes.next_sequence = next_sequence
        window.requests, window.size = requests, size

    def _renew_if_idle(self, now: float) -> None:
        """A session that may soon be forgotten is not for another write."""
        if self._writes.is_idle(now) and any(not call.is_read and call.state is not _DONE for call in self._queue):
            self._schedule_renewal(now)

    def _schedule_renewal(self, now: float) -> None:
        """It is renewed as soon as the stream is drained."""
        self._writes.needs_renewal = True
        self._window.pause(now)

    def _reset_session(self, message: str) -> None:
        """The session is left for the next; ``text`` says why."""
        in_doubt = self._writes.reset_session()
        self._errors += [(call, pending.session_expired_error(message, self.endpoint)) for call in in_doubt]

    # Answers

    def _on_put_results(self, first_sequence: int, first_revision: int, count: int) -> None:
        window, pop, results = self._window, self._writes.by_sequence.pop, self._results
        requests, size = window.requests, window.size
        for revision, sequence in enumerate(range(first_sequence, first_sequence + count), start=first_revision):
            call = pop(sequence, None)
            if call is None:
                continue
            state = call.state
            if state is not _RETRY:  # else the answer is as good, and this stream has no copy
                requests -= 1
                size -= call.size
            if state is not _DONE:
                if call.parse is parse_put:  # with a lease it is no Kind.PUT, and answered like one
                    call.state = _DONE
                    results.append((call, PutResult(revision)))
                else:
                    self._fail_malformed(call, "a put was answered that was none")
        window.requests, window.size = requests, size
        self._backoff.reset()

    def _release_window(self, call: PendingCall) -> bool:
        """An answer to a call that is before the server gives its room back; whether somebody waits for it."""
        if call.state not in (_SENT, _DONE):
            return False
        self._window.remove(call)
        if call.is_read:
            del self._reads.by_number[call.number]
        elif call.state is _DONE:
            self._writes.remove(call)
        return call.state is _SENT

    def _on_response(self, call: PendingCall, response: WriteResponse | ReadResponse, now: float) -> None:
        kind = response.WhichOneof("response")
        if kind == "error":
            self._on_rejection(call, response.error, now)
            return
        self._backoff.reset()
        try:
            result = parse_response(call, response, kind)
        except ValueError as error:
            self._fail_malformed(call, str(error))
            return
        self._finish(call)
        self._results.append((call, result))

    def _fail_malformed(self, call: PendingCall, message: str) -> None:
        failure = Failure(Code.INTERNAL, f"unreadable answer: {message}", self.endpoint)
        self._fail(call, pending.call_error(failure, maybe_applied=not call.is_read, is_read=call.is_read))

    def _on_rejection(self, call: PendingCall, rejection: Error, now: float) -> None:
        failure = Failure(to_error_code(rejection.code), rejection.message, self.endpoint)
        if rejection.session_expired and not call.is_read:
            self._on_session_expired(call, rejection.message, now)
        elif failure.code is Code.UNAVAILABLE:
            call.in_doubt = call.in_doubt or rejection.outcome_unknown  # another copy will tell
            call.failure = failure
            call.state = _QUEUED if call.is_read else _RETRY
            self._backoff.add(call, now)
        elif rejection.outcome_unknown and not call.is_read:
            self._fail(call, pending.call_error(failure, maybe_applied=True, is_read=False))
        else:
            # These verdicts hold for every copy of the request.
            is_final = failure.code is Code.INVALID_ARGUMENT or failure.message.startswith(TOO_EXPENSIVE)
            maybe_applied = call.in_doubt and not is_final
            self._fail(call, pending.call_error(failure, maybe_applied=maybe_applied, is_read=call.is_read))

    def _on_session_expired(self, call: PendingCall, message: str, now: float) -> None:
        """This copy was not applied: without another one it may go into the next session."""
        self._schedule_renewal(now)
        if call.in_doubt:
            self._fail(call, pending.session_expired_error(message, self.endpoint))
        else:
            call.state = _RETRY  # until the renewal

    # Ends

    def _active_calls(self) -> Iterable[PendingCall]:
        """All calls that somebody waits for, each once."""
        rejected_reads = [call for call in self._backoff.calls if call.is_read]
        for calls in (self._writes.by_sequence.values(), self._reads.by_number.values(), rejected_reads, self._queue):
            for call in list(calls):
                if call.state is not _DONE:
                    yield call

    def _fail(self, call: PendingCall, error: KvError, *, in_flight: bool = False) -> None:
        """``sent``: the server has it still, and its room is taken."""
        if not in_flight:
            self._finish(call)
        call.state = _DONE
        self._errors.append((call, error))

    def _finish(self, call: PendingCall) -> None:
        call.state = _DONE
        if not call.is_read:
            self._writes.remove(call)
