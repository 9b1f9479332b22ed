"""While a fixture runs a test cluster, a test cannot reach the cluster that the developer's shell names."""

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client

from tests.virtual.threaded import InProcessCluster
from tests.waiting import WAIT_S

pytest_plugins = "pytester"

TESTS = """
import asyncio
import pytest
from kvclient import AsyncClient, Client, RequestRejected
from tests.virtual.threaded import InProcessCluster

connected = Client()
connected.put("import", "yes")
unused = Client.from_env(exactly_once=False)
asynchronous = AsyncClient()
REAL = connected.endpoints
deliberate = Client({other!r}, timeout=60)

@pytest.fixture(scope="session")
def kv_cluster_class():
    return InProcessCluster

@pytest.mark.kv_cluster(nodes=1)
def test_with_fixture(kv_cluster):
    async def put():
        async with asynchronous:
            await asynchronous.put("test", "yes")

    with Client(REAL) as late:
        for call in (
            lambda: connected.put("test", "yes"),
            lambda: connected.namespace("test").delete("", prefix=True),
            lambda: connected.grant_lease(60),
            lambda: connected.lock("test").acquire(),
            lambda: unused.put("test", "yes"),
            lambda: late.put("test", "yes"),
            lambda: asyncio.run(put()),
        ):
            with pytest.raises(RequestRejected, match="test cluster"):
                call()
    with Client() as client:
        client.put("test", "yes")
    deliberate.put("test", "yes")

def test_without_fixture():
    connected.put("later", "yes")
    for client in (connected, unused, deliberate):
        client.close()
"""


@pytest.mark.slow
@pytest.mark.parametrize("source", ["variable", "context"])
def test_client_created_at_import_raises(pytester: pytest.Pytester, monkeypatch, tmp_path, source: str) -> None:
    with InProcessCluster(nodes=1) as real, InProcessCluster(nodes=1) as other:
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        monkeypatch.setenv("KV_TIMEOUT", str(WAIT_S))
        if source == "variable":
            monkeypatch.setenv("KV_ENDPOINTS", real.endpoint(1))
        else:
            for words in (["add", "real", "--endpoints", real.endpoint(1)], ["use", "real"]):
                assert CliRunner().invoke(kv_client, ["context", *words]).exit_code == 0
        pytester.makepyfile(TESTS.format(other=other.endpoint(1)))
        pytester.runpytest_inprocess("-p", "no:cacheprovider").assert_outcomes(passed=2)
        with Client() as client:
            assert [kv.key for kv in client.get("", prefix=True)] == [b"import", b"later"]
