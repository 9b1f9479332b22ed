"""The result backend, without a worker."""

import pickle
import threading

import pytest
from celery import Celery, exceptions
from kvclient import errors

from tests.waiting import WAIT_S, block_until


def new_app(url, **settings):
    return Celery(backend=url, set_as_current=False, changes=settings)


def test_results_expire(url, client):
    app = new_app(url, result_expires=2)
    app.backend.mark_as_done("task", 42)
    assert client.get("celery/results/celery-task-meta-task").lease
    block_until(lambda: not client.get("", prefix=True).count)
    assert app.AsyncResult("task").state == "PENDING"


def test_results_without_expiry_have_no_lease(url, client):
    app = new_app(url, result_expires=None)
    app.backend.mark_as_done("task", 42)
    assert (app.AsyncResult("task").get(), client.list_leases()) == (42, ())
    assert pickle.loads(pickle.dumps(app.backend)).get_result("task") == 42
    app.AsyncResult("task").forget()
    assert app.AsyncResult("task").state == "PENDING"


def test_results_share_a_lease_and_outlive_its_revocation(url, client):
    app = new_app(url, result_expires=3600)
    for number in range(20):
        app.backend.mark_as_done(f"task{number}", number)
    (lease,) = client.list_leases()
    assert 3600 < client.get_lease(lease).granted_ttl_s <= 3600 * 1.05
    client.revoke_lease(lease)
    app.backend.mark_as_done("next", 42)
    assert app.AsyncResult("next").get(timeout=WAIT_S) == 42


def test_waiter_wakes_without_polling(url):
    app, has_waited = new_app(url), threading.Event()
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("task").get(timeout=0.05)
    writer = threading.Thread(target=lambda: has_waited.wait(WAIT_S) and app.backend.mark_as_done("task", 42))
    writer.start()
    assert app.AsyncResult("task").get(interval=86_400, on_interval=has_waited.set) == 42
    writer.join()


def test_group_larger_than_one_response_is_read(url):
    app = new_app(url)
    results = [app.AsyncResult(f"task{number}") for number in range(13)]
    for result in results:
        app.backend.mark_as_done(result.id, "x" * 1_400_000)
    assert [len(value) for value in app.ResultSet(results).get(timeout=WAIT_S)] == [1_400_000] * 13


def test_result_outlasts_an_outage_of_any_length(url, monkeypatch):
    app, kinds = new_app(url), (errors.Unavailable, errors.UnknownOutcome)
    failures = [kind(code=errors.Code.UNAVAILABLE, message="", endpoint="") for kind in kinds]
    set_result = app.backend.set

    def set_unless_down(key, value):
        if failures:
            raise failures.pop()
        set_result(key, value)

    monkeypatch.setattr(app.backend, "set", set_unless_down)
    app.backend.mark_as_done("task", 42)
    assert app.AsyncResult("task").get(timeout=WAIT_S) == 42
