"""Metrics and the slow-request log report what really happened on a node.

`scrape` returns a function, `metric(name, **labels)`, that adds up the matching samples.
"""

import asyncio
import time
from contextlib import asynccontextmanager, suppress
from urllib.request import urlopen

import pytest
from kvcli.diagnosis import is_listening
from kvclient import AsyncClient, Client, Compare, Delete, KvError, Put

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.net.ports import free_base_port
from kvstore.server.server import Server
from kvstore.state.store import Store
from tests.metrics import scrape
from tests.server.helpers import node_config
from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S, block_until, start_task, until

# The client sends either etcd's unary RPCs, or all its requests over one stream (the session stream).
each_protocol = pytest.mark.parametrize("exactly_once", [True, False], ids=["session stream", "unary"])


@asynccontextmanager
async def run_node(directory, *, members=1, **settings):
    """Start node 1 of a new cluster and yield its endpoint. With more members, it waits for them forever."""
    port = free_base_port(nodes=members)
    config = node_config(directory, port, members=members, **settings)
    server = Server(config)
    start = await start_task(server.start())
    try:
        await until(lambda: is_listening(str(config.listen_client)))
        if members == 1:
            await start
            async with AsyncClient([str(config.listen_client)], timeout=WAIT_S) as client:
                await client.members()  # waits for the election
        yield str(config.listen_client)
    finally:
        start.cancel()
        await asyncio.wait([start])
        await server.crash()


@pytest.mark.slow
@each_protocol
async def test_each_request_counts_once_under_its_method_and_code(tmp_path, exactly_once):
    async with (
        run_node(tmp_path) as endpoint,
        AsyncClient([endpoint], exactly_once=exactly_once, timeout=WAIT_S) as client,
    ):
        await asyncio.gather(*(client.put(f"key/{i}", bytes(1000)) for i in range(50)))
        await asyncio.gather(*(client.get(f"key/{i}") for i in range(30)), client.get("key/", prefix=True))
        await client.delete("key/0")
        await client.compare_and_swap("key/1", "other", "new")
        await asyncio.gather(
            client.put("key/1", "", lease=404),  # no such lease
            client.put("key/2", ""),
            client.get("key/1", revision=9999),
            return_exceptions=True,
        )
        (await asyncio.to_thread(urlopen, f"http://{endpoint}/v3/kv/put", b'{"key": "YQ=="}')).close()
        metric = await asyncio.to_thread(scrape, endpoint)
    for method, counts in {
        "Put": {"OK": 52, "NotFound": 1},  # 50 at once, key/2, and one as JSON
        "Range": {"OK": 31, "OutOfRange": 1},
        "DeleteRange": {"OK": 1},
        "Txn": {"OK": 1},
    }.items():
        for code, count in counts.items():
            assert metric("grpc_server_handled_total", grpc_method=method, grpc_code=code) == count
        for name in ("started_total", "handled_total", "handling_seconds_count"):
            assert metric(f"grpc_server_{name}", grpc_method=method, grpc_type="unary") == sum(counts.values())
    # 50 values of 1000 bytes were written. 30 were read singly, and all 50 by prefix.
    assert 50_000 < metric("etcd_network_client_grpc_received_bytes_total") < 70_000
    assert 80_000 < metric("etcd_network_client_grpc_sent_bytes_total") < 100_000
    assert metric("etcd_debugging_mvcc_keys_total") == 50


@pytest.mark.slow
@each_protocol
@pytest.mark.parametrize(
    ("stage", "owner", "function", "histogram"),
    [
        ("log_sync_s", SqliteAcceptorLog, "sync", "etcd_disk_wal_fsync_duration_seconds"),
        ("apply_s", Store, "apply_in_steps", "kvstore_apply_duration_seconds"),
    ],
)
async def test_slow_write_is_logged_with_its_stage(
    tmp_path, monkeypatch, caplog, *, exactly_once, stage, owner, function, histogram
):
    delay_s, original = 0.05, getattr(owner, function)

    def delayed(*arguments, **options):
        time.sleep(delay_s)
        return original(*arguments, **options)

    async with (
        run_node(tmp_path, warning_unary_request_duration="40ms", warning_apply_duration="40ms") as endpoint,
        AsyncClient([endpoint], exactly_once=exactly_once, timeout=WAIT_S) as client,
    ):
        before = await asyncio.to_thread(scrape, endpoint)
        monkeypatch.setattr(owner, function, delayed)
        await client.put("secret key", "secret value")
        metric = await asyncio.to_thread(scrape, endpoint)
    lines = [vars(record) for record in caplog.records]
    (line,) = (line for line in lines if line["msg"] == "slow request" and line["method"] == "Put")
    # `consensus_s` is the wait for the write to be replicated and applied, so it includes the delayed stage.
    assert line["duration_s"] >= line["consensus_s"] >= delay_s
    # A stage's time is the node's total, and so can exceed `consensus_s`: a sync that began earlier counts in full.
    assert delay_s <= line[stage] <= metric(f"{histogram}_sum") - before(f"{histogram}_sum")
    assert "secret" not in repr(lines)
    # A slow apply also logs a warning of its own.
    assert stage != "apply_s" or any(line.get("stage") == "apply" for line in lines)
    assert metric("grpc_server_handling_seconds_bucket", grpc_method="Put", le="0.025") == 0


@pytest.mark.slow
@pytest.mark.real_clock
async def test_starting_node_reports_its_state_and_a_blocked_event_loop(tmp_path):
    async with run_node(tmp_path, members=2) as endpoint:
        metric = await asyncio.to_thread(scrape, endpoint)
        assert metric("kvstore_node_state", state="starting") == metric("kvstore_node_state") == 1
        assert metric("kvstore_voting") == metric("etcd_server_has_leader") == 0
        time.sleep(0.25)  # noqa: ASYNC251
        assert (await asyncio.to_thread(scrape, endpoint))("kvstore_event_loop_lag_seconds_sum") > 0.1


@pytest.fixture
def cluster(tmp_path):
    with InProcessCluster(tmp_path, election_timeout_ms=500) as cluster:
        yield cluster


@pytest.mark.slow
def test_partitioned_node_stops_voting_lags_and_leaves_no_request_open(cluster):
    def wait_for(condition, node_id=None):
        block_until(lambda: condition(scrape(cluster.endpoint(node_id or cluster.leader()))))

    def tolerates(failures):
        return lambda metric: (
            metric("etcd_server_is_leader") and metric("kvstore_cluster_failure_tolerance") == failures
        )

    wait_for(tolerates(1))
    leader = cluster.leader()
    isolated, other = set(cluster.node_ids) - {leader}
    cluster.partition(isolated, [leader, other])
    wait_for(lambda metric: metric("kvstore_voting") == 0, isolated)
    wait_for(tolerates(0))
    with Client([cluster.endpoint(leader)], timeout=WAIT_S) as client:
        for _ in range(10):
            client.put("key", "value")
    wait_for(lambda metric: metric("kvstore_peer_lag_entries", peer=str(isolated)) >= 10)

    cluster.heal()
    wait_for(lambda metric: tolerates(1)(metric) and metric("kvstore_peer_lag_entries") == 0)
    wait_for(lambda metric: metric("kvstore_voting") == 1, isolated)
    before = scrape(cluster.endpoint(other))
    with Client([cluster.endpoint(leader)], timeout=WAIT_S) as client, client.watch("key"):
        client.put("key", "value")
        cluster.partition(leader, [isolated, other])
        with suppress(KvError):
            client.put("key", "unanswered", timeout=0.2)
        with suppress(KvError):
            client.get("key", timeout=0.2)
    wait_for(lambda metric: metric("grpc_server_started_total") == metric("grpc_server_handled_total"), leader)
    cluster.kill(leader)
    for name in ("etcd_server_leader_changes_seen_total", "etcd_network_peer_sent_failures_total"):
        wait_for(lambda metric, name=name: metric(name) > before(name), other)


async def test_applied_puts_are_counted(tmp_path):
    async with run_node(tmp_path) as endpoint, AsyncClient(endpoint, timeout=WAIT_S) as client:
        await asyncio.gather(*(client.put("n", "1") for _ in range(10)))
        await client.txn().then(*(Put(str(key), "") for key in range(100))).commit()
        await client.txn().then(Put("a", ""), Put("b", "")).commit()
        await client.txn().then(Put("a", ""), Delete("b")).commit()
        await client.incr("n")
        await client.txn().when(Compare.exists("b")).then(Put("not applied", "")).commit()
        with pytest.raises(KvError, match="lease not found"):
            await client.put("not applied", "", lease=1)
        assert (await asyncio.to_thread(scrape, endpoint))("etcd_mvcc_put_total") == 114


async def test_watches_are_counted(tmp_path):
    def watch_and_count(endpoint):
        with Client(endpoint, timeout=WAIT_S) as client, client.watch("a"), client.watch("b"):
            block_until(lambda: scrape(endpoint)("etcd_debugging_mvcc_watcher_total") == 2)
        block_until(lambda: scrape(endpoint)("etcd_debugging_mvcc_watcher_total") == 0)

    async with run_node(tmp_path) as endpoint:
        await asyncio.to_thread(watch_and_count, endpoint)
