"""A node compacts by itself, in both of etcd's modes."""

import asyncio
from pathlib import Path

import pytest
from kvclient import AsyncClient, Compacted

from tests.e2e.clusters import WAIT_S, run_cluster

pytestmark = pytest.mark.e2e


async def read_on(client: AsyncClient, *, revision: int) -> None:
    async with asyncio.timeout(WAIT_S):
        while True:
            await client.get("key", revision=revision)


@pytest.mark.parametrize(
    ("mode", "retention", "writes"),
    [
        ("periodic", "200ms", 2),
        ("revision", "5", 1006),  # the history is let grow by a thousand before it is cut
    ],
)
def test_old_revisions_go_and_the_newest_stays(tmp_path: Path, mode: str, retention: str, writes: int) -> None:
    async def story(endpoints: list[str]) -> None:
        async with AsyncClient(endpoints, timeout=WAIT_S) as client:
            written = await asyncio.gather(*(client.put("key", str(number)) for number in range(writes)))
            with pytest.raises(Compacted):
                await read_on(client, revision=written[0].revision)
            newest = await client.get("key", revision=written[-1].revision)
            assert newest is not None
            assert newest.value == b"%d" % (writes - 1)

    flags = ("--auto-compaction-mode", mode, "--auto-compaction-retention", retention)
    with run_cluster(tmp_path / "cluster", nodes=1, flags=flags) as cluster:
        asyncio.run(story(cluster.endpoints))
