"""A search, on each port and protocol, for the inputs that block the event loop longest or take the most memory.

Hypothesis steers toward the most CPU time between two runs of a timer on the node's loop, and toward the most memory
per byte sent. Run the tests with `-s` to see the worst inputs.
"""

import asyncio
import selectors
import socket
import ssl
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import NamedTuple

import pytest
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from grpc_reflection.v1alpha.reflection import SERVICE_NAME
from hypothesis import HealthCheck, Phase, given, settings, target
from hypothesis import strategies as st
from kvproto import paxos_pb2

from benchmarks.clusters import KvStoreCluster
from benchmarks.isolation.clusters import PasswordCluster
from benchmarks.isolation.floods import Target
from kvstore.api import Policy, all_methods
from kvstore.api.frontend.gateway.routes import ROUTES
from kvstore.net.ports import HOST
from tests.api.fake_replica import FakeReplica
from tests.e2e.hostile_inputs import Input, grpc_inputs, http_inputs, tls_inputs
from tests.e2e.measured_server import REPORT_PORT_OFFSET
from tests.kernel import require_peak_memory_reset
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MEMORY_LIMIT = 128 << 20
BLOCKED_MAX_S = 0.25  # a quarter of the election timeout
GROWTH_MAX = 3 * MEMORY_LIMIT  # leaves room for what one slice uses briefly, and for the node's caches
_STALL_S = 0.05  # sending ends when the node has taken nothing for this long


class PlaintextPeerCluster(PasswordCluster, KvStoreCluster):
    """Without TLS, anybody reaches the HTTP/2 server of the peer port."""


class Entrance(NamedTuple):
    port: int
    tls: ssl.SSLContext | None
    inputs: st.SearchStrategy[Input]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[PlaintextPeerCluster]:
    require_peak_memory_reset()
    flags = ("--max-client-memory-bytes", str(MEMORY_LIMIT))
    directory = tmp_path_factory.mktemp("search")
    command = [sys.executable, "-m", "tests.e2e.measured_server"]
    cluster = PlaintextPeerCluster(directory, nodes=1, command=command, flags=flags)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


async def _requests_by_policy() -> dict[Policy, dict]:
    requests = {policy: {} for policy in Policy}
    for path, method in all_methods(FakeReplica()).items():
        requests[method.policy][path] = method.request_class.DESCRIPTOR
    requests[Policy.PUBLIC] |= {
        "/grpc.health.v1.Health/Watch": health_pb2.HealthCheckRequest.DESCRIPTOR,
        f"/{SERVICE_NAME}/ServerReflectionInfo": reflection_pb2.ServerReflectionRequest.DESCRIPTOR,
    }
    return requests


def _client_hello(node: Target) -> bytes:
    output = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        node.tls("h2").wrap_bio(ssl.MemoryBIO(), output, server_hostname=HOST).do_handshake()
    return output.read()


def find_entrance(name: str, node: Target) -> Entrance:
    requests = asyncio.run(_requests_by_policy())
    public, user = requests[Policy.PUBLIC], requests[Policy.USER]
    # These requests have repeated fields or arrive as streams, so they get half of the examples.
    complex_ = {path: request for path, request in user.items() if path.endswith(("/Txn", "/Watch", "/Stream"))}
    (service,) = paxos_pb2.DESCRIPTOR.services_by_name.values()
    peer = {f"/{service.full_name}/{method.name}": method.input_type for method in service.methods}
    probes = ["/metrics", "/livez", "/readyz", "/health"]
    routes = [route for route, path in ROUTES.items() if route.startswith("/v3/") and path in user]
    json_login, h2, http = [("Authorization", node.token)], node.tls("h2"), node.tls("http/1.1")
    return {
        "client-tls": Entrance(node.client_port, None, tls_inputs(_client_hello(node))),
        "client-grpc-anonymous": Entrance(node.client_port, h2, grpc_inputs(public) | grpc_inputs(complex_)),
        "client-grpc-user": Entrance(
            node.client_port, h2, grpc_inputs(user, node.login) | grpc_inputs(complex_, node.login)
        ),
        "client-http-anonymous": Entrance(
            node.client_port, http, http_inputs(["/v3/auth/authenticate", "/v3/kv/txn", "/ui/", *probes])
        ),
        "client-http-user": Entrance(
            node.client_port,
            http,
            http_inputs(routes, json_login) | http_inputs(["/v3/kv/txn", "/v3/watch"], json_login),
        ),
        "peer-grpc": Entrance(node.peer_port, None, grpc_inputs(peer)),
        "metrics-http": Entrance(node.metrics_port, None, http_inputs(probes)),
    }[name]


def read_report(node: Target) -> tuple[float, int]:
    with socket.create_connection((HOST, node.client_port + REPORT_PORT_OFFSET), WAIT_S) as connection:
        blocked_s, growth = connection.recv(100).split()
    return float(blocked_s), int(growth)


def send(stack: ExitStack, entrance: Entrance, data: bytes, *, connections: int, reads: bool) -> int:
    """Send `data` on each connection until the node stops taking it, and return the total number of bytes sent."""
    selector, sent = stack.enter_context(selectors.DefaultSelector()), {}
    for _ in range(connections):
        connection = stack.enter_context(socket.create_connection((HOST, entrance.port), WAIT_S))
        with suppress(OSError):
            if entrance.tls is not None:
                connection = stack.enter_context(entrance.tls.wrap_socket(connection, server_hostname=HOST))
            connection.setblocking(False)
            selector.register(connection, selectors.EVENT_WRITE | (selectors.EVENT_READ if reads else 0))
            sent[connection] = 0
    while selector.get_map() and (ready := selector.select(_STALL_S)):
        for key, events in ready:
            connection, is_done = key.fileobj, False
            try:
                if events & selectors.EVENT_READ:
                    with suppress(ssl.SSLWantReadError):
                        connection.recv(1 << 20)
                sent[connection] += connection.send(data[sent[connection] : sent[connection] + (64 << 10)])
            except (BlockingIOError, ssl.SSLWantWriteError):
                pass
            except OSError:
                is_done = True
            if is_done or sent[connection] == len(data):
                selector.unregister(connection)
    return sum(sent.values())


@pytest.mark.release("fuzzers")
@pytest.mark.search
@pytest.mark.parametrize(
    "name",
    [
        "client-tls",
        "client-grpc-anonymous",
        "client-grpc-user",
        "client-http-anonymous",
        "client-http-user",
        "peer-grpc",
        "metrics-http",
    ],
)
def test_no_input_blocks_the_loop_or_exceeds_the_memory_limit(cluster, name):
    node = cluster.target(1)
    entrance = find_entrance(name, node)
    results = {"blocked_s": [], "growth_bytes": [], "growth_per_byte": []}

    @settings(
        max_examples=25,
        phases=(Phase.generate, Phase.target),
        suppress_health_check=list(HealthCheck),
    )
    @given(entrance.inputs, st.sampled_from((1, 2, 8)), st.booleans())
    def search(hostile: Input, connections: int, reads: bool) -> None:
        with ExitStack() as stack:
            sent = send(stack, entrance, hostile.data, connections=connections, reads=reads)
            blocked_s, growth = read_report(node)
        blocked_s = max(blocked_s, read_report(node)[0])  # closing the connections is work too
        choices = hostile.choices | {"connections": connections, "reads": reads, "sent": sent}
        # The constant keeps the allocator's granularity from making the smallest inputs look the worst.
        scores = {"blocked_s": blocked_s, "growth_bytes": growth, "growth_per_byte": growth / (sent + 10_000)}
        for label, score in scores.items():
            target(float(score), label=label)
            results[label].append((score, choices))

    read_report(node)
    search()
    worst = {label: max(scored, key=lambda result: result[0]) for label, scored in results.items()}
    print("", *(f"{name}: {label} {score:,.3f}: {choices}" for label, (score, choices) in worst.items()), sep="\n")
    cluster.wait_serving()
    assert worst["blocked_s"][0] <= BLOCKED_MAX_S
    assert worst["growth_bytes"][0] <= GROWTH_MAX
