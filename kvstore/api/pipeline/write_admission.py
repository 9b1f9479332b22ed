"""Decides when permitted writes may be proposed: estimates their cost, and waits until the node has capacity for them.

To *measure* a write is to estimate its size in *write units* (see `kvstore.callers.write_window`). This may take a *dry
run*, which evaluates the write against the local state without changing anything. A plain put reads nothing, so it
needs no dry run.

For a write, *capacity* means a place in the write window, which limits the writes in flight, and free memory for the
response.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message
from kvproto.etcd import rpc_pb2 as rpc

from kvstore.api.backend import Backend
from kvstore.api.errors import CannotApply, NoLeader
from kvstore.api.method import Context
from kvstore.api.pacing import ReadPacer, result_if_cheap
from kvstore.api.request import (
    MeasuredWrite,
    RequestT,
    ValidWrite,
)
from kvstore.api.waits import ConsensusWaits, NoLeaderMonitor
from kvstore.callers import BYTES_PER_WRITE_UNIT, WINDOW_UNITS, Account, Ticket, write_units
from kvstore.state.auth.footprint import Footprint
from kvstore.state.errors import LimitExceeded, RequestRejected
from kvstore.state.limits.state_limits import (
    RESPONSE_BYTES_MAX,
    SMALL_COMMAND_BYTES,
)
from kvstore.state.resumable import Resumable, with_cost

PART_UNITS: Final = 128
"""A long list of writes enters the write window in parts of about this many write units."""
# If the values that a write reads add up to at most this many write units, the write window does not count them.
_SMALL_READ_UNITS: Final = 8
# Converts the cost of a scan from work units to write units. This many work units take about as long as applying one
# put, so they count as one write unit.
_WORK_PER_WRITE: Final = 6
# A scan is charged at least one work unit per this many keys, even if its dry run took fewer work units.
_KEYS_PER_WORK_UNIT: Final = 2


class WriteAdmission:
    """Holds writes back, outside the log, until their caller may have them in flight.

    Args:
        waits: Limits the waits for a read index and for capacity.
        pacer: Bounds the memory of dry runs.
        write_alone: Moves a write to a task of its own.
    """

    def __init__(
        self, backend: Backend, waits: ConsensusWaits, pacer: ReadPacer, write_alone: Callable[[ValidWrite[Any]], None]
    ) -> None:
        self._backend = backend
        self._waits = waits
        self._pacer = pacer
        self._write_alone = write_alone

    async def admit(
        self, writes: deque[ValidWrite[RequestT]], context: Context, leader_monitor: NoLeaderMonitor | None
    ) -> tuple[list[MeasuredWrite[RequestT]], Ticket, float] | None:
        """Take writes from the front of `writes`, and wait until they may be proposed.

        If the writes are expensive, only a few of them are taken in each call.

        Args:
            leader_monitor: Given for the writes of a session stream. They wait without a deadline, but do not start to
                wait on a node that has lost its leader.

        Returns:
            The admitted writes, their shared place in the write window, and the seconds of the call's timeout that the
            wait has used. None if all the writes that were taken have been refused or moved to tasks of their own.

        Raises:
            ApiError: If the node cannot serve the writes, or the call's deadline has passed.
        """
        measured = await self._measure(writes, context)
        if not measured:
            return None
        if leader_monitor is not None:
            # A node that cannot apply the log skips this check, to raise the more specific `CannotApply` instead.
            if leader_monitor.is_leaderless and not self._backend.cannot_apply:
                raise NoLeader
            return measured, await self.enter_window(context.account, measured), 0.0

        ticket = self._try_enter(context.account, measured)
        if ticket is not None:
            return measured, ticket, 0.0
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        with self._waits.deadlines.limit(context):
            try:
                ticket = await self.enter_window(context.account, measured)
            except asyncio.CancelledError:
                raise self._waits.not_proposed_error() from None
        return measured, ticket, loop.time() - started_at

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
                await self._waits.catch_up(context)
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

    # Wait for capacity

    async def enter_window(self, account: Account, writes: Sequence[MeasuredWrite[RequestT]]) -> Ticket:
        """Wait for a place in the write window and for free memory for the responses, and reserve both.

        The memory must be reserved now. Once a write is in the log, its response will be built even if memory is short.

        Raises:
            CannotApply: If this node cannot apply the log, and so could not answer the writes.
        """
        ticket = self._try_enter(account, writes)
        if ticket is not None:
            return ticket

        request_units, read_units = _units(writes)
        units = request_units + read_units
        window = account.scheduler.writes
        ticket = window.try_enter(account, units)
        while True:
            # Wait for a place in the write window.
            if ticket is None:
                ticket = await window.wait(account, units)

            response_bytes = self._response_bytes(writes, read_units)  # values may have grown during a wait
            fits_in_request_memory = response_bytes <= request_units * BYTES_PER_WRITE_UNIT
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

    def _try_enter(self, account: Account, writes: Sequence[MeasuredWrite[RequestT]]) -> Ticket | None:
        """Enter the write window at once, if it has a free place and the responses need no memory reserved."""
        if self._backend.cannot_apply:
            raise CannotApply(self._backend.cannot_apply)
        request_units, read_units = _units(writes)
        may_lack_memory = read_units or account.scheduler.memory.is_under_pressure
        return None if may_lack_memory else account.scheduler.writes.try_enter(account, request_units)

    def _response_bytes(self, writes: Sequence[MeasuredWrite[RequestT]], read_units: int) -> int:
        """Estimate the total size of the responses to `writes`.

        The estimate is the larger of two sizes: the data that the writes read during their measurement, and the data
        that they would read now.
        """
        value_bytes = sum(self._value_bytes(write.read_keys) for write in writes if write.read_keys)
        return max(read_units * BYTES_PER_WRITE_UNIT, value_bytes)

    def _value_bytes(self, keys: Sequence[bytes]) -> int:
        """Return the total size of the keys' current values."""
        return sum(map(self._backend.store.key_index.value_length, keys))


def _units(writes: Sequence[MeasuredWrite[RequestT]]) -> tuple[int, int]:
    """Return the write units of the requests themselves, and the write units of their scans and reads."""
    count = 0
    size_bytes = 0
    read_units = 0
    for write in writes:
        count += write.request.count
        size_bytes += write.request.size_bytes
        read_units += write.read_units
    return write_units(count, size_bytes), read_units
