"""A running client refuses a new cluster that was not restored, and a cluster whose revision has gone back."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest
from kvclient import AsyncClient, Client, ClusterBehind, KvError, Unavailable, UnknownOutcome
from kvclient._connection.pool import ConnectionPool

from benchmarks.clusters import EtcdCluster
from kvstore.admin.restore import restore
from tests.virtual.cluster import VirtualCluster
from tests.waiting import WAIT_S, block_until, until

pytestmark = pytest.mark.slow

WRITES = 10
BOTH_PROTOCOLS = pytest.mark.parametrize("exactly_once", [True, False])


async def write_keys(client: AsyncClient, count: int = WRITES, prefix: str = "config/") -> None:
    for number in range(count):
        await client.put(f"{prefix}{number}", "value")


async def swap_directory(cluster: VirtualCluster, *, save_as: Path, replacement: Path | None = None) -> None:
    """Restart node 1 on `replacement`, or on an empty directory."""
    await cluster.terminate(1)
    cluster.node_dir(1).rename(save_as)
    if replacement is not None:
        shutil.move(replacement, cluster.node_dir(1))
    await cluster.restart(1)
    await cluster.settled()


def skip_one_check(monkeypatch) -> None:
    """An HTTP/2 proxy keeps the client's connection open. Skipping a new connection's check has the same effect."""

    async def skip(pool: ConnectionPool, connection, *_arguments) -> None:
        monkeypatch.undo()
        pool.checks._passed[connection] = 0

    monkeypatch.setattr(ConnectionPool, "_check_cluster", skip)


@pytest.fixture(params=["new cluster id", "same cluster id"])
def prepare_loss(request, virtual_cluster, tmp_path) -> Callable[[], Awaitable[Path | None]]:
    """Return a function that gives the directory on which the node will come back. Call it before any write."""

    async def prepare() -> Path | None:
        if request.param == "new cluster id":
            return None
        await virtual_cluster.terminate(1)
        shutil.copytree(virtual_cluster.node_dir(1), tmp_path / "copy")
        await virtual_cluster.restart(1)
        return tmp_path / "copy"

    return prepare


@BOTH_PROTOCOLS
@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_calls_fail_until_the_data_is_back(virtual_cluster, prepare_loss, tmp_path, exactly_once) -> None:
    replacement = await prepare_loss()
    client = virtual_cluster.client(exactly_once=exactly_once)
    await write_keys(client)
    async with client.lock("lock") as first:
        pass
    await swap_directory(virtual_cluster, save_as=tmp_path / "real", replacement=replacement)

    for call in (
        lambda: client.put("key", "value"),
        lambda: client.get("config/0"),
        lambda: client.get("config/0", serializable=True),
        lambda: client.lock("lock").acquire(),
        lambda: client.group("group").join().acquire(),
    ):
        with pytest.raises(ClusterBehind):
            await call()
    assert [status.revision for status in await client.status()] == [1], "nothing was written, and status works"

    await write_keys(virtual_cluster.client(), 3 * WRITES, "other/")
    with pytest.raises(ClusterBehind):
        await client.get("config/0")

    await swap_directory(virtual_cluster, save_as=tmp_path / "empty", replacement=tmp_path / "real")
    async with client.lock("lock") as second:
        assert second.fencing_token > first.fencing_token
    assert await client.get("config/0") is not None


@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_mirror_and_observer_keep_their_values(virtual_cluster, prepare_loss, tmp_path, caplog) -> None:
    replacement = await prepare_loss()
    writer = virtual_cluster.client()
    mirror = await virtual_cluster.client().mirror("config/", check_interval=3600)
    watch = await virtual_cluster.client().watch("config/", prefix=True)
    members = virtual_cluster.client().group("group").watch()
    await writer.group("group").join(member_id="a")
    assert list(await anext(members)) == ["a"]
    await write_keys(writer)  # the other clients learn of these revisions only from their watches
    assert [(await anext(watch)).value for _ in range(WRITES)] == [b"value"] * WRITES
    await until(lambda: len(mirror) == WRITES)
    next_members = asyncio.ensure_future(anext(members))

    await swap_directory(virtual_cluster, save_as=tmp_path / "real", replacement=replacement)
    with pytest.raises(ClusterBehind):
        await watch.next(timeout=WAIT_S)
    await until(lambda: isinstance(mirror.error, ClusterBehind))
    await until(lambda: "follow the keys under 'group/'" in caplog.text)
    await write_keys(virtual_cluster.client(), 3 * WRITES, "other/")
    await asyncio.sleep(60)
    assert (len(mirror), type(mirror.error), next_members.done()) == (WRITES, ClusterBehind, False)

    await members.close()
    await asyncio.gather(next_members, return_exceptions=True)
    await swap_directory(virtual_cluster, save_as=tmp_path / "empty", replacement=tmp_path / "real")
    await virtual_cluster.client().put("config/new", "value")
    await until(lambda: "new" in mirror and mirror.error is None)


@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_serializable_read_refuses_a_new_cluster(virtual_cluster, tmp_path) -> None:
    await write_keys(virtual_cluster.client())
    client = virtual_cluster.client()
    assert await client.get("config/0", serializable=True) is not None
    await swap_directory(virtual_cluster, save_as=tmp_path / "real")
    with pytest.raises(ClusterBehind):
        await client.get("config/0", serializable=True)


@BOTH_PROTOCOLS
@pytest.mark.parametrize("read", ["direct", "proxied", "serializable"])
@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_idle_client_refuses_a_new_cluster_that_has_passed_its_revision(
    virtual_cluster, tmp_path, monkeypatch, exactly_once, read
) -> None:
    client = virtual_cluster.client(exactly_once=exactly_once)
    await write_keys(client)
    other = virtual_cluster.client()
    await swap_directory(virtual_cluster, save_as=tmp_path / "real")
    await write_keys(other, 3 * WRITES, "other/")
    if read == "proxied":
        skip_one_check(monkeypatch)
    with pytest.raises(ClusterBehind):
        await client.get("config/0", serializable=read == "serializable")
    with pytest.raises(ClusterBehind):
        await client.put("key", "value")


@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_client_that_has_seen_only_empty_disks_follows_the_original_cluster(virtual_cluster, tmp_path) -> None:
    await write_keys(virtual_cluster.client())
    await swap_directory(virtual_cluster, save_as=tmp_path / "real")
    client = virtual_cluster.client()
    assert await client.get("config/0") is None
    await swap_directory(virtual_cluster, save_as=tmp_path / "empty", replacement=tmp_path / "real")
    assert await client.get("config/0") is not None


@pytest.mark.real_clock
@pytest.mark.kv_cluster(nodes=1, checked=False)
@pytest.mark.parametrize("bump_revision", [None, 0], ids=["restore", "migration"])
async def test_restored_cluster_is_followed_after_a_refusal(virtual_cluster, tmp_path, bump_revision) -> None:
    client = virtual_cluster.client()
    await write_keys(client)
    await client.maintenance.snapshot(tmp_path / "backup.db")
    idle = virtual_cluster.client()
    await idle.get("config/0")
    mirror = await client.mirror("config/")
    await swap_directory(virtual_cluster, save_as=tmp_path / "real")
    await until(lambda: isinstance(mirror.error, ClusterBehind))

    restore(tmp_path / "backup.db", tmp_path / "restored", bump_revision=bump_revision)
    await swap_directory(virtual_cluster, save_as=tmp_path / "empty", replacement=tmp_path / "restored")
    await virtual_cluster.client().put("config/new", "value")
    await until(lambda: len(mirror) == WRITES + 1)
    await client.put("key", "value")
    assert await idle.get("config/new", serializable=True) is not None


@BOTH_PROTOCOLS
async def test_lagging_follower_is_not_refused(virtual_cluster: VirtualCluster, exactly_once: bool) -> None:
    leader = virtual_cluster.leader
    other, lagging = virtual_cluster.followers
    client = virtual_cluster.client(other, lagging, exactly_once=exactly_once)
    with virtual_cluster.isolated(lagging):
        await write_keys(client)
        await virtual_cluster.kill(other, leader)
        assert await client.get("config/0", serializable=True) is None, "the node lags, and still serves such reads"
        with pytest.raises(KvError) as caught:
            await client.get("config/0", timeout=3)
        assert not isinstance(caught.value, ClusterBehind)
    await virtual_cluster.restart(leader)
    assert await client.get("config/0") is not None
    await client.put("key", "value")


@BOTH_PROTOCOLS
@pytest.mark.real_clock
@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_endpoint_of_an_empty_cluster_is_skipped(virtual_cluster, tmp_path, exactly_once) -> None:
    async with VirtualCluster(tmp_path / "other", nodes=1) as empty:
        endpoints = [virtual_cluster.endpoint(1), empty.endpoint(1)]
        async with AsyncClient(endpoints, timeout=WAIT_S, exactly_once=exactly_once) as client:
            await write_keys(client)
            await virtual_cluster.terminate(1)
            with pytest.raises(Unavailable):
                await client.get("config/0", timeout=0.5)
            await virtual_cluster.restart(1)
            await client.put("key", "value")
            assert await client.get("config/0") is not None
        assert (await empty.client().status())[0].revision == 1


@BOTH_PROTOCOLS
@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_cluster_is_refused_behind_a_proxy(virtual_cluster, prepare_loss, tmp_path, monkeypatch, exactly_once):
    replacement = await prepare_loss()
    client = virtual_cluster.client(exactly_once=exactly_once)
    await write_keys(client)
    await swap_directory(virtual_cluster, save_as=tmp_path / "real", replacement=replacement)
    skip_one_check(monkeypatch)
    with pytest.raises((ClusterBehind, UnknownOutcome)):
        await client.put("key", "value")
    with pytest.raises(ClusterBehind):
        await client.get("config/0")


@pytest.mark.real_clock
@pytest.mark.kv_cluster(nodes=1, checked=False)
async def test_advertised_loopback_address_of_another_cluster_is_not_used(virtual_cluster, tmp_path) -> None:
    """Through a tunnel, the loopback addresses that members advertise lead to the client's own machine."""
    async with VirtualCluster(tmp_path / "other", nodes=1) as local:
        await write_keys(local.client())
        client = virtual_cluster.client()
        (member,) = await client.members()
        client._context.update_endpoints([replace(member, client_urls=(local.endpoint(1),))])
        assert local.endpoint(1) in client.endpoints
        await virtual_cluster.terminate(1)
        with pytest.raises(Unavailable):
            await client.get("config/0", timeout=0.5)


@pytest.mark.needs("etcd")
def test_etcd_that_starts_empty_is_refused(real_etcd: EtcdCluster) -> None:
    """etcd derives its cluster id from its flags, so the id stays the same."""
    with Client(real_etcd.endpoints, timeout=WAIT_S) as client, client.mirror("config/") as mirror:
        mirror.wait_for(client.put("config/key", "value").revision)
        (before,) = client.status()
        real_etcd.kill(1)
        shutil.rmtree(real_etcd.node_dir(1))
        real_etcd.restart(1)
        block_until(lambda: isinstance(mirror.error, ClusterBehind))
        with pytest.raises(ClusterBehind):
            client.put("key", "value")
        (after,) = client.status()
        assert (after.cluster_id, after.revision, dict(mirror)) == (before.cluster_id, 1, {"key": b"value"})
