"""Request counts and latencies under etcd's `grpc_server_*` names, and the slow-request log.

A request is counted under its etcd method, whether it arrives over gRPC, as JSON or inside a session stream. A
transport calls `RequestMetrics.measure` when requests arrive, and calls `end` on the returned `Measurement` as it
answers them. Requests that arrive together share one `Measurement`, so the overhead of measuring is paid only once.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Final, Self

from kvproto.command_pb2 import Increment, PutBatch
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.methods import PATHS
from kvproto.status import Code
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api.method import Context, Method
from kvstore.system.timing import Histogram, StageTimers

logger = logging.getLogger(__name__)

_BUCKETS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
# Status codes as Go's gRPC library spells them, such as "InvalidArgument".
_CODE_LABELS: Final[dict[int, str]] = {
    **{code: code.name.title().replace("_", "") for code in Code},
    Code.OK: "OK",
    Code.CANCELLED: "Canceled",
}
_SERVER_STREAMS: Final = ("KV/RangeStream", "Maintenance/Snapshot", "Election/Observe", "Health/Watch")
# These methods can wait indefinitely on a healthy node, so their latency is not recorded.
_WAITS_FOR_OTHER_CLIENTS: Final = ("Lock", "Campaign")
UNARY_PATHS: Final[dict[type, str]] = {
    rpc.RangeRequest: PATHS["KV/Range"],
    **dict.fromkeys((rpc.PutRequest, PutBatch, Increment), PATHS["KV/Put"]),
    rpc.DeleteRangeRequest: PATHS["KV/DeleteRange"],
    rpc.TxnRequest: PATHS["KV/Txn"],
    rpc.LeaseRevokeRequest: PATHS["Lease/LeaseRevoke"],
}
"""The method under which each kind of request in a session stream is counted and audited."""


class _MethodStats:
    """The counters of one method. `kind` is the `grpc_type` label. `handled` counts the finished requests by status."""

    def __init__(self, kind: str, service: str, name: str) -> None:
        self.labels = (kind, service, name)
        self.name = name
        self.started = 0
        # Export these two codes from the start, with the value 0. Prometheus misses the first increase of a counter
        # that it has not seen at zero.
        self.handled: dict[int, int] = defaultdict(int, {Code.OK: 0, Code.UNAVAILABLE: 0})
        has_latency = kind == "unary" and name not in _WAITS_FOR_OTHER_CLIENTS
        self.latency = Histogram(_BUCKETS_S) if has_latency else None


class Measurement:
    """Counts and times requests to one method that started together. `pending` is how many have not ended yet.

    When it is used as a context manager, it calls `end` for all pending requests on exit. Their status is OK, unless
    the block raised an exception.
    """

    __slots__ = ("_context", "_slow_s", "_started_at", "_stats", "_storage_times_at_start", "_timers", "pending")

    def __init__(self, stats: _MethodStats, context: Context, count: int, timers: StageTimers, slow_s: float) -> None:
        self._stats = stats
        self._context = context
        self._timers = timers
        self._slow_s = slow_s
        self._started_at = timers.clock()
        self._storage_times_at_start = (timers.log_sync.sum_s, timers.apply.sum_s, timers.state_commit.sum_s)
        self.pending = count
        stats.started += count

    def add(self, count: int) -> None:
        """Include `count` more requests."""
        self.pending += count
        self._stats.started += count

    def take_one(self, context: Context) -> "Measurement":
        """Move one pending request to a measurement of its own."""
        measurement = Measurement(self._stats, context, 0, self._timers, self._slow_s)
        self.pending -= 1
        measurement.pending = 1
        measurement._started_at = self._started_at
        return measurement

    def end(self, count: int = 1, code: int = Code.OK) -> None:
        """Record that `count` requests have ended with the gRPC status `code`."""
        stats = self._stats
        self.pending -= count
        stats.handled[code] += count
        if stats.latency is not None:
            duration_s = self._timers.clock() - self._started_at
            stats.latency.observe(duration_s, count)
            if duration_s > self._slow_s and count:
                self._slow_s = inf  # log these requests only once
                self._log_slow(duration_s, count + self.pending, code)

    def abort(self, error: BaseException) -> None:
        """End the pending requests because their task was cancelled or failed unexpectedly."""
        self.end(self.pending, Code.INTERNAL if isinstance(error, Exception) else Code.CANCELLED)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            self.abort(error)
        elif self.pending:
            self.end(self.pending)

    def _log_slow(self, duration_s: float, count: int, code: int) -> None:
        """Log a slow request, with a breakdown of where the time went.

        The three storage times are the node's totals while the request was in progress, not the request's own share.
        They are for syncing the acceptor log, applying commands, and committing or checkpointing the state database.
        Applying and committing run on the event loop, so they delay every request in progress. Log syncs and
        checkpoints run on other threads, so they delay only the requests that depend on them.
        """
        context = self._context
        timers = self._timers
        log_sync_s, apply_s, state_commit_s = self._storage_times_at_start
        consensus_s = min(context.consensus_s, duration_s)  # time spent waiting for replication or for the leader
        fields = {
            "method": self._stats.name,
            "code": _CODE_LABELS[code],
            "requests": count,
            "client": context.caller.address,
            "user": context.user,
            "duration_s": duration_s,
            "consensus_s": consensus_s,
            "handler_s": duration_s - consensus_s,
            "log_sync_s": timers.log_sync.sum_s - log_sync_s,
            "apply_s": timers.apply.sum_s - apply_s,
            "state_commit_s": timers.state_commit.sum_s - state_commit_s,
        }
        logger.warning("slow request", extra=fields)


class RequestMetrics(Collector):
    """The request statistics of one node.

    Args:
        timers: The node's clock and storage timers. Without them, requests are only counted.
        slow_s: Unary requests that take longer than this are logged, without their keys and values.
    """

    def __init__(self, timers: StageTimers | None = None, *, slow_s: float = inf) -> None:
        self._timers = timers or StageTimers()
        self._slow_s = slow_s
        self._unknown = _MethodStats("unary", "unknown", "unknown")
        self._by_path: dict[str, _MethodStats] = {}
        self._gauges: list[tuple[str, str, Callable[[], int]]] = []

    def add_gauge(self, name: str, description: str, read: Callable[[], int]) -> None:
        """Export a gauge whose value is taken from `read` at each scrape."""
        self._gauges.append((name, description, read))

    def add_methods(self, methods: Iterable[Method]) -> None:
        """Create the time series of `methods`.

        Calls to any other path are counted under the method `unknown`, so that clients cannot create new series.
        """
        for method in methods:
            if method.handler is not None:
                kind = "unary"
            elif method.path.endswith(_SERVER_STREAMS):
                kind = "server_stream"
            else:
                kind = "bidi_stream"
            self._by_path.setdefault(method.path, _MethodStats(kind, method.service, method.name))

    def measure(self, path: str, context: Context, count: int = 1) -> Measurement:
        """Start measuring `count` requests to the method at the gRPC `path`."""
        return Measurement(self._by_path.get(path, self._unknown), context, count, self._timers, self._slow_s)

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        started = CounterMetricFamily("grpc_server_started", "Requests and streams started.", labels=_LABELS)
        handled = CounterMetricFamily(
            "grpc_server_handled", "Requests and streams that have finished.", labels=(*_LABELS, "grpc_code")
        )
        latency = HistogramMetricFamily("grpc_server_handling_seconds", "Duration of unary requests.", labels=_LABELS)
        for stats in (*self._by_path.values(), self._unknown):
            started.add_metric(stats.labels, stats.started)
            for code, count in stats.handled.items():
                handled.add_metric((*stats.labels, _CODE_LABELS[code]), count)
            if stats.latency is not None and stats.started:
                latency.add_metric(stats.labels, stats.latency.buckets(), stats.latency.sum_s)
        yield from (started, handled, latency)
        for name, description, read in self._gauges:
            yield GaugeMetricFamily(name, description, read())


class SessionMeasurements(dict[type, Measurement]):
    """The measurements of one message of a session stream, by type of request.

    Looking up a type for the first time creates a measurement with no requests. The stream then adds its requests with
    `Measurement.add`.
    """

    def __init__(self, metrics: RequestMetrics, context: Context) -> None:
        self._metrics = metrics
        self._context = context

    def __missing__(self, kind: type) -> Measurement:
        path = UNARY_PATHS.get(kind, "")
        measurement = self._metrics.measure(path, self._context, 0)
        self[kind] = measurement
        return measurement
