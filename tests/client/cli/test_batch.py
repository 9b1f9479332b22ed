"""`kv-client batch`, and `kv-client get` with several keys."""

import codecs
import json

import pytest
from kvclient import Client
from kvclient._connection.grpc import Connection

from tests.client.cli.runner import CliRunner, error_line
from tests.waiting import WAIT_S

SCRIPT = r"""# it's a comment
put a 1

  kv-client put 'b c' "x \"y\" \$z"  # so is "this
put d#e \
  $'two\nlines'
put -- -f ''
get a 'b c' d#e -- -f"""


@pytest.mark.parametrize("start", [b"", codecs.BOM_UTF8])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_lines_are_read_as_a_shell_reads_them(cli, tmp_path, start, line_end):
    script = start + SCRIPT.replace("\n", line_end).encode()
    (tmp_path / "script").write_bytes(script)
    expected = b"OK\n" * 4 + b'a\n1\nb c\nx "y" $z\nd#e\ntwo\nlines\n-f\n\n'
    assert cli.ok("batch", stdin=script) == cli.ok("batch", str(tmp_path / "script")) == expected


@pytest.mark.parametrize("has_written", [False, True])
@pytest.mark.parametrize(
    ("line", "code"),
    [("get missing", 1), ("rollback --prefix '' --to 1", 2), ("incr text", 3), ("get text --rev 99", 3)],
)
def test_first_failure_gives_its_line_and_a_status_that_is_true_of_the_batch(cli, line, code, has_written):
    cli.ok("put", "text", "1a")
    first = "incr counter" if has_written else "get text"
    result = cli("batch", stdin=f"{first}\nget \\\n text\n{line}\nput later 1\n".encode())
    assert result.code == (4 if has_written and code > 1 else code)
    assert error_line(result.err).startswith("line 4: ")
    assert (cli("get", "counter").code, cli("get", "later").code) == (not has_written, 1)


def test_failed_comparison_stops_the_batch(cli, tmp_path):
    cli.ok("put", "old", "only copy")
    (tmp_path / "copy").write_text("version(old) = 7\n\nput new 'only copy'\n")
    result = cli("batch", stdin=f"txn {tmp_path / 'copy'}\ndel old\n".encode())
    assert (result.code, cli.ok("get", "old")) == (1, b"only copy\n")


@pytest.mark.parametrize(
    "lines", [b"put a O'Brien\nput b D'Arcy", b'put a 5"\nput b 7"', b"put a $'x\nput b y'", b"put caf\xe9 1"]
)
def test_open_quote_and_other_encodings_are_refused(cli, lines):
    result = cli("batch", stdin=b"put first 1\n" + lines)
    assert (result.code, error_line(result.err)[:8], cli("get", "first").code) == (2, "line 2: ", 1)


@pytest.mark.parametrize(
    "line",
    [
        *("put k 'hunter2", "put k hunter2\\", "put k", "put k my hunter2", "put --ttl x k v", "put k v --help"),
        *(
            "put k $hunter2",
            'put k "${hunter2}"',
            "get k > hunter2",
            "put k v; put l hunter2",
            "put k \u201chunter2\u201d",
        ),
        *("put k v\rput l hunter2", "hunter2", "kv-client", "user", "user web:hunter2", "user create web:hunter2"),
        *("user add web:my hunter2", "user add web:my --hunter2", "user add web", "user add web:", "user passwd web"),
        *(
            "--user root:hunter2 get k",
            "get k --user=root:hunter2",
            "get k --endpoints a:1",
            "get k -o xml",
            "get k -o",
        ),
        *("put k -", "txn", "txn -", "import", "import -", "watch k", "lock a -- true", "elect a b", "edit k", "batch"),
        *("role grant-permission r read --prefix shop", "role grant-permission r read shop/", "get a b"),
        *("put --ttl 5 --lease 1a k hunter2", "del --prefix ''", "del --prefix 'shop/*'"),
        *("exec -- true", "group join a b", "group list a --watch", "lease keep-alive 1a", "context use a", "bench"),
    ],
)
def test_mistake_in_a_late_line_runs_nothing_and_shows_no_password(cli, line):
    result = cli("batch", stdin=f"put first 1\n{line}".encode())
    assert (result.code, result.out) == (2, b"")
    assert error_line(result.err).startswith("line 2: ")
    assert "hunter2" not in result.err
    assert cli("get", "first").code == 1


@pytest.mark.parametrize("script", [b"", "put a 1\n".encode("utf-16"), "put a 1\n".encode("utf-16-le")])
def test_empty_or_utf16_input_is_refused(cli, script):
    assert cli("batch", stdin=script).code == 2


def test_output_format_comes_from_the_batch_or_the_line(cli):
    put, plain, got = cli.ok("batch", "-o", "json", stdin=b"put a $'\\xff'\nget a -o plain\nget a\n").splitlines()
    assert plain == b"\xff"
    assert json.loads(got)["header"] == json.loads(put)["header"]


@pytest.mark.slow
def test_users_are_provisioned_over_one_connection_and_one_login(endpoint, monkeypatch):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    cli.ok("batch", "--user", "root:secret", stdin=b"user add root:secret\nauth enable\nrole add first\nput k v\n")
    calls = []
    open_stream = Connection.open

    def record(connection, method, *arguments, **options):
        calls.append((connection, method))
        return open_stream(connection, method, *arguments, **options)

    monkeypatch.setattr(Connection, "open", record)
    script = b"""
        role add shop
        role grant-permission shop readwrite --prefix shop/
        put shop/a 1
        user add 'web:correct horse'
        user grant-role web shop
        put shop/b 2
        get shop/a
    """
    assert cli.ok("batch", "--user", "root:secret", stdin=script) == b"OK\n" * 6 + b"1\n"
    assert len({connection for connection, _ in calls}) == 1
    assert sum(method.endswith("/Authenticate") for _, method in calls) == 1

    denied = cli("batch", "--user", "web:correct horse", stdin=b"get --many shop/a shop/b\nget other\n")
    assert denied.code == 3
    assert error_line(denied.err).startswith("line 2: ")
    assert "'other'" in denied.err
    assert "shop/a" not in denied.err


def test_get_of_several_keys_prints_those_that_exist(cli):
    cli.ok("batch", stdin=b"put a 1\nput b 2\nput c 3\n")
    assert cli.ok("get", "c", "a", "b") == b"c\n3\na\n1\nb\n2\n"
    assert cli.ok("get", "--many", "a") == b"a\n1\n"
    assert cli.ok("get", "--many", "a", "c", "--keys-only") == b"a\nc\n"
    assert cli.ok("get", "a", "b", "c", "-o", "json") == cli.ok("get", "--prefix", "", "-o", "json")
    result = cli("get", "a", "missing", "c")
    assert (result.code, result.out) == (1, b"a\n1\nc\n3\n")
    assert "missing" in error_line(result.err)


@pytest.mark.parametrize("arguments", ["a c", "a b c --prefix", "a b c --raw", "a b c --limit 1"])
def test_get_refuses_a_range_and_options_for_one_key(cli, arguments):
    result = cli("get", *arguments.split())
    assert (result.code, result.out) == (2, b"")


def test_get_reads_many_keys_at_one_revision(cli, server, monkeypatch):
    keys = [f"k{number}" for number in range(300)]
    open_stream = Connection.open
    reads = []
    with Client(server.endpoint, timeout=WAIT_S) as writer:
        revision = writer.put(keys[-1], "old").revision

        def write_before_second_read(connection, method, *arguments, **options):
            if method.endswith("/Txn"):
                reads.append(method)
                if len(reads) == 2:
                    writer.put(keys[-1], "new")
            return open_stream(connection, method, *arguments, **options)

        monkeypatch.setattr(Connection, "open", write_before_second_read)
        assert cli("get", *keys).out == b"k299\nold\n"
        assert cli.ok("get", "--many", keys[-1]) == b"k299\nnew\n"
        assert cli.ok("get", "--many", keys[-1], "--rev", str(revision)) == b"k299\nold\n"
