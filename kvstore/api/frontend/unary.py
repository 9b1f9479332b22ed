"""Serves unary calls in batches. A gRPC or JSON call joins a batch once its whole request has arrived.

For a small request, creating a task, setting a deadline and waking the task would cost more than the request itself. So
calls share this work. A *batch* consists of the calls with equal headers that arrive before the batch's task starts;
often that is a single call. The task decodes the requests, runs the handler and encodes the answers.

A call that would delay the other calls of its batch moves to a batch of its own, in `CallBatch.separate`. This can
happen at two stages:

- During decoding. A call moves if its method has no handler for whole batches (`Method.batch_handler`), or if the
  batch's requests together have grown too large. In a batch with calls of several connections, a call also moves if it
  must wait for memory.
- In `kvstore.api.pipeline`. A call moves before a slow step, such as a scan, a dry run or the full check of
  permissions.

Whether a call must move cannot be decided when it arrives, for two reasons. First, the decision depends on the request,
which may be parsed only after the call has been authenticated. Second, whether a step is slow depends on the stored
values, the permissions and the free memory at the time of that step. Until it moves, a call shares the batch's login
check and read index.

A cancelled call may still be executed, unless its whole batch is cancelled.
"""

import asyncio
from collections import deque
from collections.abc import Hashable
from dataclasses import replace
from typing import Final, Protocol

from google.protobuf.message import DecodeError, Message
from kvproto.status import Code

from kvstore.api import ApiError, Caller, Context, Method
from kvstore.api.frontend.admission import (
    ANONYMOUS_MESSAGE_BYTES_MAX,
    REQUEST_COPIES,
    Dispatcher,
    is_flat,
    malformed,
    must_wait_to_parse,
)
from kvstore.api.metrics import Measurement
from kvstore.api.request import Outcome, RemainingSteps, Request
from kvstore.callers import Account
from kvstore.net.http2 import RequestHeaders

BATCH_CALLS_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1 << 20
CALL_BYTES: Final = 1024
"""The memory that is charged for a call in addition to its encoded request.

For a small request, this amount also covers the decoded copies of the request.
"""


class Connection(Protocol):
    """The members of `GrpcConnection` and `HttpConnection` that a batch uses. They are documented there."""

    account: Account
    caller: Caller
    handlers: "dict[int, asyncio.Task[None] | CallBatch]"
    call_bytes: int

    def context(self, headers: RequestHeaders) -> Context:
        """Return the context for a call."""

    def finish(self, call: "Call", response: bytes | list[bytes] | ApiError | None) -> bool:
        """Release a call and send its response. Return whether its client was still waiting."""

    def count_buffers(self) -> None:
        """Charge the account for the connection's buffers and for `call_bytes`."""

    def flush(self) -> None:
        """Write the responses that `finish` has not written."""


class Call(Request[Message]):
    """A unary call of any method. Its request is in protobuf's encoding, unless a subclass overrides `parse`.

    Attributes:
        data: The request as it arrived.
        message: The decoded request. None before the batch has decoded it, and after the call has finished.
        held_bytes: The memory that the connection is charged for the call. Cancelling the call does not end the charge;
            only `CallBatch.finish` does.
    """

    __slots__ = ("batch", "connection", "data", "held_bytes", "message", "size_bytes", "stream_id")
    batch: "CallBatch"
    message: Message | None  # type: ignore[assignment] # a handler gets the call only while it has a message

    def __init__(self, connection: Connection, stream_id: int, data: bytes, held_bytes: int) -> None:
        self.connection = connection
        self.stream_id = stream_id
        self.data = data
        self.held_bytes = held_bytes
        self.message = None
        self.size_bytes = 0

    def parse(self, dispatcher: Dispatcher, method: Method, *, is_plain: bool) -> int:
        """Set `message` and `size_bytes`, and return the memory that this has taken beyond `CALL_BYTES`.

        Raises:
            ApiError: If the request is invalid or too large.
            DecodeError: If a plain request is malformed.
        """
        if is_plain:
            self.message = method.request_class.FromString(self.data)
            self.size_bytes = len(self.data)
            return 0
        encoding = self.batch.headers.encoding
        self.message, self.size_bytes, parsed_bytes = dispatcher.parse(
            method, self.data, encoding, self.connection.account
        )
        return parsed_bytes + (REQUEST_COPIES - 1) * self.size_bytes

    def answer(self, outcome: Outcome) -> None:
        """Send the outcome, after encoding it if necessary."""
        if not isinstance(outcome, bytes):  # a shortcut for gets, which are frequent and return bytes
            if isinstance(outcome, ApiError):
                self.audit(outcome.message)
            elif not isinstance(outcome, list):
                outcome = outcome.SerializeToString()
        self.batch.finish(self, outcome)

    def audit(self, denial: str) -> None:
        """Write a denial of this call to the audit log.

        The calls of a batch can come from different connections. So the record gets the address of this call's
        connection, and not the address in the batch's context.
        """
        replace(self.batch.context, caller=self.connection.caller).audit_denial(denial, self.message)

    @property
    def holds_up_others(self) -> bool:
        """Whether the call's batch had more than one call when its task started."""
        return not self.batch.has_single_call

    def continue_alone(self, steps: RemainingSteps) -> None:
        """Move to a batch of its own, whose task runs `steps`."""
        self.batch.separate(self, steps)


class CallBatch:
    """Calls of one method, and the task that serves them.

    Args:
        key: The batch's key in `dispatcher.open_batches`. Until the batch's task starts, newly arrived calls can look
            the batch up there and join it.
    """

    def __init__(
        self, dispatcher: Dispatcher, method: Method, headers: RequestHeaders, connection: Connection, key: Hashable
    ) -> None:
        self.headers = headers
        self.context = connection.context(headers)
        self.is_full = False
        self.has_single_call = False  # known once the task has started
        self._is_shared = False  # whether it has calls of several connections
        self._is_admitted = False  # whether its calls were authenticated before the task started
        self._has_started = False
        # A call can leave its batch partway through the pipeline, and continue in a new batch of its own (see
        # `separate`). In the new batch, this field holds the steps that the call still has to take.
        self._remaining_steps: RemainingSteps | None = None

        self._dispatcher = dispatcher
        self.method = method
        self._key = key

        self._calls: dict[Call, None] = {}  # an ordered set of the unanswered calls
        self._awaited_count = 0  # the number of unanswered calls that have not been cancelled
        self._received_bytes = 0
        self._succeeded_count = 0  # the calls that have succeeded since the last flush
        self._unflushed: dict[Connection, None] = {}  # an ordered set of the connections with responses to write
        self._measurement: Measurement | None = None
        self._task: asyncio.Task[None] | None = connection.account.spawn(self._run())

    def add(self, call: Call) -> None:
        """Add a call, before the task starts."""
        self._calls[call] = None
        self._awaited_count += 1
        self._received_bytes += len(call.data)
        self.is_full = len(self._calls) == BATCH_CALLS_MAX or self._received_bytes >= BATCH_BYTES_MAX
        call.batch = self
        call.connection.handlers[call.stream_id] = self

    def open_to(self, connection: Connection) -> bool:
        """Return whether a call of `connection` may join the batch, and if so prepare the batch for it.

        A batch can hold calls of several connections, provided that these connections belong to the same caller. The
        batch's task is then charged to the caller's shared account, so that no connection is charged for the time of
        another connection.
        """
        context = self.context
        caller = connection.account.caller
        if self.is_full:
            return False
        if self._is_shared or context.account is connection.account:
            return True

        is_identified = self._dispatcher.identify(context)
        if not is_identified or context.account.caller is not caller:
            # The credentials in the batch's headers are unknown, or they identify a caller other than the one to which
            # `connection` is charged.
            return False

        assert self._task is not None
        shared = context.account.scheduler.shared_account(caller)
        is_adopted = shared.adopt(self._task)
        if not is_adopted:
            return False
        context.account = shared
        context.can_build_response = shared.can_build_response
        self._is_shared = True
        self._is_admitted = True
        return True

    def cancel_one(self) -> "asyncio.Task[None] | None":
        """Note that one of the batch's calls was cancelled.

        If no client is waiting for an answer any more, cancel the batch's task, provided that it has started.

        Returns:
            The batch's task if no client is waiting any more. None if a client is still waiting, or if there is no
            task.
        """
        self._awaited_count -= 1
        if self._awaited_count or self._task is None:
            return None
        # A task that has not started is not cancelled, because another call may still join the batch. If none does, the
        # task finds no work and exits.
        if self._has_started:
            self._task.cancel()
        return self._task

    async def _run(self) -> None:
        """Admit, decode and serve the batch's calls. When this method exits, `finish` has run for all its calls."""
        dispatcher = self._dispatcher
        method = self.method
        context = self.context
        arrived = deque(self._calls)
        dispatcher.open_batches.pop(self._key, None)
        dispatcher.requests_in_flight += len(arrived)
        self._has_started = True
        self.has_single_call = len(arrived) == 1

        if self._measurement is None:  # A call that moved here from another batch already has a measurement.
            self._measurement = dispatcher.metrics.measure(method.path, context, len(arrived))
        measurement = self._measurement

        try:
            if self._awaited_count and not self._is_admitted:
                await dispatcher.admit(method, context)
            while arrived:
                calls = await self._decode(arrived)
                if not calls:
                    break
                dispatcher.check_not_stopping(method)
                if self._remaining_steps is not None:
                    await self._remaining_steps(context)
                elif method.batch_handler is not None:
                    await method.batch_handler(calls, context)
                else:
                    assert method.handler is not None
                    calls[0].answer(await method.handler(calls[0].message, context))
        except Exception as error:
            self._fail(dispatcher.to_api_error(error, method.path))
        finally:
            # Clear these fields, because reference cycles through them would keep the task's frames and the request
            # alive.
            self._task = None
            self._remaining_steps = None
            for call in list(self._calls):
                self.finish(call, None)
            self._flush()  # Flush now instead of later, because a database commit may be about to block the event loop.
            if measurement.pending:
                measurement.end(measurement.pending, Code.CANCELLED)

    async def _decode(self, arrived: deque[Call]) -> list[Call]:
        """Take and decode calls from `arrived` while there is free memory. Return the calls that stay in the batch."""
        method = self.method
        account = self.context.account
        # Most requests are *plain*: small, uncompressed and with only scalar fields. Parsing them needs no checks of
        # memory or time. A limit of -1 means that no request of this method is plain.
        plain_bytes_max = CALL_BYTES // REQUEST_COPIES if is_flat(method.request_class.DESCRIPTOR) else -1
        calls: list[Call] = []
        size_bytes = 0
        while arrived:
            call = arrived.popleft()
            if call.stream_id not in call.connection.handlers:  # it was cancelled
                self.finish(call, None)
                continue

            if account.scheduler.memory.is_under_pressure and self._must_wait(call):
                if self._is_shared and call.holds_up_others:
                    self.separate(call)
                    continue
                if calls:  # first serve the calls that are already decoded, which frees memory
                    arrived.appendleft(call)
                    break
                await account.wait_until(account.can_parse_large_request, blocks_input=True)

            is_plain = len(call.data) <= plain_bytes_max and type(call.data) is bytes
            if call.message is None:  # a call from another batch may already be parsed
                self._parse(call, is_plain=is_plain)
            if call.message is not None:
                size_bytes += call.size_bytes
                fits_batch = method.batch_handler is not None and size_bytes <= BATCH_BYTES_MAX
                if fits_batch or self.has_single_call:
                    calls.append(call)
                else:
                    self.separate(call)
            if not is_plain and account.is_slice_over():
                await asyncio.sleep(0)
        return calls

    def _must_wait(self, call: Call) -> bool:
        account = call.connection.account
        return call.message is None and must_wait_to_parse(self.method, call.data, self.headers.encoding, account)

    def _parse(self, call: Call, *, is_plain: bool) -> None:
        """Set the call's message and charge its connection for the memory, or finish the call with an error."""
        try:
            parsed_bytes = call.parse(self._dispatcher, self.method, is_plain=is_plain)
        except (ApiError, DecodeError) as error:
            self.finish(call, error if isinstance(error, ApiError) else malformed(error))
            return
        if parsed_bytes:
            call.held_bytes += parsed_bytes
            call.connection.call_bytes += parsed_bytes
            call.connection.count_buffers()

    def separate(self, call: Call, steps: RemainingSteps | None = None) -> None:
        """Move a call to a batch of its own, which runs in the account of the call's connection.

        Args:
            steps: The call's remaining pipeline steps. By default, the new batch runs the method's handler.
        """
        if call.stream_id not in call.connection.handlers:  # it was cancelled
            self.finish(call, None)
            return
        assert self._measurement is not None
        del self._calls[call]
        self._awaited_count -= 1
        self._dispatcher.requests_in_flight -= 1
        new_batch = CallBatch(self._dispatcher, self.method, self.headers, call.connection, key=None)
        new_batch.context.principal = self.context.principal
        new_batch.context.user = self.context.user
        new_batch.context.policy = self.context.policy
        new_batch.context.audit = self.context.audit
        new_batch._is_admitted = True
        new_batch._remaining_steps = steps
        new_batch._measurement = self._measurement.take_one(new_batch.context)
        new_batch.add(call)

    def finish(self, call: Call, response: bytes | list[bytes] | ApiError | None) -> None:
        """Remove a call from the batch, and pass `response` to the call's connection.

        `response` is the encoded response, an error, or None if the call was cancelled.
        """
        del self._calls[call]
        self._dispatcher.requests_in_flight -= 1
        # Free the request's data now. A handler may still have `call` in its list of calls, which would keep the data
        # in memory.
        call.data = b""
        call.message = None
        # This may close a connection to free memory, and so cancel other calls of the batch.
        was_awaited = call.connection.finish(call, response)
        if was_awaited:
            self._awaited_count -= 1

        if isinstance(response, ApiError):
            assert self._measurement is not None
            self._measurement.end(1, response.code)
        elif response is not None:
            # Schedule a flush, so that this response does not wait until the remaining calls are answered.
            if not self._unflushed and self._calls:
                self._dispatcher.loop.call_soon(self._flush)
            self._unflushed[call.connection] = None
            self._succeeded_count += 1

    def _fail(self, error: ApiError) -> None:
        """Answer all unanswered calls with `error`."""
        for index, call in enumerate(list(self._calls)):
            # If the error denies access, the audit log needs one record per call. The code that raised the error has
            # already written one record, which counts as the first call's.
            if index:
                call.audit(error.message)
            self.finish(call, error)

    def _flush(self) -> None:
        """Write the successful responses to their sockets, and count them in the metrics."""
        if self._unflushed:
            assert self._measurement is not None
            for connection in self._unflushed:
                connection.flush()
            self._measurement.end(self._succeeded_count)
            self._unflushed = {}
            self._succeeded_count = 0


def open_batch(
    dispatcher: Dispatcher,
    connection: Connection,
    method: Method,
    headers: RequestHeaders,
    data: bytes,
    *,
    is_alone: bool,
) -> CallBatch:
    """Return the batch that a unary call with the request `data` should join.

    Applications tend to have many connections with one small call each. So a small call that arrives alone may share a
    batch with calls from other connections of the same caller. `is_alone` says that the bytes just received contained
    nothing but this call.
    """
    account = connection.account
    caller = connection.caller.behind_proxy() if headers.is_forwarded else connection.caller
    # A compressed message never counts as small. Its type is `Compressed`, a subclass of `bytes`, so it fails the
    # exact type test.
    is_small = type(data) is bytes and len(data) <= ANONYMOUS_MESSAGE_BYTES_MAX
    has_room = not account.scheduler.memory.is_under_pressure or account.can_build_large_response()
    may_span_connections = method.batch_handler is not None and is_alone and is_small and has_room
    owner = account.caller if may_span_connections else connection
    key: tuple[object, ...] = (owner, headers, caller.common_name, caller.has_server_certificate, caller.needs_auth)

    batch: CallBatch | None = dispatcher.open_batches.get(key)
    if batch is not None:
        may_join = batch.open_to(connection)
        if may_join:
            return batch
    batch = CallBatch(dispatcher, method, headers, connection, key)
    dispatcher.open_batches[key] = batch
    return batch


def cancel_handler(handler: "asyncio.Task[None] | CallBatch") -> "asyncio.Task[None] | None":
    """Cancel the handler of one call, and return the task that will end because of that, if any.

    A unary call shares its task with the other calls of its batch. That task is cancelled only once no client waits for
    any call of the batch.
    """
    if isinstance(handler, CallBatch):
        return handler.cancel_one()
    handler.cancel()
    return handler
