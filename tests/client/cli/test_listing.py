"""`kv-client ls`."""

import json
import random

import pytest
from kvclient import Client
from kvclient.cli.common import ExitCode
from kvclient.model.keys import to_printable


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
