"""How `PeerTransport` interprets handshake rejections.

A handshake reports the node's log sequence (number of its last log record) and incarnation (number of starts). A peer
that has seen higher values rejects it, because the node's data must have been rolled back to an old copy. A node opens
two connections, called channels, to each peer: one for consensus messages and one for bulk data.
"""

from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from kvproto import paxos_pb2 as pb

from kvstore.paxos.cluster_configuration import ClusterConfiguration
from kvstore.paxos.types import AcceptorId
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.transport import PeerHandler, PeerTransport
from tests.peers.transport.peers import (
    CLUSTER_ID,
    DIALER_ID,
    LISTENER_ID,
    STORAGE_IDS,
    fake_peer,
    handshake_accepted_reply,
    make_handshake,
)
from tests.waiting import until


async def dial_fake_peer(reply: pb.HandshakeReply, *, nodes: int = 2, accepted_first: bool = False) -> list[str]:
    """Dial a peer until it has rejected both channels with `reply`, and return what the handler was told.

    The handshakes report log sequence 7 and incarnation 1. With `accepted_first`, the peer accepts the first handshake
    on each channel.
    """
    attempts = dict.fromkeys((pb.CHANNEL_CONSENSUS, pb.CHANNEL_BULK), 0)
    events: list[str] = []

    async def script(context: Any) -> None:
        channel = pb.Frame.FromString(await context.read()).handshake.channel
        attempts[channel] += 1
        await context.write(
            handshake_accepted_reply() if accepted_first and attempts[channel] == 1 else reply.SerializeToString()
        )

    handshaker = Mock(
        acceptor_id=DIALER_ID,
        create=lambda _peer, channel: make_handshake(channel=channel, log_sequence=7),
        refresh=lambda _peer, channel: make_handshake(channel=channel, log_sequence=7),
        reported_sequence=lambda _peer: 7,
        find_divergence=lambda _timeline: None,
    )
    handler = Mock(
        spec=PeerHandler,
        on_configuration=lambda _configuration: events.append("configuration"),
        on_diverged=lambda _peer, _slot: events.append("diverged"),
        on_log_rollback=lambda _reason: events.append("rollback"),
        on_stale_incarnation=lambda _reason: events.append("stale incarnation"),
        on_wrong_cluster=lambda _reason: events.append("wrong cluster"),
    )
    async with fake_peer(script) as address:
        transport = PeerTransport(
            handle_hello=Mock(),
            connector=Connector(tls=None),
            # The checker takes the peers' addresses to match certificates against. Without TLS, it needs none.
            certificate_checker=PeerCertificateChecker(initial={}, overrides={}),
            handshaker=handshaker,
            listen_addresses=["127.0.0.1:0"],
            address_overrides={},
            rng=Random(7),
        )
        addresses = {AcceptorId(n): address if n == LISTENER_ID else "127.0.0.1:1" for n in range(1, nodes + 1)}
        storage_ids = {acceptor_id: STORAGE_IDS[acceptor_id] for acceptor_id in addresses}
        configuration = ClusterConfiguration(
            epoch=1, voters=tuple(addresses), addresses=addresses, storage_ids=storage_ids
        )
        transport.connect(handler, CLUSTER_ID, configuration)
        await until(lambda: min(attempts.values()) >= 3)  # a third attempt shows that the second was rejected
        await transport.close(grace_s=0)
    return events


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"log_sequence_seen": 8}, {"rollback"}),
        ({"diverged_slot": 0}, {"diverged"}),
        ({"incarnation_seen": 2}, {"stale incarnation"}),
        ({}, set()),
    ],
)
async def test_rollback_and_stale_incarnation_are_reported(fields: dict[str, int], expected: set[str]) -> None:
    assert set(await dial_fake_peer(pb.HandshakeReply(reason="rejected", **fields))) == expected


@pytest.mark.parametrize(
    ("nodes", "accepted_first", "is_wrong"),
    [(2, False, True), (3, False, False), (2, True, False)],
    ids=["no quorum left", "a minority is in another cluster", "the peer accepted this node earlier"],
)
async def test_wrong_cluster_is_reported_when_peers_of_another_cluster_leave_no_quorum(
    nodes: int, accepted_first: bool, is_wrong: bool
) -> None:
    reply = pb.HandshakeReply(reason="another cluster", cluster_id=b"foreign!")
    events = await dial_fake_peer(reply, nodes=nodes, accepted_first=accepted_first)
    assert events == (["wrong cluster"] if is_wrong else [])
