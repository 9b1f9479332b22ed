"""The limit on the memory that a node holds for its callers, and the waits for that memory.

Work that needs memory waits until a predicate such as `Account.can_read_input` is true. `kvstore.callers.thresholds`
lists the predicates and their thresholds.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol, cast

from kvstore.callers.memory import MemoryGauge, ProcessMemory
from kvstore.callers.thresholds import (
    CLOSE_AT_ONCE,
    FAIR_SHARES,
    FLOOR,
    IN_TRANSIT,
    OVERCOMMIT,
    PRESSURE,
)
from kvstore.callers.tree import SLICE_S, TURN_S, ParentAccount, Slice
from kvstore.callers.write_window import WriteWindow

logger = logging.getLogger(__name__)

MEMORY_BYTES_MAX: Final = 512 << 20
"""The default of `--max-client-memory-bytes`."""
# When memory is short, a connection that has made no progress for this long can be closed. The time shrinks if the
# shortage is severe.
_STALLED_S: Final = 5.0


class _Account(Protocol):
    """The attributes and methods of `kvstore.callers.accounts.Account` that the limit uses."""

    caller: ParentAccount
    host: str
    is_anonymous: bool
    held_bytes: int
    unsent_bytes: int
    waiting: deque[Slice]

    def is_within_share(self) -> bool: ...
    def cut_off(self, reason: str) -> None: ...


class Wait(NamedTuple):
    """A task's wait for memory, in `Account.wait_until`."""

    account: _Account
    is_over: Callable[[], bool]
    # Whether the node reads nothing from the connection during this wait. If so, the wait does not count as a stall of
    # the client.
    blocks_input: bool


class MemoryLimit:
    """Shares the memory between callers, and wakes the tasks that wait for memory.

    This class computes the memory limit and each caller's share. The predicates of `Account`, such as `can_read_input`,
    compare the memory in use with those values.

    The limit in force is `root.memory_max`. It is `configured_bytes` with three adjustments. Headroom for the
    allocations between two measurements is subtracted (see `MemoryGauge.usable_bytes`). Memory that the process uses
    but no account has declared is subtracted too. Finally, `overcommit_bytes` is added.

    Attributes:
        is_under_pressure: Whether callers held more than half of the limit at the last measurement. Work normally waits
            for memory only while this is true.
        caller_count: The number of callers that hold memory, or 1 if the node is not under pressure.
        share_bytes: Each caller's fair share of the memory.
        responses_may_exceed_limit: Whether large responses may be built although callers hold more than the limit. This
            is allowed while the connections with unread responses hold less than the fraction `IN_TRANSIT` of the
            limit. Waiting for clients to read their responses would then free little memory.
        overcommit_bytes: The amount by which the limit is temporarily raised to break a deadlock, in which tasks wait
            for memory and no work in progress would free any.
        awaited_since: For each connection whose client has something to read or to send, the time of the client's last
            progress.
    """

    def __init__(
        self,
        root: ParentAccount,
        configured_bytes: int,
        process: ProcessMemory | None,
        writes: WriteWindow,
        clock: Callable[[], float],
    ) -> None:
        self._root = root
        self._configured_bytes = configured_bytes
        self._writes = writes
        self._clock = clock
        self.gauge = MemoryGauge(configured_bytes, process, clock)
        self.overcommit_bytes = 0
        self.awaited_since: dict[_Account, float] = {}
        self._waits: dict[asyncio.Future[None], Wait] = {}
        # When memory is short, the node stops reading some connections. This time is used to detect that those
        # connections are stuck. `_note_input_progress` says when it is updated.
        self._input_progress_at = 0.0
        self.measure()

    def measure(self) -> None:
        """Measure the process, and update the memory limit of the accounts and each caller's share."""
        root = self._root
        gauge = self.gauge
        self.measured_at = self._clock()
        # Once callers hold more than this, `Account.hold` calls `measure` again.
        self.measure_above_bytes = root.held_bytes + gauge.precision_bytes
        gauge.measure(root.held_bytes)

        left_bytes = gauge.usable_bytes - gauge.missed_bytes  # memory that no account has declared lowers the limit
        floor_bytes = int(self._configured_bytes * FLOOR)
        limit = max(left_bytes, floor_bytes)
        root.memory_max = limit + self.overcommit_bytes
        if root.held_bytes <= limit:
            self.responses_may_exceed_limit = False

        self.is_under_pressure = root.held_bytes > root.memory_max * PRESSURE
        if self.is_under_pressure:
            self.caller_count = len([caller for caller in root.children.values() if caller.held_bytes])
        else:
            self.caller_count = 1
            if not self._waits:
                self.overcommit_bytes = 0
        self.share_bytes = root.memory_max * FAIR_SHARES / self.caller_count

    def note_transfers(self, account: _Account, *, has_progressed: bool, is_awaited: bool) -> None:
        """Record whether a client has just read or sent data, and whether it has more to read or to send."""
        if has_progressed:
            self.forget_transfers(account)
        if is_awaited:
            self.awaited_since.setdefault(account, time.monotonic())

    def forget_transfers(self, account: _Account) -> None:
        """Stop waiting for the client of `account` to read or to send."""
        self.awaited_since.pop(account, None)

    def wait(self, wait: Wait) -> "asyncio.Future[None]":
        """Return a future that completes once `_poll_waits` finds that `wait.is_over`.

        The woken task must check its condition again, because another task may have taken the memory in the meantime.
        """
        loop = asyncio.get_running_loop()
        if not self._waits:
            self._input_progress_at = time.monotonic()
            loop.call_later(SLICE_S, self._poll_waits)
        woken = loop.create_future()
        self._waits[woken] = wait
        return woken

    def _poll_waits(self) -> None:
        """Wake the tasks whose wait is over, and keep the other tasks from waiting forever.

        Polling is necessary because no event reports that the process has shrunk. There are two remedies for a wait
        that does not end: raising the limit, and closing a stalled connection.
        """
        started_at = self._clock()
        self.responses_may_exceed_limit = not self._is_filled_by_responses()
        self.measure()  # this clears `responses_may_exceed_limit` while the node is within its limit
        has_woken = self._end_waits()
        for wait in self._waits.values():
            wait.account.caller.note_slowed(started_at)
        blocked = {wait.account for wait in self._waits.values() if wait.blocks_input}
        self._note_input_progress(blocked, has_woken=has_woken)
        # If tasks have just been woken, leave the limit alone. Lowering it could take away the memory that they need.
        if not has_woken:
            self._adjust_overcommit(blocked)
        if self._waits:
            self._schedule_poll(last_poll_s=self._clock() - started_at)
            self._close_stalled(blocked)

    def _schedule_poll(self, *, last_poll_s: float) -> None:
        """Schedule the next poll.

        The longer the last poll took, the longer the delay, so that polling takes at most about `SLICE_S` in every
        `TURN_S`.
        """
        delay_s = max(SLICE_S, last_poll_s * TURN_S / SLICE_S)
        asyncio.get_running_loop().call_later(delay_s, self._poll_waits)

    def _is_filled_by_responses(self) -> bool:
        """Return whether the connections with unread responses hold a significant part of the memory."""
        unread_bytes = sum(account.held_bytes for account in self.awaited_since if account.unsent_bytes)
        return unread_bytes >= self._root.memory_max * IN_TRANSIT

    def _is_full(self) -> bool:
        return self._root.held_bytes > self._root.memory_max

    def _needs_memory(self, blocked: set[_Account]) -> bool:
        """Return whether the node is over its limit, or has stopped reading any connection for lack of memory.

        `blocked` holds the accounts of the connections that the node has stopped reading.
        """
        return self._is_full() or bool(blocked)

    def _note_input_progress(self, blocked: set[_Account], *, has_woken: bool) -> None:
        """Set `_input_progress_at` to now if no input is blocked, or if blocked input has a chance to continue.

        `blocked` is the set of connections that the node has stopped reading for lack of memory. Blocked input has a
        chance to continue if a waiting task has just been woken (`has_woken`) and the node is within its memory limit.
        """
        has_found_room = has_woken and not self._is_full()
        if not blocked or has_found_room:
            self._input_progress_at = time.monotonic()

    def _end_waits(self) -> bool:
        """Wake the tasks whose wait is over, and return whether there were any.

        Tasks of the callers and connections that hold the least memory are woken first.
        """

        def memory_held(woken: asyncio.Future[None]) -> tuple[int, int]:
            account = self._waits[woken].account
            return account.caller.held_bytes, account.held_bytes

        ready = [woken for woken, wait in self._waits.items() if not woken.done() and wait.is_over()]
        for woken in sorted(ready, key=memory_held):
            woken.set_result(None)
            wait = self._waits[woken]
            if wait.blocks_input and wait.account in self.awaited_since:
                # The node was not reading the connection, so this wait must not count as a stall of the client.
                self.awaited_since[wait.account] = time.monotonic()
        self._waits = {woken: wait for woken, wait in self._waits.items() if not woken.done()}
        return bool(ready)

    def _will_free_memory(self, blocked: set[_Account]) -> bool:
        """Return whether work is under way that will free memory without first needing more.

        That is the case if a write waits for the write window. It is also the case if the uploads and responses that
        are being transferred hold more than the fraction `IN_TRANSIT` of the memory limit. Transfers on `blocked`
        connections, which the node has stopped reading, do not count.
        """
        in_transit_bytes = sum(account.held_bytes for account in self.awaited_since.keys() - blocked)
        return in_transit_bytes > self._root.memory_max * IN_TRANSIT or self._writes.has_waiting

    def _adjust_overcommit(self, blocked: set[_Account]) -> None:
        """Raise the limit by one step during a deadlock, and otherwise lower it by one step towards its normal value.

        In a deadlock, all memory is held by requests that need more memory before they can be served. This can happen
        because the limit may have been lowered after the requests were admitted. The node does not know how much more
        memory the requests need, so it raises the limit at each poll until a waiting task can continue. The limit stops
        rising at `OVERCOMMIT` times `MemoryGauge.usable_bytes`.
        """
        step_bytes = self.gauge.precision_bytes
        is_deadlocked = self._needs_memory(blocked) and not self._will_free_memory(blocked)
        if not is_deadlocked:
            self.overcommit_bytes = max(0, self.overcommit_bytes - step_bytes)
        elif self._root.memory_max < self.gauge.usable_bytes * OVERCOMMIT:
            self.overcommit_bytes += step_bytes

    def _close_stalled(self, blocked: set[_Account]) -> None:
        """If memory is needed, close the largest stalled connection that holds more than its share.

        A connection is stalled if its client has made no progress in reading or sending for a grace period.

        The `blocked` connections are those that the node has stopped reading for lack of memory. Their clients cannot
        make progress, so these connections normally do not count as stalled. They do count if they seem to be waiting
        for each other's memory: together they hold more than half of the limit, and none of them has been able to
        continue for two grace periods.

        The grace period shrinks as the memory in use rises above the limit. So if some work keeps allocating memory
        without checking the limit, the node closes connections sooner and sooner.
        """
        if not self._needs_memory(blocked):
            return
        now = time.monotonic()
        used_fraction = self._root.held_bytes / self._configured_bytes
        grace_s = _STALLED_S * min(1, CLOSE_AT_ONCE - used_fraction)
        stalled = {account for account, since in self.awaited_since.items() if now - since > grace_s} - blocked
        blocked_bytes = sum(account.held_bytes for account in blocked)
        is_input_stuck = now - self._input_progress_at > 2 * grace_s
        if is_input_stuck and blocked_bytes > self._root.memory_max * PRESSURE:
            stalled |= blocked

        victims = [account for account in stalled if not account.is_within_share() and not account.waiting]
        if victims:
            largest = max(victims, key=lambda account: account.held_bytes)
            self._cut_off(largest, self._root)

    def trim_pool(self, pool: ParentAccount) -> None:
        """Close connections of an anonymous pool, chosen by `pick_victim`, until the pool is within its limit."""
        while pool.held_bytes > pool.memory_max:
            self._cut_off(cast("_Account", pool.pick_victim()), pool)

    def _cut_off(self, account: _Account, full: ParentAccount) -> None:
        """Close the connection of `account` because the parent account `full` is short of memory."""
        caller = account.caller
        who = "anonymous callers hold" if account.is_anonymous else f"{caller.kind} {caller.name} holds"
        reason = (
            f"kvstore: connection closed to free memory: {who} {caller.held_bytes} bytes, {account.held_bytes} of "
            f"them on this connection, and the limit is {full.memory_max}; log in, read responses "
            "sooner, keep fewer calls open, or raise --max-client-memory-bytes"
        )
        fields = {"caller": caller.name, "remote": account.host, "held_bytes": account.held_bytes}
        logger.warning("memory limit for clients reached, closing a connection", extra=fields)
        caller.note_cut_off()
        account.cut_off(reason)
