"""Joining a cluster that requires passwords and has no TLS, and restarting with flags that no longer apply."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from kvstore.net.ports import PORTS_PER_NODE, free_base_port
from kvstore.server.config import ServerConfig
from kvstore.server.startup import ClusterExists, ClusterMismatch
from kvstore.storage import SqliteAcceptorLog
from tests.server.helpers import node_config, running_server
from tests.waiting import WAIT_S


@asynccontextmanager
async def cluster_with_auth(directory: Path) -> AsyncIterator[tuple[ServerConfig, Callable[..., ServerConfig]]]:
    """Run node 1. Yield its settings, and a function that builds those of node 2 from further flags."""
    base_port = free_base_port(nodes=2)
    first = node_config(directory / "1", base_port)
    address = f"127.0.0.1:{base_port + PORTS_PER_NODE + 1}"  # the second port of node 2's range
    async with running_server(first) as (_, client), asyncio.timeout(WAIT_S):
        await client.auth.add_user("root", "secret")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()
        build = partial(ServerConfig.build, heartbeat_ms=20, election_timeout_ms=100)
        yield first, partial(build, id=2, listen_peer=address, data_dir=str(directory / "2"))


async def start_and_count_members(config: ServerConfig) -> int:
    async with running_server(config) as (server, _):
        return len(server.configuration().members)


async def test_refused_join_names_a_remedy_that_works(tmp_path: Path) -> None:
    """`--join` reads the members from a client port, which needs a password. `--peer-addresses` avoids that need."""
    async with cluster_with_auth(tmp_path) as (first, configure):
        join = str(first.listen_client)
        with pytest.raises(ClusterMismatch, match=r"authentication.*--peer-addresses"):
            await start_and_count_members(configure(join=join))
        assert await start_and_count_members(configure(join=join, peer_addresses=f"1={first.listen_peer}")) == 2
        # Once it is a member, the node restarts without these flags.
        assert await start_and_count_members(configure(join=join)) == 2
        assert await start_and_count_members(configure()) == 2


async def test_auto_join_needs_no_password(tmp_path: Path) -> None:
    """With `--auto-join`, a node forms a cluster with its `--peers`, or joins theirs if they already have one."""
    async with cluster_with_auth(tmp_path) as (first, configure):
        own_address = f"127.0.0.1:{first.listen_peer.port + PORTS_PER_NODE}"
        config = configure(auto_join=True, peers=f"1={first.listen_peer},2={own_address}")
        with pytest.raises(ClusterExists):  # kv-server reacts by starting again, as below
            await start_and_count_members(config)
        assert await start_and_count_members(replace(config, may_bootstrap=False)) == 2


@pytest.mark.parametrize(("members", "auto_join", "is_warned"), [(1, False, False), (3, False, True), (3, True, False)])
async def test_restart_warns_if_peers_lists_more_nodes_than_the_cluster_has(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, members: int, auto_join: bool, is_warned: bool
) -> None:
    base_port = free_base_port()
    await start_and_count_members(node_config(tmp_path, base_port))
    assert await start_and_count_members(node_config(tmp_path, base_port, members=members, auto_join=auto_join)) == 1
    reasons = [str(getattr(record, "reason", "")) for record in caplog.records if record.levelno == logging.WARNING]
    assert any("--peers lists 3 nodes" in reason and "--join" in reason for reason in reasons) == is_warned


@pytest.mark.parametrize("flag", ["listen_peer", "advertise_peer"])
async def test_empty_node_with_a_peer_address_founds_no_cluster(tmp_path: Path, flag: str) -> None:
    address = f"127.0.0.1:{free_base_port(nodes=1) + 1}"
    config = ServerConfig.build(id=1, data_dir=str(tmp_path / "1"), **{flag: address})
    with pytest.raises(ClusterMismatch, match=f"--replace.*--peers 1={address}"):
        await start_and_count_members(config)
    assert not config.data_dir.exists()

    SqliteAcceptorLog.open(config.data_dir, node_id=config.node_id).close()  # as an unfinished join leaves it
    with pytest.raises(ClusterMismatch, match="--replace"):
        await start_and_count_members(config)
