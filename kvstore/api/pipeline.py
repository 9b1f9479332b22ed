"""The steps that every write and every read takes, whichever transport it came from.

    write: bound and validate -> authorize -> measure -> wait for room -> execute
    read:  bound and validate -> wait for a read index -> authorize -> wait for room -> execute

"One way in" in docs/internals/architecture.md describes the steps. To *measure* a write is to estimate its cost in the
*units* of `kvstore.callers.write_window`. This may take a *dry run*, which evaluates the write against the local state
without changing anything. *Room* is memory for the response and, for a write, a place in the write window.

Every transport decodes its requests and passes them here as a list. Each step answers the requests that it refuses
and passes on the rest, as one of the types in `kvstore.api.request`. If a step raises `ApiError`, the node itself has
a problem, and the error applies to all requests that are still unanswered.

The requests of a list share one task. If they are unrelated calls, a request that needs a slow step would *hold up
others*, so it continues *alone*, in a task of its own.

A step empties the queue that it is given. Otherwise the queue would keep an answered request in memory, although no
connection is charged for that memory any more.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Final, TypeVar

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.base import Service
from kvstore.api.errors import ApiError, CannotApply, write_rejection_to_error
from kvstore.api.method import Context
from kvstore.api.pacing import result_if_cheap, run_in_slices
from kvstore.api.request import DirectRequest, Gets, MeasuredWrite, Request, RequestT, ValidRead, ValidWrite
from kvstore.callers import WINDOW_UNITS, Account, Ticket, drop_tracebacks, write_units
from kvstore.state.auth.access_control import AccessDenied, PermissionDenied
from kvstore.state.auth.footprint import Footprint
from kvstore.state.errors import LimitExceeded, RequestRejected, RequestTooLarge
from kvstore.state.limits.state_limits import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    SMALL_COMMAND_BYTES,
    TXN_OPERATIONS_MAX,
    TXN_TOTAL_OPERATIONS_MAX,
)
from kvstore.state.results import Rejection, Result
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable, finish, with_cost
from kvstore.state.transactions.put_batch import split_result
from kvstore.state.transactions.validation import check_cluster_version, check_command, check_range, check_txn
from kvstore.system.versions import LATEST_CLUSTER_VERSION

PART_UNITS: Final = 128
"""A long list of writes enters the write window in parts of about this size."""
_SMALL_READ_UNITS: Final = 8  # the write window does not count a write's reads up to this size
_WORK_PER_WRITE: Final = 6  # a scan of this many work units takes about as long to apply as a put
_KEYS_PER_WORK_UNIT: Final = 2  # a scan counts as at least one work unit for this many keys
_GETS_PER_STEP: Final = 256

_ValidT = TypeVar("_ValidT")
_MessageT = TypeVar("_MessageT", bound=Message)
_Routine = Callable[[Sequence[Request[_MessageT]], Context], Awaitable[None]]

Replicate = Callable[[Sequence[MeasuredWrite[RequestT]], Context], Awaitable[None]]
"""The last steps for writes: waits for `Pipeline.enter_window`, proposes the writes, and arranges for their answers."""

_Denials = dict[ValidWrite[RequestT], type[AccessDenied] | None]
"""For each write, the error with which the local state denies it, or None."""


class Pipeline(Service):
    """Base class of the services that read keys or write to the log for a client."""

    _version = 0  # the cluster version, as `_check_txn` last read it

    async def write(
        self, requests: Sequence[RequestT], context: Context, replicate: Replicate[RequestT] | None = None
    ) -> None:
        """Check and replicate puts, deletes, transactions, and all other commands that a client can put in the log.

        Args:
            replicate: Lets a session stream propose writes under its client's sequence numbers. By default, the node
                proposes them in its own retry session and waits for their results.
        """
        # Bound and validate: the number of operations, then each operation, then the size. This looks at no data.
        valid = await _validate(requests, self._check_write, context)
        await self._write_valid(valid, replicate or self._replicate, context)

    async def _write_valid(
        self, valid: deque[ValidWrite[RequestT]], replicate: Replicate[RequestT], context: Context
    ) -> None:
        # Authorize: permissions for the keys and leases. The node catches up with the leader before it denies.
        permitted = await self._authorize_writes(valid, context)
        while permitted:
            # Measure: how much the writes would read and return. Expensive writes go on a few at a time.
            measured = await self._measure(permitted, context)
            if measured:
                # Wait for room and execute. Every replica checks permissions and limits again, and also the quota.
                await replicate(measured, context)

    async def read(self, requests: Sequence[Request[Message]], context: Context, gets: Gets | None = None) -> None:
        """Check and answer ranges, read-only transactions and `gets`, from the local state."""
        # Bound and validate, as for a write, but without a limit on the size.
        valid = await _validate(requests, self._check_read, context)
        await self._read_valid(valid, context, gets)

    async def _read_valid(self, valid: deque[ValidRead], context: Context, gets: Gets | None = None) -> None:
        # Catch up with the leader, unless a read is serializable and the local state permits it.
        waiting = await self._execute_serializable_reads(valid, context)
        if not waiting and gets is None:
            return
        try:
            await self.wait_for_read_index(context)
        except ApiError as error:
            self._abandon_reads(waiting, gets, context, error)
            return
        except asyncio.CancelledError:
            self._abandon_reads(waiting, gets, context)
            raise
        # Authorize, wait for room and execute. Permissions come from the same state that is read.
        if gets is not None:
            await self._execute_gets(gets, context)
        while waiting:
            await self._execute_read(waiting.popleft(), context)

    async def read_or_write(self, txns: Sequence[Request[rpc.TxnRequest]], context: Context) -> None:
        """Check and answer transactions. Validation shows which of them cannot write, and those bypass the log."""
        valid = await _validate(txns, self._check_read_or_write, context)
        reads, writes = _separate_reads_from_writes(valid)
        if not writes:
            await self._read_valid(reads, context)
            return
        while reads:
            await self._read_alone(reads.popleft(), context)
        await self._write_valid(writes, self._replicate, context)

    async def write_one(self, message: Message, context: Context) -> Any:
        """Write one command, and return its response or raise its error."""
        return await self._call(self.write, message, context)

    async def _call(self, routine: _Routine[_MessageT], message: _MessageT, context: Context) -> Any:
        """Pass one message through `read`, `write` or `read_or_write`. Return its response or raise its error."""
        request = DirectRequest(message, context)
        await routine([request], context)
        return request.take_response()

    async def _read_page(self, message: rpc.RangeRequest, page_bytes: int, context: Context) -> Any:
        """Return a `RangeResponse` with about the first `page_bytes` of a range, or raise the range's error."""
        request = DirectRequest(message, context)
        valid = await _validate([request], partial(self._check_read, page_bytes=page_bytes), context)
        await self._read_valid(valid, context)
        return request.take_response()

    async def _read_alone(self, read: ValidRead, context: Context) -> None:
        """Answer a read, in a task of its own if it would hold up others."""
        steps = partial(self._read_valid, deque([read]))
        if read.request.holds_up_others:
            read.request.continue_alone(steps)
        else:
            await steps(context)

    def _write_alone(self, write: ValidWrite[RequestT]) -> None:
        """Move a write that holds up others to its own task. A session's writes never move, to keep their order."""
        write.request.continue_alone(partial(self._write_valid, deque([write]), self._replicate))

    # Bound and validate. Each check raises `RequestRejected` if the request is invalid.

    def _check_write(self, request: RequestT) -> ValidWrite[RequestT]:
        message = request.message
        if type(message) is rpc.TxnRequest:
            footprint = self._check_txn(message, may_be_retry=request.may_be_retry)
            write = ValidWrite(request, footprint, footprint.read_keys)
        else:
            read_keys = check_command(message)
            write = ValidWrite(request, message, read_keys)
        self._check_size(request)
        return write

    def _check_read(self, request: Request[Message], page_bytes: int = 0) -> ValidRead:
        message = request.message
        if type(message) is rpc.RangeRequest:
            check_range(message)
            return ValidRead(request, message, message.serializable, page_bytes)
        assert type(message) is rpc.TxnRequest
        footprint = self._check_txn(message)
        if not footprint.is_read_only:
            raise _ReadWouldWrite
        return ValidRead(request, footprint, footprint.is_serializable)

    def _check_read_or_write(self, request: Request[rpc.TxnRequest]) -> ValidRead | ValidWrite[Request[Message]]:
        footprint = self._check_txn(request.message)
        if footprint.is_read_only:
            return ValidRead(request, footprint, footprint.is_serializable)
        self._check_size(request)
        return ValidWrite(request, footprint, footprint.read_keys)

    def _check_txn(self, message: rpc.TxnRequest, *, may_be_retry: bool = False) -> Footprint:
        # A retry gets the loosest limit, because its first attempt may have gone through another node.
        limit = TXN_TOTAL_OPERATIONS_MAX if may_be_retry else self._backend.limits.txn_operations_max
        txn = check_txn(message, self._backend.store.limits, operations_max=limit)
        if self._version < LATEST_CLUSTER_VERSION:  # the version never decreases, so stop asking once it is the latest
            self._version = self._backend.cluster_version()
            check_cluster_version(txn, self._version)
        return Footprint(txn)

    def _check_size(self, write: Request[Message]) -> None:
        """Enforce `--max-request-bytes`. As in etcd, this is the last check of a write, and reads are exempt."""
        limit = self._backend.limits.request_bytes_max
        if write.size_bytes <= limit:
            return
        if write.may_be_retry:
            limit = max(limit, REQUEST_BYTES_MAX)
        if write.message.ByteSize() > limit:
            raise RequestTooLarge

    # Authorize

    async def _authorize_writes(
        self, writes: deque[ValidWrite[RequestT]], context: Context
    ) -> deque[ValidWrite[RequestT]]:
        """Answer the writes that are denied, and return the others."""
        if not self._backend.store.auth.is_enabled:
            return writes
        denials: _Denials[RequestT] = {}
        confirmed: _Denials[RequestT] = {}
        try:
            await self._find_denials(writes, context, denials)
            if not any(denials.values()):
                return deque(denials)
            await self._catch_up(context)  # the permission may be new
            await self._find_denials(deque(denials), context, confirmed)
        except BaseException:
            for write, denial in (denials | confirmed).items():
                if denial:
                    write.request.audit(denial().message)  # otherwise a client could avoid the record by hanging up
            raise

        permitted: deque[ValidWrite[RequestT]] = deque()
        for write, denial in confirmed.items():
            if denial is None:
                permitted.append(write)
            elif write.request.may_be_retry:  # its first attempt may have been permitted, which only the log can tell
                write.request.withhold_command()
                permitted.append(ValidWrite(write.request, write.command, read_keys=()))
            else:
                write.request.answer(denial())
        return permitted

    async def _find_denials(
        self, writes: deque[ValidWrite[RequestT]], context: Context, denials: _Denials[RequestT]
    ) -> None:
        """Check each write in order, and enter it in `denials`, which the caller still has after a cancellation.

        `auth.permits` is a quick check. A write that does not pass it gets the full check, which may be slow. Before
        the full check, a put batch is split into its puts. A write that would hold up others moves to its own task
        instead, and is left out.
        """
        store = self._backend.store
        while writes:
            write = writes.popleft()
            if store.auth.permits(context.principal, write.command):
                denials[write] = None
            elif type(write.command) is PutBatch:
                puts = deque(ValidWrite(put, put.message, read_keys=()) for put in write.request.split())
                await self._find_denials(puts, context, denials)
            elif write.request.holds_up_others:
                self._write_alone(write)
            else:
                try:
                    await run_in_slices(store.authorize_in_steps(context.principal, write.command), context.account)
                    denials[write] = None
                except AccessDenied as error:
                    denials[write] = type(error)
            if context.account.is_slice_over():
                await asyncio.sleep(0)

    # Measure

    async def _measure(self, writes: deque[ValidWrite[RequestT]], context: Context) -> list[MeasuredWrite[RequestT]]:
        """Remove and measure writes until their reads add up to `PART_UNITS`, and return the measured writes.

        The result omits writes that are refused as too expensive, and writes that move to a task of their own.
        """
        measured = []
        total_units = 0
        while writes and total_units < PART_UNITS:
            write = writes.popleft()
            units = write_units(0, self._value_bytes(write.read_keys)) if write.read_keys else 0
            if write.read_keys is not None and units <= _SMALL_READ_UNITS:
                measured.append(MeasuredWrite(write.request, write.read_keys))
                continue
            if write.request.holds_up_others:
                self._write_alone(write)
                continue
            if write.read_keys is None:
                try:
                    units = await self._dry_run(write, context)
                except LimitExceeded as error:
                    _refuse(write.request, error)
                    continue
            measured.append(MeasuredWrite(write.request, write.read_keys or (), units))
            total_units += units
        return measured

    async def _dry_run(self, write: ValidWrite[RequestT], context: Context) -> int:
        """Return the units of a write's operations, scans and reads, or raise `LimitExceeded`.

        The state machine enforces the same limits, but only while executing the write, which holds up later writes.
        """
        if context.account.is_slice_over():
            await asyncio.sleep(0)
        store = self._backend.store
        start = partial(self._dry_run_in_steps, write.command, context)
        units = result_if_cheap(start())
        if units is not None:
            return units

        try:
            applied_end_before = store.applied_end
            try:
                return await self.pacer.run(start, context.account)
            except RequestRejected:
                # The local state may be stale. Catching up costs a round trip, so only a rejection is checked again.
                await self._catch_up(context)
                if store.applied_end == applied_end_before:
                    raise
            return await self.pacer.run(start, context.account)
        except RequestRejected as error:
            if isinstance(error, LimitExceeded) and not write.request.may_be_retry:
                raise
            # Leave the decision to the state machine. The cost is unknown, so assume the worst.
            return WINDOW_UNITS + write_units(0, RESPONSE_BYTES_MAX)

    def _dry_run_in_steps(self, command: Message | Footprint, context: Context) -> Resumable[int]:
        assert isinstance(command, (Footprint, rpc.DeleteRangeRequest)), "no other write can read a range of keys"
        store = self._backend.store
        # Access may have been revoked while the write waited, and a dry run's duration reveals how its compares went.
        store.auth.check(context.principal, command)
        steps = store.dry_run_in_steps(command.txn if isinstance(command, Footprint) else command)
        work, (operations, keys, read_bytes) = yield from with_cost(steps)
        scan_work = max(work, keys // _KEYS_PER_WORK_UNIT)
        return write_units(operations + scan_work // _WORK_PER_WRITE, read_bytes)

    # Wait for room

    async def enter_window(self, account: Account, writes: Sequence[MeasuredWrite[RequestT]]) -> Ticket:
        """Wait for a place in the write window and for the memory of the responses, and reserve both.

        Once a write is in the log, its response will be built whether or not there is room for it.

        Raises:
            CannotApply: If this node could not answer the writes.
        """
        if self._backend.cannot_apply:
            raise CannotApply(self._backend.cannot_apply)
        count = 0
        size_bytes = 0
        read_units = 0
        for write in writes:
            count += write.request.count
            size_bytes += write.request.size_bytes
            read_units += write.read_units
        request_units = write_units(count, size_bytes)

        window = account.scheduler.writes
        units = request_units + read_units
        ticket = window.try_enter(account, units)
        may_lack_memory = read_units or account.scheduler.is_under_pressure
        if ticket is not None and not may_lack_memory:
            return ticket

        while True:
            if ticket is None:
                ticket = await window.wait(account, units)
            # The values may have grown while the writes were waiting.
            value_bytes = sum(self._value_bytes(write.read_keys) for write in writes if write.read_keys)
            response_bytes = max(read_units * BYTES_PER_WORK_UNIT, value_bytes)
            if response_bytes <= request_units * BYTES_PER_WORK_UNIT:  # the responses fit into the requests' memory
                return ticket

            is_large = response_bytes > SMALL_COMMAND_BYTES
            can_respond = account.can_build_large_response if is_large else account.can_build_response
            if can_respond():
                ticket.reserve(min(response_bytes, RESPONSE_BYTES_MAX))
                return ticket
            window.leave(ticket, is_applied=False)  # otherwise the caller's other connections would wait too
            await account.wait_until(can_respond)
            ticket = window.try_enter(account, units)

    def _value_bytes(self, keys: Sequence[bytes]) -> int:
        """Return the total size of the keys' current values."""
        return sum(map(self._backend.store.key_index.value_length, keys))

    # Execute writes

    def log_entry(self, write: MeasuredWrite[RequestT], context: Context) -> Entry:
        """Return the entry to propose for a write, with the fields that the node sets and the client must not."""
        message = write.request.message
        entry = write.request.to_entry()
        entry.principal = context.principal  # overwrites any identity that the client claims
        if type(message) is rpc.TxnRequest:  # all replicas enforce this node's `--max-txn-ops`
            limit = self._backend.limits.txn_operations_max
            entry.txn_operations_max = 0 if limit == TXN_OPERATIONS_MAX else limit
        elif type(message) is rpc.LeaseGrantRequest and not message.ID:
            entry.lease_grant.ID = random_lease_id()
        return entry

    async def _replicate(self, writes: Sequence[MeasuredWrite[RequestT]], context: Context) -> None:
        """Wait for room, propose writes in the node's own retry session, and answer them once they are applied."""
        with self._deadlines.limit(context):
            try:
                ticket = await self.enter_window(context.account, writes)
            except asyncio.CancelledError:
                raise self._not_proposed_error() from None
            leave_window = partial(context.account.scheduler.writes.leave, ticket)
            try:
                results = await self._backend.write_all([self.log_entry(write, context) for write in writes])
            except BaseException:
                # The writes may have entered the log despite the error, so they keep their place in the window until
                # they are applied or lost.
                self._backend.after_abandoned_writes(partial(leave_window, is_applied=False))
                raise
            leave_window(is_applied=True)
            self._answer_writes(writes, results)

    def _answer_writes(self, writes: Sequence[MeasuredWrite[RequestT]], results: Sequence[Result]) -> None:
        fields = self._backend.header_fields()
        for write, result in zip(writes, results, strict=True):
            responses: list[Any] = split_result(result, write.request.count)
            for request, response in zip(write.request.split(), responses, strict=True):
                if type(response) is Rejection:
                    request.answer(write_rejection_to_error(response))
                else:
                    header = response.header
                    header.cluster_id, header.member_id, header.raft_term = fields
                    request.answer(response)

    # Execute reads

    async def _execute_serializable_reads(self, reads: deque[ValidRead], context: Context) -> deque[ValidRead]:
        """Answer the reads that need no read index, and return the others.

        A read that the local state denies needs a read index, because its permission may be new.
        """
        waiting: deque[ValidRead] = deque()
        while reads:
            read = reads.popleft()
            may_be_stale = read.is_serializable and self.may_read_stale(context)
            if may_be_stale and self._may_read(read, context):
                await self._execute_read(read, context)
            else:
                waiting.append(read)
        return waiting

    def _may_read(self, read: ValidRead, context: Context) -> bool:
        return self._backend.store.auth.may_read(context.principal, read.query)

    def _abandon_reads(
        self, reads: Sequence[ValidRead], gets: Gets | None, context: Context, error: ApiError | None = None
    ) -> None:
        """End reads that got no read index. Audit each forbidden read, and answer every read with `error` if given."""
        if gets is not None:
            reads = [*map(self._check_read, gets.pop_all()), *reads]
        is_answer_audited = isinstance(error, AccessDenied)
        for read in reads:
            if not is_answer_audited and not self._may_read(read, context):
                read.request.audit(PermissionDenied.message)  # otherwise a client could avoid the record by hanging up
            if error is not None:
                _refuse(read.request, error)

    async def _execute_read(self, read: ValidRead, context: Context) -> None:
        """Answer a range or a read-only transaction from the local state as it is now."""
        account = context.account
        is_single_key = type(read.query) is rpc.RangeRequest and not read.query.range_end
        may_wait = not is_single_key or account.scheduler.is_under_pressure
        if may_wait and read.request.holds_up_others:
            read.request.continue_alone(partial(self._execute_read, read))
            return

        start = partial(self._execute_read_in_steps, read, context)
        try:
            while True:
                if account.is_slice_over():
                    await asyncio.sleep(0)
                if is_single_key and not account.scheduler.is_under_pressure:
                    response = finish(start())
                else:
                    response = await self.pacer.run(start, account)  # which may abandon the read and start it again
                if response is not None:
                    break
                if context.wait_for_buffer:
                    await context.wait_for_buffer()
                await account.wait_until(account.can_build_response)
        except RequestRejected as error:
            _refuse(read.request, error)
        else:
            read.request.answer(response)

    def _execute_read_in_steps(self, read: ValidRead, context: Context) -> Resumable[Message | list[bytes] | None]:
        """Return the response, perhaps in encoded parts, or None if there is no room for it."""
        store = self._backend.store
        store.auth.check(context.principal, read.query)
        if not context.can_build_response():
            return None
        if isinstance(read.query, Footprint):
            txn_response = yield from store.read_txn_in_steps(read.query)
            return self._fill_header(txn_response)
        if read.page_bytes:
            return (yield from store.range_page_in_steps(read.query, read.page_bytes))
        parts, response = yield from store.encoded_range_in_steps(read.query)
        self._fill_header(response)
        return [*parts, response.SerializeToString()] if parts else response

    async def _execute_gets(self, gets: Gets, context: Context) -> None:
        """Answer gets, a few small values or one large value at a time."""
        store = self._backend.store
        account = context.account
        while gets.keys:
            keys = gets.keys[:_GETS_PER_STEP]
            if context.wait_for_buffer:
                await context.wait_for_buffer()
            if account.scheduler.is_under_pressure and not account.can_build_large_response():
                keys = keys[:1]
                is_large = store.auth.may_get(context.principal, keys) and self._value_bytes(keys) > SMALL_COMMAND_BYTES
                await account.wait_until(account.can_build_large_response if is_large else account.can_build_response)

            if not store.auth.may_get(context.principal, keys):
                keys = list(takewhile(lambda key: store.auth.may_get(context.principal, [key]), keys))
            if keys:
                gets.answer_first(store.get_first(keys, SMALL_COMMAND_BYTES, as_records=gets.as_records))
            else:
                gets.pop(0).answer(store.auth.denial(context.principal))
            if gets.keys and account.is_slice_over():
                await asyncio.sleep(0)


class _ReadWouldWrite(RequestRejected):
    message = "kvstore: a read must not write"


async def _validate(
    requests: Sequence[RequestT], check: Callable[[RequestT], _ValidT], context: Context
) -> deque[_ValidT]:
    """Answer the requests that `check` rejects, and return its results for the others."""
    valid: deque[_ValidT] = deque()
    for request in requests:
        try:
            valid.append(check(request))
        except RequestRejected as error:
            if type(request.message) is PutBatch:  # some of its puts may be valid
                valid += await _validate(request.split(), check, context)
            else:
                _refuse(request, error)
        if context.account.is_slice_over():
            await asyncio.sleep(0)
    return valid


def _separate_reads_from_writes(
    txns: deque[ValidRead | ValidWrite[RequestT]],
) -> tuple[deque[ValidRead], deque[ValidWrite[RequestT]]]:
    reads: deque[ValidRead] = deque()
    writes: deque[ValidWrite[RequestT]] = deque()
    while txns:
        txn = txns.popleft()
        if isinstance(txn, ValidWrite):
            writes.append(txn)
        else:
            reads.append(txn)
    return reads, writes


def _refuse(request: Request[Message], error: ApiError) -> None:
    drop_tracebacks(error)  # avoids a cycle: the frames refer to the request, and the request may keep the error
    request.answer(error)


def random_lease_id() -> int:
    """Return an id for a lease whose client has chosen none."""
    return secrets.randbits(63) or 1
