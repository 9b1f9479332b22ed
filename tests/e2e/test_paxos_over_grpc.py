"""A proposer made of nothing but the generated stubs and stock grpcio runs both phases of Paxos against a real node."""

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any

import grpc
import pytest
from kvproto import paxos_pb2 as pb
from kvproto import paxos_pb2_grpc

from kvstore.peers.transport.handshake import PROTOCOL_VERSION
from tests.e2e.clusters import kill_simultaneously
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.e2e

ACCEPTOR, PROPOSER = 1, 3
START_ID = 1234


class Proposer(paxos_pb2_grpc.PeerServicer):
    """Links are one-way: the proposer sends on the one that it dials, and gets answers on those that the node dials."""

    def __init__(self) -> None:
        self.outbox: queue.SimpleQueue[pb.Frame | None] = queue.SimpleQueue()
        self.inbox: list[pb.PeerMessage] = []

    def Link(self, frames: Iterator[pb.Frame], context: Any) -> Iterator[pb.HandshakeReply]:  # noqa: N802
        with suppress(grpc.RpcError):
            next(frames)
            yield pb.HandshakeReply(
                accepted=True, acceptor_id=PROPOSER, incarnation=2, start_id=START_ID, protocol_version=PROTOCOL_VERSION
            )
            for frame in frames:
                self.inbox.extend(frame.messages)
                yield pb.HandshakeReply()

    def ask(self, answer: str, **request: Any) -> Any:
        """Send a message until one of the kind `answer` arrives, since Paxos lets either get lost."""
        self.inbox.clear()

        def send_and_look() -> list[Any]:
            self.outbox.put(pb.Frame(messages=[pb.PeerMessage(**request)]))
            return [getattr(message, answer) for message in list(self.inbox) if message.HasField(answer)]

        return block_until(send_and_look)[-1]


@contextmanager
def take_the_place_of_node_3(acceptor_address: str) -> Iterator[Proposer]:
    proposer = Proposer()
    with grpc.insecure_channel(acceptor_address) as channel, ThreadPoolExecutor(8) as threads:
        stub = paxos_pb2_grpc.PeerStub(channel)
        cluster = stub.Join(pb.JoinRequest(), timeout=WAIT_S)  # an empty request only describes the cluster
        server = grpc.server(threads)
        paxos_pb2_grpc.add_PeerServicer_to_server(proposer, server)
        server.add_insecure_port(cluster.configuration.addresses[PROPOSER])
        server.start()
        handshake = pb.Handshake(
            protocol_version=cluster.configuration.version,
            cluster_id=cluster.cluster_id,
            acceptor_id=PROPOSER,
            storage_id=cluster.configuration.storage_ids[PROPOSER],
            incarnation=2,
            start_id=START_ID,
            log_sequence=1_000_000,  # not below what the real node 3 reported
            to_acceptor_id=ACCEPTOR,
            channel=pb.CHANNEL_CONSENSUS,
            configuration=cluster.configuration,
        )
        # The node believes the proposer only after it has met the same start id at node 3's address.
        block_until(lambda: not next(stub.Link(iter([pb.Frame(handshake=handshake)]))).is_unconfirmed)
        proposer.outbox.put(pb.Frame(handshake=handshake))
        link = stub.Link(iter(proposer.outbox.get, None))
        try:
            reply = next(link)
            assert reply.accepted, reply.reason
            yield proposer
        finally:
            proposer.outbox.put(None)
            link.cancel()
            server.stop(None).wait()


def test_both_phases_and_a_nack(cluster) -> None:
    host, port = cluster.endpoint(ACCEPTOR).rsplit(":", 1)
    kill_simultaneously(cluster, [2, 3])
    low, high, higher = (pb.Ballot(round=number, acceptor_id=PROPOSER) for number in (999, 1000, 1001))
    value = pb.Value(payload=b"proposed by a stranger")

    with take_the_place_of_node_3(f"{host}:{int(port) + 1}") as proposer:
        promise = proposer.ask("promise", prepare=pb.Prepare(ballot=high))
        assert promise.ballot == high
        slot = max([promise.decided_end, *(entry.slot + 1 for entry in promise.accepted)])

        accepted = proposer.ask("accepted", accept=pb.Accept(ballot=high, slot=slot, value=value))
        assert accepted == pb.Accepted(ballot=high, start=slot, end=slot + 1)

        assert proposer.ask("nack", prepare=pb.Prepare(ballot=low)).promised == high
        assert proposer.ask("nack", accept=pb.Accept(ballot=low, slot=slot, value=pb.Value(noop={}))).promised == high

        # The next ballot's phase 1 finds the vote, and would have to propose its value again.
        promise = proposer.ask("promise", prepare=pb.Prepare(ballot=higher, page_start=slot))
        assert list(promise.accepted) == [pb.AcceptedEntry(slot=slot, ballot=high, value=value)]
