"""Odd names stay text: a shell passes them on from suggested commands, and a terminal only shows them."""

import os
import re
import subprocess

import pytest
from kvclient import Client
from kvclient.types import Member

from tests.client.cli.runner import CliRunner
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

ODD_NAMES = ["Ada Lovelace", "$(touch x)", "it's", "-v", "a\x1b[2Jb", "a\nb", "no\xa0break", "a\\b", "x" * 150 + " "]


@pytest.fixture
def cli(monkeypatch, endpoint):
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def suggestions(tmp_path):
    """Return a function that lets a shell split each command or option that a result suggests."""

    def split(result):
        commands = re.findall("`(.*?)`", result.err) + re.findall("(?:to undo:|use(?= --prefix)) (.*)", result.err)
        outputs = [subprocess.check_output(["bash", "-c", f"printf '%s\\0' {text}"], cwd=tmp_path) for text in commands]
        assert not (tmp_path / "x").exists()
        return [[os.fsdecode(word) for word in output.split(b"\0")[:-1] if word != b"kv-client"] for output in outputs]

    return split


@pytest.mark.parametrize("name", ODD_NAMES)
def test_suggestions_about_a_key_work(cli, client, suggestions, name):
    client.put_many({f"{name}/k": "v", f"{name}2": "v"})
    if name.isprintable():
        (ls,) = suggestions(cli("get", "--", name))
        assert cli.ok(*ls).endswith(b"/k\n")
    (option,) = suggestions(cli("del", "--", f"{name}*"))
    assert cli.ok("get", *option).count(b"\nv\n") == 2
    (put,) = suggestions(cli("set", "--", name, "v"))
    assert put == ["put", "--", name, "v"]

    folder, everything = suggestions(cli("del", "--prefix", "--", name))
    assert cli.ok("get", *folder) == f"{name}/k\nv\n".encode()
    deleted = cli("del", *everything)
    (undo,) = suggestions(deleted)
    cli.ok(undo[0], "--yes", *undo[1:])
    assert (deleted.out, client.get("", prefix=True).count) == (b"2\n", 2)


def test_suggestion_to_a_denied_user_works(cli, client, suggestions):
    names = ODD_NAMES[:5]
    for name in ["root", *names]:
        client.auth.add_user(name, "secret")
    cli.ok("auth", "enable")
    for name in names:
        cli.environment |= {"KV_USER": name, "KV_PASSWORD": "secret"}
        denied = cli("get", "k")
        _, user_get, _ = suggestions(denied)
        assert (user_get[-1], denied.err.rstrip().isprintable()) == (name, True)
        cli.ok(*user_get)


@pytest.mark.parametrize("output", ["table", "plain"])
def test_tables_escape_control_characters(cli, client, monkeypatch, output):
    odd = "a\x1b[2J\t\n\u202eb"
    member = Member(member_id=1, name=odd, peer_urls=(odd,), client_urls=(odd,), is_learner=False, release=odd)
    monkeypatch.setattr(Client, "members", lambda *_arguments, **_options: (member,))
    client.auth.add_user(odd, None)
    client.put(odd, odd)
    for line in ("member list", "user list", "history --prefix a*"):
        assert rb"a\x1b[2J\t\n\u202eb" in cli.ok("-o", output, *line.split()), line
        assert b"\x1b" not in cli.ok("-o", output, *line.split())
