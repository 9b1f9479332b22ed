"""Retries are applied once: a counter that many clients raise ends where their acknowledgements say."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count, takewhile

import pytest
from kvclient import Client, Put

from kvstore.devcluster.cluster import LocalCluster
from kvstore.devcluster.state import wait_until
from tests.e2e.clusters import WAIT_S, clients_of, leader_of

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

CLIENTS = 16
BETWEEN_KILLS = 10
"""So many more increments by every client before the next leader dies."""


@pytest.mark.parametrize("kills", [6, pytest.param(20, marks=pytest.mark.long)])
def test_increments_apply_exactly_once_across_leader_kills(cluster: LocalCluster, kills: int) -> None:
    """Nothing is compared, so a copy that was applied again would count. The counter is the key's own version."""
    stop = threading.Event()
    counts = [0] * CLIENTS

    def increment(number: int) -> list[int]:
        revisions = []
        with Client(cluster.endpoints, timeout=WAIT_S) as client:
            for sequence in takewhile(lambda _: not stop.is_set(), count(1)):
                result = client.txn().then(Put("counter", f"{number}.{sequence}"), Put(f"of/{number}", str(sequence))).commit()
                revisions.append(result.revision)
                counts[number] = sequence
        return revisions

    with ThreadPoolExecutor(CLIENTS) as pool:
        workers = [pool.submit(increment, number) for number in range(CLIENTS)]
        try:
            for _ in range(kills):
                assert wait_until(all_count_on(counts), timeout_s=WAIT_S), f"some clients wait: {counts}"
                leader = leader_of(cluster)
                cluster.kill(leader)
                cluster.restart(leader)
                cluster.wait_serving(timeout_s=WAIT_S)
        finally:
            stop.set()
        revisions = [revision for future in workers for revision in future.result()]

    assert len(set(revisions)) == len(revisions) == sum(counts), "each increment has a revision of its own"
    with clients_of(cluster) as clients:
        for client in clients.values():
            counter = client.get("counter")
            assert counter is not None
            assert counter.version == sum(counts)
            versions = {found.key: found.version for found in client.get_prefix("of/")}
            assert versions == {f"of/{number}".encode(): counts[number] for number in range(CLIENTS)}


def all_count_on(counts: list[int]) -> Callable[[], bool]:
    """Whether every client has counted on since this call."""
    before = list(counts)
    return lambda: all(now >= then + BETWEEN_KILLS for now, then in zip(counts, before, strict=True))
