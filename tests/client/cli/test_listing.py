"""`kv-client ls`."""

import json
import random
import shlex

import pytest
from kvcli.common import ExitCode
from kvcli.program import main
from kvclient import Client
from kvclient.model.keys import to_printable

from tests.client.cli.runner import CliRunner


@pytest.fixture
def client(server):
    with Client(server.endpoint) as client:
        yield client


@pytest.mark.parametrize("seed", range(3))
def test_one_level_of_generated_keys(cli, client, seed):
    rng = random.Random(seed)
    keys = {bytes(rng.choices(b"\0.//0aa\xff", k=rng.randint(1, 6))) for _ in range(400)}  # "/" is between "." and "0"
    client.put_many(dict.fromkeys(keys, b"v"))
    for folder in (b"", b"/", b"a/"):
        names = {key[: key.find(b"/", len(folder)) + 1 or None] for key in keys if key.startswith(folder)}
        assert cli.ok("ls", folder.decode()).decode().splitlines() == [to_printable(name) for name in sorted(names)]


def test_folder_needs_no_slash_and_excludes_its_siblings(cli, client):
    client.put_many(dict.fromkeys(["app/db", "app/db/host", "app2/k"], "v"))
    assert json.loads(cli.ok("ls", "app", "-o", "json")) == [
        {"key": "app/db", "folder": False},
        {"key": "app/db/", "folder": True},
    ]
    assert cli.ok("ls", "app2/k") == b"app2/k\n"
    assert cli("ls", "ap").code == ExitCode.NEGATIVE_RESULT


def test_large_subfolder_is_skipped_at_one_revision(cli, client, monkeypatch):
    client.put_many({f"app/big/{number}": "v" for number in range(500)} | {"app/last": "v"})
    read_range, keys_read = Client.range, []

    def read_and_delete(*arguments, **options):
        page = read_range(*arguments, **options)
        keys_read.extend(page)
        client.delete("app/last")
        return page

    monkeypatch.setattr(Client, "range", read_and_delete)
    assert cli.ok("ls", "app/") == b"app/big/\napp/last\n"
    assert 0 < len(keys_read) < 50


def test_every_command_that_takes_a_folder_has_the_prefix_option():
    for name, command in main.commands.items():
        if {"folder", "prefix"} & {param.name for param in command.params}:
            assert any("--prefix" in param.opts for param in command.params), name


@pytest.mark.slow
@pytest.mark.parametrize("endpoint", ["kvstore"], indirect=True)
def test_prefix_option_means_the_same_as_the_argument(monkeypatch, endpoint, tmp_path):
    cli = CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)
    cli.ok("import", "--format", "yaml", stdin=b"{shop: {a: 1, b: 2}, other: 3}")
    for command in ("ls", "usage", "export"):
        assert cli.ok(command, "--prefix", "shop/") == cli.ok(command, "shop/") != cli.ok(command)
        assert cli(command, "other/", "--prefix", "shop/").code == 2
    base, prod = tmp_path / "base.yaml", tmp_path / "prod.yaml"
    base.write_text("a: 1\n")
    cli.ok("export", str(base), str(prod), "--prefix", "shop/")
    assert (base.read_text(), prod.read_text()) == ("a: 1\n", "b: 2\n")


@pytest.mark.parametrize("folder", ["app", "app/", "app/my db", "-x"])
def test_get_of_a_folder_suggests_ls_without_another_request(cli, client, monkeypatch, folder):
    key = f"{folder.removesuffix('/')}/host"
    client.put(key, "v")
    read_range, ranges = Client.range, []
    monkeypatch.setattr(Client, "range", lambda *args, **options: ranges.append(args) or read_range(*args, **options))
    result = cli("get", "--", folder)
    assert (result.code, len(ranges)) == (ExitCode.NEGATIVE_RESULT, 1)
    assert cli.ok(*shlex.split(result.err.split("`")[1])[1:]) == f"{key}\n".encode()
