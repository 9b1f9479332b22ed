"""Latency histograms that are cheap enough for the request path.

prometheus_client's histogram takes locks and records one value per call. This module's `Histogram` is used by a single
thread, and can record a whole batch at once. `StageTimers` is given its clock, so that the code being timed stays
deterministic in the simulator.
"""

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from math import inf
from typing import Final

logger = logging.getLogger(__name__)

_SLOW_DISK_S: Final = 1.0  # as for etcd's "slow fdatasync" warning


def doubling_buckets(first_s: float, count: int) -> list[float]:
    """Return `count` bucket bounds, each twice the one before."""
    return [first_s * 2**power for power in range(count)]


class Histogram:
    """Counts durations in buckets with the inclusive upper bounds `bounds_s`, and adds them up in `sum_s`.

    A duration above `slow_s` is also logged as a "slow storage operation", with `stage` as its label.
    """

    def __init__(self, bounds_s: Sequence[float], *, stage: str = "", slow_s: float = inf) -> None:
        self._stage = stage
        self._slow_s = slow_s
        self._bounds_s = bounds_s
        # The last bucket counts the durations above the highest bound.
        self._counts = [0] * (len(bounds_s) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float, count: int = 1) -> None:
        """Record `count` operations that each took `duration_s`."""
        self._counts[bisect_left(self._bounds_s, duration_s)] += count
        self.sum_s += duration_s * count
        if duration_s > self._slow_s:
            logger.warning("slow storage operation", extra={"stage": self._stage, "duration_s": duration_s})

    def buckets(self) -> list[tuple[str, float]]:
        """Return each bucket's Prometheus `le` label and cumulative count."""
        labels = [*(f"{bound:g}" for bound in self._bounds_s), "+Inf"]
        return list(zip(labels, accumulate(self._counts), strict=True))


class StageTimers:
    """Times the stages of a write on one node.

    The bucket bounds of `log_sync` and `state_commit` include all the bounds that etcd uses for its disk histograms.

    Args:
        clock: Returns monotonic time in seconds. The default clock always returns 0.
        slow_apply_s: Log a warning if executing commands blocks the event loop for longer than this.

    Attributes:
        log_sync: A histogram of the time taken to sync the replicated log to disk.
        apply: A histogram of the time taken to execute the commands that consensus has decided.
        state_commit: A histogram of the time taken to commit or checkpoint the SQLite database that holds the keys.
    """

    def __init__(self, clock: Callable[[], float] = lambda: 0.0, *, slow_apply_s: float = inf) -> None:
        self.clock = clock
        disk_buckets = doubling_buckets(0.00025, 16)
        self.log_sync = Histogram(disk_buckets, stage="log_sync", slow_s=_SLOW_DISK_S)
        self.apply = Histogram(doubling_buckets(0.0001, 16), stage="apply", slow_s=slow_apply_s)
        self.state_commit = Histogram(disk_buckets, stage="state_commit", slow_s=_SLOW_DISK_S)

    @contextmanager
    def committing(self) -> Iterator[None]:
        """Record the duration of the block in `state_commit`."""
        started_at = self.clock()
        yield
        self.state_commit.observe(self.clock() - started_at)
