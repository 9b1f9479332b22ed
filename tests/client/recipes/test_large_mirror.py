"""A change of one key costs a large mirror little, and leaves earlier snapshots as they were."""

import tracemalloc

import pytest
from kvclient import AsyncClient

from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow


async def test_snapshots_of_a_large_mirror_share_their_entries(endpoint):
    stored = {str(number): b"old" for number in range(3000)}
    async with AsyncClient(endpoint, timeout=WAIT_S) as client:
        await client.put_many({f"app/{name}": value for name, value in stored.items()}, atomic=False)
        async with client.mirror("app/") as mirror:
            snapshots = []
            for number in range(100):
                name = str(2970 + number % 60)  # existing names and new names, some of which change twice
                if number % 7 == 0 and name in stored:
                    del stored[name]
                    result = await client.delete(f"app/{name}")
                else:
                    stored[name] = b"%d" % number
                    result = await client.put(f"app/{name}", stored[name])
                assert await mirror.wait_for(result.revision, timeout=WAIT_S)
                snapshots.append((mirror.snapshot(), stored.copy(), name))

            tracemalloc.start()
            try:
                result = await client.put("app/0", "new")
                assert await mirror.wait_for(result.revision, timeout=WAIT_S)
                allocations = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/recipes/*")])
            finally:
                tracemalloc.stop()

    assert sum(trace.size for trace in allocations.traces) < 8 * len(stored)
    for snapshot, expected, name in snapshots:
        assert (len(snapshot), name in snapshot, snapshot.get(name)) == (
            len(expected),
            name in expected,
            expected.get(name),
        )
    for snapshot, expected, _ in snapshots[::10]:
        assert dict(snapshot) == expected
