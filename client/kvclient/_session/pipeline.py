"""The asyncio driver that connects a `SessionEngine` (batching and exactly-once retries) to gRPC streams.

The writer task runs after the other tasks of the current loop iteration, so their calls share a batch; more calls
accumulate while a batch is being written. Calls have no task or timer of their own: one timer tracks the earliest
deadline.

The pipeline connects on the first call. To switch to the leader it opens a second stream, drains the first and then
closes it. If the leader is unreachable, it keeps the current stream.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import grpc
import grpc.aio
from google.protobuf.message import DecodeError
from kvproto.session_pb2 import ClientBatch, Leader, ServerBatch

from kvclient._retry import Failure, parse_new_cluster_id
from kvclient._session.engine import DisconnectReason, SessionEngine
from kvclient._session.pending import PendingCall
from kvclient._transport import ClientContext, EndpointSelector, StreamCall, closed_failure, to_failure
from kvclient.errors import Code, KvError

logger = logging.getLogger(__name__)

STREAM_METHOD: Final = "/kvstore.session.v1.Session/Stream"
OPEN_TIMEOUT_S: Final = 2.0
FINISH_TIMEOUT_S: Final = 0.1


class StreamUnsupported(KvError):
    """Internal signal that the server has no session API: the call was not sent and must use a unary RPC."""


class Pipeline:
    """Sends a client's calls over the session stream, reconnecting as needed. Bound to one event loop.

    Args:
        context: The client's settings.
        channel: Returns the gRPC channel to an endpoint.
    """

    def __init__(self, context: ClientContext, channel: "Callable[[str], grpc.aio.Channel]") -> None:
        self.loop = asyncio.get_running_loop()
        self._context = context
        self._channel = channel
        self._selector = EndpointSelector(context.endpoints, first=context.preferred, rng=context.rng)
        self._engine = SessionEngine(
            endpoint=self._selector.endpoint,
            stall_timeout_s=context.stall_timeout_s,
            single_endpoint=context.single_endpoint,
            rng=context.rng,
        )
        self._stream: _Stream | None = None  # active, or still opening
        self._leader_stream: _Stream | None = None  # replaces `_stream` once that has drained
        self._reconnect: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._closing_tasks: set[asyncio.Task[None]] = set()
        self._has_connected = False
        self.is_supported = True
        context.cluster.listeners.add(self._on_cluster_changed)

    @property
    def is_open(self) -> bool:
        """Whether a server is connected."""
        return self._engine.is_open

    # Calls

    def submit(self, call: PendingCall) -> None:
        """Queue a call whose future will receive the outcome, or raise `ResourceExhausted` if the queue is full."""
        self._engine.submit(call)
        if call.deadline < self._timer_at:
            self._set_timer(call.deadline)
        stream = self._stream
        if stream is None:
            self._connect()
        elif stream.wakeup is not None:
            stream.wake()

    def abandon(self, call: PendingCall) -> None:
        """Cancel a call. If it has not been sent, it never will be."""
        self._engine.abandon(call)

    async def close(self) -> None:
        """Close the streams and fail all pending calls."""
        if self._stream is not None and self._engine.is_idle:
            await self._stream.finish()
        self._shut_down(closed_failure(self._engine.endpoint), None)
        while self._closing_tasks:
            await asyncio.wait(self._closing_tasks)

    def _shut_down(self, failure: Failure, error: KvError | None) -> None:
        self._context.cluster.listeners.discard(self._on_cluster_changed)
        self._engine.fail_all(failure, error)
        for handle in (self._timer, self._reconnect):
            if handle is not None:
                handle.cancel()
        for stream in (self._stream, self._leader_stream):
            if stream is not None:
                self._drop(stream)
        self._stream = self._leader_stream = self._timer = self._reconnect = None
        self._resolve_futures()

    # Stream events

    def on_opened(self, stream: "_Stream", batch: ServerBatch) -> None:
        """Handle the first message of a stream."""
        if stream is self._leader_stream:
            if not (batch.HasField("leader") and batch.leader.is_this_node):
                self._abort_switch(stream)
                return
            self._engine.pause(self.loop.time())
        else:
            self._context.cluster.observe(batch.header.cluster_id, endpoint=stream.endpoint)
            if stream is self._stream:  # a change of the cluster id drops all streams
                self._activate(stream, batch)
        self._advance()

    def on_batch(self, stream: "_Stream", batch: ServerBatch) -> None:
        """Handle a batch of responses and any leader hint in it."""
        if stream is not self._stream:
            return
        self._engine.on_batch(batch, self.loop.time())
        if batch.HasField("leader"):
            self._follow_leader(batch.leader)
        self._advance()

    def on_failure(self, stream: "_Stream", failure: Failure) -> None:
        """Handle the unexpected end of a stream."""
        if stream is self._leader_stream:
            self._abort_switch(stream)
        elif stream is self._stream:
            if failure.code is Code.UNIMPLEMENTED and not self._has_connected:
                self.is_supported = False
                self._shut_down(failure, failure.as_error(StreamUnsupported))
                return
            self._context.cluster.observe(parse_new_cluster_id(failure), endpoint=stream.endpoint)
            if stream is not self._stream:
                return
            self._fail_over(failure)
            if stream.first_batch is None and failure.code is Code.NOT_FOUND:
                self._engine.on_resume_rejected(failure)
            self._advance()

    def _on_cluster_changed(self, failure: Failure) -> None:
        if self._stream is not None:
            self._drop(self._stream)
            self._stream = None
        self._drop_leader_stream()
        self._engine.on_stream_lost(None, self.loop.time())
        self._engine.on_cluster_changed(failure)
        self._advance()

    def next_batch(self, stream: "_Stream") -> bytes | None:
        """Return the next message for `stream` to write, or None if there is none."""
        if stream is not self._stream:
            return None
        batch = self._engine.take_batch(self.loop.time())
        if batch is None:
            return None
        deadline = self._engine.next_deadline()
        if deadline < self._timer_at:
            self._set_timer(deadline)
        return batch.SerializeToString()

    # Connecting and failover

    def _connect(self) -> None:
        if self._stream is None and self._reconnect is None:
            self._stream = self._open(self._selector.endpoint)

    def _open(self, endpoint: str) -> "_Stream":
        request = self._engine.open_request(self.loop.time())
        request.open.cluster_id = self._context.cluster.id
        open_timeout_s = min(OPEN_TIMEOUT_S, self._context.stall_timeout_s)
        return _Stream(self, endpoint, self._channel(endpoint), request, open_timeout_s=open_timeout_s)

    def _activate(self, stream: "_Stream", first: ServerBatch) -> None:
        self._stream = stream
        self._has_connected = True
        self._selector.on_connected(stream.endpoint)
        self._context.preferred = self._selector.index
        self._engine.on_opened(first.opened, endpoint=stream.endpoint, now=self.loop.time())
        stream.start_writing()
        if first.HasField("leader"):
            self._follow_leader(first.leader)

    def _follow_leader(self, leader: Leader) -> None:
        stream = self._stream
        if stream is None or leader.is_this_node or not leader.node_id or self._leader_stream is not None:
            return
        target = self._selector.leader_address(leader.client_urls, connected=stream.endpoint, now=self.loop.time())
        if target is not None:
            self._leader_stream = self._open(target)

    def _abort_switch(self, stream: "_Stream") -> None:
        self._selector.mark_bad_hint(stream.endpoint, self.loop.time())
        self._leader_stream = None
        self._drop(stream)
        self._engine.resume()
        self._advance()

    def _drop_leader_stream(self) -> None:
        """Cancel a switch to the leader, because its session and the leader hint may be stale."""
        if self._leader_stream is not None:
            self._drop(self._leader_stream)
            self._leader_stream = None

    def _switch_to(self, stream: "_Stream") -> None:
        old, self._leader_stream = self._stream, None
        assert old is not None, "no stream to switch from"
        assert stream.first_batch is not None, "the new stream is not open"
        self._drop(old)
        self._engine.on_stream_lost(None, self.loop.time())
        self._activate(stream, stream.first_batch)

    def _fail_over(self, failure: Failure) -> None:
        stream, self._stream = self._stream, None
        assert stream is not None, "no stream to fail over from"
        self._drop(stream)
        backoff_s = self._selector.on_failure(stream.endpoint)
        self._engine.on_stream_lost(failure, self.loop.time())
        self._drop_leader_stream()
        if backoff_s:
            self._reconnect = self.loop.call_later(backoff_s, self._on_reconnect_timer)

    def _on_reconnect_timer(self) -> None:
        self._reconnect = None
        self._advance()

    def _drop(self, stream: "_Stream") -> None:
        task = stream.stop()
        if task is not asyncio.current_task() and not task.done():
            self._closing_tasks.add(task)
            task.add_done_callback(self._closing_tasks.discard)

    # Engine outputs

    def _advance(self) -> None:
        """Act on the engine's state after an event: switch streams, resolve futures and rearm the timer."""
        engine, now = self._engine, self.loop.time()
        match engine.disconnect_reason(now):
            case None:
                pass
            case DisconnectReason.RENEW_SESSION:
                assert self._stream is not None, "the engine is open without a stream"
                self._drop(self._stream)
                self._stream = None
                self._drop_leader_stream()
                engine.on_stream_lost(None, now)
            case DisconnectReason() as reason:
                self._fail_over(Failure(Code.UNAVAILABLE, reason.value, engine.endpoint))
        if self._leader_stream is not None and self._leader_stream.first_batch is not None and engine.is_drained(now):
            self._switch_to(self._leader_stream)
        self._resolve_futures()
        stream = self._stream
        if stream is None:
            if engine.needs_stream:
                self._connect()
        elif stream.wakeup is not None:
            stream.wake()
        deadline = engine.next_deadline()
        if deadline < self._timer_at:
            self._set_timer(deadline)

    def _resolve_futures(self) -> None:
        for call, result in self._engine.take_results():
            future = call.future
            if not future.done():
                future.set_result(result)
        for call, error in self._engine.take_errors():
            if not call.future.done():
                call.future.set_exception(error)

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self.loop.call_at(at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self._engine.tick(self.loop.time())
        self._advance()


class _Stream:
    """One session RPC with a reader task and a writer task. Reports events to the pipeline until stopped."""

    def __init__(
        self,
        pipeline: Pipeline,
        endpoint: str,
        channel: "grpc.aio.Channel",
        open_request: ClientBatch,
        *,
        open_timeout_s: float,
    ) -> None:
        self._open_timeout_s = open_timeout_s
        self.endpoint = endpoint
        self.first_batch: ServerBatch | None = None
        self.wakeup: asyncio.Future[None] | None = None  # set while the writer is idle
        self._pipeline = pipeline
        self._channel = channel
        self._stopped = False
        self._writer: asyncio.Task[None] | None = None
        self._call: StreamCall | None = None
        self._reader = asyncio.create_task(self._run(open_request.SerializeToString()))

    def wake(self) -> None:
        wakeup, self.wakeup = self.wakeup, None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)

    def start_writing(self) -> None:
        call = self._call
        assert call is not None, "the stream is not open"
        assert self._writer is None, "the writer is already running"
        self._writer = asyncio.create_task(self._write(call))

    async def finish(self) -> None:
        """Close an idle stream gracefully. Cancelling it could leave gRPC events that fire after the loop closes."""
        self._stopped = True
        if self._writer is not None:
            self._writer.cancel()
        if self._call is not None:
            with suppress(grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError):
                await self._call.done_writing()
            await asyncio.wait([self._reader], timeout=FINISH_TIMEOUT_S)

    def stop(self) -> "asyncio.Task[None]":
        """Cancel the RPC and return the reader task, which will finish shortly."""
        self._stopped = True
        for task in (self._writer, self._reader):
            if task is not None and task is not asyncio.current_task():
                task.cancel()
        if self._call is not None:
            self._call.cancel()
        return self._reader

    async def _run(self, open_request: bytes) -> None:
        try:
            failure = await self._read(open_request)
        except asyncio.CancelledError:
            if self._stopped:
                return
            raise
        except TimeoutError:
            failure = Failure(Code.UNAVAILABLE, "timed out opening a session", self.endpoint)
        except grpc.RpcError as error:
            failure = to_failure(error, endpoint=self.endpoint)
        except DecodeError as error:
            failure = Failure(Code.INTERNAL, f"malformed response: {error}", self.endpoint)
        except KeyError as status:  # grpc.aio raises this for an unknown status code
            failure = Failure(Code.UNKNOWN, f"status {status}", self.endpoint)
        except (grpc.aio.BaseError, asyncio.InvalidStateError):  # the call or its channel was closed meanwhile
            failure = Failure(Code.UNAVAILABLE, "the connection was closed", self.endpoint)
        except Exception as error:
            logger.exception("session stream failed", extra={"endpoint": self.endpoint})
            failure = Failure(Code.INTERNAL, f"internal error: {error!r}", self.endpoint)
        if not self._stopped:
            self._pipeline.on_failure(self, failure)

    async def _read(self, open_request: bytes) -> Failure:
        """Open the session and read until the stream ends."""
        async with asyncio.timeout(self._open_timeout_s):
            call: StreamCall = self._channel.stream_stream(STREAM_METHOD, None, None)(None, wait_for_ready=False)
            self._call = call
            with suppress(asyncio.InvalidStateError):  # the RPC already ended; the read returns its status
                await call.write(open_request)
            payload = await call.read()
        while isinstance(payload, bytes):  # anything else is EOF
            batch = ServerBatch.FromString(payload)
            if self.first_batch is None:
                if not batch.HasField("opened"):
                    return Failure(Code.INTERNAL, "no session was opened", self.endpoint)
                self.first_batch = batch
                self._pipeline.on_opened(self, batch)
            self._pipeline.on_batch(self, batch)
            if self._stopped:
                break
            payload = await call.read()
        return Failure(Code.UNAVAILABLE, "the server ended the stream", self.endpoint)

    async def _write(self, call: StreamCall) -> None:
        try:
            while True:
                payload = self._pipeline.next_batch(self)
                if payload is None:
                    self.wakeup = asyncio.get_running_loop().create_future()
                    await self.wakeup
                else:
                    await call.write(payload)
        except (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError):
            return  # the reader reports the failure
