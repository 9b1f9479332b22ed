"""Runs the callers' slices in turns, and pauses between the turns so that consensus can run."""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol, TypeVar

from kvstore.callers.memory_limit import MemoryLimit
from kvstore.callers.tree import SLICE_S, TURN_S, ParentAccount

# After each turn, the callers' work pauses so that consensus can run. This is the normal length of that pause, in
# passes of the asyncio event loop. One iteration of the node loop takes several passes.
_PAUSE_PASSES: Final = 8

T = TypeVar("T")


class _Account(Protocol):
    is_exempt: bool

    def charge(self, seconds: float) -> None: ...


class Turns:
    """Shares the event loop between the accounts below `root`, and between those accounts and consensus.

    Callers run their slices in *turns*. A turn that is used up is followed by a *pause*, in which the node does
    consensus work.

    Args:
        clock: Returns the time in seconds, for timing the node's own work. It must measure elapsed time and not CPU
            time, because a slice that waits for the disk also blocks the event loop. Stalled connections are always
            timed with `time.monotonic` instead.
        is_applying: Returns whether the node is in the middle of applying a long command. All later writes wait for
            that command, so the scheduler then extends the pause, up to `TURN_S`.

    Attributes:
        is_contended: Whether slices may have to queue. It is set when callers use up a turn, and cleared when a later
            turn ends with no slice waiting.
        left_s: The time that is left for slices in the current turn. During a pause, it is what remains of the
            `SLICE_S` that is allowed to connections that have used less than their share.
        memory: Shares the memory between the callers.
    """

    def __init__(
        self, root: ParentAccount, memory: MemoryLimit, clock: Callable[[], float], is_applying: Callable[[], bool]
    ) -> None:
        self.root = root
        self.memory = memory
        self.clock = clock
        self._is_applying = is_applying
        self.is_contended = False
        self.left_s = TURN_S
        self.slice_started_at = self._slice_ended_at = clock()

    def run_slice(self, account: _Account, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` now, charge `account` for it, and start a pause if the turn is used up."""
        self.slice_started_at = started_at = self.clock()
        try:
            return work(*arguments)
        finally:
            if not account.is_exempt:
                now = self.clock()
                seconds = now - started_at
                account.charge(seconds)
                # No slice ran between the end of the last slice and the start of this one, so the event loop was free
                # for other work. Add that gap to the time that is left in the turn.
                if not self.is_contended:
                    self.left_s = min(self.left_s + started_at - self._slice_ended_at, 2 * TURN_S)
                self.left_s -= seconds
                self._slice_ended_at = now
                if self.left_s <= 0 and not self.is_contended:
                    self._start_pause()
                if now > self.memory.measured_at + SLICE_S:
                    self.memory.measure()

    def _start_pause(self) -> None:
        """Start a pause, which leaves the event loop free for consensus and peers.

        During the pause, the connections that have used less than their share may together run for `SLICE_S`.
        """
        self.is_contended = True
        self.left_s = SLICE_S
        asyncio.get_running_loop().call_soon(self._continue_pause, self.clock(), _PAUSE_PASSES)

    def _continue_pause(self, since: float, passes: int) -> None:
        """Extend the pause by one event loop pass, or end it and run the next turn.

        A pause is not extended beyond `TURN_S`, so that callers get their share of time even while the disk is slow or
        a long command is being applied.
        """
        slices_s = SLICE_S - self.left_s  # the time of the slices that ran in the pause
        paused_s = self.clock() - since - slices_s
        node_needs_time = passes > 0 or self._is_applying()
        if node_needs_time and paused_s < TURN_S:
            asyncio.get_running_loop().call_soon(self._continue_pause, since, passes - 1)
            return

        self.left_s = min(max(paused_s, TURN_S), 2 * TURN_S)
        try:
            while self.left_s > 0:
                work = self.root.next_slice(self.clock())
                if work is None:
                    break
                work()
        finally:
            if self.root.queue:
                self._start_pause()
            else:
                self.is_contended = False
                self._slice_ended_at = self.clock()
