"""Linearizable reads by read index (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4).

A read may be served once leadership has been confirmed after its arrival, and the local state has applied every slot
below the *read index* that came with the confirmation. An *attempt* is one request for a confirmation: the leader asks
its own `Paxos` instance, and a follower sends `ReadIndex`, with the attempt's number as the message id.

Attempts are numbered in order, and a read remembers only the number of the first attempt after its arrival. The answer
to that attempt, or to any later attempt, confirms the read, however late the answer comes. An earlier attempt never
counts, because its read index may miss a write that finished before the read arrived. A retry is thus just a further
attempt, and the attempts still under way remain valid.

This module only keeps the records. `Router` makes the attempts and reports their answers.
"""

from dataclasses import dataclass
from math import inf

from kvstore.paxos.types import AcceptorId, ReadId, Slot
from kvstore.replica.config import Overloaded, ReplicaConfig


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A follower's ReadIndex request."""

    acceptor_id: AcceptorId
    message_id: int


class LinearizableReads:
    """Tracks up to `pending_requests_max` local reads from their arrival until the local state may serve them.

    Attributes:
        sent_at: When the latest attempt was sent to the leader, or inf if no reply to it is awaited.
    """

    def __init__(self, config: ReplicaConfig) -> None:
        self._pending_requests_max = config.pending_requests_max
        self._next_request_id = 1
        # For each read, by request id and in order of arrival: the number of the first attempt after the read arrived.
        self._pending: dict[int, int] = {}
        self._next_attempt = config.first_message_id
        self._latest_attempt = 0  # the number of the newest attempt, or 0 once it has failed or timed out
        self._confirmed_attempt = 0  # the highest attempt confirmed so far
        self.sent_at = inf
        # On the leader, this records who waits for each confirmation of leadership. The value is the attempt number for
        # this node's own reads, or a `RemoteReader` for a follower's reads.
        self._confirming: dict[ReadId, int | RemoteReader] = {}
        self._awaiting_apply: list[tuple[Slot, int]] = []  # the (read index, attempt) pairs of confirmed attempts

    def add(self) -> int:
        """Queue a local read and return its request id. Raises `Overloaded` at the limit."""
        if len(self._pending) >= self._pending_requests_max:
            raise Overloaded
        request_id = self._next_request_id
        self._next_request_id += 1
        self._pending[request_id] = self._next_attempt
        return request_id

    def cancel(self, request_id: int) -> None:
        """Drop a read, so that `take_ready_to_serve` never returns it."""
        self._pending.pop(request_id, None)

    @property
    def needs_attempt(self) -> bool:
        """Whether this node must request another read index.

        That is the case if some read is not confirmed, and the latest request (*attempt*) cannot confirm it, because
        the attempt has failed or began before the read arrived.
        """
        if not self._pending:
            return False
        needed_by_newest_read = next(reversed(self._pending.values()))
        return needed_by_newest_read > max(self._latest_attempt, self._confirmed_attempt)

    def start_attempt(self, *, sent_at: float = inf) -> int:
        """Start a new attempt to get a read index, and return the attempt's number.

        A follower passes `sent_at`, so that it can retry if the leader does not answer in time. A leader omits
        `sent_at`, because it asks its own `Paxos`, and that request cannot be lost.
        """
        self._latest_attempt = self._next_attempt
        self.sent_at = sent_at
        self._next_attempt += 1
        return self._latest_attempt

    def retry(self) -> None:
        """Stop waiting for the latest attempt to get a read index, so that `Router` makes a new attempt.

        A late answer to the earlier attempt still counts.
        """
        self._latest_attempt = 0
        self.sent_at = inf

    def track_confirmation(self, read_id: ReadId, asker: int | RemoteReader) -> None:
        """Remember who waits for the leadership check `read_id`, which `Paxos.confirm_leadership` has started.

        `asker` is either the number of one of this node's own attempts, or a follower's request.
        """
        self._confirming[read_id] = asker

    def pop_asker(self, read_id: ReadId) -> int | RemoteReader:
        """Remove and return the local attempt or the follower's request that waits for `read_id`."""
        return self._confirming.pop(read_id)

    def on_answer(self, attempt: int, *, confirmed: bool, index: Slot) -> None:
        """Record the answer to an attempt, that is, to a request for the read index.

        Answers may be duplicated and come in any order.
        """
        if not confirmed:
            if attempt == self._latest_attempt:
                self.retry()
        elif self._confirmed_attempt < attempt < self._next_attempt:
            self._confirmed_attempt = attempt
            self._awaiting_apply.append((index, attempt))
            if attempt == self._latest_attempt:
                self.sent_at = inf

    def take_ready_to_serve(self, applied_end: Slot) -> list[int]:
        """Remove and return the ids of the confirmed reads whose read index is at most `applied_end`."""
        if not self._awaiting_apply:
            return []
        applied_attempts = [attempt for index, attempt in self._awaiting_apply if index <= applied_end]
        newest_applied = max(applied_attempts, default=0)

        ready_ids = []
        oldest_waiting = self._next_attempt
        for request_id, first_attempt in self._pending.items():
            if first_attempt > newest_applied:
                oldest_waiting = first_attempt
                break
            ready_ids.append(request_id)

        for request_id in ready_ids:
            del self._pending[request_id]
        self._awaiting_apply = [(index, number) for index, number in self._awaiting_apply if number >= oldest_waiting]
        return ready_ids
