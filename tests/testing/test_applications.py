"""The fixtures and `kvstore.open` inside an application's tests, which freeze, patch and change things."""

import pytest

pytest_plugins = "pytester"

TESTS = """
import os, time
from unittest import mock

import kvstore, pytest
from freezegun import freeze_time


@pytest.fixture(scope="session", autouse=True)
def disturbances(tmp_path_factory):
    os.chdir(tmp_path_factory.mktemp("application"))
    open("click.py", "w").write("raise SystemExit('a module of the application was imported')")
    with (
        freeze_time("2012-01-14"),
        mock.patch.dict(os.environ, {"KV_ID": "9", "PYTHONOPTIMIZE": "1", "https_proxy": "http://127.0.0.1:1"}),
        mock.patch("time.sleep", side_effect=AssertionError("sleep")),
        mock.patch("subprocess.Popen", side_effect=AssertionError("Popen")),
    ):
        yield


@pytest.mark.parametrize("number", [1, 2])
def test_session_cluster_keeps_its_data(kv_client_session, number):
    assert kv_client_session.put("key", "value", timeout=60).revision == 1 + number


def test_failover_and_timeouts(kv_cluster_session, kv_client_session):
    from kvclient import KvError

    kv_cluster_session.kill(kv_cluster_session.leader())
    kv_client_session.put("key", "after", timeout=60)
    kv_cluster_session.pause(kv_cluster_session.leader())
    with pytest.raises(KvError):
        kv_client_session.put("key", "never", timeout=0.3)


@pytest.mark.kv_cluster(nodes=1, secure=True)
def test_certificates_and_locks(kv_client):
    with kv_client.lock("door", timeout=60):
        assert not kv_client.lock("door").acquire(timeout=0.2)


def test_embedded():
    with kvstore.open("data", timeout=60) as kv:
        kv.put("key", "value")
"""


@pytest.mark.e2e
@pytest.mark.slow
def test_fixtures_ignore_frozen_time_and_patches(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(TESTS)
    pytester.runpytest_subprocess("-p", "no:cacheprovider", timeout=300).assert_outcomes(passed=5)
