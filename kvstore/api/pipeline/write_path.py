"""The steps of a write: validate -> authorize -> measure -> wait for capacity -> execute.

To *measure* a write is to estimate its size in *write units* (see `kvstore.callers.write_window`). This may take a *dry
run*, which evaluates the write against the local state without changing anything. A plain put reads nothing, so it
needs no dry run.

For a write, *capacity* means a place in the write window, which limits the writes in flight, and free memory for the
response.

A write from a session stream is handed to the replica in `_submit`, and any other write in `_replicate`. The docstring
of `kvstore.api.pipeline` has the rules that all steps follow.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from google.protobuf.message import Message
from kvproto.command_pb2 import Entry, PutBatch
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.backend import Backend
from kvstore.api.errors import CannotApply, NoLeader, write_rejection_to_error
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer, result_if_cheap, run_in_slices
from kvstore.api.pipeline.validation import Validator, validate
from kvstore.api.request import (
    MeasuredWrite,
    RequestT,
    SessionWrite,
    ValidWrite,
    call_with_one,
)
from kvstore.api.waits import ConsensusWaits, NoLeaderMonitor
from kvstore.callers import WINDOW_UNITS, Account, Ticket, write_units
from kvstore.state.auth.access_control import AccessDenied
from kvstore.state.auth.footprint import Footprint
from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.limits.state_limits import (
    RESPONSE_BYTES_MAX,
    SMALL_COMMAND_BYTES,
    TXN_OPERATIONS_MAX,
)
from kvstore.state.results import Rejection, Result
from kvstore.state.resumable import BYTES_PER_WORK_UNIT, Resumable, with_cost
from kvstore.state.transactions.put_batch import split_result

PART_UNITS: Final = 128
"""A long list of writes enters the write window in parts of about this many write units."""
# If the values that a write reads add up to at most this many write units, the write window does not count them.
_SMALL_READ_UNITS: Final = 8
# Converts the cost of a scan from work units to write units. This many work units take about as long as applying one
# put, so they count as one write unit.
_WORK_PER_WRITE: Final = 6
# A scan is charged at least one work unit per this many keys, even if its dry run took fewer work units.
_KEYS_PER_WORK_UNIT: Final = 2

_Denials = dict[ValidWrite[RequestT], type[AccessDenied] | None]
"""For each write, the type of error if the local state denies the write, or None if the write is permitted."""


@dataclass(slots=True)
class ClientSession:
    """A session that a client has opened, and in which the client assigns the sequence numbers of its writes.

    Attributes:
        leader_monitor: Detects that the node has lost its leader. Writes are then refused, so that the client retries
            them on another node.
        acknowledged_below: The client has received the results of all writes with a sequence number below this one.
    """

    id: int
    leader_monitor: NoLeaderMonitor
    acknowledged_below: int = 0


class WritePath:
    """Checks puts, deletes, transactions and all other commands that a client can put in the log, and proposes them.

    Args:
        waits: Limits the waits for the leader and for results. By default, the server's usual timeout applies.
        pacer: Bounds the memory of dry runs. Pass the pacer of a `ReadPath` to make the dry runs and that path's reads
            share one memory allowance.
    """

    def __init__(self, backend: Backend, waits: ConsensusWaits | None = None, pacer: ReadPacer | None = None) -> None:
        self._backend = backend
        self.waits = waits or ConsensusWaits(backend)
        self._pacer = pacer or ReadPacer()
        self._validator = Validator(backend)

    async def write_one(self, message: Message, context: Context) -> Any:
        """Write one command, and return its response or raise its error."""
        return await call_with_one(self.write, message, context)

    async def write(self, requests: Sequence[RequestT], context: Context, session: ClientSession | None = None) -> None:
        """Check and propose writes, and answer each with its result or its refusal.

        Args:
            session: The session of `requests`, if they are `SessionWrite`s. In that case, the call returns as soon as
                the writes are queued in the replica. Their results go to the callback that was passed to
                `Backend.attach_session`.

        Raises:
            ApiError: If the node cannot serve the requests that are still unanswered.
        """
        valid = await validate(requests, self._validator.check_write, context)
        await self.write_valid(valid, context, session)

    async def write_valid(
        self, valid: deque[ValidWrite[RequestT]], context: Context, session: ClientSession | None = None
    ) -> None:
        """Take writes through all the steps after validation."""
        # Authorize: check the permissions for the keys and leases. Before the node denies a write, it catches up with
        # the leader.
        permitted = await self._authorize_writes(valid, context)
        while permitted:
            # Measure: estimate how much the writes would read and return. If the writes are expensive, only a few of
            # them are taken in each pass of this loop.
            measured = await self._measure(permitted, context)
            if not measured:
                continue
            # Wait for capacity and execute. Every replica repeats the checks of permissions and limits, and also checks
            # the storage quota.
            if session is None:
                await self._replicate(measured, context)
            else:
                await self._submit(cast("list[MeasuredWrite[SessionWrite]]", measured), session, context)

    def _write_alone(self, write: ValidWrite[RequestT]) -> None:
        """Move a write to a task of its own, so that it does not delay the other requests of its group.

        The writes of a session stream are never moved, because they must stay in order.
        """
        write.request.continue_alone(partial(self.write_valid, deque([write])))

    # Authorize

    async def _authorize_writes(
        self, writes: deque[ValidWrite[RequestT]], context: Context
    ) -> deque[ValidWrite[RequestT]]:
        """Answer the writes that are denied, and return the others."""
        if not self._backend.store.auth.is_enabled:
            if context.caller.needs_auth:  # authentication was disabled while the writes waited
                context.check_host(self._backend.store.auth)
            return writes
        denials: _Denials[RequestT] = {}
        confirmed: _Denials[RequestT] = {}
        try:
            await self._find_denials(writes, context, denials)
            if not any(denials.values()):
                return deque(denials)
            await self.waits.catch_up(context)  # the permission may be new
            context.check_host(self._backend.store.auth)  # after `auth disable`, anyone would pass the second check
            await self._find_denials(deque(denials), context, confirmed)
        except BaseException:
            for write, denial in (denials | confirmed).items():
                if denial:
                    # The local state denies this write. Record that now, or a client could avoid the audit record by
                    # disconnecting.
                    write.request.audit(denial().message)
            raise

        permitted: deque[ValidWrite[RequestT]] = deque()
        for write, denial in confirmed.items():
            if denial is None:
                permitted.append(write)
            # The write is denied, but it may be a retry. Its first attempt may have been applied while the user still
            # had the permission, and then the retry must report that attempt's result. Only the state machine knows, so
            # propose a query for that result instead of the command.
            elif write.request.may_be_retry:
                write.request.withhold_command()
                permitted.append(ValidWrite(write.request, write.command, read_keys=()))
            else:
                write.request.answer(denial())
        return permitted

    async def _find_denials(
        self, writes: deque[ValidWrite[RequestT]], context: Context, denials: _Denials[RequestT]
    ) -> None:
        """Check each write in order, and record the outcome in `denials`.

        The outcomes are stored in `denials` instead of being returned, so that the calling method still has them if
        this method is cancelled.

        `auth.permits` is a quick check. A write that does not pass it gets the full check, which may be slow. Before
        the full check, a put batch is split into its puts. If the full check would delay unrelated requests, the write
        moves to a task of its own instead, and is not recorded in `denials`.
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
        """Take writes from the front of `writes`, estimate how much each of them reads, and return them.

        Stop once the estimates add up to `PART_UNITS` write units. A write that reads little or nothing, such as a put,
        does not count towards that sum. If validation could not determine which keys a write reads (`read_keys` is
        None), the estimate comes from a dry run.

        Two kinds of write are left out of the result. A write that is too expensive is refused. A write that reads much
        or needs a dry run is moved to a separate task if it would otherwise delay unrelated requests.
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
                    write.request.refuse(error)
                    continue
            measured.append(MeasuredWrite(write.request, write.read_keys or (), units))
            total_units += units
        return measured

    async def _dry_run(self, write: ValidWrite[RequestT], context: Context) -> int:
        """Return the write units for a write's operations, scans and reads, or raise `LimitExceeded`.

        The state machine would also reject a write that is too expensive. But all later writes would have to wait while
        the state machine computed that write's cost, so it is better to refuse the write here.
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
                return await self._pacer.run(start, context.account)
            except RequestRejected:
                # The dry run may have been rejected only because the local state is stale, so catch up and try again.
                # Catching up costs a round trip, which is why it is not done before the first dry run.
                await self.waits.catch_up(context)
                if store.applied_end == applied_end_before:
                    raise
            return await self._pacer.run(start, context.account)
        except RequestRejected as error:
            if isinstance(error, LimitExceeded) and not write.request.may_be_retry:
                raise
            # The dry run was rejected, but the write must still be proposed, so that the state machine decides. There
            # are two cases. The write was too expensive, but it may be a retry whose first attempt was already applied.
            # Or the write was rejected for a reason other than its cost. In both cases the cost is unknown, so assume
            # the worst.
            return WINDOW_UNITS + write_units(0, RESPONSE_BYTES_MAX)

    def _dry_run_in_steps(self, command: Message | Footprint, context: Context) -> Resumable[int]:
        assert isinstance(command, (Footprint, rpc.DeleteRangeRequest)), "no other write can read a range of keys"
        store = self._backend.store
        # Check the permissions again, because they may have been revoked while the write waited. Even a dry run leaks
        # data: its duration reveals whether the transaction's compares succeeded.
        store.auth.check(context.principal, command)
        steps = store.dry_run_in_steps(command.txn if isinstance(command, Footprint) else command)
        work, (operations, keys, read_bytes) = yield from with_cost(steps)
        scan_work = max(work, keys // _KEYS_PER_WORK_UNIT)
        return write_units(operations + scan_work // _WORK_PER_WRITE, read_bytes)

    # Wait for capacity and execute

    async def _submit(
        self, writes: Sequence[MeasuredWrite[SessionWrite]], session: ClientSession, context: Context
    ) -> None:
        """Wait for capacity, without a deadline, and propose writes in their client's session.

        Return without waiting for the results.
        """
        # A node that cannot apply the log skips this check, so that `enter_window` raises the more specific
        # `CannotApply` instead.
        if session.leader_monitor.is_leaderless and not self._backend.cannot_apply:
            raise NoLeader
        # The writes share one place in the write window. The session stream releases that place when the last write has
        # its result.
        writes[-1].request.ticket = await self.enter_window(context.account, writes)
        if session.leader_monitor.is_leaderless:
            raise NoLeader

        entries = []
        for write in writes:
            entries.append(self._log_entry(write, context))
            write.request.is_submitted = True
        if session.acknowledged_below:  # lets the state machine drop the results that the client has received
            entries[0].acknowledged_below = session.acknowledged_below
        await self._backend.submit_writes(session.id, entries)

    async def _replicate(self, writes: Sequence[MeasuredWrite[RequestT]], context: Context) -> None:
        """Wait for capacity, propose writes in the node's own session, and answer them once they are applied."""
        with self.waits.deadlines.limit(context):
            try:
                ticket = await self.enter_window(context.account, writes)
            except asyncio.CancelledError:
                raise self.waits.not_proposed_error() from None
            leave_window = partial(context.account.scheduler.writes.leave, ticket)
            try:
                results = await self._backend.write_all([self._log_entry(write, context) for write in writes])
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

    async def enter_window(self, account: Account, writes: Sequence[MeasuredWrite[RequestT]]) -> Ticket:
        """Wait for a place in the write window and for free memory for the responses, and reserve both.

        The memory must be reserved now. Once a write is in the log, its response will be built even if memory is short.

        Raises:
            CannotApply: If this node cannot apply the log, and so could not answer the writes.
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
        units = request_units + read_units

        window = account.scheduler.writes
        ticket = window.try_enter(account, units)
        may_lack_memory = read_units or account.scheduler.memory.is_under_pressure
        if ticket is not None and not may_lack_memory:
            return ticket

        while True:
            # Wait for a place in the write window.
            if ticket is None:
                ticket = await window.wait(account, units)

            response_bytes = self._response_bytes(writes, read_units)  # values may have grown during a wait
            fits_in_request_memory = response_bytes <= request_units * BYTES_PER_WORK_UNIT
            if fits_in_request_memory:
                return ticket
            is_large = response_bytes > SMALL_COMMAND_BYTES
            has_memory = account.can_build_large_response if is_large else account.can_build_response
            if has_memory():
                ticket.reserve(min(response_bytes, RESPONSE_BYTES_MAX))
                return ticket

            # Wait for memory. Give up the place in the window first, or the caller's other connections would have to
            # wait too.
            window.leave(ticket, is_applied=False)
            await account.wait_until(has_memory)
            ticket = window.try_enter(account, units)

    def _response_bytes(self, writes: Sequence[MeasuredWrite[RequestT]], read_units: int) -> int:
        """Estimate the total size of the responses to `writes`.

        The estimate is the larger of two sizes: the data that the writes read during their measurement, and the data
        that they would read now.
        """
        value_bytes = sum(self._value_bytes(write.read_keys) for write in writes if write.read_keys)
        return max(read_units * BYTES_PER_WORK_UNIT, value_bytes)

    def _value_bytes(self, keys: Sequence[bytes]) -> int:
        """Return the total size of the keys' current values."""
        return sum(map(self._backend.store.key_index.value_length, keys))

    def _log_entry(self, write: MeasuredWrite[RequestT], context: Context) -> Entry:
        """Return the entry to propose for a write, after filling in the fields that only the node may set."""
        message = write.request.message
        entry = write.request.to_entry()
        entry.principal = context.principal  # overwrites any identity that the client claims
        # The entry carries this node's `--max-txn-ops`, so that all replicas enforce the same limit on it.
        if type(message) is rpc.TxnRequest:
            limit = self._backend.limits.txn_operations_max
            entry.txn_operations_max = 0 if limit == TXN_OPERATIONS_MAX else limit
        elif type(message) is rpc.LeaseGrantRequest and not message.ID:
            entry.lease_grant.ID = random_lease_id()
        return entry


def random_lease_id() -> int:
    """Return a random id for a lease whose client did not choose an id."""
    return secrets.randbits(63) | 0xA  # the last hex digit is a letter, so the id cannot be mistaken for a decimal one
