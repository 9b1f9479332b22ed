"""Connected nodes keep comparing their timelines, through real transports, handshakers and stores."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
from kvproto.command_pb2 import CommandBatch
from kvproto.paxos_pb2 import SnapshotRequest

from kvstore.acceptor_log import MemoryAcceptorLog, MemoryDisk
from kvstore.acceptor_log.types import ClusterInfo
from kvstore.net.ports import HOST, free_base_port
from kvstore.paxos import Ballot, LogWrite, PromiseRecord, WriteId
from kvstore.paxos.messages import Envelope, PreVote
from kvstore.peers.bootstrap.handshaker import LogHandshaker
from kvstore.peers.transport import link
from kvstore.peers.transport.connector import Connector
from kvstore.peers.transport.handshake import Channel, Handshake
from kvstore.peers.transport.identity import PeerCertificateChecker
from kvstore.peers.transport.transport import PeerHandler, PeerTransport
from tests.state.helpers import apply_batches, new_store
from tests.waiting import until


class Peer:
    """A transport whose handler is the mock `events`."""

    def __init__(self, node_id: int, log: MemoryAcceptorLog, cluster: ClusterInfo) -> None:
        log.store_cluster_info(cluster)
        self.log = log
        self.store = new_store()
        self.events = Mock(spec=PeerHandler)
        self.handshaker = LogHandshaker(log, self.store, start_id=node_id)
        self.transport = PeerTransport(
            handle_hello=Mock(),
            connector=Connector(tls=None),
            certificate_checker=PeerCertificateChecker(initial={}, overrides={}),
            handshaker=self.handshaker,
            listen_addresses=[cluster.peers[node_id]],
            address_overrides={},
            rng=Random(node_id),
        )

    def apply(self, *, start_id: int) -> None:
        apply_batches(self.store, CommandBatch(origin={"start_id": start_id}))


@contextlib.asynccontextmanager
async def connected_peers(*, second_has_applied: int | None = None) -> AsyncIterator[tuple[Peer, Peer]]:
    port = free_base_port(nodes=1)
    logs = {n: MemoryAcceptorLog.open(MemoryDisk(), node_id=n, rng=Random(n)) for n in (1, 2)}
    cluster = ClusterInfo(
        cluster_id=b"cluster!",
        storage_ids={n: log.identity.storage_id for n, log in logs.items()},
        peers={n: f"{HOST}:{port + n}" for n in logs},
        reconfig_delay_slots=64,
    )
    one, two = (Peer(n, log, cluster) for n, log in logs.items())
    if second_has_applied is not None:
        two.apply(start_id=second_has_applied)
    async with contextlib.AsyncExitStack() as stack:
        for peer in (one, two):
            await peer.transport.listen()
            stack.push_async_callback(peer.transport.close, grace_s=0)
            peer.transport.connect(peer.events, cluster.cluster_id, cluster.configuration)
        await until(lambda: one.events.on_link_up.called and two.events.on_link_up.called)
        yield one, two


async def test_node_that_leaves_the_timeline_notices_at_once() -> None:
    async with connected_peers(second_has_applied=7) as (one, _):
        one.apply(start_id=8)
        one.transport.on_applied()
        one.events.on_diverged.assert_called_with(2, 0)


async def test_no_message_is_delivered_from_another_timeline(monkeypatch) -> None:
    monkeypatch.setattr(link, "_HANDSHAKE_REFRESH_INTERVAL_S", 1000.0)
    async with connected_peers() as (one, two):
        one.transport.send([Envelope(2, PreVote(1))])
        await until(lambda: two.events.on_messages.called)
        two.apply(start_id=7)
        one.apply(start_id=8)
        one.transport.on_applied()
        one.transport.send([Envelope(2, PreVote(2))])
        await until(lambda: two.events.on_diverged.called and one.events.on_diverged.called)
        two.events.on_messages.assert_called_once_with(1, [PreVote(1)])


async def test_idle_nodes_compare_on_a_timer() -> None:
    async with connected_peers() as (one, two):
        two.apply(start_id=7)
        one.apply(start_id=8)
        await until(lambda: two.events.on_diverged.called and one.events.on_diverged.called)


async def test_peer_learns_of_new_records_once_it_has_accepted_the_node() -> None:
    async with connected_peers() as (one, two):
        append_record(one)
        await until(lambda: two.log.peer_log_sequence(1) == 1)
        assert one.handshaker.create(3).log_sequence == 0


def append_record(peer: Peer) -> None:
    number = peer.log.sequence + 1
    peer.log.append(LogWrite(WriteId(number), (PromiseRecord(Ballot(number, 1)),)))


async def test_overtaken_handshake_does_not_reset_the_log(monkeypatch) -> None:
    monkeypatch.setattr(link, "_HANDSHAKE_REFRESH_INTERVAL_S", 0.0)
    async with connected_peers() as (one, two):
        create = one.handshaker.create
        delayed = [create(2, Channel.BULK)]
        append_record(one)
        one.transport.send([Envelope(2, PreVote(1))])
        await until(lambda: two.log.peer_log_sequence(1) == 1)
        # A dialer of the previous release resets its log for any other kind of rejection.
        assert two.handshaker.verify(delayed[0], delayed[0].configuration).is_unconfirmed

        def create_late(to: int, channel: Channel) -> Handshake:
            return delayed.pop() if delayed and channel is Channel.BULK else create(to, channel)

        monkeypatch.setattr(one.handshaker, "create", create_late)
        two.transport._listener.disconnect(1)
        await until(lambda: not delayed and all(each.is_up for each in one.transport.links))
        one.events.on_log_rollback.assert_not_called()


@pytest.mark.parametrize("new_records", [0, 3])
async def test_process_that_was_reverted_with_its_memory_resets_its_log(monkeypatch, new_records: int) -> None:
    monkeypatch.setattr(link, "_HANDSHAKE_REFRESH_INTERVAL_S", 1000.0)
    async with connected_peers() as (one, two):
        two.handshaker.record_accepted_handshake(replace(one.handshaker.create(2), log_sequence=2))
        for _ in range(new_records):
            append_record(one)
        two.transport._listener.disconnect(1)
        await until(lambda: one.events.on_log_rollback.called)


async def test_overtaken_request_for_a_snapshot_is_served() -> None:
    async def open_snapshot(_request: object) -> AsyncIterator[bytes]:
        yield b"state"

    async with connected_peers() as (one, two):
        two.events.open_snapshot = open_snapshot
        two.handshaker.record_accepted_handshake(replace(one.handshaker.create(2), log_sequence=2))
        on_chunk = AsyncMock()
        await one.transport.fetch_snapshot(2, SnapshotRequest(), on_chunk)
        assert on_chunk.called


@pytest.mark.parametrize("seen", [{"log_sequence": 9}, {"incarnation": 9}], ids=str)
async def test_late_rejection_from_another_timeline_does_not_reset_the_log(monkeypatch, seen: dict[str, int]) -> None:
    """Node 2 was frozen, and answers a handshake that the restored node 1 sent before it applied a slot of its own."""
    monkeypatch.setattr(link, "_HANDSHAKE_REFRESH_INTERVAL_S", 1000.0)
    async with connected_peers(second_has_applied=7) as (one, two):
        delayed = one.handshaker.create(2)
        monkeypatch.setattr(one.handshaker, "create", lambda _peer, channel: replace(delayed, channel=channel))
        two.handshaker.record_accepted_handshake(replace(delayed, start_id=5, **seen))
        one.apply(start_id=8)
        two.transport._listener.disconnect(1)
        reactions = (one.events.on_diverged, one.events.on_log_rollback, one.events.on_stale_incarnation)
        await until(lambda: any(reaction.called for reaction in reactions))
        assert [reaction.called for reaction in reactions] == [True, False, False]
