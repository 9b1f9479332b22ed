"""The fixtures and `kvstore.open` inside an application's tests, which freeze, patch and change things."""

import os

import pytest

from tests.docs.pages import ROOT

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


UNDER_FIXTURES = """
import os, subprocess, sys

import pytest
from kvclient import Client

def settings():
    return {name: value for name, value in os.environ.items() if name.startswith("KV_")}

EXPORTED = settings()

@pytest.fixture
def application():
    with Client() as client:
        yield client
    with Client() as client:
        client.delete("key")

@pytest.mark.kv_cluster(nodes=1, secure=True)
def test_fixture_that_is_named_first(monkeypatch, application, kv_client):
    assert not settings().items() & EXPORTED.items()
    application.put("key", "test")
    assert kv_client.get("key").value == b"test"
    subprocess.run([sys.executable, "-m", "kvcli", "del", "key"], check=True)
    assert kv_client.get("key") is None
    monkeypatch.setenv("KV_TIMEOUT", "58")

def test_settings_are_restored():
    assert settings() == EXPORTED

def test_session(application, kv_client_session):
    application.put("key", "test")
    assert kv_client_session.get("key").value == b"test"
"""
AT_IMPORT = """
from kvclient import Client

client = Client()

def test_delete():
    client.delete("key")
"""


@pytest.mark.long
@pytest.mark.kv_cluster(nodes=1, secure=True)
@pytest.mark.parametrize("tests", [UNDER_FIXTURES, AT_IMPORT], ids=["under fixtures", "at import"])
def test_exported_cluster_is_left_alone(kv_cluster, kv_client, pytester, monkeypatch, tests) -> None:
    kv_client.put("key", "real")
    assert os.environ["KV_ENDPOINTS"] == kv_cluster.endpoint(1)
    for name, value in {"KV_TIMEOUT": "59", "KV_USER": "ada", "KV_PASSWORD": "secret", "KV_DATA_DIR": "real"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("KV_CONTEXT", "real")
    if tests == AT_IMPORT:
        guide = (ROOT / "docs/use/testing.md").read_text()
        pytester.makeconftest(guide.partition("# conftest.py")[2].partition("```")[0])
    pytester.makepyfile(tests)
    assert pytester.runpytest_subprocess("-p", "no:cacheprovider", timeout=300).ret == pytest.ExitCode.OK
    assert kv_client.get("key").value == b"real"
