"""`kv-client import` and `export`, against kvstore and etcd."""

import errno
import io
import itertools
import json
import os
import shlex
import signal
import subprocess
from itertools import islice
from pathlib import Path
from types import SimpleNamespace

import pytest
from kvcli import formats
from kvcli.common import ExitCode, Settings
from kvcli.output import plans
from kvclient import Client
from kvclient.errors import Code, Unavailable

from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.waiting import WAIT_S

OUTAGE = Unavailable(code=Code.UNAVAILABLE, message="connection refused", endpoint="127.0.0.1:1")


@pytest.fixture
def cli(monkeypatch, endpoint, tmp_path) -> CliRunner:
    monkeypatch.chdir(tmp_path)
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=WAIT_S) as client:
        yield client


def contents(client):
    return {kv.key.decode(): kv.value.decode() for kv in client.scan("")}


def revision(client):
    return client.get("", prefix=True, count_only=True).revision


def undo(cli, output: str) -> None:
    """Run the command that `output` ends with."""
    assert cli("rollback", "--yes", *shlex.split(output.partition("kv-client rollback")[2])).code == 0


ETCDCTL_HEADER = {"cluster_id": 14841639068965178418, "member_id": 10276657743932975437, "revision": 2, "raft_term": 2}
ETCDCTL_KV = {"key": "aw==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "dg=="}


def test_output_of_get_is_not_imported(cli, client):
    client.put("k", "v")
    outputs = [json.loads(cli("get", "--prefix", prefix, "-o", "json").out) for prefix in ("k", "absent")]
    outputs += [{"header": ETCDCTL_HEADER, "kvs": [ETCDCTL_KV], "count": 1}, {"header": ETCDCTL_HEADER}]
    for output, indent in itertools.product(outputs, (None, 2)):
        text = json.dumps(output, indent=indent, sort_keys=bool(indent))
        Path("keys.json").write_text(text)
        ways = ["keys.json", "keys.json --prefix app/ --prune --yes", "--format yaml"] + ([] if indent else ["-"])
        for arguments in ways:
            result = cli("import", *arguments.split(), stdin=text.encode())
            assert result.code == ExitCode.USAGE
            assert "kv-client export" in error_line(result.err)
    assert contents(client) == {"k": "v"}


@pytest.mark.parametrize(
    "settings",
    [{"header": {"revision": 2}}, {"header": "a", "kvs": []}, {"header": {"revision": 2}, "kvs": [], "port": 80}],
)
def test_settings_that_resemble_the_output_of_get_are_imported(cli, client, settings):
    cli.ok("import", "--format", "json", stdin=json.dumps(settings).encode())
    assert contents(client)


def test_export_import_round_trip(cli, client, tmp_path):
    client.put("user/1", "Ada ☃\n")
    client.put(b"user/\xff", b"\0\xfe")
    client.put("elsewhere", "")
    file = tmp_path / "users.jsonl"
    cli.ok("export", "user/", str(file))
    lines = file.read_text()
    assert lines.splitlines() == [
        '{"key": "user/1", "value": "Ada ☃\\n"}',
        '{"key_base64": "dXNlci//", "value_base64": "AP4="}',
    ]
    assert cli.ok("export", "user/").decode() == lines
    assert len(cli.ok("export").splitlines()) == 3
    before = client.get("user/", prefix=True)
    client.delete("user/", prefix=True)
    assert cli.ok("export", "user/", "-", "--rev", str(before.revision)).decode() == lines
    assert b"changed 2 keys" in cli.ok("import", str(file))
    assert [(item.key, item.value) for item in client.get("user/", prefix=True)] == [
        (item.key, item.value) for item in before
    ]


def test_export_of_a_running_application_leaves_out_its_temporary_keys(cli, client):
    app = client.namespace("app/")
    app.put("data", "1")
    app.put("session", "1", ttl=600)
    app.incr("rate", ttl=600)
    with app.lock("door"), app.group("web").join(member_id="a"), app.election("chief").campaign("me"):
        exported = cli("export", "app/")
    assert exported.code == 0
    for text in "5 temporary keys", "app/session", "app/rate", "app/door/", "app/web/a", "app/chief/":
        assert text in error_line(exported.err)
    app.delete("", prefix=True)
    cli.ok("import", stdin=exported.out)
    assert [kv.key for kv in app.scan("")] == [b"data"]


@pytest.mark.parametrize("temporary", ["db", "other"], ids=["same value", "other value"])
@pytest.mark.parametrize("options", ["", "--prune --yes", "--in-steps"])
def test_import_fails_if_a_key_that_it_names_is_temporary(cli, client, temporary, options):
    client.put("app/host", temporary, ttl=600)
    command = ["import", "--prefix", "app/", *options.split()]
    lines = formats.encode_line(b"app/a", b"1") + formats.encode_line(b"app/host", b"db")
    for check in [], ["--dry-run", "--exit-code"]:
        result = cli(*command, *check, stdin=lines)
        assert (result.code, "'app/host'" in result.err) == (ExitCode.FAILED, True)
    assert contents(client) == {"app/host": temporary}

    client.put("app/host", temporary)  # as the error advises
    with client.lock("app/deploy", 600) as lock:
        assert cli(*command, stdin=lines).code == 0
        assert client.get(lock.key)
    assert contents(client) == {"app/a": "1", "app/host": "db"}


@pytest.mark.parametrize("file_format", ["json", "yaml"])
def test_failed_export_in_a_pipe_prunes_nothing(cli, client, file_format):
    client.put("prod/password", "only copy")
    Path("base.json").write_text('{"b": 1}')
    piped = cli("export", "typo/", "--format", file_format).out
    result = cli("import", "base.json", "-", "--format", file_format, "--prefix", "prod/", "--prune", "-y", stdin=piped)
    assert (result.code, contents(client)) == (ExitCode.USAGE, {"prod/password": "only copy"})


@pytest.mark.slow
def test_json_lines_are_one_transaction_unless_steps_are_allowed(cli, client):
    lines = b"".join(formats.encode_line(b"app/%d" % number, b"v") for number in range(5000))
    cli.ok("import", stdin=lines)
    assert (revision(client), len(contents(client))) == (2, 5000)
    cli.ok("rollback", "--prefix", "app/", "--yes")
    assert contents(client) == {}

    lines = b"".join(formats.encode_line(b"app/%d" % number, b"v" * 900_000) for number in range(2))
    refused = cli("import", stdin=lines)
    assert (refused.code, "--in-steps" in refused.err, contents(client)) == (ExitCode.FAILED, True, {})
    cli.ok("import", "--in-steps", stdin=lines)
    assert len(contents(client)) == 2


CONSUL = [
    {"key": "app/", "flags": 0, "value": ""},
    {"key": "app/db/host", "flags": 42, "value": "ZGIx"},
    {"key": "app/empty", "flags": 0, "value": ""},
    {"key": "app/salt", "flags": 0, "value": "/w=="},
]


@pytest.mark.parametrize("arguments", ["", "consul.json", "consul.json --prefix app --prune"])
def test_export_of_consul_is_imported(cli, client, arguments):
    text = json.dumps(CONSUL, indent="\t")  # as Consul prints it
    Path("consul.json").write_text(text)
    cli.ok("import", *arguments.split(), stdin=text.encode())
    stored = {kv.key: kv.value for kv in client.scan("")}
    assert stored == {b"app/db/host": b"db1", b"app/empty": b"", b"app/salt": b"\xff"}


@pytest.mark.parametrize(
    "items",
    [[], CONSUL[:1], CONSUL * 2, [CONSUL[1] | {"value": "hunter2!"}], [CONSUL[1] | {"key": "b"}], [{"key": "app/a"}]],
)
def test_list_that_is_no_usable_export_of_consul_is_refused(cli, client, items):
    result = cli("import", "--format", "json", "--prefix", "app/", stdin=json.dumps(items).encode())
    assert (result.code, "hunter2" in result.err, contents(client)) == (ExitCode.USAGE, False, {})


def test_document_applies_only_to_files_that_have_several(cli, client):
    Path("application.yml").write_text("port: 1\n---\nport: 2\nhost: base\n")
    Path("application-prod.yml").write_text("host: prod\n")
    Path("extra.json").write_text('{"debug": false}')
    options = ["--prefix", "app/", "--document", "2"]
    cli.ok("import", "application.yml", "extra.json", "application-prod.yml", *options)
    assert contents(client) == {"app/port": "2", "app/host": "prod", "app/debug": "false"}
    client.put("app/port", "3")
    cli.ok("export", "application.yml", "extra.json", "application-prod.yml", *options)
    assert Path("application-prod.yml").read_text() == "host: prod\nport: 3\n"
    for command, name in itertools.product(("import", "export"), ("application-prod.yml", "extra.json")):
        assert cli(command, name, *options).code == ExitCode.USAGE


@pytest.mark.parametrize("text", ["", " \r\n", "\ufeff"])
def test_empty_json_file_is_called_empty(cli, text):
    Path("app.json").write_text(text)
    result = cli("import", "app.json")
    assert (result.code, "is empty" in result.err) == (ExitCode.USAGE, True)


@pytest.mark.parametrize("file_format", formats.WRITABLE)
def test_new_file_is_private_and_an_existing_one_keeps_its_mode(cli, client, file_format):
    file = Path(f"keys.{file_format}")
    client.put("k", "1")
    cli.ok("export", "", file.name)
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o640)
    client.put("k", "2")
    for existing in (file.read_text(), ""):
        file.write_text(existing)
        cli.ok("export", "", file.name)
        assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("file_format", formats.WRITABLE)
def test_export_of_a_misspelled_folder_fails_and_so_does_its_import(cli, client, file_format):
    empty_store = cli("export", "--format", file_format)
    client.put("shop/a", "1")
    misspelled = cli("export", "shpo", "--format", file_format)
    assert (empty_store.code, misspelled.code) == (0, ExitCode.NEGATIVE_RESULT)
    assert misspelled.out == empty_store.out == (b"" if file_format == "jsonl" else b"{}\n")
    assert (cli("export", "shpo", f"new.{file_format}").code, os.listdir()) == (ExitCode.NEGATIVE_RESULT, [])
    for piped, options in itertools.product((empty_store.out, b"", b"\n"), ([], ["--dry-run"], ["-o", "json"])):
        assert cli("import", "--format", file_format, *options, stdin=piped).code == ExitCode.USAGE


def test_failed_command_is_not_taken_for_a_file_without_overrides(cli, client):
    client.put_many({"app/a": "1", "app/password": "x"})
    Path("base.yaml").write_text("a: 1\n")
    Path("failed.jsonl").touch()
    for arguments in (["-", "--format", "yaml"], ["failed.jsonl"]):
        assert cli("import", "base.yaml", *arguments, "--prefix", "app/", "--prune", "--yes").code == ExitCode.USAGE
    assert len(contents(client)) == 2


@pytest.mark.parametrize(("name", "text"), [("it's.yaml", ""), ("$(a).jsonl", ""), ("a b.jsonl", "old")])
def test_existing_file_keeps_its_permissions(cli, client, name, text):
    client.put("app/host", "db")
    Path(name).write_text(text)
    Path(name).chmod(0o644)
    cli.ok("export", "app/", name)
    assert ("db" in Path(name).read_text(), Path(name).stat().st_mode & 0o777) == (True, 0o644)


def test_settings_in_a_checkout_are_edited_although_all_users_can_read_them(cli, client):
    client.put("app/a", "2")
    for name, text in ("base.yaml", "a: 1\n"), ("prod.yaml", ""):
        Path(name).write_text(text)
        Path(name).chmod(0o644)
    cli.ok("export", "app/", "base.yaml", "prod.yaml")
    cli.ok("export", "app/", "base.yaml")
    assert Path("base.yaml").read_text() == Path("prod.yaml").read_text() == "a: 2\n"


def test_import_batches_puts_and_last_duplicate_wins(cli, client):
    lines = b"".join(b'{"key": "k%d", "value": "%d"}\n' % (number % 300, number) for number in range(301))
    cli.ok("import", stdin=lines)
    assert client.get("k0").value == b"300"
    assert client.get("", prefix=True).revision == 2


def test_import_reports_malformed_line(cli):
    for line, reason in (
        (b"{", "Expecting property name"),
        (b'{"key": "cut', "Unterminated string starting at column 9"),
        (b'{"key":\n', "Expecting value at column 8"),
        (b"[]", "expected an object such as"),
        (b'{"key": 1}', 'missing string field "key" or "key_base64"'),
        (b'{"key": "a", "value_base64": "!"}', "Only base64 data"),
    ):
        result = cli("import", stdin=b'\n{"key": "a", "value": "b"}\n' + line)
        assert result.code == ExitCode.USAGE
        assert "line 3: " + reason in error_line(result.err)


def test_import_of_missing_file(cli):
    result = cli("import", "/nowhere/at/all")
    assert (result.code, "No such file" in error_line(result.err)) == (ExitCode.USAGE, True)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["app/", "app", "-my app/"])
def test_file_is_previewed_pruned_on_request_exported_and_undone(cli, client, prefix):
    app = prefix.removesuffix("/")
    client.put_many({f"{app}/same": "1", f"{app}/db/host": "old", f"{app}/stale": "1", f"{app}2/k": "1", app: "1"})
    client.put(f"{app}/session", "1", ttl=600)
    before = contents(client)
    Path("app.yaml").write_text("same: 1\ndb: {host: new, port: 010}\n")
    command = ("import", "app.yaml", f"--prefix={prefix}", "--prune")

    assert b"-old\n+new\n" in cli(*command, "--dry-run", "--show-values").out
    assert len(json.loads(cli(*command, "--dry-run", "-o", "json").out)["differences"]) == 3
    assert [cli(*command).code, cli(*command, stdin=b"n\n").code, cli(*command, "-o", "json").code] == [1, 1, 2]
    assert revision(client) == 3

    imported = cli(*command, stdin=b"y\n")
    expected = before | {f"{app}/db/host": "new", f"{app}/db/port": "010"}
    del expected[f"{app}/stale"]
    assert contents(client) == expected
    assert client.get(f"{app}/same").version == 1
    for extension in formats.WRITABLE:
        assert cli("export", "--", f"{app}/", f"out.{extension}").code == 0
        for options in ([], ["--prune"]):
            assert cli("import", f"out.{extension}", f"--prefix={prefix}", *options).code == 0
    assert revision(client) == 4
    undo(cli, imported.out.decode())
    assert contents(client) == before


def test_profile_is_laid_over_the_first_document(cli, client):
    Path("application.yml").write_text("---\nport: 0\nname: vets\n---\nport: 1\n---\nport: 8083\n")
    for number in "13":
        cli.ok("import", "application.yml", "--document", number)
    assert contents(client) == {"name": "vets", "port": "8083"}


def test_later_file_wins_in_one_revision(cli, client):
    Path("base.yaml").write_text("db: {host: a, port: 1, password: x}\ncache: {size: 1}\n")
    Path("prod.json").write_text('{"db/host": "b", "db": {"password": null}, "cache": false}')
    assert cli("import", "base.yaml", "prod.json", "--prefix", "app/").code == 0
    assert contents(client) == {"app/db/host": "b", "app/db/port": "1", "app/cache": "false"}
    assert revision(client) == 2


def test_export_onto_layers_writes_only_the_differences(cli, client):
    base = 'db: {host: a, port: 1}\ntag: "1.2"\ndebug: no\nlabels: {x.org/a: "true"}\nprobe: {path: /}\n'
    Path("base.yaml").write_text(base)
    Path("prod.yaml").write_text("db:\n  host: b # why\n")
    layers = ("base.yaml", "prod.yaml")
    assert cli("import", *layers, "--prefix", "app/").code == 0
    client.put_many({"app/db/host": "c", "app/tag": "1.3", "app/labels/x.org/b": "web"})
    client.delete("app/db/port")
    client.delete("app/probe/path")
    cli.ok("export", "app/", *layers)
    assert Path("base.yaml").read_text() == base
    assert Path("prod.yaml").read_text() == (
        'db:\n  host: c # why\n  port: null\ntag: "1.3"\nlabels:\n  x.org/b: web\nprobe: null\n'
    )
    cli.ok("import", *layers, "--prefix", "app/", "--prune", "--dry-run", "--exit-code")


def test_file_of_unknown_format_is_replaced_only_on_request(cli, client):
    client.put("app/a", "1")
    Path("app.properties").write_text("a=0\n")
    assert cli("export", "app/", "app.properties").code == ExitCode.FAILED
    assert Path("app.properties").read_text() == "a=0\n"
    Path("app.properties").chmod(0o600)
    cli.ok("export", "app/", "app.properties", "--format", "jsonl")
    cli.ok("export", "app/", "app.properties")


@pytest.mark.slow
def test_values_are_not_written_to_a_pipe_except_on_request(cli, client):
    client.put_many({"app/changed": "secret-1", "app/pruned": "secret-2"})
    Path("app.yaml").write_text("{changed: secret-3, added: secret-4}")
    Path("app.jsonl").write_bytes(formats.encode_line(b"app/changed", b"secret-5"))
    for command in ("import app.jsonl", "import app.yaml --prune", "rollback"):
        arguments = [*command.split(), "--prefix", "app/", "--yes"]
        for output in ([], ["-o", "json"]):
            assert b"secret" in cli.ok(*arguments, *output, "--dry-run", "--show-values")
            names = cli.ok(*arguments, *output, "--dry-run")
            assert b"app/changed" in names
            assert b"secret" not in names
        assert b"secret" not in cli.ok(*arguments)


def run_in_terminal(cli, command: str, *, has_keyboard: bool = True) -> bytes:
    """Run a command that prints to a terminal, answer any question with no, and return what the terminal shows."""
    screen, terminal = os.openpty()
    with open(screen, "r+b", buffering=0) as shown:
        shown.write(b"n\n")
        stdin = terminal if has_keyboard else subprocess.DEVNULL
        streams = {"stdin": stdin, "stdout": terminal, "stderr": terminal}
        arguments = [*COMMAND, *command.split()]
        subprocess.run(arguments, **streams, env=os.environ | cli.environment, timeout=WAIT_S, check=False)
        os.write(terminal, b"\0")
        output = b""
        while not output.endswith(b"\0"):
            output += shown.read(4096)
    os.close(terminal)
    return output


@pytest.mark.long
def test_terminal_shows_values_only_to_someone_who_is_asked(cli, client):
    Path("app.yaml").write_text("changed: secret-3")
    Path("app.jsonl").write_bytes(formats.encode_line(b"app/changed", b"secret-4"))

    def shows_values(command: str, **options: bool) -> bool:
        client.put_many({"app/changed": "secret-0", "app/pruned": "secret-1"})
        client.put("app/changed", "secret-2")
        output = run_in_terminal(cli, f"{command} --prefix app/", **options)
        assert b"app/changed" in output
        return b"secret" in output

    for command in ("import app.yaml --prune", "rollback"):
        assert shows_values(command)
        assert shows_values(f"{command} --yes --show-values")
        assert not shows_values(command, has_keyboard=False)
        for options in ("--yes", "--dry-run", "--yes -o json"):
            assert not shows_values(f"{command} {options}")
    for command in ("import app.yaml", "import app.jsonl --dry-run", "import app.jsonl -o json"):
        assert not shows_values(command)


@pytest.mark.parametrize("file", ["app.yaml", "app.jsonl"])
def test_exit_code_tells_of_drift(cli, client, file):
    client.put("app/a", "1")
    cli.ok("export", "app/", file)
    check = ("import", file, "--prefix", "app/", "--dry-run", "--exit-code")
    client.put("app/extra", "1")
    assert [cli(*check).code, cli(*check, "--prune").code] == [0, 1]
    client.put("app/a", "2")
    assert [cli(*check).code, cli(*check, "-o", "json").code] == [1, 1]


def test_export_touches_only_what_differs(cli, client):
    file = Path("app.yaml")
    text = "port: 0\n---\nport: 1 # why\ndebug: False\nlevel: info\n"
    file.write_text(text)
    file.chmod(0o640)
    os.utime(file, (0, 0))
    cli.ok("import", "app.yaml", "--prefix", "app/", "--document", "2")
    cli.ok("export", "app/", "app.yaml", "--document", "2")
    assert "--document" in cli("export", "app/", "app.yaml").err
    assert file.stat().st_mtime == 0
    client.put("app/port", "2")
    client.put("app/level", "debug", ttl=600)
    assert cli("export", "app/", "app.yaml", "--document", "2").code == 0
    assert file.read_text() == text.replace("1", "2")
    assert file.stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("is_directory_writable", [True, False])
def test_export_overwrites_a_mounted_file(cli, client, monkeypatch, is_directory_writable):
    def refuse(*_paths):
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    Path("app.yaml").write_text("a: old\n")
    for value in ("much longer", "x"):
        client.put("app/a", value)
        with monkeypatch.context() as patch:
            patch.setattr(os, "replace", refuse)
            patch.setattr(os, "access", lambda path, _mode: is_directory_writable or not os.path.isdir(path))
            cli.ok("export", "app/", "app.yaml")
        assert Path("app.yaml").read_text() == f"a: {value}\n"
        assert os.listdir() == ["app.yaml"]


def test_change_during_the_question_is_not_overwritten(cli, client, monkeypatch):
    client.put("app/stale", "1")
    monkeypatch.setattr(plans, "_confirm", lambda _question: client.put("app/theirs", "1"))
    result = cli("import", "--format", "env", "--prefix", "app/", "--prune", stdin=b"A=1")
    assert (result.code, "app/theirs" in error_line(result.err)) == (ExitCode.FAILED, True)
    assert set(contents(client)) == {"app/stale", "app/theirs"}


@pytest.mark.slow
def test_slips_change_no_key_and_no_file(cli, client):
    client.put_many({"app/k": "1", "binary/k": b"\xff"})
    Path("app.yaml").write_text("other: 1\n")
    Path("late.jsonl").write_bytes(b"".join(formats.encode_line(b"%d" % n, b"") for n in range(5000)) + b"{")
    for command in (
        "import app.yaml --prefix ''",
        "import app.yaml --prefix '' --prune --yes",
        "import app.yaml --prune --yes",
        "import '' --prefix app/ --prune --yes",
        "import . --prefix app/",
        "import app.yaml --document 2",
        "import late.jsonl",
        "import app.yaml late.jsonl",
        "import app.yaml missing.yaml",
        "import app.yaml --exit-code",
        "export app/ late.jsonl --format json",
        *(f"import --format {name} --prefix app/ --prune --yes" for name in formats.READABLE),
        "import app.yaml --document 2 --document 1",
        "export app/ app.yaml late.jsonl",
        "export app/ missing.yaml app.yaml",
        "export typo/ app.yaml",
        "export binary/ app.yaml",
        "export app/ app.yaml --rev 99",
        "export app/ app.yaml --rev ''",
        "export app/ ''",
        "export app/ --prefix app.yaml",
        "export --prefix app/ ''",
        "export --prefix app/ .",
        "export --prefix binary/ --prefix app/ app.yaml",
        "export app/ app.toml",
        "export app/ missing/app.yaml",
        "export app/ /dev/full",
        "rollback '' --yes",
        "rollback --prefix '' --yes",
        "rollback --prefix app/ --to '' --yes",
        "rollback --prefix app/",
        "history ''",
        "history app/k --since ''",
        "diff '' --since 1",
        "diff app/k --since 1 --until ''",
    ):
        assert cli(*shlex.split(command)).code in (1, 2, 3), command
        assert (revision(client), Path("app.yaml").read_text()) == (2, "other: 1\n"), command
        assert sorted(os.listdir()) == ["app.yaml", "late.jsonl"], command


def test_export_that_fails_midway_keeps_the_file_and_cannot_be_imported(cli, client, monkeypatch):
    client.put_many({"app/a": "1", "app/b": "2"})
    scan = Client.scan

    def scan_one_key(*arguments, **options):
        yield from islice(scan(*arguments, **options), 1)
        raise OUTAGE

    monkeypatch.setattr(Client, "scan", scan_one_key)
    for name in formats.WRITABLE:
        Path("earlier").write_text("earlier")
        assert cli("export", "app/", "earlier", "--format", name).code == ExitCode.FAILED
        assert (os.listdir(), Path("earlier").read_text()) == (["earlier"], "earlier")
        piped = cli("export", "app/", "--format", name).out
        assert cli("import", "--format", name, "--prefix", "app/", "--prune", "-y", stdin=piped).code == ExitCode.USAGE


@pytest.mark.parametrize("value_bytes", [0, 37, 4069, 10_000])
def test_export_that_is_killed_after_any_write_cannot_be_imported(value_bytes):
    lines = [formats.encode_line(b"%03d" % number, b"x" * value_bytes) for number in range(200)]
    writes = []
    formats.write_lines(lines, SimpleNamespace(write=writes.append, flush=lambda: None))
    assert len(writes) > 1
    assert b"".join(writes) == b"".join(lines)
    for count in range(1, min(len(writes), 10)):
        with pytest.raises(formats.FormatError):
            list(formats.parse_lines(io.BytesIO(b"".join(writes[:count])), b""))


@pytest.mark.slow
@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGTERM])
def test_import_writes_nothing_if_the_export_is_killed(cli, client, signal_number):
    client.put_many({f"app/{number:04}": "x" * 94 for number in range(3000)})  # far more than a pipe holds
    with subprocess.Popen([*COMMAND, "export"], stdout=subprocess.PIPE, env=os.environ | cli.environment) as export:
        piped = export.stdout.read(10_000)
        export.send_signal(signal_number)
        piped += export.stdout.read()
    assert export.returncode == -signal_number
    client.delete("app/", prefix=True)
    assert (cli("import", stdin=piped).code, contents(client)) == (ExitCode.USAGE, {})


def test_export_follows_a_link_and_json_lines_are_recognized_under_any_name(cli, client):
    client.put("app/a", "1")
    Path("link").symlink_to("keys.json")
    cli.ok("export", "app/", "link")
    client.delete("app/a")
    assert cli("import", "keys.json", "--prefix", "other/").code == ExitCode.USAGE
    cli.ok("import", "keys.json")
    assert contents(client) == {"app/a": "1"}


def test_stream_that_fails_midway_says_how_to_undo_it(cli, client, monkeypatch):
    monkeypatch.setattr("kvclient.model.changes._STEP_KEYS", 1)
    pairs = [(b"app/x/1", b""), (b"app/y/1", b""), (b"app/z", b"x" * 1_600_000)]
    result = cli("import", "--in-steps", stdin=b"".join(formats.encode_line(*pair) for pair in pairs))
    assert (result.code, len(contents(client))) == (ExitCode.UNKNOWN_OUTCOME, 2)
    client.put("other", "1")
    undo(cli, error_line(result.err))
    assert contents(client) == {"other": "1"}


def rewrite_after_check(monkeypatch, file: Path, content: bytes) -> None:
    """Replace the content of `file` when the import connects, which is between its two readings of the file."""
    connect = Settings.connect

    def rewrite_and_connect(settings, **options):
        file.write_bytes(content)
        return connect(settings, **options)

    monkeypatch.setattr(Settings, "connect", rewrite_and_connect)


@pytest.mark.parametrize("intact_lines", [0, 3])
@pytest.mark.parametrize(
    "rest", [b"", b'{"key": "app/', formats.encode_line(b"other", b"1")], ids=["shortened", "malformed", "elsewhere"]
)
def test_stream_fails_clearly_if_its_file_is_rewritten_after_the_check(cli, client, monkeypatch, intact_lines, rest):
    monkeypatch.setattr("kvclient.model.changes._STEP_KEYS", 1)
    lines = [formats.encode_line(b"app/%d" % number, b"1") for number in range(4)]
    file = Path("keys.jsonl")
    file.write_bytes(b"".join(lines))
    rewrite_after_check(monkeypatch, file, b"".join(lines[:intact_lines]) + rest)

    result = cli("import", file.name, "--prefix", "app/", "--in-steps")

    assert "other" not in contents(client)
    assert result.code == (ExitCode.UNKNOWN_OUTCOME if intact_lines else ExitCode.USAGE)
    assert file.name in error_line(result.err)
    if intact_lines:
        undo(cli, error_line(result.err))
    assert contents(client) == {}


def test_stream_writes_no_key_that_was_appended_after_the_check(cli, client, monkeypatch):
    monkeypatch.setattr("kvclient.model.changes._STEP_KEYS", 1)
    lines = [formats.encode_line(b"app/%d" % number, b"1") for number in range(8)]
    file = Path("keys.jsonl")
    file.write_bytes(b"".join(lines[:3]))
    rewrite_after_check(monkeypatch, file, b"".join(lines))

    result = cli("import", file.name, "--prefix", "app/", "--in-steps")

    assert set(contents(client)) <= {"app/0", "app/1", "app/2"}
    assert result.code == ExitCode.UNKNOWN_OUTCOME
    assert "it had 3 keys, and now has more" in error_line(result.err)
    undo(cli, error_line(result.err))
    assert contents(client) == {}


@pytest.mark.slow
@pytest.mark.parametrize("has_base", [False, True])
def test_export_ends_the_drift_after_a_put_below_any_setting(cli, tmp_path, has_base):
    files = [tmp_path / "base.json", tmp_path / "prod.yaml"][-1 - has_base :]
    values = ["{}", "[]", "null", "1", '{"a": {}}', '{"gzip": {}}']
    for number, (value, name) in enumerate(itertools.product(values, ["gzip", "gzip/level"])):
        files[-1].write_text("port: 2\n")
        files[0].write_text(f'{{"config": {value}, "port": 1}}')
        arguments = [*map(str, files), "--prefix", f"app{number}/"]
        check = ["import", *arguments, "--prune", "--dry-run", "--exit-code"]
        assert cli("import", *arguments).code == 0
        cli.ok("put", f"app{number}/config/{name}", "true")
        assert cli(*check).code == 1

        export = cli("export", *arguments)
        if export.code == 3 and has_base and "{}" not in value:
            continue  # a later file cannot both keep a value and add to it
        assert (export.code, export.err, cli(*check).code) == (0, "", 0), (value, name)
        assert cli("import", *arguments, "--prune").out == b"nothing to change\n"


def test_prune_deletes_an_empty_mapping_when_it_fills_it(cli):
    for text in (b"config: {}", b"config: {gzip: true}"):
        cli.ok("import", "--format=yaml", "--prefix=app/", "--prune", "--yes", stdin=text)
    assert cli.ok("ls", "app") == b"app/config/\n"
