"""Log retention limits and truncation.

The log is truncated one *segment* at a time: a run of slots that reaches 1/32 of the limit on slots or on bytes.
"""

from collections.abc import Callable

import pytest

from kvstore.paxos.types import Slot
from kvstore.replica.steps import TruncateLog
from kvstore.replica.storage.log_truncation import LogRetention
from tests.replica.cluster import Cluster, put


def make_retention(*, slots_max: int = 320, bytes_max: int = 32_000) -> LogRetention:
    return LogRetention(slots_max=slots_max, bytes_max=bytes_max, first_slot=Slot(0), applied_end=Slot(0), log_bytes=0)


@pytest.mark.parametrize(
    ("size_of", "retained_min", "retained_max"),
    [(lambda _slot: 1, 300, 320), (lambda _slot: 200, 150, 160), (lambda slot: 40_000 if slot == 500 else 1, 1, 320)],
    ids=["by number", "by size", "one large slot"],
)
def test_newest_slots_are_retained(size_of: Callable[[int], int], retained_min: int, retained_max: int) -> None:
    retention = make_retention()
    first_slots = set()
    for slot in range(1000):
        retention.on_applied(Slot(slot + 1), size_bytes=size_of(slot))
        first_slots.add(retention.first_slot)
        assert slot + 1 - retention.first_slot <= retained_max
        if slot > 400:
            assert slot + 1 - retention.first_slot >= retained_min
    # At 200 bytes per slot, the 1,000 slots form segments of 5.
    # `LogRetention` also divides the log that it finds at startup into 32 segments, even if that log is empty.
    assert len(first_slots) <= 1000 // 5 + 32, "truncation advances by segments"


def test_log_size_at_startup_counts() -> None:
    retention = LogRetention(
        slots_max=32_000, bytes_max=32_000, first_slot=Slot(1000), applied_end=Slot(2000), log_bytes=32_000
    )
    assert retention.first_slot == 1000
    retention.on_applied(Slot(2010), size_bytes=16_000)
    # To make room for 16,000 bytes, about half of the 1,000 initial slots are dropped.
    assert 1490 <= retention.first_slot <= 1550


def test_snapshot_install_resets_first_slot() -> None:
    retention = make_retention()
    retention.on_applied(Slot(100), size_bytes=100)
    retention.on_snapshot_installed(Slot(5000))
    assert retention.first_slot == 5000
    retention.on_applied(Slot(5020), size_bytes=20_000)
    assert retention.first_slot == 5000


@pytest.mark.slow
def test_truncated_logs_survive_power_loss() -> None:
    cluster = Cluster(log_slots_max=64)
    cluster.elect_and_put_via_each_member()
    for number in range(130):
        cluster.leader().replica.writes.add(put(f"k{number % 7}", str(number)))
        cluster.run(0.02)
    truncations = [step for member in cluster.up for step in member.steps(TruncateLog)]
    assert len(truncations) >= 3 * len(cluster.up)
    for member in cluster.members.values():
        status = member.replica.status()
        assert 0 < status.decided_end - status.first_slot <= 64 + 2  # the limit, plus one segment
        assert min(member.log.recover(from_slot=Slot(0)).accepted) == status.first_slot
    applied_end = min(member.store.applied_end for member in cluster.up)
    for node_id in (1, 2, 3):
        cluster[node_id].kill("power loss", power_lost=True)
    for node_id in (1, 2, 3):
        cluster.start(node_id)
    assert any(member.store.applied_end < applied_end for member in cluster.up), "no state has lost a slot"
    leader, *_ = cluster.elect()
    cluster.write(leader, put("k0", "after"))
    cluster.run_until(cluster.converged)
    assert {member.value("k0") for member in cluster.up} == {"after"}
