"""`kv-client cp` and `mv`."""

import asyncio
import json
import shlex

import pytest
from kvcli.common import ExitCode
from kvclient import Client
from kvclient.api.plan import Planner
from kvclient.errors import Code, Unavailable

from tests.client.cli.runner import CliRunner, error_line
from tests.waiting import WAIT_S

both_commands = pytest.mark.parametrize("command", ["cp", "mv"])


@pytest.fixture
def client(server):
    with Client(server.endpoint, timeout=WAIT_S) as client:
        yield client


def stored(client: Client) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in client.scan("")}


def run_undo(cli: CliRunner, output: str) -> None:
    for command in output.rpartition("to undo: ")[2].split(" && "):
        cli.ok(*shlex.split(command)[1:], "--yes")


@both_commands
@pytest.mark.parametrize("names", ["a/ b/", "a b", "a/ b", "a b/", "--prefix a b"])
def test_folder_is_one_change_that_can_be_undone(cli, client, command, names):
    values = {b"": b"marker", b"\xff\0": b"\0\xff", b"empty": b"", b"db/host": b"h"}
    others = {b"a2/k": b"neighbor", b"b/own": b"kept"}
    source = {b"a/" + name: value for name, value in values.items()}
    revision = client.put_many(source | others).revision

    output = cli.ok(command, *names.split()).decode()
    copies = {b"b/" + name: value for name, value in values.items()}
    assert stored(client) == others | copies | (source if command == "cp" else {})
    assert client.get("", prefix=True).revision == revision + 1
    assert "marker" not in output
    run_undo(cli, output)
    assert stored(client) == source | others


@pytest.mark.parametrize(("destination", "key"), [("b/new", b"b/new"), ("b/", b"b/k"), ("a/k2", b"a/k2")])
def test_single_key(cli, client, destination, key):
    client.put_many({"a/k": "v", "a/k1": "neighbor"})
    output = cli.ok("mv", "a/k", destination).decode()
    assert stored(client) == {key: b"v", b"a/k1": b"neighbor"}
    run_undo(cli, output)
    assert stored(client) == {b"a/k": b"v", b"a/k1": b"neighbor"}


@both_commands
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ("typo x", 1),
        ("typo/ x/", 1),
        ("typo a", 1),
        ("typo a --exclude k", 1),
        ("--prefix k x", 1),
        ("a/* x/", 1),
        ("temporary x", 1),
        ("a/ x/ --exclude typo", 1),
        ("a/ x/ --exclude k", 1),  # nothing is left
        ("k both", 1),  # nobody confirms
        ("k both -o json", 2),
        ("k k", 2),
        ("a a/", 2),
        ("a/k a/", 2),
        ("'' x", 2),
        ("a/ ''", 2),
        ("--prefix a/ *", 2),
        ("--prefix a* x", 2),
        ("a/ .", 2),  # would create ".k"
        ("a Inc.", 2),
        ("k 'x\r'", 2),
        ("k x --exclude k --no-prefix", 2),
        ("a/ x/ --exclude ''", 2),
        ("a/ a/b/ --in-steps", 2),
        ("both x", 3),
        ("k a", 3),
        ("k temporary --yes", 3),
        ("a/ leased/ --yes", 3),
    ],
)
def test_refusal_changes_nothing(cli, client, command, arguments, code):
    revision = client.put_many({"k": "secret", "a/k": "secret", "both": "1", "both/k": "2"}).revision
    client.put("temporary", "v", ttl=600)
    client.put("leased/k", "v", ttl=600)
    result = cli(command, *shlex.split(arguments))
    assert result.code == code, result
    assert "secret" not in result.err + result.out.decode()
    assert client.get("", prefix=True).revision == revision + 2


def test_name_of_both_a_key_and_a_folder_can_mean_either(cli, client):
    client.put_many({"a": "key", "a/k": "folder"})
    cli.ok("cp", "a", "b", "--prefix")
    cli.ok("cp", "a", "b", "--no-prefix")
    assert stored(client) == {b"a": b"key", b"a/k": b"folder", b"b": b"key", b"b/k": b"folder"}


@pytest.mark.parametrize("options", ["", "--exclude own"])
def test_folder_whose_name_ends_in_a_separator_does_not_take_its_neighbors_along(cli, client, options):
    client.put_many({"app_/k": "v", "app_old/k": "neighbor", "b/own": "v"})
    cli.ok("mv", "app_", "b", *options.split())
    assert stored(client) == {b"b/k": b"v", b"app_old/k": b"neighbor", b"b/own": b"v"}


def test_folders_may_have_other_separators(cli, client):
    client.put("a/k", "v")
    cli.ok("cp", "a/", "b:*")
    cli.ok("cp", "--prefix", "b:", "c:")
    assert stored(client).keys() == {b"a/k", b"b:k", b"c:k"}


def test_overwrite_needs_confirmation(cli, client):
    client.put_many({"a": "new", "b": "old"})
    plan = json.loads(cli.ok("cp", "a", "b", "--dry-run", "-o", "json"))
    assert (plan["revision"], [item["key"] for item in plan["differences"]]) == (None, ["b"])
    assert cli("cp", "a", "b", stdin=b"y\n").code == 0
    assert b"nothing" in cli.ok("cp", "a", "b")
    cli.ok("mv", "a", "b")  # overwrites nothing, but must still delete the source
    assert stored(client) == {b"b": b"new"}


@pytest.mark.parametrize("name", ["db", "db/", "a/db", "a/db/", "db/*", "db/host"])
def test_excluded_keys_stay(cli, client, name):
    client.put_many({"a/db/host": "staging", "a/db2": "v", "b/db/host": "prod", "b/own": "v"})
    cli.ok("mv", "a", "b", "--exclude", name, "--exclude", "own")
    assert stored(client) == {b"a/db/host": b"staging", b"b/db2": b"v", b"b/db/host": b"prod", b"b/own": b"v"}


@both_commands
def test_temporary_keys_stay_and_are_reported(cli, client, command):
    client.put("a/k", "v")
    client.put("a/lock", "v", ttl=600)
    result = cli(command, "a/", "b/")
    assert (result.code, "a/lock" in result.err) == (0, True)
    assert stored(client).keys() - {b"a/k"} == {b"a/lock", b"b/k"}


@pytest.mark.parametrize(
    ("names", "expected"),
    [("a/ a/a/", {b"a/a/k": b"1", b"a/a/a/k": b"2", b"a/a/a/a/k": b"3"}), ("a/a/ a/", {b"a/k": b"2", b"a/a/k": b"3"})],
)
def test_folders_may_contain_each_other(cli, client, names, expected):
    before = {b"a/k": b"1", b"a/a/k": b"2", b"a/a/a/k": b"3"}
    client.put_many(before)
    output = cli.ok("mv", *names.split(), "--yes").decode()
    assert stored(client) == expected
    run_undo(cli, output)
    assert stored(client) == before


def before_first_write(monkeypatch, action) -> None:
    """Run `action` after the last read of a plan, so that only the transaction's own checks can notice it."""
    commit, actions = Planner._commit, [action]

    async def act_and_commit(*arguments, **options):
        if actions:
            await asyncio.to_thread(actions.pop())
        return await commit(*arguments, **options)

    monkeypatch.setattr(Planner, "_commit", act_and_commit)


@both_commands
@pytest.mark.parametrize("has_destination", [False, True])
@pytest.mark.parametrize("change", ["put a/1", "put a/new", "delete a/1", "delete a/", "put b/1", "lease b/1"])
def test_concurrent_change_is_not_overwritten(cli, client, monkeypatch, *, command, has_destination, change):
    client.put_many({"a/1": "v", "a/2": "v"} | ({"b/own": "v"} if has_destination else {}))
    verb, key = change.split()
    states = []

    def interfere():
        if verb == "delete":
            client.delete(key, prefix=True)
        else:
            client.put(key, "theirs", ttl=600 if verb == "lease" else None)
        states.append(stored(client))

    before_first_write(monkeypatch, interfere)
    result = cli(command, "a/", "b/", "--yes")
    assert result.code == (ExitCode.NEGATIVE_RESULT if change == "delete a/" else ExitCode.FAILED)
    assert states == [stored(client)]


def test_unrelated_write_to_the_destination_is_no_conflict(cli, client, monkeypatch):
    client.put("a/k", "v")
    before_first_write(monkeypatch, lambda: client.put("b/other", "v"))
    cli.ok("mv", "a/", "b/")
    assert stored(client).keys() == {b"b/k", b"b/other"}


@pytest.mark.slow
def test_move_in_steps_deletes_no_key_before_its_copy_exists(cli, client, monkeypatch):
    before = {b"a/%d" % number: bytes([number]) * 600_000 for number in range(4)}
    client.put_many(before, atomic=False)
    too_large = cli("mv", "a/", "b/")
    assert (too_large.code, "--in-steps" in error_line(too_large.err)) == (ExitCode.FAILED, True)

    commit_step, steps = Planner._commit_step, []

    async def fail_second_step(*arguments):
        steps.append(arguments)
        if len(steps) == 2:
            raise Unavailable(code=Code.UNAVAILABLE, message="down", endpoint="")
        return await commit_step(*arguments)

    monkeypatch.setattr(Planner, "_commit_step", fail_second_step)
    stopped = cli("mv", "a/", "b/", "--in-steps")
    assert stopped.code == ExitCode.UNKNOWN_OUTCOME
    assert set(stored(client).values()) == set(before.values())
    run_undo(cli, stopped.err)
    assert stored(client) == before

    output = cli.ok("mv", "a/", "b/", "--in-steps").decode()
    assert stored(client) == {b"b" + key[1:]: value for key, value in before.items()}
    run_undo(cli, output)
    assert stored(client) == before


def test_undo_works_even_if_it_is_larger_than_the_change(cli, client):
    before = {b"a/%d" % number: b"small" for number in range(3)}
    before |= {b"b/%d" % number: bytes(600_000) for number in range(3)}
    client.put_many(before, atomic=False)
    run_undo(cli, cli.ok("cp", "a/", "b/", "--yes").decode())
    assert stored(client) == before


@pytest.mark.usefixtures("patient_short_waits")
def test_in_a_batch(cli, client):
    cli.ok("batch", stdin=b"put a 1\ncp a b\nmv b c\nwait c --equals 1 --timeout 0\nhealth\nput d 2\n")
    assert cli("batch", stdin=b"cp a d\ny\n").code == ExitCode.USAGE
    assert cli("batch", stdin=b"cp a d\n").code == ExitCode.NEGATIVE_RESULT
    assert cli("batch", stdin=b"del a\ncp '' d\n").code == ExitCode.USAGE
    assert stored(client) == {b"a": b"1", b"c": b"1", b"d": b"2"}
