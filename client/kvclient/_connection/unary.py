"""Sends one call as a unary RPC, to one endpoint after another until it is answered.

`ConnectionManager` creates a `UnaryCall` for each call that does not use the session stream.

A call that is safe to repeat is *hedged*: if an attempt is slow, it keeps running while the next endpoint is tried, and
the first answer is used.
"""

import asyncio
import math
from dataclasses import replace
from typing import Generic, NamedTuple, TypeVar

from kvproto.etcd.rpc_pb2 import LeaseRevokeResponse, ResponseHeader

from kvclient._connection.calls import REQUIRE_LEADER, Call
from kvclient._connection.failover import Request
from kvclient._connection.grpc import Connection
from kvclient._connection.liveness import LIVENESS_TICK_S
from kvclient._connection.pool import ConnectionPool, timeout_header, wait_in_ticks
from kvclient._connection.retry import Failure, is_stale_token
from kvclient._connection.stream import Metadata, Stream
from kvclient.errors import Code
from kvclient.shared.clock import monotonic, remaining_s

T = TypeVar("T")


class Answer(NamedTuple, Generic[T]):
    """The outcome of a successful attempt."""

    result: T
    header: ResponseHeader
    stream: Stream[Connection]


class UnaryCall(Generic[T]):
    """Makes the attempts of one call.

    Args:
        timeout_s: The time limit for all attempts together.
        cluster_id: The only cluster that may execute the call, or 0 for any cluster.
        is_idempotent: Whether a write may be retried even if an earlier attempt may have been applied.
        patience_s: The longest pause between attempts. None means a short pause, for a caller that is waiting.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        call: Call[T],
        timeout_s: float,
        *,
        cluster_id: int = 0,
        is_idempotent: bool = False,
        patience_s: float | None = None,
    ) -> None:
        self._pool = pool
        self._context = pool.context
        self._call = call
        self._deadline = monotonic() + timeout_s
        self._cluster_id = cluster_id
        self._patience_s = patience_s
        # A linearizable call must not find an older state than the client has already seen.
        self._checks_cluster = call.needs_leader and not call.accepts_any_cluster
        self._min_revision = self._context.cluster.revision if call.uses_keys and call.needs_leader else 0
        if call.is_read:
            self._request = Request.READ
        elif is_idempotent:
            self._request = Request.IDEMPOTENT_WRITE
        else:
            self._request = Request.WRITE
        self._failover = self._context.new_failover()
        self._hedged_attempts: set[asyncio.Task[Answer[T] | Failure]] = set()
        self._streams: set[Stream[Connection]] = set()  # the streams of the attempts that have not failed

    async def run(self) -> Answer[T]:
        """Try the endpoints in turn until one answers. Raise `KvError` if a retry is unsafe or time runs out."""
        try:
            outcome = await self._next_outcome()
            while isinstance(outcome, Failure):
                await self._prepare_retry(outcome)
                outcome = await self._next_outcome()
            self._accept(outcome)
            return outcome
        finally:
            self._pool.on_retries_ended(self._failover)
            self._context.preferred_endpoint = self._failover.endpoint
            await self._cancel_hedged_attempts()

    async def run_on(self, endpoint: str) -> T | Failure:
        """Send the call to this endpoint only. If the auth token is stale, log in again and retry once."""
        outcome = await self._attempt(endpoint, can_fail_over=False)
        if isinstance(outcome, Failure) and is_stale_token(outcome):
            outcome = await self._attempt(endpoint, can_fail_over=False)
        return outcome if isinstance(outcome, Failure) else outcome.result

    async def _prepare_retry(self, failure: Failure) -> None:
        """Record `failure` and pause before the next attempt, or raise the error that ends the call."""
        self._context.cluster.record_and_check_id(failure.new_cluster_id, endpoint=failure.endpoint)
        pause_s = self._failover.on_failure(failure, self._request, left_s=self._left_s(), patience_s=self._patience_s)
        if self._patience_s is not None:
            self._pool.on_retry(self._failover, failure)
        await self._pool.pause(pause_s, self._failover)

    def _accept(self, answer: Answer[T]) -> None:
        """Note which endpoint and cluster have answered. Raises `ClusterChanged` for a read from the wrong cluster."""
        endpoint = answer.stream.connection.endpoint
        cluster = self._context.cluster
        header = answer.header
        self._failover.move_to(endpoint)
        if self._call.needs_leader:
            self._pool.on_retries_ended(self._failover)
            self._pool.on_served(endpoint)
            # etcd ignores the cluster id in the request's metadata, so check the id in the response. If the wrong
            # cluster has answered a read, raise an error. For a write, it is too late to raise, because that cluster
            # has already applied the write.
            expected = self._cluster_id if self._call.is_read else 0
            cluster.record_and_check_id(header.cluster_id, endpoint=endpoint, expected=expected)
        elif not cluster.id:
            # A node without a leader may be a leftover of a replaced cluster, so it cannot change a known id.
            cluster.record_and_check_id(header.cluster_id, endpoint=endpoint)
        cluster.record_revision(header.cluster_id, header.revision)

    def _left_s(self) -> float:
        return remaining_s(self._deadline, monotonic())

    # Hedging: a slow attempt keeps running while the next endpoint is tried

    async def _next_outcome(self) -> Answer[T] | Failure:
        """Start an attempt at the next endpoint, and return the outcome of whichever running attempt ends first.

        If no attempt ends within the new attempt's share of the remaining time, return a timeout failure and leave the
        attempts running.
        """
        endpoint = self._failover.endpoint
        attempts_left = self._count_attempts_left()
        if attempts_left == 1 and not self._hedged_attempts:
            return await self._attempt(endpoint)

        self._hedged_attempts.add(asyncio.create_task(self._attempt(endpoint)))
        attempt_timeout_s = self._left_s() / attempts_left
        finished = await self._wait_for_attempts(attempt_timeout_s)
        if not finished:
            return Failure(Code.DEADLINE_EXCEEDED, "timed out waiting for a response", endpoint)

        answered = [attempt for attempt in finished if not isinstance(attempt.result(), Failure)]
        attempt = answered[0] if answered else finished.pop()
        self._hedged_attempts.remove(attempt)
        return attempt.result()

    def _count_attempts_left(self) -> int:
        """Return the number of attempts among which the remaining time is divided.

        The count includes the attempt that is about to start.
        """
        return 1 if self._request is Request.WRITE else self._failover.untried_count

    async def _wait_for_attempts(self, timeout_s: float) -> "set[asyncio.Task[Answer[T] | Failure]]":
        """Return the attempts that end first, or an empty set after `timeout_s`.

        The timeout is extended while a large message is making progress, or the event loop is running late.
        """
        wait_s = timeout_s
        while wait_s > 0:
            await wait_in_ticks(self._hedged_attempts, wait_s, tick_s=LIVENESS_TICK_S)
            finished = {attempt for attempt in self._hedged_attempts if attempt.done()}
            if finished:
                return finished
            advanced_at = max((stream.advanced_at for stream in self._streams), default=-math.inf)
            stalls_at = advanced_at + min(self._context.stall_timeout_s, timeout_s)
            wait_s = stalls_at - self._pool.loop.time()
        return set()

    async def _cancel_hedged_attempts(self) -> None:
        for attempt in self._hedged_attempts:
            attempt.cancel()
        await asyncio.gather(*self._hedged_attempts, return_exceptions=True)

    # One attempt

    async def _attempt(self, endpoint: str, *, can_fail_over: bool = True) -> Answer[T] | Failure:
        stream = await self._open(endpoint, can_fail_over=can_fail_over)
        if isinstance(stream, Failure):
            return stream
        self._streams.add(stream)
        response = await self._exchange(stream)
        if isinstance(response, Failure):
            self._streams.remove(stream)
            return self._pool.on_failure(stream, response)
        try:
            answer = Answer(self._call.decode(response), _parse_header(self._call, response), stream)
        except ValueError as error:  # Use the code INTERNAL, which makes a write raise `UnknownOutcome`.
            return Failure(Code.INTERNAL, f"malformed response: {error}", endpoint)
        if not can_fail_over or not answer.header.cluster_id:  # a call to one given endpoint may reach any cluster
            return answer
        refusal = self._pool.checks.check_response(stream.connection, answer.header, min_revision=self._min_revision)
        if refusal is None:
            return answer
        self._checks_cluster = True  # even a call that needs no leader must now find out which cluster has answered
        return replace(refusal, maybe_processed=not self._call.is_read)

    async def _open(self, endpoint: str, *, can_fail_over: bool) -> Stream[Connection] | Failure:
        return await self._pool.open(
            endpoint,
            self._call.method,
            self._metadata(),
            is_safe_to_retry=can_fail_over and self._request is not Request.WRITE,
            timeout_s=self._left_s(),
            can_fail_over=can_fail_over,
            checks_cluster=can_fail_over and self._checks_cluster,
            patience_s=self._patience_s,
        )

    def _metadata(self) -> Metadata:
        metadata = [timeout_header(self._left_s())]
        if self._call.needs_leader:
            metadata += REQUIRE_LEADER
        if self._call.wants_error_details:
            metadata.append(("kvstore-error-details", "true"))
        if self._cluster_id:
            metadata.append(("kvstore-cluster-id", f"{self._cluster_id:x}"))
        return metadata

    async def _exchange(self, stream: Stream[Connection]) -> bytes | Failure:
        return await stream.call(self._call.request.SerializeToString(), self._left_s())


def _parse_header(call: Call[T], response: bytes) -> ResponseHeader:
    """Return the header of a response, or an empty header if any cluster may answer the call."""
    if call.accepts_any_cluster:
        return ResponseHeader()
    # Every response has its header in field 1. `LeaseRevokeResponse` has no other field, so that class can parse the
    # header of any response.
    return LeaseRevokeResponse.FromString(response).header
