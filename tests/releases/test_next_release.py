"""Real processes go from this release to `next_release`, back, and up again."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event

import grpc
import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client
from kvproto.etcd.rpc_pb2 import RangeRequest

import kvstore
from kvstore.cli.admin import cli as admin_cli
from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.e2e.clusters import kv_admin
from tests.e2e.nodes import Node, peer_list, unstarted_nodes
from tests.embedded.test_open import nodes_of
from tests.releases import next_release
from tests.releases.next_release import NEXT_VERSION, append_request
from tests.waiting import WAIT_S, block_until

pytestmark = pytest.mark.slow

PENDING = f"from cluster version {LATEST_CLUSTER_VERSION} to {NEXT_VERSION} is pending"
NEEDS_VERSION = f"append operation needs cluster version {NEXT_VERSION}, .* finalize-upgrade"
TOO_OLD = f"supports version {LATEST_CLUSTER_VERSION}, but the cluster is at version {NEXT_VERSION}"


@pytest.fixture(scope="module")
def upgraded(tmp_path_factory) -> dict[str, str]:
    return next_release.build(tmp_path_factory.mktemp("next"))


@pytest.fixture
def nodes(tmp_path) -> Iterator[list[Node]]:
    with unstarted_nodes(tmp_path, count=5) as nodes:
        yield list(nodes.values())


def run_python(environment: dict[str, str], *arguments: object) -> str:
    command = [sys.executable, *map(str, arguments)]
    return subprocess.check_output(command, env=os.environ | environment, text=True, timeout=3 * WAIT_S)


def append(node: Node) -> None:
    node.call_rpc("KV/Txn", append_request(b"appended", b"x"))


@contextmanager
def counting(client: Client) -> Iterator[None]:
    """Increment a counter throughout the block. No increment may fail, be lost or be applied twice."""
    stop = Event()

    def write() -> None:
        for expected in count(1):
            assert client.incr("count") == expected
            if stop.wait(0.02):
                return

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            stop.set()
        writer.result()


@pytest.mark.smoke("upgrade")
@pytest.mark.long
def test_up_back_and_up_again_under_writes(nodes, upgraded, tmp_path):
    *members, restored, late = nodes
    endpoints = ",".join(node.client_address for node in members)
    backup, archive = tmp_path / "backup.db", tmp_path / "archive"

    def run(*arguments: str):
        return CliRunner().invoke(kv_client, ["--endpoints", endpoints, "--timeout", str(WAIT_S), *arguments])

    def install(environment: dict[str, str], *chosen: Node) -> None:
        for node in chosen:
            node.stop()
            node.restart(**environment).wait_voting()
            before = client.get("count").mod_revision
            block_until(lambda before=before: client.get("count").mod_revision > before)

    for node_id, node in enumerate(members, 1):
        node.start("--id", node_id, "--peers", peer_list(*members))
    for node in members:
        node.wait_voting()
    with Client(endpoints, timeout=WAIT_S) as client, counting(client):
        assert "pending" not in run("member", "list").stdout
        assert str(LATEST_CLUSTER_VERSION) in run("finalize-upgrade").stdout
        kv_admin("archive", endpoints, archive, "--once")

        install(upgraded, *members[:2])
        with pytest.raises(grpc.RpcError, match="does not know an operation"):
            append(members[2])
        refused = run("finalize-upgrade")
        assert (refused.exit_code, "upgrade these nodes: 3" in refused.output) == (3, True)
        install(upgraded, members[2])
        block_until(lambda: "once you trust" in run("member", "list").stdout)
        assert PENDING in CliRunner().invoke(admin_cli, ["doctor", endpoints]).stdout
        for node in members:
            with pytest.raises(grpc.RpcError, match=NEEDS_VERSION):
                append(node)
        client.put("pending", "kept")
        run_python(upgraded, "-m", "kvstore.cli.admin", "backup", endpoints, backup)
        run_python(upgraded, "-m", "kvstore.cli.admin", "archive", endpoints, archive, "--once")

        install({}, *members)
        assert client.get("pending").value == b"kept"
        kv_admin("archive", endpoints, archive, "--once")
        for source in (backup, archive):
            kv_admin("restore", source, "--data-dir", restored.directory)
            restored.start("--id", 1, "--peers", peer_list(restored))
            with Client(restored.wait_voting().client_address, timeout=WAIT_S) as copy:
                assert copy.get("pending").value == b"kept"
            restored.wipe()

        install(upgraded, *members)
        last_pending = client.put("pending", "last").revision
        assert json.loads(run("-o", "json", "finalize-upgrade").stdout) == {"clusterVersion": NEXT_VERSION}
        for node in members:
            node.call_rpc("KV/Range", RangeRequest(key=b"count"))  # lets it catch up
            append(node)
        assert "pending" not in run("member", "list").stdout  # only now, because the list is a serializable read
        assert client.get("appended").value == b"xxx"
        hashes = client.maintenance.hash_kv(client.put("last", "").revision)
        assert len({each.hash for each in hashes if each.error is None}) == 1
        run_python(upgraded, "-m", "kvstore.cli.admin", "backup", endpoints, finalized := tmp_path / "finalized.db")
        run_python(upgraded, "-m", "kvstore.cli.admin", "archive", endpoints, archive, "--once")

    for source in (finalized, archive):
        with pytest.raises(subprocess.CalledProcessError) as refusal:
            kv_admin("restore", source, "--data-dir", restored.directory)
        assert f"needs cluster version {NEXT_VERSION}" in refusal.value.stderr
    kv_admin("restore", archive, "--to", last_pending, "--data-dir", restored.directory)

    assert TOO_OLD in late.join(node_id=4, via=members[0]).wait_exit(status=2)
    assert TOO_OLD in members[1].restart().wait_exit(status=2)


def test_new_cluster_starts_at_the_newest_version(nodes, upgraded):
    node = nodes[0]
    append(node.start("--id", 1, "--peers", peer_list(node), **upgraded).wait_voting())


@pytest.mark.long
def test_embedded_store_rises_by_itself_unless_told_to_hold(upgraded, tmp_path):
    store = tmp_path / "store"

    def open_upgraded(*, hold: bool) -> str:
        code = (
            f"import kvstore; kv = kvstore.open({str(store)!r}, hold_cluster_version={hold}, timeout={WAIT_S}); "
            "print(kv.members()[0].cluster_version); kv.incr('count')"
        )
        output = run_python(upgraded, "-c", code)
        block_until(lambda: not nodes_of(store))
        return output.strip()

    def increment() -> int:
        with kvstore.open(store, timeout=WAIT_S) as kv:
            value = kv.incr("count")
        block_until(lambda: not nodes_of(store))
        return value

    assert increment() == 1
    assert open_upgraded(hold=True) == str(LATEST_CLUSTER_VERSION)
    assert increment() == 3
    assert open_upgraded(hold=False) == str(NEXT_VERSION)
    with pytest.raises(kvstore.OpenError, match=TOO_OLD):
        increment()
    assert open_upgraded(hold=True) == str(NEXT_VERSION)


@pytest.mark.long
def test_quorum_loss_with_the_previous_release_leaves_the_upgrade_pending(nodes, upgraded):
    node = nodes[0]
    node.start("--id", 1, "--peers", peer_list(node)).wait_voting().stop()
    node.restart(**upgraded).wait_voting().stop()
    assert "A pending upgrade is finalized, unless" in kv_admin(
        "force-new-cluster", node.directory, "--accept-data-loss"
    )
    node.restart().wait_voting().stop()
    with pytest.raises(grpc.RpcError, match=NEEDS_VERSION):
        append(node.restart(**upgraded).wait_voting())
