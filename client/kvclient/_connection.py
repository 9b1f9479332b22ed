"""Connection management and unary RPCs, shared by both clients.

Key-value calls use the session stream if the server supports it; otherwise the client permanently falls back to
standard etcd unary RPCs. All other calls, and requests too large for a batch, are always unary.

The session stream is kvstore's RPC for batched, exactly-once calls. A `Pipeline` drives it.
"""

import asyncio
import time
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

import grpc
import grpc.aio
from kvproto.etcd.rpc_pb2 import LeaseRevokeResponse

from kvclient import _calls
from kvclient._calls import Call
from kvclient._retry import Attempt, Failure, parse_new_cluster_id, to_error
from kvclient._session.pipeline import Pipeline
from kvclient._transport import ClientContext, closed_failure, remaining_s, to_failure
from kvclient.errors import ClientClosed, Code, KvError
from kvclient.results import EndpointStatus

T = TypeVar("T")


class ConnectionManager:
    """Owns a client's gRPC channels, session pipeline and background tasks. Bound to one event loop.

    Args:
        context: The client's settings.
        pipelined: Whether to try the session stream.
    """

    def __init__(self, context: ClientContext, *, pipelined: bool) -> None:
        self.context = context
        self._pipelined = pipelined
        self._pipeline: Pipeline | None = None
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def pipeline(self) -> Pipeline | None:
        """Return the pipeline, or None if calls must be unary. Raises `ClientClosed` after `close`."""
        pipeline = self._pipeline
        if pipeline is None:
            if self._closed:
                raise ClientClosed
            if not self._pipelined:
                return None
            pipeline = self._pipeline = Pipeline(self.context, self.channel)
        return pipeline if pipeline.is_supported else None

    @property
    def is_open(self) -> bool:
        """Whether the session stream is open. May be stale when read from another thread."""
        pipeline = self._pipeline
        return pipeline is not None and pipeline.is_open

    async def run_unary(self, call: Call[T], timeout_s: float | None, *, cluster_id: int = 0, hedge: bool = False) -> T:
        """Execute a call as a unary RPC, with retries where they are safe.

        Args:
            call: The request.
            timeout_s: Time for all attempts; None for the client's default.
            cluster_id: The only cluster that may execute the call. With 0, a write is restricted to the cluster that
                the client saw last and a read is unrestricted.
            hedge: For reads only. Keep a slow attempt running while the next endpoint is tried, and use its response.

        Returns:
            The call's result.

        Raises:
            KvError: If the call fails; `ClusterChanged` if it reaches another cluster.
        """
        cluster = self.context.cluster
        required_id = cluster_id or (0 if call.is_read else cluster.id)
        retries = self.context.new_retry_state(is_read=call.is_read, timeout_s=timeout_s)
        attempt = retries.first()
        running: dict[asyncio.Task[bytes | Failure], str] = {}
        try:
            while True:
                if attempt.backoff_s:
                    await asyncio.sleep(attempt.backoff_s)
                if hedge:
                    patient = replace(attempt, timeout_s=remaining_s(retries.deadline, time.monotonic()))
                    running[asyncio.create_task(self._send(call, patient, cluster_id=required_id))] = attempt.endpoint
                    response, attempt = await _first_response(running, attempt)
                else:
                    response = await self._send(call, attempt, cluster_id=required_id)
                result = _decode(call, response, attempt.endpoint)
                if not isinstance(result, Failure):
                    if call.needs_leader and isinstance(response, bytes):
                        # etcd ignores the restriction. A write that it has applied must not be reported as failed.
                        expected = required_id if call.is_read else 0
                        cluster.observe(_parse_cluster_id(response), endpoint=attempt.endpoint, expected=expected)
                    return result
                cluster.observe(parse_new_cluster_id(result), endpoint=attempt.endpoint)
                attempt = retries.next_attempt(result, now=time.monotonic())
        finally:
            self.context.preferred = retries.preferred
            if running:
                for task in running:
                    task.cancel()
                await asyncio.gather(*running, return_exceptions=True)

    async def fetch_statuses(self, timeout_s: float) -> tuple[EndpointStatus, ...]:
        """Fetch the status of all endpoints concurrently."""

        async def fetch_status(endpoint: str) -> EndpointStatus:
            response = await self.call_endpoint(_calls.status(endpoint), endpoint, timeout_s)
            return EndpointStatus(endpoint, to_error(response)) if isinstance(response, Failure) else response

        return tuple(await asyncio.gather(*map(fetch_status, self.context.endpoints)))

    async def call_endpoint(self, call: Call[T], endpoint: str, timeout_s: float) -> T | Failure:
        """Send `call` to one specific endpoint, without retries."""
        response = await self._send(call, Attempt(endpoint, backoff_s=0.0, timeout_s=timeout_s))
        return _decode(call, response, endpoint)

    async def _send(self, call: Call[T], attempt: Attempt, *, cluster_id: int = 0) -> bytes | Failure:
        """Make one attempt. Failures are returned, so that no gRPC exception is chained to a `KvError`."""
        metadata: tuple[tuple[str, str], ...] = _calls.REQUIRE_LEADER if call.needs_leader else ()
        if call.error_details:
            metadata += (("kvstore-error-details", "true"),)
        if cluster_id:
            metadata += (("kvstore-cluster-id", f"{cluster_id:x}"),)
        try:
            method = self.channel(attempt.endpoint).unary_unary(call.method, None, None)  # no serializers: raw bytes
            request = call.request.SerializeToString()
            response: bytes | None = await method(
                request, timeout=attempt.timeout_s, metadata=metadata, wait_for_ready=False
            )
            if response is None:  # contrary to grpc's type hints
                return Failure(Code.INTERNAL, "status OK without a response message", attempt.endpoint)
            return response
        except grpc.RpcError as error:
            return to_failure(error, endpoint=attempt.endpoint)
        except asyncio.CancelledError:
            # Closing the client cancels its RPCs. That fails the call but must not cancel the caller's task.
            task = asyncio.current_task()
            if not self._closed or (task is not None and task.cancelling()):
                raise
            return closed_failure(attempt.endpoint)
        except KeyError as status:  # grpc.aio raises this for an unknown status code
            return Failure(Code.UNKNOWN, f"status {status}", attempt.endpoint)
        except grpc.aio.UsageError:  # the channel was closed
            pass
        raise ClientClosed

    def channel(self, endpoint: str) -> grpc.aio.Channel:
        """Return the channel to `endpoint`, creating it on first use. Raises `ClientClosed` after `close`."""
        if self._closed:
            raise ClientClosed
        channel = self._channels.get(endpoint)
        if channel is None:
            if not self._channels and self.context.refresh_interval_s is not None:
                self.spawn(self._follow_members(self.context.refresh_interval_s))
            channel = self._channels[endpoint] = grpc.aio.insecure_channel(
                endpoint, options=self.context.channel_options
            )
        return channel

    async def _follow_members(self, interval_s: float) -> None:
        """Refresh the endpoints until `close`. The read is linearizable, so a lagging node cannot undo an update."""
        with suppress(asyncio.CancelledError):  # a stored traceback would keep connections alive
            while not self._closed:
                with suppress(KvError):
                    self.context.follow(await self.run_unary(_calls.members(with_details=False), None))
                await asyncio.sleep(interval_s)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task that `close` will cancel. Raises `ClientClosed` after `close`."""
        if self._closed:
            coroutine.close()
            raise ClientClosed
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Cancel background tasks, fail pending calls and close all channels."""
        self._closed = True
        for task in self._tasks:
            task.cancel()
        while self._tasks:
            await asyncio.wait(self._tasks)
        pipeline, self._pipeline = self._pipeline, None
        if pipeline is not None:
            await pipeline.close()
        channels = list(self._channels.values())
        self._channels.clear()
        await asyncio.gather(*(channel.close(grace=None) for channel in channels))


def _decode(call: Call[T], response: bytes | Failure, endpoint: str) -> T | Failure:
    """Parse a response. A malformed one becomes an INTERNAL failure, which leaves a write's outcome unknown."""
    if isinstance(response, Failure):
        return response
    try:
        return call.decode(response)
    except ValueError as error:
        return Failure(Code.INTERNAL, f"malformed response: {error}", endpoint)


def _parse_cluster_id(response: bytes) -> int:
    """Read the cluster id of any etcd response: all have the header as field 1, and this type has no other field."""
    return LeaseRevokeResponse.FromString(response).header.cluster_id


async def _first_response(
    running: dict[asyncio.Task[bytes | Failure], str], newest: Attempt
) -> tuple[bytes | Failure, Attempt]:
    """Remove the first of the `running` attempts to finish, and return its outcome. Time out when `newest` would."""
    done, _ = await asyncio.wait(running, timeout=newest.timeout_s, return_when=asyncio.FIRST_COMPLETED)
    if not done:
        return Failure(Code.DEADLINE_EXCEEDED, "Deadline Exceeded", newest.endpoint), newest
    task = min(done, key=lambda task: isinstance(task.result(), Failure))
    return task.result(), replace(newest, endpoint=running.pop(task))
