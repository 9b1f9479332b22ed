"""The key-value and status commands of `kv-client`, their output formats, and the help texts.

`cli` runs the command against `server`. `server` is the real etcd API on top of a fake replica: node 1, the leader in
ballot round 7 (etcd's term).
"""

import base64
import json
import re
from collections.abc import Iterator
from importlib import metadata

import click
import pytest
from kvcli.common import ExitCode
from kvcli.program import main
from kvclient import __version__
from kvproto.command_pb2 import Entry, PublishMember

from kvstore.system.versions import LATEST_CLUSTER_VERSION
from tests.client.cli.runner import error_line

NONZERO_BYTES = bytes(range(1, 256))


def put_keys(cli, *keys: str) -> None:
    for key in keys:
        cli.ok("put", key, f"value of {key}")


def table_cells(table: bytes) -> list[list[str]]:
    """Parse a printed table into rows of cells."""
    lines = [line for line in table.decode().splitlines() if line[0] in "│┃|"]
    return [[cell.strip() for cell in line.replace("┃", "│").replace("|", "│").strip("│").split("│")] for line in lines]


# put, get


def test_put_and_get(cli):
    assert cli.ok("put", "greeting", "hello") == b"OK\n"
    assert cli.ok("get", "greeting") == b"hello\n"
    assert cli.ok("put", "empty", "") == b"OK\n"
    assert cli.ok("get", "empty") == b"\n"


def test_put_reads_value_from_stdin(cli):
    value = b"\0" + NONZERO_BYTES + b"\r\n\n"
    assert cli.ok("put", "photo", "-", stdin=value) == b"OK\n"
    assert cli.ok("get", "photo") == value + b"\n"
    cli.ok("put", "dash", "-", stdin=b"-")
    assert cli.ok("get", "dash") == b"-\n"


def test_raw_prints_the_exact_bytes(cli):
    for value in (b"v", b"v\n", b"\0" + NONZERO_BYTES):
        cli.ok("put", "k", "-", stdin=value)
        assert cli.ok("get", "k", "--raw") == value


def test_global_options_stand_anywhere_before_the_double_dash(cli):
    cli.ok("put", "--", "k", "-ojson")
    words = ["get", "--prefix", "k"]
    for option in (["-o", "json"], ["-ojson"], ["--output=json"]):
        for position in range(len(words) + 1):
            output = cli.ok(*words[:position], *option, *words[position:])
            assert json.loads(output)["kvs"][0]["value"] == "-ojson"


def test_double_dash_ends_options(cli):
    cli.ok("put", "--", "-k", "--value")
    assert cli.ok("get", "--", "-k") == b"--value\n"


def test_missing_key_exits_with_1(cli):
    result = cli("get", "missing")
    assert (result.code, result.out, error_line(result.err)) == (
        ExitCode.NEGATIVE_RESULT,
        b"",
        "key not found: missing; if it is a folder, list it with `kv-client ls missing`",
    )
    result = cli("get", "--keys-only", "missing")
    assert (result.code, result.out, error_line(result.err)) == (
        ExitCode.NEGATIVE_RESULT,
        b"",
        "key not found: missing; if it is a folder, list it with `kv-client ls missing`",
    )
    result = cli("get", "caf\udce9\n\x1b[31m☃")
    assert error_line(result.err) == r"key not found: caf\xe9\n\x1b[31m☃"


def test_get_prefix(cli):
    put_keys(cli, "user/2", "user/1", "users")
    assert cli.ok("get", "--prefix", "user/") == b"user/1\nvalue of user/1\nuser/2\nvalue of user/2\n"
    assert cli.ok("get", "--prefix", "") == cli.ok("get", "--prefix", "user")
    assert cli.ok("get", "--prefix", "missing") == b"", "an empty range is not an error"


def test_get_limit_keys_only_and_rev(cli):
    put_keys(cli, "a/1", "a/2", "a/3")
    cli.ok("put", "a/1", "later")
    assert cli.ok("get", "--prefix", "a/", "--keys-only") == b"a/1\na/2\na/3\n"
    assert cli.ok("get", "--prefix", "a/", "--keys-only", "--limit", "2") == b"a/1\na/2\n"
    assert cli.ok("get", "--prefix", "a/", "--keys-only", "--limit", "0") == b"a/1\na/2\na/3\n"
    assert cli.ok("get", "--prefix", "a/", "--keys-only", "--rev", "3") == b"a/1\na/2\n"
    assert cli.ok("get", "a/1", "--rev", "2") == b"value of a/1\n"
    assert cli.ok("get", "a/1") == b"later\n"
    assert cli.ok("get", "a/1", "--keys-only") == b"a/1\n"


def test_get_serializable_needs_no_quorum(cli, server):
    put_keys(cli, "a")
    server.lose_quorum()
    assert cli.ok("get", "a", "--serializable") == b"value of a\n"
    assert cli("--timeout", "0.1", "get", "a").code == ExitCode.FAILED


def test_get_json_and_table(cli):
    cli.ok("put", "caf\udce9", "x\ny")
    cli.ok("put", "caf\udce9", "x\ny")
    assert json.loads(cli.ok("-o", "json", "get", "caf\udce9")) == {
        "header": {"revision": 3},
        "kvs": [
            {
                "key_base64": base64.b64encode(b"caf\xe9").decode(),
                "value": "x\ny",
                "create_revision": 2,
                "mod_revision": 3,
                "version": 2,
                "lease": 0,
            }
        ],
        "more": False,
        "count": 1,
    }
    heading, row = table_cells(cli.ok("-o", "table", "get", "caf\udce9"))
    assert heading == ["key", "value", "version", "created", "modified", "lease"]
    assert row == [r"caf\xe9", r"x\ny", "2", "2", "3", "0"]
    result = cli("-o", "json", "get", "missing")
    assert (result.code, json.loads(result.out)["kvs"]) == (ExitCode.NEGATIVE_RESULT, [])


# del, cas


def test_del_prints_the_count(cli):
    put_keys(cli, "a", "b/1", "b/2", "c")
    assert cli.ok("del", "a") == b"1\n"
    assert cli.ok("del", "a") == b"0\n"
    assert cli.ok("del", "--prefix", "b/") == b"2\n"
    assert json.loads(cli.ok("-o", "json", "del", "c")) == {"header": {"revision": 8}, "deleted": 1}
    assert cli.ok("get", "--prefix", "") == b""


def test_cas_swaps_or_names_the_key(cli):
    cli.ok("put", "leader", "alice")
    assert cli.ok("cas", "leader", "alice", "bob") == b"OK\n"
    result = cli("cas", "leader", "alice", "carol")
    assert (result.code, result.out, error_line(result.err)) == (
        ExitCode.NEGATIVE_RESULT,
        b"",
        "comparison failed: leader has another value",
    )
    assert cli.ok("get", "leader") == b"bob\n"
    result = cli("cas", "missing", "", "x")
    assert (result.code, result.out, error_line(result.err)) == (
        ExitCode.NEGATIVE_RESULT,
        b"",
        "key not found: missing",
    )


def test_cas_absent(cli):
    assert cli.ok("cas", "--absent", "leader", "alice") == b"OK\n"
    result = cli("cas", "--absent", "leader", "bob")
    assert (result.code, "leader" in error_line(result.err), "alice" in result.err) == (1, True, False)
    document = json.loads(cli.ok("-o", "json", "cas", "leader", "alice", "bob"))
    assert (document["succeeded"], document["responses"]) == (True, [{"response_put": {"header": {"revision": 3}}}])
    assert json.loads(cli("-o", "json", "cas", "leader", "alice", "bob").out)["succeeded"] is False


def test_repeated_cas_keeps_the_password_out_of_its_error(cli):
    cli.ok("put", "password", "old")
    cli.ok("cas", "password", "old", "hunter2")
    result = cli("cas", "password", "old", "hunter2")
    assert (result.code, result.out, "hunter2" in result.err) == (ExitCode.NEGATIVE_RESULT, b"", False)


# txn

LOCK_TXN = b"""\
# take the lock if it is free
version("lock") = 0

put lock "me and you"
get lock

get lock
del --prefix temporary/
"""


def test_txn_from_standard_input(cli):
    assert cli.ok("txn", stdin=LOCK_TXN) == b"SUCCESS\nOK\nlock\nme and you\n"
    failure = cli("txn", "-", stdin=LOCK_TXN)
    assert (failure.code, failure.out) == (ExitCode.NEGATIVE_RESULT, b"FAILURE\nlock\nme and you\n0\n")


def test_txn_from_a_file(cli, tmp_path):
    path = tmp_path / "lock.txn"
    path.write_bytes(LOCK_TXN)
    assert cli.ok("txn", str(path)) == b"SUCCESS\nOK\nlock\nme and you\n"


def test_txn_json_and_table(cli):
    put_keys(cli, "a")
    document = json.loads(cli.ok("-o", "json", "txn", stdin=b"\nget a\ndel a\n"))
    assert document["succeeded"] is True
    read, deleted = document["responses"]
    assert read["response_range"]["kvs"][0]["key"] == "a"
    assert deleted == {"response_delete_range": {"header": {"revision": 3}, "deleted": 1}}
    put_keys(cli, "b")
    output = cli.ok("-o", "table", "txn", stdin=b"\nget b\n")
    assert output.startswith(b"SUCCESS\n")
    assert table_cells(output)[1][:2] == ["b", "value of b"]


# status, members


def test_status_is_a_table(cli, server):
    put_keys(cli, "a")
    heading, row = table_cells(cli.ok("status"))
    assert " ".join(heading) == "endpoint id leader ballot decided applied revision size version release"
    assert row[:7] == [server.endpoint, "1", "1", "7", "1", "1", "2"]
    assert row[7].endswith(" KiB")
    assert row[8:] == ["3.6.0", __version__]


def test_status_plain_and_json(cli, server):
    plain = cli.ok("-o", "plain", "status").decode()
    assert plain.count("\n") == 1
    endpoint, member_id, leader, ballot, decided, applied, revision, size, version, release = plain[:-1].split("\t")
    assert (endpoint, member_id, leader, version, release) == (server.endpoint, "1", "1", "3.6.0", __version__)
    assert (ballot, decided, applied, revision) == ("7", "0", "0", "1")
    assert int(size) > 0
    (document,) = json.loads(cli.ok("-o", "json", "status"))
    assert document == {
        "endpoint": server.endpoint,
        "id": 1,
        "leader": 1,
        "ballot": 7,
        "decided": 0,
        "applied": 0,
        "size": int(size),
        "version": "3.6.0",
        "release": __version__,
        "revision": 1,
        "learner": False,
    }


def test_status_without_a_leader(cli, server):
    server.replica.has_leader = False
    result = cli("status")
    assert (result.code, table_cells(result.out)[1][2]) == (ExitCode.FAILED, "none")


def test_members(cli, server):
    member = PublishMember(node_id=1, name="one", client_urls=["http://127.0.0.1:2379"])
    server.loop.call(lambda: server.replica.apply(Entry(publish_member=member)))
    row = ["1", "one", "leader", "yes", "0", "http://127.0.0.1:2380", "http://127.0.0.1:2379", "-"]
    assert table_cells(cli.ok("member", "list")) == [
        ["id", "name", "role", "reachable", "lag", "peers", "clients", "release"],
        row,
    ]
    assert cli.ok("-o", "plain", "member", "list").decode() == "\t".join(row) + "\n"
    assert json.loads(cli.ok("-o", "json", "member", "list")) == {
        "members": [
            {
                "ID": 1,
                "name": "one",
                "peerURLs": ["http://127.0.0.1:2380"],
                "clientURLs": ["http://127.0.0.1:2379"],
                "isLearner": False,
                "role": "leader",
                "isReachable": True,
                "lagSlots": 0,
                "clusterVersion": LATEST_CLUSTER_VERSION,
                "supportedVersion": None,
                "release": None,
            }
        ]
    }


# All commands


def test_arbitrary_bytes_round_trip(cli):
    key = value = "\udcff".join(chr(byte) for byte in range(1, 128)) + "\udc80\udcfe☃"
    raw = value.encode("utf-8", "surrogateescape")
    cli.ok("put", "--", key, value)
    assert cli.ok("get", "--", key) == raw + b"\n"
    assert cli.ok("get", "--prefix", "--", key) == raw + b"\n" + raw + b"\n"
    assert cli.ok("cas", "--", key, value, value + "\udc81") == b"OK\n"
    assert cli.ok("del", "--", key) == b"1\n"
    # Blank lines separate the comparisons, the success branch (empty at first) and the failure branch.
    transaction = rb"value($'\xff') = $'\xfe\xc3'" + b"\n\n\n" + rb"put $'\xff' $'\xfe\xc3'" + b"\n" + rb"get $'\xff'"
    assert cli("txn", stdin=transaction).out == b"FAILURE\nOK\n\xff\n\xfe\xc3\n"
    assert cli.ok("txn", stdin=transaction.replace(b"\n\n\n", b"\n\n")) == b"SUCCESS\nOK\n\xff\n\xfe\xc3\n"


def test_writes_print_a_plain_line_in_table_mode(cli):
    assert cli.ok("-o", "table", "put", "a", "1") == b"OK\n"
    assert cli.ok("-o", "table", "cas", "a", "1", "2") == b"OK\n"
    assert cli.ok("-o", "table", "del", "a") == b"1\n"
    assert json.loads(cli.ok("-o", "json", "put", "a", "1")) == {"header": {"revision": 5}}


def command_paths(group: click.Group, *path: str) -> Iterator[tuple[str, ...]]:
    yield path
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from command_paths(command, *path, name)
        else:
            yield (*path, name)


@pytest.mark.slow
@pytest.mark.parametrize("command", list(command_paths(main)), ids=lambda path: " ".join(path) or "kv-client")
def test_every_help_has_an_example(cli, command):
    text = cli.ok(*command, "-h").decode()
    assert "Example" in text
    assert re.search(rf"kv-client .*{' '.join(command)}", text.partition("Example")[2])


def test_version(cli):
    assert cli.ok("--version").decode() == f"kv-client, version {metadata.version('paxos-kvstore')}\n"


def test_help_lists_completion_exit_codes_and_environment(cli):
    text = cli.ok("--help").decode()
    for part in ("_KV_CLIENT_COMPLETE=bash_source", "zsh_source", "fish_source", "KV_ENDPOINTS", "KV_TIMEOUT"):
        assert part in text
    for exit_code in (0, 1, 2, 3, 4, 130, 141):
        assert f"\n    {exit_code} " in text


@pytest.mark.slow
def test_watch_runs_its_command_once_per_revision(cli, endpoint):
    cli.environment["KV_ENDPOINTS"] = endpoint
    settings = json.dumps(dict.fromkeys(range(200), "v")).encode()
    cli.ok("import", "--format", "json", "--prefix", "app/", stdin=settings)
    cli.ok("del", "app/7")
    script = 'echo $KV_EVENT_REVISION $(wc -l); [ "$KV_EVENT_REVISION" = 2 ] || kill $PPID'
    result = cli.run_process("watch", "--prefix", "app/", "--rev", "2", "--per-revision", "--", "sh", "-c", script)
    assert result.out == b"2 200\n3 1\n"
