"""What both clients are made of: connections, the session's stream, and calls that travel alone. On one event loop.

A call takes the stream where the server has it, and travels alone, as any client of etcd sends it, where it does not:
then for good, for every later call too. Calls about one endpoint, and requests too large to share a stream, always
travel alone.
"""

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

import grpc
import grpc.aio
from kvproto.etcd.rpc_pb2 import LeaseRevokeResponse

from kvclient import _calls
from kvclient._calls import Call
from kvclient._retry import Attempt, Failure, error_of, new_cluster_id
from kvclient._session.pipeline import Pipeline, StreamUnsupported
from kvclient._transport import Shell, answer_of, closed_failure, failure_of
from kvclient.errors import ClientClosed, Code
from kvclient.results import EndpointStatus

__all__ = ["Core", "StreamUnsupported"]

T = TypeVar("T")


class Core:
    """``pipelined``: try the stream at all."""

    def __init__(self, shell: Shell, *, pipelined: bool) -> None:
        self.shell = shell
        self._pipelined = pipelined
        self._pipeline: Pipeline | None = None
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    def pipeline(self) -> Pipeline | None:
        """The stream, or None where calls travel alone. Raises ``ClientClosed``."""
        pipeline = self._pipeline
        if pipeline is None:
            if self._closed:
                raise ClientClosed
            if not self._pipelined:
                return None
            pipeline = self._pipeline = Pipeline(self.shell, self.channel)
        return pipeline if pipeline.is_supported else None

    @property
    def is_open(self) -> bool:
        """Whether the stream is open. Whoever asks from another thread gets an answer that may be old."""
        pipeline = self._pipeline
        return pipeline is not None and pipeline.is_open

    async def run_alone(self, call: Call[T], timeout_s: float | None, *, cluster_id: int = 0) -> T:
        """Execute a call as a unary RPC, with retries where they are safe.

        Args:
            call: The request.
            timeout_s: Time for all attempts; None for the client's default.
            cluster_id: The only cluster that may execute the call. With 0, a write is restricted to the cluster that
                the client last heard from and a read is unrestricted.

        Returns:
            The call's result.

        Raises:
            KvError: If the call fails; `ClusterChanged` if it reaches another cluster.
        """
        cluster = self.shell.cluster
        required_id = cluster_id or (0 if call.is_read else cluster.id)
        attempts = self.shell.attempts(call, timeout_s=timeout_s)
        attempt = attempts.first()
        try:
            while True:
                if attempt.pause_s:
                    await asyncio.sleep(attempt.pause_s)
                answer = await self.send(call, attempt, cluster_id=required_id)
                result = answer if isinstance(answer, Failure) else attempts.result_in(answer)
                if not isinstance(result, Failure):
                    if call.needs_leader and isinstance(answer, bytes):
                        # etcd ignores the restriction. A write that it has applied must not be reported as failed.
                        expected = required_id if call.is_read else 0
                        cluster.observe(_cluster_id_in(answer), endpoint=attempt.endpoint, expected=expected)
                    return result
                cluster.observe(new_cluster_id(result), endpoint=attempt.endpoint)
                attempt = attempts.failed(result, now=time.monotonic())
        finally:
            self.shell.preferred = attempts.preferred

    async def statuses(self, timeout_s: float) -> tuple[EndpointStatus, ...]:
        """What each endpoint says about itself, asked all at once."""

        async def status_of(endpoint: str) -> EndpointStatus:
            answer = await self.ask(_calls.status(endpoint), endpoint, timeout_s)
            return EndpointStatus(endpoint, error_of(answer)) if isinstance(answer, Failure) else answer

        return tuple(await asyncio.gather(*map(status_of, self.shell.endpoints)))

    async def ask(self, call: Call[T], endpoint: str, timeout_s: float) -> T | Failure:
        """Ask this endpoint once, because nobody else can answer: so a failure is news of it too."""
        answer = await self.send(call, Attempt(endpoint, pause_s=0.0, timeout_s=timeout_s))
        if isinstance(answer, Failure):
            return answer
        try:
            return call.decode(answer)
        except ValueError as unreadable:
            return Failure(Code.INTERNAL, f"unreadable answer: {unreadable}", endpoint)

    async def send(self, call: Call[T], attempt: Attempt, *, cluster_id: int = 0) -> bytes | Failure:
        """Send once. grpc's exceptions end here: what is raised later does not even have them as its context."""
        metadata = (*call.metadata, ("kvstore-cluster-id", f"{cluster_id:x}")) if cluster_id else call.metadata
        try:
            method = self.channel(attempt.endpoint).unary_unary(call.method, None, None)  # None: bytes as they are
            sent = method(call.payload, timeout=attempt.timeout_s, metadata=metadata, wait_for_ready=False)
            return answer_of(await sent, endpoint=attempt.endpoint)
        except grpc.RpcError as error:
            return failure_of(error, endpoint=attempt.endpoint)
        except asyncio.CancelledError:
            # Closing the client cancels its calls: then this is news about the call, not a wish to end the task.
            task = asyncio.current_task()
            if not self._closed or (task is not None and task.cancelling()):
                raise
            return closed_failure(attempt.endpoint)
        except KeyError as status:  # how grpc.aio, unlike grpc, takes a status that it has no name for
            return Failure(Code.UNKNOWN, f"status {status}", attempt.endpoint)
        except grpc.aio.UsageError:  # how grpc says that the channel has been closed meanwhile
            pass
        raise ClientClosed

    def channel(self, endpoint: str) -> grpc.aio.Channel:
        """The connection to an endpoint, made when first needed. Raises ``ClientClosed``."""
        if self._closed:
            raise ClientClosed
        channel = self._channels.get(endpoint)
        if channel is None:
            channel = self._channels[endpoint] = grpc.aio.insecure_channel(endpoint, options=self.shell.channel_options)
        return channel

    def spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """A task that is cancelled when the client is closed, if not before. Raises ``ClientClosed``."""
        if self._closed:
            work.close()
            raise ClientClosed
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Ends all calls and tasks with an error, and closes the connections."""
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


def _cluster_id_in(response: bytes) -> int:
    """Read the cluster id of any etcd response: all have the header as field 1, and this type has no other field."""
    return LeaseRevokeResponse.FromString(response).header.cluster_id
