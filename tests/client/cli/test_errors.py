"""Error messages and exit codes of `kv-client`.

`cli(...)` runs a command in this process, against the `server` fixture. `cli.ok(...)` also asserts that it succeeds,
and returns its standard output.
"""

import os
import shlex
import signal
import subprocess

import pytest
from grpc import StatusCode
from kvcli.common import INT64_MAX
from kvproto.etcd.rpc_pb2 import RangeRequest

from tests.client import raw_server as raw
from tests.client.cli.runner import COMMAND, TIMEOUTS, CliRunner, error_line
from tests.client.raw_server import raw_server
from tests.client.servers import Hang, Reject, scripted_server, unused_endpoint
from tests.waiting import WAIT_S

# Usage errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "Missing command"),
        (["geet", "a"], "No such command 'geet'"),
        (["--nope", "get", "a"], "No such option"),
        (["put"], "Missing argument 'KEY'. (see kv-client put --help)"),
        (["put", "a"], "Missing argument 'VALUE'"),
        (["put", "a", "1", "2"], "unexpected extra argument"),
        (["put", "a", "-5"], "No such option"),
        (["put", "a", "1", "--lease", "7", "--ttl", "60"], "mutually exclusive"),
        (["put", "a", "1", "--ttl", str(INT64_MAX + 1)], "not in the range"),
        (["lease", "grant", str(INT64_MAX + 1)], "not in the range"),
        (["get"], "Missing argument 'KEY'"),
        (["get", ""], "KEY is empty"),
        (["lock", ""], "the name is empty"),
        (["elect", "", "me"], "the name is empty"),
        (["get", "a", "--limit", "x"], "'x' is not a valid integer"),
        (["get", "a", "--limit", "-1"], "-1 is not in the range"),
        (["get", "a", "--rev", str(INT64_MAX + 1)], "is not a revision"),
        (["lock", "a", "--wait", "nan"], "must be a non-negative"),
        (["get", "a", "--limit", str(INT64_MAX + 1)], f"is not in the range 0<=x<={INT64_MAX}"),
        (["cas", "a"], "Missing argument"),
        (["cas", "a", "1"], "cas takes KEY OLD NEW, or --absent KEY NEW"),
        (["cas", "a", "1", "2", "3"], "cas takes KEY OLD NEW"),
        (["cas", "--absent", "a", "1", "2"], "--absent takes KEY NEW"),
        (["txn", "/does/not/exist"], "No such file or directory"),
        (["txn", "/"], "Is a directory"),
        (["--timeout", "0", "get", "a"], "must be greater than 0"),
        (["--timeout", "nan", "get", "a"], "must be greater than 0"),
        (["--timeout", "inf", "get", "a"], "must be greater than 0"),
        (["--timeout", "x", "get", "a"], "'x' is not a valid float"),
        (["--endpoints", "a:b", "get", "a"], "the port 'b' is not between 1 and 65535"),
        (["--endpoints", ",", "get", "a"], "no endpoint"),
        (["--endpoints", "ftp://a", "get", "a"], "only http://"),
        (["-o", "yaml", "get", "a"], "'yaml' is not one of"),
        (["get", "a", "-o"], "requires an argument"),
        (["put", "a", "-5"], "Write -- before a negative number"),
        (["lock", "a", "echo", "--timeout", "5"], "Write -- before a COMMAND"),
    ],
)
def test_usage_error_exits_with_2_and_sends_nothing(cli, server, arguments, message):
    result = cli(*arguments)
    assert (result.code, result.out) == (2, b"")
    assert message in error_line(result.err)
    assert "--help)" in result.err
    assert (server.proposed_writes, server.replica.read_index_requests) == (0, 0)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"value(a) == 1", "line 1: expected TARGET"),
        (b"values(a) = 1", "expected TARGET"),
        (b'# comment\n\nput "a b', "line 3: a quote is not closed"),
        (b"\nput a O'Brien\nput b D'Arcy\n", "line 2: a quote is not closed"),
        (b"\nput caf\xe9 v", "line 2: the text is not UTF-8"),
        (rb"value(a) = $'\q'", "line 1: the only escapes"),
        (b"\nput a\n", "line 2: expected put"),
        (b"\nput a my hunter2\n", "expected put"),
        (b"\nremove a\n", "expected put"),
        (b"\n\n\nget a\n", "line 4: a fourth block"),
        (b"mod(a) = b\n", "line 1: mod must be compared with a number, not with 'b'"),
        (b"mod(a) = 9223372036854775808\n", "mod must be compared with a number"),
        (b"\nput a b\\", "ends with a backslash"),
    ],
)
def test_txn_syntax_errors(cli, server, text, message):
    result = cli("txn", stdin=text)
    assert (result.code, result.out) == (2, b"")
    assert message in error_line(result.err)
    assert "hunter2" not in result.err
    assert server.proposed_writes == 0


@pytest.mark.parametrize(
    ("command", "stdin"),
    [
        ("put k -", b""),
        ("txn", b""),
        ("txn", b"\ndel --prefix ''"),
        ("del --prefix ''", b""),
        ("rollback --prefix '' --yes", b""),
        ("role grant-permission shop readwrite --prefix ''", b""),
        ("role grant-permission shop readwrite --from-key ''", b""),
        ("exec --prefix '' -- false", b""),
        ("edit ''", b""),
    ],
)
def test_unset_variable_or_empty_pipe_writes_nothing(cli, server, command, stdin):
    assert (cli(*shlex.split(command), stdin=stdin).code, server.proposed_writes) == (2, 0)


def test_options_override_environment_variables(monkeypatch, server):
    with unused_endpoint() as unreachable:
        cli = CliRunner(monkeypatch, KV_ENDPOINTS=unreachable, KV_TIMEOUT="0.1")
        assert error_line(cli("get", "a").err).startswith(unreachable)
        assert cli.ok("--endpoints", server.endpoint, "--timeout", "60", "put", "a", "1") == b"OK\n"
    result = CliRunner(monkeypatch, KV_ENDPOINTS=server.endpoint, KV_TIMEOUT="-1")("get", "a")
    assert (result.code, "KV_TIMEOUT" in error_line(result.err)) == (2, True)
    result = CliRunner(monkeypatch, KV_ENDPOINTS="a:b")("get", "a")
    assert (result.code, "KV_ENDPOINTS" in error_line(result.err)) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "output"),
    [
        (["set", "b", "two  words"], b"OK\n"),
        (["PUT", "b", "2"], b"OK\n"),
        (["delete", "a/1"], b"1\n"),
        (["rm", "--prefix", "a/"], b"1\n"),
        (["list"], b"a/\nz\n"),
        (["keys", "a/"], b"a/1\n"),
        (["list", "--limit", "1"], b"a/1\n"),
    ],
)
def test_suggested_command_does_what_was_meant(cli, server, monkeypatch, typed, output):
    cli.ok("put", "a/1", "1")
    cli.ok("put", "z", "1")
    elsewhere = CliRunner(monkeypatch, KV_ENDPOINTS="nowhere.invalid:1")
    result = elsewhere("--endpoints", server.endpoint, *typed)
    program, *suggested = shlex.split(error_line(result.err).split("`")[1])
    assert (result.code, program) == (2, "kv-client")
    assert elsewhere.ok(*suggested) == output
    if typed[0] == "set":
        assert cli.ok("get", "b") == b"two  words\n"


@pytest.mark.parametrize(("command", "key", "output"), [("get", "a/*", b"a/1\n1\n"), ("del", "a/", b"1\n")])
def test_key_that_looks_like_a_pattern_names_the_prefix_option(cli, command, key, output):
    cli.ok("put", "a/1", "1")
    advice = error_line(cli(command, key).err).rpartition("use ")[2]
    assert cli.ok(command, *shlex.split(advice)) == output


# Request errors


def test_rejection_or_unreachable_server_exits_with_3(cli, server):
    result = cli("put", "", "1")
    assert (result.code, error_line(result.err)) == (3, f"{server.endpoint}: etcdserver: key is not provided")
    result = cli("get", "a", "--rev", "99")
    assert (result.code, result.out) == (3, b"")
    assert error_line(result.err) == f"{server.endpoint}: etcdserver: mvcc: required revision is a future revision"
    with unused_endpoint() as unreachable:
        results = (cli("--endpoints", unreachable, "--timeout", t, "put", "a", "1") for t in TIMEOUTS)
        assert next(result for result in results if "Connection refused" in error_line(result.err)).code == 3


@pytest.mark.slow
def test_unknown_outcome_exits_with_4(cli):
    writes = (["put", "a", "1"], ["del", "a"], ["cas", "a", "1", "2"], ["cas", "--absent", "a", "1"], ["txn"])
    with scripted_server(Reject(StatusCode.UNAVAILABLE, "etcdserver: request timed out")) as fake:
        for count, write in enumerate(writes, start=1):
            result = cli("--endpoints", fake.endpoint, *write, stdin=b"\nput a 1\n")
            assert (result.code, result.out) == (4, b"")
            assert error_line(result.err) == f"{fake.endpoint}: write outcome is unknown: etcdserver: request timed out"
            assert sum("KV/" in method for method, _ in fake.calls) == count


@pytest.mark.slow
def test_timeout_option(cli):
    with scripted_server(Hang()) as stalled:
        assert cli("--endpoints", stalled.endpoint, "--timeout", "0.1", "get", "a").code == 3
        # The outcome is unknown only if the put was sent.
        codes = (cli("--endpoints", stalled.endpoint, "--timeout", t, "put", "a", "1").code for t in TIMEOUTS)
        assert next(code for code in codes if code != 3) == 4


def test_status_reports_failed_endpoints(cli, server):
    with unused_endpoint() as unreachable:
        result = cli("--endpoints", f"{unreachable},{server.endpoint}", "-o", "plain", "status")
        assert result.code == 3
        # The nine columns after the endpoint show a dash.
        assert result.out.decode().splitlines()[0] == f"{unreachable}\t" + "\t".join("-" * 9)
        assert result.out.decode().splitlines()[1].startswith(server.endpoint)
        assert error_line(result.err).startswith(f"{unreachable}: ")
        assert b'"error": ' in cli("--endpoints", unreachable, "-o", "json", "status").out


def test_fails_over_to_the_next_endpoint(cli, server):
    with unused_endpoint() as unreachable:
        assert cli.ok("--endpoints", f"{unreachable},{server.endpoint}", "put", "a", "1") == b"OK\n"


# Tests that need a subprocess


@pytest.mark.slow
def test_bytes_round_trip_in_any_locale(cli, server):
    raw_bytes = bytes(range(128, 256)) + "☃".encode()
    for locale in ("C.UTF-8", "C"):
        cli.environment["LC_ALL"] = locale
        assert cli.run_process("put", raw_bytes, raw_bytes).out == b"OK\n"
        assert cli.run_process("get", b"--prefix", raw_bytes).out == raw_bytes + b"\n" + raw_bytes + b"\n"
    (item,) = server.loop.call(lambda: server.replica.store.range(RangeRequest(key=b"\0", range_end=b"\0"))).kvs
    assert (item.key, item.value, item.version) == (raw_bytes, raw_bytes, 2)


@pytest.mark.slow
def test_table_escapes_unencodable_characters(cli):
    cli.ok("put", "☃", "ü")
    cli.environment |= {"PYTHONIOENCODING": "ascii", "PYTHONUTF8": "0"}
    result = cli.run_process("-o", "table", "get", "☃")
    assert (result.code, result.err) == (0, "")
    assert rb"\u2603" in result.out


@pytest.mark.slow
def test_http2_error_prints_only_one_line(cli):
    with raw_server(raw.go_away_with_error) as broken:
        result = cli.run_process("--endpoints", broken.endpoint, "role", "add", "a")
    assert (result.code, result.out) == (4, b"")
    error_line(result.err)  # asserts that there is exactly one line


@pytest.mark.slow
def test_broken_pipe_exits_silently_with_141(cli):
    cli.ok("put", "a", "x" * 1_000_000)
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    try:
        result = cli.run_process("get", "a", stdout=write_fd)
    finally:
        os.close(write_fd)
    assert (result.code, result.err) == (141, "")


@pytest.mark.slow
def test_unwritable_stdout_exits_with_3_only_if_nothing_was_written(cli, server):
    for arguments, code in ((["put", "a", "1"], 4), (["status"], 3)):
        with open("/dev/full", "wb") as full:
            result = cli.run_process(*arguments, stdout=full)
        assert result.code == code
        assert error_line(result.err).startswith("cannot write to standard output: No space left on device")


@pytest.mark.slow
def test_unreadable_stdin_is_a_usage_error(cli, server):
    write_only = f"exec {' '.join(COMMAND)} put a - 0>/dev/null"
    closed = f"exec {' '.join(COMMAND)} put a - <&-"
    for program, message in ((write_only, "cannot read the input"), (closed, "standard input is closed")):
        result = subprocess.run(
            ["/bin/sh", "-c", program],
            env={**os.environ, "KV_ENDPOINTS": server.endpoint},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.returncode == 2
        assert message in error_line(result.stderr)
    assert server.proposed_writes == 0


@pytest.mark.slow
@pytest.mark.parametrize("command", [["put", "a", "1"], ["status"]])
def test_interrupt_warns_of_unknown_outcome(command):
    with scripted_server(Hang()) as stalled:
        with subprocess.Popen(
            [*COMMAND, "--endpoints", stalled.endpoint, "--timeout", "600", *command],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            assert stalled.call_arrived.wait(WAIT_S)
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=WAIT_S)
        assert (process.returncode, out) == (-signal.SIGINT, b"")
        assert "outcome of any in-flight write is unknown" in error_line(err.decode())


@pytest.mark.slow
def test_shell_completion(cli):
    for shell in ("bash", "zsh", "fish"):
        cli.environment["_KV_CLIENT_COMPLETE"] = f"{shell}_source"
        script = cli.run_process()
        assert script.code == 0
        assert f"_KV_CLIENT_COMPLETE={shell}_complete".encode() in script.out
    cli.environment |= {"_KV_CLIENT_COMPLETE": "bash_complete", "COMP_WORDS": "kv-client get --s", "COMP_CWORD": "2"}
    # Click prints each completion as "type,value".
    assert cli.run_process().out == b"plain,--serializable\n"


@pytest.mark.slow
def test_status_fails_if_the_endpoints_are_in_different_clusters(cli, server, kv_cluster):
    cli.ok("--endpoints", f"{server.endpoint},{server.endpoint}", "status")
    result = cli("--endpoints", f"{server.endpoint},{kv_cluster.endpoint(1)}", "-o", "plain", "status")
    assert (result.code, len(result.out.splitlines())) == (3, 2)
    assert server.endpoint in error_line(result.err)
    assert kv_cluster.endpoint(1) in result.err
