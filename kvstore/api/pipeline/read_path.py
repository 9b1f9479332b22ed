"""The steps of a read: validate -> wait for a read index -> authorize -> wait for capacity -> execute.

Reads do not enter the log. For a read, *capacity* means free memory for the response. The docstring of
`kvstore.api.pipeline` has the rules that all steps follow.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Final

from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.backend import Backend
from kvstore.api.base import fill_header
from kvstore.api.errors import ApiError
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer
from kvstore.api.pipeline.validation import Validator, validate
from kvstore.api.request import (
    DirectRequest,
    Gets,
    Request,
    ValidRead,
)
from kvstore.api.waits import ConsensusWaits
from kvstore.state.auth.access_control import AccessDenied, PermissionDenied
from kvstore.state.auth.footprint import Footprint
from kvstore.state.errors import RequestRejected
from kvstore.state.limits.state_limits import (
    SMALL_COMMAND_BYTES,
)
from kvstore.state.resumable import Resumable, finish

_GETS_PER_STEP: Final = 256


class ReadPath:
    """Checks reads of keys, and answers them from the local state.

    Args:
        waits: Waits for a read index, within the call's deadline.
        pacer: Runs long reads in steps, and bounds the memory of the responses that are being built.
    """

    def __init__(self, backend: Backend, waits: ConsensusWaits, pacer: ReadPacer) -> None:
        self._backend = backend
        self._waits = waits
        self._pacer = pacer
        self._validator = Validator(backend)

    async def read(self, requests: Sequence[Request[Message]], context: Context, gets: Gets | None = None) -> None:
        """Check and answer ranges, read-only transactions and `gets`, from the local state."""
        valid = await validate(requests, self._validator.check_read, context)
        await self.read_valid(valid, context, gets)

    async def read_valid(self, valid: deque[ValidRead], context: Context, gets: Gets | None = None) -> None:
        """Take reads through all the steps after validation."""
        # First answer the serializable reads, which need no read index, unless the local state denies them. All other
        # reads wait for a read index.
        waiting = await self._execute_serializable_reads(valid, context)
        if not waiting and gets is None:
            return
        try:
            await self._waits.wait_for_read_index(context)
        except ApiError as error:
            self._abandon_reads(waiting, gets, context, error)
            return
        except asyncio.CancelledError:
            self._abandon_reads(waiting, gets, context)
            raise
        # The remaining steps are to authorize each read, wait for capacity and execute the read. A read is authorized
        # against the same state that it reads.
        if gets is not None:
            await self._execute_gets(gets, context)
        while waiting:
            await self._execute_read(waiting.popleft(), context)

    async def read_page(self, message: rpc.RangeRequest, page_bytes: int, context: Context) -> Any:
        """Return a `RangeResponse` with about the first `page_bytes` of a range, or raise the range's error."""
        request = DirectRequest(message, context)
        valid = await validate([request], partial(self._validator.check_read, page_bytes=page_bytes), context)
        await self.read_valid(valid, context)
        return request.take_response()

    async def read_alone(self, read: ValidRead, context: Context) -> None:
        """Answer one read. If it shares a task with unrelated requests, move it to a task of its own."""
        steps = partial(self.read_valid, deque([read]))
        if read.request.holds_up_others:
            read.request.continue_alone(steps)
        else:
            await steps(context)

    async def _execute_serializable_reads(self, reads: deque[ValidRead], context: Context) -> deque[ValidRead]:
        """Answer the reads that need no read index, and return the remaining reads.

        Even a serializable read needs a read index if the local state denies it, because the permission may have been
        granted in a slot that this node has not applied yet.
        """
        waiting: deque[ValidRead] = deque()
        while reads:
            read = reads.popleft()
            if read.is_serializable and self._may_read(read, context):
                await self._execute_read(read, context)
            else:
                waiting.append(read)
        return waiting

    def _may_read(self, read: ValidRead, context: Context) -> bool:
        return self._backend.store.auth.may_read(context.principal, read.query)

    def _abandon_reads(
        self, reads: Sequence[ValidRead], gets: Gets | None, context: Context, error: ApiError | None = None
    ) -> None:
        """Give up on reads whose wait for a read index failed or was cancelled.

        Write an audit record for each read that the local state denies. If `error` is given, answer every read with it.
        """
        if gets is not None:
            reads = [*map(self._validator.check_read, gets.pop_all()), *reads]
        is_answer_audited = isinstance(error, AccessDenied)
        for read in reads:
            if not is_answer_audited and not self._may_read(read, context):
                # The local state denies this read. Record that now, or a client could avoid the audit record by
                # disconnecting.
                read.request.audit(PermissionDenied.message)
            if error is not None:
                read.request.refuse(error)

    async def _execute_read(self, read: ValidRead, context: Context) -> None:
        """Answer a range or a read-only transaction from the local state as it is now."""
        account = context.account
        is_single_key = type(read.query) is rpc.RangeRequest and not read.query.range_end
        may_wait = not is_single_key or account.scheduler.memory.is_under_pressure
        if may_wait and read.request.holds_up_others:
            read.request.continue_alone(partial(self._execute_read, read))
            return

        start = partial(self._execute_read_in_steps, read, context)
        try:
            while True:
                if account.is_slice_over():
                    await asyncio.sleep(0)
                if is_single_key and not account.scheduler.memory.is_under_pressure:
                    response = finish(start())
                else:
                    response = await self._pacer.run(start, account)  # the pacer may restart the read
                if response is not None:
                    break
                if context.wait_for_buffer:
                    await context.wait_for_buffer()
                await account.wait_until(account.can_build_response)
        except RequestRejected as error:
            read.request.refuse(error)
        else:
            read.request.answer(response)

    def _execute_read_in_steps(self, read: ValidRead, context: Context) -> Resumable[Message | list[bytes] | None]:
        """Return the response, or a list of its encoded parts. Return None if there is no free memory for it yet."""
        store = self._backend.store
        store.auth.check(context.principal, read.query)
        if not context.can_build_response():
            return None
        if isinstance(read.query, Footprint):
            txn_response = yield from store.read_txn_in_steps(read.query)
            return fill_header(self._backend, txn_response)
        if read.page_bytes:
            return (yield from store.range_page_in_steps(read.query, read.page_bytes))
        parts, response = yield from store.encoded_range_in_steps(read.query)
        fill_header(self._backend, response)
        return [*parts, response.SerializeToString()] if parts else response

    async def _execute_gets(self, gets: Gets, context: Context) -> None:
        """Answer gets in steps. Each step reads either several small values or one large value."""
        store = self._backend.store
        account = context.account
        while gets.keys:
            keys = gets.keys[:_GETS_PER_STEP]
            if context.wait_for_buffer:
                await context.wait_for_buffer()
            if account.scheduler.memory.is_under_pressure and not account.can_build_large_response():
                keys = keys[:1]
                is_permitted = store.auth.may_get(context.principal, keys)
                is_large = is_permitted and store.key_index.value_length(keys[0]) > SMALL_COMMAND_BYTES
                await account.wait_until(account.can_build_large_response if is_large else account.can_build_response)

            if not store.auth.may_get(context.principal, keys):
                keys = list(takewhile(lambda key: store.auth.may_get(context.principal, [key]), keys))
            if keys:
                gets.answer_first(store.get_first(keys, SMALL_COMMAND_BYTES, as_records=gets.as_records))
            else:
                gets.pop(0).answer(store.auth.denial(context.principal))
            if gets.keys and account.is_slice_over():
                await asyncio.sleep(0)
