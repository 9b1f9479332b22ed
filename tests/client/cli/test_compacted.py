"""What `diff` and `history` say about a past that has been compacted."""

import re

import pytest
from kvcli.common import ExitCode
from kvclient import Client, Compacted

from tests.client.cli.runner import CliRunner, error_line
from tests.virtual.threaded import InProcessCluster

pytestmark = pytest.mark.slow

COMPACTED = 5


@pytest.fixture
def endpoint():
    with InProcessCluster(nodes=1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def client(connect, endpoint):
    client = connect(endpoint)
    client.put("app/steady", "v")
    client.put("app/k", "good")
    client.put("app/k", "bad")
    client.maintenance.compact(client.put("other", "v").revision)
    return client


@pytest.fixture
def cli(monkeypatch, endpoint, client):
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


def test_diff_fails_and_names_the_oldest_revision(cli, client):
    for selection in (["app/k"], ["--prefix", "app/"]):
        for options in (["--since", "1d"], ["--since", "3"], ["--since", "1d", "-o", "json"]):
            result = cli("diff", *selection, *options)
            assert (result.code, result.out) == (ExitCode.FAILED, b"")
        (advice,) = re.findall("`(--since .*)`", error_line(result.err))
        assert cli.ok("diff", *selection, *advice.split()) == b""
        assert cli("rollback", "--yes", *selection, "--to", "1d").code == ExitCode.FAILED
    with pytest.raises(Compacted):
        client.diff("app/k", "1d")


def test_history_says_where_its_list_begins(cli):
    for line in ("app/k", "app/k --since 1d", "--prefix app/ --since 2 -o json", "deleted"):
        result = cli("history", *line.split())
        assert re.search(rf"\b{COMPACTED}\b", error_line(result.err)), line
    cli.ok("put", "app/steady", "new")
    for line in (f"--prefix app/ --since {COMPACTED}", "app/steady --since 3"):  # nothing is missing
        assert cli.ok("history", *line.split()).count(b"\n") == 1


def test_iterator_says_where_its_list_begins(client):
    for key, since, revisions, compact_revision in (
        ("app/k", None, [4], COMPACTED),
        ("app/k", "1d", [4], COMPACTED),
        ("deleted", 2, [], COMPACTED),
        ("app/k", COMPACTED, [], 0),
        ("app/steady", 3, [], 0),
    ):
        changes = client.history(key, since=since)
        assert ([change.revision for change in changes], changes.compact_revision) == (revisions, compact_revision)


def test_history_can_be_closed_early(client):
    client.put("k", "1")
    client.put("k", "2")
    changes = client.history("k")
    assert next(iter(changes)).value == b"1"
    (changes.close if isinstance(client, Client) else changes.aclose)()
    assert list(changes) == []
