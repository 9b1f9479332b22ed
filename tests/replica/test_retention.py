"""The log keeps its newest slots, up to a number and a size, and never loses what only it has."""

from collections.abc import Callable

import pytest

from kvstore.paxos.types import Slot
from kvstore.replica.log_truncation import LogRetention
from kvstore.replica.steps import TruncateLog
from tests.replica.cluster import Cluster, put


def fresh(*, slots_max: int = 320, bytes_max: int = 32_000) -> LogRetention:
    return LogRetention(slots_max=slots_max, bytes_max=bytes_max, first_slot=Slot(0), end=Slot(0), log_bytes=0)


@pytest.mark.parametrize(
    ("size_of", "kept_min", "kept_max"),
    [(lambda _slot: 1, 300, 320), (lambda _slot: 200, 150, 160), (lambda slot: 40_000 if slot == 500 else 1, 1, 320)],
    ids=["by number", "by size", "one large slot"],
)
def test_the_newest_slots_stay(size_of: Callable[[int], int], kept_min: int, kept_max: int) -> None:
    retention = fresh()
    begun = set()
    for slot in range(1000):
        retention.on_applied(Slot(slot + 1), size_bytes=size_of(slot))
        begun.add(retention.first_slot)
        assert slot + 1 - retention.first_slot <= kept_max
        if slot > 400:
            assert slot + 1 - retention.first_slot >= kept_min
    assert len(begun) <= 1000 // 5 + 32, "it shrinks by runs, not by slots"


def test_what_was_there_before_the_start_counts() -> None:
    retention = LogRetention(
        slots_max=32_000, bytes_max=32_000, first_slot=Slot(1000), end=Slot(2000), log_bytes=32_000
    )
    assert retention.first_slot == 1000
    retention.on_applied(Slot(2010), size_bytes=16_000)
    assert 1490 <= retention.first_slot <= 1550


def test_after_a_snapshot_the_log_begins_there() -> None:
    retention = fresh()
    retention.on_applied(Slot(100), size_bytes=100)
    retention.on_snapshot_installed(Slot(5000))
    assert retention.first_slot == 5000
    retention.on_applied(Slot(5020), size_bytes=20_000)
    assert retention.first_slot == 5000


def test_logs_are_cut_and_the_nodes_go_on_from_them() -> None:
    """L10: every node's log stays short; all of them restart with what is left, and a new leader is elected."""
    cluster = Cluster(log_slots_max=64)
    cluster.ready()
    for number in range(130):
        cluster.leader().replica.write(put(f"k{number % 7}", str(number)))
        cluster.run(0.02)
    cuts = [step for member in cluster.up for turn in member.turns for step in turn if isinstance(step, TruncateLog)]
    assert len(cuts) >= 3 * 3
    for member in cluster.members.values():
        status = member.replica.status()
        assert 0 < status.decided_end - status.first_slot <= 64 + 2
        assert min(member.log.recover(from_slot=Slot(0)).accepted) == status.first_slot
    for node_id in (1, 2, 3):
        cluster[node_id].kill("power loss", power_lost=True)
    for node_id in (1, 2, 3):
        cluster.start(node_id)
    leader, *_ = cluster.elect()
    ticket = leader.replica.write(put("k0", "after"))
    cluster.run_until(lambda: ticket in leader.results)
    cluster.run_until(cluster.agreed)
    assert {member.value("k0") for member in cluster.up} == {"after"}
