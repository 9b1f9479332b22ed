"""A node never serves unverified or corrupt data, and never loses a background task unnoticed.

A node that finds its state corrupt *quarantines* itself: it serves no clients or snapshots, and restarts to rebuild the
state. The *scrub* is its periodic background check for corruption. After a crash, a node *verifies* its state, that is,
checks it for corruption, before it serves clients. `server.failure` resolves to the error that stops the node.
"""

import asyncio
import http.client
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from google.protobuf.message import Message
from kvproto import paxos_pb2 as pb
from kvproto.etcd import rpc_pb2 as rpc
from kvproto.session_pb2 import ClientBatch

from kvstore.acceptor_log.errors import DirectoryUnusable
from kvstore.admin.errors import AdminError
from kvstore.admin.quorum_loss import salvage
from kvstore.api.errors import Quarantined
from kvstore.net.ports import free_base_port
from kvstore.peers.transport.snapshots import SnapshotTransferError
from kvstore.recovery import integrity
from kvstore.recovery.diagnosis import describe_missing_data
from kvstore.recovery.markers import is_state_marked_corrupt, mark_state_corrupt
from kvstore.server.background import tasks
from kvstore.server.config.server_config import Address, ServerConfig
from kvstore.server.server import Server
from kvstore.server.startup import storage
from kvstore.state.errors import StateCorrupt
from tests.acceptor_log.helpers import flip_bit
from tests.metrics import scrape
from tests.server.helpers import node_config
from tests.waiting import WAIT_S, start_task, until

KEY, VALUE, LEASE = b"key", b"the stored value", 7
GET = rpc.RangeRequest(key=KEY)
RANGE = "/etcdserverpb.KV/Range"
# On this stream, the Python client sends an `open` message and then batches of reads and writes.
BATCH_STREAM = "/kvstore.session.v1.Session/Stream"
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"
# For each kind of read, the gRPC method and the messages to send.
READS: dict[str, tuple[str, list[Message]]] = {
    "get": (RANGE, [GET]),
    "range": (RANGE, [rpc.RangeRequest(key=b"a", range_end=b"z", serializable=True)]),
    "txn": ("/etcdserverpb.KV/Txn", [rpc.TxnRequest(success=[{"request_range": GET}])]),
    "stream get": (
        BATCH_STREAM,
        [ClientBatch(open={}), ClientBatch(gets={"read_ids": [1, 2], "keys": [KEY, b"other"]})],
    ),
    "stream range": (BATCH_STREAM, [ClientBatch(open={}), ClientBatch(reads=[{"read_id": 1, "range": GET}])]),
    "watch": ("/etcdserverpb.Watch/Watch", [rpc.WatchRequest(create_request={"key": KEY, "start_revision": 1})]),
    "hash": ("/etcdserverpb.Maintenance/HashKV", [rpc.HashKVRequest()]),
    "backup": (SNAPSHOT, [rpc.SnapshotRequest()]),
}


async def call(channel: grpc.aio.Channel, path: str, requests: list[Message]) -> list[bytes]:
    encoded = (request.SerializeToString() for request in requests)
    if len(requests) == 1:
        return [response async for response in channel.unary_stream(path)(next(encoded), timeout=WAIT_S)]
    return [response async for response in channel.stream_stream(path)(encoded, timeout=WAIT_S)]


async def assert_unavailable(request: Awaitable[object], text: str = "") -> None:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await request
    assert error.value.code() is grpc.StatusCode.UNAVAILABLE
    assert text in error.value.details()


def http_status(config: ServerConfig, path: str) -> int:
    with closing(http.client.HTTPConnection(str(config.listen_client), timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        return connection.getresponse().status


@asynccontextmanager
async def unstarted_server(config: ServerConfig) -> AsyncIterator[tuple[Server, grpc.aio.Channel]]:
    """Yield a server that has not been started, and a channel to it."""
    server = Server(config)
    options = [("grpc.use_local_subchannel_pool", 1)]
    try:
        async with asyncio.timeout(WAIT_S), grpc.aio.insecure_channel(str(config.listen_client), options) as channel:
            yield server, channel
    finally:
        await server.crash()


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory) -> ServerConfig:
    """Return the configuration of a cleanly stopped single node that holds one key with a lease."""
    port = free_base_port(nodes=1)
    config = node_config(tmp_path_factory.mktemp("template") / "data", port)

    async def fill() -> None:
        async with unstarted_server(config) as (server, channel):
            await server.start()
            await call(channel, "/etcdserverpb.Lease/LeaseGrant", [rpc.LeaseGrantRequest(ID=LEASE, TTL=3600)])
            await call(channel, "/etcdserverpb.KV/Put", [rpc.PutRequest(key=KEY, value=VALUE, lease=LEASE)])
            await server.stop()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tasks, "scrub", lambda *_: asyncio.sleep(0))
        asyncio.run(fill())
    return config


@pytest.fixture
def config(template: ServerConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ServerConfig:
    """Return a copy of the template. The scrub is off, so that only the test's own reads find corruption."""
    monkeypatch.setattr(tasks, "scrub", lambda *_: asyncio.sleep(0))
    port = free_base_port(nodes=1)
    client, peer = (Address("127.0.0.1", number) for number in (port, port + 1))
    return replace(
        template, data_dir=shutil.copytree(template.data_dir, tmp_path / "data"), listen_client=client, listen_peer=peer
    )


def corrupt(config: ServerConfig) -> None:
    """Flip a bit in the value, keeping the file's timestamps as a failing disk would."""
    state = config.data_dir / "state.db"
    before, offset = state.stat(), state.read_bytes().index(VALUE)
    flip_bit(state, offset, bit=6)
    os.utime(state, ns=(before.st_atime_ns, before.st_mtime_ns))


async def assert_quarantines(
    config: ServerConfig, read: Callable[[Server, grpc.aio.Channel], Awaitable[object]]
) -> None:
    async with unstarted_server(config) as (server, channel):
        await server.start()
        # A request that does not read the stored value still succeeds.
        await call(channel, "/etcdserverpb.Lease/LeaseLeases", [rpc.LeaseLeasesRequest()])
        assert not is_state_marked_corrupt(config.data_dir)
        await read(server, channel)
        assert isinstance(await asyncio.shield(server.failure), StateCorrupt)
        assert is_state_marked_corrupt(config.data_dir)


@pytest.mark.slow
@pytest.mark.parametrize("kind", READS)
async def test_read_that_finds_corruption_fails_and_quarantines(config: ServerConfig, kind: str) -> None:
    corrupt(config)
    await assert_quarantines(config, lambda _, channel: assert_unavailable(call(channel, *READS[kind]), "corrupt"))


@pytest.mark.slow
async def test_concurrent_gets_all_fail(config: ServerConfig) -> None:
    corrupt(config)
    await assert_quarantines(
        config,
        lambda _, channel: asyncio.gather(
            *(assert_unavailable(channel.unary_unary(RANGE)(GET.SerializeToString())) for _ in range(50))
        ),
    )


async def test_corrupt_state_is_not_sent_to_a_peer(config: ServerConfig) -> None:
    async def fetch(server: Server, _: object) -> None:
        with pytest.raises(SnapshotTransferError, match="corrupt"):
            async for _chunk in server.running.node.snapshots.stream(pb.SnapshotRequest()):
                pass

    corrupt(config)
    await assert_quarantines(config, fetch)


async def test_quarantine_fails_waiting_reads_and_ends_snapshots(config: ServerConfig) -> None:
    async def diverge(server: Server, _: object) -> None:
        node = server.running.node
        in_progress = node.snapshots.stream(pb.SnapshotRequest())
        await anext(in_progress)
        reads = asyncio.gather(node.wait_for_read_index(), node.keep_alive([LEASE]), return_exceptions=True)
        await asyncio.sleep(0)  # lets both reads start waiting
        node.quarantine(StateCorrupt("its hash differs from the majority's"))
        for source, error in ((in_progress, SnapshotTransferError), (node.snapshot(), Quarantined)):
            with pytest.raises(error, match="corrupt"):
                async for _chunk in source:
                    pass
        assert [type(result) for result in await reads] == [Quarantined, Quarantined]

    await assert_quarantines(config, diverge)


async def test_finding_of_the_scrub_quarantines(config: ServerConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    may_report, finding = asyncio.Event(), StateCorrupt("a page is damaged")

    async def scrub(*_arguments: object) -> None:
        await may_report.wait()
        raise finding

    async def report(server: Server, _: object) -> None:
        may_report.set()
        await until(lambda: is_state_marked_corrupt(config.data_dir))
        assert server.running.node.corruption is finding

    monkeypatch.setattr(tasks, "scrub", scrub)
    await assert_quarantines(config, report)


async def test_deleted_state_is_not_marked_corrupt(config: ServerConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    is_deleted = asyncio.Event()

    async def scrub(state_db: Path, *_arguments: object) -> None:
        await is_deleted.wait()
        integrity.check_pages(state_db)

    monkeypatch.setattr(tasks, "scrub", scrub)
    async with unstarted_server(config) as (server, _):
        await server.start()
        for file in config.data_dir.iterdir():
            file.unlink()
        is_deleted.set()
        assert isinstance(await asyncio.shield(server.failure), DirectoryUnusable)
    assert describe_missing_data(config.data_dir) is None


@pytest.mark.parametrize(
    "inject", [corrupt, lambda config: mark_state_corrupt(config.data_dir)], ids=["corrupt", "marked"]
)
def test_offline_backup_refuses_bad_state(
    config: ServerConfig, tmp_path: Path, inject: Callable[[ServerConfig], None]
) -> None:
    inject(config)
    with pytest.raises(AdminError, match="corrupt"):
        salvage(config.data_dir, tmp_path / "backup.db")  # backs up a stopped node's data directory
    assert not (tmp_path / "backup.db").exists()


@pytest.mark.parametrize("was_closed_cleanly", [True, False])
async def test_a_start_and_its_first_scrub_check_the_pages_once(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch, was_closed_cleanly: bool
) -> None:
    page_check = Mock(wraps=integrity.find_page_error)
    log_check = AsyncMock()  # the last step of a scrub
    monkeypatch.setattr(integrity, "find_page_error", page_check)
    monkeypatch.setattr(integrity, "_verify_log", log_check)
    monkeypatch.setattr(integrity, "_SCRUB_CPU_SHARE", 1.0)
    monkeypatch.setattr(tasks, "scrub", integrity.scrub)
    if not was_closed_cleanly:
        os.utime(config.data_dir / "state.db", ns=(0, 0))
    async with unstarted_server(config) as (server, _):
        await server.start()
        await until(lambda: log_check.called)
    assert page_check.call_count == 1


async def test_node_is_live_but_unavailable_until_verified(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_started, may_finish = asyncio.Event(), asyncio.Event()

    async def verify(_state: Path, **_options: object) -> None:
        has_started.set()
        await may_finish.wait()

    os.utime(config.data_dir / "state.db", ns=(0, 0))  # a changed timestamp triggers verification, as a crash does
    monkeypatch.setattr(storage, "verify_state", verify)
    async with unstarted_server(config) as (server, channel):
        start = await start_task(server.start())
        await has_started.wait()
        for path, requests in [*READS.values(), ("/etcdserverpb.KV/Put", [rpc.PutRequest(key=KEY)])]:
            # "not proposed" tells a client that its write had no effect and is safe to retry.
            rpc_can_write = path.endswith(("/Put", "/Txn", BATCH_STREAM))
            message = "etcdserver: not proposed" if rpc_can_write else "kvstore: not ready"
            await assert_unavailable(call(channel, path, requests[:1]), message)
        for path, status in {
            "/livez": 200,
            "/readyz": 503,
            "/health": 503,
            "/health?serializable=true": 503,
        }.items():
            assert await asyncio.to_thread(http_status, config, path) == status, path
        metric = await asyncio.to_thread(scrape, config.listen_client)
        assert (metric("kvstore_node_state", state="verifying"), metric("kvstore_voting")) == (1, 0)
        may_finish.set()
        await start
        (response,) = await call(channel, RANGE, [GET])
        assert rpc.RangeResponse.FromString(response).kvs[0].value == VALUE


@pytest.mark.slow
@pytest.mark.parametrize(
    "task",
    [
        "server.background.tasks.scrub",
        "server.background.advertise.publish_member",  # adds the node's name and URLs to the member list
        "server.background.tasks.report_low_space",
        "peers.snapshot.install.SnapshotFetcher.run",
        "net.listener.Listener._accept_loop",
    ],
)
async def test_failed_background_task_stops_the_node(
    config: ServerConfig, monkeypatch: pytest.MonkeyPatch, task: str
) -> None:
    async def fail(*_arguments: object, **_options: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(f"kvstore.{task}", fail)
    async with unstarted_server(config) as (server, _):
        await server.start()
        await until(server.failure.done)
        assert isinstance(server.failure.result(), ZeroDivisionError)


async def test_quarantined_node_serves_only_probes_and_metrics(config: ServerConfig) -> None:
    corrupt(config)
    async with unstarted_server(config) as (server, channel):
        await server.start()
        await assert_unavailable(call(channel, RANGE, [GET]), "corrupt")
        await asyncio.shield(server.failure)
        metric = await asyncio.to_thread(scrape, config.listen_client)
        assert metric("kvstore_node_state", state="quarantined") == 1
        assert await asyncio.to_thread(http_status, config, "/livez") == 200
        assert await asyncio.to_thread(http_status, config, "/readyz") == 503
        for path, requests in READS.values():
            await assert_unavailable(call(channel, path, requests[:1]), "about to rebuild")
