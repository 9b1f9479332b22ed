"""The path of a unary gRPC call that has arrived complete: it joins a batch, whose task admits, parses and answers it.

A batch has the calls with equal headers that arrive before its task starts, which may be just one. They share a
deadline, and a slot or a read index. Applications tend to have many connections with one call each, so such calls are
batched across the connections of a caller. A cancelled call may still be executed, unless its whole batch is cancelled.
"""

import asyncio
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, Protocol

from google.protobuf.message import DecodeError
from kvproto.status import Code

from kvstore.api import BATCH_BYTES_MAX, BATCH_REQUESTS_MAX, ApiError, Caller, Context, Method
from kvstore.api.frontend.admission import REQUEST_COPIES, Dispatcher, is_flat, malformed, must_wait_to_parse
from kvstore.api.method import BatchResponses
from kvstore.api.metrics import Measurement
from kvstore.callers import Account
from kvstore.net.http2 import RequestHeaders

CALL_BYTES: Final = 1024
"""The memory of a call apart from its message. It covers the further copies of a small request."""
FLUSH_THRESHOLD_BYTES: Final = 64 << 10
"""A larger response is flushed at once, to bring its account up to date."""

_connection, _caller, _request = attrgetter("connection"), attrgetter("connection.caller"), attrgetter("request")


class Connection(Protocol):
    """What a batch needs of the `GrpcConnection` on which a call arrived, where these are described."""

    account: Account
    caller: Caller
    handlers: "dict[int, asyncio.Task[None] | Batch]"
    call_bytes: int
    batched_metadata: object

    def context(self, headers: RequestHeaders, account: Account | None = None) -> Context:
        """Return the context for a call."""

    def finish(self, call: "Call", response: bytes | list[bytes] | ApiError | None) -> bool:
        """Release a call, and return whether its client was still waiting."""

    def count_buffers(self) -> None:
        """Update the account."""

    def flush(self) -> None:
        """Write the output now."""

    def flush_soon(self) -> None:
        """Write the output in the next event loop pass."""


@dataclass(slots=True)
class Call:
    """A unary call. Even if it is cancelled, its connection is charged `held_bytes` for as long as a batch has it."""

    connection: Connection
    stream_id: int
    message: bytes
    held_bytes: int
    request: Any = None  # once it is parsed


class Batch:
    """Calls of one method, and the task that serves them.

    Args:
        context: That of the first call. For several connections, its account is the caller's shared one.
        key: Until the task starts, `dispatcher.open_batches` has the batch under this key.
    """

    def __init__(
        self, dispatcher: Dispatcher, method: Method, headers: RequestHeaders, context: Context, key: Hashable = None
    ) -> None:
        self.headers = headers
        self._dispatcher = dispatcher
        self._method = method
        self._context = context
        self._calls: list[Call] = []  # those that have not been answered
        self._awaited_count = 0  # those of them that have not been cancelled
        self._is_batchable = False  # whether they are for the batch handler; otherwise there is one, for the ordinary
        self._has_started = False
        self._task: asyncio.Task[None] | None = context.account.spawn(self._run(key))

    def add(self, call: Call) -> None:
        """Add a call, before the task starts."""
        self._calls.append(call)
        self._awaited_count += 1
        call.connection.handlers[call.stream_id] = self

    def cancel_one(self) -> "asyncio.Task[None] | None":
        """Note that a call was cancelled. If it was the last one, end the task and return it."""
        self._awaited_count -= 1
        if self._awaited_count or self._task is None:
            return None
        if self._has_started:  # otherwise it ends by itself, unless another call joins
            self._task.cancel()
        return self._task

    async def _run(self, key: Hashable) -> None:
        dispatcher, method, context, calls = self._dispatcher, self._method, self._context, self._calls
        dispatcher.open_batches.pop(key, None)
        self._has_started = True
        measurement, count = None, 0
        try:
            if not self._awaited_count:
                return
            if calls[0].request is None:
                if context.account is calls[0].connection.account:  # only connections that were admitted share a batch
                    await self._admit()
                self._parse()
            if not (count := len(calls)):
                return
            dispatcher.requests_in_flight += count
            measurement = dispatcher.metrics.measure(method.path, context, count)
            dispatcher.check_not_stopping(method)
            while self._is_batchable and calls:
                assert method.batch_handler is not None
                context.callers = list(map(_caller, calls))
                self._respond(await method.batch_handler.handle(list(map(_request, calls)), context), measurement)
            if calls:
                assert method.handler is not None
                response = await method.handler(calls[0].request, context)
                encoded = response if isinstance(response, list) else response.SerializeToString()
                calls[0].connection.flush_soon()
                calls[0].connection.finish(calls.pop(), encoded)
            measurement.end(measurement.pending)
        except Exception as error:
            self._fail(calls, error, measurement)
        finally:
            dispatcher.requests_in_flight -= count
            self._task = None  # a reference cycle would keep the task's frames alive
            if measurement is not None and measurement.pending:
                measurement.end(measurement.pending, Code.CANCELLED)
            while calls:
                calls[-1].connection.finish(calls.pop(), None)

    async def _admit(self) -> None:
        account = self._context.account
        await self._dispatcher.admit(self._method, self._context)
        if account.scheduler.is_under_pressure and self._must_wait(self._calls[0]):
            await account.wait_until(account.can_parse_large_request, blocks_input=True)

    def _must_wait(self, call: Call) -> bool:
        return must_wait_to_parse(self._method, call.message, self.headers.encoding, call.connection.account)

    def _parse(self) -> None:
        """Parse the calls that fit into a batch and a slice, and move the rest to new batches."""
        account = self._context.account
        arrived = self._calls[:]
        self._calls.clear()
        # Small requests with only scalars are the usual ones. They need no precautions, and no look at the clock.
        plain_bytes_max = CALL_BYTES // REQUEST_COPIES if is_flat(self._method.request_class.DESCRIPTOR) else -1
        authenticator, handler = self._method.authenticator, self._method.batch_handler
        permits = authenticator.permission_check(handler, self._context) if authenticator and handler else None
        postponed: dict[Account, Batch] = {}
        remaining = iter(arrived)
        for call in remaining:
            connection = call.connection
            if call.stream_id not in connection.handlers:  # it was cancelled
                connection.finish(call, None)
            elif not self._has_space(len(call.message)):
                self._postpone(call, account, postponed)
                break
            elif account.scheduler.is_under_pressure and self._must_wait(call):
                self._postpone(call, connection.account, postponed)
                if connection.account is account:  # in a shared batch, the other connections need not wait with it
                    break
            else:
                is_plain = len(call.message) <= plain_bytes_max and type(call.message) is bytes
                is_accepted = self._parse_and_route(call, permits, is_plain=is_plain, is_alone=len(arrived) == 1)
                was_cheap = is_plain and is_accepted
                if not was_cheap and account.is_slice_over():
                    break
        for call in remaining:  # all that are behind a `break` follow in a later batch, which keeps their order
            if call.stream_id in call.connection.handlers:
                self._postpone(call, account, postponed)
            else:
                call.connection.finish(call, None)
        self._awaited_count = len(self._calls)

    def _has_space(self, size: int) -> bool:
        """Return whether one more request of `size` bytes fits. The first always does."""
        count = len(self._calls)
        return not count or (count < BATCH_REQUESTS_MAX and self._context.request_bytes + size <= BATCH_BYTES_MAX)

    def _postpone(self, call: Call, payer: Account, postponed: "dict[Account, Batch]") -> None:
        """Move a call that is not parsed yet to a later batch of `payer`."""
        if payer not in postponed:
            context = call.connection.context(self.headers, payer)
            postponed[payer] = Batch(self._dispatcher, self._method, self.headers, context)
        postponed[payer].add(call)

    def _parse_and_route(
        self, call: Call, permits: Callable[[Any], bool | None] | None, *, is_plain: bool, is_alone: bool
    ) -> bool:
        """Parse a call or answer it with an error, and return whether the batch handler accepts it.

        Any other request needs a task to itself, in the account of its connection.
        """
        connection, method = call.connection, self._method
        try:
            if is_plain:
                call.request = method.request_class.FromString(call.message)
                size = len(call.message)
            else:
                size = self._parse_and_charge(call)
            fits = size <= self._dispatcher.request_bytes_max and (is_plain or self._has_space(size))
            is_accepted = (
                fits
                and method.batch_handler is not None
                and (permits is None or permits(call.request) is True)  # first, because `accepts` looks at stored data
                and method.batch_handler.accepts(call.request)
            )
        except Exception as error:
            self._fail([call], malformed(error) if isinstance(error, DecodeError) else error)
            return False
        connection.batched_metadata = self.headers.metadata if is_accepted else None
        has_own_task = is_alone and self._context.account is connection.account
        if is_accepted or has_own_task:
            self._calls.append(call)
            self._is_batchable = is_accepted
            self._context.request_bytes += size
        else:
            context = connection.context(self.headers)
            context.request_bytes = size
            Batch(self._dispatcher, method, self.headers, context).add(call)
        return is_accepted

    def _parse_and_charge(self, call: Call) -> int:
        """Set the call's request, charge its connection for that, and return its size once it is inflated."""
        connection = call.connection
        call.request, size, parsed_bytes = self._dispatcher.parse(
            self._method, call.message, self.headers.encoding, connection.account
        )
        parsed_bytes += (REQUEST_COPIES - 1) * size
        call.held_bytes += parsed_bytes
        connection.call_bytes += parsed_bytes
        connection.count_buffers()
        return size

    def _respond(self, responses: BatchResponses, measurement: Measurement) -> None:
        """Answer as many calls as there are responses."""
        calls, done = self._calls, 0
        try:
            for call, response in zip(calls, responses, strict=False):
                if isinstance(response, ApiError):
                    measurement.end(1, response.code)
                done += 1
                self._awaited_count -= call.connection.finish(call, response)
        finally:
            for connection in dict.fromkeys(map(_connection, calls[:done])):
                connection.flush()  # do not defer this: a disk write may be about to block the event loop
            del calls[:done]

    def _fail(self, calls: list[Call], error: Exception, measurement: Measurement | None = None) -> None:
        """Answer `calls` with an error, and empty that list."""
        measurement = measurement or self._dispatcher.metrics.measure(self._method.path, self._context, len(calls))
        api_error = self._dispatcher.to_api_error(error, self._method.path)
        measurement.end(len(calls), api_error.code)
        measurement.end(measurement.pending)  # those that were answered before
        for call in calls:
            call.connection.finish(call, api_error)
        calls.clear()
