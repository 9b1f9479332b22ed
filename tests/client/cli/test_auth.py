"""`kv-client user`, `role` and `auth`, and the certificate and password options."""

import json
import os
import pty
import re
import shlex
import subprocess
from urllib.parse import urlencode

import pytest
from kvcli.common import ExitCode
from kvclient import Client, PermissionDenied

from tests.client.cli.runner import COMMAND, CliRunner, error_line
from tests.e2e.clusters import kv_admin
from tests.waiting import WAIT_S, block_until


@pytest.fixture
def cli(monkeypatch, endpoint) -> CliRunner:
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint, KV_TIMEOUT=str(WAIT_S))


@pytest.mark.slow
def test_users_roles_and_permissions(cli):
    cli.ok("user", "add", "web", "--no-password")
    cli.ok("role", "add", "shop")
    cli.ok("user", "grant-role", "web", "shop")
    assert (cli.ok("user", "list"), cli.ok("role", "list")) == (b"web\n", b"shop\n")
    assert json.loads(cli.ok("-o", "json", "user", "get", "web")) == {"roles": ["shop"]}
    assert "already exists" in error_line(cli("role", "add", "shop").err)
    for access, keys, shown in (
        ("read", ["a"], "key a"),
        ("write", ["a", "c"], "range [a, c)"),
        ("readwrite", ["--prefix", "a/"], "prefix a/"),
        ("read", ["--from-key", "a"], "from a"),
        ("read", ["--prefix", ""], "all keys"),
        ("read", ["--from-key", ""], "all keys"),
    ):
        cli.ok("role", "grant-permission", "shop", access, *keys, "--all")
        assert cli.ok("role", "get", "shop").decode().split() == [access, *shown.split()]
        cli.ok("role", "revoke-permission", "shop", *keys)
    cli.ok("user", "revoke-role", "web", "shop")
    assert cli.ok("user", "get", "web") == b""
    cli.ok("user", "delete", "web")
    cli.ok("role", "delete", "shop")
    assert cli.ok("user", "list") == cli.ok("role", "list") == b""


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--user web get k", "KV_PASSWORD"),
        ("--user web --password-file /etc/missing get k", "/etc/missing"),
        ("--cacert /missing bench put", "/missing"),
        ("user add web", "standard input"),
        ("user get \udcff", "UTF-8"),
        ("role grant-permission shop read a b --prefix", "mutually exclusive"),
    ],
)
def test_usage_errors(monkeypatch, arguments, reason):
    result = CliRunner(monkeypatch)(*arguments.split())
    assert result.code == ExitCode.USAGE
    assert reason in error_line(result.err)


@pytest.mark.slow
def test_every_source_of_a_password(cli, endpoint, tmp_path):
    cli.ok("user", "add", "root:old")
    cli.ok("auth", "enable")
    assert cli("put", "k", "v").code == ExitCode.FAILED
    cli.ok("--user", "root:old", "user", "passwd", "root", stdin=b"new\n")
    assert "authentication failed" in error_line(cli("--user", "root:old", "get", "k").err)

    (tmp_path / "password").write_text("new\n")
    login = ["--user", "root", "--password-file", str(tmp_path / "password")]
    cli.ok(*login, "bench", "put", "--duration", "0.01", "--inflight", "1")
    kv_admin("backup", *login, endpoint, tmp_path / "backup.db")

    keyboard, terminal = pty.openpty()
    command = [*COMMAND, "--endpoints", endpoint, "--user", "root", "put", "k", "v"]
    with subprocess.Popen(command, stdin=terminal, stderr=terminal, start_new_session=True) as process:
        os.close(terminal)
        prompt = b""
        while not prompt.endswith(b"root: "):
            prompt += os.read(keyboard, 100)
        os.write(keyboard, b"new\n")
        assert process.wait(WAIT_S) == 0
    os.close(keyboard)

    cli.environment |= {"KV_USER": "root", "KV_PASSWORD": "new"}
    cli.ok("auth", "disable")
    assert cli.ok("--user", "", "get", "k") == b"v\n"


@pytest.mark.slow
@pytest.mark.kv_cluster(nodes=1, secure=True)
def test_certificates_from_options_url_and_environment(kv_cluster, monkeypatch, tmp_path):
    root, endpoint = kv_cluster.certs.client("root"), f"https://{kv_cluster.endpoint(1)}"
    files = {"cacert": kv_cluster.certs.ca.cert, "cert": root.cert, "key": root.key}
    flags = [f"--{name}={path}" for name, path in files.items()]
    for name in files:
        monkeypatch.delenv(f"KV_{name.upper()}")  # which the fixture has set
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint, KV_TIMEOUT=str(WAIT_S))
    assert cli.ok(*flags, "auth", "status") == b"enabled\n"
    cli.ok(*flags, "bench", "put", "--duration", "0.01", "--inflight", "1")
    kv_admin("backup", *flags, endpoint, tmp_path / "backup.db")

    for name, value in {**files, "endpoints": endpoint, "timeout": WAIT_S}.items():
        monkeypatch.setenv(f"KV_{name.upper()}", str(value))
    cli.ok("user", "add", "web:secret")
    cli.ok("role", "add", "shop")
    cli.ok("user", "grant-role", "web", "shop")
    url = f"https://web:secret@{kv_cluster.endpoint(1)}?{urlencode(kv_cluster.client_options)}"
    with Client.from_env() as admin, Client.from_url(url, timeout=WAIT_S) as web:
        admin.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
        shop = web.namespace("shop/")  # needs no permission outside its prefix
        with shop.lock("door"):
            shop.update("k", lambda _: "v")
        with shop.mirror("") as mirror:  # a local copy of the keys, kept up to date by a watch
            admin.auth.revoke_permission("shop", "shop/", prefix=True)
            revision = admin.put("shop/k", "new").revision
            block_until(lambda: isinstance(mirror.error, PermissionDenied))
            assert mirror == {"k": b"v"}
            admin.auth.grant_permission("shop", "read", "shop/", prefix=True)
            assert mirror.wait_for(revision)


def test_grant_of_a_pattern_names_the_prefix_option(cli):
    cli.ok("role", "add", "shop")
    for key in ("shop/*", "shop/"):
        result = cli("role", "grant-permission", "shop", "read", key)
        assert (result.code, "--prefix shop/" in result.err) == (ExitCode.USAGE, True)
    assert cli.ok("role", "get", "shop") == b""


@pytest.mark.slow
def test_denial_names_the_user_and_the_key_but_not_the_password(cli):
    for name in ("root", "web"):
        cli.ok("user", "add", name, stdin=b"sesame\n")
    cli.ok("user", "grant-role", "root", "root")
    cli.ok("auth", "enable")
    for command in ("get", "del", "incr", "ls", "edit", "watch", "history", "rollback", "export"):
        message = cli(command, "shop/", "--user", "web:sesame").err
        assert ("user web" in message, "'shop/'" in message, "sesame" in message) == (True, True, False), message
        assert "log in with --user" in cli(command, "shop/").err


@pytest.mark.parametrize("keys", ["a", "a c", "--prefix a/", "--from-key a", "--prefix '' --all"])
def test_grant_may_reduce_access_but_does_not_swap_it(cli, keys):
    rights = {"read": {"read"}, "write": {"write"}, "readwrite": {"read", "write"}}
    cli.ok("role", "add", "shop")
    cli.ok("role", "grant-permission", "shop", "readwrite", "b", "c")  # other keys, so it stays
    held = set()
    for access in ("write", "write", "read", "readwrite", "readwrite", "read", "read", "write", "readwrite", "write"):
        before = cli.ok("role", "get", "shop")
        result = cli("role", "grant-permission", "shop", access, *shlex.split(keys))
        if held and not held & rights[access]:
            assert (result.code, cli.ok("role", "get", "shop")) == (ExitCode.FAILED, before)
            continue
        assert (result.code, result.out) == (0, b"OK\n")
        assert set(re.findall(r"withdraws (\w+)", result.err)) == held - rights[access]
        held = rights[access]
