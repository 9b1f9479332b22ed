"""Folders, previews and the printed commands that undo a change, against kvstore and etcd."""

import json
import os
import re
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from kvcli.common import ExitCode
from kvcli.parsing.credentials import CredentialOptions
from kvcli.program import main
from kvclient import Client, Delete, Put
from kvclient.api import plan

from tests.client.cli.runner import CliRunner
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

KEYS = ["shop/k", "shop-admin/k", "shop2/k", "shop*k", "other/k"]
IMPORT = "import --format json --yes"


@pytest.fixture
def cli(monkeypatch, endpoint, tmp_path):
    monkeypatch.chdir(tmp_path)
    return CliRunner(monkeypatch, KV_ENDPOINTS=endpoint)


@pytest.fixture
def client(endpoint):
    with Client(endpoint, timeout=WAIT_S) as client:
        client.put_many(dict.fromkeys(KEYS, "old"))
        yield client


@pytest.fixture
def paste(monkeypatch):
    """Return a function that runs the undo command in a result, from a shell that points at another cluster."""

    def paste(result, **environment):
        (command,) = re.findall("to undo: kv-client (.*)", result.out.decode() + result.err)
        words = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"]).split(b"\0")[:-1]
        elsewhere = CliRunner(monkeypatch, KV_ENDPOINTS="unix:///nowhere", **environment)
        return elsewhere(*map(os.fsdecode, words), stdin=b"y\n")

    return paste


def contents(client):
    return {kv.key: kv.value for kv in client.scan("")}


def lines(*keys):
    return "\n".join(json.dumps({"key": key, "value": "new"}) for key in keys).encode()


def test_one_spelling_selects_the_same_keys_in_every_command(cli, client):
    def keys_in(command):
        output = cli.ok("-o", "json", *command.split(), stdin=b'{"added": 1}').decode()
        return [key for key in KEYS if json.dumps(key) in output]

    spellings = {"shop": KEYS[:1], "shop/": KEYS[:1], "shop-": KEYS[1:2], "shop*": KEYS[:4], "shop**": KEYS[3:4]}
    for spelling, expected in spellings.items():
        for command in (
            "export",
            "export --prefix",
            "history --prefix",
            "diff --since 1 --prefix",
            "rollback --to 1 --dry-run --prefix",
            f"{IMPORT} --prune --dry-run --prefix",
        ):
            assert keys_in(f"{command} {spelling}") == expected, (command, spelling)
    assert keys_in("get --prefix shop") == KEYS[:4]
    for command in ("rollback --yes", f"{IMPORT} --prune"):
        assert cli(*command.split(), "--prefix", "*", stdin=b'{"k": 1}').code == ExitCode.USAGE


def test_rollback_of_a_folder_spares_its_neighbor(cli, client):
    cli.ok(*IMPORT.split(), "--prefix", "shop", stdin=b'{"k": "bad"}')
    client.put("shop-admin/k", "theirs")
    cli.ok("rollback", "--prefix", "shop", "--yes")
    assert [kv.value for kv in client.get_many(KEYS[:2])] == [b"old", b"theirs"]


def test_printed_command_undoes_that_change_there_and_no_other(cli, client, paste):
    changes = [
        (f"{IMPORT} --prefix shop --prune", b'{"added": 1}'),
        (f"""{IMPORT} --prefix="-it's $HOME" """, b'{"added": 1}'),
        (IMPORT, b'{"shop": 1, "shop2": {"k": 1}}'),
        (IMPORT, b'{"a": 1, "z": 1}'),
        ("import", lines("shop")),
        ("import", lines("shop*1", "shop*2")),
        ("import", lines("shop\n\0/1", "shop\n\0/2")),
        ("import", lines("å", "ä")),
        ("del --prefix sho*", b""),
        ("del --prefix shop**", b""),
        ("del --prefix shop2/k", b""),
        ("rollback shop/k --to 1 --yes", b""),
        ("rollback --prefix shop* --to 1 --yes", b""),
    ]
    for number, (command, stdin) in enumerate(changes):
        before = contents(client)
        result = cli(*shlex.split(command), stdin=stdin)
        assert contents(client) != before, result
        later = {b"shop/later%d" % number: b"theirs"}
        client.put_many(later)
        for _ in range(2):
            assert paste(result).code == 0, result
            assert contents(client) == before | later, result


def test_printed_command_does_not_overwrite_a_later_value(cli, client, paste):
    result = cli("import", stdin=lines("shop/k", "shop/added"))
    client.put("shop/k", "theirs")
    before = contents(client)
    refused = paste(result)
    assert (refused.code, "shop/k" in refused.err, contents(client)) == (ExitCode.FAILED, True, before)


def test_undo_of_unfinished_steps_spares_what_others_wrote_between_them(cli, client, paste, monkeypatch):
    commit_step = plan.Planner._commit_step
    their_keys = [b"shop/between", b"shop/3"]

    async def commit_and_interfere(planner, *arguments):
        committed = await commit_step(planner, *arguments)
        theirs = {their_keys.pop(0): b"theirs"}
        await plan.put_many(planner._reader, theirs, prune=None, unchanged_since=None, dry_run=False, atomic=True)
        return committed

    before = contents(client)
    with monkeypatch.context() as patch:
        patch.setattr(plan.Planner, "_commit_step", commit_and_interfere)
        patch.setattr(plan, "PARTS_MAX", 2)
        patch.setattr("kvclient.model.changes._STEP_KEYS", 1)
        result = cli(*IMPORT.split(), "--prefix", "shop", "--in-steps", stdin=b'{"1": 1, "2": 2, "3": 3}')
    assert (result.code, paste(result).code) == (ExitCode.UNKNOWN_OUTCOME, 0)
    assert contents(client) == before | {b"shop/between": b"theirs", b"shop/3": b"theirs"}


def add_user(client, access):
    for name in ("root", "ada"):
        client.auth.add_user(name, "hunter2")
        client.auth.add_role(name)
        client.auth.grant_role(name, name)
    client.auth.grant_permission("ada", access, "shop/", prefix=True)
    client.auth.enable()


def test_printed_command_has_the_user_but_no_password(cli, client, paste, monkeypatch):
    add_user(client, "readwrite")
    result = cli("--user", "ada:hunter2", "import", stdin=lines("shop/k"))
    assert "hunter2" not in repr(result)
    assert b"rolled back" in paste(result, KV_PASSWORD="hunter2").out
    Path("password").write_text("hunter2")
    result = cli("--user", "ada", "--password-file", "password", "import", stdin=lines("shop/k"))
    monkeypatch.chdir("/")
    assert b"rolled back" in paste(result).out


def test_colleague_pastes_the_printed_command_with_their_own_credentials(cli, client, paste):
    client.auth.add_user("colleague", "their password")
    client.auth.add_role("team")
    client.auth.grant_permission("team", "readwrite", "shop/", prefix=True)
    client.auth.grant_role("colleague", "team")
    add_user(client, "readwrite")
    Path("password").write_text("hunter2")
    shared = cli.environment
    for variables, options in (
        ({"KV_USER": "ada:hunter2"}, []),
        ({"KV_USER": "ada", "KV_PASSWORD": "hunter2"}, []),
        ({"KV_USER": "ada", "KV_PASSWORD_FILE": "password"}, []),
        ({"KV_USER": "ada"}, ["--password-file", "password"]),
    ):
        cli.environment = shared | variables
        result = cli(*options, "import", stdin=lines("shop/k"))
        assert b"rolled back" in paste(result, KV_USER="colleague", KV_PASSWORD="their password").out


def test_printed_command_has_only_the_certificates_that_were_options(cli, monkeypatch):
    monkeypatch.setattr(CredentialOptions, "connect", lambda _self, cls, address, **options: cls(address, **options))
    Path("ci.pem").touch()
    options = ["--cacert=ci.pem", "--cert=ci.pem", "--key=ci.pem"]
    cli.environment |= dict.fromkeys(["KV_CACERT", "KV_CERT", "KV_KEY"], "ci.pem")
    assert cli.ok("import", stdin=lines("a")).count(b"ci.pem") == 0
    assert cli.ok("import", *options, stdin=lines("b")).count(b"ci.pem") == 3


def test_every_dry_run_needs_only_permission_to_read(cli, client):
    add_user(client, "read")
    commands = {
        "import": lines("shop/k"),
        f"{IMPORT} --prefix shop": b'{"k": 1}',
        f"{IMPORT} --prefix shop --prune": b'{"added": 1}',
        "cp shop/k shop/k2": b"",
        "mv shop/k shop/k2": b"",
        "rollback --yes shop/k": b"",
        "rollback --yes --prefix shop/ --to 1": b"",
        "rollback --yes --prefix shop/ --change 2": b"",
    }
    with_dry_run = {name for name, each in main.commands.items() if "dry_run" in [param.name for param in each.params]}
    assert with_dry_run == {command.split()[0] for command in commands}
    for command, stdin in commands.items():
        arguments = ["--user", "ada:hunter2", *command.split()]
        for options in (["--dry-run"], ["--dry-run", "--in-steps"]):
            assert b"shop/k" in cli.ok(*arguments, *options, stdin=stdin)
        assert cli(*arguments, stdin=stdin).code == ExitCode.FAILED


def test_denial_names_the_folder_that_needs_the_permission(cli, client):
    client.auth.add_user("guest", "hunter2")
    add_user(client, "read")
    commands = [
        f"{IMPORT} --prefix shop",
        "export shop",
        "exec --prefix shop -- true",
        "history --prefix shop",
        "diff --prefix shop --since 1",
        "rollback --prefix shop",
    ]
    for command in commands:
        result = cli("--user", "guest:hunter2", *command.split(), stdin=b'{"k": 1}')
        assert "'shop/'" in result.err, command


def test_user_of_one_folder_gets_the_same_answers_about_it_as_root(cli, client):
    client.put("shop/k", "new")
    client.delete("shop/k")
    cli.ok("compaction", "3")
    add_user(client, "read")
    commands = ["ls shop", "ls shop/"]
    for revision in (2, 3, 4, 99):
        commands += [f"export shop --rev {revision}", f"get shop/k --rev {revision}"]
        for command in ("history --since", "diff --since", "rollback --dry-run --to", "rollback --dry-run --change"):
            commands.append(f"{command} {revision} --prefix shop")
    for command in commands:
        root, ada = (cli("--user", f"{user}:hunter2", *command.split()) for user in ("root", "ada"))
        assert (ada.code, ada.out, bool(ada.err)) == (root.code, root.out, bool(root.err)), (command, ada)


def test_repeated_change_option_undoes_each_revision(cli, client):
    before = contents(client)
    client.put("shop/k", "bad")
    client.put("shop/added", "bad")
    cli.ok("rollback", "--prefix", "shop", "--change", "3", "--change", "4", "--yes")
    assert contents(client) == before


def test_undo_of_a_revision_that_wrote_elsewhere_fails(cli, client):
    client.put("shop/k", "bad")
    client.put("shop-admin/k", "theirs")
    for selection in ("--prefix shop --change 4", "shop --change 3", "--prefix shop/k --change 3"):
        assert cli("rollback", "--yes", *selection.split()).code == ExitCode.FAILED
    cli.ok("rollback", "--yes", "--prefix", "shop", "--change", "3,4")
    assert [kv.value for kv in client.get_many(KEYS[:2])] == [b"old", b"theirs"]


def test_refused_undo_names_the_later_change(cli, client):
    client.put("shop/k", "bad")
    client.put("shop/k", "theirs")
    assert "revision 4" in cli("rollback", "shop/k", "--change", "3").err


def test_empty_answer_suggests_prefix_only_for_a_folder(cli, client):
    for command in ("history", "diff"):
        assert "--prefix shop/" in cli(command, "shop/", "--since", "1").err
        assert "--prefix" not in cli(command, "--prefix", "shop/", "--since", "2").err
    assert "--prefix" in cli("rollback", "shop").err
    assert b"--prefix" not in cli.ok("rollback", "shop/k", "--to", "2")


@pytest.mark.parametrize(
    ("move", "target"),
    [("a/ b/", "--prefix b/"), ("a/ b/", "--prefix a/"), ("a/ b/", "b/k"), ("a/k other/k", "other/k")],
)
def test_half_of_a_move_is_not_undone(cli, client, paste, move, target):
    def stored():
        return {kv.key: kv.value for kv in client.scan("")}

    client.put("a/k", "only copy")
    before = stored()
    cli.ok("mv", *move.split(), "--yes")
    moved = stored()
    refused = cli("rollback", *target.split(), "--yes")
    assert (refused.code, stored()) == (ExitCode.FAILED, moved)
    paste(replace(refused, err=refused.err.replace("to undo all of it", "to undo")))
    assert stored() == before


def test_one_key_of_an_import_or_of_a_range_delete_is_undone_alone(cli, client):
    client.put_many(dict.fromkeys(KEYS, "new"))
    cli.ok("rollback", "shop/k", "--yes")
    client.txn().then(Put("shop/k", "pruning"), Delete("shop*k")).commit()
    cli.ok("rollback", "shop/k", "--yes")
    client.delete("shop", prefix=True)
    cli.ok("rollback", "shop2/k", "--yes")
    assert {kv.key: kv.value for kv in client.scan("")} == {b"shop2/k": b"new", b"other/k": b"new"}


def test_temporary_keys_elsewhere_do_not_make_a_change_wider(cli, client):
    client.put("claim", "", ttl=600)
    client.txn().then(Put("shop/k", "new"), Delete("claim"), Put("seen", "", ttl=600)).commit()
    cli.ok("rollback", "--prefix", "shop/", "--yes")
    assert client.get("shop/k").value == b"old"
