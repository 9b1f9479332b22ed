"""What `compare_and_swap` and `kv-client cas` do to a TTL, against kvstore and etcd."""

import pytest
from kvcli.common import ExitCode
from kvclient import JSON

from tests.client.cli.runner import CliRunner

pytestmark = pytest.mark.slow


def test_compare_and_swap_keeps_the_ttl_unless_asked(connect, endpoint):
    client = connect(endpoint)
    assert not client.compare_and_swap("k", "a", "b")
    assert client.compare_and_swap("k", None, "[ 1 ]", ttl=600)
    lease = client.get("k").lease
    assert client.namespace("", values=JSON).compare_and_swap("k", [1], [2])
    assert client.compare_and_swap("k", "[2]", "b")
    assert (client.get("k").lease, client.get_lease(lease, keys=True).keys) == (lease, (b"k",))

    assert client.compare_and_swap("k", "b", "c", ttl=900)
    assert client.get_lease(client.get("k").lease).granted_ttl_s == 900
    assert client.compare_and_swap("k", "c", "d", keep_ttl=False)
    assert client.get("k").lease == 0


def test_cas_keeps_the_ttl_unless_asked(monkeypatch, endpoint, client):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    cli.ok("put", "k", "a", "--ttl", "600")
    lease = client.get("k").lease
    cli.ok("cas", "k", "a", "b")
    cli.ok("cas", "k", "b", "c", "--keep-ttl")
    assert cli("cas", "k", "a", "d", "--no-keep-ttl").code == ExitCode.NEGATIVE_RESULT
    assert (client.get("k").value, client.get("k").lease) == (b"c", lease)
    cli.ok("cas", "k", "c", "d", "--no-keep-ttl")
    assert client.get("k").lease == 0
