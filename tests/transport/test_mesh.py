"""What a node makes of being refused."""

import asyncio
from random import Random
from typing import Any

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.paxos.types import NodeId
from kvstore.transport.handshake import Channel, Handshake, PeerHistory
from kvstore.transport.transport import PeerTransport
from tests.transport.peers import BIRTHS, CLUSTER, ME, PEER, a_stranger, accept, introduction, no_snapshot
from tests.waiting import until


@pytest.mark.parametrize(
    ("seen", "is_proof", "is_outdated"),
    [
        ({"log_sequence_seen": 8}, True, False),
        ({"log_sequence_seen": 7}, False, False),
        ({"incarnation_seen": 2}, False, True),
        ({}, False, False),
    ],
)
def test_a_log_is_an_old_copy_if_a_peer_has_seen_more_of_it_than_it_was_told(
    seen: dict[str, int], is_proof: bool, is_outdated: bool
) -> None:
    """L11. Up to 7 the peer may have it from this very process, whose other channel was faster."""

    async def refuse(context: Any) -> None:
        asked.append(pb.Frame.FromString(await context.read()).handshake.channel)
        await context.write(pb.HandshakeReply(reason="went back", **seen).SerializeToString())

    def introduce(_peer: NodeId, channel: Channel) -> Handshake:
        return introduction(channel=channel, log_sequence=7)

    async def story() -> None:
        async with a_stranger(refuse) as address:
            mesh = PeerTransport(
                node_id=PEER,
                incarnation=1,
                listen="127.0.0.1:0",
                rng=Random(7),
                history=PeerHistory(load_sequence=lambda _peer: 0, store_sequence=lambda _peer, _sequence: None),
                make_handshake=introduce,
                handle_hello=lambda _request: pb.HelloReply(),
                on_messages=lambda _sender, _messages: None,
                on_up=lambda _peer: None,
                on_lost=lambda _peer: None,
                on_log_rollback=forgotten.append,
                on_stale_incarnation=outdated.append,
                on_wrong_cluster=pytest.fail,
                open_snapshot=no_snapshot,
            )
            mesh.join(cluster_id=CLUSTER, storage_ids=BIRTHS, addresses={ME: address})
            await until(lambda: min(asked.count(pb.CHANNEL_PROTOCOL), asked.count(pb.CHANNEL_BULK)) >= 2)
            await mesh.close(0)

    asked: list[int] = []
    forgotten: list[str] = []
    outdated: list[str] = []
    asyncio.run(story())
    assert set(forgotten) == ({"went back"} if is_proof else set())
    assert set(outdated) == ({"went back"} if is_outdated else set())


@pytest.mark.parametrize(
    ("nodes", "accepted_first", "is_wrong"),
    [(2, False, True), (3, False, False), (2, True, False)],
    ids=["no quorum left", "a minority is foreign", "the peer changed"],
)
def test_wrong_cluster_is_reported_when_foreign_peers_leave_no_quorum(
    nodes: int, accepted_first: bool, is_wrong: bool
) -> None:
    async def answer(context: Any) -> None:
        handshakes.append(await context.read())
        refusal = pb.HandshakeReply(reason="another cluster", cluster_id=b"foreign!").SerializeToString()
        await context.write(accept() if accepted_first and len(handshakes) <= len(Channel) else refusal)

    async def run() -> None:
        async with a_stranger(answer) as address:
            mesh = PeerTransport(
                node_id=PEER,
                incarnation=1,
                listen="127.0.0.1:0",
                rng=Random(7),
                history=PeerHistory(load_sequence=lambda _peer: 0, store_sequence=lambda _peer, _sequence: None),
                make_handshake=lambda _peer, channel: introduction(channel=channel),
                handle_hello=lambda _request: pb.HelloReply(),
                on_messages=lambda _sender, _messages: None,
                on_up=lambda _peer: None,
                on_lost=lambda _peer: None,
                on_log_rollback=pytest.fail,
                on_stale_incarnation=pytest.fail,
                on_wrong_cluster=errors.append,
                open_snapshot=no_snapshot,
            )
            addresses = {NodeId(n): address if n == ME else "127.0.0.1:1" for n in range(1, nodes + 1)}
            mesh.join(cluster_id=CLUSTER, storage_ids=BIRTHS, addresses=addresses)
            await until(lambda: len(handshakes) >= 6)
            await mesh.close(0)

    handshakes: list[bytes] = []
    errors: list[str] = []
    asyncio.run(run())
    assert len(errors) == is_wrong
