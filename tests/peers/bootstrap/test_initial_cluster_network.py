"""`bootstrap_cluster` over real sockets.

The initial members poll each other with `Hello` until all know every *storage id*, which identifies a data directory.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from random import Random

import grpc
import grpc.aio
import pytest
from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.peers.bootstrap.initial_cluster import (
    BootstrapFailure,
    ClusterBootstrap,
    ClusterIdentity,
    bootstrap_cluster,
    derive_cluster_id,
)
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.wire import SERVICE
from tests.faults import Fault
from tests.peers.bootstrap.helpers import make_storage_id
from tests.peers.transport.peers import port_of, running_listener
from tests.waiting import WAIT_S, until

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


@pytest.fixture
def addresses() -> dict[NodeId, str]:
    """Return three free addresses."""
    with contextlib.ExitStack() as stack:
        sockets = {n: stack.enter_context(socket.create_server(("127.0.0.1", 0))) for n in (ONE, TWO, THREE)}
        return {node_id: f"127.0.0.1:{sock.getsockname()[1]}" for node_id, sock in sockets.items()}


@contextlib.asynccontextmanager
async def serve_hello(node_id: NodeId, addresses: dict[NodeId, str]) -> AsyncIterator[ClusterBootstrap]:
    """Start a node that is not a member yet: it answers `Hello`, but does not poll the others."""
    bootstrap = ClusterBootstrap(node_id=node_id, storage_id=make_storage_id(node_id), peers=addresses)
    async with running_listener(
        port=port_of(addresses[node_id]), is_bootstrapped=False, handle_hello=bootstrap.handle_hello
    ):
        yield bootstrap


async def run_bootstrap(bootstrap: ClusterBootstrap, *, persist: bool = True) -> ClusterIdentity | BootstrapFailure:
    async with asyncio.timeout(WAIT_S):
        result = await bootstrap_cluster(bootstrap, Connector(tls=None), rng=Random(bootstrap.node_id))
    if persist and isinstance(result, ClusterIdentity):
        bootstrap.on_persisted(result)
    return result


async def test_bootstrap_waits_for_the_last_peer(addresses) -> None:
    async with serve_hello(ONE, addresses) as one, serve_hello(TWO, addresses) as two:
        first, second = (asyncio.create_task(run_bootstrap(each)) for each in (one, two))
        # Wait until the next `Hello` of each node would list the storage ids of both.
        await until(lambda: [len(each.make_query().request.known_storage_ids) for each in (one, two)] == [2, 2])
        assert not first.done()
        assert not second.done()
        async with serve_hello(THREE, addresses) as three:
            storage_ids = {node_id: make_storage_id(node_id) for node_id in addresses}
            expected = ClusterIdentity(derive_cluster_id(storage_ids), storage_ids)
            assert await asyncio.gather(first, second, run_bootstrap(three)) == [expected] * 3


def test_single_node_needs_no_connection() -> None:
    node = ClusterBootstrap(node_id=ONE, storage_id=make_storage_id(1), peers={ONE: "127.0.0.1:1"})

    assert asyncio.run(run_bootstrap(node)) == ClusterIdentity(
        derive_cluster_id({ONE: make_storage_id(1)}), {ONE: make_storage_id(1)}
    )


async def test_node_restarted_before_persisting_rejoins(addresses) -> None:
    async with serve_hello(ONE, addresses) as one, serve_hello(TWO, addresses) as two:
        async with serve_hello(THREE, addresses) as three:
            identity, *_ = await asyncio.gather(
                run_bootstrap(one), run_bootstrap(two), run_bootstrap(three, persist=False)
            )
        async with serve_hello(THREE, addresses) as restarted:
            assert await run_bootstrap(restarted) == identity


async def test_failure_is_returned_while_another_peer_is_down(addresses) -> None:
    copy = ClusterBootstrap(node_id=ONE, storage_id=make_storage_id(TWO), peers=addresses)
    async with serve_hello(TWO, addresses):
        result = await run_bootstrap(copy)
    assert isinstance(result, BootstrapFailure)
    assert "the same storage id" in result.reason


async def test_malformed_replies_and_errors_are_retried(addresses, caplog: pytest.LogCaptureFixture) -> None:
    del addresses[THREE]
    bad_replies = [b"\xff", None]  # invalid protobuf, then a gRPC error
    two = ClusterBootstrap(node_id=TWO, storage_id=make_storage_id(2), peers=addresses)

    async def hello(raw: bytes, context: grpc.aio.ServicerContext) -> bytes:
        if not bad_replies:
            return two.handle_hello(pb.HelloRequest.FromString(raw)).SerializeToString()
        return bad_replies.pop(0) or await context.abort(grpc.StatusCode.UNIMPLEMENTED, "unknown method")

    server = grpc.aio.server()
    handlers = {"Hello": grpc.unary_unary_rpc_method_handler(hello)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    server.add_insecure_port(addresses[TWO])
    await server.start()
    try:
        async with serve_hello(ONE, addresses) as one:
            assert isinstance((await asyncio.gather(run_bootstrap(one), run_bootstrap(two)))[0], ClusterIdentity)
    finally:
        await server.stop(0)
    assert bad_replies == []
    assert "malformed reply" in caplog.text


async def test_bootstrap_waits_for_the_replies_of_distant_peers(addresses, monkeypatch: pytest.MonkeyPatch) -> None:
    del addresses[THREE]
    connect, delay = Connector.connect, Fault()

    async def connect_slowly(*arguments) -> None:
        await asyncio.sleep(1.4)  # the handshakes of TCP and TLS, at 350 ms each way
        delay.record_effect()
        await connect(*arguments)

    monkeypatch.setattr(Connector, "connect", connect_slowly)
    async with serve_hello(ONE, addresses) as one, serve_hello(TWO, addresses) as two:
        assert isinstance((await asyncio.gather(run_bootstrap(one), run_bootstrap(two)))[0], ClusterIdentity)


async def test_cancellation_leaks_no_tasks(addresses) -> None:
    one = ClusterBootstrap(node_id=ONE, storage_id=make_storage_id(ONE), peers=addresses)
    before = asyncio.all_tasks()
    task = asyncio.create_task(bootstrap_cluster(one, Connector(tls=None), rng=Random(1)))
    await until(lambda: len(asyncio.all_tasks()) >= len(before) + 3)  # the task, and one for each peer
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert one.outcome is None
    assert asyncio.all_tasks() <= before
