"""The simulator's checkers see what production servers do, and notice bugs that only a real server can have."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from kvsim.checkers.invariants import CheckFailed

from kvstore.acceptor_log import SqliteAcceptorLog
from kvstore.paxos.types import ZERO_BALLOT
from kvstore.server.node.loop import NodeLoop
from kvstore.testing.cluster import NodeFailed
from tests.virtual.cluster import VirtualCluster
from tests.virtual.faulty import FaultyCluster

pytestmark = pytest.mark.slow

CHECKED = (
    "Promise",
    "Persist before send",
    "Unique ballots",
    "Value selection",
    "Agreement",
    "Apply order",
    "Linearizable reads",
    "Determinism",
    "Stable identity",
    "Exactly once",
)


async def test_checks_go_on_through_a_power_cut_and_a_join(tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path) as cluster:
        client = cluster.client()
        await client.put("key", "before")
        before = dict(cluster.checkers.tracker.checks)

        await cluster.cut_power(1, 2, 3)
        await cluster.restart(1, 2, 3)
        await cluster.add()
        await client.put("key", "after")
        assert (await client.get("key")).value == b"after"

        assert [name for name in CHECKED if cluster.checkers.tracker.checks[name] == before[name]] == []


async def test_node_loop_that_does_not_wait_for_its_sync_is_caught(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(NodeLoop, "_start_sync", lambda loop: loop._inbox.post(loop._replica.on_log_synced))
    with pytest.raises(CheckFailed, match="Persist before send"), suppress(NodeFailed):
        async with VirtualCluster(tmp_path):
            pass


async def test_start_that_forgets_its_promise_is_caught(tmp_path: Path, monkeypatch) -> None:
    recover = SqliteAcceptorLog.recover

    def forget(log: SqliteAcceptorLog, **options):
        return replace(recover(log, **options), promised=ZERO_BALLOT, accepted={})

    with pytest.raises(CheckFailed, match="Persist before send"):  # noqa: PT012
        async with VirtualCluster(tmp_path) as cluster:
            monkeypatch.setattr(SqliteAcceptorLog, "recover", forget)
            await cluster.restart(cluster.followers[0])
