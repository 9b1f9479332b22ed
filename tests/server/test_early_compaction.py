"""A server with the default retention compacts early, and says so."""

import asyncio
from contextlib import nullcontext

import pytest
from kvclient import ResourceExhausted

from tests.metrics import scrape
from tests.virtual.cluster import VirtualCluster


@pytest.mark.slow
@pytest.mark.parametrize("retention", [None, "1h"])
async def test_deleted_keys_do_not_fill_the_store(tmp_path, caplog, retention) -> None:
    settings = {"auto_compaction_retention": retention} if retention else {}
    async with VirtualCluster(tmp_path, nodes=1, quota_backend_bytes=32 << 20, **settings) as cluster:
        client = cluster.client()
        with pytest.raises(ResourceExhausted) if retention else nullcontext():
            for _ in range(500):
                await client.put("key", bytes(100_000))
                await client.delete("key")
        assert (cluster.node(1).store.compacted_revision == 0) == bool(retention)
        metrics = await asyncio.to_thread(scrape, cluster.endpoint(1))
        assert (metrics("kvstore_early_compactions_total") == 0) == bool(retention)
        assert caplog.text.count("compacted history early") == (0 if retention else 1)
