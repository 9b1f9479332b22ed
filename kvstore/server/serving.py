"""Whether a node serves its clients, as a function of what is true of it now.

Nothing else suspends or resumes the API. Whoever changes a fact has the state computed again, so the end of one
obstacle cannot open a node that another one still keeps closed.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import NamedTuple

from prometheus_client import CollectorRegistry

from kvstore.api.frontend import Frontend, ServingState
from kvstore.net.resolver import resolve_listener
from kvstore.replica.leadership.health import HealthStatus, Serves
from kvstore.server.config import ConfigError, ServerConfig
from kvstore.server.tls import NodeTls


class StartStep(NamedTuple):
    """What a starting node is doing. It `is_blocked` if it can go on only after another node or an operator acts."""

    description: str
    is_blocked: bool = False


class NodeFacts(NamedTuple):
    """All that decides whether a node serves.

    Attributes:
        start_step: None once the node has started.
        is_corrupt: The node is quarantined.
        divergence: The disagreement with its peers, while the node may be the one whose timeline has diverged.
        is_leaving: The node is being removed from the cluster.
    """

    start_step: StartStep | None = None
    is_corrupt: bool = False
    divergence: str | None = None
    is_leaving: bool = False
    has_leader: bool = False
    health: HealthStatus = HealthStatus()


def serving_state(facts: NodeFacts) -> ServingState:
    """Return what the client ports must do. Of several obstacles, clients are told the first in the order below."""
    if facts.is_corrupt:
        state = ServingState("this node has found its data corrupt and is about to rebuild it", ends_calls=True)
    elif (step := facts.start_step) is not None:
        state = ServingState(step.description, is_starting=not step.is_blocked)
    elif facts.divergence is not None:
        reason = f"{facts.divergence}; waiting for the other members to show which history has a quorum"
        state = ServingState(reason, ends_calls=True)
    elif facts.is_leaving:
        # Once the node is removed, it cannot learn the outcome of the requests still in progress.
        state = ServingState("this node is being removed from the cluster")
    else:
        state = ServingState(is_healthy=facts.has_leader and not facts.health.has_stepped_aside)
    return state._replace(refuses_grpc=facts.health.serves is Serves.NOTHING)


async def bind_client_ports(frontend: Frontend, config: ServerConfig, tls: NodeTls) -> None:
    """Bind the ports for clients and for metrics, or raise `ConfigError`."""
    with reporting_bind_errors("--listen-client"):
        for address in config.client_listeners:
            frontend.listen(await resolve_listener(str(address)), tls=tls.credentials_for(address))
    with reporting_bind_errors("--listen-metrics-urls"):
        for address in config.listen_metrics:
            frontend.listen(await resolve_listener(str(address)), tls=tls.credentials_for(address), probes_only=True)


@contextlib.asynccontextmanager
async def serving_probes_only(
    config: ServerConfig, tls: NodeTls, reason: str, metrics: CollectorRegistry | None = None
) -> AsyncIterator[Callable[[str], None]]:
    """Stand in for a node that does not run: be live but not ready, and give HTTP clients and the console `reason`.

    Yields:
        A function that changes the reason.
    """
    frontend = Frontend({}, metrics=metrics, trusted_hosts=config.trusted_hosts)

    def set_reason(reason: str) -> None:
        frontend.set_state(ServingState(reason, refuses_grpc=True))

    set_reason(reason)
    try:
        await bind_client_ports(frontend, config, tls)
        await frontend.start()
        yield set_reason
    finally:
        await frontend.stop(grace_s=0)


@contextlib.contextmanager
def reporting_bind_errors(flag: str) -> Iterator[None]:
    """Convert bind errors to `ConfigError`: another process can take a port after the initial check."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{flag}: {error}") from error
