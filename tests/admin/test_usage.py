"""`kv-client usage` shows which keys take the space."""

import json

import pytest
from click.testing import CliRunner
from kvcli.program import main
from kvclient.types import PrefixUsage

from kvstore.state.mvcc import history_scans

pytestmark = pytest.mark.kv_cluster(nodes=1)


def test_live_and_history_bytes_by_prefix(kv_cluster, kv_client):
    for key, size in (("a/1", 10), ("a/b/1", 20), ("busy/1", 100), ("busy/1", 200), ("gone/1", 50), ("top", 1)):
        kv_client.put(key, bytes(size))
    kv_client.delete("gone/1")
    usage = kv_client.maintenance.usage
    assert usage() == (
        PrefixUsage(b"busy/", 1, 206, 106),
        PrefixUsage(b"gone/", 0, 0, 62),
        PrefixUsage(b"a/", 2, 38, 0),
        PrefixUsage(b"top", 1, 4, 0),
    )
    assert usage("a/") == (PrefixUsage(b"a/b/", 1, 25, 0), PrefixUsage(b"a/1", 1, 13, 0))
    assert usage("none") == ()
    kv_client.maintenance.compact(kv_client.put("top", "x").revision, physical=True)
    assert [each.history_bytes for each in usage()] == [0, 0, 0]

    def run(*arguments):
        return CliRunner().invoke(main, ["--endpoints", kv_cluster.endpoint(1), "--timeout=60", *arguments]).output

    assert run("usage").index("busy/") < run("usage").index("a/")
    expected = {"prefix": "a/b/", "keys": 1, "live_bytes": 25, "history_bytes": 0}
    assert json.loads(run("-o", "json", "usage", "a/", "--limit=1")) == [expected]


def test_too_many_prefixes_are_cut_shorter(kv_client, monkeypatch):
    monkeypatch.setattr(history_scans, "_PREFIXES_MAX", 5)
    for key in ["a/1", *(f"user{number:02}" for number in range(25))]:
        kv_client.put(key, "")
    found = [(each.prefix, each.keys) for each in kv_client.maintenance.usage()]
    assert found == [(b"user0", 10), (b"user1", 10), (b"user2", 5), (b"a/", 1)]
