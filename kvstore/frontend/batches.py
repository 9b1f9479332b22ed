"""Runs a method's `BatchHandler` for the calls of one connection, or for those of several connections of one caller.

Applications tend to have many connections with one call each. Sharing a task, a deadline and a log entry makes such
calls as cheap as those that arrive together on one connection.
"""

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Final, Protocol

from google.protobuf.message import Message

from kvstore.api import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, ApiError, Caller, Context, Method
from kvstore.callers import Account
from kvstore.frontend.admission import Dispatcher

FLUSH_THRESHOLD_BYTES: Final = 64 << 10
"""A larger response is flushed at once, to bring its account up to date."""


class Connection(Protocol):
    """What a batch needs from the connection of each call. `GrpcConnection` documents the members."""

    account: Account
    caller: Caller
    respond: Callable[[int, bytes], None]

    def send_error(self, stream_id: int, api_error: ApiError) -> None:
        """End a call with an error."""

    def flush(self) -> None:
        """Write the responses to the socket."""

    def forget_task(self, stream_id: int) -> None:
        """Note that a call can no longer be cancelled."""


async def serve_batch(
    dispatcher: Dispatcher,
    method: Method,
    context: Context,
    *,
    connections: Sequence[Connection],
    stream_ids: Sequence[int],
    requests: Sequence[Message],
) -> None:
    """Run the batch handler, and answer each request on its connection. The three sequences have an item per call."""
    assert method.batch_handler is not None, f"{method.path} has no batch handler"
    count, completed = len(requests), 0
    with dispatcher.metrics.measure(method.path, context, count) as measurement:
        dispatcher.requests_in_flight += count
        try:
            dispatcher.check_not_stopping(method)
            while (first := completed) < count:
                for response in await method.batch_handler.handle(requests[first:], context):
                    connection, stream_id = connections[completed], stream_ids[completed]
                    completed += 1
                    if isinstance(response, ApiError):
                        measurement.end(count=1, code=response.code)
                        connection.send_error(stream_id, response)
                        continue
                    connection.respond(stream_id, response)
                    is_last = completed == count or connections[completed] is not connection
                    if is_last or len(response) > FLUSH_THRESHOLD_BYTES:
                        connection.flush()  # do not defer this: a disk write may be about to block the event loop
                if completed < count:
                    connections[completed - 1].flush()
                    context.callers = context.callers[completed - first :]
        except Exception as error:
            api_error = dispatcher.to_api_error(error, method.path)
            measurement.end(count - completed, api_error.code)
            for connection, stream_id in zip(connections[completed:], stream_ids[completed:], strict=True):
                connection.send_error(stream_id, api_error)
        finally:
            dispatcher.requests_in_flight -= count


class SharedBatch:
    """Calls with equal headers and identities, which may join until its task starts in the next event loop pass.

    The task runs in the caller's shared account, so that no connection pays for its neighbours' time. Each connection
    holds the memory of its own call until the task ends, even if it cancels the call.

    Args:
        key: Its key in `dispatcher.open_batches`.
        context: That of the first call.
    """

    def __init__(self, dispatcher: Dispatcher, key: Hashable, method: Method, context: Context) -> None:
        self._connections: list[Connection] = []
        self._stream_ids: list[int] = []
        self._requests: list[Message] = []
        self._held_bytes: list[int] = []
        self._size = self._cancelled = 0
        self._has_started = False
        dispatcher.open_batches[key] = self
        context.account = context.account.scheduler.shared_account(context.account.caller)
        self._task: asyncio.Task[None] | None = context.account.spawn(self._run(dispatcher, key, method, context))

    def has_room_for(self, size: int) -> bool:
        """Return whether a request of `size` bytes keeps the batch within the limits of a batch handler."""
        return len(self._requests) < BATCH_REQUESTS_MAX and self._size + size <= BATCH_BYTES_MAX

    def add(self, connection: Connection, stream_id: int, request: Message, *, size: int, held_bytes: int) -> None:
        """Add a call whose request has `size` bytes when it is encoded, and charge its connection `held_bytes`."""
        self._connections.append(connection)
        self._stream_ids.append(stream_id)
        self._requests.append(request)
        self._held_bytes.append(held_bytes)
        self._size += size
        connection.account.hold(held_bytes)

    def cancel_one(self) -> "asyncio.Task[None] | None":
        """Note that a call was cancelled. If it was the last one, end the task and return it."""
        self._cancelled += 1
        if self._task is None or self._cancelled < len(self._requests):
            return None
        if self._has_started:  # otherwise it ends by itself, unless another call joins
            self._task.cancel()
        return self._task

    async def _run(self, dispatcher: Dispatcher, key: Hashable, method: Method, context: Context) -> None:
        self._has_started = True
        if dispatcher.open_batches.get(key) is self:
            del dispatcher.open_batches[key]
        connections, stream_ids = self._connections, self._stream_ids
        context.request_bytes, context.callers = self._size, [connection.caller for connection in connections]
        try:
            if self._cancelled < len(connections):
                await serve_batch(
                    dispatcher, method, context, connections=connections, stream_ids=stream_ids, requests=self._requests
                )
        finally:
            self._task = None  # a reference cycle would keep the requests alive
            for connection, stream_id, held_bytes in zip(connections, stream_ids, self._held_bytes, strict=True):
                connection.forget_task(stream_id)
                connection.account.hold(-held_bytes)
