"""The node's Prometheus metrics."""

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.server.node import Node
from kvstore.storage import SqliteAcceptorLog


class NodeMetrics(Collector):
    """Collects the consensus and storage metrics on each scrape."""

    def __init__(self, node: Node, log: SqliteAcceptorLog) -> None:
        self._node = node
        self._log = log

    def collect(self) -> Iterator[Metric]:
        """Yield the current values."""
        status, log, store = self._node.replica.status(), self._log.stats(), self._node.store
        for name, description, value in (
            ("kvstore_paxos_is_leader", "Whether this node is the leader (1 or 0).", self._node.is_leader),
            ("kvstore_paxos_has_leader", "Whether this node knows a leader (1 or 0).", status.leader is not None),
            ("kvstore_paxos_ballot_round", "Round of the promised ballot, like a Raft term.", status.promised.round),
            ("kvstore_paxos_decided_end_slots", "Decided index (exclusive).", status.decided_end),
            ("kvstore_log_records", "Number of records in the acceptor log.", log.records),
            ("kvstore_log_size_bytes", "Size of the acceptor log.", log.bytes_on_disk),
            ("kvstore_state_applied_end_slots", "Applied index (exclusive).", store.applied_end),
            ("kvstore_state_revision", "Current revision of the store.", store.revision),
            ("kvstore_state_compacted_revision", "Revision of the last compaction.", store.compacted_revision),
            ("kvstore_state_size_bytes", "Size of the state database.", store.size_bytes()),
            ("kvstore_state_size_in_use_bytes", "Database size excluding free pages.", store.size_in_use_bytes()),
            ("kvstore_state_leases", "Number of active leases.", len(store.leases())),
        ):
            yield GaugeMetricFamily(name, description, float(value))
        yield CounterMetricFamily("kvstore_log_commits", "Acceptor log commits, each synced to disk.", log.commits)
        yield CounterMetricFamily(
            "kvstore_messages_dropped", "Peer messages dropped because the inbox was full.", self._node.dropped_messages
        )
