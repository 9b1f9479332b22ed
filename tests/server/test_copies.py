"""What nodes say about a copy of a member, and how members move although nobody takes their word for it."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.acceptor_log.types import STORAGE_ID_BYTES
from kvstore.peers.transport.confirmation import PERSISTENT_S
from kvstore.replica.membership.changes import Join
from tests.virtual.copies import ClonedCluster
from tests.waiting import until

pytestmark = pytest.mark.long

_UNREACHABLE = "peers cannot reach this node"
_IGNORED = "ignoring a caller"


@asynccontextmanager
async def running(tmp_path: Path) -> AsyncIterator[ClonedCluster]:
    async with ClonedCluster(tmp_path) as cluster:
        await cluster.client().put("key", "value")
        yield cluster


def warnings(caplog: pytest.LogCaptureFixture, start: str) -> list[dict[str, object]]:
    return [vars(record) for record in caplog.records if record.getMessage().startswith(start)]


def listed_addresses(cluster: ClonedCluster, node_id: int) -> list[str]:
    return [address for _, address in sorted(cluster.node(node_id).configuration().addresses.items())]


async def test_both_sides_report_a_copy_until_it_stops(tmp_path: Path, caplog) -> None:
    async with running(tmp_path) as cluster:
        cluster.clone(3)
        cluster.start_copy(3, advertise_peer=cluster.copy_address(3))
        await asyncio.sleep(20)

        (own,) = warnings(caplog, _UNREACHABLE)
        assert f"force-new-cluster {cluster.copy_dir(3)}" in own["remedy"]
        assert len(warnings(caplog, _IGNORED)) == 2  # one by each of the other nodes
        for warning in warnings(caplog, _IGNORED):
            assert warning["address"] == cluster.peer_address(3)
            assert cluster.copy_address(3) in warning["caller"]
        assert not (cluster.copy_dir(3) / "log-rolled-back").exists()

        await cluster.kill_copies(3)
        await asyncio.sleep(55)
        assert len(warnings(caplog, _IGNORED)) == 2


async def test_restarts_are_not_taken_for_copies(tmp_path: Path, caplog) -> None:
    async with running(tmp_path) as cluster:
        for stop in (cluster.kill, cluster.terminate, cluster.cut_power):
            for node_id in cluster.node_ids:
                await stop(node_id)
                cluster.start(node_id)
                await asyncio.sleep(1)
                await cluster.settled()
        await asyncio.sleep(3 * PERSISTENT_S)
        assert not warnings(caplog, _IGNORED) + warnings(caplog, _UNREACHABLE) + warnings(caplog, "handshake rejected")


@pytest.mark.parametrize("has_lost_log", [False, True])
async def test_moved_node_names_the_step_that_brings_it_back(tmp_path: Path, caplog, has_lost_log) -> None:
    async with running(tmp_path) as cluster:
        caplog.set_level("INFO")
        await cluster.terminate(3)
        cluster.clone(3)
        for path in cluster.copy_dir(3).glob("acceptor.db*") if has_lost_log else ():
            path.unlink()
        cluster.start_copy(3, advertise_peer=cluster.copy_address(3))

        def advice() -> list[str]:
            texts = [f"{vars(record).get('remedy')} {vars(record).get('reason')}" for record in caplog.records]
            return [text for text in texts if re.search("kv-client member update 3 ", text)]

        await until(advice)
        await cluster.client(1).cluster.update_member(3, cluster.copy_address(3))
        async with cluster.copy_client(3, timeout=30) as client:
            await client.put("key", "moved")


async def test_outdated_peer_addresses_do_not_hide_a_member(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        cluster.node_settings[1] = {"peer_addresses": f"2={cluster.copy_address(2)}"}
        await cluster.kill(3)
        await cluster.restart(1)
        await cluster.client(1).put("key", "first")
        await cluster.add(learner=True)  # a new member list makes the node set the addresses of its links again
        for end in cluster.network.connections(cluster.machine(1)):
            end.reset()
        await cluster.client(1).put("key", "second")


async def test_two_nodes_swap_their_addresses(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        one, two, three = map(cluster.peer_address, cluster.node_ids)
        await cluster.terminate(*cluster.node_ids)
        for node_id, address in ((1, two), (2, one), (3, three)):
            cluster.network.listeners[int(address.rpartition(":")[2])] = cluster.machine(node_id)
            cluster.node_settings[node_id] = {
                "peer_addresses": f"1={two},2={one}",
                "listen_client": cluster.endpoint(node_id),
            }
        await cluster.restart(*cluster.node_ids)
        await until(lambda: listed_addresses(cluster, 3) == [two, one, three])
        await cluster.settled()


@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_empty_pod_replaces_its_predecessor_once_the_name_leads_to_it(tmp_path: Path, is_cut_off) -> None:
    async with running(tmp_path) as cluster:
        predecessor = cluster.node(3).replica.status().acceptor_id
        if not is_cut_off:
            await cluster.cut_power(3)
        with cluster.network.cut([*cluster.links(3), (cluster.copies[3], cluster.machine(3))]):
            cluster.start_copy(3, auto_join=True)
            await asyncio.sleep(15)
            assert predecessor in cluster.node(1).configuration().members

            old_port, new_port = (
                int(each.rpartition(":")[2]) for each in (cluster.peer_address(3), cluster.copy_address(3))
            )
            for node_id in (1, 2):
                cluster.machine(node_id).redirects = {old_port: new_port}
            async with cluster.copy_client(3, timeout=60) as client:
                assert (await client.get("key")).value == b"value"
            assert predecessor not in cluster.node(1).configuration().members
            await cluster.kill(3)


async def test_empty_node_at_a_new_address_steadily_names_the_step_that_admits_it(tmp_path: Path, caplog) -> None:
    async with running(tmp_path) as cluster:
        caplog.set_level("INFO")
        await cluster.kill(3)
        peers = f"1={cluster.peer_address(1)},2={cluster.peer_address(2)},3={cluster.copy_address(3)}"
        cluster.start_copy(3, auto_join=True, peers=peers)
        await asyncio.sleep(60)

        reasons = [warning["reason"] for warning in warnings(caplog, "not ready")]
        assert not [reason for reason in reasons if re.search("force-new-cluster|--replace|quorum", reason)]
        (steady_reason,) = set(reasons[-8:])
        assert f"kv-client member update 3 {cluster.copy_address(3)}" in steady_reason

        await cluster.client(1).cluster.update_member(3, cluster.copy_address(3))
        async with cluster.copy_client(3, timeout=60) as client:
            assert (await client.get("key")).value == b"value"


@pytest.mark.parametrize("is_successor_running", [False, True])
async def test_copy_of_a_replaced_directory_does_not_evict_the_successor(tmp_path: Path, is_successor_running) -> None:
    """The copy has its original's settings, and knows that it was replaced, so it asks to join again."""
    async with running(tmp_path) as cluster:
        await cluster.terminate(3)
        old = cluster.node_dir(3).rename(tmp_path / "old")
        cluster.node_settings[3] = {"auto_join": True}
        cluster.start(3)
        await cluster.settled(3)
        successor = cluster.node(3).replica.status().acceptor_id
        old.rename(cluster.copy_dir(3))
        with closing(SqliteAcceptorLog.open(cluster.copy_dir(3), node_id=3)) as log:
            log.store_configuration(cluster.node(1).configuration())
        if not is_successor_running:
            await cluster.kill(3)

        cluster.start_copy(3)
        await asyncio.sleep(30)
        assert list(cluster.copy_dir(3).glob("acceptor.db.damaged*")), "the copy has not tried to join"
        assert successor in cluster.node(1).configuration().voters


async def test_replaced_directory_returns_at_the_address_where_it_answers(tmp_path: Path) -> None:
    """The old disk is attached to the successor's machine, but its database still has the member's old address."""
    async with running(tmp_path) as cluster:
        await cluster.terminate(3)
        peers = f"1={cluster.peer_address(1)},2={cluster.peer_address(2)},3={cluster.copy_address(3)}"
        await cluster.client(1).cluster.update_member(3, cluster.copy_address(3))
        change = Join(node_id=3, address=cluster.copy_address(3), storage_id=bytes(STORAGE_ID_BYTES), replace=True)
        assert (await cluster.node(1).change_members(change)).refusal is None
        cluster.node_dir(3).rename(cluster.copy_dir(3))
        with closing(SqliteAcceptorLog.open(cluster.copy_dir(3), node_id=3)) as log:
            log.store_configuration(cluster.node(1).configuration())

        cluster.start_copy(3, auto_join=True, peers=peers)

        async with cluster.copy_client(3, timeout=60) as client:
            assert (await client.get("key")).value == b"value"
        assert cluster.copy_address(3) in cluster.node(1).configuration().addresses.values()
