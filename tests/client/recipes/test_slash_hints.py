"""A lookup whose own result shows that it missed only because of a slash logs a hint, once. No hint costs a request."""

from contextlib import suppress
from itertools import product

import pytest
from kvclient import AsyncClient, Client
from kvclient._connection import calls

from tests.client.cli.runner import CliRunner
from tests.e2e.clusters import run_cluster
from tests.metrics import scrape
from tests.state.accounts import DENIED
from tests.waiting import WAIT_S


@pytest.fixture
def hints(caplog):
    """Return a function that returns the hints since its last call."""

    def take() -> list[str]:
        messages = [message for message in caplog.messages if "slash" in message]
        caplog.clear()
        return messages

    return take


def subscript(mirror, name):
    with suppress(KeyError):
        return mirror[name]


@pytest.mark.parametrize(
    "read",
    [
        subscript,
        lambda mirror, name: mirror.get(name),
        lambda mirror, name: mirror.snapshot().get(name.encode()),
        lambda mirror, name: b"v" if name in mirror else None,
    ],
)
async def test_mirror(endpoint, hints, read):
    keys = ["shop/host", "shop/db/port", "shopping", "/top"]
    explained = {("shop", "host"), ("shop", "db/port"), ("shop/", "/host"), ("shop/", "/db/port"), ("shop/db", "port")}
    names = ["host", "/host", "db/port", "/db/port", "port", "ping", "/ping", "top", "absent", ""]
    async with AsyncClient(endpoint) as writer:
        await writer.put_many(dict.fromkeys(keys, "v"))
    for prefix, name in product(["shop", "shop/", "shop/db", "sho", ""], names):
        async with AsyncClient(endpoint) as client:
            for _ in range(2):
                async with client.mirror(prefix) as mirror:
                    assert read(mirror, name) == (b"v" if prefix + name in keys else None)
        assert len(hints()) == ((prefix, name) in explained), (prefix, name)


@pytest.mark.parametrize("namespace", ["", "app/"])
async def test_members_that_joined_with_the_slash(endpoint, hints, namespace):
    async with AsyncClient(endpoint) as root:
        client = root.namespace(namespace) if namespace else root
        await client.put("data//key", "v")
        async with client.group("web/").join(), client.group("outer//inner").join():
            for name in ("absent", "data", "outer"):
                assert await client.group(name).members() == {}
            assert not hints()

            for _ in range(2):
                assert await client.group("web").members() == {}
            (hint,) = hints()
            assert "'web/'" in hint


async def test_miss_costs_one_read(endpoint, monkeypatch):
    async with AsyncClient(endpoint) as client:
        reads, original = [], calls._range_request
        monkeypatch.setattr(calls, "_range_request", lambda keys: reads.append(keys) or original(keys))
        assert await client.group("web/").members() == {}
        assert await client.election("web/").leader() is None
        assert len(reads) == 2


@pytest.mark.e2e
def test_lock_with_a_final_slash_reads_only_its_own_keys(tmp_path, monkeypatch):
    value = bytes(1 << 20)
    with run_cluster(tmp_path, nodes=1) as cluster:
        endpoint = cluster.endpoint(1)
        with Client(endpoint, timeout=WAIT_S) as admin:
            admin.put("job/data", value)
            for user in ("root", "ann"):
                admin.auth.add_user(user, "password")
                admin.auth.add_role(user)
                admin.auth.grant_role(user, user)
            admin.auth.grant_permission("ann", "readwrite", "job//", prefix=True)
            admin.auth.enable()

        cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
        for user in ("ann", "root"):
            result = cli.run_process(f"--user={user}:password", "lock", "job/", "--", "true")
            assert result.code == 0, result
        sent_bytes = scrape(endpoint)("etcd_network_client_grpc_sent_bytes_total")

    audit_log = (cluster.node_dir(1) / "audit.log").read_text()  # complete, now that the node has stopped
    assert '"ann"' in audit_log
    assert (DENIED in audit_log, sent_bytes > len(value)) == (False, False)
