from kvstore.state import revisions
from tests.state.helpers import apply_batches, batch, delete, entry, new_store, put, run_all


def test_value_cache_is_bounded_and_never_stale(monkeypatch):
    monkeypatch.setattr(revisions, "_VALUES_BYTES_MAX", 5000)
    store = new_store()
    keys = [b"k%d" % number for number in range(20)]
    apply_batches(store, batch(*(entry(put(key, key * 200)) for key in keys)))
    for key in keys * 2:
        assert store.get(key)[0] == key * 200
        assert store._revisions._values_bytes <= 5000

    run_all(store, put(keys[-1], b"new"), delete(keys[-2]))
    assert store.get(keys[-1])[0] == b"new"
    assert store.get(keys[-2])[0] == b""
