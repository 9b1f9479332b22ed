"""A node opens the data directory, the backup and the archive of each release. `make_fixture` wrote them."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner
from kvcli.program import main as kv_client
from kvclient import Client, Compacted, PermissionDenied

import kvstore
from kvstore.admin.check import check_backup
from kvstore.admin.quorum_loss import salvage
from kvstore.admin.restore import write_backup
from kvstore.state.database.connection import open_state
from kvstore.state.store import Store
from tests.e2e.clusters import kv_admin
from tests.releases.make_fixture import LARGE_VALUE, LEASE_ID, LEASE_TTL_S, ODD_NAME, PASSWORD, start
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


FIXTURES = sorted(Path(__file__).parent.glob("*.tar.xz"))


def name_of(path):
    return path.name.removesuffix(".tar.xz")


@pytest.fixture(params=FIXTURES, ids=name_of)
def fixture(request):
    return request.param


def check_odd_name(node):
    with Client(node.client_address, user=ODD_NAME, password=PASSWORD, timeout=WAIT_S) as client:
        assert [change.author for change in client.history("signed")] == [ODD_NAME]


def start_and_check(node, *, revision, has_odd_name=False):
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
        revoked_at = client.revoke_lease(LEASE_ID)
        assert revoked_at > revision + 1 if has_odd_name else revoked_at == revision + 1
        assert client.get("app/leased") is None
        assert client.incr("app/count") == int(latest[b"app/count"]) + 1
    if has_odd_name:
        check_odd_name(node)
    kv_admin("check", node.directory)


def test_data_directory(files, node):
    (files / "data").rename(node.directory)
    assert json.loads(kv_admin("sql", node.directory, "select id from retry_sessions", "-o", "json"))
    start_and_check(node, revision=9, has_odd_name=True)


@pytest.mark.parametrize("keeps_state", [True, False], ids=["with its state", "from the first slot"])
def test_directory_after_a_crash(files, node, keeps_state):
    (files / "killed").rename(node.directory)
    if not keeps_state:
        for file in node.directory.glob("state.db*"):
            file.unlink()
    start_and_check(node, revision=9, has_odd_name=True)


def test_replaying_the_whole_log_gives_the_stored_state_hash(files):
    stored = files / "stored.db"
    write_backup((files / "data/state.db").rename(files / "state.db"), stored)
    Store(open_state(files / "data/state.db")).close()
    salvage(files / "data", files / "replayed.db")
    assert check_backup(files / "replayed.db").hash == check_backup(stored).hash


@pytest.mark.parametrize("name", ["restored", "imported"])
def test_directory_that_was_never_started(files, node, name):
    (files / name).rename(node.directory)
    (files / "password").write_text(PASSWORD)
    kv_admin("reset-root-password", node.directory, "--password-file", files / "password")  # an import has none
    start(node)
    with Client(node.client_address, user="root", password=PASSWORD, timeout=WAIT_S) as client:
        assert client.get("app/leased").lease == LEASE_ID
        assert client.incr("app/count") == 43
        assert client.get("app/count").mod_revision > 10**9


def test_embedded_store(files):
    with kvstore.open(files / "embedded", timeout=WAIT_S) as client:
        assert client.get("app/color").value == b"blue"


@pytest.mark.parametrize("fixture", [path for path in FIXTURES if name_of(path) == "1.0"], ids=name_of)
def test_data_of_the_first_cluster_version_gets_quotas_once_it_is_finalized(files, node):
    def run(*arguments):
        login = ["--endpoints", node.client_address, "--user", f"root:{PASSWORD}", "--timeout", str(WAIT_S)]
        return CliRunner().invoke(kv_client, [*login, *arguments])

    (files / "data").rename(node.directory)
    start(node)
    set_quota = ("quota", "set", "team/", "--bytes", "10000")
    refused = run(*set_quota)
    assert (refused.exit_code != 0, "finalize-upgrade" in refused.output) == (True, True), refused.output
    assert [run("finalize-upgrade").exit_code, run(*set_quota).exit_code] == [0, 0]
    node.stop()
    start_and_check(node, revision=9, has_odd_name=True)


def test_backup(files, node):
    kv_admin("restore", files / "backup.db", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=9, has_odd_name=True)


def test_archive(files, node):
    kv_admin("spans", files / "archive", "--verify")
    kv_admin("restore", files / "archive", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=9, has_odd_name=True)


def test_archive_up_to_a_revision(files, node):
    kv_admin("restore", files / "archive", "--to=7", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=7)
