"""Connects a `SessionEngine` (batching and exactly-once retries) to gRPC streams.

A batch is sent only after the other tasks of the current loop iteration have run, so that their calls can join the
batch. Calls have no task or timer of their own: one timer tracks the earliest deadline.

The driver connects on the first call. To switch to the leader it opens a second stream, drains the first (waits for its
calls in flight) and then closes it. If the leader is unreachable, it keeps the current stream.

Opening a session is a write, which needs a quorum. If the nodes are far apart or their disks are slow, opening takes
long on every server, so giving up and starting over elsewhere would not help. An attempt that has timed out (a *slow
open*) therefore keeps running while the next endpoint is tried. The driver uses the first attempt that succeeds.
"""

import asyncio
import logging
import math
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError
from kvproto.methods import PATHS
from kvproto.session_pb2 import ClientBatch, Leader, ServerBatch

from kvclient._connection.context import ClientContext
from kvclient._connection.failover import Request
from kvclient._connection.grpc import Connection
from kvclient._connection.pool import ConnectionPool
from kvclient._connection.retry import CLOSED_DURING_CALL, Cause, Failure
from kvclient._connection.session.engine import DisconnectReason, SessionEngine
from kvclient._connection.session.pending import PendingCall
from kvclient._connection.stream import Stream
from kvclient.errors import ClientClosed, Code, KvError, RequestRejected
from kvclient.shared import isolation
from kvclient.shared.clock import since_boot
from kvclient.shared.endpoints import LeaderHints
from kvclient.shared.process import start_task

logger = logging.getLogger(__name__)

STREAM_METHOD: Final = PATHS["Session/Stream"]


class StreamUnsupported(KvError):
    """Internal signal that the server has no session API: the call was not sent and must use a unary RPC."""


class SessionDriver:
    """Sends a client's calls over the session stream, reconnecting as needed. Bound to one event loop.

    Args:
        context: The client's settings.
        pool: The client's connections.
    """

    def __init__(self, context: ClientContext, pool: ConnectionPool) -> None:
        self.loop = asyncio.get_running_loop()
        self._context = context
        self._pool = pool
        self._failover = context.new_failover()
        self._hints = LeaderHints(context.endpoints)
        self._engine = SessionEngine(
            endpoint=self._failover.endpoint,
            can_log_in=bool(context.credentials.user),
            rng=context.rng,
            idle_clock=since_boot,
        )

        self._stream: _SessionStream | None = None  # active, or still opening
        # A stream to the leader. It replaces `_stream` once the calls in flight on `_stream` have been answered, or the
        # wait for them has timed out.
        self._leader_stream: _SessionStream | None = None
        # Attempts to open a new session that have timed out but are still running, by endpoint.
        self._slow_opens: dict[str, _SessionStream] = {}

        self._reconnect: asyncio.TimerHandle | None = None  # set during the backoff after a stream has failed
        self._timer: asyncio.TimerHandle | None = None  # fires at the engine's next deadline
        self._timer_at = math.inf  # when `_timer` fires

        self._closing_tasks: set[asyncio.Task[None]] = set()  # the tasks of stopped streams, which `close` awaits
        # How many streams have timed out since a call last succeeded. A higher count gives the next stream a longer
        # timeout.
        self._stalls = 0
        self._has_connected = False
        self._flush_scheduled = False
        self.is_supported = True  # becomes False if the server has no session API, as with etcd
        context.cluster.id_change_listeners.add(self._on_cluster_changed)

    @property
    def is_open(self) -> bool:
        """Whether a server is connected."""
        return self._engine.is_open

    # Calls

    def submit(self, call: PendingCall, *, flush_soon: bool = True) -> None:
        """Queue a call, whose future will receive the outcome. If `flush_soon` is False, call `flush` afterwards.

        Raises:
            ResourceExhausted: If the queue is full.
            RequestRejected: If a test would reach a real cluster.
        """
        if isolation.active:  # tested here too, to save a call on the hot path
            self._context.require_test_cluster()
        self._engine.submit(call)
        if flush_soon and not self._flush_scheduled:
            self._schedule_flush()

    def flush(self) -> None:
        """Send the queued calls that fit the send window, or connect if there is no stream."""
        self._flush_scheduled = False
        engine = self._engine
        stream = self._stream
        if stream is None:
            if self._reconnect is None and engine.needs_stream:
                self._stream = self._open(self._failover.endpoint)
        else:
            while engine.has_queued_calls:
                batch = engine.take_batch(self.loop.time())
                if batch is None:
                    break
                stream.send(batch)
            if engine.has_queued_calls and engine.disconnect_reason(self.loop.time()):
                # The queued calls cannot be sent on this stream, for example because the session has been idle for so
                # long that it may have expired. `_advance` replaces the stream.
                self._advance()
        self._resolve_futures()
        self._arm_timer()

    def _schedule_flush(self) -> None:
        self._flush_scheduled = True
        self.loop.call_soon(self.flush)

    def abandon(self, call: PendingCall) -> None:
        """Cancel a call. If it has not been sent, it never will be."""
        self._engine.abandon(call)

    async def close(self) -> None:
        """Close the streams and fail all pending calls."""
        if self._context.is_transient and self._engine.is_idle and self._stream is not None:
            finishing = start_task(self._stream.finish(self._context.connect_timeout_s))
            self._closing_tasks.add(finishing)
            self._stream = None
        self._shut_down(Failure(Code.CANCELLED, CLOSED_DURING_CALL, self._engine.endpoint, cause=Cause.CLIENT_CLOSED))
        if self._closing_tasks:
            await asyncio.wait(self._closing_tasks)

    def _shut_down(self, failure: Failure, error: KvError | None = None) -> None:
        self._context.cluster.id_change_listeners.discard(self._on_cluster_changed)
        self._engine.fail_all(failure, error)
        for handle in (self._timer, self._reconnect):
            if handle is not None:
                handle.cancel()
        self._drop_streams()
        self._drop_slow_opens()
        self._timer = None
        self._reconnect = None
        self._resolve_futures()

    # Stream events

    def on_opened(self, stream: "_SessionStream", batch: ServerBatch) -> None:
        """Handle the first message of a stream."""
        if self._slow_opens.get(stream.endpoint) is stream:
            self._drop_streams()
            self._stream = self._slow_opens.pop(stream.endpoint)
        if stream is self._leader_stream:
            if not (batch.HasField("leader") and batch.leader.is_this_node):
                self._abort_switch(stream)
                return
            self._engine.pause(self.loop.time())
        else:
            # This calls `_on_cluster_changed` if the cluster id differs from the last one seen.
            self._context.cluster.record_and_check_id(batch.header.cluster_id, endpoint=stream.endpoint)
            if stream is self._stream:  # False if the cluster id has just changed, which drops all streams
                self._activate(stream, batch)
                # The client's other requests start at the preferred endpoint. Set that endpoint only here, and not when
                # the session later switches to the leader. Otherwise all clients would send their watches and lease
                # renewals to the leader too, instead of spreading them over the nodes.
                self._context.preferred_endpoint = stream.endpoint
        self._advance()

    def on_batch(self, stream: "_SessionStream", batch: ServerBatch) -> None:
        """Handle a batch of responses. If the batch says that another node leads, try to switch to that node."""
        if stream is not self._stream:
            return
        header = batch.header
        self._context.cluster.record_revision(header.cluster_id, header.revision)
        self._engine.on_batch(batch, self.loop.time())
        if batch.HasField("leader"):
            self._follow_leader(batch.leader)
        self._advance()

    def on_failure(self, stream: "_SessionStream", failure: Failure) -> None:
        """Handle the unexpected end of a stream."""
        if stream is self._leader_stream:
            self._abort_switch(stream)
        elif self._slow_opens.get(stream.endpoint) is stream:
            del self._slow_opens[stream.endpoint]
        elif stream is self._stream:
            if failure.code is Code.UNIMPLEMENTED and not self._has_connected:
                self.is_supported = False
                self._shut_down(failure, failure.as_error(StreamUnsupported))
                return
            # A server that rejects the client's cluster id includes the id of its own cluster in the error.
            self._context.cluster.record_and_check_id(failure.new_cluster_id, endpoint=stream.endpoint)
            if stream is not self._stream:  # the cluster id has just changed, which dropped all streams
                return

            if stream.has_timed_out:
                self._stalls += 1
            self._fail_over(failure)
            if stream.first_batch is None and failure.code is Code.NOT_FOUND:
                self._engine.on_resume_rejected(failure)  # the server no longer knows the session
            self._advance()

    def try_keep_opening(self, stream: "_SessionStream", failure: Failure) -> bool:
        """Move on to the next endpoint, but keep `stream` running, and return True.

        `stream` has timed out while opening a new session. If it opens after all before any other stream does, the
        driver uses it.

        Return False and do nothing if `stream` is not the current stream, or if an earlier stream to the same endpoint
        is already being kept running in this way.
        """
        if stream is not self._stream or stream.endpoint in self._slow_opens:
            return False
        self._slow_opens[stream.endpoint] = stream
        self._stream = None
        self._stalls += 1
        self._fail_over(failure)
        self._advance()
        return True

    def _on_cluster_changed(self, failure: Failure) -> None:
        self._drop_streams()
        self._drop_slow_opens()
        self._engine.on_stream_lost(failure=None, now=self.loop.time())
        self._engine.on_cluster_changed(failure)
        self._advance()

    # Connecting and failover

    def _open(self, endpoint: str) -> "_SessionStream":
        request = self._engine.open_request()
        request.open.cluster_id = self._context.cluster.id
        request.open.is_transient = self._context.is_transient
        return _SessionStream(
            self,
            endpoint,
            self._pool,
            request,
            stall_timeout_s=self._context.stall_timeout_after(self._stalls, endpoint),
        )

    def _activate(self, stream: "_SessionStream", first_batch: ServerBatch) -> None:
        """Make a newly opened stream the stream on which calls are sent."""
        self._drop_slow_opens()
        # A reconnection may be scheduled if `stream` had timed out, and has now opened after all. That reconnection is
        # no longer needed.
        if self._reconnect is not None:
            self._reconnect.cancel()
        self._stream = stream
        self._reconnect = None
        self._has_connected = True
        self._failover.on_connected(stream.endpoint)
        self._engine.on_opened(
            first_batch.opened, endpoint=stream.endpoint, stall_timeout_s=stream.stall_timeout_s, now=self.loop.time()
        )
        if first_batch.HasField("leader"):
            self._follow_leader(first_batch.leader)

    def _follow_leader(self, leader: Leader) -> None:
        """Start opening a stream to the leader, if the leader is another node and has a usable address."""
        stream = self._stream
        if stream is None or self._leader_stream is not None:
            return
        if leader.is_this_node or not leader.node_id:
            return

        addresses = self._context.allowed_addresses(leader.client_urls)
        target = self._hints.choose_leader_address(addresses, connected=stream.endpoint, now=self.loop.time())
        # A client that exists for one shell command is too short-lived to benefit from a second connection.
        if target is not None and not self._context.is_transient:
            self._leader_stream = self._open(target)

    def _abort_switch(self, stream: "_SessionStream") -> None:
        """Stay on the current stream, because the new `stream` has failed or has not reached the leader."""
        self._hints.mark_bad_leader_address(stream.endpoint, self.loop.time())
        self._leader_stream = None
        self._drop(stream)
        self._engine.resume()
        self._advance()

    def _drop_streams(self) -> None:
        """Close the current stream, and `_leader_stream` too if a switch to the leader is under way."""
        for stream in (self._stream, self._leader_stream):
            if stream is not None:
                self._drop(stream)
        self._stream = None
        self._leader_stream = None

    def _drop_slow_opens(self) -> None:
        while self._slow_opens:
            _, stream = self._slow_opens.popitem()
            self._drop(stream)

    def _switch_to(self, stream: "_SessionStream") -> None:
        """Replace the current stream with the open `stream` to the leader.

        Call this only after the calls in flight have been answered, or the wait for them has timed out.
        """
        old_stream = self._stream
        self._leader_stream = None
        assert old_stream is not None, "no stream to switch from"
        assert stream.first_batch is not None, "the new stream is not open"
        self._drop(old_stream)
        self._engine.on_stream_lost(failure=None, now=self.loop.time())
        self._activate(stream, stream.first_batch)

    def _fail_over(self, failure: Failure) -> None:
        """Close the streams and move on to the next endpoint. If no other server could help, fail all calls."""
        self._drop_streams()
        # The engine remembers the failure, and reports it when a call times out. If the failure came from a leader's
        # advertised address, which is not among the endpoints, do not pass it on. The client does not retry that
        # address, so the failure would be out of date by the time it was reported.
        is_tried_again = failure.endpoint in self._context.endpoints
        self._engine.on_stream_lost(failure if is_tried_again else None, self.loop.time())
        try:
            # No time limit is passed, because each call has its own deadline.
            backoff_s = self._failover.on_failure(failure, Request.STREAM)
        except KvError:
            self._engine.fail_all(failure)
            return
        if backoff_s:
            self._reconnect = self.loop.call_later(backoff_s, self._on_reconnect_timer)

    def _on_reconnect_timer(self) -> None:
        self._reconnect = None
        self._advance()

    def _drop(self, stream: "_SessionStream") -> None:
        task = stream.stop()
        if task is not asyncio.current_task() and not task.done():
            self._closing_tasks.add(task)
            task.add_done_callback(self._closing_tasks.discard)

    # Engine outputs

    def _advance(self) -> None:
        """Act on the engine's state after an event: switch streams, resolve futures and rearm the timer."""
        engine = self._engine
        now = self.loop.time()
        if self._stream is not None:
            advanced_at = self._stream.advanced_at
            if advanced_at > -math.inf:
                engine.on_progress(advanced_at)

        reason = engine.disconnect_reason(now)
        if reason is DisconnectReason.REPLACE_SESSION:
            self._drop_streams()
            engine.on_stream_lost(failure=None, now=now)
        elif reason is not None:
            assert self._stream is not None, "the engine is open without a stream"
            if reason is DisconnectReason.STALLED:
                self._stalls += 1
            failure = Failure(Code.UNAVAILABLE, reason.value, engine.endpoint)
            self._fail_over(self._stream.report_to_pool(failure))

        if self._leader_stream is not None:
            is_leader_ready = self._leader_stream.first_batch is not None
            if is_leader_ready and engine.is_drained(now):
                self._switch_to(self._leader_stream)

        self._resolve_futures()
        if engine.has_queued_calls and not self._flush_scheduled:
            self._schedule_flush()
        self._arm_timer()

    def _resolve_futures(self) -> None:
        results = self._engine.take_results()
        if results:
            self._stalls = 0
            self._pool.on_served(self._engine.endpoint)
        for call, result in results:
            future = call.future
            if not future.done():
                future.set_result(result)
        for call, error in self._engine.take_errors():
            if not call.future.done():
                call.future.set_exception(error)

    def _arm_timer(self) -> None:
        """Make sure that the timer fires no later than the engine's next deadline."""
        deadline = self._engine.next_deadline()
        if deadline < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = deadline
            self._timer = self.loop.call_at(deadline, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self._engine.tick(self.loop.time())
        self._advance()


class _SessionStream:
    """One session RPC. Reports its events to the driver until stopped."""

    def __init__(
        self,
        driver: SessionDriver,
        endpoint: str,
        pool: ConnectionPool,
        open_request: ClientBatch,
        *,
        stall_timeout_s: float,
    ) -> None:
        self.endpoint = endpoint
        self.stall_timeout_s = stall_timeout_s
        self.has_timed_out = False  # whether opening the session took longer than `stall_timeout_s`
        self.first_batch: ServerBatch | None = None  # the server's answer to `open_request`; None until it arrives
        self._driver = driver
        self._pool = pool
        # Opening a new session is a write, so the answer includes every revision that the client has seen.
        self._min_revision = 0 if open_request.open.session else pool.context.cluster.revision
        self._rpc: Stream[Connection]  # set once connected
        self._task = start_task(self._run(open_request))

    @property
    def advanced_at(self) -> float:
        """The loop time at which a message in transfer last made progress, or -inf. See `Stream.advanced_at`."""
        return -math.inf if self.first_batch is None else self._rpc.advanced_at

    def send(self, batch: ClientBatch) -> None:
        self._rpc.send(batch.SerializeToString())

    def report_to_pool(self, failure: Failure) -> Failure:
        """Pass a failure of this stream through `ConnectionPool.on_failure`."""
        return self._pool.on_failure(self._rpc, failure)

    async def finish(self, timeout_s: float) -> None:
        """Half-close the RPC, and wait up to `timeout_s` for the server to close its side. Then cancel the RPC."""
        self._rpc.send(b"", is_last=True)
        await asyncio.wait([self._task], timeout=timeout_s)
        await asyncio.wait([self.stop()])

    def stop(self) -> "asyncio.Task[None]":
        """Cancel the RPC and return its task, which will finish shortly."""
        self._task.cancel()
        return self._task

    async def _run(self, open_request: ClientBatch) -> None:
        with suppress(ClientClosed, RequestRejected):  # the calls fail by themselves in both cases
            rpc = await self._pool.open(
                self.endpoint,
                STREAM_METHOD,
                metadata=(),
                is_safe_to_retry=True,  # servers deduplicate the writes that are resent on a new stream
                checks_cluster=True,
                on_message=self._on_message,
            )
            if isinstance(rpc, Failure):
                self._driver.on_failure(self, rpc)
                return

            self._rpc = rpc
            with rpc:
                self.send(open_request)
                is_new_session = not open_request.open.session
                self._driver.loop.call_later(self.stall_timeout_s, self._check_opened, is_new_session)
                status = await rpc.read()  # waits for the RPC to end, since all messages go to `_on_message`
            if not isinstance(status, Failure):
                status = Failure(Code.UNAVAILABLE, "the server ended the stream", self.endpoint)
            self._driver.on_failure(self, self.report_to_pool(status))

    def _check_opened(self, is_new_session: bool) -> None:
        """Handle the timeout for opening the session.

        Do nothing if the session has opened in time. Otherwise fail the RPC, unless the driver chooses to keep the RPC
        running (see `try_keep_opening`).
        """
        if self.first_batch is not None:
            return
        self.has_timed_out = True
        failure = Failure(Code.UNAVAILABLE, "timed out opening a session", self.endpoint, cause=Cause.CONNECT_TIMEOUT)
        if is_new_session:
            keeps_opening = self._driver.try_keep_opening(self, failure)
            if keeps_opening:
                return
        self._rpc.fail(failure.code, failure.message, cause=failure.cause)

    def _on_message(self, payload: bytes) -> None:
        if self._task.cancelling():
            return
        try:
            batch = ServerBatch.FromString(payload)
            if self.first_batch is None:
                if not batch.HasField("opened"):
                    raise DecodeError("no session was opened")
                connection = self._rpc.connection
                refusal = self._pool.checks.check_response(connection, batch.header, min_revision=self._min_revision)
                if refusal is not None:
                    self._rpc.fail(refusal.code, refusal.message, cause=refusal.cause)
                    return
                self.first_batch = batch
                self._driver.on_opened(self, batch)
            self._driver.on_batch(self, batch)
        except DecodeError as error:
            self._rpc.fail(Code.INTERNAL, f"malformed response: {error}")
        except Exception as error:
            logger.exception("session stream failed", extra={"endpoint": self.endpoint})
            self._rpc.fail(Code.INTERNAL, f"internal error: {error!r}")
