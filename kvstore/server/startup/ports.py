"""Checks and binds a node's ports, with errors that say which flag to correct.

`Server.start` calls `check_ports` before it writes anything to disk, and binds the ports later. A node that cannot run,
for example because its disk is full, uses `serving_probes_only` to keep answering health probes.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterator

from prometheus_client import CollectorRegistry

from kvstore.api.frontend import Frontend, ServingState
from kvstore.net.ports import check_bind
from kvstore.net.resolver import resolve_listener
from kvstore.paxos.types import NodeId
from kvstore.server.config.peer_list import standard_client_ports
from kvstore.server.config.server_config import Address, ConfigError, ServerConfig
from kvstore.server.config.settings import Remedy
from kvstore.server.tls import NodeTls
from kvstore.system.threads import run_in_own_thread

logger = logging.getLogger(__name__)


async def check_ports(config: ServerConfig) -> None:
    """Raise `ConfigError` if a port cannot be bound, and warn about ports that expose plaintext."""
    await run_in_own_thread(_check_ports, config)  # resolving names may block


def _check_ports(config: ServerConfig) -> None:
    listeners = {"--listen-client": config.client_listeners, config.listen_peer_flag: config.peer_listeners}
    for flag, addresses in listeners.items():
        for address in addresses:
            if not address.is_unix:
                _check_port(config, address, flag=flag)
    if exposed := config.exposed_plaintext_addresses():
        logger.warning("listening without TLS; traffic can be read and forged", extra={"addresses": exposed})


def _check_port(config: ServerConfig, address: Address, *, flag: str) -> None:
    """Raise `ConfigError` if `address`, which came from `flag`, cannot be bound."""
    problem = check_bind(str(address))
    if not problem:
        return
    is_only_client_port = config.client_listeners == (address,)
    remedies = _find_other_client_port(config) if is_only_client_port else ()
    if flag == "--peers":
        problem += (
            f". That address is the entry of node {config.node_id} in --peers. A list without ids is numbered by "
            "position, so give it to all nodes in the same order"
        )
    raise ConfigError(f"{flag}: cannot listen on {address}; {problem}", *remedies)


def _find_other_client_port(config: ServerConfig) -> tuple[Remedy, ...]:
    """Return a remedy that suggests a free client port, or an empty tuple if another port would not help."""
    host = config.listen_client.host
    if config.uses_etcd_flags:  # `kvstore-etcd` has no --listen-client
        return ()
    if check_bind(f"{host}:0"):  # no port of this host can be bound
        return ()
    # If the peer port is taken too, this node is probably running already.
    if any(check_bind(str(address)) for address in config.peer_listeners):
        return ()

    # Do not suggest a port that another node of this cluster may need when it starts. The standard client ports are
    # 2379 for node 1, 2389 for node 2, and so on. Skip ahead by the number of nodes: for node 2 of three nodes, begin
    # the search at the port for node 5.
    ports = standard_client_ports(config.peers.values(), NodeId(config.node_id + len(config.peers)))
    for port in ports:
        candidate = f"{host}:{port}"
        problem = check_bind(candidate)
        if not problem:
            return (Remedy("To serve clients on another port", {"listen_client": candidate}),)
    return ()


async def bind_client_ports(frontend: Frontend, config: ServerConfig, tls: NodeTls) -> None:
    """Bind the ports for clients and for metrics, or raise `ConfigError`."""
    with reporting_bind_errors("--listen-client"):
        for address in config.client_listeners:
            resolved = await resolve_listener(str(address))
            frontend.listen(resolved, tls=tls.credentials_for(address))
    with reporting_bind_errors("--listen-metrics-urls"):
        for address in config.listen_metrics:
            resolved = await resolve_listener(str(address))
            frontend.listen(resolved, tls=tls.credentials_for(address), probes_only=True)


@contextlib.asynccontextmanager
async def serving_probes_only(
    config: ServerConfig,
    tls: NodeTls,
    reason: str,
    metrics: CollectorRegistry | None = None,
    *,
    refuses_grpc: bool = True,
) -> AsyncIterator[Callable[[str], None]]:
    """Serve health probes in place of a node that is not running.

    The probes report the node as live but not ready. HTTP clients and the console are told `reason`. If `refuses_grpc`
    is true, gRPC connections are refused (see `ServingState`). Otherwise gRPC clients are told `reason` too.

    Yields:
        A function that changes the reason.
    """
    frontend = Frontend({}, metrics=metrics, trusted_hosts=config.trusted_hosts)

    def set_reason(reason: str) -> None:
        frontend.set_state(ServingState(reason, refuses_grpc=refuses_grpc))

    set_reason(reason)
    try:
        await bind_client_ports(frontend, config, tls)
        await frontend.start()
        yield set_reason
    finally:
        await frontend.stop(grace_s=0)


@contextlib.contextmanager
def reporting_bind_errors(flag: str) -> Iterator[None]:
    """Convert an error from binding a port to a `ConfigError` that mentions `flag`.

    Binding can fail even though `check_ports` has succeeded, because another process can take the port in between.
    """
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{flag}: {error}") from error
