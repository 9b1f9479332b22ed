"""Real processes of `previous_release` work with those of this release, which has the same cluster version."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from kvcli.program import main as kv_client
from kvclient import Client, QuotaExceeded

from tests.e2e.clusters import kv_admin
from tests.e2e.nodes import Node, peer_list, unstarted_nodes
from tests.embedded.test_open import nodes_of
from tests.releases import previous_release
from tests.releases.previous_release import VERSION
from tests.releases.test_next_release import counting, run_python
from tests.waiting import WAIT_S, block_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long, pytest.mark.needs("git")]

NEW: dict[str, str] = {}  # the environment variables that select this release
SET_QUOTA = ("quota", "set", "team/", "--bytes", "10000")


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> dict[str, str]:
    return previous_release.check_out(tmp_path_factory.mktemp("previous"))


@pytest.fixture
def nodes(tmp_path) -> Iterator[list[Node]]:
    with unstarted_nodes(tmp_path, count=4) as nodes:
        yield list(nodes.values())


def endpoints_of(*nodes: Node) -> str:
    return ",".join(node.client_address for node in nodes)


def run_client(endpoints: str, *arguments: str) -> Result:
    return CliRunner().invoke(kv_client, ["--endpoints", endpoints, "--timeout", str(WAIT_S), *arguments])


def run_admin(release: dict[str, str], *arguments: object) -> str:
    return run_python(release, "-m", "kvstore.cli.admin", *arguments)


def found(release: dict[str, str], *members: Node, flags: tuple[str, ...] = ()) -> None:
    for node_id, node in enumerate(members, 1):
        node.start("--id", node_id, "--peers", peer_list(*members), *flags, **release)
    for node in members:
        node.wait_voting()


def install(release: dict[str, str], node: Node) -> None:
    node.stop()
    node.restart(**release).wait_voting()


def cluster_version(node: Node) -> int:
    with Client(node.client_address, timeout=WAIT_S) as client:
        client.get("any key")  # lets the node catch up, because the member list is a serializable read
        return client.members()[0].cluster_version


def history_of(client: Client) -> list[tuple]:
    return [(change.revision, change.key, change.value) for change in client.history("team/", prefix=True)]


def restored_history(release: dict[str, str], source: Path, node: Node, *options: object) -> list[tuple]:
    run_admin(release, "restore", source, "--data-dir", node.directory, "--bump-revision=0", *options)
    found(release, node)
    with Client(node.client_address, timeout=WAIT_S) as client:
        history = history_of(client)
    node.wipe()
    return history


def test_up_back_and_up_again_under_writes(nodes, old, tmp_path):
    *members, spare = nodes
    endpoints, archive = endpoints_of(*members), tmp_path / "archive"
    run = partial(run_client, endpoints)

    def roll(release: dict[str, str], *chosen: Node) -> None:
        for node in chosen:
            install(release, node)
            before = client.put(f"team/{node.directory.name}", "restarted").revision
            block_until(lambda before=before: client.get("count").mod_revision > before)
            assert lock.is_held

    def save(release: dict[str, str], name: str) -> list[tuple]:
        run_admin(release, "backup", endpoints, tmp_path / name)
        run_admin(release, "archive", endpoints, archive, "--once")
        return history_of(client)

    found(old, *members)
    with Client(endpoints, timeout=WAIT_S) as client, counting(client), client.lock("lock", ttl=30) as lock:
        token = lock.fencing_token
        client.put("team/color", "red")
        client.put("team/color", "green")
        history = save(old, "old.db")
        for source in (tmp_path / "old.db", archive):
            assert restored_history(NEW, source, spare) == history

        roll(NEW, *members[:2])
        assert run(*SET_QUOTA).exit_code == 0
        client.put("team/fits", "x" * 5000)
        for node in members:
            with Client(node.client_address, timeout=WAIT_S) as direct, pytest.raises(QuotaExceeded):
                direct.put("team/more", "x" * 5000)
            assert run_client(node.client_address, "health").exit_code == 0
        assert run("quota", "remove", "team/").exit_code == 0

        roll(NEW, members[2])
        assert run_python(old, "-m", "kvclient.cli", "--endpoints", endpoints, "get", "team/color").strip() == "green"
        history = save(NEW, "new.db")
        for source in (tmp_path / "new.db", archive):
            assert restored_history(old, source, spare) == history

        roll(old, *members)
        run_admin(old, "archive", endpoints, archive, "--once")
        roll(NEW, *members)
        assert (lock.is_held, client.get(lock.key).create_revision) == (True, token)
        hashes = client.maintenance.hash_kv(history[-1][0])
        assert ([each.error for each in hashes], len({each.hash for each in hashes})) == ([None] * 3, 1)
        assert [cluster_version(node) for node in members] == [VERSION] * 3
    # A node that had wrongly reset its log would have kept the old file.
    assert not [file for node in members for file in node.directory.glob("*.damaged*")]


def test_both_releases_found_a_cluster(nodes, old):
    members = nodes[:2]
    for node_id, (node, release) in enumerate(zip(members, (old, NEW), strict=True), 1):
        node.start("--id", node_id, "--peers", peer_list(*members), **release)

    assert [cluster_version(node.wait_voting()) for node in members] == [VERSION] * 2


def test_both_releases_join_and_replace_members(nodes, old):
    *members, added = nodes
    found(old, *members, flags=("--auto-join",))
    members[0].put_test_key("kept")

    members[1].wipe()
    members[1].restart().wait_voting()  # this release, with a snapshot from the previous one
    install(NEW, members[0])
    install(NEW, members[2])
    added.join(node_id=4, via=members[0], **old).wait_voting()
    install(old, members[1])

    assert [(node.get_test_key(), cluster_version(node)) for node in nodes] == [("kept", VERSION)] * 4


def test_single_node_goes_back_even_after_a_crash(nodes, old):
    node = nodes[0]
    found(old, node)
    node.put_test_key("old")
    assert node.restart().wait_voting().get_test_key() == "old"
    node.put_test_key("new")
    assert node.restart(**old).wait_voting().get_test_key() == "new"


def test_previous_release_restores_an_import(nodes, old, tmp_path):
    source, target = nodes[:2]
    found(NEW, source)
    source.put_test_key("imported")
    kv_admin("import-etcd", source.client_address, tmp_path / "imported.db")
    kv_admin("restore", tmp_path / "imported.db", "--data-dir", target.directory)
    found(old, target)
    assert target.get_test_key() == "imported"


@pytest.mark.parametrize("ending", ["stopped", "killed", "restored"])
def test_previous_release_opens_a_directory_with_quotas(nodes, old, tmp_path, ending):
    node = nodes[0]
    found(NEW, node)
    assert run_client(node.client_address, *SET_QUOTA).exit_code == 0
    node.put_test_key("kept")
    if ending == "stopped":
        node.stop()
    elif ending == "restored":
        kv_admin("backup", node.client_address, tmp_path / "backup.db")
        node.wipe()
        kv_admin("restore", tmp_path / "backup.db", "--data-dir", node.directory)

    assert node.restart(**old).wait_voting().get_test_key() == "kept"
    assert "team/" in run_client(node.client_address, "quota", "list").stdout


def test_embedded_store_goes_back(old, tmp_path):
    store = tmp_path / "store"

    def increment(release: dict[str, str]) -> int:
        opened = f"kvstore.open({str(store)!r}, timeout={WAIT_S})"
        try:
            return int(run_python(release, "-c", f"import kvstore; print({opened}.incr('count'))"))
        finally:
            block_until(lambda: not nodes_of(store))

    assert [increment(old), increment(NEW), increment(old)] == [1, 2, 3]
