"""A node opens the data directory, the backup and the archive of each release. `make_fixture` wrote them."""

import json
from pathlib import Path
from subprocess import CalledProcessError

import pytest
from kvclient import Client, Compacted, PermissionDenied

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


# Every file here. Those named `early` are from builds before 1.0.0. `early-version-N` has cluster version N, and the
# others are from builds that checksummed a `repr` and let sqlite-utils word the schema:
#   early-claims-3.11   Python 3.11 and sqlite-utils 3.38
#   early-3.11          Python 3.11 and sqlite-utils 3.38
#   early-3.13          Python 3.13 and sqlite-utils 4
FIXTURES = sorted(Path(__file__).parent.glob("*.tar.xz"))
# The archives of these cannot be replayed to their ends; see `kvstore.before_1_0.queue_steps`.
WITH_QUEUE_STEPS = [path for path in FIXTURES if path.name.startswith(("early-3.", "early-version-11"))]
WITHOUT_ODD_NAME = "early-version-6.tar.xz"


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


def test_data_directory(fixture, files, node):
    (files / "data").rename(node.directory)
    assert json.loads(kv_admin("sql", node.directory, "select id from retry_sessions", "-o", "json"))
    start_and_check(node, revision=9, has_odd_name=fixture.name != WITHOUT_ODD_NAME)


def test_backup(fixture, files, node):
    kv_admin("restore", files / "backup.db", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=9, has_odd_name=fixture.name != WITHOUT_ODD_NAME)


@pytest.mark.parametrize("fixture", WITH_QUEUE_STEPS, ids=name_of)
def test_archive_with_queue_steps_is_refused_with_advice_that_works(files, node):
    restore = ("restore", files / "archive", "--data-dir", node.directory, "--bump-revision=0")
    with pytest.raises(CalledProcessError) as refusal:
        kv_admin(*restore)
    assert "--to 10," in refusal.value.stderr
    kv_admin(*restore, "--to=10")
    start(node)
    with Client(node.client_address, user=ODD_NAME, password=PASSWORD, timeout=WAIT_S) as client:
        assert client.get("app/count").value == b"42"
        assert [change.author for change in client.history("signed")] == [ODD_NAME]


@pytest.mark.parametrize("fixture", [path for path in FIXTURES if path not in WITH_QUEUE_STEPS], ids=name_of)
def test_archive(fixture, files, node):
    kv_admin("spans", files / "archive", "--verify")
    kv_admin("restore", files / "archive", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=9, has_odd_name=fixture.name != WITHOUT_ODD_NAME)


def test_archive_up_to_a_revision(files, node):
    kv_admin("restore", files / "archive", "--to=7", "--data-dir", node.directory, "--bump-revision=0")
    start_and_check(node, revision=7)
