"""Opens the client port of a starting node.

`Server.start` opens the port before the node joins its cluster, so that health probes such as `/readyz` get an answer
however long the start takes. Until the last step of the start, client calls are refused with an error that describes
the current step.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

from prometheus_client import CollectorRegistry, ProcessCollector

from kvstore.api.callers import CallerMetrics
from kvstore.api.frontend import Frontend
from kvstore.api.metrics import RequestMetrics
from kvstore.callers import Scheduler
from kvstore.server.config.server_config import ServerConfig
from kvstore.server.memory import process_memory
from kvstore.server.monitoring.metrics import NodeMetrics, NodeState, NoNodeMetrics, ServerMetrics
from kvstore.server.node.serving import STARTING, NodeFacts, StartStep, serving_state
from kvstore.server.startup.ports import bind_client_ports
from kvstore.server.startup.storage import Storage
from kvstore.server.supervisor import Supervisor
from kvstore.server.tls import NodeTls
from kvstore.state.store import Phase


class ClientPort(NamedTuple):
    """The server that listens for clients (`frontend`), and its metrics. The API methods are added later."""

    frontend: Frontend
    metrics: CollectorRegistry  # the registry behind `/metrics`
    request_metrics: RequestMetrics
    no_node_metrics: NoNodeMetrics  # a placeholder in `metrics` until the `Node` exists

    def show_start_step(self, step: StartStep) -> None:
        """Report `step` to clients as the reason why their calls are refused.

        Once the `Node` exists, call `Serving.set_start_step` instead of this method.
        """
        self.frontend.set_state(serving_state(NodeFacts(step)))

    def show_node_metrics(self, node_metrics: NodeMetrics) -> None:
        """Replace the placeholder metrics with the metrics of the newly created `Node`."""
        self.metrics.unregister(self.no_node_metrics)
        self.metrics.register(node_metrics)


@asynccontextmanager
async def open_client_port(
    config: ServerConfig, storage: Storage, tls: NodeTls, supervisor: Supervisor, *, owns_process: bool
) -> AsyncIterator[ClientPort]:
    """Listen for clients and probes for the duration of the block. Raise `ConfigError` if a port cannot be bound.

    Set `owns_process` if nothing else runs in this process. Any growth of the process's memory then counts against the
    clients' memory limit.
    """
    store = storage.store
    scheduler = Scheduler(
        memory_max=config.client_memory_max_bytes,
        process=process_memory(lambda: store.key_index.memory_bytes) if owns_process else None,
        is_applying=lambda: store.phase is Phase.IN_SLOT,
    )

    server_metrics = ServerMetrics(config, store.timers, storage.disk_space)
    no_node_metrics = NoNodeMetrics(NodeState.STARTING)
    request_metrics = RequestMetrics(store.timers, slow_s=config.slow_request_s)
    caller_metrics = CallerMetrics(scheduler, store, shows_names=config.metrics_user_names)
    metrics = CollectorRegistry()
    for collector in (ProcessCollector(registry=None), tls, caller_metrics, server_metrics, no_node_metrics):
        metrics.register(collector)

    frontend = Frontend(
        methods={},
        metrics=metrics,
        request_metrics=request_metrics,
        request_bytes_max=config.request_bytes_max,
        scheduler=scheduler,
        trusted_hosts=config.trusted_hosts,
        admits_anyone=config.admits_anyone,
        on_corruption=supervisor.report_corruption,
    )
    port = ClientPort(frontend, metrics, request_metrics, no_node_metrics)
    port.show_start_step(STARTING)

    async with supervisor.running({"event loop lag": server_metrics.sample_loop_lag()}):
        try:
            await bind_client_ports(frontend, config, tls)
            await frontend.start(supervisor.spawn)
            yield port
        finally:
            # No grace period is needed: if the node was running, `run_node` has already drained its clients.
            await frontend.stop(grace_s=0)
