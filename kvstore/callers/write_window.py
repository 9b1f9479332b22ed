"""Limits the writes that each caller has on their way through the log.

The log is first in, first out, so whatever a flood has put there delays every later write, on every node. A caller that
writes alone gets a wide window. While others write too, the window is just wide enough to keep the cluster busy, and
the callers share it equally. The rest of a flood waits here, where it delays only its own caller.

Writes are estimated in *units*: one for each request, and one for every 2 KiB. What a caller's units really take to
apply is measured, and a caller whose units are slow gets fewer of them.
"""

import asyncio
import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.callers.accounts import Account

WIDE_UNITS: Final = 8192
NARROW_UNITS: Final = 384
_LIGHT_DIVISOR: Final = 3  # divides the narrow window while a light caller is active, at some cost in throughput
SMALL_BATCH_REQUESTS: Final = 64
"""The most writes that should enter together while `WriteWindow.wants_small_batches`."""
_BYTES_PER_UNIT: Final = 2048
_SMALL_UNITS: Final = 4
_SHARE_FOR_S: Final = 0.1  # how long a caller keeps its share of the window after it has written
_APPLY_S: Final = 0.003  # while a light caller is active, what one caller's writes in flight may take to apply
_COST_MEMORY_S: Final = 0.1  # the cost of a caller's units is averaged over about this much applying
_NARROW_FOR_S: Final = 3.0  # how long the window stays narrow after somebody else has written
_LATENCY_S: Final = 0.008  # where even the fastest write takes longer than this, both windows grow in proportion


def write_units(requests: int, size_bytes: int) -> int:
    """Return what writes count towards the window."""
    return requests + size_bytes // _BYTES_PER_UNIT


@dataclass(slots=True, eq=False)
class Ticket:
    """Admitted writes. Pass it to `WriteWindow.leave` when they have a result or are abandoned."""

    account: "Account"
    caller: object
    units: int
    entered_at: float = 0.0
    unit_s_at_entry: float = 0.0
    unit_apply_s_at_entry: float = 0.0


@dataclass(slots=True)
class _Share:
    units: int = 0
    idle_since: float = 0.0
    applied_units: float = 0.0  # lately, in `apply_s`
    apply_s: float = 0.0
    waiting: list[tuple[float, int, Ticket, "asyncio.Future[Ticket]"]] = field(default_factory=list)  # a heap


class WriteWindow:
    """The writes in flight from one node, by caller."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.has_light_caller = False
        """Set by the scheduler, which sees the reads as well."""
        self._clock = clock
        self._shares: dict[object, _Share] = {}
        self._units = 0
        self._order = itertools.count()
        self._last_caller: object = None
        self._last_write_at = self._narrow_until = -math.inf
        self._latency_min_s = math.inf
        self._unit_s = 0.0  # the node loop's time so far for a unit that has always been in flight
        self._unit_apply_s = 0.0  # the part of that time that went to applying
        self._pruned_at = self._light_until = -math.inf
        self._waiting = 0

    @property
    def wants_small_batches(self) -> bool:
        """Whether a light caller is active. The window admits whole batches, so only small ones keep it narrow."""
        return self.has_light_caller or self._last_write_at < self._light_until

    @property
    def wants_batches_divided(self) -> bool:
        """Whether to divide even a client's own batches. That halves its rate, so it takes a second caller writing."""
        return len(self._shares) > 1 and self.wants_small_batches

    def try_enter(self, account: "Account", units: int) -> Ticket | None:
        """Admit writes, or return None if they must `wait`. A caller with nothing in flight is always admitted."""
        if account.is_exempt:
            return Ticket(account, None, units)
        ticket, now = Ticket(account, account.caller, units), self._clock()
        if account.caller is not self._last_caller:
            if now < self._last_write_at + _NARROW_FOR_S:
                self.narrow()
            self._last_caller = account.caller
        self._last_write_at = now
        if now > self._pruned_at + _SHARE_FOR_S:
            self._drop_idle_shares(now)
        share = self._shares.get(account.caller)
        if share is None:
            share = self._shares[account.caller] = _Share()
        if not share.units:
            if self._waiting:  # this caller does not use up its share, while another wants more
                self._light_until = now + _SHARE_FOR_S
        else:
            # Without authentication, the programs on one host are one caller. One that writes little is protected too.
            if (share.waiting or share.units >= NARROW_UNITS) and units <= _SMALL_UNITS and not account.write_units:
                self.narrow()
            if share.waiting or share.units >= self._share_units(share, now):
                return None
        self._admit(share, ticket, now)
        return ticket

    async def wait(self, account: "Account", units: int) -> Ticket:
        """Wait for admission after `try_enter` has failed. Of one caller's connections, the least served goes first."""
        ticket, admitted = Ticket(account, account.caller, units), asyncio.get_running_loop().create_future()
        share = self._shares[account.caller]
        heapq.heappush(share.waiting, (account.tag, next(self._order), ticket, admitted))
        account.write_units += units
        self._waiting += 1
        started_at = self._clock()
        try:
            await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():
                self.leave(ticket, is_applied=False)
            raise
        finally:
            account.write_units -= units
            self._waiting -= 1
        account.caller.note_wait(started_at, self._clock())
        return ticket

    def leave(self, ticket: Ticket, *, is_applied: bool) -> None:
        """Charge the writes their part of the node loop's time, and admit those that were waiting for their place."""
        if ticket.caller is None:
            return
        now, share = self._clock(), self._shares[ticket.caller]
        if is_applied:
            self._latency_min_s = min(self._latency_min_s, now - ticket.entered_at)
            kept = _COST_MEMORY_S / share.apply_s if share.apply_s > _COST_MEMORY_S else 1.0
            share.applied_units = kept * share.applied_units + ticket.units
            share.apply_s = kept * share.apply_s + ticket.units * (self._unit_apply_s - ticket.unit_apply_s_at_entry)
        ticket.account.charge(ticket.units * (self._unit_s - ticket.unit_s_at_entry))
        ticket.account.write_units -= ticket.units
        share.units -= ticket.units
        self._units -= ticket.units
        while share.waiting and share.units < self._share_units(share, now):
            _, _, waiting, admitted = heapq.heappop(share.waiting)
            if not admitted.done():
                self._admit(share, waiting, now)
                admitted.set_result(waiting)
        if not share.units:
            share.idle_since = now

    def narrow(self) -> None:
        """Note that somebody else is writing, such as a client of another node."""
        self._narrow_until = self._clock() + _NARROW_FOR_S

    def charge(self, *, apply_s: float, sync_s: float) -> None:
        """Divide time that the node spent on applying and on syncing its files among the writes in flight."""
        if self._units:
            self._unit_s += (apply_s + sync_s) / self._units
            self._unit_apply_s += apply_s / self._units

    def forget_latency(self) -> None:
        """Measure the latency of a write anew, because the leader or the members have changed."""
        self._latency_min_s = math.inf

    def _drop_idle_shares(self, now: float) -> None:
        """Drop shares only after a while, or a flood would take the whole window between another caller's writes."""
        self._pruned_at, since = now, now - _SHARE_FOR_S
        self._shares = {key: share for key, share in self._shares.items() if share.units or share.idle_since > since}

    def _share_units(self, share: _Share, now: float) -> float:
        scale = max(1.0, self._latency_min_s / _LATENCY_S) if self._latency_min_s < math.inf else 1.0
        if now >= self._narrow_until:
            return WIDE_UNITS * scale / len(self._shares)
        if not self.wants_small_batches:
            return NARROW_UNITS * scale / len(self._shares)
        units = NARROW_UNITS // _LIGHT_DIVISOR / len(self._shares)
        return scale * (min(units, share.applied_units * _APPLY_S / share.apply_s) if share.apply_s else units)

    def _admit(self, share: _Share, ticket: Ticket, now: float) -> None:
        ticket.entered_at, ticket.unit_s_at_entry = now, self._unit_s
        ticket.unit_apply_s_at_entry = self._unit_apply_s
        ticket.account.write_units += ticket.units
        share.units += ticket.units
        self._units += ticket.units
