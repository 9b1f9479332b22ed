"""The private parts of Python on which the bridge relies. These tests fail if a new version of Python changes them."""

import select
import selectors
from concurrent.futures import ThreadPoolExecutor

import pytest
from kvclient._connection.bridge.dispatcher import _ForkSafeSelector, _is_held_by_this_thread, _new_reentrant_lock


def test_reentrant_lock_tells_whether_this_thread_holds_it():
    lock = _new_reentrant_lock()
    assert not _is_held_by_this_thread(lock)
    with lock, ThreadPoolExecutor(1) as other_thread:
        with lock:
            assert _is_held_by_this_thread(lock)
        assert _is_held_by_this_thread(lock)
        assert not other_thread.submit(_is_held_by_this_thread, lock).result()
    assert not _is_held_by_this_thread(lock)


@pytest.mark.skipif(not hasattr(selectors, "PollSelector"), reason="this platform has no poll")
def test_selector_polls_with_the_function_that_its_class_names(monkeypatch):
    """Otherwise the bridge's thread would use gevent's `poll` in a patched process."""
    unused = [select.poll()]
    monkeypatch.setattr(_ForkSafeSelector, "_selector_cls", unused.pop)
    _ForkSafeSelector(_new_reentrant_lock(), before_wait=lambda: None).close()
    assert not unused
