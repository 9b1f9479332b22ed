"""The one routine for writes and the one for reads (One way in).

A unary call, a group of them, JSON and the session stream all decode their requests and come here with a list. Each
step answers the requests that it refuses and passes on the rest, so each has its own outcome. An `ApiError` that is
raised is about the node, and applies to all that are unanswered.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import takewhile
from typing import Any, Final

from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.base import Service
from kvstore.api.errors import ApiError, CannotApply, NoLeader, NotProposed, write_rejection_to_error
from kvstore.api.method import Context, GroupHandler
from kvstore.api.pacing import result_if_cheap, run_in_slices
from kvstore.api.request import Gets, Request
from kvstore.callers import WINDOW_UNITS, Account, Ticket, drop_tracebacks, write_units
from kvstore.state.auth import AccessDenied, PermissionDenied
from kvstore.state.errors import LimitExceeded, RequestRejected, RequestTooLarge
from kvstore.state.footprint import Footprint
from kvstore.state.limits import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    SMALL_COMMAND_BYTES,
    TXN_OPERATIONS_MAX,
    TXN_TOTAL_OPERATIONS_MAX,
)
from kvstore.state.put_batch import split_result
from kvstore.state.results import Rejection
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable, finish, with_cost
from kvstore.state.retry_sessions import result_query
from kvstore.state.validation import check_cluster_version, check_command, check_range, check_txn
from kvstore.system.versions import LATEST_CLUSTER_VERSION

PART_UNITS: Final = 128
"""A long list of writes enters the write window in parts of about this size."""
_SMALL_READ_UNITS: Final = 8  # the write window does not count a write's reads up to this size
_WORK_PER_WRITE: Final = 6  # a scan of this many work units takes about as long to apply as a put
_KEYS_PER_WORK_UNIT: Final = 2
_GETS_PER_STEP: Final = 256
_ENTRY_FIELDS: Final = {field.message_type: field.name for field in Entry.DESCRIPTOR.fields}


class Pipeline(Service):
    """Base class of the services that read keys or write to the log for a client."""

    _version = 0  # the cluster version when a transaction last asked for it

    async def write(self, requests: Sequence[Request], context: Context) -> None:
        """Check and replicate puts, deletes, transactions, and all other commands that a client can put in the log."""
        # Bound and validate: the number of operations, then each operation, then the size. This looks at no data.
        valid = await self._validate(requests, context)
        # Authorize: permissions for the keys and leases. The node catches up with the leader before it denies.
        permitted = deque(await self._authorize_writes(valid, context))
        # Measure: what they would read and return, which has a limit. Expensive writes go on a few at a time.
        while permitted and (writes := await self._measure(permitted, context)):
            with self._write_deadline(context):
                # Wait for room: a place in the caller's write window, and memory for the responses.
                ticket = await self._wait_for_room(writes, context)
                # Execute: every replica checks permissions and limits again, and the quota, as it applies the log.
                await self._replicate(writes, ticket, context)

    async def read(self, requests: Sequence[Request], context: Context) -> None:
        """Check and answer gets, ranges and read-only transactions, from the local state."""
        # Bound and validate, as for a write, but without a limit on the size.
        valid = await self._validate(requests, context, as_reads=True)
        # Catch up with the leader, unless a read is serializable and the local state permits it.
        waiting = []
        for request in valid:
            may_be_stale = request.is_serializable and self.may_read_stale(context)
            if request.has_read_index or (may_be_stale and self._may_read(request, context)):
                await self._execute_read(request, context)
            else:
                waiting.append(request)
        if waiting and await self._catch_up_for(waiting, context):
            # Authorize, wait for room and execute. Permissions come from the very state that is read.
            for request in waiting:
                request.has_read_index = True
                if isinstance(request, Gets):
                    await self._execute_gets(request, context)
                else:
                    await self._execute_read(request, context)

    async def write_one(self, message: Any, context: Context) -> Any:
        """Write one command, and return its response or raise its error."""
        return await self._call(self.write, message, context)

    async def _call(self, routine: GroupHandler, message: Any, context: Context, page_bytes: int = 0) -> Any:
        request = Request(message, context.audit_denial, page_bytes)
        await routine([request], context)
        return request.take_response()

    # Bound and validate

    async def _validate(
        self, requests: Sequence[Request], context: Context, *, as_reads: bool = False
    ) -> list[Request]:
        valid = []
        for request in requests:
            if request.message is None:  # `Gets` are valid by construction
                valid.append(request)
                continue
            try:
                if request.footprint is None:  # otherwise it was validated to find out whether it reads or writes
                    self._check_message(request)
                if as_reads and request.footprint and not request.footprint.is_read_only:
                    raise _ReadWouldWrite
                if not as_reads and request.size_bytes > self._backend.limits.request_bytes_max:
                    self._check_size(request)
                valid.append(request)
            except RequestRejected as error:
                if type(request.message) is PutBatch:
                    valid += await self._validate(request.split(), context)
                else:
                    _refuse(request, error)
            if context.account.is_slice_over():
                await asyncio.sleep(0)
        return valid

    def _check_message(self, request: Request) -> None:
        """Raise `RequestRejected` if a request is invalid, and otherwise note what it reads."""
        message = request.message
        if type(message) is rpc.TxnRequest:
            # A retry gets the loosest limit, because its first attempt may have gone through another node.
            limit = TXN_TOTAL_OPERATIONS_MAX if request.may_be_retry else self._backend.limits.txn_operations_max
            txn = check_txn(message, self._backend.store.limits, operations_max=limit)
            if self._version < LATEST_CLUSTER_VERSION:  # it never goes down, so the newest need not be asked for again
                self._version = self._backend.cluster_version()
                check_cluster_version(txn, self._version)
            request.footprint = Footprint(txn)
            request.read_keys = request.footprint.read_keys
            request.is_serializable = request.footprint.is_serializable
        elif type(message) is rpc.RangeRequest:
            check_range(message)
            request.is_serializable = message.serializable
        else:
            request.read_keys = check_command(message)

    def _check_size(self, request: Request) -> None:
        """Enforce `--max-request-bytes`. As in etcd, that comes after validation, and exempts what bypasses the log."""
        bypasses_log = request.entry is None and request.footprint and request.footprint.is_read_only
        limit = max(self._backend.limits.request_bytes_max, REQUEST_BYTES_MAX if request.may_be_retry else 0)
        if not bypasses_log and request.message.ByteSize() > limit:
            raise RequestTooLarge

    # Authorize

    async def _authorize_writes(self, requests: list[Request], context: Context) -> list[Request]:
        if not self._backend.store.auth.is_enabled:
            return requests
        denials = await self._find_denials(requests, context)
        if not any(denials.values()):
            return list(denials)
        try:
            await self._catch_up(context)  # the permission may be new
        except BaseException:
            for request, denial in denials.items():
                if denial:
                    request.audit(denial().message)  # or a client could avoid the record by hanging up
            raise
        permitted = []
        for request, denial in (await self._find_denials(list(denials), context)).items():
            if denial and not request.may_be_retry:
                request.answer(denial())
                continue
            if denial and request.entry:
                request.entry = result_query(request.entry)
                request.read_keys = ()
            permitted.append(request)
        return permitted

    async def _find_denials(
        self, requests: Sequence[Request], context: Context
    ) -> dict[Request, type[AccessDenied] | None]:
        """Return the verdict of the local state on each request that stays in the list, in order."""
        store = self._backend.store
        denials: dict[Request, type[AccessDenied] | None] = {}
        for request in requests:
            subject = request.footprint or request.message
            if store.auth.permits(context.principal, subject):
                denials[request] = None
            elif type(subject) is PutBatch:
                denials |= await self._find_denials(request.split(), context)
            elif not request.leave_group():
                try:
                    await run_in_slices(store.authorize_in_steps(context.principal, subject), context.account)
                    denials[request] = None
                except AccessDenied as error:
                    denials[request] = type(error)
            if context.account.is_slice_over():
                await asyncio.sleep(0)
        return denials

    # Measure

    async def _measure(self, requests: deque[Request], context: Context) -> list[Request]:
        """Take writes until their reads add up to `PART_UNITS`, and return those that are not too expensive."""
        writes = []
        total_units = 0
        while requests and total_units < PART_UNITS:
            request = requests.popleft()
            units = write_units(0, self._value_bytes(request.read_keys)) if request.read_keys else 0
            if request.read_keys is None or units > _SMALL_READ_UNITS:
                if request.leave_group():
                    continue
                try:
                    request.read_units = units or await self._dry_run(request, context)
                except LimitExceeded as error:
                    _refuse(request, error)
                    continue
                total_units += request.read_units
            request.footprint = None  # it can be many times larger than the message
            writes.append(request)
        return writes

    async def _dry_run(self, request: Request, context: Context) -> int:
        """Return the units of a write's operations, scans and reads, or raise `LimitExceeded`.

        The state machine enforces the same limits, but only while executing the write, which holds up later writes.
        """
        if context.account.is_slice_over():
            await asyncio.sleep(0)
        start = partial(self._dry_run_in_steps, request, context)
        store = self._backend.store
        if (units := result_if_cheap(start())) is not None:
            return units
        try:
            measured_at = store.applied_end
            try:
                return await self.pacer.run(start, context.account)
            except RequestRejected:  # only a rejection needs up-to-date state, which costs a round trip
                await self._catch_up(context)
                if store.applied_end == measured_at:
                    raise
            return await self.pacer.run(start, context.account)
        except RequestRejected as error:
            if isinstance(error, LimitExceeded) and not request.may_be_retry:
                raise
            return WINDOW_UNITS + write_units(0, RESPONSE_BYTES_MAX)  # the state machine decides, at an unknown cost

    def _dry_run_in_steps(self, request: Request, context: Context) -> Resumable[int]:
        store = self._backend.store
        # Access may have been revoked while it waited for its turn, and a dry run's duration reveals its comparisons.
        store.auth.check(context.principal, request.footprint or request.message)
        steps = store.dry_run_in_steps(request.footprint.txn if request.footprint else request.message)
        work, (operations, keys, read_bytes) = yield from with_cost(steps)
        return write_units(operations + max(work, keys // _KEYS_PER_WORK_UNIT) // _WORK_PER_WRITE, read_bytes)

    # Wait for room

    def _write_deadline(self, context: Context) -> AbstractContextManager[None]:
        return self._deadlines.limit(context)

    async def _wait_for_room(self, writes: Sequence[Request], context: Context) -> Ticket:
        """Enter the write window. If that is interrupted, tell the client that a retry is safe."""
        try:
            return await self.enter_window(context.account, writes)
        except asyncio.CancelledError:
            raise (NoLeader if self._backend.status().leader is None else NotProposed) from None

    async def enter_window(self, account: Account, writes: Sequence[Request]) -> Ticket:
        """Wait for a place in the write window and for the memory of the responses, and reserve both.

        Once a write is in the log, its response will be built whether or not there is room for it.

        Raises:
            CannotApply: If this node could not answer the writes.
        """
        if self._backend.cannot_apply:
            raise CannotApply(self._backend.cannot_apply)
        count = size_bytes = read_units = 0
        for write in writes:
            count += write.count
            size_bytes += write.size_bytes
            read_units += write.read_units
        request_units = write_units(count, size_bytes)
        window = account.scheduler.writes
        units = request_units + read_units
        ticket = window.try_enter(account, units)
        if ticket is not None and not read_units and not account.scheduler.is_under_pressure:
            return ticket
        while True:
            ticket = ticket or window.try_enter(account, units) or await window.wait(account, units)
            # The values may have grown while the writes were waiting.
            value_bytes = sum(self._value_bytes(write.read_keys) for write in writes if write.read_keys)
            response_bytes = max(read_units * BYTES_PER_WORK_UNIT, value_bytes)
            if response_bytes <= request_units * BYTES_PER_WORK_UNIT:  # serving them frees as much as it takes
                return ticket
            can_respond = (
                account.can_build_large_response if response_bytes > SMALL_COMMAND_BYTES else account.can_build_response
            )
            if can_respond():
                ticket.reserve(min(response_bytes, RESPONSE_BYTES_MAX))
                return ticket
            window.leave(ticket, is_applied=False)  # or the caller's other connections would wait too
            ticket = None
            await account.wait_until(can_respond)

    def _value_bytes(self, keys: Sequence[bytes]) -> int:
        return sum(map(self._backend.store.key_index.value_length, keys))

    # Execute writes

    def _entry(self, write: Request, context: Context) -> Entry:
        message = write.message
        entry = write.entry
        if entry is None:
            entry = Entry()
            getattr(entry, _ENTRY_FIELDS[message.DESCRIPTOR]).CopyFrom(message)  # the constructor copies three times
        entry.principal = context.principal  # overwrites any identity that the client claims
        if type(message) is rpc.TxnRequest:  # all replicas enforce this node's `--max-txn-ops`
            limit = self._backend.limits.txn_operations_max
            entry.txn_operations_max = 0 if limit == TXN_OPERATIONS_MAX else limit
        elif type(message) is rpc.LeaseGrantRequest and not message.ID:
            entry.lease_grant.ID = random_lease_id()
        return entry

    async def _replicate(self, writes: Sequence[Request], ticket: Ticket, context: Context) -> None:
        """Propose writes in the node's own retry session, and answer them once they are applied."""
        leave_window = partial(context.account.scheduler.writes.leave, ticket, is_applied=False)
        try:
            results = await self._backend.write_all([self._entry(write, context) for write in writes])
        except BaseException:
            self._backend.after_abandoned_writes(leave_window)  # they may be in the log all the same
            raise
        leave_window(is_applied=True)
        fields = self._backend.header_fields()
        for write, result in zip(writes, results, strict=True):
            responses: list[Any] = split_result(result, write.count)
            for request, response in zip(write.split(), responses, strict=True):
                if type(response) is Rejection:
                    request.answer(write_rejection_to_error(response))
                else:
                    header = response.header
                    header.cluster_id, header.member_id, header.raft_term = fields
                    request.answer(response)

    # Execute reads

    def _may_read(self, request: Request, context: Context) -> bool:
        return self._backend.store.auth.may_read(context.principal, request.footprint or request.message)

    async def _catch_up_for(self, requests: list[Request], context: Context) -> bool:
        """Wait for one read index and return True, or answer the reads with the reason that there is none."""
        try:
            await self.wait_for_read_index(context)
        except (ApiError, asyncio.CancelledError) as error:
            for request in (single for each in requests for single in each.split()):
                if not (isinstance(error, AccessDenied) or self._may_read(request, context)):
                    request.audit(PermissionDenied.message)  # or a client could avoid the record by hanging up
                if isinstance(error, ApiError):
                    _refuse(request, error)
            if isinstance(error, asyncio.CancelledError):
                raise
            return False
        return True

    async def _execute_read(self, request: Request, context: Context) -> None:
        """Answer a range or a read-only transaction."""
        start = partial(self._execute_read_in_steps, request, context)
        account = context.account
        response = None
        may_take_long = request.footprint or request.message.range_end
        if (may_take_long or account.scheduler.is_under_pressure) and request.leave_group():
            return
        try:
            while response is None:
                if account.is_slice_over():
                    await asyncio.sleep(0)
                if may_take_long or account.scheduler.is_under_pressure:
                    response = await self.pacer.run(start, account)  # which may abandon the read and start it again
                else:
                    response = finish(start())  # one key needs no pacing
                if response is None:
                    if context.wait_for_buffer:
                        await context.wait_for_buffer()
                    await account.wait_until(account.can_build_response)
        except RequestRejected as error:
            _refuse(request, error)
        else:
            request.answer(response)

    def _execute_read_in_steps(self, request: Request, context: Context) -> Resumable[Any]:
        """Return the response, perhaps in encoded parts, or None if there is no room for it."""
        store = self._backend.store
        store.auth.check(context.principal, request.footprint or request.message)
        if not context.can_build_response():
            return None
        if request.footprint:
            return self._fill_header((yield from store.read_txn_in_steps(request.footprint)))
        if request.page_bytes:
            return (yield from store.range_page_in_steps(request.message, request.page_bytes))
        parts, response = yield from store.encoded_range_in_steps(request.message)
        self._fill_header(response)
        return [*parts, response.SerializeToString()] if parts else response

    async def _execute_gets(self, gets: Gets, context: Context) -> None:
        """Answer gets, a few small values or one large value at a time."""
        store = self._backend.store
        account = context.account
        while keys := gets.keys[:_GETS_PER_STEP]:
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


def _refuse(request: Request, error: ApiError) -> None:
    drop_tracebacks(error)  # their frames refer to the request, which may keep the error
    request.answer(error)


def random_lease_id() -> int:
    """Return an id for a lease whose client has chosen none."""
    return secrets.randbits(63) or 1
