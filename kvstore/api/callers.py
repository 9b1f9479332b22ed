"""Reports the time and memory that callers cost this node. An RPC lists all callers; metrics show the heaviest.

`/metrics` needs no login, so it labels a user with a number. The RPC, which only root may call, has the name too.
"""

import heapq
from collections.abc import Iterator
from typing import Final

from kvproto.callers_pb2 import CallerListRequest, CallerListResponse
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api.backend import Backend
from kvstore.api.method import Context
from kvstore.callers import CallerUsage, Scheduler
from kvstore.state.reader import StoreReader

TOP_CALLERS: Final = 10

# Each row has the metric's type, its name, the field of `CallerUsage` that it reports, and its description.
_METRICS: Final = (
    (CounterMetricFamily, "kvstore_caller_time_seconds", "used_s", "Event loop time used by a caller."),
    (CounterMetricFamily, "kvstore_caller_wait_seconds", "waited_s", "Time that a caller has waited for its turn."),
    (CounterMetricFamily, "kvstore_caller_cut_offs", "cut_offs", "A caller's connections closed to free memory."),
    (GaugeMetricFamily, "kvstore_caller_memory_bytes", "held_bytes", "Memory that the node holds for a caller."),
    (GaugeMetricFamily, "kvstore_caller_slowed", "is_slowed", "1 if a caller recently waited for time or memory."),
)


def _number_of(usage: CallerUsage, store: StoreReader) -> int:
    """Return the number of a user, which is equal on all nodes, or 0 if the caller is not an existing user."""
    user = store.auth.users.get(usage.name) if usage.kind == "user" else None
    return 0 if user is None else user.id


async def list_callers(backend: Backend, _request: CallerListRequest, context: Context) -> CallerListResponse:
    """List this node's callers. The call needs no leader, so it also works on a node that is in trouble."""
    scheduler = context.account.scheduler
    callers = [usage._asdict() | {"number": _number_of(usage, backend.store)} for usage in scheduler.callers()]
    return CallerListResponse(callers=callers, memory_max_bytes=scheduler.memory_max)


class CallerMetrics(Collector):
    """Exports only the heaviest callers, so that the number of series does not grow with the users and hosts.

    The callers are ranked in three ways: by the memory that they hold now, by the time that they have used since the
    previous scrape, and by the time that they have waited since then. The first `TOP_CALLERS` of each ranking are
    exported. Unless `shows_names` is set, a user is labelled like `#3`, and a deleted user is left out.
    """

    def __init__(self, scheduler: Scheduler, store: StoreReader, *, shows_names: bool) -> None:
        self._scheduler = scheduler
        self._store = store
        self._shows_names = shows_names
        self._previous: dict[tuple[str, str], CallerUsage] = {}  # the usage at the previous scrape, by (label, kind)

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        scheduler = self._scheduler
        previous = self._previous
        current: dict[tuple[str, str], CallerUsage] = {}
        for usage in scheduler.callers():
            if usage.kind != "user" or self._shows_names:
                current[usage.name, usage.kind] = usage
            elif number := _number_of(usage, self._store):
                current[f"#{number}", usage.kind] = usage
        self._previous = current

        def top(field: str, *, is_total: bool) -> list[tuple[str, str]]:
            """Return the top callers by `field`. If `is_total`, rank by the field's increase since the last scrape."""

            def rank(labels: tuple[str, str]) -> tuple[float, float]:
                value = getattr(current[labels], field)
                at_previous_scrape = getattr(previous.get(labels), field, 0) if is_total else 0
                return value - at_previous_scrape, value

            return heapq.nlargest(TOP_CALLERS, current, key=rank)

        shown = {*top("held_bytes", is_total=False), *top("used_s", is_total=True), *top("waited_s", is_total=True)}
        for family, name, field, description in _METRICS:
            metric = family(name, description, labels=("caller", "kind"))
            for labels in sorted(shown):
                metric.add_metric(labels, float(getattr(current[labels], field)))
            yield metric
        yield GaugeMetricFamily("kvstore_client_memory_bytes", "Memory held by all callers.", scheduler.held_bytes)
        yield GaugeMetricFamily(
            "kvstore_client_memory_max_bytes", "Limit on the memory held by all callers.", scheduler.memory_max
        )
