"""Limits the writes that a node's callers have on their way through the log. `kvstore.api.pipeline` waits here.

The log is first in, first out, so a flood of writes in the log delays every later write, on every node. The window
admits enough writes to keep a cluster busy, and the callers that are writing share it equally. Other writes wait here.

The cost of a write is estimated in *units*: one unit for each request or operation, one for every 2 KiB written or
read, and about one for every three keys scanned. For example, a put of 10 KiB costs 1 + 5 units.
"""

import asyncio
import heapq
import itertools
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

WINDOW_UNITS: Final = 1024  # the size of the window for all callers together, before it is scaled for latency
_BYTES_PER_UNIT: Final = 2048
_RESERVE_UNITS: Final = 16  # what each caller may have in flight beyond its share


def write_units(requests: int, size_bytes: int) -> int:
    """Return the units of the window for this many requests with this total size."""
    return requests + size_bytes // _BYTES_PER_UNIT


class _Caller(Protocol):
    def note_wait(self, since: float, now: float) -> None: ...


class _Account(Protocol):
    """The members of `kvstore.callers.accounts.Account` that the window uses."""

    is_exempt: bool
    tag: float  # grows with the time that the account has used; the *least served* account has the lowest tag

    @property
    def caller(self) -> _Caller: ...
    def charge(self, seconds: float) -> None: ...
    def hold(self, size: int) -> None: ...


@dataclass(slots=True, eq=False)
class Ticket:
    """The place of admitted writes in the window. Pass it to `WriteWindow.leave` once they are applied or lost."""

    account: _Account
    caller: object  # the account's caller at admission, or None if the account is exempt from the window
    units: int
    entered_at: float
    unit_s_at_entry: float  # `WriteWindow._unit_s` at admission
    apply_s_at_entry: float = 0.0  # `WriteWindow._apply_s` at admission
    is_from_reserve: bool = False
    response_bytes: int = 0

    def reserve(self, response_bytes: int) -> None:
        """Count the memory of the responses until the writes leave the window."""
        self.response_bytes = response_bytes
        self.account.hold(response_bytes)


_Tag: TypeAlias = float
_Arrival: TypeAlias = int
_Units: TypeAlias = int
_Waiter: TypeAlias = tuple[_Tag, _Arrival, _Account, _Units, asyncio.Future[Ticket]]
"""Writes that wait for their ticket. They sort by the account's tag, so the least served is first, then by arrival."""


class WriteWindow:
    """The writes in flight from one node, by caller.

    The window holds roughly the work that a node applies in `latency_s`. If even the fastest write takes longer,
    because nodes are far apart or disks are slow, the window grows in proportion, so that throughput does not suffer.

    Besides its share, each caller has a small *reserve*, so that a few small writes need not wait for its large writes.
    """

    def __init__(self, clock: Callable[[], float], *, latency_s: float) -> None:
        self._clock = clock
        self._latency_s = latency_s
        self._latency_min_s = math.inf  # the latency of the fastest write; inf until a write has been measured
        self._scale = 1.0  # the size of the window, as a multiple of `WINDOW_UNITS`

        self._shares: dict[object, int] = {}  # the units of each caller that has writes in flight
        self._waiting: dict[object, list[_Waiter]] = {}  # a heap for each caller
        self._reserved: Counter[object] = Counter()  # the part of each share that came from the reserve
        self._units = 0  # the units in flight, of all callers
        self._apply_s = 0.0  # the running total of the time spent on applying
        self._arrivals = itertools.count()
        # The running total of apply time per unit in flight. For each of its units, a ticket is charged the amount by
        # which this total grew while the ticket was in the window.
        self._unit_s = 0.0

    @property
    def has_waiting(self) -> bool:
        """Whether any write waits for admission."""
        return any(self._waiting.values())

    def try_enter(self, account: _Account, units: int) -> Ticket | None:
        """Admit writes, or return None if they must `wait`. A caller with nothing in flight is always admitted."""
        if account.is_exempt:
            return Ticket(account, None, units, 0.0, 0.0)
        caller = account.caller
        has_writes_in_flight = caller in self._shares
        if has_writes_in_flight and (self._waiting.get(caller) or self._is_full(caller)):
            if self._reserved[caller] + units > _RESERVE_UNITS:
                return None
            self._reserved[caller] += units
            return self._admit(account, caller, units, is_from_reserve=True)
        return self._admit(account, caller, units)

    async def wait(self, account: _Account, units: int) -> Ticket:
        """Wait for admission after `try_enter` has failed. Of one caller's connections, the least served goes first."""
        admitted: asyncio.Future[Ticket] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(account.caller, [])
        started_at = self._clock()
        heapq.heappush(waiting, (account.tag, next(self._arrivals), account, units, admitted))
        try:
            ticket = await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():
                self.leave(admitted.result(), is_applied=False)
            raise
        account.caller.note_wait(started_at, self._clock())
        return ticket

    def leave(self, ticket: Ticket, *, is_applied: bool) -> None:
        """Charge the ticket's writes their share of the apply time, and admit the caller's waiting writes that fit."""
        caller = ticket.caller
        if caller is None:  # an exempt account
            return
        if ticket.response_bytes:
            ticket.account.hold(-ticket.response_bytes)
        if is_applied:
            self._measure_latency(ticket)
        if ticket.is_from_reserve:
            self._reserved[caller] -= ticket.units
        apply_s_per_unit = self._unit_s - ticket.unit_s_at_entry
        ticket.account.charge(ticket.units * apply_s_per_unit)
        self._shares[caller] -= ticket.units
        self._units -= ticket.units

        waiting = self._waiting.get(caller)
        while waiting and not self._is_full(caller):
            _tag, _arrival, account, units, admitted = heapq.heappop(waiting)
            if not admitted.done():
                admitted.set_result(self._admit(account, caller, units))

        if not self._shares[caller]:
            del self._shares[caller]
            self._waiting.pop(caller, None)
            self._reserved.pop(caller, None)

    def charge(self, apply_s: float) -> None:
        """Divide time that the node spent on applying among the writes in flight."""
        self._apply_s += apply_s
        if self._units:
            self._unit_s += apply_s / self._units

    def forget_latency(self) -> None:
        """Measure the latency of a write anew, because the leader or the members have changed."""
        self._latency_min_s = math.inf
        self._scale = 1.0

    def _measure_latency(self, ticket: Ticket) -> None:
        """Resize the window if the ticket's writes were the fastest so far."""
        latency_s = self._clock() - ticket.entered_at
        # A write that took long because the node was applying says nothing about the network, and must not widen the
        # window. This matters only for the first measurement, because later measurements can only narrow the window.
        was_busy = self._apply_s - ticket.apply_s_at_entry > latency_s / 4
        if was_busy and self._latency_min_s == math.inf:
            return
        if latency_s < self._latency_min_s:
            self._latency_min_s = latency_s
            self._scale = max(1.0, latency_s / self._latency_s)

    def _is_full(self, caller: object) -> bool:
        """Return whether `caller` has used up its share of the window, not counting its reserve."""
        used_units = self._shares[caller] - self._reserved.get(caller, 0)
        allowed_units = WINDOW_UNITS * self._scale / len(self._shares)
        return used_units >= allowed_units

    def _admit(self, account: _Account, caller: object, units: int, *, is_from_reserve: bool = False) -> Ticket:
        self._shares[caller] = self._shares.get(caller, 0) + units
        self._units += units
        return Ticket(account, caller, units, self._clock(), self._unit_s, self._apply_s, is_from_reserve)
