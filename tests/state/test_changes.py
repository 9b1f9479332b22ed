from kvproto.etcd.rpc_pb2 import KeyValue

from tests.state.helpers import (
    apply_batches,
    batch,
    delete,
    entry,
    put,
    run,
    run_all,
    txn,
)


def revisions(changes):
    return [change.revision for change in changes]


def test_revision_is_split_only_if_it_alone_exceeds_a_limit(store):
    run(store, put(b"a", b"1234"))
    run(store, txn(success=[put(b"b"), put(b"c"), put(b"d")]))
    run(store, put(b"e"))
    read = store.changes
    assert revisions(read(from_revision=1, rows_max=1, bytes_max=100)) == [2]
    assert revisions(read(from_revision=1, rows_max=3, bytes_max=100)) == [2, 3, 3, 3]
    assert revisions(read(from_revision=1, rows_max=100, bytes_max=5)) == [2]
    assert revisions(read(from_revision=1, rows_max=100, bytes_max=6)) == [2, 3, 3, 3]
    first = read(from_revision=3, rows_max=2, bytes_max=100)
    assert [change.key for change in first] == [b"b", b"c"]
    revision, row = store.position_after(first[-1])
    rest = read(from_revision=revision, from_row=row, rows_max=2, bytes_max=100)
    assert [change.key for change in rest] == [b"d", b"e"]
    assert store.position_after(rest[0]) == (4, 0)


def test_change_readers_are_independent(store):
    apply_batches(store, *(batch(entry(put(b"a", b"%d" % n))) for n in range(2, 50)))
    positions = [1, 20, 40]
    for _ in range(5):
        for reader, position in enumerate(positions):
            (change,) = store.changes(from_revision=position, rows_max=1, bytes_max=100)
            assert change.revision == max(position, 2)
            positions[reader] = change.revision + 1
    assert store.changes(from_revision=50, rows_max=1, bytes_max=1) == []
    run(store, put(b"b"))
    assert revisions(store.changes(from_revision=50, rows_max=1, bytes_max=1)) == [50]


def test_change_links_to_previous_value(store):
    run_all(store, put(b"a", b"1"), put(b"a", b"2"), delete(b"a"), put(b"a", b"3"))
    before = [store.key_value(c.previous) for c in store.changes(from_revision=1, rows_max=100, bytes_max=100)]
    assert before == [
        None,
        KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=2, version=1),
        KeyValue(key=b"a", value=b"2", create_revision=2, mod_revision=3, version=2),
        None,
    ]
