"""The state is committed now and then, not with every turn: the log has it all."""

from kvstore.replica import maintenance
from tests.replica.cluster import Cluster, put


def test_iterations_share_one_delayed_commit() -> None:
    cluster = Cluster(1)
    (node,) = cluster.ready()
    cluster.run(1.0)
    committed = node.store.committed_end
    assert committed == node.store.applied_end
    started_at = cluster.now
    request_ids = []
    for number in range(3):
        request_ids.append(node.replica.write(put(f"k{number}")))
        cluster.settle()
    assert set(request_ids) <= set(node.results)
    assert (node.store.committed_end, node.store.applied_end) == (committed, committed + 3)
    cluster.run_until(lambda: node.store.committed_end == committed + 3)
    assert cluster.now - started_at <= 0.2


def test_row_limit_forces_commit(monkeypatch) -> None:
    monkeypatch.setattr(maintenance, "_COMMIT_ROWS_MAX", 4)
    cluster = Cluster(1)
    (node,) = cluster.ready()
    cluster.run(1.0)
    for number in range(4):
        assert node.store.uncommitted_rows == number
        node.replica.write(put(f"k{number}"))
        cluster.settle()
    assert node.store.uncommitted_rows == 0


def test_uncommitted_slots_are_reapplied_after_crash(cluster: Cluster) -> None:
    leader, *_ = cluster.ready()
    leader.replica.write(put("k", "v"))
    cluster.settle()
    end = leader.store.applied_end
    assert leader.store.committed_end < end
    cluster.crash(leader.node_id)
    cluster.start(leader.node_id)
    assert leader.store.applied_end < end
    cluster.run_until(cluster.converged)
    assert leader.value("k") == "v"
    assert leader.times_put("k") == 1
