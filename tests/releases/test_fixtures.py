"""A node opens the data directory, the backup and the archive of each release. `make_fixture` wrote them."""

import json
import tarfile
from pathlib import Path

import pytest
from kvclient import Client, Compacted, PermissionDenied

from tests.e2e.clusters import kv_admin
from tests.e2e.nodes import unstarted_nodes
from tests.releases.make_fixture import LARGE_VALUE, LEASE_ID, LEASE_TTL_S, PASSWORD, start
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

HISTORY = [  # revision, key, value and author
    (3, b"app/color", b"green", ""),
    (4, b"app/color", b"blue", "ada"),
    (5, b"app/leased", b"held", "ada"),
    (6, b"app/\xff", LARGE_VALUE, "ada"),
    (6, b"app/deleted", b"soon", "ada"),
    (7, b"app/count", b"41", "ada"),
    (8, b"app/deleted", None, "ada"),
    (9, b"app/count", b"42", "ada"),
]


@pytest.fixture(params=["1.0"])
def files(request, tmp_path):
    with tarfile.open(Path(__file__).with_name(f"{request.param}.tar.xz")) as tar:
        for member in filter(tarfile.TarInfo.isfile, tar):  # `extractall` has no `filter` before Python 3.11.4
            (path := tmp_path / "files" / member.name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            path.write_bytes(tar.extractfile(member).read())
    return tmp_path / "files"


@pytest.fixture
def node(tmp_path):
    with unstarted_nodes(tmp_path, count=1) as nodes:
        yield nodes[1]


def start_and_check(node, *, revision):
    start(node)
    history = [change for change in HISTORY if change[0] <= revision]
    latest = {key: value for _, key, value, _ in history}
    with Client(node.client_address, user="ada", password=PASSWORD, timeout=WAIT_S) as client:
        assert {kv.key: kv.value for kv in client.get("app/", prefix=True)} == {k: v for k, v in latest.items() if v}
        assert [(c.revision, c.key, c.value, c.author) for c in client.history("app/", prefix=True)] == history
        with pytest.raises(Compacted):
            client.get("app/color", revision=2)
        with pytest.raises(PermissionDenied):
            client.get("other")
        assert client.get_lease(LEASE_ID).granted_ttl_s == LEASE_TTL_S
        assert client.revoke_lease(LEASE_ID) == revision + 1
        assert client.get("app/leased") is None
        assert client.incr("app/count") == int(latest[b"app/count"]) + 1
    kv_admin("check", node.directory)


def test_data_directory(files, node):
    (files / "data").rename(node.directory)
    assert json.loads(kv_admin("sql", node.directory, "select id from retry_sessions", "-o", "json"))
    start_and_check(node, revision=9)


def test_backup(files, node):
    kv_admin("restore", files / "backup.db", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=9)


def test_archive(files, node):
    kv_admin("spans", files / "archive", "--verify")
    kv_admin("restore", files / "archive", "--to=7", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=7)
