"""What a node tells monitoring about itself: consensus, log and state, read when somebody asks."""

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.server.node import Node
from kvstore.state import Store
from kvstore.storage.interface import AcceptorLog

__all__ = ["create_registry"]


def create_registry(node: Node, log: AcceptorLog, store: Store) -> CollectorRegistry:
    """Of the process too: the memory that it takes, its processor time, its files."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(_NodeMetrics(node, log, store))
    return registry


class _NodeMetrics(Collector):
    def __init__(self, node: Node, log: AcceptorLog, store: Store) -> None:
        self._node = node
        self._log = log
        self._store = store

    def collect(self) -> Iterator[Metric]:
        status, log, store = self._node.replica.status(), self._log.stats(), self._store
        for name, description, value in (
            ("kvstore_paxos_is_leader", "1 on the node that leads.", self._node.is_leader),
            ("kvstore_paxos_has_leader", "1 where a leader is known.", status.leader is not None),
            (
                "kvstore_paxos_ballot_round",
                "Round of the promised ballot; it grows with each election.",
                status.promised.round,
            ),
            ("kvstore_paxos_decided_end_slots", "All slots below are decided here.", status.decided_end),
            ("kvstore_log_records", "Records in the log.", log.records),
            ("kvstore_log_size_bytes", "The log on disk.", log.bytes_on_disk),
            ("kvstore_state_applied_end_slots", "All slots below are applied here.", store.applied_end),
            ("kvstore_state_revision", "Revision of the newest write.", store.revision),
            ("kvstore_state_compacted_revision", "Older revisions are gone.", store.compacted_revision),
            ("kvstore_state_size_bytes", "The state on disk.", store.size_bytes()),
            ("kvstore_state_size_in_use_bytes", "Of that, what is not free for new data.", store.size_in_use_bytes()),
            ("kvstore_state_leases", "Leases that live.", len(store.leases())),
        ):
            yield GaugeMetricFamily(name, description, float(value))
        yield CounterMetricFamily("kvstore_log_commits", "Commits of the log, each synced to disk.", log.commits)
        yield CounterMetricFamily(
            "kvstore_messages_dropped",
            "Messages of other nodes dropped while turns were behind.",
            self._node.dropped_messages,
        )
