"""Limits the writes that a node's callers have on their way through the log.

The log is first in, first out, so whatever a flood has put there delays every later write, on every node. The window is
wide enough to keep a cluster busy, and the callers that are writing share it equally. The rest of a flood waits here.

Writes are estimated in *units*: one for each request, and one for every 2 KiB that it writes or reads.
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

WINDOW_UNITS: Final = 1024
_BYTES_PER_UNIT: Final = 2048


def write_units(requests: int, size_bytes: int) -> int:
    """Return what writes count towards the window."""
    return requests + size_bytes // _BYTES_PER_UNIT


@dataclass(slots=True, eq=False)
class Ticket:
    """Admitted writes. Pass it to `WriteWindow.leave` once they are applied, or certain never to be."""

    account: "Account"
    caller: object
    units: int
    entered_at: float = 0.0
    unit_s_at_entry: float = 0.0


@dataclass(slots=True)
class _Share:
    units: int = 0
    waiting: list[tuple[float, int, Ticket, "asyncio.Future[Ticket]"]] = field(default_factory=list)  # a heap


class WriteWindow:
    """The writes in flight from one node, by caller.

    Where even the fastest write takes longer than `latency_s`, the window grows in proportion.
    """

    def __init__(self, clock: Callable[[], float], *, latency_s: float) -> None:
        self._clock = clock
        self._latency_s = latency_s
        self._latency_min_s = math.inf
        self._shares: dict[object, _Share] = {}  # of the callers that have writes in flight
        self._units = 0
        self._order = itertools.count()
        self._unit_s = 0.0  # the time of applying that a unit would owe if it had always been in flight

    def try_enter(self, account: "Account", units: int) -> Ticket | None:
        """Admit writes, or return None if they must `wait`. A caller with nothing in flight is always admitted."""
        if account.is_exempt:
            return Ticket(account, None, units)
        if (share := self._shares.get(account.caller)) is None:
            share = self._shares[account.caller] = _Share()
        elif share.waiting or self._is_full(share):
            return None
        self._admit(share, ticket := Ticket(account, account.caller, units))
        return ticket

    async def wait(self, account: "Account", units: int) -> Ticket:
        """Wait for admission after `try_enter` has failed. Of one caller's connections, the least served goes first."""
        ticket, admitted = Ticket(account, account.caller, units), asyncio.get_running_loop().create_future()
        heapq.heappush(self._shares[account.caller].waiting, (account.tag, next(self._order), ticket, admitted))
        started_at = self._clock()
        try:
            await admitted
        except asyncio.CancelledError:
            if not admitted.cancelled():
                self.leave(ticket, is_applied=False)
            raise
        account.caller.note_wait(started_at, self._clock())
        return ticket

    def leave(self, ticket: Ticket, *, is_applied: bool) -> None:
        """Charge the writes their part of the time of applying, and admit those that were waiting for their place."""
        if ticket.caller is None:
            return
        share = self._shares[ticket.caller]
        if is_applied:
            self._latency_min_s = min(self._latency_min_s, self._clock() - ticket.entered_at)
        ticket.account.charge(ticket.units * (self._unit_s - ticket.unit_s_at_entry))
        share.units -= ticket.units
        self._units -= ticket.units
        while share.waiting and not self._is_full(share):
            _, _, waiting, admitted = heapq.heappop(share.waiting)
            if not admitted.done():
                self._admit(share, waiting)
                admitted.set_result(waiting)
        if not share.units:
            del self._shares[ticket.caller]

    def charge(self, apply_s: float) -> None:
        """Divide time that the node spent on applying among the writes in flight."""
        if self._units:
            self._unit_s += apply_s / self._units

    def forget_latency(self) -> None:
        """Measure the latency of a write anew, because the leader or the members have changed."""
        self._latency_min_s = math.inf

    def _is_full(self, share: _Share) -> bool:
        scale = max(1.0, self._latency_min_s / self._latency_s) if self._latency_min_s < math.inf else 1.0
        return share.units >= WINDOW_UNITS * scale / len(self._shares)

    def _admit(self, share: _Share, ticket: Ticket) -> None:
        ticket.entered_at, ticket.unit_s_at_entry = self._clock(), self._unit_s
        share.units += ticket.units
        self._units += ticket.units
