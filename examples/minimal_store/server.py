"""Serve one node over gRPC, to its clients and to the other nodes."""

import argparse
import asyncio
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, TypeAlias

import grpc
from google.protobuf.empty_pb2 import Empty

from examples.minimal_store import ADDRESSES, CHANNEL_OPTIONS
from examples.minimal_store.node import Node, Refused
from examples.minimal_store.store_pb2 import Envelope, GetRequest, GetResponse, PutRequest
from examples.minimal_store.store_pb2_grpc import StoreServicer, StoreStub, add_StoreServicer_to_server
from kvstore import paxos
from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.peers.transport import paxos_codec

# Puts are limited in size. A put that did not fit into a gRPC message to the peers could never be chosen, and would
# block all later slots.
PUT_BYTES_MAX = 64 << 10
Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"


class Service(StoreServicer):
    """The methods in store.proto."""

    def __init__(self, node: Node) -> None:
        self._node = node

    async def Put(self, request: PutRequest, context: Context) -> Empty:
        if (size := request.ByteSize()) > PUT_BYTES_MAX:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"{size} bytes exceed the limit of {PUT_BYTES_MAX}")
        try:
            await self._node.put(request.key, request.value)
        except Refused:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not the leader, or busy; try the next node")
        return Empty()

    async def Get(self, request: GetRequest, context: Context) -> GetResponse:
        try:
            value = await self._node.get(request.key)
        except Refused:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not the leader; try the next node")
        return GetResponse(value=value)

    async def Deliver(self, request: Envelope, _context: Context) -> Empty:
        self._node.receive(paxos.AcceptorId(request.sender), paxos_codec.from_wire(request.message))
        return Empty()


async def deliver(outbox: asyncio.Queue[Envelope], address: str) -> None:
    """Send one peer its messages, in order. Drop a message that fails, because Paxos resends what it needs."""
    async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
        peer = StoreStub(channel)
        while True:
            envelope = await outbox.get()
            with suppress(grpc.RpcError):
                await peer.Deliver(envelope, timeout=1)


async def serve(own_id: paxos.AcceptorId, addresses: dict[paxos.AcceptorId, str], directory: Path) -> None:
    """Run a node until it fails or is interrupted."""
    outboxes = {peer: asyncio.Queue[Envelope](maxsize=256) for peer in addresses if peer != own_id}

    def send(peer: paxos.AcceptorId, message: paxos.Message) -> None:
        with suppress(asyncio.QueueFull):
            outboxes[peer].put_nowait(Envelope(sender=own_id, message=paxos_codec.to_wire(message)))

    with closing(SqliteAcceptorLog.open(directory, node_id=paxos.NodeId(own_id))) as log:
        node = Node(own_id, addresses.keys(), log, send)
        server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])  # fail if the port is in use
        add_StoreServicer_to_server(Service(node), server)
        server.add_insecure_port(addresses[own_id])
        await server.start()
        print(f"node {own_id} listens on {addresses[own_id]} and keeps its log in {directory}", flush=True)
        try:
            await asyncio.gather(node.run(), *(deliver(outboxes[peer], addresses[peer]) for peer in outboxes))
        finally:
            await server.stop(grace=None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("id", type=int, help="this node's position in --nodes, from 1")
    parser.add_argument("--nodes", default=ADDRESSES, help="the addresses of all nodes (default: %(default)s)")
    parser.add_argument("--data", type=Path, default=Path("kv-data/minimal"), help="the log is in DATA/ID")
    options = parser.parse_args()
    addresses = {paxos.AcceptorId(number): address for number, address in enumerate(options.nodes.split(","), 1)}
    if options.id not in addresses:
        parser.error(f"the id must be from 1 to {len(addresses)}, not {options.id}")
    with suppress(KeyboardInterrupt):
        asyncio.run(serve(options.id, addresses, options.data / str(options.id)))


if __name__ == "__main__":
    main()
