"""How much of the decided log is kept: the newest slots, up to a number and a size.

They are what a replica that was away for a while can still learn slot by slot; whoever needs older ones gets a
snapshot. The log shrinks by whole runs of slots, so that cutting it costs one commit now and then.
"""

from collections import deque

from kvstore.paxos.types import Slot

__all__ = ["LOG_BYTES_MAX", "LOG_SLOTS_MAX", "Retention"]

LOG_SLOTS_MAX = 10_000
LOG_BYTES_MAX = 32 << 20

_RUNS = 32
"""In how many runs the retained slots lie, roughly: a cut drops one."""

_HELD_FACTOR = 16


class Retention:
    """Says where the log may begin.

    ``end`` is where the applied slots end, ``first_slot`` where the log begins, ``bytes_kept`` how large it is. How the
    bytes of what was there before are spread is not known: evenly, as far as this goes.
    """

    def __init__(self, *, slots_max: int, bytes_max: int, first_slot: Slot, end: Slot, bytes_kept: int) -> None:
        assert slots_max >= _RUNS, f"{slots_max} slots are fewer than {_RUNS} runs"
        self._slots_max = slots_max
        self._bytes_max = bytes_max
        self.first_slot = first_slot
        """Where the log may begin. It never goes back."""
        self._runs: deque[tuple[Slot, int]] = deque()
        """Where each run ends, and its bytes; they follow each other from ``first_slot`` on."""
        slots = end - first_slot
        self._runs += [(Slot(first_slot + slots * n // _RUNS), bytes_kept // _RUNS) for n in range(1, _RUNS + 1)]
        self._bytes = sum(size for _, size in self._runs)
        self._run_start = end
        self._run_bytes = 0
        self._held: Slot | None = None

    def applied(self, end: Slot, *, size_bytes: int) -> None:
        """Slots up to ``end`` were applied; their values have so many bytes together."""
        self._run_bytes += size_bytes
        self._bytes += size_bytes
        if end - self._run_start >= self._slots_max // _RUNS or self._run_bytes >= self._bytes_max // _RUNS:
            self._runs.append((end, self._run_bytes))
            self._run_start, self._run_bytes = end, 0
        while len(self._runs) > 1 and self._is_over(end):
            self.first_slot, size = self._runs.popleft()
            self._bytes -= size

    def hold(self, slot: Slot | None) -> None:
        """Somebody gets a snapshot that ends at ``slot`` and will want what follows; None: nobody does any more.

        It is kept beyond the limits, up to a multiple of them.
        """
        self._held = slot

    def installed(self, end: Slot) -> None:
        """A snapshot took the place of all slots below ``end``."""
        self._runs.clear()
        self._bytes = self._run_bytes = 0
        self.first_slot = self._run_start = end

    def _is_over(self, end: Slot) -> bool:
        is_held = self._held is not None and self._runs[0][0] > self._held
        factor = _HELD_FACTOR if is_held else 1
        return self._bytes > factor * self._bytes_max or end - self.first_slot > factor * self._slots_max
