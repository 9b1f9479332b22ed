"""The state is committed now and then, not with every turn: the log has it all."""

from kvstore.replica import maintenance
from tests.replica.cluster import Cluster, put


def test_turns_share_a_commit_which_comes_by_itself() -> None:
    """Clients are answered before; then an idle node is woken for it, once."""
    cluster = Cluster(1)
    (alone,) = cluster.ready()
    cluster.run(1.0)
    committed = alone.store.committed_end
    assert committed == alone.store.applied_end
    begun = cluster.now
    tickets = []
    for number in range(3):
        tickets.append(alone.replica.write(put(f"k{number}")))
        cluster.settle()
    assert set(tickets) <= set(alone.results)
    assert (alone.store.committed_end, alone.store.applied_end) == (committed, committed + 3)
    cluster.run_until(lambda: alone.store.committed_end == committed + 3)
    assert cluster.now - begun <= 0.2


def test_much_is_not_left_waiting(monkeypatch) -> None:
    """The turn that reaches a bound commits, though the time has not come."""
    monkeypatch.setattr(maintenance, "_COMMIT_ROWS_MAX", 4)
    cluster = Cluster(1)
    (alone,) = cluster.ready()
    cluster.run(1.0)
    for number in range(4):
        assert alone.store.uncommitted_rows == number
        alone.replica.write(put(f"k{number}"))
        cluster.settle()
    assert alone.store.uncommitted_rows == 0


def test_what_a_crash_takes_back_is_applied_again() -> None:
    cluster = Cluster()
    leader, *_ = cluster.ready()
    leader.replica.write(put("k", "v"))
    cluster.settle()
    end = leader.store.applied_end
    assert leader.store.committed_end < end
    cluster.crash(leader.node_id)
    cluster.start(leader.node_id)
    assert leader.store.applied_end < end
    cluster.run_until(cluster.agreed)
    assert leader.value("k") == "v"
    assert leader.times_put("k") == 1
